"""`Charges`: charges the CPU time of inbound connections to the node's meter for relays.

*Decides* when an inbound connection may be read.

*How*: from the handshake on, a connection's tasks carry its `Account` in their context, and a trio
instrument adds the CPU time of each of their steps to it: Noise, Yamux, every stream, the router.
The account is settled with the meter before each read of the socket. While the payer is in debt the
socket is not read, so TCP slows the sender.

*Payer*: the address until the handshake is done, then the peer's own share. Not charged are
connections that we dialled, hosts that the operator has named, and what we write to a peer unasked.
A peer's requests for blobs are charged whichever side has dialled (`look_up`, `sent`).

*Bounds*: an address can overdraw by the cost of 64 KiB for each of its connections, and must repay
that before more is read. Each connection may have `account.STEP_US` unsettled. Pauses are counted
in `held` and logged once a minute.

Source: decisions P33, P34; `luxrelay.node.net.account`.
"""

import logging
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace
from typing import Final, Protocol

import trio

from luxrelay.base.limits.cost import Payer, Price, price_of_bytes
from luxrelay.base.limits.peer_meter import peer_payer
from luxrelay.node.net.account import Account

_LOG: Final = logging.getLogger("luxrelay.net")
_LOG_EVERY_S: Final = 60.0
_POLL_MAX_S: Final = 0.25
"""The longest pause before a paused connection checks again; it may have earned a refund."""
_POLL_MIN_S: Final = 0.05
"""The shortest such pause, in seconds."""
_ACCOUNT: ContextVar[Account | None] = ContextVar("luxrelay_account", default=None)


class Meter(Protocol):
    """The part of the meter that gossip needs; `luxrelay.base.limits.metering` has it."""

    pace: Callable[[], float]
    """Returns this machine's slowness relative to the reference machine."""
    stored_bytes: int
    """The total size of the payloads that the node has stored since its start."""

    def take(self, payer: Payer, cost_us: float) -> float:
        """Charge, or return the seconds to wait."""
        ...

    def settle(self, payer: Payer, more_us: float) -> None:
        """Charge afterwards, or refund."""
        ...

    def limits(self, payer: Payer) -> bool:
        """Whether the payer is unauthenticated and such payers have a limit."""
        ...


def account() -> Account | None:
    """Return the account of the connection that the running task belongs to."""
    return _ACCOUNT.get()


def without_account() -> None:
    """Stop charging the running task to any account."""
    _ACCOUNT.set(None)


class Charges(trio.abc.Instrument):
    """Accounts of the inbound connections of one host.

    Args:
        meter: The meter that they are settled with; None charges nothing.
        clock: CPU time of the running thread, seconds.
        exempt: Returns whether a peer pays in another way once its handshake is done.

    """

    def __init__(
        self,
        meter: Meter | None = None,
        clock: Callable[[], float] = time.thread_time,
        exempt: Callable[[bytes], bool] = lambda _: False,
    ) -> None:
        self._exempt = exempt
        self.meter = meter
        self.accepted = 0
        """Messages that the node has accepted as new, or published."""
        self.held = 0
        """How many times reading a connection was paused."""
        self._clock = clock
        self._open: set[Account] = set()
        self._of_peer: dict[bytes, Account] = {}
        self._running: Account | None = None
        self._began = 0.0
        self._log_at = float("-inf")

    @contextmanager
    def of(self, host: str) -> Iterator[Account | None]:
        """Charge this task and its children to a new account; yield None if the host is exempt.

        Args:
            host: IP address of the other end.

        """
        payer = Payer.at(host)
        if self.meter is None or not self.meter.limits(payer):
            yield None
            return
        opened = Account(payer, seen=self.accepted, seen_bytes=self.meter.stored_bytes)
        self._open.add(opened)
        trio.lowlevel.add_instrument(self)  # only now, because it slows every step of every task
        token = _ACCOUNT.set(opened)
        try:
            yield opened
        finally:
            _ACCOUNT.reset(token)
            self._stop_timing(opened)
            if self._of_peer.get(opened.peer) is opened:
                del self._of_peer[opened.peer]
            self.meter.settle(opened.payer, opened.due())

    def _stop_timing(self, opened: Account) -> None:
        if opened in self._open:
            self._open.remove(opened)
            if not self._open:
                trio.lowlevel.remove_instrument(self)
                self._running = None

    def prove(self, peer: bytes) -> None:
        """Move the running task's account to the peer that has completed its handshake."""
        opened = _ACCOUNT.get()
        if opened is not None:
            assert self.meter is not None  # or there were no accounts
            # The address pays for the handshake: only that limits the rate of new identities.
            self.meter.settle(opened.payer, opened.due())
            opened.peer, opened.payer = peer, replace(opened.payer, share=peer)
            self._of_peer[peer] = opened
            if self._exempt(peer):
                self._stop_timing(opened)

    def is_timed(self) -> bool:
        """Return whether the running task's CPU time is charged to an account."""
        return _ACCOUNT.get() in self._open

    def charge(self, peer: bytes) -> None:
        """Charge the running task to the peer's inbound connection from now on."""
        _ACCOUNT.set(self._of_peer.get(peer))

    async def look_up[Result](
        self, peer: bytes, host: str, work: Callable[[], Result], limiter: trio.CapacityLimiter
    ) -> Result | None:
        """Run a peer's request in a worker thread at its cost; None if the peer is in debt."""
        meter, payer = self.meter, peer_payer(peer, host)
        if meter is not None and meter.take(payer, Price.REQUEST):
            return None

        def measured() -> Result:
            began = self._clock()
            try:
                return work()
            finally:
                if meter is not None:
                    meter.settle(payer, (self._clock() - began) * 1e6 / meter.pace())

        return await trio.to_thread.run_sync(measured, limiter=limiter)

    def sent(self, peer: bytes, host: str, size: int) -> None:
        """Charge a peer for the bytes of a response, unless the task's account has timed them."""
        if self.meter is not None and account() is None:
            self.meter.settle(peer_payer(peer, host), price_of_bytes(size))

    def is_in_debt(self, peer: bytes, host: str) -> bool:
        """Return whether a peer has used up its budget."""
        return self.meter is not None and bool(self.meter.take(peer_payer(peer, host), 0.0))

    async def turn(self, opened: Account, closed: Callable[[], bool]) -> None:
        """Wait until the connection may be read again, or is closed."""
        assert self.meter is not None  # or there were no accounts
        opened.stored(self.meter.stored_bytes)
        if not opened.fresh and opened.settled:
            return
        opened.fresh = False
        wait_s = self._wait_s(opened)
        if not wait_s:
            return
        self.held += 1
        self._log_pause(opened.payer)
        opened.held = True
        # Waiting is free. If each check were charged, several connections of one address would cost
        # as much as it repays, and stay in debt for ever.
        token = _ACCOUNT.set(None)
        try:
            while wait_s and not closed():
                await trio.sleep(min(max(wait_s, _POLL_MIN_S), _POLL_MAX_S))
                wait_s = self._wait_s(opened)
        finally:
            _ACCOUNT.reset(token)
            opened.held = False

    def _wait_s(self, opened: Account) -> float:
        assert self.meter is not None
        self.meter.settle(opened.payer, opened.due())
        return self.meter.take(opened.payer, 0.0)

    def _log_pause(self, payer: Payer) -> None:
        now = trio.current_time()
        if now >= self._log_at:
            self._log_at = now + _LOG_EVERY_S
            _LOG.warning("not read from for a while: gossip of %s costs too much", payer.name)

    # The loop's instrument.

    def before_task_step(self, task: trio.lowlevel.Task) -> None:
        """Start timing a task's step."""
        running = task.context.get(_ACCOUNT)
        if running in self._open:  # trio calls every host's instrument for every task
            self._running, self._began = running, self._clock()

    def after_task_step(self, task: trio.lowlevel.Task) -> None:
        """Add the step's CPU time to its account."""
        del task
        running, self._running = self._running, None
        if running is not None:
            assert self.meter is not None  # or there were no accounts
            running.spend((self._clock() - self._began) / self.meter.pace())
