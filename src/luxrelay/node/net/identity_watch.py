"""Detects two nodes with one identity, and peers with our address, and notifies both sides.

*Decides* what is a clash, but cannot know which side is right: no peer is disconnected or banned.

An *instance* is a running node. It is identified by its static Noise key, which it generates at its
start and signs with its identity in every handshake. So several connections or addresses of one
node are one instance, and a restart is a new one that never runs beside the old.

*Our identity*: a handshake with our identity and another key is a clash, seen at both ends.

*A peer's identity*: it is a clash if an instance answers a hello after another one was seen. Each
gets the other's address in a further hello, and probes it. Peers without hello are ignored, because
other libp2p implementations generate a key for each connection.

A *probe* is only a Noise handshake. Its targets are configured addresses that no connection
accounts for, addresses that others know for a connected peer, and reported ones.

*Bounds*: one round in `clash_interval_s`, with `clashes_max` probes. An address without a finding
is not probed for `clash_hold_s`, and not at all while the instance that answered there is the only
one.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

import trio
from libp2p.abc import INetConn

from luxrelay.errors import AddressError, RecordError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import TcpAddress, parse_address, parse_peer_address, peer_text
from luxrelay.node.net.book import AddressBook
from luxrelay.node.net.clashes import ClashKind, IdentityClash, RecentClashes
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.greeting import Greeter
from luxrelay.node.net.hello import Hello
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.libp2p.negotiation import Instance
from luxrelay.node.net.libp2p.swarm import instance_of
from luxrelay.node.net.records import CheckedRecord, check, nearness, plausible_from

REPORTED_MAX: Final = 2
"""Addresses that one host can make us probe in `clash_hold_s`: a copy's source and listener."""


class _Target(NamedTuple):
    """An address without peer id, and the peer that is expected there."""

    address: TcpAddress
    peer: PeerId


class IdentityWatch:
    """One node's search for clashes.

    Args:
        host: The host whose handshakes are watched.
        config: `peers`, `bootstrap`, `announce` and the ``clash…`` fields.
        greeter: Exchanges hellos with peers.
        book: The known addresses of peers.
        hellos: Returns the hellos of the connected peers of our network.

    """

    def __init__(
        self,
        host: RelayHost,
        config: NetConfig,
        greeter: Greeter,
        book: AddressBook,
        hellos: Callable[[], Mapping[PeerId, Hello]],
    ) -> None:
        self.clashes = RecentClashes(config, host.steady_ms)
        """What was found."""
        self._host = host
        self._config = config
        self._greeter = greeter
        self._book = book
        self._hellos = hellos
        self._configured = [_target(text) for text in (*config.peers, *config.bootstrap)]
        self._reported: dict[object, tuple[float, list[_Target]]] = {}
        """Maps the reporter's host to when its report expires, and the reported addresses."""
        self._probed: dict[_Target, tuple[float, Instance | None]] = {}
        self._newcomers: dict[PeerId, tuple[Instance, list[INetConn]]] = {}
        """An instance that was seen, and the connections with other ones at that time."""
        host.upgrader.secured.subscribe(self._secured)
        greeter.clash_reports.subscribe(self._take_report)

    async def run(self) -> None:
        """Probe and compare until cancelled."""
        start = self._host.faults.start
        while True:
            await trio.sleep(self._config.clash_interval_s)
            async with trio.open_nursery() as nursery:
                for target in self._due():
                    start(nursery, "identity", self._probe, target)
            newcomers, self._newcomers = self._newcomers, {}
            own = [parse_address(text) for text in self._host.own_addresses()]
            wires = [address.multiaddr().to_bytes() for address in own]
            async with trio.open_nursery() as nursery:
                for peer, hello in self._hellos().items():
                    if peer in newcomers or len(self._keys(peer)) > 1:
                        start(nursery, "identity", self._compare, peer, newcomers.get(peer))
                    if any(wire in hello.record for wire in wires):
                        start(nursery, "identity", self._compare_addresses, peer, own)

    def _secured(self, seen: Instance) -> None:
        """Check a finished handshake, whether or not it leads to a connection."""
        if seen.peer == self._host.peer_id:
            if seen.key != self._host.instance_key:
                self._note(ClashKind.OWN_IDENTITY, seen.peer, [seen.address])
            return
        others = [c for c in self._host.connections(seen.peer) if instance_of(c).key != seen.key]
        if others and len(self._newcomers) < self._config.clashes_max:
            self._newcomers[seen.peer] = seen, others

    def _take_report(self, peer: PeerId, texts: Sequence[str]) -> None:
        """Handle a peer's report of our identity elsewhere; probe the addresses it may name."""
        if peer not in self._hellos():
            return
        try:
            addresses = tuple(_bare(text) for text in texts)
        except AddressError:
            return
        if any(nearness(each.host) is None for each in addresses):
            return  # a name would put untrusted text into the log
        self._note(ClashKind.REPORTED_IDENTITY, peer, [each.text for each in addresses])
        host, until = self._host.remote_host(peer), trio.current_time() + self._config.clash_hold_s
        if host not in self._reported and len(self._reported) >= self._config.clashes_max:
            return
        # Keep a host's first addresses until they expire, so that it cannot make us scan others.
        _, targets = self._reported.setdefault(host, (until, []))
        allowed = plausible_from(CheckedRecord(peer, 0, addresses), host).addresses
        named = [*targets, *(_Target(each, self._host.peer_id) for each in allowed)]
        targets[:] = list(dict.fromkeys(named))[:REPORTED_MAX]

    def _due(self) -> list[_Target]:
        """Return the targets to probe in this round, those that have waited longest first."""
        hellos, now = self._hellos(), trio.current_time()
        targets = [*self._configured, *(t for _, some in self._reported.values() for t in some)]
        self._reported = {host: each for host, each in self._reported.items() if each[0] > now}
        for peer, hello in hellos.items():
            known = map(_target, self._book.addresses(peer))
            targets += (t for t in known if t.address.multiaddr().to_bytes() not in hello.record)
        self._probed = {target: self._probed.get(target, (now, None)) for target in targets}
        due = [
            target
            for target, (at, found) in self._probed.items()
            if at <= now
            and (target.peer in hellos or not self._host.is_connected(target.peer))
            and not self._accounted_for(target, found)
        ]
        return sorted(due, key=lambda target: self._probed[target][0])[: self._config.clashes_max]

    def _accounted_for(self, target: _Target, found: Instance | None) -> bool:
        """Whether the only instance of a peer that we know is the one at an address."""
        if target.peer == self._host.peer_id:
            return found is not None and found.key == self._host.instance_key
        here = [instance_of(conn) for conn in self._host.connections(target.peer)]
        if any(each.address == target.address.text for each in here):
            return True
        if found is None or found.peer != target.peer:
            return False
        return all(each.key == found.key for each in here)

    async def _probe(self, target: _Target) -> None:
        found = await self._host.who_answers(target.address)
        ourselves = found is not None and found.key == self._host.instance_key
        if ourselves and target.peer != self._host.peer_id and target in self._configured:
            self._note(ClashKind.OWN_ADDRESS, target.peer, [target.address.text])
        elif found is None or ourselves or found.peer not in (target.peer, self._host.peer_id):
            self._probed[target] = trio.current_time() + self._config.clash_hold_s, found
            return
        self._probed[target] = trio.current_time(), found

    async def _compare(
        self, peer: PeerId, newcomer: tuple[Instance, list[INetConn]] | None
    ) -> None:
        """Record instances of a peer that run at the same time, and report each to the others."""
        running: dict[bytes, str] = {}
        answering: list[INetConn] = []
        for conn in self._host.connections(peer):
            if (hello := await self._greeter.ask_over(peer, conn)) is not None:
                instance = instance_of(conn)
                listens = (a.text for a in _addresses(peer, hello) if a.host == instance.host)
                running[instance.key] = next(listens, instance.address)
                answering.append(conn)
        if newcomer is not None and any(conn in answering for conn in newcomer[1]):
            running.setdefault(newcomer[0].key, newcomer[0].address)
        if len(running) > 1:
            self._note(ClashKind.PEER_IDENTITY, peer, sorted(running.values()))
            for conn in answering:
                others = [at for key, at in running.items() if key != instance_of(conn).key]
                await self._greeter.ask_over(peer, conn, others)

    async def _compare_addresses(self, peer: PeerId, own: Sequence[TcpAddress]) -> None:
        """Record the addresses that the peer still claims and that are ours.

        Two machines may both listen at one private address, so that counts only when announced.
        """
        hello = await self._greeter.ask_over(peer, None)
        if hello is None:
            return
        announced = hello.announces or self._config.announce
        ours = {(each.host, each.port) for each in own if announced or not nearness(each.host)}
        shared = [each.text for each in _addresses(peer, hello) if (each.host, each.port) in ours]
        if shared:
            self._note(ClashKind.SHARED_ADDRESS, peer, shared)

    def _keys(self, peer: PeerId) -> set[bytes]:
        return {instance_of(conn).key for conn in self._host.connections(peer)}

    def _note(self, kind: ClashKind, peer: PeerId, addresses: Sequence[str]) -> None:
        self.clashes.note(IdentityClash(kind, peer_text(peer), tuple(addresses)))


def _bare(text: str) -> TcpAddress:
    return parse_address(text.partition("/p2p/")[0])


def _target(text: str) -> _Target:
    return _Target(_bare(text), parse_peer_address(text)[1])


def _addresses(peer: PeerId, hello: Hello) -> tuple[TcpAddress, ...]:
    """Return the addresses in a peer's signed record; none without a valid record."""
    with suppress(RecordError):
        return check(hello.record, peer).addresses
    return ()
