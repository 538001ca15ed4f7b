"""An ingest task fetches a large payload once, and still gets every message beside a liar."""

import hashlib
from contextlib import ExitStack
from unittest.mock import Mock

import pyarrow as pa
import pytest
from bare_relay import SIGNED_MS, bare_relay, header_of, lane_of
from lying_sync_port import LIES, LyingSyncPort

from luxrelay import DeadLetter
from luxrelay.archive.rows.finished_rows import admitted, messages_of
from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.node.store import blobs
from luxrelay.spark.rows import decode
from luxrelay.spark.rows.rules import CODE_ERASED, ArchiveRules
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.tasks import groups, large_payloads
from luxrelay.spark.source.tasks.reading import read_spans

TOPICS, SEQS, LARGE = ["/logs/1/a", "/logs/1/b"], range(1, 25), bytes(5_000)
SAMPLE = 2


@pytest.fixture
def relays(tmp_path, monkeypatch):
    monkeypatch.setattr(groups, "_FIRST_SEQUENCES", SAMPLE)
    monkeypatch.setattr(groups, "GROUP_BYTES", 40_000)
    with ExitStack() as stack:
        yield [stack.enter_context(bare_relay(tmp_path / name)) for name in "abc"]


def read(relays, rules=None, **options):
    """Return the checked rows of all copies, and the messages."""
    given = {"relays": ",".join(x.address for x in relays), "deliver": "tasks"} | options
    raw = read_spans(SourceOptions.parse(given), [Span(lane_of(x), 1, SEQS[-1]) for x in TOPICS])
    checked = [admitted(decode.check_batch(each, rules), (), SIGNED_MS) for each in raw]
    good = (messages_of(each.filter(pa.compute.field("code") == 0)) for each in checked)
    copies = [row for each in checked for row in each.to_pylist()]
    return copies, pa.Table.from_batches(good).to_pylist()


@pytest.mark.parametrize(("compare", "fetched"), [("false", 48 + 2 * SAMPLE), ("true", 3 * 48)])
def test_payloads_are_fetched_from_each_relay_in_turn_and_hashed_once(
    relays, monkeypatch, compare, fetched
):
    for relay in relays:
        relay.publish(TOPICS, *SEQS, payload=LARGE)
    counted = Mock(wraps=hashlib)
    for module in (decode, large_payloads):
        monkeypatch.setattr(module, "hashlib", counted)
    monkeypatch.setattr(blobs, "blob_of", read_from_disk := Mock(wraps=blobs.blob_of))

    copies, messages = read(relays, comparePayloads=compare)

    assert [(row["blob"], row["copies"]) for row in messages] == [(LARGE, 3)] * 48
    served = [row["relay"] for row in copies if row["blob"]]
    assert (len(served), counted.sha3_256.call_count) == (fetched, 48)
    assert all(bool(row["blob"]) != row.get("blob_skipped", False) for row in copies)
    assert read_from_disk.call_count == fetched
    assert all(served.count(relay.address) > SAMPLE for relay in relays)


def test_no_bad_missing_or_rival_copy_hides_a_message(relays):
    wanted = set()
    for seq in SEQS:
        payload = LARGE if seq % 5 else b"small"
        rival = payload + b"!" if seq % 7 == 0 else payload
        relays[0].publish(TOPICS, seq, payload=payload)
        for relay, own, has_it in ((relays[1], payload, seq % 4), (relays[2], rival, seq % 4 != 1)):
            if has_it:
                relay.publish(TOPICS, seq, payload=own)
                wanted |= {(lane_of(topic), seq, own) for topic in TOPICS}

    with LyingSyncPort(relays[0].address) as liar:
        liar.lies = [LIES["false payloads"]]
        copies, messages = read([liar, *relays[1:]])

    assert sorted((x["namespace_id"], x["seq"], x["blob"]) for x in messages) == sorted(wanted)
    assert {row["relay"] for row in copies if row["code"]} == {liar.address}
    assert len({(row["relay"], row["digest"]) for row in copies}) == len(copies)


def test_no_copy_of_an_erased_dead_letter_is_kept(relays):
    topic, fields = "/jobs/1/gone", {"group": "g", "attempts": 1, "reason": "reject"}
    job = header_of(lane_of(topic), 1, LARGE)
    letter = DeadLetter(topic=topic, header=job, payload=LARGE, **fields).encode()
    for relay in relays:
        relay.publish(TOPICS, *SEQS, payload=letter)
    order = Order(OrderScope.TOPIC, topic_namespace(topic), SIGNED_MS)

    copies, _ = read(relays, ArchiveRules(_erasures=Erasures([order])))

    assert {row["code"] for row in copies} == {CODE_ERASED}
