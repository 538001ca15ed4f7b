"""`LaneRecord`: the catch-up state of one namespace with missing messages.

It tracks the namespace's heads, its gaps, and which peers failed to deliver each gap; `CatchUp`
chooses the peers. A set of peers is a bit mask, so a gap and its history are three integers.

Source: 21-26; decisions P24, P25.
"""

from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from luxrelay.bus.header import NamespaceId
from luxrelay.bus.seq_ranges import minus, named, of_seqs, union
from luxrelay.sync.heads import PeerHead, SeqRange, missing_up_to, overlap
from luxrelay.sync.messages import SyncStatus
from luxrelay.sync.peers import PeerRecord
from luxrelay.sync.report import Outcome

_DISOWNED_MAX: Final = 16
"""The most gaps of one peer and lane that a run can skip; the next run continues."""


class Hole(NamedTuple):
    """Missing sequences that were requested from the same peers."""

    first: int
    """Lowest missing sequence."""
    last: int
    """Highest missing sequence."""
    tried: int
    """Bit *i* is set when peer *i* was asked and did not deliver."""

    @property
    def span(self) -> SeqRange:
        """The sequences alone."""
        return SeqRange(self.first, self.last)


class HoleList:
    """Ascending, disjoint holes, at most ``holes_max`` of them.

    When there would be more, the highest ones are forgotten and counted in `dropped`; the next
    catch-up finds them again, because the store still knows that they are missing.
    """

    __slots__ = ("_holes", "_max", "dropped")

    def __init__(self, holes_max: int) -> None:
        self._holes: list[Hole] = []
        self._max = holes_max
        self.dropped = 0

    def __iter__(self) -> Iterator[Hole]:
        return iter(self._holes)

    def __len__(self) -> int:
        return len(self._holes)

    def __getitem__(self, index: int) -> Hole:
        return self._holes[index]

    def add(self, spans: Iterable[SeqRange]) -> None:
        """Append ascending spans above all existing holes, as not yet tried."""
        self._keep(self._holes + [Hole(span.first, span.last, 0) for span in spans])

    def remove(self, span: SeqRange) -> None:
        """Remove ``span`` from the holes: it is stored now, or no peer has it any more."""
        if self._holes and self._holes[0].first <= span.last:
            self.settle(span, [span], 0)

    def settle(self, covered: SeqRange, delivered: Sequence[SeqRange], bit: int) -> None:
        """Update the holes with one peer's answer.

        Args:
            covered: The range that the answer covers.
            delivered: The ranges that it contained, ascending; they are removed from the holes.
            bit: The peer; set on the parts of ``covered`` that are still missing.

        """
        holes: list[Hole] = []
        start = 0  # both lists ascend, so each span is skipped only once
        for hole in self._holes:
            inside = overlap(hole.span, covered)
            if inside is None:
                holes.append(hole)
                continue
            if hole.first < inside.first:
                holes.append(Hole(hole.first, inside.first - 1, hole.tried))
            while start < len(delivered) and delivered[start].last < inside.first:
                start += 1
            expected = inside.first
            for index in range(start, len(delivered)):
                span = delivered[index]
                if span.first > inside.last:
                    break
                if span.first > expected:
                    holes.append(Hole(expected, span.first - 1, hole.tried | bit))
                expected = span.last + 1
            if expected <= inside.last:
                holes.append(Hole(expected, inside.last, hole.tried | bit))
            if hole.last > inside.last:
                holes.append(Hole(inside.last + 1, hole.last, hole.tried))
        self._keep(holes)

    def mark(self, spans: Sequence[SeqRange], bit: int) -> bool:
        """Mark the parts of holes within the ascending ``spans`` as tried at a peer.

        Takes one pass over both lists. Returns False if nothing overlaps.
        """
        holes: list[Hole] = []
        at, marked = 0, False
        for hole in self._holes:
            while at < len(spans) and spans[at].last < hole.first:
                at += 1
            first, index = hole.first, at
            while index < len(spans) and spans[index].first <= hole.last:
                begin = max(first, spans[index].first)
                end = min(hole.last, spans[index].last)
                if begin > first:
                    holes.append(Hole(first, begin - 1, hole.tried))
                holes.append(Hole(begin, end, hole.tried | bit))
                first, index, marked = end + 1, index + 1, True
            if first <= hole.last:
                holes.append(Hole(first, hole.last, hole.tried))
        self._keep(holes)
        return marked

    def _keep(self, holes: list[Hole]) -> None:
        merged: list[Hole] = []
        for hole in holes:
            before = merged[-1] if merged else None
            if before and before.last + 1 == hole.first and before.tried == hole.tried:
                merged[-1] = Hole(before.first, hole.last, hole.tried)
            else:
                merged.append(hole)
        self.dropped += max(0, len(merged) - self._max)
        self._holes = merged[: self._max]


@dataclass(slots=True)
class Resume:
    """How to continue a range at the same peer after a page that ended early."""

    peer: PeerRecord
    """The peer that sent the page."""
    cursor: bytes
    """Where it ended."""
    from_seq: int
    """Lower bound of the range it belongs to, exclusive."""
    to_seq: int
    """Upper bound of that range."""
    first: int
    """Sequence after its last message."""


@dataclass(frozen=True, slots=True)
class PageRequest:
    """A page request in flight."""

    peer: PeerRecord
    """The peer that is asked."""
    parent: NamespaceId
    """The parent that peer reports."""
    span: SeqRange
    """The sequences that the answer will cover."""
    from_seq: int
    """Lower bound as asked, exclusive; below ``span`` when a range is resumed."""
    cursor: bytes
    """Where to resume; empty at the beginning of a range."""
    claimed: int
    """The peer's contiguous head at the time of the request; a later listing may change it."""


@dataclass(slots=True)
class LaneRecord:
    """One namespace; mutable, owned by the machine."""

    namespace_id: NamespaceId
    parent: NamespaceId
    """Its parent, from our own head or from the peer that delivered a valid message."""
    holes: HoleList
    """The missing ranges."""
    contiguous: int
    """Our contiguous head."""
    target: int
    """The highest sequence that we or any peer report."""
    proven: int
    """Highest sequence of a valid message, ours or received."""
    asked: bool = False
    """A page request is in flight."""
    queued: bool = False
    """Whether the lane is in the queue of those that wait for a peer."""
    unkept: bool = False
    """A valid message was not kept, so no hole may be skipped."""
    held_back: dict[int, int] = field(default_factory=dict)
    """The highest postponed sequence of each peer, by its bit. While that peer still has the
    sequence, no hole may be skipped."""
    disowned: dict[int, Sequence[SeqRange]] = field(default_factory=dict)
    """The first gaps that each peer has reported, by its bit."""
    resume: Resume | None = None
    """How to continue an unfinished range."""

    @classmethod
    def open(
        cls,
        own: PeerHead | None,
        gaps: Sequence[SeqRange],
        theirs: PeerHead | None,
        holes_max: int,
    ) -> LaneRecord | None:
        """Create a lane from our head and a peer's; return None if nothing is missing."""
        known = own or theirs
        held = own.latest_seq if own else 0
        target = max(held, theirs.latest_seq if theirs else 0)
        missing = missing_up_to(own, gaps, target)
        if known is None or not missing:
            return None
        lane = cls(
            namespace_id=known.namespace_id,
            parent=known.parent_id,
            holes=HoleList(holes_max),
            contiguous=own.contiguous_seq if own else 0,
            target=target,
            proven=held,
        )
        lane.holes.add(missing)
        return lane

    @property
    def done(self) -> bool:
        """True when nothing is missing and nothing was left out."""
        return not (self.holes or self.unkept or self.holes.dropped)

    def extend(self, latest_seq: int) -> None:
        """Expect everything up to ``latest_seq``."""
        if latest_seq > self.target:
            self.holes.add([SeqRange(self.target + 1, latest_seq)])
            self.target = latest_seq

    def put_off(self, spans: Sequence[SeqRange], peer: PeerRecord) -> None:
        """Do not ask the peer for these sequences in this run, and do not skip them."""
        if spans and self.holes.mark(spans, peer.bit):
            self.held_back[peer.bit] = spans[-1].last

    def lacks_too(self, peer: PeerRecord, held: Sequence[SeqRange]) -> None:
        """Do not ask a peer for the holes between our messages if it lacks all of them too.

        Nearby holes are requested as one range, so every catch-up would refetch the messages
        between.
        """
        head = peer.heads[self.namespace_id]
        inner = [h.span for h in self.holes if h.last < self.proven and not h.tried & peer.bit]
        # Still request what its head claims, because that is how withholding is detected.
        claim = SeqRange(_unclaimed(head) + 1, head.contiguous_seq)
        if minus(inner, union(held, [claim]) if claim.size > 0 else held) == inner:
            self.holes.mark(inner, peer.bit)
            self.disowned.setdefault(peer.bit, inner[:_DISOWNED_MAX])

    def reached(self, contiguous_seq: int) -> None:
        """Update the lane with the store's contiguous head."""
        self.contiguous = max(self.contiguous, contiguous_seq)
        self.holes.remove(SeqRange(1, self.contiguous))

    def request(self, index: int, peer: PeerRecord, join_max: int) -> PageRequest:
        """Return the request to ``peer`` that starts in hole ``index``, and mark the lane asked.

        It covers the hole as far as the peer has it, plus following holes that are at most
        ``join_max`` stored messages apart; or else the rest of a range that this peer has begun.
        """
        head = peer.heads[self.namespace_id]
        span = self._span(index, peer, head, join_max)
        resume, self.resume = self.resume, None
        self.asked = True
        if resume is not None and resume.peer is peer and resume.first == span.first:
            span = SeqRange(span.first, resume.to_seq)
            return PageRequest(
                peer, head.parent_id, span, resume.from_seq, resume.cursor, head.contiguous_seq
            )
        return PageRequest(peer, head.parent_id, span, span.first - 1, b"", head.contiguous_seq)

    def _span(self, index: int, peer: PeerRecord, head: PeerHead, join_max: int) -> SeqRange:
        first = max(self.holes[index].first, head.earliest_seq)
        last = min(self.holes[index].last, head.latest_seq)
        for following in range(index + 1, len(self.holes)):
            hole = self.holes[following]
            near = hole.first - last - 1 <= join_max
            if not near or hole.tried & peer.bit or hole.first > head.latest_seq:
                break
            last = min(hole.last, head.latest_seq)
        return SeqRange(first, last)

    def settle(
        self,
        asked: PageRequest,
        seqs: Iterable[int],
        outcomes: Sequence[Outcome],
        status: SyncStatus,
    ) -> None:
        """Close the holes that a page filled, and mark the rest of its range as tried."""
        came = list(zip(seqs, outcomes, strict=True))
        valid = named(of_seqs(seq for seq, outcome in came if outcome is not Outcome.REJECTED))
        last = min(asked.span.last, status.last_seq) if status.has_more else asked.span.last
        covered = SeqRange(asked.span.first, last)
        self.holes.settle(covered, valid, asked.peer.bit)
        if valid:
            self.proven = max(self.proven, valid[-1].last)
            self.parent = asked.parent
        self.unkept = self.unkept or Outcome.UNKEPT in outcomes
        if status.gaps:
            self.disowned.setdefault(asked.peer.bit, status.gaps[:_DISOWNED_MAX])
        self._note_claims(asked, covered, status, {seq for seq, _ in came})
        if status.has_more and status.next_cursor and last < asked.span.last:
            self.resume = Resume(
                asked.peer, status.next_cursor, asked.from_seq, asked.span.last, last + 1
            )

    def _note_claims(
        self, asked: PageRequest, covered: SeqRange, status: SyncStatus, came: Collection[int]
    ) -> None:
        """Count what the peer claimed but withheld, and update its head for what has expired.

        An invalid message does not count as withheld: it may have been damaged in transit.
        """
        peer = asked.peer
        head = peer.heads.get(self.namespace_id)
        if head is None or not status.earliest_seq:
            return
        earliest = max(head.earliest_seq, status.earliest_seq)
        first = max(earliest, _unclaimed(head) + 1, covered.first)
        claim = SeqRange(first, min(asked.claimed, covered.last))
        if claim.first <= claim.last:
            kept = [overlap(hole.span, claim) for hole in self.holes]
            peer.withheld += sum(
                span.size - sum(span.first <= seq <= span.last for seq in came)
                for span in kept
                if span is not None
            )
        if earliest != head.earliest_seq:
            peer.heads[self.namespace_id] = replace(
                head, earliest_seq=earliest, latest_seq=max(earliest, head.latest_seq)
            )

    def skip(self, peers: Sequence[PeerRecord], peers_min: int) -> list[SeqRange]:
        """Skip and return the lowest holes that no peer has any more.

        Args:
            peers: All peers of the catch-up.
            peers_min: How many peers must have expired a hole.

        """
        given_up: list[SeqRange] = []
        kept_back = self.unkept or any(map(self._holds_back, peers))
        while self.holes and not kept_back and self.holes[0].first == self.contiguous + 1:
            first, seq = self.holes[0].first, self._gone_to(peers, peers_min)
            if seq < first:
                break
            given_up.append(SeqRange(first, seq))
            self.holes.remove(given_up[-1])
            self.contiguous = (self.holes[0].first - 1) if self.holes else self.proven
        return given_up

    def _holds_back(self, peer: PeerRecord) -> bool:
        head = peer.heads.get(self.namespace_id)
        last = self.held_back.get(peer.bit, 0)
        return bool(last) and (head is None or 0 < head.earliest_seq <= last)

    def _gone_to(self, peers: Sequence[PeerRecord], peers_min: int) -> int:
        """Return the sequence up to which no peer has the lowest hole any more; 0 for none."""
        hole = self.holes[0]
        seq = min(hole.last, self.proven - 1)
        forgetful = 0
        for peer in peers:
            if not peer.settled:
                return 0
            head = peer.heads.get(self.namespace_id)
            if peer.given_up or head is None or head.reach is None:
                continue
            if head.earliest_seq > hole.first:
                forgetful += 1
                seq = min(seq, head.earliest_seq - 1)
            elif not hole.tried & peer.bit:
                return 0
            elif head.floor_seq < hole.first <= min(head.evicted_seq, head.contiguous_seq):
                forgetful += 1  # its queue has deleted them behind an unfinished job
                seq = min(seq, head.evicted_seq, head.contiguous_seq)
            else:  # it has older messages, but a gap below its floor will never be filled there
                for gap in self.disowned.get(peer.bit, ()):
                    if gap.first <= hole.first <= min(gap.last, head.floor_seq):
                        forgetful += 1
                        seq = min(seq, gap.last, head.floor_seq)
        return seq if forgetful >= peers_min else 0


def _unclaimed(head: PeerHead) -> int:
    """Return up to where a contiguous head promises nothing; a queue deletes in between."""
    return max(head.floor_seq, head.evicted_seq)
