"""`HandledMessages`: distinguishes a repeat from a new message where sequences cannot.

A sender may sign one sequence twice, so a position does not say which content of a slot was
handled. A relay sends both, and this drops the one that the application has had. It remembers the
ids of the last `RECENT_MIN` messages or more. Ids of contested slots are remembered apart, because
relays send those again on every connection until they expire. So are those of a partner's losses.

A message that is no longer remembered is repeated once, and never lost. There is no I/O here.
"""

from base64 import b64decode, b64encode
from collections import OrderedDict
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from luxrelay.bus import MsgHeader
from luxrelay.bus.model.requests import HANDLED_BYTES, HANDLED_MAX

RECENT_MIN: Final = 16_384
"""Ids in one generation; the one before the current is kept."""
CONTESTED_MAX: Final = 131_072


def short_id(header: MsgHeader) -> bytes:
    """Return the part of a content id that is remembered."""
    return header.content_id[:HANDLED_BYTES]


class HandledMessages:
    """The ids of handled messages."""

    def __init__(self) -> None:
        self._current: set[bytes] = set()
        self._previous: set[bytes] = set()
        self._current_ms = self._previous_ms = 0
        """The newest timestamp in each."""
        self.forgotten_ms = 0
        """Every handled message with a later timestamp is remembered."""
        self._contested: OrderedDict[bytes, None] = OrderedDict()

    def __contains__(self, header: MsgHeader) -> bool:
        name = short_id(header)
        return name in self._current or name in self._previous or name in self._contested

    def add(self, name: bytes, timestamp: int) -> None:
        """Remember a message by its `short_id`."""
        if len(self._current) >= RECENT_MIN:
            self.forgotten_ms = max(self.forgotten_ms, self._previous_ms)
            self._previous, self._previous_ms = self._current, self._current_ms
            self._current, self._current_ms = set(), 0
        self._current.add(name)
        self._current_ms = max(self._current_ms, timestamp)

    def has_contested(self, name: bytes) -> bool:
        """Return whether `add_contested` has had an id."""
        return name in self._contested

    def add_contested(self, name: bytes) -> bool:
        """Remember a content of a contested slot; False if it was remembered as one."""
        if name in self._contested:
            return False
        self._contested[name] = None
        if len(self._contested) > CONTESTED_MAX:
            self._contested.popitem(last=False)
        return True

    def named(self) -> list[bytes]:
        """Return the contested ids that a relay is asked to leave out."""
        return list(islice(reversed(self._contested), HANDLED_MAX))

    def snapshot(self) -> dict[str, Any]:
        """Return the state, as JSON."""
        return {
            "current": [self._current_ms, _packed(self._current)],
            "previous": [self._previous_ms, _packed(self._previous)],
            "forgotten": self.forgotten_ms,
            "contested": _packed(self._contested),
        }

    def restore(self, snapshot: Any) -> None:
        """Load a snapshot; raises what a wrong form raises."""
        (current_ms, current), (previous_ms, previous) = snapshot["current"], snapshot["previous"]
        self._current, self._current_ms = set(_unpacked(current)), int(current_ms)
        self._previous, self._previous_ms = set(_unpacked(previous)), int(previous_ms)
        self.forgotten_ms = int(snapshot["forgotten"])
        self._contested = OrderedDict.fromkeys(_unpacked(snapshot["contested"]))


def _packed(names: Iterable[bytes]) -> str:
    return b64encode(b"".join(names)).decode()


def _unpacked(text: str) -> list[bytes]:
    data = b64decode(text, validate=True)
    return [data[at : at + HANDLED_BYTES] for at in range(0, len(data), HANDLED_BYTES)]
