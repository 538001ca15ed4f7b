"""`PageProver`: the proofs of a page's messages, for which each day is read and hashed once."""

from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from datetime import date
from typing import NamedTuple

import pyarrow.compute as pc

from luxrelay.archive.query.answers import ArchivedMessage
from luxrelay.archive.rows.proofs import DayTree
from luxrelay.archive.rows.schema import MESSAGES, ROOTS
from luxrelay.archive.tables.delta import is_in, table_rows
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.archive.tables.snapshot import TableSnapshot
from luxrelay.bus.inclusion import InclusionProof
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import prune_key

Proven = tuple[InclusionProof, bytes] | None
"""A proof and the root that it leads to; None while the day has no root."""


class _LaneDay(NamedTuple):
    day: date
    lane: bytes
    tree: DayTree | None
    """None unless the table of roots has one for as many messages."""
    root: bytes

    def prove(self, message: ArchivedMessage) -> Proven:
        if self.tree is None:
            return None
        wanted = message.place.seq, message.pack_id
        proof = self.tree.prove(wanted)
        if not proof.holds(*wanted, self.root):
            raise ArchiveError(
                "the root of the day is not the one of its messages",
                where=f"namespace {self.lane.hex()}, {self.day}",
                hint="run `luxrelay archive audit`",
                code="archive.failed",
            )
        return proof, self.root


class PageProver:
    """Has one tree in memory at a time, and keeps the last for the next page."""

    def __init__(self, folder: ArchiveFolder, table: TableSnapshot) -> None:
        self._folder = folder
        self._table = table
        self._version = table.version
        self._last: _LaneDay | None = None

    def prove(self, messages: Sequence[ArchivedMessage]) -> list[Proven]:
        """Return the proof of each message; raises as `ArchiveReader.prove`."""
        places = defaultdict[date, dict[bytes, list[int]]](dict)
        for at, each in enumerate(messages):
            places[each.date].setdefault(each.place.namespace_id, []).append(at)
        found: list[Proven] = [None] * len(messages)
        for day, lanes in places.items():
            for lane_day in self._lane_days(day, lanes.keys()):
                for at in lanes[lane_day.lane]:
                    found[at] = lane_day.prove(messages[at])
        return found

    def _lane_days(self, day: date, lanes: Collection[bytes]) -> Iterator[_LaneDay]:
        last = self._last
        if last and (last.day, self._version) == (day, self._table.version) and last.lane in lanes:
            yield last
            lanes = [each for each in lanes if each != last.lane]
        if not lanes:
            return
        on_day = pc.field("date") == day
        named = on_day & is_in(ROOTS, "namespace_id", lanes)
        written = table_rows(self._folder, ROOTS, ["namespace_id", "root", "messages"], named)
        roots = {row["namespace_id"]: row for row in written.to_pylist()}
        keys = [prune_key(each) or 0 for each in lanes]
        # Unlike a set, bounds rule files out by their statistics.
        near = (pc.field("namespace_key") >= min(keys)) & (pc.field("namespace_key") <= max(keys))
        condition = on_day & near & is_in(MESSAGES, "namespace_id", lanes)
        rows = self._table.rows(["namespace_id", "seq", "content_id"], condition)
        self._version = self._table.version
        for lane in lanes:
            own = rows.filter(is_in(MESSAGES, "namespace_id", [lane]))
            tree, root = None, b""
            if lane in roots and roots[lane]["messages"] == own.num_rows:
                leaves = zip(own["seq"].to_pylist(), own["content_id"].to_pylist(), strict=True)
                tree = DayTree(lane, (day - date(1970, 1, 1)).days, leaves)
                root = roots[lane]["root"]
            self._last = _LaneDay(day, lane, tree, root)
            yield self._last
