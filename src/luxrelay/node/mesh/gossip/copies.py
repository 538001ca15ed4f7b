"""Recognises a header on its second topic, so that it is validated and charged only once.

A header travels on its namespace's topic and on ``headers/global``, and each topic must forward it.
The second copy has the same bytes as a header that was stored moments ago, so only its envelope is
checked: the announcement, unless it is the one already verified, and the blob. A copy that brings
the blob which the first one lacked is ingested, but no rate or fee is charged again.

The same goes for a header that a repair has stored just before gossip brings it. As a duplicate it
would not be forwarded, and would count against the peer that sent it.

Source: LP-6420 §2.2, §4.3; decisions G2, G20; 20-23.
"""

import threading
from collections import OrderedDict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus import Code, Verdict, VerdictKind
from luxrelay.bus.verdict import ignore
from luxrelay.node.core.commit.batch import Batch

HEADERS_MAX: Final = 16_384
"""Accepted headers remembered for their second topic; beyond it the oldest is forgotten."""

PASSED_ON: Final = Verdict(
    VerdictKind.ACCEPT, Code.DUPLICATE, "the header was stored from its other topic"
)
"""The verdict on a second copy: its topic forwards it, and nothing else is done with it."""

IngestBatch = Callable[[Batch], Sequence[Verdict]]
"""Validates and stores a batch; returns the verdict on each row."""
CheckEnvelope = Callable[[Batch, int], Verdict]
"""Checks the announcement and blob of a row whose header was accepted earlier."""
_Announced = tuple[bytes, bytes, int] | None
"""Source, signature and time of a header's announcement; None for a header of a batch."""


@dataclass(slots=True)
class _Accepted:
    """A header that was recently accepted from gossip."""

    announced: _Announced
    """The verified announcement that brought it first."""
    blob: bool
    """Whether its blob came with it, or there is none."""
    topics: set[str] = field(default_factory=set)
    """Topics that it was accepted on."""


class SecondCopies:
    """Remembers which headers were accepted on which topic; one batch at a time."""

    def __init__(
        self, ingest: IngestBatch, check_envelope: CheckEnvelope, *, headers_max: int = HEADERS_MAX
    ) -> None:
        self._ingest = ingest
        self._check_envelope = check_envelope
        self._max = headers_max
        self._lock = threading.Lock()
        self._headers: OrderedDict[bytes, _Accepted] = OrderedDict()

    def __len__(self) -> int:
        return len(self._headers)

    def ingest(self, batch: Batch, topics: Sequence[str]) -> list[Verdict]:
        """Ingest the first copies; return the verdict on each row, given the topic of each.

        A header that occurs twice in the batch is validated once, unless its first copy fails.
        """
        verdicts: dict[int, Verdict] = {}
        left: Sequence[int] = range(len(batch))
        with self._lock:
            while left:
                left = self._round(batch, left, topics, verdicts)
        return [verdicts[row] for row in range(len(batch))]

    def expect(self, stored: Batch, since_ms: int) -> None:
        """Remember the headers, dated since a time, that were accepted apart from gossip."""
        rows = [row for row, header in enumerate(stored.headers) if header.timestamp >= since_ms]
        with self._lock:
            for row in rows:
                whole = stored.blobs[row] is not None or not stored.headers[row].blob_len
                self._remember(_key(stored, row), None).blob |= whole

    def _remember(self, key: bytes, announced: _Announced) -> _Accepted:
        if (known := self._headers.get(key)) is None:
            known = self._headers[key] = _Accepted(announced, blob=False)
            if len(self._headers) > self._max:
                self._headers.popitem(last=False)
        return known

    def _round(
        self, batch: Batch, rows: Sequence[int], topics: Sequence[str], verdicts: dict[int, Verdict]
    ) -> list[int]:
        """Decide on one copy of each header; return the rows that wait for that decision."""
        first: dict[bytes, int] = {}
        later = []
        for row in rows:
            key = _key(batch, row)
            known = self._headers.get(key)
            if known is not None and (known.blob or batch.blobs[row] is None):
                verdicts[row] = self._another(batch, row, known, topics[row])
            elif key in first:
                later.append(row)
            else:
                first[key] = row
                if known is not None:
                    batch.charged.add(row)
        if chosen := list(first.values()):
            part = batch if len(chosen) == len(batch) else batch.select(chosen)
            for row, verdict in zip(chosen, self._ingest(part), strict=True):
                verdicts[row] = self._settled(batch, row, topics[row], verdict)
        return later

    def _another(self, batch: Batch, row: int, known: _Accepted, topic: str) -> Verdict:
        """Return the verdict on another copy of an accepted header."""
        if topic in known.topics:
            return ignore(Code.DUPLICATE, "already forwarded on this topic (LP-6420 §4.3)")
        same = batch.blobs[row] is None and _announced(batch, row) == known.announced
        verdict = PASSED_ON if same else self._check_envelope(batch, row)
        if not verdict.accepted:
            return verdict
        known.topics.add(topic)
        return PASSED_ON

    def _settled(self, batch: Batch, row: int, topic: str, verdict: Verdict) -> Verdict:
        header, key = batch.headers[row], _key(batch, row)
        known = self._headers.get(key)
        if verdict.accepted:
            known = self._remember(key, _announced(batch, row))
            known.topics.add(topic)
            known.blob |= batch.blobs[row] is not None or not header.blob_len
        elif known is not None and verdict.code is Code.DUPLICATE:  # its blob came another way
            known.blob = True
            return self._another(batch, row, known, topic)
        return verdict


def _key(batch: Batch, row: int) -> bytes:
    """Include the parent: only validation shows whether a header belongs under another."""
    return batch.headers[row].digest + batch.parents[row]


def _announced(batch: Batch, row: int) -> _Announced:
    found = batch.announcements[row]
    return None if found is None else (found.source, found.signature, found.timestamp_ms)
