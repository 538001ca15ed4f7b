"""The links of a cluster from ``cluster init``; its relays run in threads, to be counted."""

import asyncio
import math
import re
import shutil
import threading
import time
from collections import Counter
from contextlib import AsyncExitStack, ExitStack
from dataclasses import replace
from functools import partial
from random import Random

import pytest
import trio
from clusters import Cluster  # in tests/support

from luxrelay import AsyncClient, Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner, PublisherConfig
from luxrelay.errors import ClientRefusedError, StoreError
from luxrelay.gossip import topic_for_namespace
from luxrelay.node import node as node_module
from luxrelay.node.cluster.link import calls, gathering, inbound, pieces, wire
from luxrelay.node.cluster.link.table import InboundLink, State
from luxrelay.node.cluster.replicas import replicas
from luxrelay.node.cluster.tables.copies import TableCopies
from luxrelay.node.config.loading import load_config
from luxrelay.node.core.commit import queue as commit_queue
from luxrelay.node.core.feed import AwaitedPeers
from luxrelay.node.core.resolved import codec, keeper
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.node.mesh.catch_up.linked_peers import LinkedPeers
from luxrelay.sync.messages import WireMessage

pytestmark = pytest.mark.slow
WAIT_S = 120
ROOM, DEVICE = "/chat/1/room", "/fleet/1/device"


class Relay:
    """A relay on a loop of its own."""

    def __init__(self, config, built):
        self.config, self._built, self._started = config, built, threading.Event()
        self._thread = threading.Thread(target=trio.run, args=(self._run,))
        self._thread.start()

    async def _run(self):
        async with trio.open_nursery() as nursery:
            self._scope, self._token = nursery.cancel_scope, trio.lowlevel.current_trio_token()
            self.runtime = await nursery.start(node_module.Node(self.config).run)
            self.parts = self._built[self.config.name]
            self._started.set()

    def is_level(self, links):
        """Whether it is ready, and has so many links."""
        if not self._started.is_set():
            return False
        live = list(self.parts.links.view().values()).count("live")
        return self.parts.fitness.look().ready and live == self.metrics.links == links

    @property
    def metrics(self):
        return self.parts.links.metrics()

    @property
    def holds(self):
        return self.parts.store.stats().messages

    def on_loop(self, call, *arguments):
        return trio.from_thread.run(call, *arguments, trio_token=self._token)

    def gossip(self):
        return trio.from_thread.run_sync(self.parts.driver.stats, trio_token=self._token).router

    def stop(self):
        if self._thread.is_alive():
            self._token.run_sync_soon(self._scope.cancel)
            self._thread.join(WAIT_S)


class Relays:
    def __init__(self, folder, stack, monkeypatch, eventually):
        self.folder, self._stack, self._eventually = folder, stack, eventually
        self._built, assemble = {}, node_module.assemble

        def kept(config, *arguments, **options):
            self._built[config.name] = assemble(config, *arguments, **options)
            return self._built[config.name]

        monkeypatch.setattr(node_module, "assemble", kept)

    def init(self, count):
        words = ["cluster", "init", "--relays", str(count), "--topic", ROOM]
        assert main([*words, "--pattern", "/fleet/**", "--out", str(self.folder)]) == 0
        Cluster(self.folder, one_disk=True)
        self.token = (self.folder / "app.token").read_text().strip()

    def edit(self, number, old, new):
        path = self.folder / f"relay-{number}" / "relay.toml"
        text, count = re.subn(old, new, path.read_text())
        assert count
        path.write_text(text)

    def start(self, number):
        config = load_config(self.folder / f"relay-{number}" / "relay.toml", {})
        relay = Relay(replace(config, sync_interval_ms=100), self._built)
        self._stack.callback(relay.stop)
        return relay

    def linked(self, count):
        self.init(count)
        relays = [self.start(number) for number in range(1, count + 1)]
        self._eventually(lambda: all(each.is_level(count - 1) for each in relays), WAIT_S)
        return relays

    def client(self, relay, kind=Client, **options):
        return kind(connect(relay.runtime.gateway, self.token), **options)


@pytest.fixture
def cluster(tmp_path, monkeypatch, eventually):
    with ExitStack() as stack:
        yield Relays(tmp_path / "cluster", stack, monkeypatch, eventually)


def test_requests_that_share_a_commit_share_its_frame_sync_and_signature(
    cluster, monkeypatch, eventually
):
    first, *peers = relays = cluster.linked(3)
    seen, held, free = Counter(), threading.Event(), threading.Event()

    def counted(name, call):
        def count(*arguments, **options):
            seen[name] += 1
            return call(*arguments, **options)

        return count

    def hold_first_commit():
        put_many = first.parts.store.put_many

        def holding(*arguments):
            outcomes = put_many(*arguments)
            held.set()
            assert free.wait(WAIT_S)
            return outcomes

        monkeypatch.setattr(first.parts.store, "put_many", holding)

    def totals():
        signed = [each.parts.replicas.signer.counters.signed for each in relays]
        return [first.metrics.commits, *(each.metrics.hops for each in peers), *signed]

    async def publish():
        config = PublisherConfig(wait_s=WAIT_S)
        async with AsyncExitStack() as stack:
            opened = partial(cluster.client, first, AsyncClient, config=config)
            blocker = await stack.enter_async_context(opened())
            clients = [await stack.enter_async_context(opened(replicas=2)) for _ in range(32)]
            await asyncio.gather(*(each.publish(DEVICE, "known") for each in clients))
            eventually(lambda: {each.holds for each in relays} == {32}, WAIT_S)
            eventually(lambda: not any(each.metrics.backlog for each in relays), WAIT_S)
            hold_first_commit()
            blocked = asyncio.create_task(blocker.publish(ROOM, "first"))
            await asyncio.to_thread(held.wait, WAIT_S)
            queue = commit_queue.CommitQueue
            monkeypatch.setattr(queue, "submit", counted("requests", queue.submit))
            thread = commit_queue.OwnThread
            monkeypatch.setattr(thread, "run", counted("hops", thread.run))
            for number, relay in enumerate(relays):
                store = relay.parts.store
                monkeypatch.setattr(store, "_make_durable", counted(number, store._make_durable))
            before, asked = totals(), first.parts.replicas.counters.asked
            sends = asyncio.gather(*(each.publish(DEVICE, "shared") for each in clients))
            await asyncio.to_thread(eventually, lambda: seen["requests"] == 32, WAIT_S)
            free.set()
            assert {len(each.stored_by) for each in await sends} <= {2, 3}
            await blocked
            return before, first.parts.replicas.counters.asked - asked

    before, asked = asyncio.run(publish())
    eventually(lambda: {each.holds for each in relays} == {65}, WAIT_S)
    commits, *counts = [x - y for x, y in zip(totals(), before, strict=True)]
    writes, signed = counts[:2], counts[2:]
    assert signed in ([1, 1, 1], [1, 1, 0], [1, 0, 1])  # one peer is enough
    # The blocker's commit has a frame too, which may share a peer's write with the next.
    assert (commits, seen["hops"], seen[0], asked) == (2 * 2, 1, 1, 0)
    assert writes == [seen[1], seen[2]]
    assert set(writes) <= {1, 2}


def test_a_peer_stores_a_commit_during_its_sync_and_brings_it_back_after_a_power_cut(
    cluster, monkeypatch, eventually
):
    first, second = cluster.linked(2)
    key = SigningKey.generate()
    store, synced = first.config.data_dir / "store", cluster.folder / "synced"
    with cluster.client(first, key=key, replicas=2) as client:
        client.publish(DEVICE, "synced")
    first.stop()
    shutil.copytree(store, synced)

    def restarted():
        relay = cluster.start(1)
        eventually(lambda: relay.is_level(1) and second.is_level(1), WAIT_S)
        return relay

    async def publish_during_sync():
        free, delivered = threading.Event(), []
        monkeypatch.setattr(first.parts.store._durable, "wait", lambda _: free.wait(WAIT_S))
        first.parts.ingest.commits.subscribe(delivered.append)
        async with cluster.client(first, AsyncClient, key=key, replicas=2) as client:
            signed = second.parts.replicas.signer.counters.signed
            receipt = asyncio.create_task(client.publish(DEVICE, "unsynced"))
            counters = second.parts.replicas.signer.counters
            await asyncio.to_thread(eventually, lambda: counters.signed > signed, WAIT_S)
            assert (second.holds, delivered, receipt.done()) == (2, [], False)
            free.set()
            assert len((await receipt).stored_by) == 2
            assert len(delivered) == 1

    first = restarted()
    asyncio.run(publish_during_sync())
    assert first.metrics.sent == 1
    first.stop()
    shutil.rmtree(store)
    synced.rename(store)
    first = restarted()
    with cluster.client(first, key=key) as client:
        assert client.publish(DEVICE, "next").seq == 3
    assert first.holds == 3


def test_the_spare_peer_takes_its_copies_together_until_it_is_needed(
    cluster, monkeypatch, eventually
):
    first, *peers = cluster.linked(3)
    monkeypatch.setattr(gathering, "GATHER_S", WAIT_S)
    monkeypatch.setattr("luxrelay.node.cluster.link.backlog.OFFER_DELAY_S", WAIT_S)
    with cluster.client(first, replicas=2) as client:

        def publish_is_gathered():
            client.publish(DEVICE, "on")
            return first.holds - min(each.holds for each in peers) > 20

        eventually(publish_is_gathered, WAIT_S)
        spare, prompt = sorted(peers, key=lambda each: each.holds)
        writes, counters = spare.metrics.hops, spare.parts.replicas.signer.counters
        signed = counters.signed
        prompt.stop()
        backlog = first.parts.links.table.backlogs[prompt.parts.host.peer_id]
        eventually(lambda: not backlog.attached, WAIT_S)
        client.publish(DEVICE, "off")
    assert spare.holds == first.holds
    assert (spare.metrics.hops - writes, counters.signed - signed) == (1, 1)


def test_a_wiped_relay_fetches_no_entry_of_a_table_that_the_log_brings(
    cluster, monkeypatch, eventually
):
    cluster.init(2)
    for number in 1, 2:
        cluster.edit(number, r'(?m)^pattern = "/fleet/\*\*"', r"\g<0>\nkeep_latest = true")
    first, second = cluster.start(1), cluster.start(2)
    eventually(lambda: first.is_level(1) and second.is_level(1), WAIT_S)
    second.stop()
    shutil.rmtree(second.config.data_dir / "store")
    with cluster.client(first) as client:
        for number in range(40):
            client.send(DEVICE, "on", key=str(number))
    fetched, offer = [], calls.PeerCalls.offer

    async def slowly(*arguments):
        await trio.sleep(0.3)
        return await offer(*arguments)

    monkeypatch.setattr(calls.PeerCalls, "offer", slowly)
    # On a loaded machine the link may open long after the tables' stream.
    monkeypatch.setattr("luxrelay.node.cluster.link.links._OPENING_S", WAIT_S)
    monkeypatch.setattr(TableCopies, "take", lambda *arguments: fetched.extend(arguments[-1]))
    second = cluster.start(2)
    eventually(lambda: second.is_level(1), WAIT_S)
    assert (second.parts.tables.count_keys(DEVICE), fetched) == (40, [])


def test_an_idle_cluster_polls_nothing_and_a_busy_one_gossips_nothing(cluster, eventually):
    relays = cluster.linked(3)
    with cluster.client(relays[0], replicas=3) as client:
        assert [client.publish(each, "on").peers_sent for each in (ROOM, DEVICE)] == [2, 2]
    rounds = Counter()
    for relay in relays:
        relay.parts.catch_up.loop.ended.subscribe(lambda _, relay=relay: rounds.update([relay]))

    def traffic():
        return [(x.parts.server.counters.snapshot(), x.metrics.frames) for x in relays]

    def is_quiet_for_some_rounds():
        before = traffic()
        rounds.clear()
        eventually(lambda: min(rounds[each] for each in relays) >= 15, WAIT_S)
        return traffic() == before

    eventually(is_quiet_for_some_rounds, 30)
    assert [each.gossip().received for each in relays] == [0, 0, 0]
    assert [each.metrics.received for each in relays] == [0, 2, 2]


def test_a_link_resumes_after_a_break_and_compares_after_a_restart(cluster, eventually):
    first, second = cluster.linked(2)
    peer = second.parts.host.peer_id
    with cluster.client(first) as client:
        client.publish(DEVICE, "before")
        first.on_loop(first.parts.driver.ban, peer, 3600, "a test")
        eventually(lambda: not first.parts.links.table.receivers(topic_namespace(ROOM), ROOM))
        client.publish(DEVICE, "during")
        first.parts.host.bans.lift(peer)
        eventually(lambda: second.holds == 2 and second.is_level(1), WAIT_S)
        assert (first.metrics.comparisons, first.metrics.resumed) == (1, 1)
        second.stop()
        client.publish(DEVICE, "while it is down")
    second = cluster.start(2)
    eventually(lambda: second.is_level(1), WAIT_S)
    assert (second.holds, first.metrics.comparisons, first.metrics.resumed) == (3, 2, 1)


def test_a_relay_awaits_an_absent_peer_once_that_is_back_at_another(cluster, eventually):
    first, second, third = cluster.linked(3)
    peer, links = third.parts.host.peer_id, first.parts.links.table
    for each in first, second:
        each.on_loop(each.parts.driver.ban, peer, 3600, "a test")
    eventually(lambda: peer not in links.backlogs[second.parts.host.peer_id].sources, WAIT_S)
    eventually(lambda: first.metrics.links == 1 and not links.awaited_peers().peers, WAIT_S)
    second.parts.host.bans.lift(peer)
    eventually(lambda: links.awaited_peers().peers == {peer}, WAIT_S)
    first.parts.host.bans.lift(peer)
    eventually(lambda: first.is_level(2) and not links.awaited_peers().peers, WAIT_S)


def served(blob):
    signed = LaneSigner(SigningKey.generate(), topic_namespace(ROOM)).sign(
        blob, time.time_ns() // 10**6
    )
    return WireMessage(header=signed.header, blob=signed.blob)


def test_only_new_messages_of_a_catch_up_show_that_a_peer_has_returned(cluster, monkeypatch):
    cluster.init(3)
    relay = cluster.start(1)
    assert relay._started.wait(WAIT_S)
    links, sink = relay.parts.links.table, relay.parts.catch_up.context.sink
    (live, _), address = links.inbound, relay.config.sync_peers[0]
    monkeypatch.setattr(LinkedPeers, "_id_of", lambda *_: None)
    noted, seen_by_feed, page = [], [], [served(b"old")]
    monkeypatch.setattr(links, "note_messages_of", noted.extend)
    monkeypatch.setattr(
        relay.parts.feed, "awaited_peers", lambda: seen_by_feed.append(len(noted)) or AwaitedPeers()
    )

    sink.accept(address, topic_namespace(ROOM), page)
    assert (noted, seen_by_feed[-1]) == (list(links.inbound), 2)
    noted.clear()
    sink.accept(address, topic_namespace(ROOM), page)
    assert not noted

    # Under another key, since the relay keeps setting the state of its own.
    monkeypatch.setattr(links, "inbound", {**links.inbound, live[::-1]: InboundLink(State.LIVE)})
    sink.accept(address, topic_namespace(ROOM), [served(b"new")])
    assert (noted, relay.holds) == ([], 2)


def test_what_a_peer_refuses_for_the_moment_comes_again(cluster, monkeypatch, eventually):
    first, second = cluster.linked(2)
    refused = []

    def refuse(messages, _now_ms):
        refused.extend(messages)
        raise StoreError("the disk is busy")

    with monkeypatch.context() as patch, cluster.client(first) as client:
        patch.setattr(second.parts.store, "put_many", refuse)
        for number in range(50):
            client.send(DEVICE, str(number))
        client.flush()
        eventually(lambda: len(refused) > 50, WAIT_S)
    eventually(lambda: second.holds == 50, WAIT_S)
    assert first.metrics.comparisons == 1


@pytest.mark.parametrize("reopens", [0, 1], ids=["the one that has it", "the one that lacks it"])
def test_relays_compare_when_either_has_reopened_its_store(
    reopens, cluster, monkeypatch, eventually
):
    """A failed write may be there afterwards, and an unsynced one may be gone."""
    first, second = relays = cluster.linked(2)
    with monkeypatch.context() as patch, cluster.client(first) as client:
        backlog = first.parts.links.table.backlogs[second.parts.host.peer_id]
        patch.setattr(backlog, "add", lambda *_, **__: None)
        client.publish(DEVICE, "on")
    assert (first.holds, second.holds) == (1, 0)
    store = relays[reopens].parts.store
    store._database.write_error = "Input/output error"
    store.recover()
    eventually(lambda: second.holds == 1 and first.metrics.comparisons == 2, 30)


def test_peers_take_turns_at_a_refill_and_send_each_message_once(cluster, monkeypatch, eventually):
    """So a slow peer that has made the first offer does not keep a fast one from sending."""
    *peers, third = cluster.linked(3)
    third.stop()
    with cluster.client(peers[0]) as client:
        for number in range(40):
            client.send(DEVICE, str(number))
    eventually(lambda: peers[1].holds == 40, WAIT_S)
    before, offering, offer = [each.metrics.sent for each in peers], set(), calls.PeerCalls.offer

    async def together(self, kind, entries, *due):
        if len(entries) == 40:
            offering.add(self)
            while len(offering) < 2:  # noqa: ASYNC110  they are on two loops
                await trio.sleep(0.001)
        return await offer(self, kind, entries, *due)

    monkeypatch.setattr(calls.PeerCalls, "offer", together)
    monkeypatch.setattr(calls.PeerCalls, "entries_max", 40)
    monkeypatch.setattr(calls, "parts_of", lambda *_: iter([slice(0, 1)]))
    monkeypatch.setattr(calls, "TURN_S", 0.0)
    monkeypatch.setattr(inbound, "_PROMISE_S", WAIT_S)
    third = cluster.start(3)
    eventually(lambda: third.is_level(2), WAIT_S)
    sent = [each.metrics.sent - count for each, count in zip(peers, before, strict=True)]
    assert (third.holds, sum(sent)) == (40, 40)
    assert all(sent)


def test_a_source_that_has_reached_one_peer_has_reached_all(cluster, monkeypatch, eventually):
    first, second, third = cluster.linked(3)
    backlog = first.parts.links.table.backlogs[third.parts.host.peer_id]
    monkeypatch.setattr(backlog, "add", lambda *_, **__: None)
    with cluster.client(first, replicas=2) as client:
        client.publish(DEVICE, "on")
    eventually(lambda: third.holds == 1, WAIT_S)
    assert second.metrics.sent == 1


def test_a_large_payload_takes_one_write_at_the_peer_and_no_request(cluster, monkeypatch):
    monkeypatch.setattr(pieces, "BEHIND_S", WAIT_S)
    monkeypatch.setattr(replicas, "_PATIENCE_S", WAIT_S)
    first, second = cluster.linked(2)
    payloads = [Random(n).randbytes(n) for n in (wire.INLINE_BYTES_MAX + 1, MAX_BLOB_BYTES)]
    with cluster.client(first, replicas=2, config=PublisherConfig(wait_s=WAIT_S)) as client:
        for payload in payloads:
            client.publish(ROOM, payload)
    assert (second.metrics.hops, first.parts.replicas.counters.asked) == (2, 0)
    with cluster.client(second) as client:
        assert [each.payload for each in client.history(ROOM)] == payloads


def test_a_small_message_passes_a_large_payload_that_is_being_sent(
    cluster, monkeypatch, eventually
):
    first, second = cluster.linked(2)
    take, began = pieces.PieceSender.take, threading.Event()

    def take_nothing_yet(self, _):
        began.set()
        if second.holds:
            return take(self, 0)
        with monkeypatch.context() as patch:  # an empty piece, which keeps the sender at it
            patch.setattr(self, "_size_bytes", 0)
            return take(self, 0)

    monkeypatch.setattr(pieces.PieceSender, "take", take_nothing_yet)
    monkeypatch.setattr(pieces, "LEAST_BYTES", 0)
    monkeypatch.setattr(pieces.PieceSender, "written", lambda *_: None)
    with cluster.client(first) as client:
        client.publish(ROOM, bytes(wire.INLINE_BYTES_MAX + 1))
        assert began.wait(WAIT_S)
        client.publish(DEVICE, "on")
    eventually(lambda: second.holds == 2, WAIT_S)
    assert not second.parts.blobs.wanted


@pytest.mark.parametrize("why", ["slow link", "no pieces"])
def test_a_peer_signs_for_a_payload_that_it_must_fetch_only_once_it_has_it(
    why, cluster, monkeypatch
):
    if why == "slow link":
        monkeypatch.setattr(pieces, "BYTES_PER_S_MIN", -1)  # it is behind after the first piece
    else:
        monkeypatch.setattr(calls.PeerCalls, "takes_pieces", False)
    first, second = cluster.linked(2)
    with cluster.client(first, replicas=2) as client:
        client.publish(ROOM, payload := Random(1).randbytes(wire.INLINE_BYTES_MAX + 1))
        assert first.parts.replicas.counters.asked
        assert not second.parts.blobs.wanted
    with cluster.client(second) as client:
        assert [each.payload for each in client.history(ROOM)] == [payload]


def test_a_payload_crosses_once_although_the_sender_gives_up_its_pieces(cluster, monkeypatch):
    take, sent = pieces.PieceSender.take, []

    def take_until_behind(self, _):
        if (frame := take(self, math.inf if sum(sent) > 600_000 else 0)) is not None:
            sent.append(len(wire.decode(frame)[1][1]))
        return frame

    monkeypatch.setattr(pieces.PieceSender, "take", take_until_behind)
    first, second = cluster.linked(2)
    with cluster.client(first, replicas=2, config=PublisherConfig(wait_s=WAIT_S)) as client:
        client.publish(ROOM, payload := Random(1).randbytes(1_000_000))
    assert 600_000 < sum(sent) < len(payload)
    assert sum(sent) + second.parts.blobs.exchange.counters.fetched_bytes == len(payload)
    with cluster.client(second) as client:
        assert [each.payload for each in client.history(ROOM)] == [payload]


def test_a_peer_that_keeps_no_large_payloads_is_sent_none(cluster, monkeypatch, eventually):
    cluster.init(2)
    cluster.edit(2, r"\[store\]", "[store]\nblob_bytes_max = 65536")
    first, second = relays = [cluster.start(number) for number in (1, 2)]
    eventually(lambda: all(each.is_level(1) for each in relays), WAIT_S)
    came = []
    monkeypatch.setattr(pieces.PieceReceiver, "add", came.append)
    with cluster.client(first) as client:
        client.publish(ROOM, bytes(wire.INLINE_BYTES_MAX + 1))
    eventually(lambda: second.holds == 1, WAIT_S)
    assert not came


def _init_with_outsider(cluster):
    """The third relay is not of the cluster, and knows only the second."""
    cluster.init(3)
    for number in (1, 2):
        cluster.edit(number, r"(peers = \[\n.*\n).*\n", r"\1")
    cluster.edit(3, r'(peers = \[\n).*\n(.*"/ip4)', r"\1\2")
    cluster.edit(3, r'peers = \[\n\s*"127[^\]]*\]', "refill_wait_ms = 100")
    for number in (2, 3):
        cluster.edit(number, r"\[gossip\]", "[gossip]\nopen = true")
    for number in (1, 2, 3):
        cluster.edit(number, r"\[gossip\]", "[gossip]\noutbound_target = 0\nexchange = false")


@pytest.mark.parametrize("in_time", [True, False])
def test_old_messages_of_an_unlisted_peer_are_missed_only_if_the_link_is_late(
    in_time, cluster, monkeypatch, eventually
):
    """A relay that keeps getting missed messages fails its health check, and stops repairing."""
    monkeypatch.setattr(inbound, "LATE_MS", 0)  # every date is old
    monkeypatch.setattr(calls, "LATE_MS", 1000 * WAIT_S if in_time else 0)
    _init_with_outsider(cluster)
    outsider = cluster.start(3)
    eventually(lambda: outsider.is_level(0), WAIT_S)
    with cluster.client(outsider) as client:
        client.publish(ROOM, "while it was alone")
    outsider.stop()
    first, second = map(cluster.start, (1, 2))
    eventually(lambda: first.is_level(1) and second.is_level(1), WAIT_S)

    cluster.edit(3, r'peers( = \[\n\s*"/ip4)', r"bootstrap\1")
    cluster.edit(3, "outbound_target = 0", "outbound_target = 1")
    cluster.start(3)

    missed = first.parts.links.table.brought
    eventually(lambda: first.holds == 1 and (in_time or missed()), WAIT_S)
    first.stop()
    assert missed() == (0 if in_time else 1)


def test_an_unlisted_peer_gets_by_gossip_what_came_by_a_link(cluster, eventually):
    _init_with_outsider(cluster)
    first, second, outsider = map(cluster.start, (1, 2, 3))
    eventually(lambda: first.is_level(1) and second.is_level(1) and outsider.is_level(0), WAIT_S)
    eventually(lambda: second.parts.driver.has_subscribers(_gossip_topic(second)), WAIT_S)
    with cluster.client(first) as client:
        client.publish(DEVICE, "of a pattern")
        client.publish(ROOM, "of a mesh")
    eventually(lambda: outsider.gossip().accepted, WAIT_S)
    assert (outsider.holds, second.holds, first.gossip().published) == (1, 2, 0)


def _gossip_topic(relay):
    return topic_for_namespace(relay.config.network, topic_namespace(ROOM))


def test_marks_cost_the_same_with_many_idle_topics(cluster, monkeypatch, eventually):
    monkeypatch.setattr(keeper, "INTERVAL_S", 0.25)
    first, second = cluster.linked(2)
    writes, marks, store = [], [], first.parts.store._deliveries
    save, encode = store.save, codec.encode_mark
    monkeypatch.setattr(store, "save", lambda values: (writes.append(values), save(values)))
    monkeypatch.setattr(codec, "encode_mark", lambda x: (marks.append(y := encode(x)), y)[1])

    def cost():
        """Return the bytes of a write and of a mark; there is one of each for a table."""
        writes.clear()
        before, last = first.metrics.marks, first.parts.resolved.time.tables[-1].taken_ms
        eventually(lambda: len(writes) >= 5, WAIT_S)
        sent, written = first.metrics.marks - before, len(writes)
        tables = sum(each.taken_ms > last for each in list(first.parts.resolved.time.tables))
        assert max(sent, written) <= tables + 2  # one may be under way at either end
        return sum(map(len, writes[-1].values())), max(map(len, marks[-4:]))

    few = cost()
    with cluster.client(first) as client:
        for number in range(200):
            client.send(f"/fleet/{number}", "on")
        client.flush()
    eventually(lambda: second.holds == 200, WAIT_S)
    # A cursor is 0 at first, and a time has 13 digits.
    assert all(after <= before + 2 * 13 for before, after in zip(few, cost(), strict=True))


@pytest.mark.regression
def test_an_owner_is_answered_only_when_the_messages_admitted_before_are_stored(
    cluster, monkeypatch
):
    (relay, _), refusals = cluster.linked(2), []
    monkeypatch.setattr("luxrelay.node.core.relay._COMMITS_WAIT_S", 0.05)
    monkeypatch.setattr(PolicyStore, "publish", lambda *_, **__: None)

    def retire():
        with connect(relay.runtime.gateway, cluster.token).client() as owner:
            owner.publish_policy(topic_namespace(ROOM), [b"a retirement"])

    def slow_put(messages, now_ms, put=relay.parts.store.put_many):
        try:
            retire()
        except ClientRefusedError as error:
            refusals.append(error.problem["code"])
        return put(messages, now_ms)

    with monkeypatch.context() as patch, cluster.client(relay) as client:
        patch.setattr(relay.parts.store, "put_many", slow_put)
        client.publish(ROOM, "admitted")
    assert set(refusals) == {"gateway.busy"}
    monkeypatch.setattr("luxrelay.node.core.relay._COMMITS_WAIT_S", WAIT_S)
    retire()


def test_the_resolved_time_waits_for_a_commit_that_has_passed_the_clock(
    cluster, monkeypatch, eventually
):
    monkeypatch.setattr(keeper, "INTERVAL_S", 0.02)
    (relay, _), looks = cluster.linked(2), []
    store, book, under_way = (
        relay.parts.store,
        relay.parts.resolved.time.book,
        relay.parts.ingest.under_way,
    )
    put, watch, ahead_ms = store.put_many, under_way.watch, []
    monkeypatch.setattr(under_way, "watch", lambda: partial(look, watch()))

    def look(have_ended):
        looks.append(1)
        return have_ended()

    def slow_put(messages, now_ms):
        looks.clear()
        eventually(lambda: len(looks) > 4, WAIT_S)
        ahead_ms.append(book.table.taken_ms - now_ms)
        return put(messages, now_ms)

    monkeypatch.setattr(store, "put_many", slow_put)
    with cluster.client(relay) as client:
        client.publish(ROOM, "on")
    assert max(ahead_ms) <= 0
