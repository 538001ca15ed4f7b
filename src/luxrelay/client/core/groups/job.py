"""`Job`: a message of a group that the application acknowledges or fails explicitly."""

import math
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from typing import Any, Final, Protocol

from luxrelay.base.parsing.text import clean
from luxrelay.bus.model.groups import ERROR_CHARS_MAX
from luxrelay.client.core.groups.lease import LeasedJob
from luxrelay.client.core.message import DONE, BoundMessage
from luxrelay.client.group import milliseconds


class SavingMember(Protocol):
    """What jobs need of their member."""

    ack_wait_s: float
    closed: bool
    block_on: Callable[[Callable[[], Coroutine[Any, Any, None]]], None]

    async def ack(self) -> None:
        """Wait until the relay has saved all acknowledgements."""


class _Settler(Protocol):
    """What a job needs of its member's `Holdings`."""

    def acknowledge(self, job: LeasedJob) -> None: ...

    def fail(self, job: LeasedJob, delay_ms: int | None, error: str = "") -> None: ...

    def release(self, job: LeasedJob, delay_ms: int) -> None: ...

    def progress(self, job: LeasedJob) -> None: ...


@dataclass(slots=True, weakref_slot=True, eq=False)
class MemberHandle:
    """Lives as long as the application refers to a job of a member; many jobs share one."""

    member: SavingMember
    holdings: _Settler


class Job(BoundMessage):
    """A message of a group, which the application acknowledges or fails explicitly.

    Its methods may be called in any thread.
    """

    __slots__ = ("_handle", "_leased")
    _handle: MemberHandle
    _leased: LeasedJob

    @property
    def _member(self) -> SavingMember:
        return self._handle.member

    def ack(self, *, wait: bool = False) -> Awaitable[None]:
        """See `TopicMessage.ack`."""
        if wait:
            self._member.block_on(self._ack_durably)
        else:
            self._handle.holdings.acknowledge(self._leased)
        return DONE

    async def _ack_durably(self) -> None:
        self._handle.holdings.acknowledge(
            self._leased
        )  # only here, so that a refused wait finishes nothing
        await self._member.ack()

    def nak(self, delay_s: float = 0.0, error: str = "") -> Awaitable[None]:
        """See `TopicMessage.nak`."""
        self._handle.holdings.fail(self._leased, milliseconds(delay_s, "delay_s"), _short(error))
        return DONE

    def in_progress(self) -> Awaitable[None]:
        """See `TopicMessage.in_progress`."""
        self._handle.holdings.progress(self._leased)
        return DONE

    def reject(self, error: str = "") -> Awaitable[None]:
        """See `TopicMessage.reject`."""
        self._handle.holdings.fail(self._leased, None, _short(error))
        return DONE

    def _release(self, delay_s: float = 0.0) -> None:
        """Give it back without an attempt, to be delivered again after a delay."""
        self._handle.holdings.release(self._leased, math.ceil(1000 * delay_s))


set_handle: Final[Callable[[Job, MemberHandle], None]] = vars(Job)["_handle"].__set__
set_leased: Final[Callable[[Job, LeasedJob], None]] = vars(Job)["_leased"].__set__
"""These fill the slots of a job, which is frozen."""


def _short(error: object) -> str:
    return clean(str(error), ERROR_CHARS_MAX)[:ERROR_CHARS_MAX]
