"""The slots of long-lived streams, and which anonymous stream is evicted for a new one.

Anonymous streams have a limit of their own. Those that have not subscribed yet get a quarter of it
for each /16 (IPv6: /32); a further one evicts the oldest. A token holder that finds all slots in
use evicts an anonymous stream, preferably the oldest without a subscription.

One end user has at most ``user_max`` streams. The operator's tokens evict those of end users when
no anonymous one is left.

A witness's socket only borrows a free slot. It counts against no limit of the others, and is
evicted before any of them.

Source: docs/development/attacks.md.
"""

from collections import Counter, OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import trio

from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.limits.refusals import busy_refusal

FULL_MEMORY_SLOTS: Final = 256
"""Streams with a token that a relay takes while its memory is full, so that it can be drained."""
_V4_BYTES: Final = 4


@dataclass(eq=False, slots=True)
class StreamSlot:
    """The slot of one stream."""

    group: bytes | None
    """The network of an anonymous caller; None for a token holder."""
    user: bytes = b""
    """The end user that it belongs to; empty for any other caller."""
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    """The stream runs inside; an eviction cancels it."""
    subscribed: bool = False
    is_witness: bool = False
    evicted: bool = False


class StreamSlots:
    """Keeps at most ``slots_max`` streams, the oldest first."""

    def __init__(
        self, slots_max: int, anonymous_max: int, *, user_max: int = 1, hint: str = ""
    ) -> None:
        """Give ``anonymous_max`` of them to callers without a token; a refusal has ``hint``."""
        self._max = slots_max
        self._anonymous_max = anonymous_max
        self._hint = hint
        self._quarter = max(1, anonymous_max // 4)
        self._slots: set[StreamSlot] = set()
        self._anonymous: dict[StreamSlot, None] = {}
        self._user_max = user_max
        self._of_users: OrderedDict[StreamSlot, None] = OrderedDict()
        self._per_user: Counter[bytes] = Counter()
        self._witnesses: OrderedDict[StreamSlot, None] = OrderedDict()
        self._witnesses_of: Counter[bytes | None] = Counter()
        """Counts the witness sockets of each end user, and under None those without a token."""
        self.on_evicted: Callable[[], None] = lambda: None
        """Called when a stream loses its slot to a new one."""
        self.is_memory_full: Callable[[], bool] = lambda: False

    def make_room(self, caller: Caller) -> None:
        """Make sure that a slot is free for a caller.

        Raises:
            GatewayError: none is, and none can be evicted (``gateway.busy``).

        """
        if self._per_user[caller.user] >= self._user_max:
            what = f"this user has {self._user_max} WebSockets and event streams"
            raise busy_refusal("user_subscribers_max", what)
        if len(self._slots) - len(self._anonymous) >= FULL_MEMORY_SLOTS and self.is_memory_full():
            raise GatewayError(
                f"the relay's memory is full, with {len(self._slots):,} streams open",
                where="node.memory_bytes_max",
                hint="use another relay, or try again later",
                code="gateway.busy",
            )
        group = _group(caller)
        anonymous = list(self._anonymous)
        idle = [each for each in anonymous if not each.subscribed]
        same = [each for each in idle if each.group == group]
        if len(same) >= self._quarter:
            self._evict(same[0])
        elif len(self._slots) >= self._max and caller.trusted and self._of_users and not anonymous:
            self._evict(next(iter(self._of_users)))
        elif len(self._slots) >= self._max:
            # An anonymous caller evicts no subscriber, and nobody of another network.
            if group is not None or not anonymous:
                what = f"{self._max} WebSockets and event streams are open"
                raise busy_refusal("subscribers_max", what, self._hint)
            self._evict((idle or anonymous)[0])
        elif group is not None and len(anonymous) >= self._anonymous_max:
            what = f"{self._anonymous_max} WebSockets and event streams without a token are open"
            raise busy_refusal("anonymous_subscribers_max", what, "use a token, or try again later")

    def take(self, caller: Caller) -> StreamSlot:
        """Occupy a slot in the step that checks for it; raises as `make_room` does."""
        self.make_room(caller)
        if self._witnesses and len(self._slots) + len(self._witnesses) >= self._max:
            self._evict(next(iter(self._witnesses)))
        slot = StreamSlot(_group(caller), caller.user)
        self._slots.add(slot)
        if slot.user:
            self._of_users[slot] = None
            self._per_user[slot.user] += 1
        if slot.group is not None:
            self._anonymous[slot] = None
        return slot

    def borrow(self, caller: Caller) -> StreamSlot:
        """Occupy a free slot for a witness; raises `GatewayError` without one."""
        slot = StreamSlot(_group(caller), caller.user, is_witness=True)
        count = self._witnesses_of[_owner(slot)]
        if slot.user and count >= self._user_max:
            raise busy_refusal("user_subscribers_max", f"this user has {count} witness sockets")
        if slot.group is not None and count >= self._anonymous_max:
            raise busy_refusal("anonymous_subscribers_max", f"{count} witness sockets are open")
        if len(self._slots) + len(self._witnesses) >= self._max:
            raise busy_refusal("subscribers_max", "no slot is free for a witness", self._hint)
        self._witnesses[slot] = None
        self._witnesses_of[_owner(slot)] += 1
        return slot

    def leave(self, slot: StreamSlot) -> None:
        """Free a slot, unless it was evicted."""
        if slot in self._witnesses:
            del self._witnesses[slot]
            self._witnesses_of[owner := _owner(slot)] -= 1
            if not self._witnesses_of[owner]:
                del self._witnesses_of[owner]
        self._slots.discard(slot)
        self._anonymous.pop(slot, None)
        if slot in self._of_users:
            del self._of_users[slot]
            self._per_user[slot.user] -= 1
            if not self._per_user[slot.user]:
                del self._per_user[slot.user]

    def _evict(self, slot: StreamSlot) -> None:
        self.leave(slot)
        self.on_evicted()
        slot.evicted = True
        slot.scope.cancel()


def _owner(slot: StreamSlot) -> bytes | None:
    return slot.user if slot.group is None else None


def _group(caller: Caller) -> bytes | None:
    if caller.name:
        return None
    return caller.key[:2] if len(caller.key) == _V4_BYTES else caller.key[:4]
