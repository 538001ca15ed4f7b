"""Whom a relay's limits slow down when Spark reads a backlog, and what they are charged for."""

import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from bare_relay import bare_relay
from mixed_traffic import busy_senders, signed
from planned_stream import PlannedStream

from luxrelay.bus import topic_namespace
from luxrelay.bus.policy import default_policy
from luxrelay.errors import SyncUnreachableError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.spark.source import LuxRelaySource
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.sync.messages import PageFlow
from luxrelay.sync.rpc.client import PageCheck

pytestmark = pytest.mark.slow
TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)
MIB = 1 << 20


@pytest.fixture
def delays(monkeypatch):
    """The settings that relays name in their pages, however short the delay."""
    named, pages = set(), PageCheck._take_status

    def take(check, frame):
        named.add(frame.slowed_by)
        return pages(check, frame)

    monkeypatch.setattr(PageCheck, "_take_status", take)
    return named


@pytest.fixture(autouse=True)
def _any_delay_is_reported(monkeypatch):
    """A slow machine needs less of its budget a second."""
    monkeypatch.setattr("luxrelay.spark.source.client.SLOWED_MS", 1)


def filled(node, shapes, **sync):
    """Start a relay with some traffic; return its addresses, a token's file and the records."""
    node.sections["sync"] |= sync
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "grpc_listen": "127.0.0.1:0"}
    runtime, now_ms = node.start(), time.time_ns() // 1_000_000
    token, _ = TokenFile(node.folder / "data", 10).new("t", ("read", "publish"), now_ms)
    (node.folder / "token").write_text(token)
    policy = default_policy(PARENT).policy_hash
    sent = [x for lane in signed(PARENT, shapes, now_ms, policy) for x in lane]
    items = [
        PublishItem(header=x.stored.header.encode(), blob=x.stored.blob, parent_id=PARENT)
        for x in sent
    ]
    with RelaySyncClient(runtime.grpc, token=token) as relay:
        assert all(receipt.stored for receipt in relay.publish(items))
    return runtime, str(node.folder / "token"), sum(len(x.records) for x in sent)


def planned(relay, **options):
    source = LuxRelaySource({"relays": relay, "subscribe": TOPIC, "rows": "records"} | options)
    reader = source.reader(source.schema())
    return reader, reader.partitions()


def count(relay, **options):
    reader, parts = planned(relay, **options)
    with ThreadPoolExecutor(len(parts)) as tasks:
        return sum(tasks.map(lambda part: sum(x.num_rows for x in reader.read(part)), parts))


@pytest.mark.parametrize("known", ["by its token", "by its address"])
def test_the_default_limits_spare_a_known_reader(new_node, delays, known):
    """The traffic is three times the burst of the default send rate."""
    by_token = known == "by its token"
    hosts = [] if by_token else ["127.0.0.1"]
    settings = {"known_hosts": hosts, "exempt_loopback": False}
    runtime, file, records = filled(new_node("relay"), busy_senders(6), **settings)

    found = count(runtime.grpc, tokenFile=file) if by_token else count(runtime.sync)

    assert (found, delays) == (records, {""})


@pytest.mark.parametrize("limit", ["out_bytes_per_s", "peer_bytes_per_s"])
def test_a_limit_that_is_set_binds_a_token_and_the_read_says_so_once(new_node, caplog, limit):
    settings = {limit: MIB // 2, "exempt_loopback": False}
    runtime, file, records = filled(new_node("relay"), [[2 * MIB] * 2], **settings)

    assert count(runtime.grpc, tokenFile=file, numPartitions="1") == records

    (said,) = caplog.messages
    assert f"relay {runtime.grpc} slows this read down by sync.{limit}." in said


def test_planning_is_not_charged_for_the_payloads(new_node, delays):
    settings = {"out_bytes_per_s": 100_000, "known_hosts": ["127.0.0.1"]}
    runtime, _, _ = filled(new_node("relay"), busy_senders(), **settings)

    planned(runtime.sync)

    assert delays == {""}


def test_many_tasks_without_a_token_get_all_rows_and_learn_why_they_are_slow(new_node, caplog):
    """A page that has begun ends early when its budget does not come."""
    settings = {"stranger_ms_per_s": 40, "stranger_burst_ms": 1}
    runtime, _, records = filled(new_node("relay"), [[600_000] * 4] * 8, **settings)

    assert count(runtime.sync, numPartitions="8") == records

    assert [re.search(r"by (\S+)\.", x)[1] for x in caplog.messages] == ["sync.stranger_ms_per_s"]


@pytest.mark.long
def test_tasks_that_share_a_low_rate_take_turns_within_their_deadlines(new_node):
    """The rate needs 12 s for all pages, of which the relay serves two at a time."""
    settings = {"out_bytes_per_s": MIB, "peer_streams_max": 2, "exempt_loopback": False}
    runtime, file, records = filled(new_node("relay"), [[MIB] * 14], **settings)

    assert count(runtime.grpc, tokenFile=file, numPartitions="7", timeoutMs="8000") == records


def test_a_busy_lane_is_split_by_its_bytes(new_node):
    runtime, file, _ = filled(new_node("relay"), [[2 * MIB] * 8, [1] * 300])

    _, parts = planned(runtime.grpc, tokenFile=file, numPartitions="4")

    large = [sum(x.size for x in part.spans if x.last <= 8) for part in parts]
    assert len(parts) == 4
    assert max(large) <= 3


@contextmanager
def beside_empty_relay(new_node, tmp_path, rate, **more):
    """Yield the options for a limited relay with two large messages, and a relay without any."""
    settings = {"out_bytes_per_s": rate, "exempt_loopback": False}
    runtime, _, _ = filled(new_node("relay"), [[2 * MIB] * 2], **settings)
    with bare_relay(tmp_path / "own") as own:
        yield {"relays": f"{own.address},{runtime.sync}", "rows": "messages"} | more


def available_now(options):
    stream = PlannedStream(options)
    reader = stream.reader()
    reader.prepareForTriggerAvailableNow()
    return stream.run(reader=reader)


@pytest.mark.long
def test_a_read_that_a_rate_leaves_empty_fails_and_names_the_rate(new_node, tmp_path):
    """The first run uses up the rate for minutes, so the others cannot even check the heads."""
    more = {"timeoutMs": "3000", "outageTimeoutMs": "0"}
    with beside_empty_relay(new_node, tmp_path, 5_000, **more) as options:
        for _ in range(2):
            with pytest.raises(SyncUnreachableError, match=r"sync\.out_bytes_per_s"):
                available_now(options)
        with pytest.raises(SyncUnreachableError, match=r"sync\.out_bytes_per_s"):
            planned("", **options)


@pytest.mark.long
def test_the_planner_waits_for_a_rate_as_long_as_the_timeout(new_node, tmp_path, monkeypatch):
    monkeypatch.setattr("luxrelay.spark.source.relays.arrivals._WHOLE", PageFlow(silence_s=0.1))
    with beside_empty_relay(new_node, tmp_path, MIB // 2, timeoutMs="60000") as options:
        assert [seq for seq, _ in available_now(options)] == [1, 2]
