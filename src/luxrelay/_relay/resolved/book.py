"""`ResolvedBook`: the rows and losses of one relay, as marks move them; no I/O, no lock.

The promise: every message that an honest source acknowledges, and that is dated before that
source's row, has been stored here whole or lies in a loss of that source. The resolved time of a
topic is the minimum of the rows that concern it (`answer.py`).

A relay accepts a client's message only within the tolerance of its clock. So its own row is its
clock less that tolerance, once the commits that were under way have ended. Each link carries the
rows on as a *mark*, held back by what the peer has not answered (`owed.py`). A partner's mark has
one row, for its whole cluster. A peer of the cluster also passes on the rows of other sources.

A row only advances. No timeout moves it, so a fault stalls the time and never hides a loss.

The book does not know whether a source is honest. Messages come late from a liar, after a clock was
set back, by an import, and with the past of a new source or of a newly shared topic.

Source: docs/development/link.md.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Final

from luxrelay._relay.resolved.spans import beyond, merged
from luxrelay._relay.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkPosition,
    MarkSource,
    ResolvedTable,
    Sharing,
    SourceRow,
    TopicCover,
    reset_between,
)
from luxrelay.bus.constants import LIVE_TOLERANCE_MS

KEPT_MS: Final = 30 * 24 * 3_600_000
RUNS_MAX: Final = 32
SHARINGS_MAX: Final = 32
_FORGET_STEP_MS: Final = 5000
_DAY_MS: Final = 24 * 3_600_000
_AHEAD_MS: Final = 2 * LIVE_TOLERANCE_MS + 1
"""How far a message can be dated ahead: by a client, at a relay whose clock is ahead too."""

Holds = Mapping[MarkSource, Sequence[tuple[TopicCover, int]]]


class ResolvedBook:
    """Continues from a ``saved`` table, or begins the records at ``now_ms``."""

    def __init__(self, own: MarkSource, saved: ResolvedTable | None, now_ms: int) -> None:
        # Records that begin in the future were begun by a wrong clock, and would answer nothing.
        self._is_new = saved is None or saved.own != own or saved.since_ms > now_ms + _DAY_MS
        self.table = ResolvedTable(
            own=own,
            since_ms=now_ms,
            taken_ms=now_ms,
            whole_ms=0,
            runs=(),
            rows={own: SourceRow(0)},
            cursors={},
            losses={},
            carried={},
            shared={},
        )
        """The last one that was saved. Answers and marks come from it alone."""
        if saved is not None and not self._is_new:
            self.table = saved
        runs = self.table.runs
        if len(runs) >= RUNS_MAX:
            runs = (runs[0][0], runs[1][1]), *runs[2:]
        self._runs, self._run = runs, (now_ms, now_ms)
        self._since_ms, self._losses = self.table.since_ms, self.table.losses
        self._carried, self._shared = self.table.carried, self.table.shared
        self._links: Mapping[str, MarkSource] = {}
        self._rows = {k: v for k, v in self.table.rows.items() if k != own}
        self._cursors = dict(self.table.cursors)
        self._partial: dict[MarkSource, dict[str, SourceRow]] = {}
        """A member's row for each shared pattern, from the marks that hold only for some."""
        self.peer_shares, self.peer_floors = self.table.peer_shares, dict(self.table.peer_floors)
        self.divisions: Sequence[str] = ()
        """See `merged`."""

    def restored(self, now_ms: int) -> None:
        """Note that the store is a copy, whose original may have run on."""
        if not self._is_new:
            self._record(self.table.own, [reset_between(self.table.taken_ms, now_ms)], now_ms)

    def revert(self) -> None:
        """Forget the marks since the last saved table: the store may have lost what they cover."""
        self._rows = {k: self.table.rows.get(k, row) for k, row in self._rows.items()}
        self._cursors, self._partial = dict(self.table.cursors), {}

    # The configuration.

    def follow(
        self, sources: Collection[MarkSource], links: Mapping[str, MarkSource], now_ms: int
    ) -> None:
        """Take the other sources, and the source of each relay that has a link to this one."""
        for gone in self._rows.keys() - sources:
            self.lose(gone, [LostSpan(ANY, LossReason.REMOVED, 0, now_ms + _AHEAD_MS)], now_ms)
            del self._rows[gone]
        for new in sources - self._rows.keys():
            self._rows[new] = SourceRow(self._earliest_joining(new, now_ms))
            self._record(new, [LostSpan(ANY, LossReason.JOINED, self._since_ms, now_ms)], now_ms)
        self._cursors = {k: v for k, v in self._cursors.items() if k in links}
        self.peer_shares = {k: v for k, v in self.peer_shares.items() if k in links}
        self.peer_floors = {k: v for k, v in self.peer_floors.items() if k in sources}
        self._links, self._partial = links, {}
        if stale := self._shared.keys() - self._rows.keys() - self._losses.keys():
            self._shared = {k: v for k, v in self._shared.items() if k not in stale}

    def _earliest_joining(self, new: MarkSource, now_ms: int) -> int:
        """Return since when others may have had a new source, while this relay was apart from them.

        No row is moved by a relay that has a source which this one lacks.
        """
        rows = (each for each in self.table.rows.items() if each[0] != self.table.own)
        known = (
            x for source, x in rows if not source.is_member or (new.is_member and not x.unknown)
        )
        return min([now_ms, *(max(each.time_ms, self._since_ms) for each in known)])

    def share(
        self, member: MarkSource, ours: tuple[str, ...], closed: tuple[str, ...], now_ms: int
    ) -> None:
        """Take what this firm exchanges with a member; call `follow` first."""
        if history := self._shared.get(member):
            self._change_sharing(member, history[-1]._replace(ours=ours, closed=closed), now_ms)
        else:
            self._shared = {**self._shared, member: (Sharing(ours, closed),)}

    def _change_sharing(self, member: MarkSource, new: Sharing, now_ms: int) -> None:
        *earlier, last = self._shared[member]
        if new == last:
            return
        if new._replace(theirs=None) != last:  # its first word of its own share is no change
            row = self.table.rows.get(member, self._rows[member])
            earlier.append(last._replace(until_ms=now_ms, row_ms=row.floor_ms))
        if len(earlier) >= SHARINGS_MAX:
            # Nothing is known of the two oldest any more, so all that was shared then is unknown.
            first, second, *earlier = earlier
            ours = tuple(sorted({*first.ours, *second.ours}))
            earlier.insert(0, Sharing(ours, until_ms=second.until_ms, row_ms=second.row_ms))
            self._record(member, [LostSpan(ANY, LossReason.UNRECORDED, 0, second.until_ms)], now_ms)
        self._shared = {**self._shared, member: (*earlier, new)}

    def carry(self, topics: Iterable[TopicCover], now_ms: int) -> None:
        """Take what the relay carries; the rows say nothing of a topic's time before that."""
        since_ms = now_ms if now_ms > self._since_ms else 0
        self._carried = {each: self._carried.get(each, since_ms) for each in topics}

    # Marks.

    def position(self, sender: MarkSource, relay: str) -> MarkPosition:
        """Return what this relay has of another; a partner learns only its own row."""
        rows = (x for x in self._rows.items() if x[0] == sender or not sender.is_member)
        floors = {source: row.floor_ms for source, row in rows}
        return MarkPosition(self._cursors.get(relay, MarkCursor()), floors)

    def take(self, sender: MarkSource, relay: str, mark: Mark, now_ms: int) -> None:
        """Take a mark of one of a source's relays."""
        if sender not in self._rows or self._is_of_new_relay(sender, relay, mark):
            return
        if mark.shares is not None and (history := self._shared.get(sender)):
            self._change_sharing(sender, history[-1]._replace(theirs=mark.shares), now_ms)
        self.check_own(sender, mark.yours_ms, now_ms)
        self._cursors[relay] = mark.cursor
        for source in self.position(sender, relay).floors.keys() & mark.rows.keys():
            old, losses = self._rows[source], mark.losses.get(source, ())
            new = mark.rows[source].holding([(ANY, now_ms - LIVE_TOLERANCE_MS)])
            is_partial = source.is_member and mark.passes is not None
            if source == sender or source not in self._links.values():
                self.lose(source, self._as_of_joining(source, losses), now_ms)
                new = self._completed(source, new, mark) if is_partial else new
                self._rows[source] = old.advanced(new)
            # What is lost on the way through the sender may yet come from the source itself.
            elif not (is_partial or any(beyond(old, losses, new.time_ms))):
                self._rows[source] = old.advanced(SourceRow(new.time_ms, new.held, old.unknown))

    def _completed(self, member: MarkSource, row: SourceRow, mark: Mark) -> SourceRow:
        """Return a row, held back by what other relays have said of the patterns that it lacks."""
        known, passes = self._partial.get(member, {}), set(mark.passes or ())
        rows = self._partial[member] = {x: known.get(x, SourceRow(0)) for x in mark.shares or ()}
        rows |= {x: rows[x].advanced(row) for x in passes & rows.keys()}
        return row.holding(x for y in rows.values() for x in [(ANY, y.time_ms), *y.held.items()])

    def _is_of_new_relay(self, sender: MarkSource, relay: str, mark: Mark) -> bool:
        """Return whether another relay of that member must speak for the time before this one."""
        if relay in self._cursors or sender not in map(self._links.get, self._cursors):
            return False
        early = (x for x in mark.losses.get(sender, ()) if x.reason is LossReason.UNRECORDED)
        # Only just after its start, because the others may be cut off.
        passed_ms = max(self._rows[sender].time_ms, mark.cursor.marked_ms - _AHEAD_MS)
        return any(each.until_ms > passed_ms for each in early)

    def _as_of_joining(self, source: MarkSource, spans: Sequence[LostSpan]) -> Sequence[LostSpan]:
        """Let a source that was listed before its first start join at that start."""
        row, joined = self._rows[source], LossReason.JOINED
        known = (x for x in self._losses.get(source, ()) if x.reason is joined)
        if not spans or row.unknown or not any(each.until_ms >= row.time_ms for each in known):
            return spans
        return [
            x._replace(reason=joined) if x.reason is LossReason.UNRECORDED else x for x in spans
        ]

    def check_own(self, sender: MarkSource, marked_ms: int, now_ms: int) -> None:
        """Record a loss if a peer has a mark of this relay that its store does not know."""
        if sender.is_member:  # a partner's word moves only its own row
            self.lose(sender, self.table.reset(marked_ms), now_ms)
        else:
            self._record(self.table.own, self.table.reset(marked_ms), now_ms)

    def unmarked(self, source: MarkSource) -> None:
        """Note that a relay of a source sends no marks."""
        if source in self._rows:
            self._rows[source] = replace(self._rows[source], unknown=True)

    def lose(self, source: MarkSource, spans: Sequence[LostSpan], now_ms: int) -> None:
        """Record the parts of some losses that the source's row has not passed."""
        if spans and source in self._rows:
            # The saved row, because a missing payload may hold it behind the marks.
            row = self.table.rows.get(source, self._rows[source])
            self._record(source, list(beyond(row, spans, now_ms + _AHEAD_MS)), now_ms)

    def _record(self, source: MarkSource, spans: Sequence[LostSpan], now_ms: int) -> None:
        old, new = self._losses.get(source, ()), (x._replace(learned_ms=now_ms) for x in spans)
        if spans and (joined := merged([*old, *new], self.divisions)) != old:
            self._losses = {**self._losses, source: joined}

    # Tables: take a `draft`, let the commits under way end, `seal` it, save it and `publish` it.

    def draft(self, now_ms: int) -> ResolvedTable:
        """Return the rows as they are now."""
        if self._is_new and now_ms < self._since_ms - LIVE_TOLERANCE_MS:
            # The records began by a clock that was ahead, which would leave that time unknown.
            self._since_ms = now_ms
            self._rows = {k: v.holding([(ANY, now_ms)]) for k, v in self._rows.items()}
            self.table = replace(self.table, rows={**self.table.rows, **self._rows})
        # No faster than time passes, or a clock that is ahead for a moment would erase the records.
        step_ms = min(max(0, now_ms - self.table.taken_ms), _FORGET_STEP_MS)
        self._forget_before(min(now_ms - KEPT_MS, self._since_ms + step_ms))
        self._run = min(self._run[0], now_ms), max(self._run[1], now_ms)
        return replace(
            self.table,
            since_ms=self._since_ms,
            taken_ms=now_ms,
            runs=(*self._runs, self._run),
            rows={**self._rows, self.table.own: SourceRow(now_ms - LIVE_TOLERANCE_MS)},
            cursors=dict(self._cursors),
            carried=self._carried,
            shared=self._shared,
            peer_shares=self.peer_shares,
            peer_floors=dict(self.peer_floors),
        )

    def _forget_before(self, time_ms: int) -> None:
        if time_ms > self._since_ms:
            self._since_ms, self._is_new = time_ms, False
            if any(x.until_ms <= time_ms for spans in self._losses.values() for x in spans):
                losses = self._losses.items()
                kept = {k: tuple(x for x in spans if x.until_ms > time_ms) for k, spans in losses}
                self._losses = {source: spans for source, spans in kept.items() if spans}

    def seal(self, draft: ResolvedTable, lacking: Holds) -> ResolvedTable:
        """Return the table to save; ``lacking`` has the dates of headers without their payloads."""
        rows, cursors, whole_ms = dict(draft.rows), draft.cursors, draft.taken_ms
        for source in lacking.keys() & rows.keys():
            before = self.table.rows.get(source, rows[source])
            rows[source] = before.advanced(rows[source].holding(lacking[source]))
        if dates := [ms for holds in lacking.values() for _, ms in holds]:
            # If such a header is deleted during a restart, only its sender can report the loss.
            whole_ms = max(0, min(whole_ms, min(dates) - _AHEAD_MS))
            cursors = {k: MarkCursor(x[0], min(x[1], whole_ms)) for k, x in cursors.items()}
        return replace(draft, rows=rows, cursors=cursors, whole_ms=whole_ms, losses=self._losses)

    def publish(self, table: ResolvedTable) -> list[tuple[MarkSource, LostSpan]]:
        """Put a saved table in force; return its new and widened losses."""
        before, self.table = self.table.losses, table
        return [
            (source, span)
            for source, spans in table.losses.items()
            if spans is not before.get(source)
            for span in sorted(set(spans).difference(before.get(source, ())))
            if span.reason.is_loss
        ]
