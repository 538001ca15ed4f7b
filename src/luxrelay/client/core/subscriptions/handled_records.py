"""`HandledRecords`: the handled records of packs that the position has not passed as a whole.

That is the pack in hand, any that an earlier run was reading when it ended, and those of which only
an excerpt has come, since a relay may yet give more. A pack that is no longer remembered is
repeated, and never lost. There is no I/O here.
"""

import json
from collections import OrderedDict
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.model.requests import HANDLED_BYTES
from luxrelay.bus.seq_ranges import SeqRanges, union, within

PACKS_MAX: Final = 16_384


class Records(NamedTuple):
    """Some records of a pack."""

    name: bytes
    """The pack's `short_id`."""
    indexes: SeqRanges

    def below(self, index: int) -> Records:
        """Return the records that come before a given one."""
        return Records(self.name, within(self.indexes, 0, index - 1))

    def encode(self) -> bytes:
        """Return the position's record that says they are handled."""
        return json.dumps([self.name.hex(), self.indexes], separators=(",", ":")).encode()

    @classmethod
    def of(cls, name: str, indexes: Any) -> Records:
        """Parse the members of such a record; raises what a wrong form raises."""
        return cls(from_hex(name, HANDLED_BYTES), [(int(x), int(y)) for x, y in indexes])


class HandledRecords:
    """Remembers the handled records of packs that the position has not wholly passed.

    Any thread may call `of`.
    """

    def __init__(self) -> None:
        self._packs: OrderedDict[bytes, SeqRanges] = OrderedDict()

    def of(self, name: bytes) -> SeqRanges:
        """Return the handled indexes of a pack."""
        return self._packs.get(name, ())

    def add(self, records: Records) -> bool:
        """Remember records; False if none of them is new."""
        known = self.of(records.name)
        if not (indexes := union(known, records.indexes)):
            return False
        self._packs[records.name] = indexes
        self._packs.move_to_end(records.name)
        if len(self._packs) > PACKS_MAX:
            self._packs.popitem(last=False)
        return indexes != known

    def discard(self, name: bytes) -> None:
        """Forget a pack that is handled as a whole."""
        self._packs.pop(name, None)

    def snapshot(self) -> dict[str, SeqRanges]:
        """Return the state, as JSON."""
        return {name.hex(): indexes for name, indexes in self._packs.items()}
