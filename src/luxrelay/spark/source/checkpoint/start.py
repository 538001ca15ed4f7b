"""The start of a query, which its first offset carries. Pure.

Spark saves where each micro-batch ends, but not where the first one begins: it asks the source
again at each run, when the options and the relays' messages may have changed. So the first offset
has these further keys:

    start:<key>                 each key of the position at which the batch begins
    before:<namespace>:<first>  last sequence of a range that was gone when the query began
    start                       0 if the batch is empty; else see `SavedStart.size`
"""

from collections.abc import Mapping
from dataclasses import replace
from typing import Final, NamedTuple

from luxrelay.spark.source.checkpoint.formats import upgraded
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.checkpoint.status import Status
from luxrelay.spark.source.offsets import Offsets, Span

_PREFIX: Final = "start:"


class SavedStart(NamedTuple):
    """Where the first micro-batch begins; by default it is empty, and begins at its end."""

    position: Position | None = None
    excused: tuple[Span, ...] = ()
    """The ranges above it that are no part of the batch."""
    size: int = 0
    """Only a converted offset has this count of the messages of a batch that began with the oldest
    ones."""

    @classmethod
    def parse(cls, offset: Mapping[str, int]) -> SavedStart | None:
        """Return the start in a checked offset; None if that ends a later batch."""
        offset = upgraded(offset)
        if inner := {x[len(_PREFIX) :]: y for x, y in offset.items() if x.startswith(_PREFIX)}:
            excused = (_span(x, y) for x, y in offset.items() if x.startswith("before:"))
            return cls(Position.parse(inner), tuple(sorted(excused)))
        if size := offset.get("start"):
            return cls(Position(), size=size)
        return cls() if "start" in offset else None

    def entries(self) -> Offsets:
        """Return its part of an offset."""
        if self.position is None:
            return {"start": 0}
        inner = replace(self.position, status=Status()).offset()
        excused = {f"before:{x.namespace.hex()}:{x.first}": x.last for x in self.excused}
        return {_PREFIX + key: value for key, value in inner.items()} | excused


def _span(key: str, last: int) -> Span:
    _, lane, first = key.split(":")
    return Span(bytes.fromhex(lane), int(first), last)
