"""`judge`: why a gap exists and whether it is final, for streams, saved gaps and pages of history.

One relay's word is not enough: it may keep messages for a shorter time, have evicted them, or lie.

| The relays that answer | The others | The gap is |
|---|---|---|
| one still expects the messages | | open |
| some have erased them, and the rest have not come that far | | final, but still asked for |
| all have deleted them | there are none | final, and confirmed |
| two or more, and all have deleted them | are silent | final, but still asked for |
| one, which has deleted them | are silent | open |

A relay that has nothing of an old lane cannot know whether it has deleted the messages or will yet
get them. It agrees, but confirms nothing. A relay may be gone for good, so the caller ends the wait
for a confirmation after a while.

A relay that never had the erased end of a lane does not learn of it. It looks like one that lags
behind a liar, so the reader reports the erasure and goes on asking.

A relay that gives an excerpt votes for an erasure. The gap is then of the records that none shows.
"""

from collections.abc import Sequence
from dataclasses import replace
from itertools import pairwise
from typing import Literal, NamedTuple

from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.seq_ranges import SeqRanges, inside, union
from luxrelay.client.values import Message

_Vote = Literal["erased", "expired", "evicted", "presumed", "behind", "expected"]


class RangeAnswer(NamedTuple):
    """What one relay gives of some ranges of a lane, and what it says of the rest."""

    messages: Sequence[Message] = ()
    """Verified, of the ranges, and in the order that was asked for."""
    has_more: bool = False
    expired_to: int = 0
    deleted_to: int = 0
    """Up to this sequence the relay has deleted what it does not give, perhaps before its time."""
    erased: SeqRanges = ()
    window_ms: int | None = None
    """A relay that has no message of the lane would refuse one that is dated before this time."""
    expired_ms: int = 0
    """What has expired there is dated up to here; 0 if it does not say."""
    part: Message | None = None
    """The excerpt that it has given, if this answer is about that sequence alone."""
    held_to: int = MAX_U64
    """It has no sign that a message above this exists."""

    @classmethod
    def of_excerpt(cls, message: Message) -> RangeAnswer:
        """Return what a relay says by giving only an excerpt of a pack."""
        return cls(erased=[(message.header.seq, message.header.seq)], part=message)

    @classmethod
    def of_head(cls, head: Head) -> RangeAnswer:
        """Return what a relay with this head says of the sequences that it does not give."""
        # A queue deletes above its floor, and what it has deleted counts as contiguous.
        has_holes = head.messages <= head.latest_seq - head.earliest_seq
        # The floor follows the expiry only with the next sweep.
        unswept = min(head.contiguous_seq, head.earliest_seq - 1)
        floor_ms = head.floor_ms if unswept <= head.floor_seq else 0
        return cls(
            expired_to=max(head.floor_seq, unswept),
            deleted_to=head.contiguous_seq * has_holes,
            erased=union(head.erased),
            window_ms=None if head.messages else head.window_start_ms,
            expired_ms=max(0, floor_ms or head.window_start_ms - 1),
            held_to=head.latest_seq,
        )

    @classmethod
    def of_gap(cls, gap: Gap) -> RangeAnswer:
        """Return what a relay says by declaring a gap."""
        return cls(
            expired_to=gap.last * (gap.reason == "expired"),
            deleted_to=gap.last * gap.final,
            erased=[(gap.first, gap.last)] * gap.erased,
        )


class GapVerdict(NamedTuple):
    """A part of a gap, with its reason."""

    gap: Gap
    is_confirmed: bool
    """No relay need be asked for it again."""
    deleted_at: int
    """How many relays call it deleted."""
    is_disputed: bool
    """A relay expects the messages."""
    is_void: bool = False
    """The relays' excerpts together have every record, so nothing is missing."""
    part: Message | None = None
    """An excerpt of the pack that it is about, if they are all of one."""


def judge(gap: Gap, answers: Sequence[RangeAnswer | None], waited_to: int = 0) -> list[GapVerdict]:
    """Return the parts of a gap that no relay has given, in order.

    Args:
        gap: With the reason and the date that the reader's relay has declared, or ``missing``.
        answers: One for each listed relay; None for one that is silent.
        waited_to: Up to this sequence nobody waits for a confirmation any longer.
    """
    given = [each for each in answers if each is not None]
    parts = [each.part for each in given if each.part]
    excerpt = parts[0] if len({each.header.content_id for each in parts}) == 1 else None
    if parts:
        omitted = (set(Excerpt.decode(x.header, x.excerpt).omitted) for x in parts)
        gap = replace(gap, records=tuple(sorted(set.intersection(*omitted))))
        if not gap.records:
            return [GapVerdict(gap, True, 0, False, is_void=True, part=excerpt)]
    cuts = {gap.first - 1, gap.last, waited_to}
    for each in given:
        cuts |= {each.expired_to, each.deleted_to, each.held_to}
        cuts |= {x for first, last in each.erased for x in (first - 1, last)}
    found: list[GapVerdict] = []
    for after, last in pairwise(sorted(x for x in cuts if gap.first - 1 <= x <= gap.last)):
        votes = [_vote(each, last, gap.newest_ms) for each in given]
        part = replace(gap, first=after + 1, last=last)
        verdict = _verdict(part, votes, len(answers), has_waited=last <= waited_to)
        if found and _kind(found[-1]) == _kind(verdict):
            verdict = verdict._replace(gap=replace(verdict.gap, first=found.pop().gap.first))
        found.append(verdict._replace(part=excerpt))
    return found


def _vote(answer: RangeAnswer, seq: int, newest_ms: int) -> _Vote:
    if inside(answer.erased, seq):
        return "erased"
    if seq <= max(answer.expired_to, answer.deleted_to):
        return "expired" if seq <= answer.expired_to else "evicted"
    if 0 < newest_ms < (answer.window_ms or 0):
        return "presumed"
    return "behind" if seq > answer.held_to else "expected"


def _verdict(gap: Gap, votes: Sequence[_Vote], relays: int, *, has_waited: bool) -> GapVerdict:
    deleted_at = len(votes) - votes.count("expected") - votes.count("behind")
    is_disputed = deleted_at < len(votes)
    is_erased = set(votes) - {"presumed", "behind"} == {"erased"}
    if is_disputed and is_erased:
        return GapVerdict(replace(gap, reason="evicted", erased=True), False, deleted_at, True)
    if is_disputed or deleted_at < (1 if has_waited else min(2, relays)):
        reason = "unanswered" if gap.final else gap.reason
        return GapVerdict(replace(gap, reason=reason, erased=False), False, deleted_at, is_disputed)
    reason = "evicted" if "evicted" in votes else "expired"
    reason = "evicted" if is_erased else gap.reason if gap.final else reason
    is_confirmed = has_waited or (deleted_at == relays and "presumed" not in votes)
    return GapVerdict(
        replace(gap, reason=reason, erased=is_erased), is_confirmed, deleted_at, False
    )


def _kind(verdict: GapVerdict) -> tuple[object, ...]:
    return verdict.gap.reason, verdict.gap.erased, verdict.is_confirmed, verdict.is_disputed
