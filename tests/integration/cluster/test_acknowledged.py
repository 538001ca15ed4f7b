"""What a relay has acknowledged: over a restart behind its peers, when it goes, in a restore."""

import json
import signal
import time
import urllib.request
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import takewhile
from pathlib import Path
from typing import Any

import grpc
import pytest
from archives import archive_of
from plain_stream import Subscribe, subscribe
from relay_pages import get

from luxrelay.archive.handoff import announce, hand_off
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import Code, MsgHeader, SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import NO_RETRY, LaneSigner, Live, RelayClient, Waiting
from luxrelay.client.core.subscriptions.place import Place
from luxrelay.errors import ClientRefusedError, LuxRelayError, SyncUnreachableError
from luxrelay.node.config.loading import SyncLimits
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.commit.startup import HELD_MAX
from luxrelay.node.folder import RuntimeInfo
from luxrelay.node.sync.reconcile_driver import ROUND_IDS
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.survey import Surveyor
from luxrelay.sync import PublishItem, RelaySyncClient, SyncClientConfig
from luxrelay.sync.following import FollowedLive, SubscribeWanted
from luxrelay.sync.messages import PublishReceipt, Watermark, WireMessage
from luxrelay.sync.rpc.config import WITHOUT_MAX

pytestmark = [pytest.mark.regression, pytest.mark.usefixtures("open_relays")]
PARENT = topic_namespace("/chat/1/room")
GATEWAY = {"listen": "127.0.0.1:0", "admin_listen": ""}
AHEAD_MS = 25_000
"""A message that is dated ahead cannot expire on its way: its time to live begins on arrival."""
NewNode = Callable[[str], Any]


def now_ms() -> int:
    """Return the wall clock."""
    return time.time_ns() // 1_000_000


def signed(signer: LaneSigner, blobs: Iterable[bytes], age_ms: int = 0) -> list[PublishItem]:
    """Return the signer's next messages."""
    made = [signer.sign(blob, now_ms() - age_ms) for blob in blobs]
    return [PublishItem(header=each.header, blob=each.blob, parent_id=PARENT) for each in made]


def publish(at: RuntimeInfo, items: list[PublishItem]) -> list[PublishReceipt]:
    """Return the receipts of messages that are all stored."""
    with RelaySyncClient(at.sync) as client:
        receipts = list(client.publish(items))
    assert {each.fate for each in receipts} == {"stored"}, receipts[0]
    return receipts


def told_to_wait(ask, lane, kind):
    """Return the refusal of a relay that catches up, or None if the call has timed out first."""
    with pytest.raises(LuxRelayError) as caught:
        ask(lane)
    error = caught.value
    return error if isinstance(error, kind) and "catches up with its peers" in str(error) else None


def held(at: RuntimeInfo) -> int:
    """Return how many messages a relay holds, as its peers ask."""
    with RelaySyncClient(at.sync) as client:
        return sum(head.messages for head in client.list_heads(PARENT))


def catch_up(at: RuntimeInfo) -> Any:
    """Return what the status page says of catching up."""
    with urllib.request.urlopen(f"http://{at.http}/status", timeout=60) as answer:
        return json.load(answer)["catch_up"]


def token_of(node: Any) -> str:
    """Return a new token of a node."""
    return TokenFile(node.folder / "data", 10).new("app", ["publish", "read"], now_ms())[0]


@pytest.mark.parametrize("peers", ["sync", "gossip"])
def test_a_relay_that_starts_behind_its_peer_names_no_old_head(
    new_node: NewNode, eventually: Any, peers: str
) -> None:
    """While the peer is slow, senders are told to wait; then they learn the true head."""
    ahead, behind, key = new_node("ahead"), new_node("behind"), SigningKey.generate()
    signer = LaneSigner(key, PARENT)
    items, there = signed(signer, [b"first"] * 25), ahead.start()
    publish(there, items)
    publish(behind.start(), items[:5])
    behind.stop()
    behind.sections["gateway"] = GATEWAY
    behind.sections["sync"] |= {"start_wait_ms": 600_000, "start_hold_ms": 4_500}
    behind.sections[peers]["peers"] = [there.sync if peers == "sync" else there.gossip[0]]
    ahead.process.send_signal(signal.SIGSTOP)
    here, lane = behind.start(), signer.namespace_id
    assert held(here) == 5, "peers are answered at once"
    assert catch_up(here)["publishing_waits_ms"] > 0
    with (
        RelaySyncClient(here.sync, config=SyncClientConfig(call_s=4, busy_wait_s=0)) as hasty,
        RelaySyncClient(here.sync, config=SyncClientConfig(call_s=120, busy_wait_s=0)) as client,
        ThreadPoolExecutor() as pool,
    ):
        rival = signed(LaneSigner(key, PARENT, next_seq=6), [b"second"])
        sent = pool.submit(lambda: list(client.publish(rival)))
        refused = eventually(lambda: told_to_wait(hasty.get_head, lane, SyncUnreachableError))
        assert refused.retry_after_ms
        assert "token" not in str(refused), "none would help"
        ahead.process.send_signal(signal.SIGCONT)
        while (receipt := sent.result()[0]).code == Code.CATCHING_UP:
            sent = pool.submit(lambda: list(client.publish(rival)))
        assert (receipt.stored, receipt.expected_seq) == (False, 26)
        assert client.get_head(lane).latest_seq == 25


def test_who_cannot_be_held_is_told_how_long(new_node: NewNode, eventually: Any) -> None:
    """Over HTTP, for a head and in a receipt; those who are held keep no node from ending."""
    node, signer = new_node("alone"), LaneSigner(SigningKey.generate(), PARENT)
    node.sections["gateway"] = GATEWAY
    node.sections["sync"] |= {"peers": ["127.0.0.1:1"], "start_wait_ms": 600_000}
    at, token = node.start(), token_of(node)

    def ask() -> None:
        with RelayClient(at.gateway, token=token) as client:
            client.head(signer.namespace_id)

    with ThreadPoolExecutor(HELD_MAX + 1) as pool, RelayClient(at.gateway, token=token) as client:
        asked = [pool.submit(ask) for _ in range(HELD_MAX + 1)]
        error = eventually(lambda: [each for each in asked if each.done()])[0].exception()
        assert isinstance(error, ClientRefusedError)
        assert (error.status, error.retry_after) == (503, 1.0)
        (receipt,) = client.publish([signer.sign(b"early", now_ms())])
        assert (receipt.stored, receipt.code, receipt.retry_after) == (False, Code.CATCHING_UP, 1.0)
        assert "sync.start_wait_ms" in receipt.reason
        assert node.stop() == 0


@pytest.mark.parametrize(("hold_ms", "held_max"), [(1, 16), (60_000, 0)])
def test_either_bound_of_holding_lets_a_caller_go(
    new_node: NewNode, eventually: Any, hold_ms: int, held_max: int
) -> None:
    """Before the ten seconds of the default; health shows the wait."""
    node = new_node("alone")
    node.sections["gateway"] = GATEWAY
    node.sections["sync"] |= {"peers": ["127.0.0.1:1"], "start_wait_ms": 600_000}
    node.sections["sync"] |= {"start_hold_ms": hold_ms, "start_held_max": held_max}
    at = node.start()
    assert 0 < get(at.http, "/healthz")[1]["publishing_waits_ms"] <= 600_000
    with RelayClient(at.gateway, timeout_s=9) as client:
        eventually(lambda: told_to_wait(client.head, PARENT, ClientRefusedError))


def test_a_receipt_says_that_its_message_was_thinned(new_node: NewNode, eventually: Any) -> None:
    """Of exactly those that pages name as gaps, over gRPC and HTTP."""
    node, signer = new_node("thin"), LaneSigner(SigningKey.generate(), PARENT)
    node.topics = []
    node.sections["[namespace]"] = {"content_topic": "/chat/1/room", "thin_ratio": 3}
    node.sections["store"] |= {"thin_after_ms": 1, "expire_interval_ms": 100}
    node.sections["gateway"] = GATEWAY
    at, items = node.start(), signed(signer, [b"a"] * 6)
    fates = ["thinned", "thinned", "stored"] * 2
    with RelaySyncClient(at.sync) as rpc, RelayClient(at.gateway, token=token_of(node)) as client:
        digests = [each.digest for each in rpc.publish(items)]
        eventually(lambda: [each.fate for each in rpc.get_receipts(digests)] == fates)
        receipts = [client.receipt(each) for each in digests]
        assert receipts == rpc.get_receipts(digests)
        assert [each.stored for each in receipts] == [each == "stored" for each in fates]
        assert rpc.sync_page(signer.namespace_id).status.gaps == ((1, 2), (4, 5))


@pytest.mark.parametrize("key", ["declined_ms", "reconcile_without_max"])
def test_beyond_its_bounds_a_relay_fetches_again_and_counts_it(
    new_node: NewNode, eventually: Any, key: str
) -> None:
    """What it declined, once that is forgotten or cannot be named in a comparison."""
    large, small = new_node("large"), new_node("small")
    large.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    there, compares = large.start(), key != "declined_ms"
    for _ in range(3):
        publish(there, signed(LaneSigner(SigningKey.generate(), PARENT), [bytes(2_000)], 6_000))
    small.sections["store"]["namespace_quota_bytes"] = 1_000
    small.sections["sync"] |= {
        "peers": [there.sync],
        "reconcile_interval_ms": 200 * compares,
        key: 1,
    }
    here = small.start()
    eventually(lambda: catch_up(here)["declined"] > 6)
    eventually(lambda: bool(catch_up(here)["reconcile_unnamed"]) == compares)


def test_a_store_of_many_rounds_is_compared_to_its_end(new_node: NewNode, eventually: Any) -> None:
    """Forks at both ends of two topics are mended, and no round takes more than its ids."""
    assert SyncLimits().reconcile_ids_max == ROUND_IDS
    nodes, topics = [new_node("right"), new_node("wrong")], ["/chat/1/room", "/chat/1/hall"]
    for node in nodes:
        node.topics = topics
        node.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    places, began = [node.start() for node in nodes], now_ms() - 6_000
    for parent in map(topic_namespace, topics):
        signer, forks = LaneSigner(SigningKey.generate(), parent), []
        for seq in range(1, 41):
            first = signer.sign(b"one", began + seq)
            signer.next_seq -= 1
            second = signer.sign(b"other" if seq in {1, 40} else b"one", began + seq)
            forks.append(
                sorted((first, second), key=lambda x: MsgHeader.decode(x.header).content_id)
            )
        for place, line in zip(places, zip(*forks, strict=True), strict=True):
            publish(
                place, [PublishItem(header=x.header, blob=x.blob, parent_id=parent) for x in line]
            )
    nodes[1].stop()
    # Not a configured peer, whose forks the refill would fetch at once.
    nodes[1].sections["gossip"]["bootstrap"] = [places[0].gossip[0]]
    nodes[1].sections["sync"] |= {"reconcile_interval_ms": 200, "reconcile_ids_max": 15}
    here = nodes[1].start()

    totals = eventually(lambda: (told := catch_up(here))["reconcile_stored"] == 4 and told)
    assert 80 <= totals["reconcile_ids"] <= 15 * -(-totals["reconciliations"] // len(topics))
    eventually(lambda: catch_up(here)["reconcile_passes"] >= len(topics))


def test_a_relay_takes_as_many_ranges_as_any_node_may_name(new_node: NewNode) -> None:
    """And refuses one more, with the number."""
    assert SyncLimits().reconcile_without_max == WITHOUT_MAX
    node = new_node("asked")
    node.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    ranges = [pb.LaneRange(namespace_id=PARENT, to_seq=1)] * WITHOUT_MAX
    asked = pb.ReconcileRequest(method=pb.RECONCILE_METHOD_RANGES, payload=b"\x61", without=ranges)
    with grpc.insecure_channel(node.start().sync) as channel:
        assert list(RelaySyncStub(channel).Reconcile(iter([asked]), timeout=60))
        asked.without.append(ranges[0])
        with pytest.raises(grpc.RpcError, match=r"(?s)INVALID_ARGUMENT.*16,385 ranges"):
            list(RelaySyncStub(channel).Reconcile(iter([asked]), timeout=60))


def test_a_relay_whose_peers_are_away_serves_after_its_time(
    new_node: NewNode, eventually: Any
) -> None:
    """And says that it may be behind."""
    node = new_node("alone")
    node.sections["sync"] |= {"peers": ["127.0.0.1:1"], "start_wait_ms": 2_000}
    publish(node.start(), signed(LaneSigner(SigningKey.generate(), PARENT), [b"a"]))
    eventually(lambda: "goes on without a catch-up" in (node.folder / "log").read_text())


def test_relays_that_wait_answer_each_other(new_node: NewNode) -> None:
    """So those that start together and name each other do not wait for their time."""
    first, second = new_node("first"), new_node("second")
    first.sections["sync"] |= {"peers": ["127.0.0.1:1"], "start_wait_ms": 600_000}
    second.sections["sync"] |= {"peers": [first.start().sync], "start_wait_ms": 600_000}
    second.sections["sync"]["start_hold_ms"] = 50_000
    publish(second.start(), signed(LaneSigner(SigningKey.generate(), PARENT), [b"a"]))


def test_a_receipt_follows_its_message(new_node: NewNode, eventually: Any) -> None:
    """Stored, superseded, evicted and expired, alike over gRPC and HTTP."""
    peer, node, key = new_node("peer"), new_node("node"), SigningKey.generate()
    there = peer.start()
    node.sections["gateway"] = GATEWAY
    node.sections["store"] = {"ttl_ms": 600_000, "namespace_quota_bytes": 50_000}
    node.sections["sync"] |= {"peers": [there.sync], "reconcile_interval_ms": 300}
    at = node.start()
    rivals = [signed(LaneSigner(key, PARENT), [blob], 3_000)[0] for blob in (b"a", b"b")]
    winner, loser = sorted(rivals, key=lambda each: MsgHeader.decode(each.header).content_id)
    (lost,) = publish(at, [loser])
    publish(there, [winner])
    signer = LaneSigner(SigningKey.generate(), PARENT)
    first, *_, last = publish(at, signed(signer, [bytes(5_000)] * 20))
    digests = [each.digest for each in (lost, first, last)]
    with RelaySyncClient(at.sync) as rpc, RelayClient(at.gateway, token=token_of(node)) as client:
        eventually(lambda: not rpc.get_receipts(digests)[0].stored, 60)
        for receipts in (rpc.get_receipts(digests), [client.receipt(each) for each in digests]):
            assert [(r.fate, r.stored, r.superseded_by, r.expected_seq) for r in receipts] == [
                ("superseded", False, MsgHeader.decode(winner.header).content_id, 2),
                ("evicted", False, b"", 0),
                ("stored", True, b"", 0),
            ]
    brief = new_node("brief")
    brief.sections["store"] = {"ttl_ms": 2_000}
    with RelaySyncClient((at := brief.start()).sync) as rpc:
        (receipt,) = publish(at, signed(LaneSigner(key, PARENT), [b"a"], -AHEAD_MS))
        eventually(lambda: rpc.get_receipts([receipt.digest])[0].fate == "expired", 60)


def told_before_live(node: Any, at: RuntimeInfo) -> list[tuple[str, int, int]]:
    """Return the ranges that a new subscriber is told; WebSocket and gRPC tell the same."""

    def ranges(events: Any) -> list[tuple[str, int, int]]:
        with closing(events):
            told = takewhile(lambda event: not isinstance(event, Live | FollowedLive), events)
            return [(getattr(each, "reason", "waiting"), each.first, each.last) for each in told]

    with RelaySyncClient(at.sync) as rpc, RelayClient(at.gateway, token=token_of(node)) as client:
        found = ranges(subscribe(client, Subscribe(namespaces=[PARENT]), retry=NO_RETRY))
        return found if found == ranges(rpc.subscribe(SubscribeWanted(namespaces=[PARENT]))) else []


def brief_lane(node: Any, eventually: Any, **store: int) -> tuple[RuntimeInfo, LaneSigner]:
    """Start a relay with a lane of three messages that are past their time."""
    node.sections["gateway"] = GATEWAY
    node.sections["store"] = {"ttl_ms": 5_000, **store}
    signer = LaneSigner(SigningKey.generate(), PARENT)
    with RelaySyncClient((at := node.start()).sync) as rpc:
        publish(at, signed(signer, [b"a", b"b", b"c"], -AHEAD_MS))
        eventually(lambda: not rpc.sync_page(signer.namespace_id).messages, 60)
    return at, signer


def test_an_end_that_is_past_its_time_is_told_before_it_is_deleted(
    new_node: NewNode, eventually: Any
) -> None:
    """No later message shows the gap, and the next deletion cycle is minutes away."""
    at, _ = brief_lane(node := new_node("node"), eventually)
    assert held(at) == 3
    assert told_before_live(node, at) == [("expired", 1, 3)]


@pytest.mark.parametrize("store", [{}, {"expire_interval_ms": 1_000}], ids=["kept", "deleted"])
def test_an_end_that_expired_at_the_peers_is_told_and_moves_no_position(
    new_node: NewNode, eventually: Any, store: dict[str, int]
) -> None:
    """To a subscriber that is there already and to a new one; a peer's word is no evidence."""
    there, signer = brief_lane(peer := new_node("peer"), eventually, **store)
    eventually(lambda: not store or not held(there), 60)
    node, place = new_node("node"), Place()
    node.sections["gateway"] = GATEWAY
    node.sections["sync"] |= {"peers": [there.sync], "interval_ms": 200, "start_wait_ms": 1}
    peer.process.send_signal(signal.SIGSTOP)
    try:
        at = node.start()
        with RelayClient(at.gateway, token=token_of(node)) as client:
            wanted = Subscribe(namespaces=[PARENT])
            with closing(subscribe(client, wanted, place=place, retry=NO_RETRY)) as events:
                assert isinstance(next(events), Live)
                peer.process.send_signal(signal.SIGCONT)
                eventually(lambda: "this node lacks" in (node.folder / "log").read_text(), 60)
                assert next(events) == Waiting(signer.namespace_id, 1, 3)
    finally:
        peer.process.send_signal(signal.SIGCONT)
    assert not place.positions.get(signer.namespace_id)
    assert told_before_live(node, at) == [("waiting", 1, 3)]


@pytest.mark.parametrize(
    "store",
    [
        {"namespace_quota_bytes": 60_000},
        {"namespace_quota_bytes": 60_000, "when_full": "refuse"},
        {"namespace_quota_bytes": 1_000},
        {"ttl_ms": 5_000},
        {"blob_bytes_max": 100},
        {"blob_cache_bytes": 20_000},
    ],
    ids=["evicts", "refuses", "too large", "too old", "no blobs", "few blobs"],
)
def test_nothing_moves_between_unequal_relays_once_they_have_met(
    new_node: NewNode, eventually: Any, store: dict[str, object]
) -> None:
    """What the smaller one would not keep is not fetched again and again."""
    large, small = new_node("large"), new_node("small")
    large.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    there = large.start()
    for lane in range(3):
        blobs = [bytes([lane, number]) * 500 for number in range(50)]
        publish(there, signed(LaneSigner(SigningKey.generate(), PARENT), blobs, 6_000))
    small.sections["store"] |= store
    small.sections["sync"] |= {"peers": [there.sync], "reconcile_interval_ms": 200}
    here = small.start()

    def sent_after_some_rounds() -> list[str]:
        before = catch_up(here)
        for name in ("runs", "reconciliations"):
            eventually(lambda name=name: catch_up(here)[name] > before[name] + 2)
        with urllib.request.urlopen(f"http://{there.http}/metrics", timeout=60) as answer:
            lines = answer.read().decode().splitlines()
        return [line for line in lines if line.startswith("luxrelay_sync_bytes_served_total")]

    (met,) = sent_after_some_rounds()
    assert float(met.split()[-1]) > 150_000
    assert sent_after_some_rounds() == [met]


def test_a_node_starts_on_what_import_and_repair_make(
    new_node: NewNode, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each says whose identity the folder has."""
    old, imported, repaired = new_node("old"), new_node("imported"), new_node("repaired")
    data, file, was = str(old.folder / "data"), str(tmp_path / "messages.jsonl"), old.start()
    signer, token = LaneSigner(SigningKey.generate(), PARENT), token_of(old)
    publish(was, signed(signer, [b"a"] * 7))
    assert main(["store", "export", data, "--out", file]) == 0
    old.stop()
    for said in ("has a new identity", "keeps its identity"):
        assert main(["store", "import", str(imported.folder / "data"), file]) == 0
        assert said in capsys.readouterr().err
    assert main(["store", "repair", data, "--out", str(repaired.folder / "data")]) == 0
    assert "has the identity and the tokens of" in capsys.readouterr().err
    repaired.sections["gateway"] = GATEWAY
    new, same = imported.start(), repaired.start()
    assert (held(new), held(same)) == (7, 7)
    assert new.peer_id != was.peer_id == same.peer_id
    with RelayClient(same.gateway, token=token) as client:
        assert client.publish([signer.sign(b"on", now_ms())])[0].stored


def sample(at: RuntimeInfo, name: str) -> float:
    """Return one sample that a node shows."""
    with urllib.request.urlopen(f"http://{at.http}/metrics", timeout=60) as answer:
        lines = answer.read().decode().splitlines()
    return next(float(line.split()[1]) for line in lines if line.startswith(f"{name} "))


@pytest.mark.parametrize(
    "keys",
    [{"ttl_ms": 5_000, "expire_interval_ms": 200}, {"wal_bytes_max": 2**20}],
    ids=["by what is held", "by its key"],
)
def test_the_write_ahead_log_does_not_keep_everything(
    new_node: NewNode, eventually: Callable[..., Any], keys: dict[str, int]
) -> None:
    """Of 8 MiB less than 5 are left in it, although no write buffer has filled."""
    node, signer = new_node("relay"), LaneSigner(SigningKey.generate(), PARENT)
    node.sections["store"] |= keys
    at = node.start()
    for number in range(32):
        publish(at, signed(signer, [bytes([number]) * 2**18], -AHEAD_MS))

    def flushed() -> bool:
        publish(at, signed(signer, [b"RocksDB looks at the bound when it writes"], -AHEAD_MS))
        return 0 < sample(at, "luxrelay_store_wal_bytes") < 5 * 2**20

    eventually(flushed, 60)


def test_a_handoff_keeps_the_lane_of_a_new_sender(
    new_node: NewNode, eventually: Callable[..., Any]
) -> None:
    """It begins between two runs of the archive, and outlasts a deletion cycle (J8)."""
    node = new_node("relay")
    node.sections["store"] |= {"ttl_ms": 5_000, "expire_interval_ms": 200}
    node.sections["sync"]["allow_handoff"] = True
    at, (old, new) = node.start(), (LaneSigner(SigningKey.generate(), PARENT) for _ in "on")
    publish(at, signed(old, [b"known"], -AHEAD_MS))
    options = SourceOptions(relays=(at.sync,))
    assert not announce(Surveyor(options)).refused
    publish(at, signed(new, [b"unknown"], -AHEAD_MS))
    publish(at, signed(old, [b"expires after it"], -AHEAD_MS))
    with RelaySyncClient(at.sync) as client:
        client.set_watermarks([Watermark(namespace_id=old.namespace_id, parent_id=PARENT, seq=2)])
        eventually(lambda: not client.get_head(old.namespace_id).messages)
        assert [m.blob for m in client.sync_page(new.namespace_id, held=True).messages] == [
            b"unknown"
        ]
    assert announce(Surveyor(options)).told == {at.sync: 0}


def test_only_a_relay_that_allows_the_handoff_waits_for_the_archive(
    new_node: NewNode, eventually: Callable[..., Any]
) -> None:
    """One with the default refuses and deletes on time; the other once the archive has read."""
    nodes = new_node("allows"), new_node("default")
    nodes[0].sections["sync"]["allow_handoff"] = True
    for node in nodes:
        node.sections["store"] |= {"ttl_ms": 2_000, "expire_interval_ms": 200}
    allows, default = (node.start() for node in nodes)
    options = SourceOptions.parse(
        {"relays": f"{allows.sync},{default.sync}", "namespaces": f"parent:{PARENT.hex()}"}
    )
    report = announce(Surveyor(options))
    assert list(report.told) == [allows.sync]
    assert "keeps nothing for an archive" in report.refused[default.sync]
    signer = LaneSigner(SigningKey.generate(), PARENT)
    items, lane = signed(signer, [b"read", b"unread"], -AHEAD_MS), signer.namespace_id
    for at in (allows, default):
        publish(at, items)
    eventually(lambda: not held(default))
    with RelaySyncClient(allows.sync) as client:
        assert len(client.sync_page(lane, held=True).messages) == 2
        hand_off(Surveyor(options), {lane.hex(): 1}, [], {})
        eventually(lambda: held(allows) == 1)
        assert [each.blob for each in client.sync_page(lane, held=True).messages] == [b"unread"]


def test_a_node_starts_on_what_an_archive_restores(
    new_node: NewNode, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """With a new identity, and its sender goes on behind the archived head."""
    node, signer = new_node("restored"), LaneSigner(SigningKey.generate(), PARENT)
    rows = [WireMessage(m.header, m.blob, now_ms(), now_ms()) for m in signed(signer, [b"a"] * 3)]
    archive = archive_of(tmp_path / "archive", rows, parents={signer.namespace_id: PARENT})
    store = node.folder / "data" / "store"
    assert main(["archive", "restore", "--out", str(archive), "--store", str(store)]) == 0
    assert "has a new identity" in capsys.readouterr().err
    at = node.start()
    publish(at, signed(signer, [b"on"]))
    assert held(at) == 4


def test_publishing_again_after_a_kill_stores_nothing_twice(new_node: NewNode) -> None:
    """The sender cannot know whether its first answer was lost."""
    node = new_node("relay")
    node.sections["gateway"] = GATEWAY
    at, token = node.start(), token_of(node)
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"once", now_ms())
    publish(at, [PublishItem(header=message.header, blob=message.blob, parent_id=PARENT)])
    node.kill()
    at = node.start()
    with RelayClient(at.gateway, token=token) as client:
        (again,) = client.publish([message])
        assert again.stored
        assert client.receipt(again.digest).fate == "stored"
    assert held(at) == 1
