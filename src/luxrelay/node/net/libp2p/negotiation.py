"""Protocol negotiation (multistream-select) for connections and streams, with bounded lines.

The library reads a line of multistream-select by the length the peer announces, up to 2^64 bytes,
on the raw port before any authentication. Here a line has at most `LINE_MAX` bytes. And where
`new_host()` offers SECIO and plaintext beside Noise, and Mplex beside Yamux, there is exactly one
choice of each.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, NamedTuple, Protocol

from libp2p.abc import IMultiselectCommunicator, IMuxedConn, IRawConnection, ISecureConn
from libp2p.custom_types import TProtocol
from libp2p.exceptions import BaseLibp2pError
from libp2p.peer.id import ID
from libp2p.protocol_muxer.exceptions import (
    MultiselectClientError,
    MultiselectCommunicatorError,
    MultiselectError,
)
from libp2p.protocol_muxer.multiselect import MULTISELECT_PROTOCOL_ID, Multiselect
from libp2p.protocol_muxer.multiselect_client import MultiselectClient
from libp2p.security.noise.exceptions import PeerIDMismatchesPubkey
from libp2p.security.noise.transport import PROTOCOL_ID as NOISE
from libp2p.security.noise.transport import Transport as NoiseTransport
from libp2p.stream_muxer.yamux.yamux import PROTOCOL_ID as YAMUX
from libp2p.transport.exceptions import MuxerUpgradeFailure, SecurityUpgradeFailure
from libp2p.transport.upgrader import TransportUpgrader

from luxrelay.base.observers import Observers
from luxrelay.base.parsing.wire import varint
from luxrelay.gossip import PeerId

LINE_MAX: Final = 1024
"""Bytes of one multistream-select line, the newline included."""


LINES_MAX: Final = 64
"""Most lines from one side in one negotiation, where no `NetConfig` sets the limit."""


_NOT_SPOKEN: Final = "na"


class UnsupportedProtocolError(MultiselectClientError):
    """The peer explicitly declined all protocols; a timeout or a truncated line is not this."""


class OtherIdentityError(SecurityUpgradeFailure):
    """The handshake has shown another peer id than the one that was dialled."""


class Duplex(Protocol):
    """The byte stream of a negotiation: a raw connection, a secure one, or a stream."""

    async def read(self, n: int | None = None) -> bytes:
        """Return up to ``n`` bytes, or none at the end."""
        ...

    async def write(self, data: bytes) -> None:
        """Write all of ``data``."""
        ...


class LineCommunicator(IMultiselectCommunicator):
    """Reads and writes multistream-select lines and never more than a line, nor without end."""

    def __init__(self, duplex: Duplex, lines_max: int = LINES_MAX) -> None:
        self._duplex = duplex
        self._lines_max = self._lines_left = lines_max
        self._ahead: list[str] = []
        self.declined = False
        """Whether the peer's last line declined the proposed protocol."""

    async def write(self, msg_str: str) -> None:
        """The line is on its way.

        Raises:
            MultiselectCommunicatorError: It is not.

        """
        if self._ahead and self._ahead[0] == msg_str:
            del self._ahead[0]
        else:
            await self._send(_line(msg_str))

    async def propose(self, protocol: str, data: bytes) -> None:
        """Send both lines of a proposal and the protocol's first bytes in one write."""
        self._ahead = [MULTISELECT_PROTOCOL_ID, protocol]
        await self._send(b"".join(map(_line, self._ahead)) + data)

    async def _send(self, data: bytes) -> None:
        try:
            await self._duplex.write(data)
        except BaseLibp2pError as error:
            raise MultiselectCommunicatorError("the line cannot be sent") from error

    async def read(self) -> str:
        """The peer's next line without its newline.

        Raises:
            MultiselectCommunicatorError: The peer sent no line, too long a one, or too many.

        """
        self._lines_left -= 1
        if self._lines_left < 0:
            raise MultiselectCommunicatorError(f"more than {self._lines_max} lines")
        length = (await self._exactly(1))[0]
        if length & 0x80:
            high = (await self._exactly(1))[0]
            length = length & 0x7F | high << 7
        if not 0 < length <= LINE_MAX:
            raise MultiselectCommunicatorError(f"a line of {length} bytes")
        line = await self._exactly(length)
        try:
            text = line.decode()
        except UnicodeDecodeError as error:
            raise MultiselectCommunicatorError("the line is no text") from error
        if not text.endswith("\n"):
            raise MultiselectCommunicatorError("the line has no end")
        self.declined = text[:-1] == _NOT_SPOKEN
        return text[:-1]

    async def _exactly(self, count: int) -> bytes:
        data = b""
        try:
            while len(data) < count:
                chunk = await self._duplex.read(count - len(data))
                if not chunk:
                    raise MultiselectCommunicatorError("the peer left in the middle of a line")
                data += chunk
        except BaseLibp2pError as error:
            raise MultiselectCommunicatorError("the line cannot be read") from error
        return data


def _line(text: str) -> bytes:
    line = text.encode() + b"\n"
    return varint(len(line)) + line


async def select_protocol(
    duplex: Duplex,
    protocols: Sequence[str],
    timeout_s: float,
    lines_max: int = LINES_MAX,
    *,
    early: bytes = b"",
) -> str:
    """Return the first of ``protocols`` that the peer accepts.

    With ``early`` bytes only the first is proposed, and they follow without a round trip.

    Raises:
        UnsupportedProtocolError: The peer declined all of them.
        MultiselectClientError: The peer's reply was late or malformed.

    """
    client = MultiselectClient()
    names = [TProtocol(protocol) for protocol in protocols]
    lines = LineCommunicator(duplex, lines_max)
    try:
        if early:
            await lines.propose(protocols[0], early)
            del names[1:]
        return str(await client.select_one_of(names, lines, math.ceil(timeout_s)))
    except MultiselectCommunicatorError as error:
        raise MultiselectClientError(str(error)) from error
    except MultiselectClientError as error:
        if lines.declined:
            raise UnsupportedProtocolError(str(error)) from error
        raise


class MuxerFactory(Protocol):
    """Makes the multiplexer of a secured connection."""

    def __call__(self, secured: ISecureConn, peer_id: ID) -> IMuxedConn:
        """A multiplexer that has not started yet."""
        ...


class Instance(NamedTuple):
    """The other end of a Noise session: one running node."""

    peer: PeerId
    """The identity that it has proven."""
    key: bytes
    """Its static Noise key."""
    host: str
    """Its IP address."""
    port: int
    """Its TCP port."""

    @classmethod
    def of(cls, secured: ISecureConn) -> Instance:
        """Return the other end's instance; its address is unspecified if the socket has none."""
        key = secured.get_remote_public_key()
        host, port = secured.get_remote_address() or ("::", 0)
        return cls(PeerId(secured.get_remote_peer().to_bytes()), key.to_bytes(), host, port)

    @property
    def address(self) -> str:
        """Host and port as a multiaddress."""
        return f"/ip{6 if ':' in self.host else 4}/{self.host}/tcp/{self.port}"


async def _at_once(_: IRawConnection) -> None:
    """Do not wait."""


class NoiseYamuxUpgrader(TransportUpgrader):
    """Turns a raw connection into a Noise session, and that into streams; nothing else is offered.

    Source: G33.
    """

    def __init__(
        self,
        noise: NoiseTransport,
        muxer: MuxerFactory,
        timeout_s: float,
        lines_max: int = LINES_MAX,
    ) -> None:
        super().__init__({}, {})
        self._noise = noise
        self._muxer = muxer
        self._timeout_s = timeout_s
        self._lines_max = lines_max
        self.secured: Observers[Instance] = Observers()
        """Notified of each completed handshake."""

    async def identify(self, raw_conn: IRawConnection) -> Instance:
        """Return the identity proven on a connection we dialled; raises as the library does."""
        await self._agree(raw_conn, NOISE, initiator=True)
        secured = await self._noise.get_pattern().handshake_outbound(raw_conn, None)
        return Instance.of(self._seen(secured))

    def _seen(self, secured: ISecureConn) -> ISecureConn:
        self.secured.notify(Instance.of(secured))
        return secured

    async def _agree(self, duplex: Duplex, protocol: str, *, initiator: bool) -> None:
        if initiator:
            await select_protocol(duplex, [protocol], self._timeout_s, self._lines_max)
            return
        server = Multiselect({TProtocol(protocol): None})
        lines = LineCommunicator(duplex, self._lines_max)
        await server.negotiate(lines, math.ceil(self._timeout_s))

    async def upgrade_security(
        self,
        raw_conn: IRawConnection,
        is_initiator: bool,
        peer_id: ID | None = None,
        before_noise: Callable[[IRawConnection], Awaitable[None]] = _at_once,
    ) -> ISecureConn:
        """The connection is secured and its other end is ``peer_id`` when we dialled.

        ``before_noise`` waits until the arithmetic of an inbound handshake may be done.

        Raises:
            SecurityUpgradeFailure: The peer speaks no Noise, or has another identity.

        """
        try:
            await self._agree(raw_conn, NOISE, initiator=is_initiator)
            if not is_initiator:
                await before_noise(raw_conn)
                return self._seen(await self._noise.secure_inbound(raw_conn))
            if peer_id is None:
                raise SecurityUpgradeFailure("a dial needs the peer id it expects")
            secured = await self._noise.secure_outbound(raw_conn, peer_id)
        except (MultiselectError, MultiselectClientError) as error:
            raise SecurityUpgradeFailure("the peer does not speak Noise") from error
        except PeerIDMismatchesPubkey as error:
            raise OtherIdentityError(f"Peer ID mismatch: expected {peer_id}") from error
        if secured.get_remote_peer() != peer_id:
            await secured.close()
            raise OtherIdentityError(f"Peer ID mismatch: expected {peer_id}")
        return self._seen(secured)

    async def upgrade_connection(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        """The connection carries streams.

        Raises:
            MuxerUpgradeFailure: The peer does not speak Yamux.

        """
        try:
            await self._agree(conn, YAMUX, initiator=conn.is_initiator)
        except (MultiselectError, MultiselectClientError) as error:
            raise MuxerUpgradeFailure("the peer does not speak Yamux") from error
        return self._muxer(conn, peer_id)
