"""`Fingerprints`: which messages of the runs have left their slots before they expired.

A run has one digest for all its messages, so it cannot tell a copy of one from another message with
the same sequence. While a message is stored, its slot can. Afterwards its fingerprint does.

The rows form *generations*, and the oldest goes first: a busy queue can finish more jobs in a day
than there is room for, and peers offer mostly the latest. Partners' lanes have their own limit.

====  ==================================================  ========================================
kind  key                                                 value
====  ==================================================  ========================================
f     generation ‖ lane ‖ last sequence ‖ a fingerprint   oldest and newest timestamp, and the
                                                          fingerprints of consecutive sequences
g     generation                                          `_Sums`
s                                                         `Fingerprints.since_ms`
====  ==================================================  ========================================

The rows are in the table `layout.RUNS`.
"""

from collections.abc import Iterator
from itertools import islice
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seals.seal import DAY_MS, EMPTY_DIGEST, SealPeriod, chained
from luxrelay.node.store import layout
from luxrelay.node.store.rocks import Database, RowBatch

FINGERPRINT_BYTES: Final = 8
_ROWS, _SUMS, _SINCE = b"f", b"g", b"s"
_GENERATION: Final = Struct(">?I")
"""Whether it is for partners' lanes, and its number."""
_TIMES: Final = Struct(">QQ")
_SUMS_VALUE: Final = Struct(">QQQ")
_ROW_SEQS_MAX: Final = 128
_READ_ROWS_MAX: Final = 4 * _ROW_SEQS_MAX
"""The most rows that are read for one request, in each generation."""
_GENERATIONS: Final = 8
"""That many full ones reach a limit."""

_Generation = tuple[bool, int]


class _Sums(NamedTuple):
    oldest_ms: int = MAX_U64
    newest_ms: int = 0
    size_bytes: int = 0


class DeletedMessage(NamedTuple):
    """A message that has left a slot, and the times between which it is dated."""

    fingerprint: bytes
    oldest_ms: int
    newest_ms: int


def fingerprint(content_id: bytes) -> bytes:
    """Return the start of the digest that a run of this message alone would have."""
    return chained(EMPTY_DIGEST, content_id)[:FINGERPRINT_BYTES]


class Fingerprints:
    """Stores the fingerprints. It changes under the writer's lock; any thread may read it."""

    def __init__(self, database: Database, max_storage_bytes: int) -> None:
        self._database = database
        self.bytes_max = max_storage_bytes // 20, max_storage_bytes // 40
        """The limits for the firm's own lanes, and for those of partners."""
        self.generations: dict[_Generation, _Sums] = {}
        """Replaced with each change."""
        self.since_ms: int | None = None
        """Release 0.7.0 may have deleted messages dated before it, and kept no record of that."""

    def load(self) -> None:
        """Read the sums of a store that records runs."""
        rows = self._database.table(layout.RUNS).scan(b"", b"", _SUMS)
        self.generations = {_GENERATION.unpack(x): _Sums(*_SUMS_VALUE.unpack(y)) for x, y in rows}
        if since := self._database.get(layout.RUNS, _SINCE):
            self.since_ms = layout.read_u64(since)

    def begin(self, since_ms: int) -> None:
        """Set `since_ms`, unless the store has one; not yet durable."""
        if self.since_ms is None:
            batch = self._database.batch()
            batch.put(layout.RUNS, _SINCE, layout.u64(since_ms))
            self._database.write(batch)
            self.since_ms = since_ms

    def trim(self, first_ms: int) -> list[tuple[bytes, bytes]]:
        """Delete the generations that are older than a time or exceed a limit.

        Returns:
            Ranges of keys that have their rows; each begins where its kind of lanes does.

        """
        dropped: list[tuple[bytes, bytes]] = []
        batch, kept, totals = self._database.batch(), dict[_Generation, _Sums](), [0, 0]
        for generation, sums in sorted(self.generations.items(), reverse=True):
            is_foreign, name = generation[0], _GENERATION.pack(*generation)
            totals[is_foreign] += sums.size_bytes
            if sums.newest_ms >= first_ms and totals[is_foreign] <= self.bytes_max[is_foreign]:
                kept[generation] = sums
            else:
                batch.delete(layout.RUNS, _SUMS + name)
                batch.delete_range(layout.RUNS, _ROWS + name, layout.after(_ROWS + name))
                dropped.append((_ROWS + name[:1], layout.after(_ROWS + name)))
        if dropped:
            self._database.write(batch)
            self.generations = kept
        return dropped

    def at(self, lane: bytes, seq: int, period: SealPeriod) -> Iterator[DeletedMessage]:
        """Yield the messages that have left a slot, and may be dated in a period."""
        for last, value in self._rows(lane, seq, seq + _ROW_SEQS_MAX - 1, period):
            if (end := len(value) - (last - seq) * FINGERPRINT_BYTES) > _TIMES.size:
                yield DeletedMessage(
                    value[end - FINGERPRINT_BYTES : end], *_TIMES.unpack_from(value)
                )

    def sequences_above(self, lane: bytes, seq: int, period: SealPeriod) -> Iterator[int]:
        """Yield some of the higher sequences of a lane that messages of a period have left."""
        return (last for last, _ in self._rows(lane, seq + 1, MAX_U64, period))

    def _rows(
        self, lane: bytes, low: int, high: int, period: SealPeriod
    ) -> Iterator[tuple[int, bytes]]:
        """Yield last sequence and value of the first rows that end between two sequences."""
        for generation, sums in self.generations.items():
            if low > MAX_U64 or not period.meets(sums.oldest_ms, sums.newest_ms):
                continue
            prefix, table = _GENERATION.pack(*generation) + lane, self._database.table(layout.RUNS)
            stop = layout.after(prefix + layout.u64(min(high, MAX_U64)))
            rows = [*islice(table.scan(prefix + layout.u64(low), stop, _ROWS), _READ_ROWS_MAX)]
            for key, value in rows:
                if period.meets(*_TIMES.unpack_from(value)):
                    yield layout.read_u64(key[len(prefix) : -FINGERPRINT_BYTES]), value


class NewFingerprints:
    """The fingerprints of one atomic write; only its own `at` sees them before `publish`."""

    def __init__(self, stored: Fingerprints) -> None:
        self._stored = stored
        self._slots: dict[tuple[bytes, int], list[DeletedMessage]] = {}
        self._foreign: set[bytes] = set()
        self._generations: dict[_Generation, _Sums] = {}

    def add(self, lane: bytes, seq: int, deleted: DeletedMessage, *, is_foreign: bool) -> None:
        """Remember a message."""
        self._slots.setdefault((lane, seq), []).append(deleted)
        if is_foreign:
            self._foreign.add(lane)

    def at(self, lane: bytes, seq: int, period: SealPeriod) -> list[DeletedMessage]:
        """Return `Fingerprints.at`, with those of this write."""
        new = (x for x in self._slots.get((lane, seq), ()) if period.meets(*x[1:]))
        return [*self._stored.at(lane, seq, period), *new]

    def stage(self, batch: RowBatch) -> None:
        """Put the rows into the batch that deletes the messages."""
        sums = self._generations = dict(self._stored.generations)
        latest = {is_foreign: (is_foreign, number) for is_foreign, number in sorted(sums)}
        for lane, last, messages in self._rows():
            is_foreign = lane in self._foreign
            oldest_ms = min(each.oldest_ms for each in messages)
            newest_ms = max(each.newest_ms for each in messages)
            generation = latest.get(is_foreign, (is_foreign, 0))
            before = sums.get(generation, _Sums())
            is_full = before.size_bytes > self._stored.bytes_max[is_foreign] // _GENERATIONS
            # Each day begins one, or a store that deletes little would keep its rows for ever.
            if is_full or 0 < before.newest_ms // DAY_MS < newest_ms // DAY_MS:
                generation, before = (is_foreign, generation[1] + 1), _Sums()
            name = _GENERATION.pack(*generation)
            key = _ROWS + name + lane + layout.u64(last) + messages[-1].fingerprint
            value = _TIMES.pack(oldest_ms, newest_ms) + b"".join(x.fingerprint for x in messages)
            latest[is_foreign] = generation
            sums[generation] = _Sums(
                min(before.oldest_ms, oldest_ms),
                max(before.newest_ms, newest_ms),
                before.size_bytes + len(key) + len(value),
            )
            batch.put(layout.RUNS, key, value)
        for generation, each in sums.items() - self._stored.generations.items():
            batch.put(layout.RUNS, _SUMS + _GENERATION.pack(*generation), _SUMS_VALUE.pack(*each))

    def _rows(self) -> Iterator[tuple[bytes, int, list[DeletedMessage]]]:
        """Yield a lane, a sequence, and the messages of consecutive sequences up to that one."""
        row: list[DeletedMessage] = []
        for (lane, seq), (deleted, *others) in sorted(self._slots.items()):
            row.append(deleted)
            if len(row) == _ROW_SEQS_MAX or (lane, seq + 1) not in self._slots:
                yield lane, seq, row
                row = []
            yield from ((lane, seq, [each]) for each in others)

    def publish(self) -> None:
        """Apply the written batch."""
        self._stored.generations = self._generations
