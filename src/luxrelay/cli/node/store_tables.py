"""The topics' tables in the files of `store export`.

An entry proves itself, as a message does. The marks of erased keys have no signature, so they count
with ``--with-state`` only.
"""

from collections import defaultdict
from collections.abc import Iterator
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import MsgHeader, NamespaceId, topic_namespace, verify_headers
from luxrelay.bus.tables.keyed import KEY_HASH_BYTES, ORDER_BYTES
from luxrelay.bus.tables.page import parse_bitmap
from luxrelay.errors import InputError
from luxrelay.node.store import RelayStore
from luxrelay.node.store.tables.copying import all_entries, all_marks
from luxrelay.node.store.tables.rows import KeyMarks
from luxrelay.node.store.tables.start import TableStart
from luxrelay.node.store.tables.topic_table import TableEntry

TABLE_LINES: Final = "tableEntry", "tableKey"
_BATCH_BYTES: Final = 1024 * 1024


def table_lines(
    store: RelayStore, chosen: NamespaceId | None, *, with_state: bool
) -> Iterator[dict[str, Any]]:
    """Yield the lines of all tables, or of one topic's."""
    for table in store.tables:
        if chosen not in {None, table.topic} or table.state.off_ms:
            continue
        start = {"start": table.start.to_json()} if table.start.after_ms else {}
        for name, marks in all_marks(table) if with_state else ():
            yield {
                "state": "tableKey",
                "topic": table.state.name,
                "keyHash": to_hex(name),
                "erasedUpTo": to_hex(marks.floor),
                "repeats": [list(map(to_hex, each)) for each in marks.repeats],
                **start,
            }
        for entry in all_entries(table):
            yield {
                "state": "tableEntry",
                "topic": table.state.name,
                "header": to_hex(entry.header.encode()),
                "excerpt" if entry.is_excerpt else "blob": to_hex(entry.content),
                "records": f"{entry.records:x}",
                **start,
            }


class ImportedTables:
    """Merges such lines into a store's tables, where an older record replaces nothing."""

    def __init__(self, store: RelayStore, bound: str, now_ms: int, *, believed: bool) -> None:
        self._store = store
        self._bound = bound
        self._now_ms = now_ms
        self._believed = believed
        self._entries: defaultdict[str, list[TableEntry]] = defaultdict(list)
        self._marks: defaultdict[str, list[tuple[bytes, KeyMarks]]] = defaultdict(list)
        self._starts: dict[str, TableStart] = {}
        self._size_bytes = 0

    def take(self, line: dict[str, Any]) -> None:
        """Take a line; raises `LuxRelayError` if it is malformed or forged."""
        try:
            topic = topic_namespace(name := line["topic"])
            self._starts[name] = TableStart.from_json(line.get("start", [0, 0]))
            if line["state"] == "tableKey":
                marks = _marks(line)
                self._marks[name] += [marks] * self._believed
                self._size_bytes += ORDER_BYTES
            else:
                entry = _entry(line)
                if not (
                    entry.is_intact(topic) and all(verify_headers([entry.header], self._bound))
                ):
                    raise InputError("its sender has not signed it", where="a table's entry")
                self._entries[name].append(entry)
                self._size_bytes += len(entry.content) + len(entry.header.encode())
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            raise InputError("it is malformed", where="a line of a table") from error
        if self._size_bytes >= _BATCH_BYTES:
            self.write()

    def write(self) -> None:
        """Write what was taken."""
        entries, marks = self._entries, self._marks
        for name in entries.keys() | marks.keys():
            self._store.topic_rows.restore([name])
            start = self._starts.pop(name)
            self._store.tables.restore(
                name, entries.pop(name, ()), marks.pop(name, ()), start, self._now_ms
            )
        self._size_bytes = 0


def _marks(line: dict[str, Any]) -> tuple[bytes, KeyMarks]:
    floor = from_hex(line["erasedUpTo"]) and from_hex(line["erasedUpTo"], ORDER_BYTES)
    repeats = tuple(
        (from_hex(x, ORDER_BYTES), from_hex(y, ORDER_BYTES)) for x, y in line["repeats"]
    )
    return from_hex(line["keyHash"], KEY_HASH_BYTES), KeyMarks(floor, repeats)


def _entry(line: dict[str, Any]) -> TableEntry:
    header, is_excerpt = MsgHeader.decode(from_hex(line["header"])), "excerpt" in line
    content = from_hex(line["excerpt" if is_excerpt else "blob"])
    return TableEntry(header, content, is_excerpt, parse_bitmap(line["records"]))
