"""Served messages as Arrow batches of ``schema.RAW``."""

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus.finality import FinalityState
from luxrelay.spark.rows.schema import EXCERPT, HASHED, MAX_I64, RAW, SKIPPED
from luxrelay.spark.source.connection import (
    Served,
)
from luxrelay.spark.source.offsets import (
    Span,
)
from luxrelay.sync.messages import WireMessage

BATCH_ROWS: Final = 4_096
BATCH_BYTES: Final = 8 * 1024 * 1024
"""An Arrow batch ends at this many rows or bytes, whichever comes first."""
_SCHEMA: Final = RAW.arrow()
_STATES: Final = frozenset(map(int, FinalityState))

Answer = tuple[str, bytes, Served]
"""A relay, a namespace, and messages that the relay has served of it."""


class HashedMessage(WireMessage):
    """A message whose payload this process has found to match the header's commitment."""

    __slots__ = ()


class SkippedMessage(WireMessage):
    """A header whose payload was not asked for, because another relay has served it."""

    __slots__ = ()


def size_of(message: WireMessage) -> int:
    """Return the bytes of a message's row."""
    return len(message.header) + len(message.blob) + len(message.sidecar) + len(message.excerpt)


def raw_rows(served: Iterable[tuple[str, bytes, WireMessage]]) -> Iterator[pa.RecordBatch]:
    """Yield raw batches of messages, each given with its relay and its parent."""
    parents: dict[bytes, bytes] = {}
    rows = RawRows(parents)
    for relay, parent, message in served:
        parents[message.namespace_id] = parent
        yield from rows.add(relay, message.namespace_id, ([message], [message.seq]))
    yield from rows.rest()


class RawRows:
    """Collects raw rows into Arrow batches of bounded size, column by column."""

    def __init__(self, parents: Mapping[bytes, bytes]) -> None:
        self._parents = parents
        self._clear()

    def _clear(self) -> None:
        self._rows = self._bytes = 0
        # what many rows share: relay, namespace, parent, and how many they are
        self._runs: list[tuple[str, bytes, bytes | None, int]] = []
        self._messages: list[WireMessage | None] = []
        self._seqs: list[int] = []

    def add(self, relay: str, namespace: bytes, served: Served) -> Iterator[pa.RecordBatch]:
        """Add served messages; yield each batch that is full."""
        messages, seqs = served
        sizes, first = [*map(size_of, messages)], 0
        while first < len(messages):
            last = self._room(first, sizes)
            part = messages[first:last], seqs[first:last]
            yield from self.add_together([(relay, namespace, part)])
            first = last

    def add_together(self, answers: Iterable[Answer]) -> Iterator[pa.RecordBatch]:
        """Add messages to one batch, however many they are; yield it if it is full."""
        for relay, namespace, (messages, seqs) in answers:
            parent = self._parents.get(namespace, namespace)
            self._runs.append((relay, namespace, parent, len(messages)))
            self._messages += messages
            self._seqs += seqs
            self._rows += len(messages)
            self._bytes += sum(map(size_of, messages))
        if self._rows >= BATCH_ROWS or self._bytes >= BATCH_BYTES:
            yield from self.rest()

    def _room(self, first: int, sizes: Sequence[int]) -> int:
        """Return up to where this batch takes messages: the one that fills it is its last."""
        last = min(len(sizes), first + BATCH_ROWS - self._rows)
        if self._bytes + sum(sizes[first:last]) < BATCH_BYTES:
            return last
        ends = list(accumulate(sizes[first:last], initial=self._bytes))
        return first + bisect_left(ends, BATCH_BYTES)

    def add_unread(self, relay: str, span: Span) -> Iterator[pa.RecordBatch]:
        """Add the marker row for a range that was not read from a relay."""
        self._runs.append((relay, span.namespace, None, 1))
        self._messages.append(None)
        self._seqs.append(span.first)
        self._rows += 1
        if self._rows >= BATCH_ROWS:
            yield from self.rest()

    def rest(self) -> Iterator[pa.RecordBatch]:
        """Yield what is left, if anything."""
        if self._rows:
            yield self._batch()
        self._clear()

    def _batch(self) -> pa.RecordBatch:
        relays, namespaces, parents, counts = zip(*self._runs, strict=True)
        runs = pa.array(np.repeat(np.arange(len(counts)), counts))
        messages = self._messages
        numbers = [
            (None, None, None)
            if each is None
            else (each.received_at, each.expires_at, each.finality)
            for each in messages
        ]
        received, expires, finality = zip(*numbers, strict=True)
        columns: dict[str, pa.Array] = {
            "relay": pa.array(relays, pa.string()).take(runs),
            "namespace": pa.array(namespaces, pa.binary()).take(runs),
            "parent": pa.array(parents, pa.binary()).take(runs),
            "seq": pa.array(self._seqs, pa.int64()),
            "header": pa.array([each and each.header for each in messages], pa.binary()),
            "blob": pa.array([each and (each.blob or None) for each in messages], pa.binary()),
            "received_at": _times(received),
            "expires_at": _times(expires),
            "finality": _states(finality),
            "sidecar": pa.array(
                [each and (each.sidecar or None) for each in messages], pa.binary()
            ),
        }
        batch = pa.RecordBatch.from_arrays([columns[name] for name in RAW.names], schema=_SCHEMA)
        for name, kind in ((HASHED, HashedMessage), (SKIPPED, SkippedMessage)):
            if any(marks := [type(each) is kind for each in messages]):
                batch = batch.append_column(name, pa.array(marks))
        if any(excerpts := [each and (each.excerpt or None) for each in messages]):
            batch = batch.append_column(EXCERPT, pa.array(excerpts, pa.binary()))
        return batch


def _times(values: Sequence[int | None]) -> pa.Array:
    """Return times of the wire, u64, as a table holds them."""
    array = pa.array(values, pa.uint64())
    return pc.min_element_wise(array, pa.scalar(MAX_I64, pa.uint64()), skip_nulls=False).cast(
        pa.int64()
    )


def _states(values: Sequence[int | None]) -> pa.Array:
    """Return finality states as a column; an unknown state becomes 0, pending."""
    if not _STATES.issuperset(values):
        values = [value if value is None or value in _STATES else 0 for value in values]
    return pa.array(values, pa.int32())
