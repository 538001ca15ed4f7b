"""Every door says the same of what is held and what is gone, and takes its own cursors alone."""

import json
import socket
import time
import urllib.error
import urllib.request
from base64 import b64encode
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass, fields, replace
from functools import partial
from http.client import HTTPConnection
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

import grpc
import pyarrow as pa
import pytest
from archives import archive_of
from deltalake import write_deltalake
from plain_stream import Subscribe, subscribe
from publishing import over_sync_port

from luxrelay.archive.query.serving import ArchiveStore
from luxrelay.archive.query.store_query import StoreQueryServer, StoreQueryService
from luxrelay.archive.rows.schema import ERASED, PASSED, RETIRED
from luxrelay.archive.tables.folder import open_folder
from luxrelay.base.proto import relay_gateway_pb2 as gateway_pb
from luxrelay.base.proto import relay_node_pb2 as node_pb
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_gateway_pb2_grpc import RelayGatewayStub
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, topic_namespace
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.cli.main import main
from luxrelay.client import (
    NO_RETRY,
    Gap,
    Head,
    LaneSigner,
    Message,
    Query,
    Receipt,
    RelayClient,
    Search,
)
from luxrelay.client.calls import described
from luxrelay.errors import SyncRemoteError
from luxrelay.node.api.grpc.search_service import SearchRpcServer
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder, RuntimeInfo
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.offsets import end_offsets, union_reach
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.sync.following import Followed, FollowedGap, FollowedLive, SubscribeWanted
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.config import SyncServerConfig

pytestmark = pytest.mark.regression
PARENT = topic_namespace("/chat/1/room")
MINUTE_MS = 60_000
Gaps = list[tuple[int, int]]
KINDS: dict[str, tuple[Gaps, bool]] = {
    "whole": ([], True),
    "equivocated": ([], True),
    "never seen": ([(5, 6)], False),
    "not begun": ([(1, 2)], False),
    "skipped": ([(5, 6)], False),
    "skipped in part": ([(4, 7)], False),
    "expired": ([(5, 6)], False),
    "expired last": ([(9, 10)], False),
    "expired first": ([], False),
    "expired all": ([], False),
    "refused": ([(5, 5)], False),
    "evicted": ([], False),
    "thinned": ([(1, 2), (4, 5), (7, 8)], False),
}
"""Lanes of ten messages: their gaps, and whether a reader of the whole has all."""
LEFT_OUT = {"ephemeral": (5, 6), "ephemeral all": (1, 10), "erased": (1, 10)}
"""Lanes that a relay has whole, and what an archive leaves out of them."""
KINDS |= dict.fromkeys(LEFT_OUT, KINDS["whole"])
ARCHIVED = KINDS | {
    "ephemeral": ([(5, 6)], False),
    "ephemeral all": ([], False),
    "erased": ([], False),
    # An archive expects nothing below its earliest message: not complete, without a gap.
    "not begun": ([], False),
    "thinned": ([(4, 5), (7, 8)], False),
}
"""The same of an archive that has read the relay."""


@dataclass
class Relay:
    """A node on a store with one lane of each kind."""

    node: Any
    at: RuntimeInfo
    lanes: dict[str, NamespaceId]
    stamp_ms: int
    token: str

    def get(self, path: str) -> tuple[int, Any]:
        """Return status and JSON of the gateway."""
        try:
            with urllib.request.urlopen(f"http://{self.at.gateway}{path}", timeout=60) as answer:
                return answer.status, json.load(answer)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)


def filled(folder: DataFolder, now_ms: int) -> dict[str, NamespaceId]:
    """Make each kind of gap in the way in which a store comes to it."""
    keys = {kind: SigningKey.generate() for kind in (*KINDS, "sparse")}
    lanes = {kind: LaneSigner(key, PARENT).namespace_id for kind, key in keys.items()}
    config = RelayStoreConfig(
        cold_store_ttl_ms=60 * MINUTE_MS,
        thin_ratios={lanes["thinned"]: 3},
        thin_after_ms=1,
        namespace_quotas={lanes["evicted"]: 4_000, lanes["refused"]: 20_000},
    )
    then_ms = now_ms - 2 * MINUTE_MS

    def put(kind: str, seqs: Iterable[int], *, old: bool = False, blob: bytes = b"a") -> Any:
        stamp = then_ms - old * 59 * MINUTE_MS
        signed = [LaneSigner(keys[kind], PARENT, next_seq=n).sign(blob, stamp + n) for n in seqs]
        headers = [MsgHeader.decode(each.header) for each in signed]
        came = then_ms + 1_000
        return store.put_many(
            [
                IncomingMessage(header=h, blob=blob, parent=PARENT, received_at=came)
                for h in headers
            ],
            came,
        )

    early = {"expired": (5, 6), "expired last": (9, 10), "expired first": (1, 2)}
    with RelayStore.open(folder.store, config, now_ms=then_ms) as store:
        for kind, seqs in {**early, "expired all": range(1, 11)}.items():
            put(kind, seqs, old=True)
            put(kind, [seq for seq in range(1, 11) if seq not in seqs])
        for kind in ("never seen", "not begun", "skipped", "skipped in part", "refused"):
            put(kind, [seq for seq in range(1, 11) if seq not in within(KINDS[kind][0])])
        for kind in ("whole", "equivocated", "evicted", "thinned", *LEFT_OUT):
            put(kind, range(1, 11))
        put("equivocated", range(1, 11), blob=b"b")
        put("sparse", range(1, 2_200, 2))
        assert put("refused", [5], blob=bytes(30_000)) == [PutOutcome.FULL]
        store.skip_to(lanes["skipped"], PARENT, 6)
        store.skip_to(lanes["skipped in part"], PARENT, 5)
        store.expire(now_ms)
    return lanes


@pytest.fixture(scope="module")
def relay(module_node: Any) -> Relay:
    """One node for all questions."""
    folder, now_ms = DataFolder(module_node.folder / "data"), time.time_ns() // 1_000_000
    folder.identity()
    lanes = filled(folder, now_ms)
    module_node.sections["sync"]["known_hosts"] = ["127.0.0.1"]
    module_node.sections["gateway"] = {
        "listen": "127.0.0.1:0", "grpc_listen": "127.0.0.1:0", "admin_listen": "",
        "anonymous_requests_per_s": 100_000,
        "requests_per_s": 100_000, "page_messages_max": 400, "gap_wait_ms": 1,
    }  # fmt: skip
    token, _ = TokenFile(module_node.folder / "data", 10).new("app", ["publish", "read"], now_ms)
    return Relay(module_node, module_node.start(), lanes, now_ms - 2 * MINUTE_MS, token)


def within(gaps: Gaps) -> list[int]:
    """Return the sequences of some gaps."""
    return [seq for first, last in gaps for seq in range(first, last + 1)]


def pairs(gaps: Iterable[Any]) -> Gaps:
    """Return gaps of JSON or of gRPC."""
    return [(g["first"], g["last"]) if isinstance(g, dict) else (g.first, g.last) for g in gaps]


def pages(client: RelayClient, lane: NamespaceId, limit: int, **more: Any) -> Iterator[Any]:
    """Yield a lane's pages over HTTP."""
    cursor = ""
    while True:
        page = client.page(Query(namespace_id=lane, limit=limit, cursor=cursor, **more))
        yield page
        if not (cursor := page.next_cursor):
            return


@pytest.mark.parametrize("kind", KINDS)
def test_every_door_names_the_same_gaps(
    relay: Relay, kind: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """In one page and in pages of one message, in lists of gaps and of what is held."""
    lane, (gaps, complete) = relay.lanes[kind], KINDS[kind]
    _, page = relay.get(f"/v1/namespaces/{lane.hex()}/messages")
    served = [each["header"]["seq"] for each in page["messages"]]
    assert (pairs(page["gaps"]), page["complete"]) == (gaps, complete)
    assert complete == (served == list(range(1, 11)))
    with RelayClient(relay.at.gateway) as client:
        assert client.gaps(lane) == gaps
        assert [gap for each in pages(client, lane, 1) for gap in each.gaps] == gaps
    for address in (relay.at.sync, relay.at.grpc):
        with RelaySyncClient(address) as rpc:
            status = rpc.sync_page(lane).status
            assert (pairs(status.gaps), status.complete) == (gaps, complete)
            assert status.earliest_seq == page["earliestSeq"]
            small = rpc.iter_pages(lane, page_messages=1)
            assert [gap for each in small for gap in pairs(each.status.gaps)] == gaps
            (held,) = [each for each in rpc.list_held(PARENT) if each.namespace_id == lane]
            assert within(pairs(held.spans)) == served
    with grpc.insecure_channel(relay.at.grpc) as channel:
        asked = gateway_pb.GapsRequest(namespace_id=lane)
        assert pairs(RelayGatewayStub(channel).ListGaps(asked, timeout=60).gaps) == gaps
    words = ["query", "--relay", relay.at.sync, "--namespace", lane.hex()]
    assert main([*words, "--json"]) == bool(gaps)
    said = json.loads(capsys.readouterr().out)
    assert (pairs(said["gaps"]), said["complete"]) == (gaps, complete)
    assert main(words) == bool(gaps)
    assert ("is not complete" not in capsys.readouterr().err) == complete


def read_all(rpc: RelaySyncClient, lane: NamespaceId, **asked: Any) -> tuple[list[int], Gaps, bool]:
    """Return the sequences and the gaps of all pages, and whether their reader has everything."""
    found = list(rpc.iter_pages(lane, **asked))
    gaps = sorted(gap for page in found for gap in pairs(page.status.gaps))
    seqs = [each.seq for page in found for each in page.messages]
    return seqs, gaps, found[-1].status.complete and not gaps


@pytest.mark.parametrize("kind", KINDS)
def test_descending_pages_have_the_same_messages_and_gaps(
    relay: Relay, kind: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """At gRPC, HTTP and the command, in one page and in several."""
    lane, (gaps, complete) = relay.lanes[kind], KINDS[kind]
    with (
        RelayClient(relay.at.gateway, token=relay.token) as client,
        RelaySyncClient(relay.at.sync) as rpc,
    ):
        seqs = read_all(rpc, lane)[0][::-1]
        for asked in ({}, {"page_messages": 2}, {"max_bytes": 1_000}):
            assert read_all(rpc, lane, descending=True, **asked) == (seqs, gaps, complete)
        found = list(pages(client, lane, 4, descending=True))
    assert [each.header.seq for page in found for each in page.messages] == seqs
    assert sorted(gap for page in found for gap in page.gaps) == gaps
    assert (found[-1].complete and not gaps) == complete
    words = ["query", "--relay", relay.at.sync, "--namespace", lane.hex()]
    assert main([*words, "--descending", "--json"]) == bool(gaps)
    said = json.loads(capsys.readouterr().out)
    assert [each["header"]["seq"] for each in said["messages"]] == seqs
    assert (pairs(said["gaps"]), said["complete"]) == (gaps, complete)


@pytest.mark.parametrize(
    ("echo", "said"), [(False, "does not know descending"), (True, "2 follows 1")]
)
def test_a_page_that_ascends_is_not_taken_for_a_descending_one(
    relay: Relay, said: str, *, echo: bool
) -> None:
    """Behind a proxy that drops the field, as an older relay does, or that also lies about it."""

    def ascending(asked: pb.SyncRequest, _: object) -> Iterator[pb.StoredMessage]:
        asked.descending = False
        with grpc.insecure_channel(relay.at.sync) as channel:
            frames = list(RelaySyncStub(channel).SyncNamespace(asked, timeout=60))
        frames[-1].status.descending = echo
        yield from frames

    call = grpc.unary_stream_rpc_method_handler(
        ascending, pb.SyncRequest.FromString, pb.StoredMessage.SerializeToString
    )
    handler = grpc.method_handlers_generic_handler(
        "lux.relay.v1.RelaySync", {"SyncNamespace": call}
    )
    with ThreadPoolExecutor(1) as pool:
        proxy = grpc.server(pool, [handler])
        port = proxy.add_insecure_port("127.0.0.1:0")
        proxy.start()
        try:
            with (
                RelaySyncClient(f"127.0.0.1:{port}") as rpc,
                pytest.raises(SyncRemoteError, match=said),
            ):
                rpc.sync_page(relay.lanes["whole"], descending=True)
        finally:
            proxy.stop(0).wait()


def test_pages_by_time_go_both_ways_through_equal_timestamps(relay: Relay) -> None:
    """Each message of the span once, at HTTP and gRPC; a search by sender says that it cannot."""
    since, until = relay.stamp_ms + 4, relay.stamp_ms + 6
    with RelaySyncClient(relay.at.sync) as rpc:
        held = [m for lane in relay.lanes.values() for m in rpc.sync_page(lane, 3, 6).messages]
    truth = [each.header for each in sorted(held, key=lambda m: (m.seq, m.namespace_id))]
    with (
        RelayClient(relay.at.gateway, token=relay.token) as client,
        RelaySyncClient(relay.at.grpc) as rpc,
    ):
        for descending, wanted in ((False, truth), (True, truth[::-1])):
            asked = Search(from_ms=since, to_ms=until, limit=5, descending=descending)
            assert [each.header.encode() for each in islice(client.messages(asked), 99)] == wanted
            search = partial(rpc.search, from_time=since, to_time=until, descending=descending)
            first = search(limit=5)
            rest = search(cursor=first.next_cursor)
            assert [each.header for each in (*first.messages, *rest.messages)] == wanted
        with pytest.raises(SyncRemoteError, match=r"INVALID_ARGUMENT.*not by sender"):
            rpc.search(bytes(20), descending=True)
    assert relay.get(f"/v1/messages?sender={bytes(20).hex()}&descending=true")[0] == 400


@pytest.mark.parametrize("kind", ["skipped", "expired", "expired last"])
def test_a_subscriber_is_told_what_is_gone(relay: Relay, kind: str) -> None:
    """Before it is told that it is live."""
    lane = relay.lanes[kind]
    with RelaySyncClient(relay.at.sync) as rpc:
        events = rpc.subscribe(SubscribeWanted(namespaces=[lane], positions={lane: 1}))
        stored = takewhile(lambda event: not isinstance(event, FollowedLive), events)
        assert pairs(each for each in stored if isinstance(each, FollowedGap)) == KINDS[kind][0]
        events.close()


@pytest.mark.parametrize("kind", KINDS)
def test_both_streams_tell_the_same_gaps_as_pages(relay: Relay, kind: str) -> None:
    """WebSocket and gRPC, with one reason; they also name what lies below the earliest message."""
    lane = relay.lanes[kind]

    def to_the_end(events: Any) -> tuple[list[int], list[Gap]]:
        seqs: list[int] = []
        gaps: list[Gap] = []
        with closing(events):
            while 10 not in (*seqs, *within(pairs(gaps))):
                match event := next(events):
                    case Gap():
                        gaps.append(event)
                    case Message():
                        seqs.append(event.header.seq)
                    case Followed():
                        seqs.append(event.message.seq)
        return seqs, gaps

    with RelayClient(relay.at.gateway) as client, RelaySyncClient(relay.at.grpc) as rpc:
        seqs, gaps = to_the_end(subscribe(client, Subscribe(namespaces=[lane]), retry=NO_RETRY))
        assert to_the_end(rpc.subscribe(SubscribeWanted(namespaces=[lane]))) == (seqs, gaps)
        # A stream has displaced messages beside those that have kept their slots.
        slots = list(dict.fromkeys(seqs)) if kind == "equivocated" else seqs
        assert slots == [each.seq for each in rpc.sync_page(lane).messages]
    assert within(pairs(gaps)) == sorted(
        {*range(1, min(seqs, default=11)), *within(KINDS[kind][0])}
    )


@pytest.fixture(scope="module")
def archive(relay: Relay, tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Path, str]]:
    """Folder and port of an archive of the relay; delta-rs writes the rows that Spark would."""
    served: list[WireMessage] = []
    with RelaySyncClient(relay.at.sync) as rpc:
        for kind in KINDS:
            first, last = LEFT_OUT.get(kind, (0, 0))
            served += [
                m for m in rpc.sync_page(relay.lanes[kind]).messages if not first <= m.seq <= last
            ]
        offsets = end_offsets(union_reach([rpc.list_heads(PARENT)]))
    path = archive_of(tmp_path_factory.mktemp("archive"), served, roots=False)
    for log in ("offsets", "commits"):
        (folder := open_folder(path).checkpoint / log).mkdir(parents=True)
        (folder / "0").write_text(f"v1\n{{}}\n{json.dumps(offsets)}")
    store = ArchiveStore(path)
    passed = [
        (relay.lanes[kind], *LEFT_OUT[kind], 1, 0, 1) for kind in ("ephemeral", "ephemeral all")
    ]
    for table, rows in ((PASSED, passed), (RETIRED, [(relay.lanes["erased"], MAX_I64, 1, ERASED)])):
        named = [dict(zip(table.names, row, strict=True)) for row in rows]
        made = pa.Table.from_pylist(named, schema=table.arrow())
        write_deltalake(path / table.name, made, mode="append")
    store.refresh()
    server = SearchRpcServer(store, SyncServerConfig(port=0), clock_ms=lambda: relay.stamp_ms)
    yield path, f"127.0.0.1:{server.start()}"
    server.stop(0)


@pytest.mark.parametrize("kind", ARCHIVED)
def test_an_archive_names_the_same_gaps_and_what_it_left_out(
    relay: Relay, archive: tuple[Path, str], kind: str
) -> None:
    """In both orders, and in the list of what it holds."""
    lane = relay.lanes[kind]
    with RelaySyncClient(archive[1]) as rpc:
        seqs, gaps, complete = read_all(rpc, lane)
        assert (gaps, complete) == ARCHIVED[kind]
        assert read_all(rpc, lane, to_time=2 * relay.stamp_ms)[:2] == (seqs, gaps)
        assert read_all(rpc, lane, page_messages=4, descending=True) == (seqs[::-1], gaps, complete)
        assert [within(pairs(each.spans)) for each in rpc.list_held(lane)] == [seqs] * bool(seqs)


def test_an_archive_has_the_gaps_that_may_lie_in_a_span_of_time(
    relay: Relay, archive: tuple[Path, str]
) -> None:
    """Also when its pages descend one message at a time."""
    with RelaySyncClient(archive[1]) as rpc:
        back = partial(read_all, rpc, relay.lanes["skipped"], page_messages=1, descending=True)
        assert back(from_time=relay.stamp_ms + 8) == ([10, 9, 8], [], True)
        assert back(from_time=relay.stamp_ms + 4, to_seq=7) == ([7, 4], [(5, 6)], False)


@pytest.mark.parametrize("by_time", [False, True])
def test_a_cursor_of_an_archive_holds_for_its_question_alone(
    relay: Relay, archive: tuple[Path, str], capsys: pytest.CaptureFixture[str], *, by_time: bool
) -> None:
    """In the command and at the query port, which both go on downwards with it."""
    lane, other = relay.lanes["whole"].hex(), relay.lanes["skipped"].hex()
    words = ["archive", "query", "--out", str(archive[0]), "--json", "--limit", "2", "--descending"]
    words += ["--from-ms", "1"] * by_time

    def by_command(name: str, cursor: str) -> Any:
        failed = main([*words, "--namespace", name, "--cursor", cursor])
        said = capsys.readouterr()
        return {"detail": said.err} if failed else json.loads(said.out)

    def by_port(name: str, cursor: str) -> Any:
        door = replace(relay, at=replace(relay.at, gateway=f"127.0.0.1:{server.port}"))
        asked = f"namespace={name}&cursor={cursor}&limit=2&descending=true" + "&fromMs=1" * by_time
        return door.get(f"/v1/messages?{asked}")[1]

    with StoreQueryServer(StoreQueryService(archive[0]), 0) as server:
        for ask in (by_command, by_port):
            cursor = ask(lane, "")["nextCursor"]
            assert [each["seq"] for each in ask(lane, cursor)["messages"]] == [8, 7]
            assert "bad cursor" in ask(other, cursor)["detail"]
            assert "bad cursor" in ask(lane, "ff" + cursor[2:])["detail"]


def json_names(value: Any, frame: Any, *frame_only: str) -> set[str]:
    """Return protobuf's JSON names of a value's fields, which are those of its frame."""
    found = {f.name: f.json_name for f in frame.DESCRIPTOR.fields if f.name not in frame_only}
    # The client derives `stored_by` from the storage receipts that it has verified, and `seq` and
    # `content_id` from its header. A subscriber over gRPC has named its topics itself. Only the
    # gateway's JSON has the fields of a budget. A gap's `records` come from an excerpt.
    derived = {"stored_by", "seq", "content_id", "topic", "budget", "records"}
    assert set(found) - derived == {each.name for each in fields(value)} - derived
    return set(found.values())


def test_a_head_is_one_value_at_every_door(
    relay: Relay, capsys: pytest.CaptureFixture[str]
) -> None:
    """In both clients, over HTTP and in both commands; only the window moves with time."""
    lane = relay.lanes["skipped in part"]
    shown = [relay.get(f"/v1/namespaces/{lane.hex()}")[1]]
    assert main(["head", "--relay", relay.at.sync, "--namespace", PARENT.hex(), "--json"]) == 0
    shown += json.loads(capsys.readouterr().out)
    assert (
        main(["store", "stats", str(relay.node.folder / "data"), "--largest", "99", "--json"]) == 0
    )
    shown += json.loads(capsys.readouterr().out)["largest"]
    names = json_names(Head, pb.NamespaceHeadResponse, "next_cursor", "network", "batch")
    # For archives and Spark, on the sync port alone.
    names -= {"floorMs", "evictedSeq", "erased", "erasures", "pauses"}
    optional = {"ready", "newestTimestamp", "floorTimestamp", "partlyErased", "peerId"}
    assert [set(each) - optional for each in shown] == [names - optional] * len(shown)
    with RelayClient(relay.at.gateway) as client, RelaySyncClient(relay.at.sync) as rpc:
        heads = [client.head(lane), rpc.get_head(lane), *map(Head.of, shown)]
    assert 0 < heads[0].window_start_ms <= heads[1].window_start_ms
    heads = [replace(each, window_start_ms=0) for each in heads if each.namespace_id == lane]
    assert heads == [heads[0]] * 5
    assert (heads[0].floor_seq, heads[0].latest_seq) == (5, 10)


def test_a_receipt_and_a_gap_are_one_value_at_every_door(
    relay: Relay, capsys: pytest.CaptureFixture[str]
) -> None:
    """The command adds what kind of line a gap is."""
    (receipt,) = over_sync_port(relay.at.sync, "/chat/1/room", b"hello")
    names = json_names(Receipt, node_pb.PublishReceipt) | {"codeName"}
    with RelayClient(relay.at.gateway, token=relay.token) as client:
        assert client.receipt(receipt.digest) == receipt
        assert set(client.call(described(f"/v1/receipts/{receipt.digest.hex()}"))) == names
    with RelaySyncClient(relay.at.sync) as rpc:
        assert rpc.get_receipts([receipt.digest]) == [receipt]
    words = ["sub", "--gateway", relay.at.gateway, "--ordered", "--count", "5", "--json"]
    assert main([*words, "--namespace", relay.lanes["skipped"].hex()]) == 0
    gap = json.loads(capsys.readouterr().out.splitlines()[4])
    names = json_names(Gap, node_pb.FollowedGap, "expired", "coming", "evicted", "rest")
    dates = {"newestMs", "firstMs"}  # a skipped range has none
    assert set(gap) == names - dates - {"erased"} | {"gap"}
    assert pairs([gap]) == KINDS["skipped"][0]


@pytest.mark.parametrize(("first", "last", "gaps"), [(1, 3, []), (3, 8, [(5, 6)]), (8, 10, [])])
def test_a_span_of_time_has_the_gaps_that_may_lie_in_it(
    relay: Relay, first: int, last: int, gaps: Gaps
) -> None:
    """By the timestamps of the messages around them."""
    lane, since, until = relay.lanes["skipped"], relay.stamp_ms + first, relay.stamp_ms + last
    path = f"/v1/namespaces/{lane.hex()}/messages?from_ms={since}&to_ms={until}"
    _, page = relay.get(path)
    with RelaySyncClient(relay.at.sync) as rpc:
        status = rpc.sync_page(lane, from_time=since, to_time=until).status
        back = read_all(rpc, lane, from_time=since, to_time=until, page_messages=1, descending=True)
    assert back == ([each["header"]["seq"] for each in page["messages"]][::-1], gaps, not gaps)
    assert pairs(page["gaps"]) == pairs(status.gaps) == gaps
    assert page["complete"] == status.complete == (not gaps)
    _, rest = relay.get(f"{path}&after_seq=4")
    assert pairs(rest["gaps"]) == gaps


def test_more_gaps_than_an_answer_holds_end_the_page(relay: Relay) -> None:
    """None is cut off."""
    with RelayClient(relay.at.gateway) as client:
        told = [gap for page in pages(client, relay.lanes["sparse"], 1_000) for gap in page.gaps]
    assert within(told) == list(range(2, 2_199, 2))
    with RelaySyncClient(relay.at.sync) as rpc:
        timed = rpc.iter_pages(relay.lanes["sparse"], from_time=relay.stamp_ms, page_messages=2_000)
        assert [gap for page in timed for gap in pairs(page.status.gaps)] == told
        assert read_all(rpc, relay.lanes["sparse"], page_messages=2_000, descending=True)[1] == told


def test_a_head_is_shown_when_its_messages_are_gone(
    relay: Relay, capsys: pytest.CaptureFixture[str]
) -> None:
    """Its sender goes on behind it."""
    assert main(["head", "--relay", relay.at.sync, "--namespace", PARENT.hex(), "--json"]) == 0
    heads = {each["namespaceId"][2:]: each for each in json.loads(capsys.readouterr().out)}
    head = heads[relay.lanes["expired all"].hex()]
    assert (head["latestSeq"], head["messages"]) == (10, 0)


def changed(cursor: bytes) -> list[bytes]:
    """Return byte strings that look like a cursor."""
    places = (7, len(cursor) - 9, len(cursor) - 1)
    flipped = [cursor[:at] + bytes([cursor[at] ^ 1]) + cursor[at + 1 :] for at in places]
    return [*flipped, bytes(len(cursor)), cursor[:-1], cursor + b"\0", b"a"]


@pytest.mark.long
def test_a_cursor_over_http_holds_for_its_query_alone(relay: Relay) -> None:
    """Another lane's, other bounds', another kind's and a changed one are refused."""
    lane, other = (f"/v1/namespaces/{relay.lanes[k].hex()}/messages?" for k in ("whole", "skipped"))
    senders = [relay.get(each)[1]["messages"][0]["sender"] for each in (lane, other)]
    queries = [
        *(lane, other, f"{lane}after_seq=1&", f"{lane}to_seq=9&"),
        *(f"{lane}from_ms={relay.stamp_ms}&", f"/v1/messages?from_ms={relay.stamp_ms}&"),
        *("/v1/messages?", *(f"/v1/messages?sender={each}&" for each in senders)),
        *(f"{lane}descending=true&", "/v1/messages?descending=true&"),
        *("/v1/namespaces?", f"/v1/namespaces?parent={PARENT.hex()}&"),
    ]
    cursors = [bytes.fromhex(relay.get(f"{each}limit=2")[1]["nextCursor"]) for each in queries]
    assert len(set(cursors)) == len(queries)
    for query, own in zip(queries, cursors, strict=True):
        assert relay.get(f"{query}limit=3&cursor={own.hex()}")[0] == 200
        for cursor in {*cursors, *changed(own)} - {own}:
            status, problem = relay.get(f"{query}cursor={cursor.hex()}")
            assert (status, problem["detail"][:10]) == (400, "bad cursor"), query


def test_a_cursor_over_grpc_holds_for_its_query_alone(relay: Relay) -> None:
    """Pages, searches, and both lists of namespaces."""
    lanes = relay.lanes["whole"], relay.lanes["skipped"]
    with grpc.insecure_channel(relay.at.grpc) as channel:
        sync, gateway = RelaySyncStub(channel), RelayGatewayStub(channel)

        def page(lane: bytes, cursor: bytes) -> Any:
            asked = pb.SyncRequest(namespace_id=lane, max_messages=2, cursor=cursor)
            return list(sync.SyncNamespace(asked))[-1].status

        calls: list[Callable[[bytes], Any]] = [
            lambda c: page(lanes[0], c),
            lambda c: page(lanes[1], c),
            lambda c: gateway.SearchMessages(gateway_pb.SearchRequest(limit=2, cursor=c)),
            lambda c: list(sync.ListHeads(pb.ListHeadsRequest(limit=2, cursor=c)))[-1],
            lambda c: list(sync.ListHeld(pb.ListHeldRequest(limit=2, cursor=c)))[-1],
        ]
        cursors = [call(b"").next_cursor for call in calls]
        for call, own in zip(calls, cursors, strict=True):
            assert call(own).next_cursor > own
            for cursor in {*cursors, *changed(own)} - {own}:
                with pytest.raises(grpc.RpcError, match=r"(?s)INVALID_ARGUMENT.*bad cursor"):
                    call(cursor)


def test_a_cursor_outlasts_a_restart_and_holds_at_no_other_relay(
    relay: Relay, new_node: Callable[[str], Any]
) -> None:
    """And it is the same at both doors."""
    lane = relay.lanes["whole"]
    _, page = relay.get(f"/v1/namespaces/{lane.hex()}/messages?limit=4")
    cursor = bytes.fromhex(page["nextCursor"])
    assert relay.node.stop() == 0
    relay.at = relay.node.start()
    with RelaySyncClient(relay.at.sync) as rpc:
        assert [each.seq for each in rpc.sync_page(lane, cursor=cursor).messages] == [*range(5, 11)]
    with (
        RelaySyncClient(new_node("other").start().sync) as rpc,
        pytest.raises(SyncRemoteError, match="bad cursor"),
    ):
        rpc.sync_page(lane, cursor=cursor)


def test_odd_bounds_mean_over_http_what_they_mean_over_grpc(relay: Relay) -> None:
    """No limit passes the cap, a range does not run backwards, an empty blob is a blob."""
    lane = f"/v1/namespaces/{relay.lanes['sparse'].hex()}/messages"
    for path in (lane, "/v1/messages"):
        sizes = [len(relay.get(f"{path}?limit={n}")[1]["messages"]) for n in (0, 2**64 - 1)]
        assert sizes == [100, 400]
    assert relay.get(f"{lane}?after_seq=50&to_seq=40")[0] == 400
    assert relay.get(f"{lane}?after_seq={2**64 - 1}")[1]["messages"] == []
    with RelayClient(relay.at.gateway) as client, RelaySyncClient(relay.at.sync) as rpc:
        assert client.blob(bytes(32)) == rpc.get_blob(bytes(32)) == b""
    with grpc.insecure_channel(relay.at.sync) as channel:
        assert RelaySyncStub(channel).GetBlob(pb.GetBlobRequest(commitment=bytes(32))).found


def test_the_ends_of_u64_and_empty_questions_are_answered_or_refused(
    relay: Relay, capsys: pytest.CaptureFixture[str]
) -> None:
    """Nothing wraps round, and no empty filter means everything."""
    lane, top = relay.lanes["whole"], 2**64 - 1
    path = f"/v1/namespaces/{lane.hex()}/messages"
    with RelaySyncClient(relay.at.sync) as rpc:
        for down in (False, True):
            assert len(rpc.sync_page(lane, 0, top, to_time=top, descending=down).messages) == 10
            for ahead in (10, 11, top):
                assert read_all(rpc, lane, from_seq=ahead, descending=down)[:2] == ([], [])
            search = f"/v1/messages?descending={json.dumps(down)}&limit=1"
            assert len(relay.get(f"{search}&to_ms={top}")[1]["messages"]) == 1
            assert relay.get(f"{search}&from_ms={top}&to_ms={relay.stamp_ms}")[1]["messages"] == []
    wrong = [f"{name}={top + 1}" for name in ("limit", "after_seq", "to_seq", "from_ms", "to_ms")]
    for each in (*wrong, "limit=-1", "limit=1e3", "limit=%D9%A3"):
        assert relay.get(f"{path}?{each}")[0] == 400, each
    for cursor in ("zz" * 40, "AB" * 40, "abc", "00" * 81):
        assert relay.get(f"{path}?cursor={cursor}")[1]["detail"].startswith("bad cursor")
    for each in ("messages/", "namespaces//messages", "messages?sender=", "namespaces?parent="):
        assert relay.get(f"/v1/{each}")[0] in {400, 404}, each
    with grpc.insecure_channel(relay.at.sync) as channel:
        stub = RelaySyncStub(channel)
        assert stub.GetMessages(pb.GetMessagesRequest()) == pb.GetMessagesResponse()
        with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
            stub.GetMessages(pb.GetMessagesRequest(ids=[b""]))
        with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
            list(stub.SyncNamespace(pb.SyncRequest()))
    words = ["query", "--relay", relay.at.sync, "--namespace", lane.hex(), "--from-seq"]
    assert main([*words, "50", "--to-seq", "40"]) == 1
    assert "below from_seq" in capsys.readouterr().err
    with pytest.raises(SystemExit, match="2"):
        main([*words, str(top + 1)])


@pytest.mark.parametrize("size", [0, 1, 49_152, 49_153, MAX_BLOB_BYTES])
def test_a_blob_of_any_size_is_read_by_its_commitment(relay: Relay, size: int) -> None:
    """Published over gRPC, as bytes and as JSON in chunks after `100 Continue`."""
    signer, blob = LaneSigner(SigningKey.generate(), PARENT), b"b" * size
    one, two, three = (signer.sign(blob, time.time_ns() // 1_000_000) for _ in range(3))
    item = {
        "header": three.header.hex(),
        "blob": b64encode(blob).decode(),
        "parentId": PARENT.hex(),
    }
    headers = {"Authorization": f"Bearer {relay.token}", "Content-Type": "application/json"}
    with (
        RelayClient(relay.at.gateway, token=relay.token) as client,
        RelaySyncClient(relay.at.sync) as rpc,
        closing(HTTPConnection(relay.at.gateway, timeout=60)) as plain,
    ):
        (receipt,) = rpc.publish([PublishItem(header=one.header, blob=blob, parent_id=PARENT)])
        assert receipt.stored
        assert client.publish([two])[0].stored
        headers |= {"Expect": "100-continue", "Transfer-Encoding": "chunked"}
        plain.request("POST", "/v1/messages", headers=headers)
        assert plain.sock.recv(12, socket.MSG_PEEK) == b"HTTP/1.1 100"
        body = json.dumps({"messages": [item]}).encode()
        plain.send(b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body))
        assert json.load(plain.getresponse())["receipts"][0]["stored"]
        commitment = MsgHeader.decode(one.header).blob_commitment
        assert client.blob(commitment) == rpc.get_blob(commitment) == blob
    with grpc.insecure_channel(relay.at.sync) as channel:
        parts = list(
            RelaySyncStub(channel).GetBlobParts(pb.GetBlobPartsRequest(commitment=commitment))
        )
    # The empty blob has no parts, and peers take a total of 0 for a breach of the protocol.
    assert (parts[0].found, b"".join(each.part for each in parts)) == (size > 0, blob)
