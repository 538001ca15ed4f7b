"""Dials each peer in one task, with one set of addresses and one result for all callers.

*Decides* which addresses of a peer are tried, one after another, and when a dial ends. The callers
decide which peers to dial, and when to retry.

A caller that dials a peer which is already being dialled adds its address to the set and waits for
the same result. The task belongs to the host, so cancelling one caller does not affect the others;
the dial ends when the last one has left. Each caller checks the connection again when it wakes,
because one may have opened or closed since the result.

*Bounds*: `dial_addresses_max` addresses a dial, `dial_timeout_s` for each, `outbound_max`
connections and dials together.

Source: LP-6420 §1.3; decisions G21.
"""

from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, field

import trio
from libp2p.exceptions import BaseLibp2pError

from luxrelay.errors import NetError
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import TcpAddress
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.libp2p.negotiation import OtherIdentityError


@dataclass(slots=True)
class _DialFailure:
    """Why one address, or a whole dial, failed."""

    text: str
    hint: str = ""
    cause: BaseException | None = None


@dataclass(slots=True, eq=False)
class _Dial:
    """One peer that is being dialled."""

    targets: dict[str, tuple[TcpAddress, bool]] = field(default_factory=dict)
    """The addresses in the order of trying, each with whether the operator chose the peer."""
    tried: set[str] = field(default_factory=set)
    waiting: int = 0
    """Callers that wait for the result."""
    failure: _DialFailure | None = None
    """The last one; None once there is a connection."""
    over: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    def next_target(self) -> tuple[TcpAddress, bool] | None:
        """The next address that was not tried."""
        for text, target in self.targets.items():
            if text not in self.tried:
                self.tried.add(text)
                return target
        return None


class Dialler:
    """Runs at most one dial for each peer.

    Args:
        config: `dial_timeout_s`, `dial_addresses_max` and `outbound_max`.
        connect: Opens a connection with the peer at an address, or raises.
        is_connected: Whether there is a live connection.
        outbound: Open outbound connections.
        refusal: Returns why a peer's address must not be dialled now; empty if it may be.
        faults: Where unexpected failures are noted.

    """

    def __init__(
        self,
        config: NetConfig,
        *,
        connect: Callable[[TcpAddress, PeerId], Awaitable[object]],
        is_connected: Callable[[PeerId], bool],
        outbound: Callable[[], int],
        refusal: Callable[[TcpAddress, PeerId, bool], str],
        faults: Faults,
    ) -> None:
        self._config = config
        self._connect = connect
        self._is_connected = is_connected
        self._outbound = outbound
        self._refusal = refusal
        self._faults = faults
        self._under_way: dict[PeerId, _Dial] = {}
        self.exempt: Collection[PeerId] = ()
        """The peers that need no outbound slot."""
        self.nursery: trio.Nursery | None = None
        """The nursery for dials; None while the host is not running."""

    def __len__(self) -> int:
        """Peers that are being dialled."""
        return len(self._under_way)

    def __contains__(self, peer: PeerId) -> bool:
        return peer in self._under_way

    async def dial(self, addresses: Sequence[TcpAddress], peer: PeerId, *, chosen: bool) -> None:
        """Connect to the peer, at one of these addresses or another of the same dial.

        Args:
            addresses: Where the peer may be, at least one.
            peer: The id that must answer there.
            chosen: False for a peer that the operator did not name.

        Raises:
            NetError: Every address failed, or the connection ended at once.

        """
        await trio.lowlevel.checkpoint()
        if self._is_connected(peer):
            return
        dial = self._join(addresses, peer, chosen=chosen)
        dial.waiting += 1
        try:
            await dial.over.wait()
        finally:
            dial.waiting -= 1
            if not dial.waiting and not dial.over.is_set():
                self._leave(peer, dial)  # so that the next caller starts a new dial
                dial.scope.cancel()
        if self._is_connected(peer):
            return
        failure = dial.failure or _DialFailure("The connection was over at once")
        where = ", ".join(dict.fromkeys(address.text for address in addresses))
        raise NetError(failure.text, where=where, hint=failure.hint) from failure.cause

    def _join(self, addresses: Sequence[TcpAddress], peer: PeerId, *, chosen: bool) -> _Dial:
        dial = self._under_way.get(peer)
        if dial is None:
            where = addresses[0].text
            if self.nursery is None:
                raise NetError("The host is not running", where=where)
            taken = self._outbound() + len(self._under_way.keys() - self.exempt)
            if taken >= self._config.outbound_max and peer not in self.exempt:
                refused = self._refusal(addresses[0], peer, chosen)
                raise NetError(
                    refused or "All outbound connections are taken",
                    where=where,
                    hint="" if refused else "raise outbound_max or disconnect a peer",
                )
            dial = self._under_way[peer] = _Dial()
            self.nursery.start_soon(self._run, peer, dial)
        for address in addresses:
            known = dial.targets.get(address.text)
            if known is not None:
                dial.targets[address.text] = address, known[1] or chosen
            elif len(dial.targets) < self._config.dial_addresses_max:
                dial.targets[address.text] = address, chosen
        return dial

    def _leave(self, peer: PeerId, dial: _Dial) -> None:
        if self._under_way.get(peer) is dial:
            del self._under_way[peer]

    async def _run(self, peer: PeerId, dial: _Dial) -> None:
        dial.failure = _DialFailure("The dial was given up")
        try:
            with dial.scope, self._faults.contained("dial"):
                while (target := dial.next_target()) is not None:
                    dial.failure = await self._attempt(*target, peer)
                    if self._is_connected(peer):  # by this dial, or because the peer came to us
                        dial.failure = None
                        return
        finally:
            self._leave(peer, dial)
            dial.over.set()

    async def _attempt(
        self, address: TcpAddress, chosen: bool, peer: PeerId
    ) -> _DialFailure | None:
        refused = self._refusal(address, peer, chosen)
        if refused:
            return _DialFailure(refused)
        try:
            with trio.fail_after(self._config.dial_timeout_s):
                await self._connect(address, peer)
        except (BaseLibp2pError, trio.TooSlowError, OSError, ValueError) as error:
            return _failure_of(error)
        return None


def _failure_of(error: BaseException) -> _DialFailure:
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, OtherIdentityError):
        cause = cause.__cause__
    if cause is None:
        return _DialFailure("The peer cannot be reached", cause=error)
    hint = "if that relay has a new identity, ask its operator for `luxrelay node id --address`"
    return _DialFailure("A relay with another peer id answers at the address", hint, error)
