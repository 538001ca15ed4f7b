"""`RunPager`: reads the runs of one part of a seal, as its reader may see them."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.seals.erased import DatedErasure
from luxrelay.bus.seals.seal import SealedRun, SealPeriod
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.store import layout
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.sealing.cutting import RunMessage, cut
from luxrelay.node.store.sealing.table import RunKind

_PAGE_RUNS: Final = 512
"""This many runs take about 100 kB in a seal, which cross a link of 64 kbit/s within `FETCH_S`."""
_PAGE_ERASED: Final = 1024
_PAGE_ROWS: Final = 65_536
"""A page ends early once it has read this many rows in order to cut runs."""


class RunQuery(NamedTuple):
    """What a part of a seal is about, and for whom."""

    topic: NamespaceId
    name: str
    """The topic's name; empty if it is not known."""
    period: SealPeriod
    start: bytes
    now_ms: int
    visible: Sequence[SealPeriod]
    """The times of which the reader may learn; they do not touch."""
    with_retries: bool
    """Whether the reader is of the relay's own firm."""
    is_exact: bool
    """Whether runs are cut to the period wherever possible, so that the seal needs nothing outside
    it."""


@dataclass(slots=True)
class RunPage:
    """The runs of one part of a seal, and what they may lack."""

    runs: list[SealedRun] = field(default_factory=list)
    stop: bytes = b""
    """The position of the next run; empty after the last."""
    hidden: list[SealPeriod] = field(default_factory=list)
    """The times of the runs that are left out, because only a part of them is visible."""
    doubted: list[SealPeriod] = field(default_factory=list)
    """The times of the messages that are recorded as `RunKind.DOUBT`."""
    erased: list[DatedErasure] = field(default_factory=list)
    """The erasures of the whole day; only the firm's own readers get them."""
    lacks_erased: bool = False
    """Whether the records of that day's erasures may be incomplete."""
    omits_retries: bool = False
    floor_ms: int = 0
    """Messages dated before this time may have no run."""
    partners_floor_ms: int = 0
    """Messages that partners have brought may have no run if they are dated before this time."""
    is_overflown: bool = False
    """Whether the topic has begun more runs on that day than it may."""


class RunPager:
    """Reads one page of a seal's runs; the database must stay open meanwhile."""

    def __init__(self, ledger: Ledger, query: RunQuery) -> None:
        self._ledger = ledger
        self._query = query
        since_ms, until_ms = query.period
        parts = (SealPeriod(max(x, since_ms), min(y, until_ms)) for x, y in query.visible)
        self._windows = [each for each in parts if each.since_ms < each.until_ms]
        self._rows = 0

    def page(self) -> RunPage:
        """Return the runs that reach into the period, and the rivals of its day."""
        query, table, page = self._query, self._ledger.runs, RunPage()
        listed_at = b""
        for position, kind, run in table.runs(query.topic, query.period.day, query.start):
            if RunKind.DOUBT in kind:
                page.doubted.append(SealPeriod(run.oldest_ms, run.newest_ms + 1))
            elif RunKind.ERASED in kind:
                if len(page.erased) >= _PAGE_ERASED:
                    page.stop = position
                    break
                erasure = DatedErasure(run.lane, run.first, run.last, run.oldest_ms, run.newest_ms)
                page.erased += [erasure] * query.with_retries
            elif RunKind.RETRY in kind and not query.with_retries:
                is_due = _meets(self._windows, run)
                page.omits_retries = page.omits_retries or (is_due and self._parts(run) != [])
            elif (parts := self._parts(run)) is None:
                page.hidden.append(SealPeriod(run.oldest_ms, run.newest_ms + 1))
            elif parts:
                # Only here, or the position would name a lane that the reader may not know of.
                is_full = len(page.runs) >= _PAGE_RUNS or (page.runs and self._rows > _PAGE_ROWS)
                if is_full and position != listed_at:
                    page.stop = position
                    break
                page.runs += parts
                listed_at = position
        return page

    def _parts(self, run: SealedRun) -> list[SealedRun] | None:
        """Return what stands for a run in the seal; None if it can be neither cut nor shown."""
        whole = [run] if _contains(self._query.visible, run) else None
        if run.is_rival:
            return whole or []
        windows = [each for each in self._windows if _meets([each], run)]
        if not windows:
            return []
        if _contains(windows, run) or (found := self._messages_of(run)) is None:
            return whole
        stored, served = found
        if whole and not self._query.is_exact and served > run.last - run.first:
            return whole
        deleted_ms = self._deleted_ms()
        parts: list[SealedRun] = []
        for window in windows:
            if (part := cut(run, stored, deleted_ms, window)) is None:
                return whole
            parts += part
        return parts

    def _messages_of(self, run: SealedRun) -> tuple[dict[int, RunMessage], int] | None:
        """Return a run's stored messages, and how many of them have not expired.

        None if its sequences have had other contents, since the slots may then hold those.
        """
        if self._is_contested(run):
            return None
        stored: dict[int, RunMessage] = {}
        served = 0
        start = layout.slot_key(run.lane, run.first)
        stop = layout.after(layout.slot_key(run.lane, run.last))
        for key, value in self._ledger.slices.scan(layout.HEADERS, start, stop):
            self._rows += 1
            row = layout.decode_row(value)
            seq = layout.split_slot(key)[1]
            is_whole = row.blob_len or not MsgHeader.decode(row.header).blob_len
            if seq in stored or not (is_whole and run.oldest_ms <= row.timestamp <= run.newest_ms):
                return None
            stored[seq] = RunMessage(row.timestamp, key[layout.SLOT_BYTES :])
            served += row.expires_at > self._query.now_ms
        return stored, served

    def _is_contested(self, run: SealedRun) -> bool:
        """Return whether a rival, or another run of the same time, has one of its sequences."""
        query, sharing = self._query, 0
        for other in self._ledger.runs.of_lane(query.topic, query.period.day, run.lane):
            self._rows += 1
            if other.first <= run.last and run.first <= other.last:
                period = SealPeriod(other.oldest_ms, other.newest_ms + 1)
                sharing += other.is_rival or _meets([period], run)
        return sharing > 1

    def _deleted_ms(self) -> int:
        """Return the newest date of the topic's deleted messages; call it after reading those."""
        with self._ledger.lock:
            deleted = self._ledger.deletions.times.copy()
        return max((x.newest_ms for (key, _), x in deleted.items() if self._has(key)), default=0)

    def _has(self, key: NamespaceId | str) -> bool:
        """Return whether a row of deletions may have the topic's; it may have been forgotten."""
        if not isinstance(key, str):
            return key == self._query.topic
        return not self._query.name or TopicPattern.parse(key).matches(self._query.name)


def _meets(periods: Sequence[SealPeriod], run: SealedRun) -> bool:
    return any(each.meets(run.oldest_ms, run.newest_ms) for each in periods)


def _contains(periods: Sequence[SealPeriod], run: SealedRun) -> bool:
    return any(x.since_ms <= run.oldest_ms and run.newest_ms < x.until_ms for x in periods)
