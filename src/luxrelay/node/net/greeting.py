"""Exchanges hellos with each new peer, and disconnects peers of another network.

Source: decisions G32, G36; requirements 20-03, 20-55.
"""

import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum
from typing import Final

import trio
from libp2p.abc import INetConn

from luxrelay.base.conduct import Cause
from luxrelay.base.metrics import counter
from luxrelay.base.observers import Observers
from luxrelay.errors import FrameError, HelloError, NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import parse_peer_address, peer_text
from luxrelay.node.net.blobs.wire import (
    BLOB_BATCHES,
    BLOB_CUT_THROUGH,
    BLOB_RANGES,
    CONFIRMATIONS,
)
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.hello import HELLO, HELLO_MAX, Hello
from luxrelay.node.net.host import RelayHost, declined
from luxrelay.node.net.peer_clocks import PeerClocks
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

_LOGGER: Final = logging.getLogger("luxrelay.net")
NAMED_PROTOCOLS: Final = (BLOB_CUT_THROUGH, BLOB_RANGES, BLOB_BATCHES, CONFIRMATIONS)
"""The protocols that a hello lists; negotiating them would cost the first blob two round trips."""
_RETRY_S: Final = 0.1
"""Seconds before the second attempt; doubled for each further one."""


@dataclass(slots=True, kw_only=True)
class GreetingCounters:
    """Counts the hellos of new peers by their outcome."""

    accepted: int = 0
    """Peers of our network and version."""
    foreign: int = counter(
        "luxrelay_net_foreign_peers",
        "Peers disconnected because they belong to another network or protocol version.",
    )
    silent: int = 0
    """Peers without hello."""
    errors: int = counter(
        "luxrelay_net_hello_errors", "Peers disconnected because their hello was malformed."
    )
    late: int = counter(
        "luxrelay_net_hello_late",
        "Peers disconnected because their hello timed out; they may reconnect.",
    )


class Greeted(Enum):
    """The outcome of the hello with a peer."""

    OURS = "ours"
    """The peer is of our network."""
    PLAIN = "plain"
    """The peer does not implement hello, but may stay connected."""
    GONE = "gone"
    """The peer was disconnected, or has left."""


class Greeter:
    """Sends hellos and answers them.

    Args:
        host: The host whose peers are greeted.
        config: The contents of our hello, `require_hello` and `hello_timeout_s`.
        clocks: Collects the times that peers report.
        lazy_push: Whether we accept ids in place of large messages.
        batches: Whether we accept many headers in one envelope.
        dialable: Returns whether a peer's address has taken our connection; None if untried.

    """

    def __init__(
        self,
        host: RelayHost,
        config: NetConfig,
        clocks: PeerClocks,
        *,
        lazy_push: bool,
        batches: bool = False,
        dialable: Callable[[PeerId], bool | None] = lambda _: None,
    ) -> None:
        self._dialable = dialable
        self.dial_reports: Observers[PeerId, bool] = Observers()
        """Notified when a peer says whether our address has taken its connection."""
        self._lazy_push = lazy_push
        self._batches = batches
        self._host = host
        self._config = config
        self._clocks = clocks
        self._named = {parse_peer_address(text)[1] for text in config.peers}
        self.counters = GreetingCounters()
        self.objection = ""
        """Why the last peer of another network or version was refused."""
        self.clash_reports: Observers[PeerId, Sequence[str]] = Observers()
        """Notified of the addresses at which a peer sees other nodes with our identity."""

    def own(self) -> Hello:
        """Return our hello."""
        config = self._config
        return Hello(
            network=config.network,
            roles=config.roles,
            passes_on=True,
            lazy_push=self._lazy_push,
            batches=self._batches,
            kzg=config.verifies_kzg,
            packs=config.pack_format,
            checks_blocks=config.checks_blocks,
            protocols=tuple(filter(self._host.serves, NAMED_PROTOCOLS)),
            proof=config.validator_proof,
            agent=config.agent,
            frame_max=config.frame_max,
            inline_blob_max=config.inline_blob_max,
            time_ms=self._host.wall_ms(),
            record=self._host.own_record(),
            announces=bool(config.announce),
        )

    async def greet(self, peer: PeerId) -> tuple[Greeted, Hello | None]:
        """Greet a peer; return the result and its hello. Disconnect it if it may not stay."""
        known = self._host.connections(peer)
        try:
            theirs = await self._hear(peer, known)
        except NetError:
            return await self._silent(peer, known)
        except (FrameError, HelloError) as error:
            if not self._same(peer, known):
                return Greeted.GONE, None
            self.counters.errors += 1
            return await self._let_go(peer, Cause.HELLO_UNREADABLE, str(error))
        if theirs is None:
            if self._same(peer, known):
                self.counters.late += 1
                return await self._let_go(peer, Cause.HELLO_LATE, "")
            return Greeted.GONE, None
        objection = self.own().objection(theirs)
        if objection:
            self.counters.foreign += 1
            self.objection = objection
            return await self._let_go(peer, Cause.FOREIGN, objection)
        self.counters.accepted += 1
        if theirs.names_you:
            self._host.names_us(peer)
        self._host.expect(peer, set(NAMED_PROTOCOLS).intersection(theirs.protocols))
        return Greeted.OURS, theirs

    async def ask_time(self, peer: PeerId) -> None:
        """Measure the peer's clock again, unless it does not answer in time."""
        await self.ask_over(peer, None)

    async def ask_over(
        self, peer: PeerId, conn: INetConn | None, clash: Sequence[str] = ()
    ) -> Hello | None:
        """Return the peer's hello over a given connection, else the newest one; None if silent.

        Our hello includes ``clash``, the addresses of other nodes with its identity.
        """
        with suppress(
            NetError, FrameError, HelloError, trio.BrokenResourceError, trio.TooSlowError
        ):
            return await self._ask(peer, conn, clash)
        return None

    async def _hear(self, peer: PeerId, known: Sequence[INetConn]) -> Hello | None:
        """Return the peer's hello; None after a timeout or if every stream broke.

        Raises:
            NetError: The peer declined the hello protocol.
            FrameError, HelloError: The peer's hello is malformed.

        """
        for attempt in range(self._config.hello_attempts_max):
            try:
                return await self._ask(peer)
            except trio.TooSlowError:
                break
            except NetError as error:
                if declined(error):
                    raise
            except trio.BrokenResourceError:
                pass
            await trio.sleep(_RETRY_S * 2**attempt)  # reset, by either side, for whatever reason
            if not self._same(peer, known):
                break
        return None

    async def _ask(
        self, peer: PeerId, conn: INetConn | None = None, clash: Sequence[str] = ()
    ) -> Hello:
        """Exchange hellos on a new stream, and return the peer's.

        Raises:
            NetError: The peer accepts no such stream.
            trio.BrokenResourceError: The stream ended before the hello was whole.
            trio.TooSlowError: Nothing arrived in time.
            FrameError, HelloError: The peer's hello is malformed.

        """
        stream = await self._host.open_stream(peer, HELLO, over=conn)
        try:
            with trio.fail_after(self._config.hello_timeout_s):
                asked_ms = self._host.steady_ms()
                await stream.send_all(
                    encode_frame(replace(self.own(), clash=tuple(clash)).encode())
                )
                theirs = Hello.decode(await read_frame(stream, HELLO_MAX))
                if theirs.time_ms:
                    self._clocks.hello(peer, theirs.time_ms, asked_ms, self._host.steady_ms())
                if theirs.reached_you is not None:
                    self.dial_reports.notify(peer, theirs.reached_you)
                return theirs
        finally:
            await stream.reset()

    async def answer(self, stream: RelayStream) -> None:
        """Answer the peer's hello; its claims are taken only from its answer to ours."""
        try:
            with trio.fail_after(self._config.hello_timeout_s):
                theirs, own = Hello.decode(await read_frame(stream, HELLO_MAX)), self.own()
                # It may disconnect after our answer, before it has answered us.
                self.objection = own.objection(theirs) or self.objection
                if clash := theirs.clash:
                    self.clash_reports.notify(stream.peer, clash)
                own = replace(
                    own,
                    names_you=stream.peer in self._named,
                    reached_you=self._dialable(stream.peer),
                )
                await stream.send_all(encode_frame(own.encode()))
                await stream.send_eof()
                while await stream.receive_some(HELLO_MAX):
                    pass  # wait until the peer has read it, because returning resets the stream
        except trio.TooSlowError, trio.BrokenResourceError, FrameError, HelloError:
            return

    def _same(self, peer: PeerId, known: Sequence[INetConn]) -> bool:
        """Whether the peer is connected, and only over the connections it was greeted on.

        A failure of an ended connection must not count against the next one.
        """
        live = self._host.connections(peer)
        return bool(live) and all(conn in known for conn in live)

    async def _silent(
        self, peer: PeerId, known: Sequence[INetConn]
    ) -> tuple[Greeted, Hello | None]:
        if not self._same(peer, known):
            return Greeted.GONE, None
        self.counters.silent += 1
        if self._config.require_hello:
            return await self._let_go(peer, Cause.NO_HELLO, "")
        return Greeted.PLAIN, None

    async def _let_go(
        self, peer: PeerId, cause: Cause, detail: str
    ) -> tuple[Greeted, Hello | None]:
        """Disconnect the peer; ban it for a while only if the network cannot be the cause."""
        reason = f"{cause.value}: {detail}" if detail else cause.value
        if cause.misconduct:
            fields = {"peer": peer_text(peer), "reason": reason}
            _LOGGER.warning("peer refused", extra={"fields": fields})
            await self._host.ban(peer, self._config.foreign_ban_s, reason)
        else:
            await self._host.disconnect(peer, reason)
        return Greeted.GONE, None
