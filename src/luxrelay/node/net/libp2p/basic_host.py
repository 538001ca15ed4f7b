"""The library's host, with a limit on the length of protocol negotiation lines."""

import math
from collections.abc import Sequence
from typing import Final

from libp2p.abc import INetConn, INetStream
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.host.exceptions import StreamFailure
from libp2p.peer.id import ID
from libp2p.protocol_muxer.exceptions import MultiselectClientError, MultiselectError

from luxrelay.node.net.libp2p.identify import IDENTIFY
from luxrelay.node.net.libp2p.negotiation import (
    LineCommunicator,
    select_protocol,
)
from luxrelay.node.net.libp2p.swarm import RelaySwarm
from luxrelay.node.net.libp2p.yamux import GuardedStream, GuardedYamux
from luxrelay.node.net.scopes import shielded
from luxrelay.node.net.streams import FAREWELL_S

_LIBRARY: Final = frozenset({IDENTIFY, "/ipfs/ping/1.0.0"})
"""Protocols of every libp2p host; using one does not show that the peer is a relay."""


class BoundedHost(BasicHost):
    """The library's host (identify, ping) with protocol lines bounded in both directions."""

    async def serve_stream(self, net_stream: INetStream) -> None:
        """Negotiate an inbound stream's protocol, and run its handler."""
        network = self.get_network()
        assert isinstance(network, RelaySwarm)
        try:
            protocol, handler = await self.multiselect.negotiate(
                LineCommunicator(net_stream, network.config.negotiation_lines_max),
                math.ceil(network.config.handshake_timeout_s),
            )
        except MultiselectError:
            await net_stream.reset()
            return
        if protocol is None or handler is None:
            await net_stream.reset()
            return
        net_stream.set_protocol(protocol)
        _agree(net_stream, ours=protocol not in _LIBRARY)
        await handler(net_stream)

    async def new_stream(
        self,
        peer_id: ID,
        protocol_ids: Sequence[TProtocol],
        over: INetConn | None = None,
        first: bytes = b"",
    ) -> INetStream:
        """Open a stream with the first accepted protocol, on a given or the newest connection.

        Raises:
            StreamFailure: The peer speaks none, or is not connected.

        """
        network = self.get_network()
        assert isinstance(network, RelaySwarm)
        live = [conn for conn in network.get_connections(peer_id) if is_live(conn)]
        live = [conn for conn in live if over in (None, conn)]
        if not live:
            raise StreamFailure(f"{peer_id} is not connected")
        stream = await live[-1].new_stream()  # the newest: an older one may be dead unnoticed
        mux = stream.muxed_conn
        known = mux.agreed_to if isinstance(mux, GuardedYamux) else set()
        # Early bytes save the round trips of negotiation. They go only with a protocol that the
        # peer has accepted before: one that declines would read them as the next proposal.
        early = first if protocol_ids[0] in known else b""
        try:
            config = network.config
            protocol = await select_protocol(
                stream,
                protocol_ids,
                config.handshake_timeout_s,
                config.negotiation_lines_max,
                early=early,
            )
            if first and not early and protocol == protocol_ids[0]:
                known.add(protocol)
                await stream.write(first)
        except MultiselectClientError as error:
            known.discard(protocol_ids[0])
            raise StreamFailure(f"{peer_id} speaks none of {protocol_ids}") from error
        except BaseException:
            with shielded(FAREWELL_S):
                await stream.reset()
            raise
        stream.set_protocol(TProtocol(protocol))
        _agree(stream, ours=protocol not in _LIBRARY)
        return stream


def _agree(stream: INetStream, *, ours: bool) -> None:
    """Open a negotiated stream's full window; a LuxRelay protocol marks the peer as active."""
    muxed = getattr(stream, "muxed_stream", None)
    if isinstance(muxed, GuardedStream):
        muxed.agree()
        if ours:
            muxed.mux.spoke.set()


def is_live(conn: INetConn) -> bool:
    """Return whether a connection is open and its multiplexer runs."""
    muxed = conn.muxed_conn
    return not conn.is_closed and isinstance(muxed, GuardedYamux) and muxed.is_established
