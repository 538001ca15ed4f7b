"""`RosterVersions`: puts the newest version of the roster in force, and spreads it.

A version comes from the configured file or from a peer; the steward's signature alone makes it
count. A relay keeps one stream to each relay of its cluster and each partner, and sends its version
when the stream opens and whenever it has a newer one. So each also learns what the others have.

Source: docs/development/peer-formats.md.
"""

import json
import logging
import math
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from luxrelay.base.parsing.text import parse_json
from luxrelay.errors import ConfigError
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.consortium.branches import BRANCHES_MAX, SEPARATOR, RosterBranches
from luxrelay.node.cluster.consortium.files import RosterFiles
from luxrelay.node.cluster.consortium.peers import PeerRosters, RosterStatement
from luxrelay.node.cluster.consortium.roster import BYTES_MAX, Roster, peer_of
from luxrelay.node.core.log import field_log
from luxrelay.node.core.membership import Firm, PeerMembership, TopicLimits
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.net.addresses import peer_id_from_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import (
    BROKEN,
    PAUSE_S,
    InboundStreams,
    Obstacle,
    OutboundStream,
)
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

log = field_log(logging.getLogger("luxrelay._cluster.consortium.versions"))

BRANCHES: Final = "/lux/relay/roster/1.1.0"
"""A frame has the limits that its sender confirms, and every branch."""
LOOK_S: Final = 1.0
"""The pause between two looks at the configured file, and between two frames that a peer may
send."""
HANDOVER_S: Final = 1.0
"""The longest that a new version waits to be saved, and to be sent to the relays it removes."""
LEAVING_S: Final = 5.0
"""How long a relay that a version removes tries to pass that version on."""
DRAIN_S: Final = 5.0
"""How long a version waits if it restricts a topic that is in use. Meanwhile it reaches the other
relays, they all refuse the topic's publishers, and the acknowledged messages cross."""
_SKEW_S: Final = 2.0
"""How much longer the publishers are refused. Another relay of the cluster ends its drain a moment
later, and would report a message that was accepted in between as not delivered to the partner."""
_SEND_S: Final = 60.0
_RECEIVED: Final = b"ok"


def put_in_force(roster: RosterBranches, membership: PeerMembership) -> None:
    """Tell the membership what a version says."""
    membership.update(_firms(roster), roster.share, roster.newest.steward, roster.limits)


def _firms(roster: RosterBranches) -> list[Firm]:
    return [
        Firm(name, addresses, frozenset(peer_id_from_text(peer_of(x)) for x in addresses))
        for name, addresses in roster.members.items()
    ]


class RosterVersions:
    """Puts the newest version of the consortium's roster in force, and spreads it.

    It runs on the loop; any thread may read the public attributes, which are replaced whole.

    ``recent_topics`` returns the names of the topics that have got a message within `DRAIN_S`.
    """

    def __init__(
        self,
        host: RelayHost,
        membership: PeerMembership,
        files: RosterFiles,
        recent_topics: Callable[[], Iterable[str]],
    ) -> None:
        self._host, self._membership, self._files = host, membership, files
        self._recent_topics = recent_topics
        self.current = self._seen = files.at_start
        """The roster in force."""
        self._announced = self.current
        """The version that peers are sent; during a drain it is not in force yet."""
        self.file_fault: ConfigError | None = None
        """Why the configured file does not count now, or the newest version is not saved."""
        self._offered, self._inbound = LoopWakeup(), InboundStreams()
        self.peers = PeerRosters(host, membership, self._inbound)
        host.handle(BRANCHES, self._take, partners=True)

    async def run(self) -> None:
        """Learn, apply and send versions until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_file)
            senders: dict[bytes, trio.CancelScope] = {}
            while True:
                peers = self.peers.peers()
                for peer in senders.keys() - peers:
                    senders.pop(peer).cancel()
                for peer in peers - senders.keys():
                    senders[peer] = trio.CancelScope()
                    nursery.start_soon(self._keep_sending, PeerId(peer), senders[peer])
                while self._seen is self.current:
                    await self._offered.wait(math.inf)
                await self._apply(self._seen)

    def _offer(self, *versions: Roster) -> None:
        if (joined := self._seen.joined(versions)) is not self._seen:
            self._seen = joined
            self._offered.tell()

    async def _apply(self, roster: RosterBranches) -> None:
        known, staying = self._membership, set(map(peer_id_from_text, roster.relays))
        if self.current.relays.keys() <= roster.relays.keys():  # a removal waits for nothing
            await self._drain(roster)
        if leaves := bool(known.partners) and self._host.peer_id not in staying:
            # It may be the only relay with this version, so it first tells the others.
            self.peers.leaving = True
            staying.clear()
        # Neither a stalled disk nor the removed relay may put off a removal.
        with trio.move_on_after(LEAVING_S if leaves else HANDOVER_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._save, roster)
                for peer in known.partners.keys() - staying:
                    nursery.start_soon(self._hand_over, PeerId(peer), roster)
        put_in_force(roster, known)
        self.current = self._announced = roster
        self.peers.leaving = False
        self.peers.refresh()
        version, members = roster.newest.version, ",".join(roster.members)
        log(logging.INFO, "a new roster is in force", version=version, members=members)
        if known.draining is not None:
            await trio.sleep(_SKEW_S)
            known.draining = None

    async def _drain(self, roster: RosterBranches) -> None:
        """Let the messages under way cross, if a version stops sharing a topic that is in use."""
        known = self._membership
        if (roster.share, roster.limits) == (self.current.share, self.current.limits):
            return
        later = known.preview(_firms(roster), roster.share, roster.limits)
        if any(known.stops_sharing(later, each) for each in self._recent_topics()):
            earlier = known.preview(known.members, known.shared, known.limits)
            known.draining, self._announced = (earlier, later), roster
            self.peers.refresh()
            with trio.move_on_after(DRAIN_S):
                await self._save(roster)
                await trio.sleep_forever()

    async def _save(self, roster: RosterBranches) -> None:
        with suppress(OSError):  # `_watch_file` tries again, and reports it
            await abandoned_on_cancel(partial(self._files.save, roster))

    async def _watch_file(self) -> None:
        accepted = None
        while True:
            fault = None
            try:
                found = await abandoned_on_cancel(self._read)
                self._offer(roster := found.newest, *found.others)
                # A file that stays as it is falls behind in the normal course of things.
                if accepted not in {None, roster.rank}:
                    self._require_taken(roster)
                accepted = roster.rank
            except ConfigError as error:
                fault = error
            try:
                await abandoned_on_cancel(partial(self._files.save, self._seen))
            except OSError as error:
                what = f"the newest roster is not saved: {error.strerror}"
                fault = ConfigError(what, hint="check the data folder's disk")
            self.file_fault = fault
            if self.peers.lacking:  # such a relay may have come or gone
                self.peers.refresh()
            await trio.sleep(LOOK_S)

    def _read(self) -> RosterBranches:
        roster = (found := self._files.read()).newest
        if not roster.is_version_of(self.current.newest):
            raise ConfigError(
                f"the file is now of {roster.name}, steward {roster.steward_address}, and ignored",
                where=str(self._files.configured),
                hint="to change the steward, restart the relay; otherwise put the old file back",
            )
        return found

    def _require_taken(self, roster: Roster) -> None:
        if all(each.rank != roster.rank for each in self._seen.versions):
            raise ConfigError(
                f"version {roster.version} of the roster is not taken, because version "
                f"{self._seen.newest.version} is in force",
                where=str(self._files.configured),
                hint="`luxrelay consortium fetch` writes that one; sign any change on it",
            )

    async def _keep_sending(self, peer: PeerId, scope: trio.CancelScope) -> None:
        def ended(obstacle: Obstacle | None) -> None:
            if obstacle is Obstacle.UNSUPPORTED:
                self.peers.note(peer, RosterStatement(None))

        with scope:
            await OutboundStream(self._host, peer, [BRANCHES], self._send, ended=ended).keep()

    async def _send(self, stream: RelayStream) -> None:
        async def read_answers() -> None:
            while True:  # raises when the stream ends: the peer may return with an older version
                await read_frame(stream, len(_RECEIVED))
                await trio.sleep(LOOK_S / 2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_answers)
            sent = None
            while True:
                changed, state = (
                    self.peers.changed,
                    (self._announced, self.peers.confirmed_to(stream.peer)),
                )
                if state != sent:
                    with trio.fail_after(_SEND_S):
                        await stream.send_all(_frame(*state))
                sent = state
                await changed.wait()

    async def _hand_over(self, peer: PeerId, roster: RosterBranches) -> None:
        """Send the version that ends a partnership, while the two still admit each other."""
        while self._host.is_connected(peer):
            with suppress(*BROKEN):
                stream = await self._host.open_stream(peer, BRANCHES)
                try:
                    await stream.send_all(_frame(roster, {}))
                    await read_frame(stream, len(_RECEIVED))
                    return
                finally:
                    await stream.reset()
            await trio.sleep(PAUSE_S)

    async def _take(self, stream: RelayStream) -> None:
        with self._inbound.serving(stream):
            while True:
                frame = await read_frame(stream, BRANCHES_MAX * BYTES_MAX)
                try:
                    statement = self._statement(frame)
                except ValueError:
                    statement = self._foreign(stream, frame)
                self.peers.note(stream.peer, statement)
                with trio.fail_after(_SEND_S):
                    await stream.send_all(encode_frame(_RECEIVED))
                await trio.sleep(LOOK_S)

    def _statement(self, frame: bytes) -> RosterStatement:
        """Offer a peer's versions; raises `ValueError` if they do not count."""
        parts = frame.split(SEPARATOR, BRANCHES_MAX)
        if max(map(len, parts)) > BYTES_MAX:
            raise ValueError("too large")
        limits = _limits_of(parts.pop(0))
        newest, *others = map(self._received, parts)
        self._offer(newest, *others)
        return RosterStatement(newest.version, limits)

    def _foreign(self, stream: RelayStream, frame: bytes) -> RosterStatement:
        """A cluster stays linked through a change of the steward, if the limits are repeated."""
        if stream.peer in self._membership.cluster:
            with suppress(ValueError):
                return RosterStatement(0, _limits_of(frame.partition(SEPARATOR)[0]))
        return RosterStatement(0)

    def _received(self, data: bytes) -> Roster:
        known = (each for each in self._seen.versions if each.encoded == data)
        roster = next(known, None) or Roster.decode(data, "a peer")
        if not roster.is_version_of(self.current.newest):
            raise ValueError("of another steward")
        return roster


def _frame(roster: RosterBranches, confirmed: TopicLimits) -> bytes:
    limits = json.dumps({pattern: sorted(to) for pattern, to in confirmed.items()})
    return encode_frame(limits.encode() + SEPARATOR + roster.encoded)


def _limits_of(data: bytes) -> TopicLimits:
    try:
        return {pattern: frozenset(to) for pattern, to in parse_json(data).items()}
    except (AttributeError, TypeError) as error:
        raise ValueError("no limits") from error
