"""`RetiredLanes`: where the lanes ended that a relay's horizon has passed. There is no I/O here.

Such a lane is no longer named to relays. But the horizon is only a relay's word, and a reader that
forgot the lane could not see a hole before its next message. So the last `RETIRED_MAX` are
remembered. Beyond that only a time remains, up to which an unknown lane may have been read.
"""

from __future__ import annotations

import struct
from base64 import b64decode, b64encode
from collections import OrderedDict
from typing import Any, Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U64

RETIRED_MAX: Final = 8192
_KEY_BYTES: Final = 8
_ROW: Final = struct.Struct(f">{_KEY_BYTES}sQQQ")


class RetiredEnd(NamedTuple):
    """The fields are those of `Lane`."""

    seq: int
    newest_ms: int
    origin_seq: int


class RetiredLanes:
    """By the last bytes of their ids."""

    def __init__(self) -> None:
        self._ends: OrderedDict[bytes, RetiredEnd] = OrderedDict()
        self.forgotten_ms = 0
        """The newest date of a lane that is no longer remembered."""

    def get(self, lane: NamespaceId) -> RetiredEnd | None:
        """Return the end of a lane, if it is remembered."""
        return self._ends.get(lane[-_KEY_BYTES:])

    def add(self, lane: NamespaceId, end: RetiredEnd) -> None:
        """Remember the end of a lane, in place of the oldest if there is no room."""
        self._ends.pop(lane[-_KEY_BYTES:], None)
        self._ends[lane[-_KEY_BYTES:]] = end
        if len(self._ends) > RETIRED_MAX:
            _, oldest = self._ends.popitem(last=False)
            self.forgotten_ms = max(self.forgotten_ms, oldest.newest_ms)

    def discard(self, lane: NamespaceId) -> None:
        """Have a lane read from its beginning when it is next met."""
        self._ends.pop(lane[-_KEY_BYTES:], None)

    def snapshot(self) -> list[Any]:
        """Return the state, as JSON."""
        ends = self._ends.items()  # earlier releases have saved any number that a relay sent
        rows = (_ROW.pack(key, *(min(max(0, x), MAX_U64) for x in end)) for key, end in ends)
        return [self.forgotten_ms, b64encode(b"".join(rows)).decode()]

    def restore(self, snapshot: Any) -> None:
        """Load a snapshot; raises what a wrong form raises."""
        forgotten_ms, text = snapshot
        if len(rows := b64decode(text, validate=True)) % _ROW.size:
            raise ValueError("the retired lanes are cut off")
        self._ends = OrderedDict((key, RetiredEnd(*end)) for key, *end in _ROW.iter_unpack(rows))
        self.forgotten_ms = int(forgotten_ms)
