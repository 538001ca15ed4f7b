"""One caller's view of the CPU meter."""

import math
from collections import deque
from contextlib import AbstractContextManager, nullcontext
from typing import Final
from weakref import WeakValueDictionary

import trio

from luxrelay.base.limits.cost import Payer
from luxrelay.base.limits.metering import SharedMeter

_RETRY_S: Final = 1.0
"""Longest sleep in debt: new messages may pay the debt sooner than time does."""
_PAY_OFF_S: Final = 2.0
_UNSETTLED_S: Final = 0.01
"""An operator's charges reach the meter when they amount to its budget for this time."""
_QUEUES: Final = WeakValueDictionary[tuple[SharedMeter, str], deque[trio.Event]]()
"""Orders the tasks that wait for one end user's budget; an entry ends with its last task."""


class CpuAccount:
    """Charges work to one payer, in microseconds; without a meter or a payer all work is free."""

    def __init__(self, meter: SharedMeter | None = None, payer: Payer | None = None) -> None:
        self._meter = None if payer is None else meter
        self._payer = payer or Payer.at("")

    def __eq__(self, other: object) -> bool:
        return isinstance(other, CpuAccount) and self._payer == other._payer

    def __hash__(self) -> int:
        return hash(self._payer)

    def measured(self) -> AbstractContextManager[None]:
        """Charge the CPU time that this thread spends inside."""
        return nullcontext() if self._meter is None else self._meter.measured(self._payer, 0.0)

    def try_charge(self, cost_us: float) -> float:
        """Charge work in advance and return 0, or return the seconds until the debt is paid."""
        return 0.0 if self._meter is None else self._meter.take(self._payer, cost_us)

    def prepaid_request(self, cost_us: float) -> bool:  # noqa: ARG002  only an operator has advances
        """Do as `Rates.request` does if an advance covers it; return whether one did."""
        return False

    def prepaid_bytes(self, size: int) -> bool:  # noqa: ARG002  the same
        """Do as `Rates.publish` does if an advance covers it; return whether one did."""
        return False

    async def charge(self, cost_us: float) -> None:
        """Wait until the payer is out of debt, then charge work in advance."""
        while wait_s := self.try_charge(cost_us):
            if self._meter is not None and self._payer.user:
                await self._charge_in_turn(self._meter, cost_us)
                return
            await trio.sleep(min(wait_s, _RETRY_S))

    async def _charge_in_turn(self, meter: SharedMeter, cost_us: float) -> None:
        """Charge in turn, since one of a user's connections could always lose a race for it."""
        meter.note_delayed()
        queue, turn = _QUEUES.setdefault((meter, self._payer.name), deque()), trio.Event()
        queue.append(turn)
        try:
            while wait_s := self.try_charge(cost_us):
                # The later ones try now and then too, since new messages refill their own shares.
                with trio.move_on_after(_RETRY_S):
                    if queue[0] is turn:
                        await trio.sleep(wait_s)
                    else:
                        await turn.wait()
        finally:
            queue.remove(turn)
            if queue:
                queue[0].set()

    async def pay_off(self) -> None:
        """Let an end user wait briefly for its budget; does not yield if there is no debt.

        A step that refuses a caller in debt would otherwise always fail while the user's sockets
        wait for the budget, or for the debt of the same request's previous step.
        """
        if self._payer.user and self.try_charge(0):
            with trio.move_on_after(_PAY_OFF_S):
                await self.charge(0)

    def settle(self, more_us: float) -> None:
        """Charge what work cost beyond the advance; a negative amount is a refund."""
        if self._meter is not None:
            self._meter.settle(self._payer, more_us)

    @property
    def earns(self) -> bool:
        """Whether this is a subscription's own share, which new messages refill."""
        return self._meter is not None and bool(self._payer.share)

    def earn(self, messages: int, size_bytes: int, turns: int) -> None:
        """Credit the delivery of new messages of one lane."""
        if self._meter is not None:
            self._meter.notified(self._payer, messages, size_bytes, turns)


class OperatorAccount(CpuAccount):
    """The account of one of the operator's tokens, which is charged once for many requests.

    The meter's lock and buckets would otherwise cost a request half as much as its message. The
    token can overdraw its budget by a hundredth; while it is in debt, every charge is checked.
    """

    def __init__(self, meter: SharedMeter | None, payer: Payer) -> None:
        super().__init__(meter, payer)
        rate = 0.0 if meter is None else meter.config.known_us_per_s
        self._unsettled_max_us = rate * _UNSETTLED_S or math.inf
        self._unsettled_us = self._room_us = 0.0
        self.requests = self.size_bytes = 0
        """Taken from its rates in advance, and not used yet."""

    def prepaid_request(self, cost_us: float) -> bool:
        """See `CpuAccount`."""
        if not self.requests or self.try_charge(cost_us):
            return False
        self.requests -= 1
        return True

    def prepaid_bytes(self, size: int) -> bool:
        """See `CpuAccount`."""
        if size > self.size_bytes:
            return False
        self.size_bytes -= size
        return True

    def try_charge(self, cost_us: float) -> float:
        """See `CpuAccount`."""
        if self._unsettled_us + cost_us < self._room_us and self._room_us:
            self._unsettled_us += cost_us
            return 0.0
        self._flush()
        wait_s = super().try_charge(cost_us)
        self._room_us = 0.0 if wait_s or super().try_charge(0) else self._unsettled_max_us
        return wait_s

    def settle(self, more_us: float) -> None:
        """See `CpuAccount`."""
        self._unsettled_us += more_us
        if abs(self._unsettled_us) >= self._room_us:
            self._flush()
            self._room_us = 0.0  # it may be in debt now

    def _flush(self) -> None:
        unsettled_us, self._unsettled_us = self._unsettled_us, 0.0
        if unsettled_us:
            super().settle(unsettled_us)


class UserInDebtError(Exception):
    """Tells the transport to wait for an end user's ``account`` and ask again; not a refusal."""

    def __init__(self, account: CpuAccount) -> None:
        super().__init__()
        self.account = account
