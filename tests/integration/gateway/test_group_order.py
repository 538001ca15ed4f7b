"""The order of a group whose sender has lost its state, and signed its sequences again."""

import random
import time
from collections.abc import Callable, Sequence
from queue import SimpleQueue
from typing import Any

import pytest

from luxrelay.bus import SigningKey
from luxrelay.client import LaneSigner, Outgoing
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.link.table import RETURN_S, LinkTable, State
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.feed import AwaitedPeers
from luxrelay.node.core.groups.jobs import rejoining
from luxrelay.node.core.groups.lanes import lane, lane_reader
from luxrelay.sync.messages import WireMessage

from .conftest import PARENT, now_ms
from .test_consumer_groups import WAIT_S, Relay, payloads_of, relays

__all__ = ["relays"]


def process(key: SigningKey, name: str, count: int, age_ms: int) -> list[Outgoing]:
    """Return the messages of a process that has begun at 1."""
    signer, began_ms = LaneSigner(key, PARENT), now_ms() - age_ms
    return [signer.sign(f"{name} {n}".encode(), began_ms + n // 3) for n in range(count)]


def two_processes(earlier: int, later: int) -> tuple[list[Outgoing], list[Outgoing]]:
    key = SigningKey.generate()
    return process(key, "earlier", earlier, 2000), process(key, "later", later, 1000)


def copy(relay: Relay, messages: Sequence[Outgoing]) -> None:
    """Store messages as those of a peer; the displaced ones are kept too."""
    wire = [WireMessage(header=each.header, blob=each.blob) for each in messages]
    relay.stand.ingest.history(PARENT, wire)


def blobs(*processes: Sequence[Outgoing]) -> list[bytes | None]:
    return [each.blob for messages in processes for each in messages]


def work(relay: Relay, count: int) -> list[dict[str, Any]]:
    """Be a member for so many jobs, and take no further one."""
    socket, jobs = relay.socket(window=min(1, count), ordered=True), []
    for left in reversed(range(count)):
        jobs.append(socket.until("message")[-1])
        socket.send(type="report", ack=[jobs[-1]["contentId"]], window=min(1, left))
    socket.send(type="report", id=1, sync=True)
    socket.until("saved")
    return jobs


@pytest.mark.parametrize(("earlier", "later"), [(4, 2), (2, 4), (30, 3), (30, 40)])
def test_the_jobs_of_the_earlier_process_run_first(
    relays: Callable[..., Relay], earlier: int, later: int
) -> None:
    relay, both = relays(), two_processes(earlier, later)
    for messages in reversed(both):
        copy(relay, messages)

    assert payloads_of(work(relay, earlier + later)) == blobs(*both)


@pytest.mark.parametrize("is_reversed", [False, True])
def test_both_messages_of_a_slot_are_kept_if_one_batch_begins_their_lane(
    relays: Callable[..., Relay], *, is_reversed: bool
) -> None:
    relay, both = relays(), two_processes(8, 8)
    copy(relay, [each for messages in (both[::-1] if is_reversed else both) for each in messages])

    assert payloads_of(work(relay, 16)) == blobs(*both)


@pytest.mark.parametrize("seed", range(4))
def test_a_restart_keeps_that_order(relays: Callable[..., Relay], seed: int) -> None:
    rng, relay = random.Random(seed), relays()
    key, counts = SigningKey.generate(), [rng.randint(1, 20) for _ in range(3)]
    processes = [process(key, f"p{n}", count, 3000 - 1000 * n) for n, count in enumerate(counts)]
    for messages in rng.sample(processes, 3):
        copy(relay, messages)

    jobs = work(relay, rng.randrange(1, sum(counts)))
    relay.stand.stop()
    relay.start()
    jobs += work(relay, sum(counts) - len(jobs))

    assert payloads_of(jobs) == blobs(*processes)


def test_jobs_that_arrive_after_those_of_the_later_process_are_late(
    relays: Callable[..., Relay],
) -> None:
    """Also those with the higher sequences, which no other job has had."""
    relay, (earlier, later) = relays(), two_processes(20, 2)
    copy(relay, later)
    assert not any(each.get("late") for each in work(relay, 2))

    copy(relay, earlier)
    jobs = work(relay, 20)

    assert payloads_of(jobs) == blobs(earlier)
    assert all(each.get("late") for each in jobs)


@pytest.mark.parametrize("limit", ["of the lane", "of the group"])
def test_beyond_its_limits_a_lane_keeps_the_order_of_each_process(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch, limit: str
) -> None:
    if limit == "of the lane":
        monkeypatch.setattr(lane, "CONTESTED_MAX", 6)
    relay = relays(**({"group_unacknowledged_max": 6} if limit == "of the group" else {}))
    both = two_processes(30, 30)
    for messages in both:
        copy(relay, messages)

    done = payloads_of(work(relay, 60))

    assert done != blobs(*both)
    assert sorted(done, key=lambda each: each.split()[0]) == blobs(*both)


def rejoin(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> set[bytes]:
    """Return the peers that the relay awaits, as after a partition."""
    peers = {b"peer"}
    monkeypatch.setattr(relay.stand.feed, "awaited_peers", lambda: AwaitedPeers(frozenset(peers)))
    return peers


def test_a_job_that_has_overtaken_waits_although_its_lane_has_no_gap(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The relay has the earlier process's jobs in the slots of those that are still to come."""
    monkeypatch.setattr(lane_reader, "CATCH_UP_POLL_S", 0.01)
    relay, (earlier, later) = relays(), two_processes(2, 3)
    relay.stand.publish(earlier)
    work(relay, 2)
    peers = rejoin(relay, monkeypatch)

    copy(relay, later[2:])
    relay.publish(b"of a client")
    assert payloads_of(work(relay, 1)) == [b"of a client"]
    copy(relay, later[:2])
    peers.clear()

    assert payloads_of(work(relay, 3)) == blobs(later)


def test_it_also_waits_if_its_notice_was_dropped(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lane_reader, "CATCH_UP_POLL_S", 0.01)
    relay, (earlier, later) = relays(), two_processes(2, 3)
    relay.stand.publish(earlier)
    work(relay, 2)
    peers, put_off = rejoin(relay, monkeypatch), SimpleQueue[int]()
    monkeypatch.setattr(relay.stand.feed, "_pending_max", 0)
    original = lane_reader.GroupReader.put_off

    def watch(reader: lane_reader.GroupReader, reads: Sequence[Any], now: float) -> None:
        put_off.put(len(reads))
        original(reader, reads, now)

    monkeypatch.setattr(lane_reader.GroupReader, "put_off", watch)
    copy(relay, later[2:])
    socket = relay.socket(window=1, ordered=True)
    assert put_off.get(timeout=WAIT_S) == 1
    socket.close()
    monkeypatch.setattr(relay.stand.feed, "_pending_max", 99)
    copy(relay, later[:2])
    peers.clear()

    assert payloads_of(work(relay, 3)) == blobs(later)


def test_it_waits_for_the_notices_of_messages_that_came_before_the_wait_ended(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lane_reader, "CATCH_UP_POLL_S", 0.01)
    relay, (earlier, later) = relays(), two_processes(2, 3)
    relay.stand.publish(earlier)
    work(relay, 2)
    peers, feed, delayed = rejoin(relay, monkeypatch), relay.stand.feed, []
    copy(relay, later[2:])
    relay.publish(b"of a client")
    work(relay, 1)
    monkeypatch.setattr(feed, "soon", delayed.append)
    copy(relay, later[:2])
    check, next_reads = rejoining.RejoiningLanes.check, lane_reader.GroupReader.next_reads
    has_ended = []

    def watch(lanes: rejoining.RejoiningLanes, now: float, awaited: AwaitedPeers) -> None:
        has_ended.extend([True] * (not awaited.peers))
        check(lanes, now, awaited)

    def notify_during(reader: lane_reader.GroupReader) -> Any:
        while has_ended and delayed:
            delayed.pop()()
        return next_reads(reader)

    monkeypatch.setattr(rejoining.RejoiningLanes, "check", watch)
    monkeypatch.setattr(lane_reader.GroupReader, "next_reads", notify_during)
    peers.clear()

    assert payloads_of(work(relay, 3)) == blobs(later)


def test_dropped_notices_of_clients_hold_nothing(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    relay = relays()
    work(relay, 0)
    rejoin(relay, monkeypatch)
    monkeypatch.setattr(relay.stand.feed, "_pending_max", 0)

    relay.publish(b"of a client")

    assert payloads_of(work(relay, 1)) == [b"of a client"]


def test_a_hold_is_logged_once(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "luxrelay.node.gateway")
    relay, (jobs, _) = relays(), two_processes(2, 0)
    work(relay, 0)
    rejoin(relay, monkeypatch)

    for each in jobs:
        copy(relay, [each])
    relay.publish(b"of a client")
    work(relay, 1)

    assert caplog.messages.count("an ordered group holds jobs for returning peers") == 1


def test_that_wait_ends_without_a_peer(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lane_reader, "CATCH_UP_POLL_S", 0.01)
    monkeypatch.setattr(rejoining, "CATCH_UP_WAIT_S", 0.1)
    relay, (jobs, _) = relays(), two_processes(2, 0)
    work(relay, 0)
    rejoin(relay, monkeypatch)

    copy(relay, jobs)

    assert payloads_of(work(relay, 2)) == blobs(jobs)


@pytest.mark.parametrize(
    ("states", "awaited"),
    [
        ((State.AWAY, State.COMPARING), {b"a", b"b"}),
        ((State.AWAY, State.LIVE), set()),
        ((State.COMPARING, State.LIVE), {b"a"}),
        ((State.REFUSED, State.AWAY), {b"b"}),
    ],
)
def test_a_live_link_ends_the_wait_only_for_absent_peers(
    states: Sequence[State], awaited: set[bytes]
) -> None:
    links = LinkTable([b"a", b"b"], PeerId(b"own"))
    for link, state in zip(links.inbound.values(), states, strict=True):
        link.state = state

    live = frozenset([b"b"] if State.LIVE in states else [])
    assert links.awaited_peers() == AwaitedPeers(frozenset(awaited), bool(live), live=live)


NEAR, FAR, DEAD = PeerId(b"near"), PeerId(b"far"), PeerId(b"dead")


def split(relay: Relay, monkeypatch: pytest.MonkeyPatch) -> LinkTable:
    """Return the links of a relay whose half has one other."""
    links = LinkTable([NEAR, FAR, DEAD], PeerId(b"own"))
    links.inbound[NEAR].state = State.LIVE
    monkeypatch.setattr(relay.stand.feed, "awaited_peers", links.awaited_peers)
    return links


def open_link(links: LinkTable, state: State = State.COMPARING) -> None:
    link = links.inbound[FAR]
    link.state, link.linked, link.heard_at = state, True, time.monotonic()


def bring(relay: Relay, messages: Sequence[Outgoing], source: bytes) -> None:
    batch = Batch()
    for each in messages:
        batch.add_served(PARENT, WireMessage(header=each.header, blob=each.blob), source)
    relay.stand.ingest.served(batch)


@pytest.mark.parametrize("route", ["long comparison", "own half", "client", "catch-up"])
def test_after_a_split_into_halves_no_job_overtakes_by_any_route(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    monkeypatch.setattr(lane_reader, "CATCH_UP_POLL_S", 0.01)
    relay, (earlier, later) = relays(), two_processes(2, 3)
    relay.stand.publish(earlier)
    work(relay, 2)
    links, held = split(relay, monkeypatch), SimpleQueue[int]()
    put_off = lane_reader.GroupReader.put_off

    def watch(reader: lane_reader.GroupReader, reads: Sequence[Any], now: float) -> None:
        held.put(len(reads))
        put_off(reader, reads, now)

    monkeypatch.setattr(lane_reader.GroupReader, "put_off", watch)
    match route:
        case "long comparison":
            monkeypatch.setattr(rejoining, "LINKED_WAIT_S", 0.0)
            open_link(links)
            bring(relay, later[2:], FAR)
        case "own half":
            links.note_linked_elsewhere([FAR])
            bring(relay, later[2:], NEAR)
        case "client":
            open_link(links)
            relay.stand.publish(later[2:])
        case _:
            links.note_messages_of([FAR])
            copy(relay, later[2:])
    socket = relay.socket(window=1, ordered=True)
    assert [held.get(timeout=WAIT_S) for _ in range(2)] == [1, 1]
    socket.close()
    bring(relay, later[:2], FAR)
    open_link(links, State.LIVE)

    assert payloads_of(work(relay, 3)) == blobs(later)


def test_a_dead_relay_holds_nothing(
    relays: Callable[..., Relay], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rejoining, "LINKED_WAIT_S", 3600.0)
    relay, (jobs, _) = relays(), two_processes(2, 0)
    work(relay, 0)
    split(relay, monkeypatch).note_messages_of([NEAR])

    bring(relay, jobs[:1], NEAR)
    copy(relay, jobs[1:])

    assert payloads_of(work(relay, 2)) == blobs(jobs)


def test_a_peer_whose_link_never_opens_is_awaited_once() -> None:
    links = LinkTable([NEAR, FAR], PeerId(b"own"))
    links.inbound[NEAR].state = State.LIVE
    links.note_messages_of([FAR])
    assert links.awaited_peers().peers == {FAR}

    links.inbound[FAR].returned_at -= RETURN_S
    links.note_messages_of([FAR])

    assert not links.awaited_peers().peers
