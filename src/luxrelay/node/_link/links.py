"""`TopicStreams`: keeps the topic stream open to and from each configured peer.

Topics that a pattern carries have no gossip mesh and no catch-up by heads. A relay subscribes at
each peer in ``gossip.peers`` with its patterns, and serves the subscriptions of those peers. It
passes on what it receives, so peers may form any connected graph. A relay of an earlier release
declines the protocol.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import partial
from typing import Any, Final

import trio

from luxrelay._observers import Observers
from luxrelay._relay.batch import Commit, Origin
from luxrelay._relay.ingest.startup import StartupBarrier
from luxrelay._relay.log import field_log
from luxrelay._relay.wakeup import LoopWakeup
from luxrelay.bus import NamespaceId
from luxrelay.bus._patterns import TopicPattern
from luxrelay.errors import LuxRelayError, NetError
from luxrelay.gossip import PeerId
from luxrelay.net import RelayHost
from luxrelay.net.addresses import peer_text
from luxrelay.net.host import declined
from luxrelay.net.streams import RelayStream, encode_frame, read_frame
from luxrelay.node._catch_up.refill import Attempt
from luxrelay.node._health.problems import Problem
from luxrelay.node._link import wire
from luxrelay.node._link.parts import StreamMetrics, StreamParts
from luxrelay.node._link.receiver import Receiver
from luxrelay.node._link.sender import TopicSender
from luxrelay.node._link.wire import Kind
from luxrelay.pause import doubled

log = field_log(logging.getLogger("luxrelay.node._topic_stream"))

_SUBSCRIBE_S: Final = 10.0
_PAUSE_S: Final = 0.25
"""Before a stream is opened again; it doubles while streams end before their comparison."""
_PAUSE_MAX_S: Final = 10.0
_ATTEMPT_S: Final = 0.5
_PART_S: Final = 60.0
"""How long a refill waits for the next part of a comparison under way. Nothing of a Noise message
can be read before its last byte, and its 64 KiB take this long at about 1 kB/s."""
_BROKEN: Final = (
    LuxRelayError,
    trio.BrokenResourceError,
    trio.ClosedResourceError,
    trio.TooSlowError,
)


class State(StrEnum):
    """How far a subscription at a peer has come."""

    AWAY = "away"
    COMPARING = "comparing"
    LIVE = "live"
    REFUSED = "refused"
    UNSUPPORTED = "unsupported"


_OBSTACLES: Final = {
    State.REFUSED: ("does not list this relay", "add this relay to that one's gossip.peers"),
    State.UNSUPPORTED: ("is of an earlier release", "upgrade it"),
}


@dataclass(slots=True)
class _PeerSubscription:
    """The subscription at one peer."""

    state: State = State.AWAY
    compared: bool = False
    """Whether a comparison has ended since this relay's start."""
    working: bool = False
    """Whether a frame of that comparison is being stored or answered."""
    worked_at: float = -math.inf
    """When the last such frame was answered."""
    part_at: float = -math.inf
    """When a part of the next frame last came."""
    lacking: int = 0
    """Messages that the last comparison found, and that could not be stored yet."""

    def note_part(self) -> None:
        self.part_at = trio.current_time()

    def is_advancing(self) -> bool:
        """Return whether the first comparison is under way, however slow the link is."""
        recent = trio.current_time() - max(self.worked_at, self.part_at) < _PART_S
        return self.working or (recent and self.state is State.COMPARING and not self.compared)


class TopicStreams:
    """Create it on the loop; any thread may call `committed`, `expects` and what reports."""

    def __init__(
        self,
        parts: StreamParts,
        host: RelayHost,
        listed: Collection[bytes],
        barrier: StartupBarrier,
    ) -> None:
        self._parts = parts
        self._host = host
        self._links = {PeerId(x): _PeerSubscription() for x in sorted(listed) if x != host.peer_id}
        self._senders: dict[PeerId, TopicSender] = {}
        """Replaced whole, so that other threads need no lock."""
        self._serving: dict[PeerId, trio.CancelScope] = {}
        # One frame at a time, so that an offer is answered after the same message was stored.
        self._worker = trio.CapacityLimiter(1)
        self._progress = LoopWakeup()
        self._progressed = self._has_policies = False
        self.awaited = bool(self._links and parts.hosted.patterns)
        """Whether the relay may lack messages until a peer has compared with it."""
        self.compared: Observers[()] = Observers()
        """Notified when a peer has brought what was missed."""
        self._open_barrier = barrier.require("patterns") if self.awaited else lambda: None
        parts.names.learnt.subscribe(lambda _: self._names_changed())
        parts.policies.changed.subscribe(self._names_changed)
        host.handle(wire.TOPICS, self._serve)

    # Sending.

    def committed(self, commit: Commit, _claims: object) -> None:
        """Pass on the messages that a commit has stored."""
        batch, published = commit.stored, commit.origin is Origin.CLIENT
        for sender in self._senders.values() if batch else ():
            sender.stored(batch, self._parts.hosted.by_pattern if published else lambda _: False)

    def _names_changed(self) -> None:
        for sender in self._senders.values():
            sender.names_changed()

    async def _serve(self, stream: RelayStream) -> None:
        """Serve a peer's subscription, which replaces its earlier one."""
        try:
            if stream.peer not in self._links:
                await stream.send_all(encode_frame(wire.encode(Kind.REFUSED)))
                with trio.move_on_after(_SUBSCRIBE_S):  # a reset would overtake the frame
                    await read_frame(stream, wire.ANSWER_BYTES_MAX)
                    await stream.receive_some(1)
                return
            with trio.fail_after(_SUBSCRIBE_S):
                kind, fields = wire.decode(await read_frame(stream, wire.ANSWER_BYTES_MAX))
            if kind is not Kind.SUBSCRIBE:
                raise wire.malformed()
            patterns = [TopicPattern.parse(wire.text_of(each)) for each in fields]
            await self._send(stream.peer, TopicSender(self._parts, stream, patterns))
        except* _BROKEN as errors:
            _log_end(stream.peer, errors.exceptions[0])

    async def _send(self, peer: PeerId, sender: TopicSender) -> None:
        if peer in self._serving:
            self._serving[peer].cancel()
        self._senders = {**self._senders, peer: sender}
        with trio.CancelScope() as scope:
            self._serving[peer] = scope
            try:
                await sender.run()
            finally:
                if self._serving[peer] is scope:
                    self._senders = {k: v for k, v in self._senders.items() if k != peer}

    # Receiving.

    async def keep(self) -> None:
        """Subscribe at each peer whenever it is connected, until cancelled."""
        async with trio.open_nursery() as nursery:
            for peer, link in self._links.items():
                nursery.start_soon(self._keep_peer, peer, link)

    async def _keep_peer(self, peer: PeerId, link: _PeerSubscription) -> None:
        failures = 0
        while True:
            while not self._host.is_connected(peer):
                failures = 0
                self._enter(link, State.AWAY)
                await self._host.wait_changed()
            connections, ended = self._host.connections(peer), State.AWAY
            try:
                ended = await self._subscribe(peer, link)
            except _BROKEN as error:
                _log_end(peer, error)
                if isinstance(error, NetError) and declined(error):
                    ended = State.UNSUPPORTED
            failures = 1 if link.state is State.LIVE else failures + 1
            self._enter(link, ended)
            if ended is State.AWAY:
                await trio.sleep(doubled(_PAUSE_S, failures, _PAUSE_MAX_S))
            while ended is not State.AWAY and self._host.connections(peer) == connections:
                await self._host.wait_changed()  # only a restart changes its answer

    async def _subscribe(self, peer: PeerId, link: _PeerSubscription) -> State:
        """Answer the peer's frames until the stream fails, which raises, or the peer refuses."""
        stream, receiver = (
            await self._host.open_stream(peer, wire.TOPICS),
            Receiver(self._parts, peer),
        )
        try:
            self._enter(link, State.COMPARING)
            patterns = [each.text.encode() for each in self._parts.hosted.patterns]
            await stream.send_all(encode_frame(wire.encode(Kind.SUBSCRIBE, patterns)))
            last = None
            while True:
                frame = await read_frame(stream, wire.FRAME_BYTES_MAX, link.note_part)
                link.part_at = -math.inf
                kind, fields = wire.decode(frame)
                if kind is Kind.REFUSED:
                    return State.REFUSED
                link.working = not link.compared and _is_of_comparison(kind, fields, last)
                last = kind if link.working else last
                work = partial(receiver.answer, kind, fields)
                answer = await trio.to_thread.run_sync(work, limiter=self._worker)
                self._has_policies |= kind is not Kind.POLICY  # a peer sends them first
                await stream.send_all(encode_frame(wire.encode(Kind.ANSWER, [answer])))
                if link.working:
                    self._progressed, link.worked_at = True, trio.current_time()
                link.working = False
                if kind is Kind.COMPARED:
                    self._compared(link, receiver.lacking)
        finally:
            link.working = False
            await stream.reset()

    def _compared(self, link: _PeerSubscription, lacking: int) -> None:
        link.compared, link.lacking = True, lacking
        if self.awaited and link.state is not State.LIVE:
            self.compared.notify()
        self._enter(link, State.LIVE)

    def _enter(self, link: _PeerSubscription, state: State) -> None:
        link.state = state
        self._progress.tell()
        links = self._links.values()
        under_way = any(x.state is State.COMPARING and not x.compared for x in links)
        if (any(x.compared for x in links) and not under_way) or not self._silent():
            self._open_barrier()

    def _silent(self) -> list[PeerId]:
        """Return the peers that may have what this relay has missed before its start."""
        links = self._links.items()
        return [peer for peer, x in links if not x.compared and x.state not in _OBSTACLES]

    # Reporting.

    async def attempt(self) -> Attempt:
        """Be the step of a refill: wait a moment for the first comparison with each peer."""
        with trio.move_on_after(_ATTEMPT_S):
            while self._silent():
                await self._progress.wait(_ATTEMPT_S)
        progressed, self._progressed = self._progressed, False
        # On a slow link or a busy machine, one frame may take longer than a refill waits.
        progressed |= any(each.is_advancing() for each in self._links.values())
        if silent := ", ".join(map(peer_text, self._silent())):
            missing = f"no complete answer on the topics of patterns from {silent}"
            unserved = not any(each.compared for each in self._links.values())
            return Attempt(missing, progressed, unserved=unserved)
        if lacking := max((each.lacking for each in self._links.values()), default=0):
            return Attempt(f"{lacking:,} messages of the topics of patterns cannot be stored yet")
        return Attempt()

    def awaits_policies(self) -> bool:
        """Return whether no peer has sent its signed policies yet, and one may still do so."""
        return not self._has_policies and bool(self._silent())

    def expects(self, topic: NamespaceId) -> bool:
        """Return whether a comparison is under way or due that may fill the gaps of a topic."""
        due = any(x.state in {State.AWAY, State.COMPARING} for x in self._links.values())
        return due and self._parts.hosted.by_pattern(topic)

    def problems(self) -> Iterator[Problem]:
        """Warn of the peers from which the topics of patterns cannot come."""
        for peer, link in self._links.items() if self.awaited else ():
            if link.state in _OBSTACLES:
                why, remedy = _OBSTACLES[link.state]
                text = f"{peer_text(peer)} {why}, so it sends no topics that patterns carry"
                yield Problem("patterns", text, remedy, failing=False)

    def view(self) -> dict[str, Any]:
        """Return the state for the status page."""
        return {peer_text(peer): link.state.value for peer, link in self._links.items()}

    def metrics(self) -> StreamMetrics:
        """Return the counters, and the current backlog."""
        backlog = sum(len(each.backlog) for each in self._senders.values())
        return replace(self._parts.metrics, backlog=backlog)


def _is_of_comparison(kind: Kind, fields: Sequence[bytes], last: Kind | None) -> bool:
    """Return whether a frame is progress; new traffic is none, or a refill might never end."""
    if kind is Kind.NAMES:
        return len(fields) == wire.NAMES_MAX
    return kind in {Kind.COMPARE, Kind.HISTORY} or (kind is Kind.OFFER and last is Kind.COMPARE)


def _log_end(peer: PeerId, error: BaseException) -> None:
    log(logging.DEBUG, "a topic stream has ended", peer=peer_text(peer), error=repr(error))
