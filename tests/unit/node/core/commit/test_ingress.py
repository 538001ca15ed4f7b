"""The three doors: what gets in, what does not, and why."""

import io
import logging
from dataclasses import replace
from typing import Any

import pytest

from luxrelay.bus import Code, SigningKey, VerdictKind
from luxrelay.bus.constants import FLAG_KZG_COMMITMENT
from luxrelay.errors import StoreError
from luxrelay.gossip import MessageType, RelayMessage
from luxrelay.node.logs import start_logging
from luxrelay.node.store import PutOutcome
from luxrelay.node.store.durability.sync import Durable
from luxrelay.node.store.rocks import Database
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import WireMessage

ACCEPT, IGNORE, REJECT = VerdictKind.ACCEPT, VerdictKind.IGNORE, VerdictKind.REJECT


def code_of(bench: Any, door: str = "gossip") -> Code:
    """Return the code of the only verdict a door has given."""
    ((_, _, code),) = [key for key in bench.ingest.counts.snapshot() if key[0] == door]
    return code


def test_gossip_stores_before_it_accepts(bench: Any) -> None:
    """An accepted message is in the store when the verdict is given (21-15)."""
    header = bench.header(1)

    kinds = bench.gossip_ingest.read([bench.validate(bench.envelope(header.encode()))])

    assert kinds == [ACCEPT]
    assert bench.store.has(header.content_id)
    assert bench.store.head(bench.namespace_id).contiguous_seq == 1
    buckets, _ = bench.gossip_ingest.latency.snapshot()
    assert buckets[-1] == ("+Inf", 1)


def test_gossip_takes_a_header_without_its_blob(bench: Any) -> None:
    """Type 1 announces a header alone; it is stored, its blob may come later."""
    header = bench.header(1)

    assert bench.gossip_ingest.read([bench.validate(bench.envelope(header.encode(), None))]) == [
        ACCEPT
    ]
    found, _ = bench.store.get_messages([header.message_id], bench.now)
    assert found[0].blob is None


def test_gossip_judges_a_group_in_order(bench: Any) -> None:
    """A bad message in a group costs the others nothing (and large groups use threads)."""
    envelopes = []
    for seq in range(1, 101):
        header = bench.header(seq)
        if seq % 10 == 0:
            header = replace(header, signature=bytes(64))
        envelopes.append(bench.validate(bench.envelope(header.encode()), token=seq))

    kinds = bench.gossip_ingest.read(envelopes)

    assert [seq for seq, kind in enumerate(kinds, start=1) if kind is REJECT] == list(
        range(10, 101, 10)
    )
    assert bench.store.stats().messages == 90


@pytest.mark.parametrize(
    ("change", "kind", "code"),
    [
        ({"flags": 0x80}, REJECT, Code.RESERVED_FLAGS),
        ({"seq": 0}, REJECT, Code.ZERO_SEQUENCE),
        ({"namespace_id": b"\x44" * 20}, REJECT, Code.WRONG_TOPIC),
        ({"policy_hash": bytes(32)}, IGNORE, Code.POLICY_VIOLATION),
        ({"flags": FLAG_KZG_COMMITMENT}, IGNORE, Code.UNSUPPORTED_COMMITMENT),
        ({"seq": 2**53}, IGNORE, Code.SEQUENCE_GAP),
        ({"blob_len": 4}, REJECT, Code.BLOB_MISMATCH),
        ({"fee_proof": b"\x01x"}, IGNORE, Code.FEE_TOO_LOW),
    ],
)
def test_gossip_verdict_on_a_broken_header(
    bench: Any, change: dict[str, object], kind: VerdictKind, code: Code
) -> None:
    """Each broken rule has its verdict and code, and nothing is stored (20-57)."""
    fields = {"seq": 1, **change}
    header = bench.header(**fields)

    kinds = bench.gossip_ingest.read([bench.validate(bench.envelope(header.encode()))])

    assert (kinds, code_of(bench)) == ([kind], code)
    assert bench.store.stats().messages == 0


@pytest.mark.parametrize("offset", [-30_001, 30_001])
def test_gossip_ignores_another_time(bench: Any, offset: int) -> None:
    """A timestamp outside ±30 s is nobody's fault (11-17)."""
    header = bench.header(1, timestamp=bench.now + offset)
    kinds = bench.gossip_ingest.read([bench.validate(bench.envelope(header.encode()))])
    assert (kinds, code_of(bench)) == ([IGNORE], Code.TIMESTAMP_INVALID)


def test_gossip_rejects_another_blob(bench: Any) -> None:
    """The inline blob must be the one the header commits to (11-20)."""
    header = bench.header(1)
    kinds = bench.gossip_ingest.read([bench.validate(bench.envelope(header.encode(), b"HELLO"))])
    assert (kinds, code_of(bench)) == ([REJECT], Code.BLOB_MISMATCH)


def test_gossip_rejects_an_oversize_blob(bench: Any) -> None:
    """A blob above inline_blob_max does not travel inside an announcement (J7)."""
    blob = bytes(1025)
    envelope = bench.envelope(bench.header(1, blob).encode(), blob)
    assert bench.gossip_ingest.read([bench.validate(envelope)]) == [REJECT]
    assert code_of(bench) is Code.MALFORMED_PAYLOAD


def test_gossip_rejects_a_forged_announcement(bench: Any) -> None:
    """The relay that signs an announcement is the one it names (G8)."""
    honest, bench.identity = bench.identity, SigningKey.generate()
    forged = bench.envelope(bench.header(1).encode())
    bench.identity = honest
    swapped = bytearray(forged.payload)
    mine = bench.envelope(bench.header(1).encode()).payload
    peer_at = forged.payload.index(b"\x00\x24\x08\x01\x12\x20")
    swapped[peer_at : peer_at + 38] = mine[peer_at : peer_at + 38]

    kinds = bench.gossip_ingest.read([bench.validate(replace(forged, payload=bytes(swapped)))])

    assert (kinds, code_of(bench)) == ([REJECT], Code.SOURCE_SIGNATURE)


def test_gossip_ignores_an_old_announcement(bench: Any) -> None:
    """An announcement of more than a minute ago is a recording (G9)."""
    header = bench.header(1, timestamp=bench.now - 20_000)
    bench.now -= 61_000
    envelope = bench.envelope(header.encode())
    bench.now += 61_000
    assert bench.gossip_ingest.read([bench.validate(envelope)]) == [IGNORE]
    assert code_of(bench) is Code.TIMESTAMP_INVALID


@pytest.mark.parametrize("payload", [b"", b"\x00" * 40, b"\xff" * 300])
def test_gossip_rejects_a_payload_that_is_none(bench: Any, payload: bytes) -> None:
    """Bytes that are no announcement are rejected."""
    message = RelayMessage(type=MessageType.HEADER, topic=bench.topic, payload=payload)
    assert bench.gossip_ingest.read([bench.validate(message)]) == [REJECT]


def test_gossip_rejects_an_envelope_for_another_topic(bench: Any) -> None:
    """Envelope and transport name one topic (G6)."""
    message = bench.envelope(bench.header(1).encode(), topic=bench.topic[:-1] + "0")
    if message.topic == bench.topic:
        message = replace(message, topic=bench.topic[:-1] + "1")
    assert bench.gossip_ingest.read([bench.validate(message)]) == [REJECT]
    assert code_of(bench) is Code.WRONG_TOPIC


def test_gossip_rejects_a_hint_on_a_namespace_topic(bench: Any) -> None:
    """A blob hint on a namespace topic is rejected (20-08)."""
    message = RelayMessage(type=MessageType.BLOB_HINT, topic=bench.topic, payload=b"")
    assert bench.gossip_ingest.read([bench.validate(message)]) == [REJECT]


def test_gossip_ignores_what_is_stored(bench: Any) -> None:
    """A message that is stored already is a duplicate before its signature is looked at."""
    validate = bench.validate(bench.envelope(bench.header(1).encode()))
    assert bench.gossip_ingest.read([validate]) == [ACCEPT]
    assert bench.gossip_ingest.read([validate]) == [IGNORE]


def test_own_fault_is_never_the_peers(bench: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A store that cannot write means IGNORE, so that the message can come again."""

    def fail(*_: object) -> None:
        raise StoreError("the disk is full", where="store")

    monkeypatch.setattr(bench.store, "put_many", fail)
    validate = bench.validate(bench.envelope(bench.header(1).encode()))
    assert bench.gossip_ingest.read([validate]) == [IGNORE]

    monkeypatch.undo()
    assert bench.gossip_ingest.read([validate]) == [ACCEPT]


def item(bench: Any, seq: int, **changes: object) -> PublishItem:
    """Return a message as an application hands it in."""
    header = bench.header(seq, **changes).encode()
    return PublishItem(header=header, blob=b"hello", parent_id=bench.parent)


def test_a_message_shown_while_it_is_spread_is_counted(bench: Any) -> None:
    """A peer may show a message before its receipt has left."""
    header = bench.header(1)

    def shown_at_once(items: Any) -> list[int]:
        bench.client_ingest.receipt_cache.shown(b"quick", [header.message_id])
        return [3] * len(items)

    bench.client_ingest._announcer._spread = shown_at_once
    (receipt,) = bench.client_ingest.publish(
        [PublishItem(header=header.encode(), blob=b"hello", parent_id=bench.parent)]
    )

    assert (receipt.seen_back, receipt.peers_sent, receipt.stored) == (1, 3, True)


def test_publish_stores_spreads_and_receipts(bench: Any) -> None:
    """A published message is durable, on its way, and answered with a receipt."""
    (receipt,) = bench.client_ingest.publish([item(bench, 1)])

    assert (receipt.verdict, receipt.stored, receipt.peers_sent) == (ACCEPT, True, 2)
    assert receipt.message_id == bench.header(1).message_id
    (topic, envelope) = bench.spread[0]
    assert topic == bench.topic
    assert bench.gossip_ingest.read([bench.validate(RelayMessage.decode(envelope))]) == [IGNORE]
    assert code_of(bench) is Code.DUPLICATE


def test_publishing_again_is_safe(bench: Any) -> None:
    """A second publication is answered as stored and is not spread again."""
    first, second = item(bench, 1), item(bench, 1)
    bench.client_ingest.publish([first])

    (receipt,) = bench.client_ingest.publish([second])

    assert (receipt.verdict, receipt.code, receipt.stored) == (IGNORE, Code.DUPLICATE, True)
    assert [topic for topic, _ in bench.spread].count(bench.topic) == 1


def test_publish_says_which_sequence_it_expects(bench: Any) -> None:
    """A sequence far ahead is refused with the next one that would be taken."""
    bench.client_ingest.publish([item(bench, 1)])

    (receipt,) = bench.client_ingest.publish([item(bench, 2**53)])

    assert (receipt.stored, receipt.code, receipt.expected_seq) == (False, Code.SEQUENCE_GAP, 2)


def test_publish_refuses_bytes_and_forgeries(bench: Any) -> None:
    """Broken items get receipts of their own and do not stop the good one between them."""
    forged = replace(bench.header(2), signature=bytes(64)).encode()
    receipts = bench.client_ingest.publish(
        [
            PublishItem(header=b"\x01", blob=b"", parent_id=b""),
            PublishItem(header=forged, blob=b"hello", parent_id=bench.parent),
            item(bench, 1),
            PublishItem(header=bench.header(3).encode(), blob=b"hello", parent_id=b"short"),
        ]
    )

    assert [r.stored for r in receipts] == [False, False, True, False]
    assert [r.code for r in receipts] == [
        Code.HEADER_TOO_SHORT,
        Code.INVALID_SIGNATURE,
        Code.OK,
        Code.INVALID_NAMESPACE,
    ]
    assert [topic for topic, _ in bench.spread].count(bench.topic) == 1


def test_large_blob_is_announced_without_it(bench: Any) -> None:
    """A blob above inline_blob_max is stored and announced by its header alone (J7)."""
    blob = bytes(2000)
    header = bench.header(1, blob).encode()
    (receipt,) = bench.client_ingest.publish(
        [PublishItem(header=header, blob=blob, parent_id=bench.parent)]
    )

    assert receipt.stored
    assert RelayMessage.decode(bench.spread[0][1]).type is MessageType.HEADER


def test_history_is_not_held_to_the_live_clock(bench: Any) -> None:
    """Nine-minute-old history is taken, eleven-minute-old is not wanted (11-18, H14)."""
    old = bench.header(1, timestamp=bench.now - 540_000)
    gone = bench.header(2, timestamp=bench.now - 660_000)

    verdicts = bench.ingest.history(
        bench.parent,
        [WireMessage(header=h.encode(), blob=b"hello") for h in (old, gone)],
    )

    assert [v.kind for v in verdicts] == [ACCEPT, IGNORE]
    assert verdicts[1].code is Code.EXPIRED


def test_history_drops_forgeries_and_keeps_the_rest(bench: Any) -> None:
    """A forged message in a page costs the others nothing (21-27)."""
    good, forged = bench.header(1), replace(bench.header(2), signature=bytes(64))

    verdicts = bench.ingest.history(
        bench.parent,
        [
            WireMessage(header=forged.encode(), blob=b"hello"),
            WireMessage(header=b"garbage", blob=b""),
            WireMessage(header=good.encode(), blob=b"hello"),
        ],
    )

    assert [v.kind for v in verdicts] == [REJECT, REJECT, ACCEPT]
    assert bench.store.stats().messages == 1


def test_history_verifies_a_page_in_one_batch_a_thread(bench: Any, verified_batches) -> None:
    """Each signature once, and the GIL is released once a thread with the speedups."""
    page = [WireMessage(header=bench.header(seq).encode(), blob=b"hello") for seq in range(1, 65)]

    assert all(verdict.accepted for verdict in bench.ingest.history(bench.parent, page))
    assert verified_batches == [32, 32]


def test_history_takes_a_header_whose_blob_is_gone(bench: Any) -> None:
    """A relay may have only the header; an empty answer is no claim about the blob."""
    verdicts = bench.ingest.history(
        bench.parent, [WireMessage(header=bench.header(1).encode(), blob=b"")]
    )
    assert [v.kind for v in verdicts] == [ACCEPT]


def test_a_missing_blob_is_added_later(bench: Any) -> None:
    """A header that came alone gets its blob when another copy brings it."""
    header = bench.header(1)
    alone = bench.validate(bench.envelope(header.encode(), None))
    whole = bench.validate(bench.envelope(header.encode()))

    assert bench.gossip_ingest.read([alone]) == [ACCEPT]
    assert bench.gossip_ingest.read([alone]) == [IGNORE]
    assert bench.gossip_ingest.read([whole]) == [IGNORE]

    found, _ = bench.store.get_messages([header.message_id], bench.now)
    assert found[0].blob == b"hello"


def test_header_without_blob_is_asked_for_until_the_blob_is_there(bench: Any) -> None:
    """A header stored without its blob is noted as wanted; with its blob, or without any, never."""
    alone, whole, empty = bench.header(1, b"large"), bench.header(2), bench.header(3, b"")
    messages = [(alone, None), (whole, b"hello"), (empty, None)]

    bench.gossip_ingest.read([bench.validate(bench.envelope(h.encode(), b)) for h, b in messages])

    (wanted,) = bench.wanted.take(9, bench.now)
    assert (wanted.message_id, wanted.parent) == (alone.message_id, bench.parent)
    bench.ingest.history(bench.parent, [WireMessage(header=alone.encode(), blob=b"large")])
    assert bench.store.get_blob(wanted.commitment) == b"large"
    assert len(bench.wanted) == 0


def test_a_blob_that_comes_with_another_header_is_due_at_once(bench: Any) -> None:
    """The bytes are here, and the next round gives them to the message that lacks them."""
    alone, whole = bench.header(1, b"shared"), bench.header(2, b"shared")
    bench.gossip_ingest.read([bench.validate(bench.envelope(alone.encode(), None))])
    assert bench.wanted.take(1, alone.timestamp)

    bench.gossip_ingest.read([bench.validate(bench.envelope(whole.encode(), b"shared"))])

    assert [each.header for each in bench.wanted.take(1, alone.timestamp)] == [alone]


def test_a_blob_that_found_no_room_is_wanted_still(
    bench: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store calls a message known whether or not it could keep the blob that was lacking."""
    alone = bench.header(1, b"large")
    bench.gossip_ingest.read([bench.validate(bench.envelope(alone.encode(), None))])
    monkeypatch.setattr(bench.store, "put_many", lambda *_: [PutOutcome.DUPLICATE])

    bench.ingest.history(bench.parent, [WireMessage(header=alone.encode(), blob=b"large")])

    assert len(bench.wanted) == 1


def test_disk_that_refuses_writes_is_told_once_a_minute(
    bench: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator reads of it in the log, and the log does not grow with every message."""
    stream = io.StringIO()
    monkeypatch.setattr(logging.getLogger("luxrelay"), "handlers", [])  # undone afterwards
    start_logging("relay", "info", stream)

    def fail(*_: object) -> None:
        raise StoreError("no space left")

    monkeypatch.setattr(bench.store, "put_many", fail)
    for after_ms in (0, 1, 59_999, 1):
        bench.now += after_ms
        header = bench.header(1)
        bench.gossip_ingest.read([bench.validate(bench.envelope(header.encode()))])

    told = [line for line in stream.getvalue().splitlines() if "refuses writes" in line]
    assert len(told) == 2
    assert "no space left" in told[0]


def test_a_full_store_is_no_fault(bench: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """A sender can fill a store; the message is ignored and the node stays healthy (P2)."""
    monkeypatch.setattr(
        bench.store, "put_many", lambda messages, _: [PutOutcome.FULL] * len(messages)
    )

    assert bench.gossip_ingest.read([bench.validate(bench.envelope(bench.header(1).encode()))]) == [
        IGNORE
    ]

    assert code_of(bench) is Code.STORE_FULL


def test_publishing_again_after_a_long_time_is_answered_as_stored(bench: Any) -> None:
    """A stored message whose timestamp is old by now is not taken for one that is missing."""
    first, other = item(bench, 1), item(bench, 2)
    bench.client_ingest.publish([first])
    bench.now += 60_000

    again, missing = bench.client_ingest.publish([first, other])

    assert (again.verdict, again.stored) == (IGNORE, True)
    assert (missing.verdict, missing.stored) == (IGNORE, False)


def test_a_lane_goes_on_after_a_hole_of_any_size(bench: Any) -> None:
    """Published or gossiped; a namespace that anybody writes to keeps its bound."""
    receipts = bench.client_ingest.publish([item(bench, 1), item(bench, 10**9)])
    gossiped = bench.validate(bench.envelope(bench.header(10**12).encode()))
    (shared,) = bench.client_ingest.publish([item(bench, 2000, namespace_id=bench.parent)])

    assert [each.stored for each in receipts] == [True, True]
    assert bench.gossip_ingest.read([gossiped]) == [VerdictKind.ACCEPT]
    assert (shared.stored, shared.code) == (False, Code.SEQUENCE_GAP)


def test_a_message_whose_sync_has_failed_is_not_answered_as_stored(bench, monkeypatch):
    def failing(*_):
        raise StoreError("the disk is gone")

    header = bench.header(1)
    item = PublishItem(header=header.encode(), blob=b"hello", parent_id=bench.parent)
    with monkeypatch.context() as patch:
        patch.setattr(Durable, "wait", failing)
        (receipt,) = bench.client_ingest.publish([item])
    assert bench.store.has(header.content_id)
    assert (receipt.code, receipt.stored) == (Code.LOCAL_FAULT, False)


def test_a_repeated_message_is_answered_as_stored_only_once_it_is_synced(bench, monkeypatch):
    """A group takes two writes here. The second fails, and leaves the first without a sync."""
    bench.store._high_water_writer.close()  # its thread syncs too
    bench.client_ingest.publish([item(bench, 1)])
    appended, placed = item(bench, 2), item(bench, 1, namespace_id=bench.parent)
    write, writes = Database.write, []

    def failing(*_):
        raise StoreError("the disk is gone")

    def write_once(database, batch):
        writes.append(batch)
        (write if len(writes) == 1 else failing)(database, batch)

    with monkeypatch.context() as patch:
        patch.setattr(Database, "write", write_once)
        first = bench.client_ingest.publish([appended, placed])
    with monkeypatch.context() as patch:
        patch.setattr(Database, "sync", failing)
        again = bench.client_ingest.publish([appended])
        bench.now += 60_000  # the clock rule now refuses it before the rule on duplicates
        late = bench.client_ingest.publish([appended])

    assert bench.store.head(bench.namespace_id).latest_seq == 2
    assert {(x.code, x.stored) for x in first + again + late} == {(Code.LOCAL_FAULT, False)}
