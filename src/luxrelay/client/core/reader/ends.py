"""`EndCheck`: finds the withheld end of a lane, which leaves no hole, by the witnesses' heads.

Nothing follows from a head until the witness has shown its message. A relay that withholds can look
like a slow link, so what follows depends on the stream. There is no I/O here.

| The stream, since the last check | A head that is a period old |
|---|---|
| was quiet, has since been called complete, or its relay admits the lag | is fetched, and named |
| was busy, and has brought nothing as old as the head | is fetched a period later, in parts |
| was busy with older messages that the witness has announced too | waits behind that backlog |
| was busy with other old messages | is fetched in parts, once its lane has stood for a turn |
| was not read, because the application took nothing | waits |
"""

import math
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.pacing import MIN_BYTES_PER_S
from luxrelay.client.core.reader.actions import FetchRanges, Lacks, Leave, Prove, Steps
from luxrelay.client.core.reader.search import Fetched, GapSearch
from luxrelay.client.core.reader.verdicts import RangeAnswer
from luxrelay.client.core.witnesses.claims import LOOKUPS_MAX, TURN_PERIODS, HeadClaim, HeadClaims
from luxrelay.client.values import Message

_BUSY_PERIODS: Final = 2
_BUSY_MESSAGES_MAX: Final = 16
"""Fetched in one check beside a busy stream, which may bring them too."""
_BACKLOG_PER_S: Final = 20
"""Messages of a stream that counts as reading a backlog: about the slowest link's rate."""
_BACKLOG_PATIENCE: Final = 4
"""A stream that reads a backlog is left later by this factor, which is still within the default
time to live."""
_EVENT_CHECKS_MAX: Final = 2
"""Checks in a row in which mere events may fill the queue; more could be a relay's flood."""
_TOPICS_MAX: Final = 4096


class Load(NamedTuple):
    """What has occupied the stream since the last check."""

    received_bytes: int = 0
    """The bytes received on the stream's connection, also for other streams."""
    was_paused: bool = False
    """It was not read for a while, as during a search."""
    is_waiting: bool = False
    """A task waits for room in the application's queue."""
    has_waited: bool = False
    """Such a wait has ended."""

    @property
    def is_behind(self) -> bool:
        """Whether the application has held up the stream."""
        return self.is_waiting or self.has_waited


@dataclass(slots=True)
class _Arrivals:
    """The messages of the stream since the last check."""

    count: int = 0
    oldest_ms: float = math.inf
    topics: dict[NamespaceId, int] = field(default_factory=dict)
    """The oldest timestamp in each."""
    delivered: int = 0
    announced: Counter[int] = field(default_factory=Counter)
    """How many of the delivered ones each witness's heads had covered."""
    announced_ms: float = math.inf
    """The oldest of those."""


class EndCheck:
    """Checks that no relay withholds the end of a lane from one reader, across its streams."""

    def __init__(self, search: GapSearch, claims: HeadClaims) -> None:
        self.table, self.claims = search.table, claims
        self._search, self._period_s = search, search.period_s
        self._has_witnesses = bool(search.others)
        self.moved_at = self.checked_at = self._taken_at = self._behind_at = -math.inf
        self._arrivals, self._event_checks = _Arrivals(), 0
        self._patience = TURN_PERIODS
        """The periods after which a slow relay is left; it doubles, for the link may be slow."""

    def note(self, message: Message, *, is_delivered: bool) -> None:
        """Count a message of the stream."""
        if not self._has_witnesses:
            return
        arrivals, header, time_ms = self._arrivals, message.header, message.header.timestamp
        arrivals.count, self._taken_at = arrivals.count + 1, self.table.now
        if time_ms < arrivals.topics.get(message.parent, math.inf):
            arrivals.oldest_ms = min(arrivals.oldest_ms, time_ms)
            if len(arrivals.topics) < _TOPICS_MAX:
                arrivals.topics[message.parent] = time_ms
        arrivals.delivered += is_delivered
        for witness, account in self.claims.accounts.items() if is_delivered else ():
            claim = account.claims.get(header.namespace_id)
            # A lane that is signed again and again must not pass for an endless backlog.
            if claim and claim.reached_seq < header.seq <= claim.newest.seq:
                claim.reached_seq = header.seq
                arrivals.announced[witness] += 1
                arrivals.announced_ms = min(arrivals.announced_ms, time_ms)

    def check(self, load: Load) -> Steps[None]:
        """Compare the witnesses' heads with what has arrived; call it about once a period."""
        now, stream = self.table.now, self._search.stream
        span_s, self.checked_at = now - self.checked_at, now
        arrivals, self._arrivals = self._arrivals, _Arrivals()
        is_loaded = (
            load.received_bytes >= MIN_BYTES_PER_S * span_s or load.was_paused or load.is_behind
        )
        is_busy = stream.is_open and is_loaded
        for witness in arrivals.announced if is_loaded else ():
            self._defer(witness, arrivals)
        if self._awaits_application(load, arrivals) or self._periods(self.moved_at) < 1:
            return
        if not self.table.has_begun:
            waited = self._periods(stream.opened_at) / (_BACKLOG_PATIENCE if is_busy else 1)
            if stream.is_open and waited >= self._patience:
                self._patience *= 2
                yield Leave(None, "the subscription has not begun")
            return
        waiting: list[tuple[int, HeadClaim]] = []
        for witness in sorted(self.claims.accounts.keys() - {stream.relay}):
            unmet = self.claims.unmet(witness, self.table.now, self._period_s)
            overdue = [each for each in unmet if self._is_overdue(each, is_busy=is_busy)]
            overdue = overdue or (yield from self._admitted(unmet))
            yield from self._fetch_heads(witness, overdue, stream.relay)
            if self._search.stream.relay != stream.relay or (is_busy and not stream.is_open):
                return
            slow = [x for x in reversed(unmet) if is_busy and self.table.owes(x.end)]
            yield from self._fetch_heads(witness, self._due(witness, slow, arrivals))
            waiting += [(witness, each) for each in slow if self.table.owes(each.end)]
        if not waiting:
            self._patience = TURN_PERIODS
        else:
            factor = _BACKLOG_PATIENCE if arrivals.count >= _BACKLOG_PER_S * span_s else 1
            yield from self._leave_if_slow(*min(waiting, key=lambda x: x[1].since), factor)

    def _awaits_application(self, load: Load, arrivals: _Arrivals) -> bool:
        """Return whether the application is why the stream has shown nothing."""
        if load.is_behind:
            self._behind_at = self.table.now
        self._follow_expiry()
        if arrivals.count or not load.is_behind:
            self._event_checks = 0
            return False
        self._event_checks += load.has_waited
        return not load.has_waited or self._event_checks <= _EVENT_CHECKS_MAX

    def _follow_expiry(self) -> None:
        """While the application is behind, the relay may delete what it could not send."""
        table, stream = self.table, self._search.stream
        if self._behind_at == self.checked_at and stream.began.expired_ms:
            expired_ms = stream.began.expired_ms + round(1000 * (table.now - stream.opened_at))
            stream.expired_ms = min(expired_ms, table.clock_ms)

    def _defer(self, witness: int, arrivals: _Arrivals) -> None:
        """Let the heads wait that lie behind a backlog, which a fetch would overtake.

        A relay can sign any number of old messages, so only those count that the witness has
        announced. They must be the greater part, unless its heads were too many to keep.
        """
        table, account = self.table, self.claims.accounts[witness]
        if 2 * arrivals.announced[witness] < arrivals.delivered and not account.lost_claims:
            return
        for claim in account.claims.values():
            # Topics take turns, so anything that was stored when the head came may precede it.
            came_ms = table.clock_ms - 1000 * (table.now - claim.since)
            if arrivals.topics.get(claim.end.parent, 0) > claim.end.timestamp:
                claim.deferred_at = -math.inf
            elif arrivals.announced_ms <= max(came_ms, claim.end.timestamp):
                claim.deferred_at = table.now

    def _is_overdue(self, claim: HeadClaim, *, is_busy: bool) -> bool:
        # A backlog pauses for a reconnection.
        has_paused = self.table.now - claim.deferred_at < _BUSY_PERIODS * self._period_s
        return not (is_busy or has_paused) or self._is_passed(claim)

    def _periods(self, since: float) -> float:
        """Return the periods since a time, of which only those at the stream's relay count."""
        return (self.table.now - max(since, self.moved_at)) / self._period_s

    def _is_passed(self, claim: HeadClaim) -> bool:
        """Return whether the relay has sent all that it had stored a period after a head came."""
        stream = self._search.stream
        due_s = max(0.0, claim.since + self._period_s - stream.opened_at)
        return stream.began.now_ms > 0 and stream.began.now_ms + 1000 * due_s <= stream.complete_ms

    def _due(
        self, witness: int, claims: Iterable[HeadClaim], arrivals: _Arrivals
    ) -> Iterator[HeadClaim]:
        """Yield the heads to fetch beside a busy stream, each once the one before is fetched."""
        for claim in claims:
            if self._stays_away(arrivals, claim):
                yield claim
                # The head that has taken its place may have waited long enough, too.
                later = self.claims.accounts[witness].claims.get(claim.end.lane)
                if later and self._periods(later.since) >= 1 and self._stays_away(arrivals, later):
                    yield later

    def _stays_away(self, arrivals: _Arrivals, claim: HeadClaim) -> bool:
        if self.table.now - claim.deferred_at < TURN_PERIODS * self._period_s:
            return False
        if claim.end.timestamp < arrivals.oldest_ms:
            return self._periods(claim.since) >= _BUSY_PERIODS
        lane = self.table.peek(claim.end.lane)
        is_overtaken = lane.moved_at < self._taken_at  # or the whole stream has stood
        stood_since = max(claim.behind_since, lane.moved_at)
        return is_overtaken and self._periods(stood_since) >= TURN_PERIODS

    def _admitted(self, claims: Sequence[HeadClaim]) -> Steps[list[HeadClaim]]:
        """Return a head of which the stream's relay admits that it lacks it, if one is found."""
        for claim in islice((each for each in claims if not each.is_held), LOOKUPS_MAX):
            if (lacks := (yield Lacks(claim.end))) is not False:
                return [claim] if lacks else []
            claim.is_held = True
        return []

    def _fetch_heads(
        self, witness: int, claims: Iterable[HeadClaim], accused: int | None = None
    ) -> Steps[None]:
        """Fetch lanes up to the heads that a witness can show; in part, unless one is accused."""
        table, began = self.table, self.table.now
        room = _BUSY_MESSAGES_MAX * (accused is None)
        for claim in claims:
            if table.now > began + self._period_s:  # the other witnesses must not wait
                return
            if not table.owes(claim.end):
                continue
            if (proof := (yield from self._proof(witness, claim))) is None:
                return
            if proof.header.seq != claim.end.seq:
                continue
            self._follow_expiry()  # this check, too, may have waited for the application
            yield from self._fetch_up_to(witness, proof, found := Fetched(room))
            if found.is_full:
                return
            self.claims.drop(witness, claim, table.now)
            room -= found.count * bool(room)
            if accused is not None and (
                yield from self._search.name(accused, claim.end.lane, found)
            ):
                return

    def _proof(self, witness: int, claim: HeadClaim) -> Steps[Message | None]:
        """Return the message of a head, or the one before it: an erased head is no failure."""
        answer: RangeAnswer | None = yield Prove(witness, claim.end)
        proof = answer.messages[0] if answer and answer.messages else None
        if proof is not None and proof.header.seq != claim.end.seq:
            # It has to wait too, or a witness could show a message a moment before the stream does.
            end = claim.end._replace(seq=proof.header.seq, timestamp=proof.header.timestamp)
            self.claims.drop(witness, claim, self.table.now)
            self.claims.add(witness, [end], self.table.now)
            if earlier := self.claims.accounts[witness].claims.get(end.lane):
                earlier.behind_since, earlier.deferred_at = claim.behind_since, claim.deferred_at
            return proof
        shows, turn_s = None if answer is None else bool(proof), TURN_PERIODS * self._period_s
        self.claims.answered(witness, claim, self.table.now, turn_s, shows=shows)
        return proof

    def _fetch_up_to(self, witness: int, proof: Message, found: Fetched) -> Steps[None]:
        table, header, name = self.table, proof.header, proof.header.namespace_id
        lane = table.get(name, proof.parent)
        table.senders.wants(proof)
        # A witness that keeps messages for longer may have the lane from before it began again.
        is_repeat = header in table.ids and header.timestamp < lane.newest_ms
        if is_repeat or table.senders.wants_lane(name) is False:
            return
        if table.precedes_start(lane, proof):
            return
        # The stream's relay has a vote too: it may be honest and behind, and the witness a liar.
        relays = sorted(
            [*self._search.others, self._search.stream.relay], key=lambda x: x != witness
        )
        if lane.seq and lane.date_ms:
            # The sender may have restarted at sequence 1. If those messages have expired at the
            # stream's relay, this witness may lack them too, so ask every relay.
            if header.timestamp <= self._search.stream.expired_ms:
                table.doubt(lane, lane.end_seq)
            # If the sender has restarted and passed our position, the message with the position's
            # sequence is newer than the one that we read.
            span = (1, header.seq) if header.seq <= lane.seq else (lane.seq, lane.seq)
            fetch = FetchRanges(0, name, [span], 0, lane.date_ms + 1, True)
            yield from self._search.newer(fetch, [witness], found)
        last = header.seq if proof.excerpt else header.seq - 1  # another relay may have more
        if (first := table.get(name).seq + 1) <= last:
            hole = Gap(name, first, last, "missing", None, proof.parent)
            yield from self._search.fill(hole, [(first, last)], relays, (), found)
        if not (found.is_full or proof.excerpt):
            self._search.take_fetched(witness, proof, found)

    def _leave_if_slow(self, witness: int, claim: HeadClaim, factor: int) -> Steps[None]:
        is_due = self._periods(max(claim.since, self._behind_at)) >= self._patience * factor
        proof = (yield from self._proof(witness, claim)) if is_due else None
        if proof and proof.header.seq == claim.end.seq:
            self._patience *= 2
            yield Leave(witness, "it is slow to deliver messages that another relay has")
