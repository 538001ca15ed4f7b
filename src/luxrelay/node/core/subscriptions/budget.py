"""`PositionBudget`: how many positions the subscriptions of a listener may keep together.

A subscriber of a topic keeps positions only while it is behind, and one of a pattern all the time.
No limit here makes a subscription leave out a lane: one that finds no room waits, or ends with
``gateway.busy`` and resumes later. A caller's only large subscription is never too large for its
part, and where untrusted callers compete, the one that has the most is ended first.
"""

from collections import Counter, OrderedDict
from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import Final, NamedTuple
from weakref import WeakValueDictionary

import trio

from luxrelay.errors import GatewayError
from luxrelay.node.core.limits.refusals import busy_refusal

FREE: Final = 64
"""A subscription with at most this many positions is not counted; the limits on streams bound
those."""
TRUSTED_FREE: Final = 4096
"""With an operator's token, this many positions are not counted, so that large subscriptions never
hold up ordinary ones."""
TURN_S: Final = 30.0
"""How long an untrusted subscription keeps its room while others wait for it."""
WAIT_S: Final = 300.0
"""The longest wait for room."""
_POLL_S: Final = 0.1
_UNTRUSTED_PART: Final = 2
_ONE_USER_PART: Final = 8


class Owner(NamedTuple):
    """A token, an end user or an address."""

    key: Hashable
    trusted: bool


class PositionBudget:
    """Untrusted callers get a part, so that the operator always has room; on the loop.

    Args:
        positions_max: The most positions of all subscriptions together.
        each_max: The most positions of one subscription.

    """

    def __init__(self, positions_max: int, each_max: int) -> None:
        self._positions_max = positions_max
        self._each_max = each_max
        self.total = 0
        self.kept = 0
        """All positions, including those that `total` leaves out as free."""
        self._untrusted_total = 0
        self._untrusted: Counter[Owner] = Counter()
        self._reservations: OrderedDict[PositionReservation, None] = OrderedDict()
        """The counted reservations of untrusted owners, the oldest first."""
        self._queues: WeakValueDictionary[Owner, trio.Lock] = WeakValueDictionary()

    def set(self, reservation: PositionReservation, count: int) -> None:
        """Set the number of positions that a reservation holds.

        Raises:
            GatewayError: more would exceed a limit (``gateway.busy``); nothing is changed.

        """
        if count > reservation.count and (
            full := self._make_room(reservation, count, waiting=False)
        ):
            raise _refusal(full)
        more, owner = count - reservation.count, reservation.owner
        reservation.count, self.total = count, self.total + more
        if owner.trusted:
            return
        self._untrusted_total += more
        self._untrusted[owner] += more
        if not self._untrusted[owner]:
            del self._untrusted[owner]
        if not count:
            self._reservations.pop(reservation, None)
        elif reservation not in self._reservations:
            self._reservations[reservation], reservation.since = None, trio.current_time()

    async def wait_and_set(self, reservation: PositionReservation, count: int) -> None:
        """Do as `set` does, after a wait for room; an owner's reservations wait in line."""
        if self._make_room(reservation, count, waiting=False):
            with trio.move_on_after(WAIT_S):
                async with self._queues.setdefault(reservation.owner, trio.Lock()):
                    while self._make_room(reservation, count, waiting=True):  # noqa: ASYNC110 - turns end with time
                        await trio.sleep(_POLL_S)
        self.set(reservation, count)

    def _make_room(self, reservation: PositionReservation, count: int, *, waiting: bool) -> str:
        """End other subscriptions to make room; return who has too many even so, if anyone."""
        most, owner, more = self._positions_max, reservation.owner, count - reservation.count
        if count > self._each_max:
            return "this stream"
        if not owner.trusted:
            own = self._untrusted[owner] + more
            while own > max(most // _ONE_USER_PART, count):
                # An application may open all its subscriptions before it reads any.
                oldest = next(
                    x for x in self._reservations if x.owner == owner and x is not reservation
                )
                if not (waiting and oldest.overdue):
                    return "this caller"
                own -= oldest.count
                oldest.end(_refusal("this caller"))
            while self._untrusted_total + more > max(most // _UNTRUSTED_PART, count):
                if (victim := self._victim(owner, own, waiting=waiting)) is None:
                    return "callers without an operator's token"
                victim.end(_refusal("callers without an operator's token"))
        return "the relay" if self.total + more > max(most, count) else ""

    def _victim(self, owner: Owner, own: int, *, waiting: bool) -> PositionReservation | None:
        ((largest, count),) = self._untrusted.most_common(1)
        if largest != owner and count > 2 * own:
            return next(each for each in self._reservations if each.owner == largest)
        oldest = next((each for each in self._reservations if each.owner != owner), None)
        return oldest if waiting and oldest is not None and oldest.overdue else None


class PositionReservation:
    """One subscription's part of a budget."""

    __slots__ = ("_budget", "_free", "_kept", "_scope", "count", "owner", "refusal", "since")

    def __init__(self, budget: PositionBudget, owner: Owner) -> None:
        self._budget, self.owner = budget, owner
        self._free = TRUSTED_FREE if owner.trusted else FREE
        self._scope = trio.CancelScope()
        self.count, self._kept, self.since = 0, 0, 0.0
        self.refusal: GatewayError | None = None
        """Set once it has lost its room."""

    @property
    def overdue(self) -> bool:
        """Whether it has had its turn."""
        return self.since + TURN_S <= trio.current_time()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Enclose the task that keeps the positions; raises `GatewayError` if they must go."""
        try:
            with self._scope:
                yield
        finally:
            self.set(0)
        if self.refusal is not None:
            raise self.refusal

    def set(self, count: int) -> None:
        """Set the reservation's number of positions; if they do not fit, `end` it."""
        self._budget.kept += count - self._kept
        self._kept = count
        count = count if count > self._free else 0
        if count != self.count and self.refusal is None:
            try:
                self._budget.set(self, count)
            except GatewayError as error:
                self.end(error)

    async def reserve(self, count: int) -> None:
        """Wait until ``count`` positions fit, and reserve them; `GatewayError` after `WAIT_S`."""
        if count > max(self._free, self.count):
            await self._budget.wait_and_set(self, count)

    def end(self, refusal: GatewayError) -> None:
        """Cancel the task, even if it waits for its socket."""
        self.refusal = refusal
        self._budget.set(self, 0)
        self._scope.cancel()


def _refusal(whose: str) -> GatewayError:
    return busy_refusal("pattern_positions_max", f"{whose} would keep too many positions of lanes")
