"""A memory budget for responses that their clients have not read yet.

A client that asks for pages and reads nothing would keep them in memory until ``stall_ms``. When
the budget is exceeded, the oldest response of the client that has most bytes pending is dropped, so
other readers lose nothing. One response always fits.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager


class _UnreadResponse:
    def __init__(self, owner: bytes, size: int, end: Callable[[], object]) -> None:
        self.owner = owner
        self.size = size
        self.end = end


class Unread:
    """Counts the bytes of the responses that are being sent."""

    def __init__(self, bytes_max: int) -> None:
        """Start with none of ``bytes_max``."""
        self._max = bytes_max
        self._answers: dict[_UnreadResponse, None] = {}
        self._of: dict[bytes, int] = {}
        """Bytes by owner."""
        self.ended = 0
        """Answers that made room for others."""

    @property
    def held(self) -> int:
        """Bytes held now."""
        return sum(self._of.values())

    @contextmanager
    def holding(self, owner: bytes, size: int, end: Callable[[], object]) -> Iterator[None]:
        """Count an answer of ``owner`` while it is taken; ``end`` is called if it loses its room.

        Units: bytes.
        """
        answer = _UnreadResponse(owner, size, end)
        self._of[owner] = self._of.get(owner, 0) + size
        while self._answers and self.held > self._max:
            self._make_room()
        self._answers[answer] = None
        try:
            yield
        finally:
            if answer in self._answers:
                self._leave(answer)

    def _make_room(self) -> None:
        holders = {each.owner for each in self._answers}
        most = max(holders, key=lambda owner: self._of[owner])
        oldest = next(each for each in self._answers if each.owner == most)
        self._leave(oldest)
        self.ended += 1
        oldest.end()

    def _leave(self, answer: _UnreadResponse) -> None:
        del self._answers[answer]
        self._of[answer.owner] -= answer.size
        if not self._of[answer.owner]:
            del self._of[answer.owner]
