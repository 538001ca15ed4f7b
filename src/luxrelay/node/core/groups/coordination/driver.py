"""`Coordination`: drives the `Election`, and places each member here or at a peer.

Each relay opens one stream to each configured peer. It sends its members there, and gets that
peer's routes, so it knows a route only while it can use it. When a group's coordinator changes, its
members are ended as by a lost connection: clients then name what they still work on, and repeat the
acknowledgements that were not confirmed.
"""

import logging
import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, Protocol

import trio

from luxrelay.bus.model.fitness import Service
from luxrelay.errors import FrameError
from luxrelay.gossip import PeerId
from luxrelay.node.core.fitness.rules import CUT_OFF
from luxrelay.node.core.groups.coordination import frames
from luxrelay.node.core.groups.coordination.downstream import Downstream, GroupService
from luxrelay.node.core.groups.coordination.election import (
    AGREE_S,
    PATH_MAX,
    Attendance,
    Condition,
    Election,
    Flush,
    GroupRoute,
)
from luxrelay.node.core.groups.coordination.frames import (
    ActivityFrame,
    EndFrame,
    JoinedFrame,
    MemberFrame,
    OutputFrame,
    RefusedFrame,
    RoutesFrame,
)
from luxrelay.node.core.groups.coordination.pipe import FramePipe
from luxrelay.node.core.groups.coordination.upstream import Upstream
from luxrelay.node.core.groups.membership import rejoin_error
from luxrelay.node.core.groups.peers.replication import Replication
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.groups.values import GroupActivity, GroupKey
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.log import field_log
from luxrelay.node.core.parts import GroupPeers, RelayParts
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.peer_streams import InboundStreams, Obstacle, OutboundStream, refuse
from luxrelay.node.net.streams import RelayStream

log = field_log(logging.getLogger("luxrelay.node.gateway"))

TICK_S: Final = 0.25
CHECK_S: Final = 1.0
"""The pause between two checks of forwarded tokens, and of split groups."""
ACTIVITY_S: Final = 1.0
JOIN_WAIT_S: Final = 1.5
"""How long a join waits for an agreement. It then goes on, and waits for jobs instead, because a
client gives up a join that takes long."""
SPLIT_S: Final = 5.0
"""How long a group must seem split; during a move its members are counted at two relays."""


class LocalGroups(GroupService, Protocol):
    """The groups that this relay runs, as the coordination of members needs them."""

    @property
    def runners(self) -> Mapping[GroupKey, GroupRunner]:
        """The runners of the groups that exist."""


@dataclass(slots=True, eq=False)
class Seat:
    """One member's place at this relay."""

    hops: int
    """0 for a client of this relay."""
    coordinator: bytes | None = None
    """None until it is placed."""
    is_served_here: bool = False
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)


class Coordination:
    """Drives the election of coordinators, and places each member here or at a peer.

    It runs on the loop, but any thread may call `clients`, `activity`, `coordinator` and `splits`.
    """

    def __init__(
        self, groups: LocalGroups, parts: RelayParts, peers: GroupPeers, replication: Replication
    ) -> None:
        self._groups, self._fitness, self._replication = groups, parts.fitness, replication
        self._host, now = peers.host, trio.current_time()
        listed = [PeerId(each) for each in peers.listed if each != peers.host.peer_id]
        epoch_ms = parts.clock_ms() - round(1000 * now)
        self._election = Election(peers.host.peer_id, len(listed), now, epoch_ms)
        self._outbound = {
            peer: OutboundStream(
                peers.host, peer, frames.PROTOCOLS, self._talk, ended=partial(self._ended, peer)
            )
            for peer in listed
        }
        self._inbound = InboundStreams()
        self._upstreams: dict[bytes, Upstream] = {}
        self._downstreams: dict[bytes, FramePipe] = {}
        self._seats: dict[GroupKey, set[Seat]] = {}
        self._activities: dict[GroupKey, GroupActivity] = {}
        self._serving: set[GroupKey] = set()
        self._unequal: set[GroupKey] = set()
        """The groups of which one relay has deleted jobs that another has."""
        self._split_since: dict[GroupKey, float] = {}
        self._changed = trio.Event()
        self._flushes_in, self._flushes = trio.open_memory_channel[Flush](math.inf)
        self.splits: Mapping[GroupKey, bool] = {}
        """The groups that are split: True if two relays are known to serve it, False if only the
        relays that cannot be reached may do so."""

    async def run(self, faults: Faults) -> None:
        """Keep the streams and the time, until cancelled."""
        for protocol in frames.PROTOCOLS:
            self._host.handle(protocol, partial(self._serve, faults))
        try:
            async with trio.open_nursery() as nursery:
                streams = (each.keep for each in self._outbound.values())
                for work in (self._keep_time, self._send_activity, *streams):
                    nursery.start_soon(faults.keep, "group", work)
                async for flush in self._flushes:
                    faults.start(nursery, "group", self._flush, flush)
        finally:
            for protocol in frames.PROTOCOLS:
                self._host.unhandle(protocol)
            self._inbound.close()

    # What a group asks.

    def may_deliver(self, key: GroupKey) -> bool:
        """Return whether this relay may hand out a group's jobs, and make dead letters."""
        return self._election.may_deliver(key, trio.current_time())

    def clients(self, key: GroupKey) -> int:
        """Return how many members are connected to this relay."""
        return sum(bool(x.coordinator and not x.hops) for x in list(self._seats.get(key, ())))

    def activity(self, key: GroupKey) -> GroupActivity | None:
        """Return what another relay says of a group that it coordinates."""
        return self._activities.get(key)

    def coordinator(self, key: GroupKey) -> str:
        """Return the id of a group's coordinator; empty if it has none."""
        route = self._election.route(key)
        return peer_text(PeerId(route.claim.relay)) if route else ""

    # Members.

    @contextmanager
    def seat(self, key: GroupKey, hops: int) -> Iterator[Seat]:
        """Enclose a member; raises `GatewayError` when the group's coordinator changes."""
        seats, seat = self._seats.setdefault(key, set()), Seat(hops)
        seats.add(seat)
        try:
            with seat.scope:
                self._attend(key)
                yield seat
        finally:
            seats.remove(seat)
            if not seats:
                del self._seats[key]
            self._attend(key)
        if seat.scope.cancelled_caught:
            raise rejoin_error("the group's coordinator has changed")

    async def place(self, key: GroupKey, seat: Seat) -> Upstream | None:
        """Return where a member is passed on, or None to serve it here; raises `GatewayError`."""
        with trio.move_on_after(0 if seat.hops else JOIN_WAIT_S):
            while not ((route := self._election.route(key)) and route.claim.serving):
                await self._changed.wait()
        if (route := self._election.route(key)) is None:
            raise rejoin_error("the group has no coordinator at the moment")
        upstream = self.upstream(key, seat.hops)
        seat.coordinator, seat.is_served_here = route.claim.relay, upstream is None
        self._attend(key)
        return upstream

    def upstream(self, key: GroupKey, hops: int) -> Upstream | None:
        """Return the way to a group's coordinator, if that is another relay."""
        if (route := self._election.route(key)) is None or route.next_hop is None:
            return None
        if hops >= PATH_MAX:  # routes that are changing may form a circle for a moment
            raise rejoin_error("the way to the group's coordinator is changing")
        return self._upstreams[route.next_hop]

    async def spread(self, key: GroupKey) -> None:
        """Wait briefly until the peers that follow this relay have a group's progress."""
        with trio.move_on_after(JOIN_WAIT_S):
            async with trio.open_nursery() as nursery:
                for peer in self._election.followers(key):
                    nursery.start_soon(self._replication.flush, peer)

    def _attend(self, key: GroupKey) -> None:
        seats, runner, now = (
            self._seats.get(key, ()),
            self._groups.runners.get(key),
            trio.current_time(),
        )
        attendance = Attendance(
            clients=sum(not each.hops for each in seats),
            members=sum(each.is_served_here for each in seats),
            able=runner is None or runner.failure[1] <= now,
            lacks_jobs=runner is not None and runner.lacks_jobs,
            keeps_jobs=runner is not None and runner.keeps_jobs,
        )
        self._election.attend(key, attendance, now)
        self._act()

    # The election.

    def _act(self) -> None:
        routes, flushes = self._election.drain()
        for flush in flushes:
            self._flushes_in.send_nowait(flush)
        if not routes:
            return
        for pipe in self._downstreams.values():
            pipe.send(RoutesFrame(list(routes.items())))
        for key, route in routes.items():
            self._follow(key, route)
        self._changed.set()
        self._changed = trio.Event()

    def _follow(self, key: GroupKey, route: GroupRoute | None) -> None:
        for seat in self._seats.get(key, ()):
            if seat.coordinator not in {None, route and route.claim.relay}:
                seat.scope.cancel()
        if route is None or not route.path:
            self._activities.pop(key, None)
        if route is None or route.path or not route.claim.serving:
            self._serving.discard(key)
        elif key not in self._serving:
            self._serving.add(key)
            log(logging.INFO, "this relay coordinates a group", topic=key[0], group=key[1])

    async def _flush(self, flush: Flush) -> None:
        with trio.move_on_after(AGREE_S):
            await self._replication.flush(flush.peer)
        self._election.flushed(flush, trio.current_time())
        self._act()

    async def _keep_time(self) -> None:
        check_at = 0.0
        while True:
            self._election.wake(self._condition(), now := trio.current_time())
            self._act()
            if now >= check_at:
                check_at = now + CHECK_S
                self._check(now)
            await trio.sleep(TICK_S)

    def _condition(self) -> Condition:
        impairment = self._fitness.current.impaired.get(Service.GROUPS)
        if impairment is not None and impairment.refused:
            return Condition.REFUSING
        # Being cut off outlasts the return of a peer, which must not take the groups for that.
        is_fit = impairment is None or impairment.trouble == CUT_OFF
        return Condition.FIT if is_fit else Condition.IMPAIRED

    def _check(self, now: float) -> None:
        for upstream in self._upstreams.values():
            upstream.check_tokens(now)
        unequal = {key for key, x in self._groups.runners.items() if x.lacks_jobs or x.keeps_jobs}
        for key in unequal | self._unequal:
            self._attend(key)
        self._unequal, splits = unequal, {}
        for key, runner in self._groups.runners.items():
            serving = bool(runner.members) + self._replication.relays_serving(key)
            if serving > 1 or (runner.members and self._election.is_outnumbered):
                splits[key] = serving > 1
        self._split_since = {key: self._split_since.get(key, now) for key in splits}
        self.splits = {x: splits[x] for x, at in self._split_since.items() if at + SPLIT_S <= now}

    async def _send_activity(self) -> None:
        while True:
            await trio.sleep(ACTIVITY_S)
            for key in list(filter(self._election.followers, self._serving)):
                if (runner := self._groups.runners.get(key)) is not None:
                    self._pass_down(ActivityFrame(key, await in_thread(runner.overview.activity)))

    def _pass_down(self, frame: ActivityFrame) -> None:
        for_last_release = frame._replace(activity=replace(frame.activity, is_paused=False))
        for peer in self._election.followers(frame.key):
            if (pipe := self._downstreams.get(peer)) is not None:
                pipe.send(frame if pipe.has_leases else for_last_release)

    # The streams.

    def _pipe(self, stream: RelayStream) -> FramePipe:
        return FramePipe(stream, partial(self._host.silent_s, stream.peer))

    async def _talk(self, stream: RelayStream) -> Obstacle | None:
        upstream = self._upstreams[stream.peer] = Upstream(self._pipe(stream))
        try:
            with trio.CancelScope() as refused:
                await upstream.pipe.run(partial(self._receive, stream.peer, refused))
        finally:
            self._ended(stream.peer, None)  # at once, since its routes are of no use any more
            del self._upstreams[stream.peer]
            upstream.close()
        return Obstacle.REFUSED

    def _receive(self, peer: bytes, refused: trio.CancelScope, frame: MemberFrame) -> None:
        match frame:
            case JoinedFrame() | OutputFrame() | EndFrame():
                self._upstreams[peer].receive(frame)
            case RoutesFrame(routes):
                self._election.hear(peer, routes, trio.current_time())
                self._act()
            case ActivityFrame(key, activity):
                if (route := self._election.route(key)) and route.next_hop == peer:
                    self._activities[key] = activity
                    self._pass_down(frame)
            case RefusedFrame():
                refused.cancel()
            case _:
                raise FrameError("the frame is out of place", where="members of groups")

    def _ended(self, peer: bytes, obstacle: Obstacle | None) -> None:
        self._election.lose(peer, trio.current_time(), declines=obstacle is not None)
        self._act()

    async def _serve(self, faults: Faults, stream: RelayStream) -> None:
        if (outbound := self._outbound.get(stream.peer)) is None:
            await refuse(stream, frames.encode(RefusedFrame()))
            return
        outbound.retry()  # its gateway starts later than its connections
        with faults.contained("group"), self._inbound.serving(stream):
            pipe = self._downstreams[stream.peer] = self._pipe(stream)
            pipe.send(RoutesFrame(list(self._election.routes().items())))
            async with trio.open_nursery() as nursery:
                downstream = Downstream(pipe, self._groups, nursery, faults)
                try:
                    await pipe.run(downstream.receive)
                finally:
                    downstream.close()
                    if self._downstreams.get(stream.peer) is pipe:
                        del self._downstreams[stream.peer]
