"""`ResolvedBook`: the rows and losses of one relay, as marks move them; takes no lock.

The promise: every message that an honest source acknowledges, and that is dated before that
source's row, has been stored here whole or lies in a loss of that source. The resolved time of a
topic is the minimum of the rows that concern it (`answer.py`).

A relay accepts a client's message only within the tolerance of its clock. So its own row is its
clock less that tolerance, once the commits that were under way have ended. Each link carries the
rows on as a *mark*, held back by what the peer has not answered (`owed.py`). A partner's mark has
one row, for its whole cluster. A peer of the cluster also passes on the rows of other sources.

A row only advances. No timeout moves it, so a fault stalls the time and never hides a loss.

Planned work is no loss, because the source states where its responsibility ends: a relay before it
is removed or wiped (`pauses.py`), and a firm when a topic stops crossing (`terms.py`). A source
that nobody has seen running owes nothing.

The book does not know whether a source is honest. Messages come late from a liar, after a clock was
set back, by an import, and with the past of a new source or of a newly shared topic.

Source: docs/development/link.md.

Does no I/O.
"""

from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from typing import Final

from luxrelay.bus.constants import LIVE_TOLERANCE_MS, MAX_U64
from luxrelay.node.core.resolved import pauses
from luxrelay.node.core.resolved.carried import carried_since
from luxrelay.node.core.resolved.sharing import before_joining, continued, with_unstated
from luxrelay.node.core.resolved.spans import beyond, ending_after, merged
from luxrelay.node.core.resolved.values import (
    AHEAD_MS,
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkPosition,
    MarkSource,
    Pause,
    ResolvedTable,
    Sharing,
    SharingTerms,
    SourceRow,
    TopicCover,
    reset_between,
)

KEPT_MS: Final = 30 * 24 * 3_600_000
RUNS_MAX: Final = 32
_FORGET_STEP_MS: Final = 5000
_STARTS_MS: Final = 5000
"""Relays that start within this time, by clocks that differ, count as having started together."""
_DAY_MS: Final = 24 * 3_600_000

Holds = Mapping[MarkSource, Sequence[tuple[TopicCover, int]]]
_Headers = AbstractSet[Hashable]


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
        """The last table that was saved. Answers and marks come from it alone."""
        if saved is not None and not self._is_new:
            self.table = saved
        self._checkpoint: tuple[ResolvedTable, _Headers] = self.table, frozenset()
        """An earlier draft, and the headers that then lacked their payloads."""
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
        self._before_joining: dict[MarkSource, Sharing] = {}
        """A new member's first interval, until `share` gets its terms."""
        self._unheard, self.pauses = self.table.unheard, self.table.pauses
        self._first_marks: dict[tuple[str, MarkSource], int] = {}
        """When a relay with younger records first tried to move a row; see `_must_wait`."""
        self._heard_ms: dict[MarkSource, int] = {}
        """Shortly after each member's first mark of this run."""
        self._headers_only = self.table.headers_only
        self._running: dict[MarkSource, int] = {}
        self.peer_floors = dict(self.table.peer_floors)
        self.divisions: Sequence[str] = ()
        """The shared and the limited patterns; see `merged`."""

    def restored(self, now_ms: int) -> None:
        """Note that the store is a copy, whose original may have run on."""
        if not self._is_new:
            self._record(self.table.own, [reset_between(self.table.taken_ms, now_ms)], now_ms)

    def revert(self) -> None:
        """Forget the marks since the last saved table: the store may have lost what they cover."""
        self._rows = {k: self.table.rows.get(k, row) for k, row in self._rows.items()}
        self._cursors, self._partial, self.pauses = dict(self.table.cursors), {}, self.table.pauses
        self._checkpoint = self.table, frozenset()

    # The configuration.

    def follow(
        self,
        sources: Collection[MarkSource],
        links: Mapping[str, MarkSource],
        now_ms: int,
        renamed: Collection[MarkSource] = (),
    ) -> None:
        """Set the other sources, and the source of each relay that has a link to this one.

        The relays of a ``renamed`` source are sources of their own now, so its removal is no loss.
        """
        for gone in self._rows.keys() - sources:
            if gone in self._unheard:
                self._record(gone, [LostSpan(ANY, LossReason.JOINED, 0, now_ms)], now_ms)
            elif not (self.is_retired(gone) or gone in renamed):
                self.lose(gone, [LostSpan(ANY, LossReason.REMOVED, 0, now_ms + AHEAD_MS)], now_ms)
            del self._rows[gone]
            if not self.is_retired(gone):  # the roster may go on listing a former relay
                self._set_pause(gone, Pause(now_ms, learned_ms=now_ms))
        self.pauses = pauses.remembered(self.pauses, [*self._rows, self.table.own])
        added = sources - self._rows.keys()
        for new in added:
            # A member that returns does not reopen the periods of its earlier membership.
            left_ms = max([self._since_ms, *(each.until_ms for each in self.history(new))])
            closed_ms = min(left_ms, now_ms - LIVE_TOLERANCE_MS)
            self._rows[new] = SourceRow(max(closed_ms, self._earliest_joining(new, now_ms)))
            self._note_closed_topics(new, now_ms)
            self._record(new, [LostSpan(ANY, LossReason.JOINED, left_ms, now_ms)], now_ms)
        self.pauses = {k: v for k, v in self.pauses.items() if k not in added}
        self._unheard = (self._unheard | added).intersection(sources)
        self._cursors = {k: v for k, v in self._cursors.items() if k in links}
        self.peer_floors = {k: v for k, v in self.peer_floors.items() if k in sources}
        self._heard_ms = {k: v for k, v in self._heard_ms.items() if k in sources}
        self._running = {k: v for k, v in self._running.items() if k in sources}
        self._links, self._partial, self._first_marks = links, {}, {}
        for member in self._shared.keys() - self._rows.keys():
            self.share(member, Sharing(SharingTerms()), now_ms)

    def _note_closed_topics(self, new: MarkSource, now_ms: int) -> None:
        """Keep a new member from reopening the topics that have not waited for any other member.

        Its row begins at the other members' time, but such topics have closed up to the cluster's.
        """
        row_ms, cluster_ms = self._rows[new].time_ms, self._earliest_joining(self.table.own, now_ms)
        until_ms = min(now_ms, cluster_ms + LIVE_TOLERANCE_MS)
        if row_ms + LIVE_TOLERANCE_MS < until_ms:
            others = (v for k, v in self._shared.items() if k in self.table.rows)
            self._before_joining[new] = before_joining(others, row_ms + LIVE_TOLERANCE_MS, until_ms)

    def _earliest_joining(self, new: MarkSource, now_ms: int) -> int:
        """Return the time at which a new source's row begins.

        Other relays may have known the source for longer than this one. Their marks have moved no
        row here since then. One member's marks suffice to show that this relay was not cut off.
        """
        rows = [each for each in self.table.rows.items() if each[0] != self.table.own]
        times = [row.time_ms for source, row in rows if not source.is_member]
        members = [row.time_ms for source, row in rows if source.is_member and not row.unknown]
        times += [max(members)] if new.is_member and members else []
        return min([now_ms, *(max(each, self._since_ms) for each in times)])

    def share(self, member: MarkSource, sharing: Sharing, now_ms: int) -> None:
        """Record which topics cross with a member from now on."""
        history = self._shared.get(member, ())
        if (first := self._before_joining.pop(member, None)) and not history:
            self._shared = {**self._shared, member: (first, sharing)}
        elif (longer := continued(history, sharing, now_ms)) != history:
            self._shared = {**self._shared, member: longer}

    def has_row(self, source: MarkSource) -> bool:
        """Return whether a source is waited for, including changes that are not saved yet."""
        return source in self._rows

    def history(self, member: MarkSource) -> Sequence[Sharing]:
        """Return what has crossed with a member, including changes that are not saved yet."""
        return self._shared.get(member, ())

    def carry(self, topics: Iterable[TopicCover], now_ms: int) -> None:
        """Record the carried topics; a period is unknown for a topic that was added after it."""
        self._carried = carried_since(topics, self._carried, now_ms, self._since_ms)

    def keep_only_headers(self, topics: Iterable[TopicCover]) -> None:
        """Record the topics whose payloads the relay does not keep in this run."""
        # A missing payload can hold a row only at a time that the row has not passed.
        rows_ms = max(row.time_ms for row in self.table.rows.values())
        ended = {k: min(v, rows_ms) for k, v in self._headers_only.items() if v > self._since_ms}
        self._headers_only = ended | dict.fromkeys(topics, MAX_U64)

    # Pauses.

    def is_retired(self, source: MarkSource) -> bool:
        """Return `ResolvedTable.is_retired`, including changes that are not saved yet."""
        return source in self.pauses and not self.pauses[source].until_ms

    def retire(self, now_ms: int) -> None:
        """Note that this relay refuses publishers, and that their last commit has ended."""
        if not self.is_retired(self.table.own):
            self._set_pause(self.table.own, Pause(now_ms, learned_ms=now_ms))

    def resume(self, relay: MarkSource, now_ms: int) -> None:
        """Note that this relay or a former one accepts publishers again."""
        if self.is_retired(relay):
            self._set_pause(relay, self.pauses[relay]._replace(until_ms=now_ms))

    def _set_pause(self, source: MarkSource, pause: Pause | None) -> None:
        if pause is not None and pause != self.pauses.get(source):
            self.pauses = {**self.pauses, source: pause}

    def _take_pauses(self, sender: MarkSource, mark: Mark, now_ms: int) -> None:
        own = self.table.own
        self._set_pause(
            sender, pauses.stated_by_sender(self.pauses.get(sender), sender, mark, now_ms)
        )
        for source, pause in () if sender.is_member else mark.pauses.items():
            known = self.pauses.get(source)
            if source == own:
                if known is None and pause.since_ms < self._since_ms:  # before a planned wipe
                    self._set_pause(own, pause._replace(until_ms=pause.until_ms or self._since_ms))
            elif source not in self._links.values() and (source in self._rows or known is None):
                self._set_pause(source, pauses.learned(known, pause, now_ms))

    # Marks.

    def position(self, sender: MarkSource, relay: str) -> MarkPosition:
        """Return the answer to a relay's mark; a partner learns only its own row."""
        floors = {source: self._rows[source].floor_ms for source in self._movable_by(sender)}
        return MarkPosition(self._cursors.get(relay) or MarkCursor(), floors)

    def _movable_by(self, sender: MarkSource) -> Collection[MarkSource]:
        """Return the sources whose rows a sender may move; a partner moves only its own."""
        return self._rows.keys() & {sender} if sender.is_member else self._rows.keys()

    def hear(self, sources: Iterable[MarkSource]) -> None:
        """Note that some sources have been seen running."""
        if self._unheard and (heard := self._unheard.intersection(sources)):
            self._unheard -= heard

    def take(
        self,
        sender: MarkSource,
        relay: str,
        mark: Mark,
        now_ms: int,
        unstated: Collection[MarkSource] = (),
    ) -> None:
        """Apply a mark from one of a source's relays.

        The rows of the ``unstated`` members may leave out topics that stopped crossing.
        """
        if sender not in self._rows:
            return
        self.hear([sender])
        if sender.is_member:
            self._heard_ms.setdefault(sender, now_ms + _STARTS_MS)
        self._take_pauses(sender, mark, now_ms)
        self.check_own(sender, mark.yours_ms, now_ms)
        if sender.is_member and relay in self._cursors and sender in mark.losses:
            began_ms = pauses.records_begin_ms(mark.losses[sender])
            # The first mark of a new store. That store has never seen the terms that have ended
            # since its start, so it cannot report what it has not delivered under them.
            if max(self._cursors[relay]) < began_ms:  # a retired sender's has only the second time
                self._doubt(sender, began_ms - LIVE_TOLERANCE_MS, began_ms)
        # Without the time of the last mark, a retired sender's new store notices no reset.
        is_retired = self.is_retired(sender)
        self._cursors[relay] = mark.cursor._replace(marked_ms=0) if is_retired else mark.cursor
        for source in mark.rows.keys() & self._movable_by(sender):
            if running_ms := min(mark.running.get(source, 0), now_ms):
                self._running[source] = max(running_ms, self._running.get(source, 0))
            old = self._rows[source]
            self._rows[source] = self._moved(source, sender, relay, mark, now_ms)
            if source in unstated and self._rows[source] != old:
                self._doubt(source, old.floor_ms, 0)

    def _doubt(self, member: MarkSource, row_ms: int, after_ms: int) -> None:
        """Apply `with_unstated` to a member's intervals."""
        history = self._shared.get(member, ())
        if (doubted := with_unstated(history, row_ms, after_ms)) != history:
            self._shared = {**self._shared, member: doubted}

    def _moved(
        self, source: MarkSource, sender: MarkSource, relay: str, mark: Mark, now_ms: int
    ) -> SourceRow:
        """Return a source's row after a mark, and record the losses that the row passes."""
        old = self._rows[source]
        losses: Sequence[LostSpan] = mark.losses.get(source, ())
        new = mark.rows[source].holding([(ANY, now_ms - LIVE_TOLERANCE_MS)])
        is_partial = source.is_member and mark.passes is not None
        if source != sender and source in self._links.values():
            # A message that the sender has lost may still arrive on the source's own link.
            if is_partial or any(beyond(old, losses, new.time_ms)):
                return old
            return old.advanced(new._replace(unknown=old.unknown))
        if losses:
            new = self._take_losses(source, relay, losses, new, now_ms)
        return old.advanced(self._completed(source, new, mark) if is_partial else new)

    def _take_losses(
        self, source: MarkSource, relay: str, spans: Sequence[LostSpan], new: SourceRow, now_ms: int
    ) -> SourceRow:
        """Record the losses beside a mark's row, and return that row as far as it counts."""
        old, losses = self._rows[source], self._as_of_joining(source, spans, new)
        began_ms = pauses.records_begin_ms(losses)
        # A member has not started with a store that is younger than its first mark.
        if (stated_ms := pauses.records_begin_ms(spans)) > self._heard_ms.get(source, MAX_U64):
            began_ms = stated_ms
        pause = self.pauses.get(source, Pause(0))
        is_explained = began_ms <= max(pause.until_ms, pause.resumed_ms)
        is_young = began_ms > self.table.rows.get(source, old).floor_ms and not is_explained
        if must_wait := is_young and self._must_wait(source, relay, began_ms, new, now_ms):
            new = SourceRow(0, unknown=old.unknown)
        if began_ms and (is_explained or must_wait):
            rest = [x for x in spans if x[:2] != (ANY, LossReason.UNRECORDED)]
            losses = self._as_of_joining(source, rest, new)
        self.lose(source, losses, now_ms)
        return new

    def _must_wait(
        self, source: MarkSource, relay: str, began_ms: int, row: SourceRow, now_ms: int
    ) -> bool:
        """Return whether to ignore a row from a relay whose records begin after the known row.

        A firm's new relay cannot vouch for the time before its start, but its older relays can.
        They may be cut off, so the wait ends a minute after the new relay's marks cover any time.
        """
        others = [self._links.get(each) for each in self._cursors if each != relay]
        has_peers = any(x is not None and not x.is_member for x in others)
        if self._links.get(relay) == source:
            # A relay that was just listed has had the row only through its cluster.
            is_one_of_several = [*self._links.values()].count(source) > 1
            has_others = source in others or (has_peers and is_one_of_several)
        else:  # the row has come through the cluster
            has_others = has_peers
        if not has_others:
            return False
        if row.time_ms <= began_ms:
            return True
        if (first_ms := self._first_marks.get((relay, source), 0)) < min(began_ms, now_ms):
            first_ms = self._first_marks[relay, source] = now_ms  # also after a further wipe
        return 0 <= now_ms - first_ms < AHEAD_MS

    def _completed(self, member: MarkSource, row: SourceRow, mark: Mark) -> SourceRow:
        """Return a member's row for all shared patterns, from a mark that holds only for some.

        If one relay has passed on ``/a/**`` until 10:05 and another ``/b/**`` until 10:02, the row
        is 10:02.
        """
        known, passes = self._partial.get(member, {}), set(mark.passes or ())
        rows = self._partial[member] = {x: known.get(x, SourceRow(0)) for x in mark.shares or ()}
        rows |= {x: rows[x].advanced(row) for x in passes & rows.keys()}
        return row.holding(x for y in rows.values() for x in [(ANY, y.time_ms), *y.held.items()])

    def _as_of_joining(
        self, source: MarkSource, spans: Sequence[LostSpan], new: SourceRow
    ) -> Sequence[LostSpan]:
        """Return a mark's losses, with `JOINED` for `UNRECORDED` if the source has just started.

        A member that is listed on Monday and starts on Wednesday has no records of Tuesday. It has
        acknowledged nothing then either, so Tuesday must not become unknown.

        A source whose row is unknown may be running without records, so its start moves no further.
        Nor does that of a source whose row has moved. The start that is known still holds: a row is
        also unknown while a relay is being added, and a single topic may be held before the start.
        """
        row, joined = self._rows[source], LossReason.JOINED
        if row.unknown or new.unknown:  # a peer's own start is none of the source
            spans = [
                x._replace(until_ms=min(x.until_ms, new.time_ms)) if x.reason is joined else x
                for x in spans
            ]
        ends = (x.until_ms for x in self._losses.get(source, ()) if x[:2] == (ANY, joined))
        joined_ms = max(ends, default=0)
        # A relay that has lost its own store cannot tell whether the source ran before.
        founded_ms = 0 if self.table.own in self._losses else self._since_ms
        has_moved = row.time_ms > max(founded_ms, joined_ms)
        start_ms = joined_ms if has_moved or row.unknown else MAX_U64
        return [
            x._replace(reason=joined)
            if x.reason is LossReason.UNRECORDED and x.until_ms <= start_ms
            else x
            for x in spans
        ]

    def reset(self, peer: MarkSource, marked_ms: int) -> list[LostSpan] | None:
        """Return `ResolvedTable.reset` for a mark that a peer has of this relay.

        A partner may have missed that the relay retired before a wipe. The relay's cluster knows,
        and the result is None until a new store has heard from it.
        """
        if peer.is_member and 0 < marked_ms < self._since_ms:
            if marked_ms < self.pauses.get(self.table.own, Pause(0)).until_ms:
                return []
            if any(not x.is_member and x.name not in self._cursors for x in self._rows):
                return None
        return self.table.reset(marked_ms)

    def check_own(self, sender: MarkSource, marked_ms: int, now_ms: int) -> None:
        """Record a loss if a peer has a mark of this relay that its store does not know."""
        if sender.is_member:  # a partner's claim can only be a loss in its own row
            self.lose(sender, self.reset(sender, marked_ms) or (), now_ms)
        elif spans := self.table.reset(marked_ms):
            self._record(self.table.own, spans, now_ms)
            self._unheard = frozenset()  # the lost store may have heard any of them

    def unmarked(self, source: MarkSource) -> None:
        """Note that a relay of a source sends no marks."""
        if source in self._rows:
            self._rows[source] = self._rows[source]._replace(unknown=True)
            self.hear([source])

    def lose(self, source: MarkSource, spans: Sequence[LostSpan], now_ms: int) -> None:
        """Record the parts of some losses that the source's row has not passed."""
        if spans and source in self._rows:
            # The saved row, because a missing payload may hold it behind the marks.
            row = self.table.rows.get(source, self._rows[source])
            self._record(source, list(beyond(row, spans, now_ms + AHEAD_MS)), now_ms)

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
            self.table = self.table._replace(rows={**self.table.rows, **self._rows})
        # Old records go in small steps, or a clock that jumps ahead would erase them all at once.
        step_ms = min(max(0, now_ms - self.table.taken_ms), _FORGET_STEP_MS)
        self._forget_before(min(now_ms - KEPT_MS, self._since_ms + step_ms))
        self._run = min(self._run[0], now_ms), max(self._run[1], now_ms)
        return self.table._replace(
            since_ms=self._since_ms,
            taken_ms=now_ms,
            runs=(*self._runs, self._run),
            rows={**self._rows, self.table.own: SourceRow(now_ms - LIVE_TOLERANCE_MS)},
            cursors=dict(self._cursors),
            carried=self._carried,
            shared=self._shared,
            unheard=self._unheard,
            pauses=self.pauses,
            peer_floors=dict(self.peer_floors),
            headers_only=self._headers_only,
            running={k: v for k, v in self._running.items() if v > self._rows[k].time_ms},
        )

    def _forget_before(self, time_ms: int) -> None:
        if time_ms > self._since_ms:
            self._since_ms, self._is_new = time_ms, False
            self._losses = ending_after(self._losses, time_ms)
            if any(0 < history[0].until_ms <= time_ms for history in self._shared.values()):
                shared = self._shared.items()
                kept = {k: tuple(x for x in v if not 0 < x.until_ms <= time_ms) for k, v in shared}
                self._shared = {k: v for k, v in kept.items() if k in self._rows or len(v) > 1}

    def seal(
        self, draft: ResolvedTable, lacking: Holds, headers: _Headers | None = frozenset()
    ) -> ResolvedTable:
        """Return the table to save.

        Args:
            draft: From `draft`.
            lacking: The dates of the headers without their payloads.
            headers: The ids of those headers; None if the store has not been searched yet.

        """
        rows, cursors, whole_ms = dict(draft.rows), draft.cursors, draft.taken_ms
        for source in lacking.keys() & rows.keys():
            before = self.table.rows.get(source, rows[source])
            rows[source] = before.advanced(rows[source].holding(lacking[source]))
        dates = [ms for holds in lacking.values() for _, ms in holds]
        whole = self.table if headers is None else self._whole_draft(draft, headers)
        if dates or headers is None:
            # If such a header is deleted during a restart, only its sender can report the loss.
            # That sender has got it no earlier than a minute before its date.
            unsent_ms = min(dates, default=0) - AHEAD_MS
            whole_ms = min(whole_ms, max(unsent_ms, whole.whole_ms))
            answered = {k: max(unsent_ms, x.answered_ms) for k, x in whole.cursors.items()}
            cursors = {
                k: x._replace(answered_ms=min(x.answered_ms, answered.get(k, max(0, unsent_ms))))
                for k, x in cursors.items()
            }
        return draft._replace(rows=rows, cursors=cursors, whole_ms=whole_ms, losses=self._losses)

    def _whole_draft(self, draft: ResolvedTable, headers: _Headers) -> ResolvedTable:
        """Return a recent draft or table whose cursors lie before the arrival of some headers.

        Under steady traffic some payload is always missing. The cursors must advance all the same,
        or a new limit would report the confirmed messages of the last minute as undelivered.
        """
        earlier, its_headers = self._checkpoint
        if not its_headers.isdisjoint(headers):
            return self.table
        self._checkpoint = draft._replace(whole_ms=draft.taken_ms), headers
        return earlier

    def publish(self, table: ResolvedTable) -> list[tuple[MarkSource, LostSpan]]:
        """Make a saved table the current one; return its new and widened losses."""
        before, self.table = self.table.losses, table
        return [
            (source, span)
            for source, spans in table.losses.items()
            if spans is not before.get(source)
            for span in sorted(set(spans).difference(before.get(source, ())))
            if span.reason.is_loss
        ]
