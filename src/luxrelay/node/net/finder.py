"""Finding peers by a Kademlia distributed hash table; off by default.

*Decides* which records are kept and served, and when a lookup begins. The connector decides which
of the peers found are dialled permanently.

*Lookups* use py-libp2p's code (`libp2p.kad_dht.peer_routing`) on a restricted host (`_LookupHost`).
That host substitutes our protocol for ``/ipfs/kad/1.0.0``, which the library does not let us
choose; gives it a temporary peer store, because the library writes whatever it receives into it;
and limits its dials by our rules.

*The server* is our own, because the library's stores what any peer sends: 50,000 values of a MiB
each, and providers without a limit. Ours answers FIND_NODE with the closest peers that have sent us
a hello and are reachable at their signed addresses; any other request ends the stream. So it stores
no values or providers, and there is no rendezvous by namespace.

*Results* are trusted only as far as they are signed: peers without their own signed record are
ignored.

*Bounds*: the ``dht_…`` fields of `NetConfig`; a lookup takes at most `LOOKUP_S`.

Source: LP-6420 §1.2; decisions G21; requirement 20-04.
"""

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, cast

import trio
from libp2p.custom_types import TProtocol
from libp2p.host.exceptions import StreamFailure
from libp2p.peer.id import ID
from libp2p.peer.peerstore import PeerStore
from multiaddr import Multiaddr

from luxrelay.bus.rules.limits import LimitConfig, Rate, RateLimiter
from luxrelay.errors import AddressError, FrameError, NetError, RecordError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.book import Source
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.records import CheckedRecord, check, nearness, plausible_from
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.net.stats import FinderCounters
from luxrelay.node.net.streams import FrameDecoder, RelayStream, encode_frame

if TYPE_CHECKING:
    from random import Random

    from libp2p.abc import INetStream

    from luxrelay.node.net.connector import Connector


ANSWER_MAX: Final = 20
"""Peers in one answer: Kademlia's k."""
REQUEST_MAX: Final = 8 * 1024
"""The largest request in bytes, which includes a signed record."""
LOOKUP_S: Final = 30.0
"""Seconds after which a lookup is over, whatever it has found."""
LEARNED_MAX: Final = 64
"""Peers taken from one lookup."""
_KEY_MAX: Final = 128
_QUESTIONS_MAX: Final = 8


def distance_key(name: bytes) -> int:
    """Return the position of a peer id or another key in Kademlia's space: its SHA-256."""
    return int.from_bytes(hashlib.sha256(name).digest())


class PeerFinder:
    """One node's part in the hash table.

    Args:
        host: The host whose peers are used.
        config: The ``dht_…`` fields, `network`, `hello_timeout_s`.
        rng: Chooses the keys and times of lookups.
        connector: Gets each signed record that a lookup finds; says how many more peers are wanted,
            and which addresses are refused.

    """

    def __init__(
        self,
        host: RelayHost,
        config: NetConfig,
        *,
        rng: Random,
        connector: Connector,
    ) -> None:
        self.counters = FinderCounters()
        self.protocol = f"/lux/{config.network}/kad/1.0.0"
        self._host = host
        self._config = config
        self._rng = rng
        self._connector = connector
        self._known: OrderedDict[PeerId, tuple[int, bytes]] = OrderedDict()
        if config.dht:
            import_module("libp2p.kad_dht")  # takes seconds, so not while messages wait
        rate = Rate(config.dht_requests_per_s)
        self._limits = RateLimiter(LimitConfig(peer=rate, keys_max=config.dht_peers_max))

    def __len__(self) -> int:
        return len(self._known)

    def know(self, peer: PeerId, record: bytes) -> None:
        """Add a greeted peer that is reachable at its signed addresses to the table."""
        if self._config.dht and peer != self._host.peer_id:
            self._known.pop(peer, None)
            self._known[peer] = distance_key(peer), record
            if len(self._known) > self._config.dht_peers_max:
                del self._known[next(iter(self._known))]

    def closest(self, key: bytes, without: PeerId) -> list[PeerId]:
        """Return up to `ANSWER_MAX` known peers next to a key, the nearest first."""
        place = distance_key(key)
        near = sorted(self._known, key=lambda peer: self._known[peer][0] ^ place)
        return [peer for peer in near[: ANSWER_MAX + 1] if peer != without][:ANSWER_MAX]

    async def run(self, *, task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED) -> None:
        """While more peers are wanted, look up our own id and a random key in turn."""
        task_status.started(None)
        own = True
        while True:
            await trio.sleep(self._config.dht_interval_s * (0.75 + self._rng.random() / 2))
            if self._connector.wanted() > 0 and self._host.connected():
                await self.look_up(self._host.peer_id if own else self._rng.randbytes(32))
                own = not own

    async def look_up(self, key: bytes) -> int:
        """Look up the peers closest to a key; return how many signed records were found."""
        from libp2p.kad_dht.peer_routing import PeerRouting  # noqa: PLC0415 - slow, rarely needed
        from libp2p.kad_dht.routing_table import RoutingTable  # noqa: PLC0415

        # The library does not say which peer named a result, so assume the nearest one did.
        hosts = [self._host.remote_host(peer) for peer in self._host.connected()]
        near = max(hosts, key=lambda each: nearness(each) or 0, default="")
        host = _LookupHost(self._host, self._config, self.protocol, self._connector.refuses, near)
        seeds = {*self.closest(key, self._host.peer_id), *self._host.connected()}
        for peer in seeds & self._known.keys():
            host.store.take(self._known[peer][1])
        library_host = cast("Any", host)
        table = RoutingTable(host.get_id(), library_host)
        for peer in seeds:
            addresses = host.store.addresses(ID(peer))
            if addresses:
                await table.add_peer(ID(peer), skip_server_mode_check=True)
        routing = PeerRouting(library_host, table)
        with trio.move_on_after(LOOKUP_S):
            await routing.find_closest_peers_network(key, ANSWER_MAX)
        self.counters.lookups += 1
        self.counters.dialled += host.dialled
        found = [record for record in host.store.records() if record.peer not in seeds]
        for record in found[:LEARNED_MAX]:
            self._connector.learn(record, Source.EXCHANGE, host=near)
        self.counters.found += len(found[:LEARNED_MAX])
        return len(found[:LEARNED_MAX])

    async def serve(self, stream: RelayStream) -> None:
        """Answer a peer's requests until it ends the stream, breaks a rule or times out."""
        decoder = FrameDecoder(REQUEST_MAX)
        timeout_s = self._config.hello_timeout_s
        try:
            while True:
                questions: list[bytes] = []
                with trio.fail_after(timeout_s):
                    while not questions:
                        data = await stream.receive_some(REQUEST_MAX)
                        if not data:
                            return
                        decoder.feed(data)
                        questions = decoder.take(_QUESTIONS_MAX)
                for question in questions:
                    answer = self._answer(question, stream.peer)
                    if not answer:
                        self.counters.refused += 1
                        return
                    with trio.fail_after(timeout_s):
                        await stream.send_all(encode_frame(answer))
                    self.counters.answered += 1
        except trio.TooSlowError, trio.BrokenResourceError:
            return
        except FrameError:
            self.counters.refused += 1

    def _answer(self, question: bytes, asker: PeerId) -> bytes:
        """Return the answer to a request; empty if it is refused."""
        from google.protobuf.message import DecodeError  # noqa: PLC0415 - only with the table
        from libp2p.kad_dht.pb.kademlia_pb2 import Message  # noqa: PLC0415

        try:
            request = Message.FromString(question)
        except DecodeError:
            return b""
        fits = request.type == Message.MessageType.FIND_NODE and 0 < len(request.key) <= _KEY_MAX
        if not fits or not self._limits.admit_peer(asker, 0, trio.current_time()):
            return b""
        answer = Message(type=Message.MessageType.FIND_NODE)
        for peer in self.closest(request.key, asker):
            answer.closerPeers.add(id=bytes(peer), signedRecord=self._known[peer][1])
        return bytes(answer.SerializeToString())


class _LookupStore(PeerStore):
    """The peer store of one lookup: only signed records, of at most ``peers_max`` peers."""

    def __init__(self, peers_max: int) -> None:
        super().__init__()
        self._peers_max = peers_max

    def take(self, record: bytes) -> None:
        """Add the record of a known peer."""
        from libp2p.peer.envelope import consume_envelope  # noqa: PLC0415
        from libp2p.peer.peer_record import PEER_RECORD_ENVELOPE_DOMAIN  # noqa: PLC0415

        envelope, _ = consume_envelope(record, PEER_RECORD_ENVELOPE_DOMAIN)
        self.consume_peer_record(envelope, round(LOOKUP_S * 2))

    def consume_peer_record(self, envelope: Any, ttl: int) -> bool:
        """Store a signed record; return False for a new peer above the limit."""
        peer = envelope.record().peer_id
        if peer not in self.peer_record_map and len(self.peer_record_map) >= self._peers_max:
            return False
        return super().consume_peer_record(envelope, ttl)

    def add_addrs(self, peer_id: ID, addrs: Sequence[Multiaddr], ttl: int = 0) -> None:
        """Accept addresses only for peers with a signed record."""
        if peer_id in self.peer_record_map:
            super().add_addrs(peer_id, addrs, ttl)

    def addresses(self, peer: ID) -> list[str]:
        """Return the addresses in a peer's own record."""
        return [
            f"{address.text}/p2p/{peer_text(record.peer)}"
            for record in self.records(peer)
            for address in record.addresses
        ]

    def records(self, peer: ID | None = None) -> Iterator[CheckedRecord]:
        """Yield the valid records that have an address to dial, of one peer or of all."""
        states = self.peer_record_map
        chosen = list(states.values()) if peer is None else [states[peer]] if peer in states else []
        for state in chosen:
            try:
                record = check(bytes(state.envelope.marshal_envelope()))
            except RecordError:
                continue
            if record.addresses:
                yield record


class _LookupHost:
    """The part of a library host that a lookup uses."""

    def __init__(
        self,
        host: RelayHost,
        config: NetConfig,
        protocol: str,
        refuses: Callable[[str], str],
        near: str,
    ) -> None:
        self.store = _LookupStore(config.dht_peers_max)
        self.dialled = 0
        self._host = host
        self._dials_max = config.dht_dials_max
        self._protocol = protocol
        self._refuses = refuses
        self._near = near

    def get_id(self) -> ID:
        """Our peer id."""
        return ID(self._host.peer_id)

    def get_private_key(self) -> Any:
        """Our key, with which the library signs a record for each request."""
        return self._host.keys.private_key

    def get_addrs(self) -> list[Multiaddr]:
        """No addresses for that record: peers learn them from our hello."""
        return []

    def get_peerstore(self) -> PeerStore:
        """The peer store of this lookup."""
        return self.store

    def get_connected_peers(self) -> list[ID]:
        """The peers that can be asked without a dial."""
        return [ID(peer) for peer in self._host.connected()]

    async def new_stream(self, peer_id: ID, protocols: Sequence[TProtocol]) -> INetStream:
        """Open a stream of our protocol, whichever the library names; dial within the limit.

        Raises:
            StreamFailure: No stream can be opened.

        """
        del protocols
        peer = PeerId(peer_id.to_bytes())
        try:
            if not self._host.is_connected(peer):
                await self._dial(peer_id)
            return (await self._host.open_stream(peer, self.protocol)).raw
        except NetError as error:
            raise StreamFailure(str(error)) from error

    @property
    def protocol(self) -> str:
        """The protocol name of our hash table."""
        return self._protocol

    async def _dial(self, peer_id: ID) -> None:
        for record in self.store.records(peer_id):
            for address in plausible_from(record, self._near).addresses:
                if self.dialled >= self._dials_max:
                    raise NetError("This lookup has dialled enough", where=str(peer_id))
                if self._refuses(address.host):
                    continue
                self.dialled += 1
                try:
                    await self._host.dial(
                        f"{address.text}/p2p/{peer_text(record.peer)}", chosen=False
                    )
                except NetError, AddressError:
                    continue
                return
        raise NetError("The peer cannot be reached", where=str(peer_id))
