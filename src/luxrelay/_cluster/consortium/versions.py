"""`RosterVersions`: puts the newest version of the roster in force, and spreads it.

A version comes from the configured file or from a peer; the steward's signature alone makes it
count. A relay keeps one stream to each relay of its cluster and each partner, and sends its version
when the stream opens and whenever it has a newer one. So each also learns what the others have.

Source: docs/reference/wire-formats.md.
"""

from __future__ import annotations

import logging
import math
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from luxrelay._cluster.consortium.files import RosterFiles
from luxrelay._cluster.consortium.roster import BYTES_MAX, Roster, peer_of
from luxrelay._relay.log import field_log
from luxrelay._relay.membership import Firm, PeerMembership
from luxrelay._relay.rounds import abandoned_on_cancel
from luxrelay._relay.wakeup import LoopWakeup
from luxrelay.errors import ConfigError
from luxrelay.gossip import PeerId
from luxrelay.net import RelayHost
from luxrelay.net.addresses import peer_id_from_text
from luxrelay.net.peer_streams import BROKEN, InboundStreams, OutboundStream
from luxrelay.net.streams import RelayStream, encode_frame, read_frame

log = field_log(logging.getLogger(__name__))

ROSTER: Final = "/lux/relay/roster/1.0.0"
LOOK_S: Final = 1.0
"""Between two looks at the configured file, and between two frames that a peer may send."""
HANDOVER_S: Final = 1.0
"""The longest that a new version waits to be saved, and to be sent to the relays it removes."""
_SEND_S: Final = 60.0
_RECEIVED: Final = b"ok"


def put_in_force(roster: Roster, membership: PeerMembership) -> None:
    """Tell the membership what a version says."""
    members = [
        Firm(name, addresses, frozenset(peer_id_from_text(peer_of(x)) for x in addresses))
        for name, addresses in roster.members.items()
    ]
    membership.update(members, roster.share, roster.steward)


class RosterVersions:
    """Runs on the loop; any thread may read the public attributes, which are replaced whole."""

    def __init__(self, host: RelayHost, membership: PeerMembership, files: RosterFiles) -> None:
        self._host, self._membership, self._files = host, membership, files
        self.current = self._newest = files.at_start
        """The version in force."""
        self.of_peers: dict[bytes, int] = {}
        """The version that each peer has sent last; 0 for a roster that does not count."""
        self.signed_twice = 0
        """The last number of which this relay has seen two different versions."""
        self.file_fault: ConfigError | None = None
        """Why the configured file does not count now, or the newest version is not saved."""
        self._offered, self._replaced = LoopWakeup(), trio.Event()
        self._inbound = InboundStreams()
        host.handle(ROSTER, self._take, partners=True)

    async def run(self) -> None:
        """Learn, apply and send versions until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._watch_file)
            senders: dict[bytes, trio.CancelScope] = {}
            while True:
                peers = self._peers()
                for peer in senders.keys() - peers:
                    senders.pop(peer).cancel()
                for peer in peers - senders.keys():
                    senders[peer] = trio.CancelScope()
                    nursery.start_soon(self._keep_sending, PeerId(peer), senders[peer])
                while self._newest is self.current:
                    await self._offered.wait(math.inf)
                await self._apply(self._newest)

    def _peers(self) -> set[bytes]:
        return {*self._membership.cluster, *self._membership.partners} - {self._host.peer_id}

    def _offer(self, roster: Roster) -> None:
        newest = self._newest
        if roster.version == newest.version and roster.rank != newest.rank:
            self.signed_twice = roster.version
        if roster.rank > newest.rank:
            self._newest = roster
            self._offered.tell()

    async def _apply(self, roster: Roster) -> None:
        staying = set(map(peer_id_from_text, roster.relays))
        # Neither a stalled disk nor the removed relay may put off a removal.
        with trio.move_on_after(HANDOVER_S):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._save, roster)
                for peer in self._membership.partners.keys() - staying:
                    nursery.start_soon(self._tell_removed, PeerId(peer), roster)
        put_in_force(roster, self._membership)
        self.current, peers = roster, self._peers()
        self.of_peers = {peer: x for peer, x in self.of_peers.items() if peer in peers}
        self._replaced.set()
        self._replaced = trio.Event()
        members = ",".join(roster.members)
        log(logging.INFO, "a new roster is in force", version=roster.version, members=members)

    async def _save(self, roster: Roster) -> None:
        with suppress(OSError):  # `_watch_file` tries again, and reports it
            await abandoned_on_cancel(partial(self._files.save, roster))

    async def _watch_file(self) -> None:
        while True:
            fault = None
            try:
                self._offer(await abandoned_on_cancel(self._read))
            except ConfigError as error:
                fault = error
            try:
                await abandoned_on_cancel(partial(self._files.save, self._newest))
            except OSError as error:
                what = f"the newest roster is not saved: {error.strerror}"
                fault = ConfigError(what, hint="check the data folder's disk")
            self.file_fault = fault
            await trio.sleep(LOOK_S)

    def _read(self) -> Roster:
        roster = self._files.read()
        if not roster.is_version_of(self.current):
            raise ConfigError(
                f"the file is now of {roster.name}, steward {roster.steward_address}, and ignored",
                where=str(self._files.configured),
                hint="to change the steward, restart the relay; otherwise put the old file back",
            )
        return roster

    async def _keep_sending(self, peer: PeerId, scope: trio.CancelScope) -> None:
        with scope:
            await OutboundStream(self._host, peer, [ROSTER], self._send).keep()

    async def _send(self, stream: RelayStream) -> None:
        async def read_answers() -> None:
            while True:  # raises when the stream ends: the peer may return with an older version
                await read_frame(stream, len(_RECEIVED))
                await trio.sleep(LOOK_S / 2)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(read_answers)
            while True:
                replaced = self._replaced
                with trio.fail_after(_SEND_S):
                    await stream.send_all(encode_frame(self.current.encoded))
                await replaced.wait()

    async def _tell_removed(self, peer: PeerId, roster: Roster) -> None:
        """Send the version while the relay is still admitted, so that it can say why it is not."""
        if self._host.is_connected(peer):
            with suppress(*BROKEN):
                stream = await self._host.open_stream(peer, ROSTER)
                try:
                    await stream.send_all(encode_frame(roster.encoded))
                    await read_frame(stream, len(_RECEIVED))
                finally:
                    await stream.reset()

    async def _take(self, stream: RelayStream) -> None:
        with self._inbound.serving(stream):
            while True:
                version = self._received(await read_frame(stream, BYTES_MAX))
                if stream.peer in self._peers():
                    self.of_peers = self.of_peers | {stream.peer: version}
                with trio.fail_after(_SEND_S):
                    await stream.send_all(encode_frame(_RECEIVED))
                await trio.sleep(LOOK_S)

    def _received(self, frame: bytes) -> int:
        """Offer a peer's roster; return its version, or 0 if it does not count."""
        if frame == self.current.encoded:
            return self.current.version
        try:
            roster = Roster.decode(frame, "a peer")
        except ConfigError:
            return 0
        if not roster.is_version_of(self.current):
            return 0
        self._offer(roster)
        return roster.version
