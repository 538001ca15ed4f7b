"""`Job`: a message of a group that the application acknowledges or fails explicitly."""

from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, Protocol

from luxrelay.base.parsing.text import clean
from luxrelay.bus.model.groups import ERROR_CHARS_MAX
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.groups.queued import QueuedJob
from luxrelay.client.core.message import DONE, BoundMessage
from luxrelay.client.group import milliseconds

_fill: Final = object.__setattr__


@dataclass(slots=True, eq=False)
class Held:
    """A delivery that the application was given."""

    delivered: QueuedJob
    receiving: Receiving
    settled: bool = False


class Lease:
    """A token that lives as long as the application refers to a job; many jobs share one."""


class _Settler(Protocol):
    """What a job needs of its member."""

    block_on: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]

    def finish(self, held: Held) -> None: ...

    def fail(self, held: Held, delay_ms: int | None, error: str = "") -> None: ...

    def release(self, held: Held) -> None: ...

    def progress(self, held: Held) -> None: ...

    def holds(self, held: Held) -> bool: ...

    async def ack(self) -> None: ...


class Job(BoundMessage):
    """A message of a group, which the application acknowledges or fails explicitly.

    Its methods may be called in any thread.
    """

    __slots__ = ("_held", "_lease", "_member")
    _held: Held
    _member: _Settler

    def belongs_to(self, member: _Settler, held: Held, lease: Lease) -> None:
        """Name the delivery that it settles."""
        _fill(self, "_member", member)
        _fill(self, "_held", held)
        _fill(self, "_lease", lease)

    def ack(self, *, wait: bool = False) -> Awaitable[None]:
        """See `TopicMessage.ack`."""
        if wait:
            self._member.block_on(self._ack_durably)
        else:
            self._member.finish(self._held)
        return DONE

    async def _ack_durably(self) -> None:
        self._member.finish(self._held)  # only here, so that a refused wait finishes nothing
        await self._member.ack()

    def nak(self, delay_s: float = 0.0, error: str = "") -> Awaitable[None]:
        """See `TopicMessage.nak`."""
        self._member.fail(self._held, milliseconds(delay_s, "delay_s"), _short(error))
        return DONE

    def in_progress(self) -> Awaitable[None]:
        """See `TopicMessage.in_progress`."""
        self._member.progress(self._held)
        return DONE

    def reject(self, error: str = "") -> Awaitable[None]:
        """See `TopicMessage.reject`."""
        self._member.fail(self._held, None, _short(error))
        return DONE

    def _release(self) -> None:
        self._member.release(self._held)

    def _is_held(self) -> bool:
        """Return False once it is settled, or the relay has taken it back."""
        return self._member.holds(self._held)


def _short(error: object) -> str:
    return clean(str(error), ERROR_CHARS_MAX)[:ERROR_CHARS_MAX]
