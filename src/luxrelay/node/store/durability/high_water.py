"""The high-water mark: a file beside the database that reveals lost rows at opening.

RocksDB opens without an error after its log or manifest was damaged or truncated, with the newest
rows missing. With durability ``os``, a power cut also loses what the system had not yet written.

The mark holds the sequence number of the last row, the number of messages, and the heads of the
`HEADS_MAX` namespaces written last. While there are writes, a thread rewrites it at most every
``high_water_interval_ms`` and *then* syncs the log, so a mark may claim more than is on disk, never
less. With ``os`` a crash thus loses at most one interval, and what the mark claimed is reported
with its namespaces. Closing writes a last mark.

Changes here also concern docs/explanation/store.md and tests/chaos.

Source: ADR 0006 §4; decision P43.
"""

import errno
import json
import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final
from zlib import crc32

from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.errors import StoreError
from luxrelay.node.store.ledger import Ledger

MARK: Final = "luxrelay-mark"
HEADS_MAX: Final = 1_000
"""Namespaces named in a mark, those written last."""
MARK_BYTES_MAX: Final = 256 * 1024
NAMED_MAX: Final = 20
"""Namespaces named in a report."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HighWaterMark:
    """The database's sequence number and row counts at one moment."""

    sequence: int
    """RocksDB's number of the last row written."""
    messages: int
    """The number of stored messages."""
    heads: Mapping[NamespaceId, int] = field(default_factory=dict)
    """Latest sequence of the namespaces written last."""
    others: int = 0
    """Namespaces that are not named."""
    clean: bool = False
    """True for the mark of a store that was closed."""

    def encode(self) -> bytes:
        """Return the mark as bytes with a checksum."""
        text = json.dumps(
            {
                "sequence": self.sequence,
                "messages": self.messages,
                "heads": {name.hex(): latest for name, latest in self.heads.items()},
                "others": self.others,
                "clean": self.clean,
            }
        ).encode()
        return b"luxrelay mark 1 %08x\n" % crc32(text) + text

    @classmethod
    def decode(cls, data: bytes) -> HighWaterMark:
        """Return the mark that ``data`` encodes.

        Raises:
            StoreError: ``store.corrupt``, the only error for any input.

        """
        head, _, text = data.partition(b"\n")
        if head != b"luxrelay mark 1 %08x" % crc32(text):
            raise StoreError(
                "the store's mark of its last write cannot be read", code="store.corrupt"
            )
        try:
            value = json.loads(text)
            heads = {NamespaceId(from_hex(k)): int(v) for k, v in value["heads"].items()}
            return cls(
                sequence=int(value["sequence"]),
                messages=int(value["messages"]),
                heads=heads,
                others=int(value["others"]),
                clean=bool(value["clean"]),
            )
        except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
            raise StoreError(
                "the store's mark of its last write cannot be read", code="store.corrupt"
            ) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class Loss:
    """What a store was found to have lost when it was opened."""

    rows: int
    """The number of lost rows, of any kind."""
    messages: int
    """A lower bound of the number of lost messages."""
    namespaces: Mapping[NamespaceId, tuple[int, int]]
    """The current and the former latest sequence of each namespace known to have lost messages."""
    others: int
    """The number of other namespaces, which may have lost some too."""
    unreadable: bool = False
    """True when the mark itself is damaged: nothing is known."""

    def lines(self) -> list[str]:
        """Return what an operator has to know."""
        if self.unreadable:
            return ["the store's mark of its last write is damaged: losses would not be noticed"]
        first = f"the store has lost {self.rows} rows, at least {self.messages} messages"
        found = [first + "; catching up brings what peers still have"]
        for name, (latest, was) in list(self.namespaces.items())[:NAMED_MAX]:
            found.append(f"namespace {name.hex()} reached sequence {was}, now {latest}")
        unnamed = self.others + max(0, len(self.namespaces) - NAMED_MAX)
        if unnamed:
            found.append(f"{unnamed} more namespaces may have lost messages")
        return found


def read(folder: Path) -> HighWaterMark | Loss | None:
    """Return the mark in ``folder``, None without one; a damaged one is a loss itself.

    Read it before the database is opened: a node may write both meanwhile.

    Raises:
        StoreError: ``store.io``.

    """
    try:
        return HighWaterMark.decode(read_bounded(folder / MARK, MARK_BYTES_MAX))
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        if error.errno != errno.EFBIG:
            raise _refused(error, folder) from error
        return Loss(rows=0, messages=0, namespaces={}, others=0, unreadable=True)
    except StoreError:
        return Loss(rows=0, messages=0, namespaces={}, others=0, unreadable=True)


def compare(
    high_water_mark: HighWaterMark | Loss | None, sequence: int, ledger: Ledger
) -> Loss | None:
    """Return what the store lacks compared with a mark; None for nothing, or without a mark."""
    if not isinstance(high_water_mark, HighWaterMark):
        return high_water_mark
    if sequence >= high_water_mark.sequence:
        return None
    latest = {name: ledger.head(name).latest_seq for name in high_water_mark.heads}
    return Loss(
        rows=high_water_mark.sequence - sequence,
        messages=max(0, high_water_mark.messages - ledger.messages),
        namespaces={
            name: (latest[name], was)
            for name, was in high_water_mark.heads.items()
            if latest[name] < was
        },
        others=high_water_mark.others,
    )


def write(folder: Path, high_water_mark: HighWaterMark) -> None:
    """Replace the mark atomically and durably.

    Raises:
        StoreError: ``store.io``.

    """
    try:
        write_whole(folder / MARK, high_water_mark.encode())
    except OSError as error:
        raise _refused(error, folder) from error


class HighWaterWriter:
    """Writes a mark after each write to the store, at most once an interval."""

    def __init__(
        self,
        folder: Path,
        interval_s: float,
        take: Callable[[], HighWaterMark],
        after: Callable[[], None],
    ) -> None:
        """Write the marks that ``take`` returns; a StoreError only skips that mark.

        ``after`` is called after each mark, in the writer's thread.
        """
        self._folder = folder
        self._interval_s = interval_s
        self._take = take
        self._after = after
        self._work = threading.Event()
        self._stop = threading.Event()
        self.written = 0
        """Marks written."""
        self._thread = threading.Thread(target=self._run, name="store-mark", daemon=True)
        self._thread.start()

    def touch(self) -> None:
        """Signal a write."""
        if not self._work.is_set():  # it stays set for most of an interval, and setting is slow
            self._work.set()

    def close(self) -> None:
        """End the thread and wait for it."""
        self._stop.set()
        self._work.set()
        self._thread.join()

    def _run(self) -> None:
        while True:
            self._work.wait()
            if self._stop.is_set():
                return
            self._work.clear()
            try:
                write(self._folder, self._take())
                self.written += 1
                self._after()
            except StoreError:
                pass  # the next put will hit the same disk error and report it
            self._stop.wait(self._interval_s)


def _refused(error: OSError, folder: Path) -> StoreError:
    return StoreError(f"the mark cannot be kept: {error.strerror}", where=str(folder / MARK))
