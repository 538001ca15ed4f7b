"""`CatchUp`: fetches the messages that a node has missed, as a state machine without I/O.

Theory of operation
===================

*Decides*: which peer is asked for which sequences of which namespace, when a hole is requested from
another peer or skipped, when a peer is abandoned, and when the catch-up is finished.

*Does not know*: sockets, clocks, the store, signatures. Its driver reports each peer's heads, each
page's sequences, and the sink's outcome for each message.

*States*: a **peer** is unlisted, listing, listed, or given up. A **lane** (one namespace) is ready
(waits for a peer), asked (one page in flight, never two), stuck (every peer that claims the missing
messages was asked) or done (nothing is missing). A **round** lists every peer's heads once. If it
stored something, another follows, because more may have been published meanwhile; with
``lists_ahead`` that round starts while the last pages are still in flight.

*Inputs*: ``start`` requests heads. ``heads_received`` opens the lanes in which a peer is ahead, and
requests pages. ``page_stored`` closes or splits holes, and causes the next page or a ``SkipTo``.
``failed`` moves a lane to another peer. ``wake`` retries after a delay. Any of them may cause
``Finished``, which occurs once.

*Holes*: the missing sequences start as one hole from our contiguous head to the highest sequence
that any peer reports. A page covers the requested range up to its last message, or all of it if the
relay has no more. What is covered but not delivered stays a hole, marked with the peer that was
asked. The lowest hole is skipped if at least one peer has expired it and every other peer that
lists the namespace has expired it too or failed to deliver it. It must also lie below a message
that we have, because a peer cannot forge a valid message. So a peer's claim alone never moves our
head; what it claims above our messages and does not deliver is reported as a `ClaimedTail`. A skip
lasts for this run and is no proof of expiry: a relay's store goes on expecting the hole.

*Calls*: one call requests pages of many namespaces, and is sized to the speed of the peer's link
(`PageCalls`). Pages that a call did not reach are requested again. If a call is cut off, what
arrived is stored and the lane continues after it.

*Timers*: an exponential backoff for each peer after a failure; the end of a peer's turn.

*Bounds*: the fields of `CatchUpConfig`.

*Deviations from the specification*: LP-6421 §2.3 asks one peer for one page and takes its last
sequence as the new head. Here pages go on to the head (P24), the head moves contiguously (P25) and
several peers take part (P26). Heads are compared, digests of ranges are not.

*Related code*: ``node/sync/catchup_driver.py`` (one branch for each action),
``tests/property/test_catchup.py`` (the lying peers that it must survive).

Source: LP-6421 §2.3; decisions P24, P25, P26, J6; 21-25 to 21-28.
"""

from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from itertools import chain, zip_longest
from typing import Final

from luxrelay.bus.header import NamespaceId
from luxrelay.errors import SyncArgumentError
from luxrelay.sync.actions import Action, AskHeads, AskPage, Fault, Finished, SkipTo
from luxrelay.sync.heads import PeerHead, SeqRange, disagreements, overlap
from luxrelay.sync.lanes import Hole, LaneRecord, PageRequest
from luxrelay.sync.messages import SyncStatus
from luxrelay.sync.page_calls import PageCalls
from luxrelay.sync.params import CatchUpConfig
from luxrelay.sync.peers import PeerRecord
from luxrelay.sync.postponed import Spans
from luxrelay.sync.report import AcceptResult, CatchUpProgress, CatchUpReport, ClaimedTail, Outcome
from luxrelay.sync.transfer import LinkWindow

_USUAL_BYTES: Final = 4_096
"""The assumed size of a message when the peer reports no sizes."""
_UNREACHABLE: Final = "unreachable"
_REFUSED: Final = "its answers cannot be used"
_LYING: Final = "it sent too many invalid messages"


class _PeerSearch(Enum):
    """The result of looking for a peer that can serve a lane."""

    ASKED = 0
    WAIT = 1
    NOBODY = 2


@dataclass(frozen=True, slots=True)
class _CatchUpRequest:
    """A request in flight: for a page if ``lane`` is set, otherwise for heads."""

    peer: PeerRecord
    lane: LaneRecord | None = None
    page: PageRequest | None = None
    call: int = 0
    last: bool = False
    """Whether the page should bring all that its lane lacked when it was requested."""

    def ends_lane(self) -> bool:
        """Return True if this is the lane's last page, also according to later listings."""
        lane, page = self.lane, self.page
        return bool(self.last and lane and page and page.span.last >= lane.target)


class CatchUp:
    """Brings one node up to date with its peers.

    The driver must call `drain` after each input and run the actions in order, then sleep until
    `wake_at` and call `wake`. An action must never call back into the machine.

    Args:
        peers: Names of the peers, best first.
        parent: Catch up this namespace and its lanes; None for every namespace.
        windows: The measured state of each peer's link, by name; updated in place.
        postponed: The ranges not to request from each peer in this run, by name.
        config: Bounds.

    Raises:
        SyncArgumentError: more peers than ``peers_max``, or one twice.

    """

    def __init__(
        self,
        peers: Sequence[str],
        *,
        parent: NamespaceId | None = None,
        windows: Mapping[str, LinkWindow] | None = None,
        postponed: Mapping[str, Spans] | None = None,
        config: CatchUpConfig | None = None,
    ) -> None:
        self._config = config or CatchUpConfig()
        if len(peers) > self._config.peers_max or len(set(peers)) != len(peers):
            raise SyncArgumentError(
                f"{len(peers)} peers, or one of them twice",
                where="CatchUp.peers",
                hint=f"name each once, {self._config.peers_max} at most",
            )
        self._parent = parent
        known = windows or {}
        self._peers = [
            PeerRecord(name, 1 << index, known.get(name) or LinkWindow(self._config.transfer))
            for index, name in enumerate(peers)
        ]
        self._postponed = postponed or {}
        self._calls = PageCalls(self._config)
        self._own: dict[NamespaceId, PeerHead] = {}
        self._gaps: Mapping[NamespaceId, Sequence[SeqRange]] = {}
        self._lanes: dict[NamespaceId, LaneRecord] = {}
        self._ready: deque[LaneRecord] = deque()
        self._stuck: list[LaneRecord] = []
        self._requests: dict[int, _CatchUpRequest] = {}
        self._next_request = 1
        self._actions: list[Action] = []
        self._round = 0
        self._stored_this_round = False
        self._received_this_round = False
        self._unlisted = 0
        """Heads and lanes that were dropped at a limit; they make the report incomplete."""
        self._skipped: list[tuple[NamespaceId, SeqRange]] = []
        self._skipped_messages = 0
        self._finished = False
        self._cancelled = False
        self._started_at = 0.0
        self._now = 0.0

    # Inputs

    def start(
        self, own: Iterable[PeerHead], gaps: Mapping[NamespaceId, Sequence[SeqRange]], now: float
    ) -> None:
        """Start from the node's own heads.

        Args:
            own: Our heads of the namespaces concerned.
            gaps: For each of them with a hole, its missing ranges above the contiguous head.
            now: Monotonic seconds.

        """
        self._own = {head.namespace_id: head for head in own}
        self._gaps = gaps
        self._started_at = now
        for namespace_id in gaps:
            self._open(namespace_id, None)
        self._begin_round()
        self._advance(now)

    def heads_received(
        self,
        request: int,
        heads: Iterable[PeerHead],
        now: float,
        held: Spans | None = None,
        own: Iterable[PeerHead] = (),
    ) -> None:
        """Handle a peer's heads: open or extend the lanes in which it is ahead.

        ``held`` has the peer's stored ranges of the lanes for which those were requested.
        ``own`` adds to our heads of the start, or replaces them in lanes that are not open yet.
        """
        asked = self._requests.pop(request, None)
        if asked is None or self._finished:
            return
        self._own |= {x.namespace_id: x for x in own if x.namespace_id not in self._lanes}
        peer = asked.peer
        peer.listing, peer.listed, peer.strikes = False, True, 0
        peer.heads = {}
        for head in heads:
            if len(peer.heads) == self._config.heads_max:
                self._unlisted += 1
                break
            if not head.plausible or (self._parent is not None and head.parent_id != self._parent):
                peer.unusable += 1
                continue
            peer.heads[head.namespace_id] = head
            self._extend(head)
            if held and head.namespace_id in held and (lane := self._lanes.get(head.namespace_id)):
                lane.lacks_too(peer, held[head.namespace_id])
        self._requeue_stuck()
        self._advance(now)

    def page_stored(
        self,
        request: int,
        seqs: Sequence[int],
        status: SyncStatus,
        result: AcceptResult,
        now: float,
    ) -> None:
        """Handle a page that was received and passed to the sink.

        Args:
            request: The `AskPage` it answers.
            seqs: Sequences of its messages, ascending.
            status: How the page ended.
            result: The sink's outcome for each message.
            now: Monotonic seconds.

        """
        asked = self._requests.pop(request, None)
        if asked is None or asked.lane is None or asked.page is None or self._finished:
            return
        lane, peer = asked.lane, asked.peer
        # A complete page with more to come has a cursor; without one, the call was cut off.
        cut = status.has_more and not status.next_cursor
        self._end_page(asked, now, late=cut)
        peer.count(result)
        peer.cut += cut
        self._stored_this_round |= Outcome.STORED in result.outcomes
        if status.has_more and status.last_seq < asked.page.span.first:
            self._unusable(asked, now)  # the page promises more but made no progress
        else:
            peer.strikes = 0
            lane.settle(asked.page, seqs, result.outcomes, status)
        lane.reached(result.contiguous_seq)
        if peer.rejected > self._config.rejected_max:
            self._give_up(peer, _LYING)
        self._queue(lane)
        self._advance(now)

    def failed(
        self, request: int, fault: Fault, now: float, stored: AcceptResult | None = None
    ) -> None:
        """Handle a failed request; it is retried later or at another peer.

        ``stored`` is the sink's result for the messages that arrived before the fault.
        """
        asked = self._requests.pop(request, None)
        if asked is None or self._finished:
            return
        peer = asked.peer
        if asked.lane is None:
            peer.listing = False
            if fault is Fault.UNUSABLE:
                peer.unusable += 1
                self._give_up(peer, _REFUSED)
            else:
                self._unreachable(peer, now)
        else:
            if stored is not None:
                peer.count(stored)
                self._stored_this_round |= Outcome.STORED in stored.outcomes
            self._end_page(asked, now, late=fault is Fault.UNREACHABLE)
            if fault is Fault.UNUSABLE:
                self._unusable(asked, now)
            else:
                self._unreachable(peer, now)
            self._queue(asked.lane)
        self._advance(now)

    def came(self, request: int, size: int, now: float) -> None:
        """Record that ``size`` bytes of a page's call have arrived."""
        asked = self._requests.get(request)
        if asked is not None and asked.call:
            self._received_this_round = True
            was_low = asked.peer.window.runs_low
            self._calls.came(asked.call, size, now)
            if asked.peer.window.runs_low and not was_low:
                self._advance(now)

    def passed_over(self, request: int, now: float) -> None:
        """Requeue a page that its call did not reach because the answer was full."""
        asked = self._requests.pop(request, None)
        if asked is None or asked.lane is None or self._finished:
            return
        asked.peer.strikes = 0  # it has answered
        self._end_page(asked, now)
        self._queue(asked.lane)
        self._advance(now)

    def wake(self, now: float) -> None:
        """Handle the timers that are due."""
        self._advance(now)

    def cancel(self, now: float) -> None:
        """End early; stored messages stay, and a later run continues from them."""
        if not self._finished:
            self._now = max(self._now, now)
            self._cancelled = True
            self._finish()

    # Outputs

    def drain(self) -> list[Action]:
        """Return the actions since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    def wake_at(self) -> float | None:
        """Return when `wake` has something to do, monotonic seconds; None for never."""
        if self._finished:
            return None
        waiting = [
            peer.retry_at
            for peer in self._peers
            if not peer.given_up
            and peer.retry_at > self._now
            and (self._ready if peer.listed else not peer.listing)
        ]
        if self._ready and self._calls.turn_ends_at() > self._now:
            waiting.append(self._calls.turn_ends_at())
        return min(waiting, default=None)

    @property
    def finished(self) -> bool:
        """True when nothing more will be asked."""
        return self._finished

    def progress(self) -> CatchUpProgress:
        """Return the progress; this iterates over all lanes of the run."""
        return CatchUpProgress(
            round=self._round,
            pages=sum(peer.pages for peer in self._peers),
            received=sum(peer.received for peer in self._peers),
            stored=sum(peer.stored for peer in self._peers),
            rejected=sum(peer.rejected for peer in self._peers),
            namespaces=len(self._lanes),
            namespaces_done=self._done(),
            outstanding=len(self._requests),
        )

    def report(self) -> CatchUpReport:
        """Return the final report, or the current one if it is still running."""
        limit = self._config.holes_listed
        left = [
            (lane.namespace_id, hole.span) for lane in self._lanes.values() for hole in lane.holes
        ]
        dropped = sum(lane.holes.dropped for lane in self._lanes.values())
        unlisted = max(0, len(left) - limit) + dropped + self._unlisted
        answered = any(peer.listed and not peer.given_up for peer in self._peers)
        done, ends = self._done(), self._ends()
        return CatchUpReport(
            complete=answered and not self._cancelled and not unlisted and done == len(self._lanes),
            cancelled=self._cancelled,
            rounds=self._round,
            namespaces=len(self._lanes),
            namespaces_done=done,
            holes_left=tuple(left[:limit]),
            holes_unlisted=unlisted,
            skipped=tuple(self._skipped),
            skipped_messages=self._skipped_messages,
            disagreements=self._disagreements(),
            peers=tuple(peer.report() for peer in self._peers),
            seconds=self._now - self._started_at,
            ends=tuple(ends[:limit]),
            ends_unlisted=len(ends[limit:]),
        )

    # Lanes

    def _extend(self, head: PeerHead) -> None:
        """Open or lengthen the lane of a namespace in which a peer is ahead of us."""
        if head.reach is None:
            return
        lane = self._lanes.get(head.namespace_id) or self._open(head.namespace_id, head)
        if lane is not None:
            lane.extend(head.latest_seq)
            self._apply_postponed(lane)
            self._queue(lane)

    def _apply_postponed(self, lane: LaneRecord) -> None:
        for peer in self._peers if self._postponed else ():
            spans = self._postponed.get(peer.name, {}).get(lane.namespace_id, ())
            lane.put_off(spans, peer)

    def _open(self, namespace_id: NamespaceId, theirs: PeerHead | None) -> LaneRecord | None:
        lane = LaneRecord.open(
            self._own.get(namespace_id),
            self._gaps.get(namespace_id, ()),
            theirs,
            self._config.holes_max,
        )
        if lane is not None and len(self._lanes) == self._config.lanes_max:
            self._unlisted += 1
            return None
        if lane is not None:
            self._lanes[namespace_id] = lane
            self._apply_postponed(lane)
        return lane

    def _queue(self, lane: LaneRecord) -> None:
        if lane.holes and not (lane.asked or lane.queued):
            lane.queued = True
            self._ready.append(lane)

    def _requeue_stuck(self) -> None:
        """Requeue the stuck lanes, after a peer has listed its heads or was given up."""
        stuck, self._stuck = self._stuck, []
        for lane in stuck:
            self._queue(lane)

    def _skip(self, lane: LaneRecord) -> None:
        """Skip the holes that no peer has any more, and emit `SkipTo` for them."""
        for gone in lane.skip(self._peers, self._config.skip_peers_min):
            self._actions.append(
                SkipTo(namespace_id=lane.namespace_id, parent=lane.parent, seq=gone.last)
            )
            self._skipped_messages += gone.size
            if len(self._skipped) < self._config.holes_listed:
                self._skipped.append((lane.namespace_id, gone))

    # Requests

    def _begin_round(self) -> None:
        self._round += 1
        self._stored_this_round = self._received_this_round = False
        for peer in self._peers:
            peer.listed = False

    def _advance(self, now: float) -> None:
        """Issue every request that is possible now; finish when none is left."""
        self._now = max(self._now, now)
        while not self._finished:
            self._ask_heads()
            self._request_pages()
            if self._ready or not all(peer.settled for peer in self._peers):
                return
            has_peers = any(not peer.given_up for peer in self._peers)
            again = has_peers and self._round < self._config.rounds_max
            if self._requests:
                if not (again and self._lists_ahead()):
                    return
            elif not (again and self._stored_this_round):
                self._finish()
                return
            self._begin_round()

    def _lists_ahead(self) -> bool:
        """Return True if the round has made progress and only its last pages are in flight."""
        return (
            self._config.lists_ahead
            and (self._stored_this_round or self._received_this_round)
            and all(each.ends_lane() for each in self._requests.values())
        )

    def _finish(self) -> None:
        self._finished = True
        self._ready.clear()
        self._requests.clear()
        self._calls.drop(self._now)
        self._actions.append(Finished())

    def _ask_heads(self) -> None:
        for peer in self._peers:
            if peer.settled or peer.listing or peer.retry_at > self._now:
                continue
            peer.listing = True
            request = self._register(_CatchUpRequest(peer))
            self._actions.append(AskHeads(request=request, peer=peer.name, parent=self._parent))

    def _request_pages(self) -> None:
        """Request pages for the lanes in turn, until the calls are full or no peer can serve."""
        untried, misses = len(self._ready), 0
        self._calls.close_all()
        while untried and not self._calls.full:
            if misses >= self._config.scan_max and self._calls:
                return  # the next answer triggers another scan
            lane = self._ready.popleft()
            lane.queued = False
            untried -= 1
            found = self._find(lane)
            misses = 0 if found is _PeerSearch.ASKED else misses + 1
            if found is _PeerSearch.WAIT:
                self._queue(lane)
            elif found is _PeerSearch.NOBODY and lane.holes:
                self._stuck.append(lane)

    def _find(self, lane: LaneRecord) -> _PeerSearch:
        """Request the lowest hole that a peer can serve now."""
        self._skip(lane)
        found = _PeerSearch.NOBODY
        for index, hole in enumerate(lane.holes):
            best: PeerRecord | None = None
            for peer in self._peers:
                if peer.given_up or not peer.listed or hole.tried & peer.bit:
                    continue
                head = peer.heads.get(lane.namespace_id)
                if head is None or head.reach is None or overlap(hole.span, head.reach) is None:
                    continue
                size = self._expected(peer, head, hole)
                if not peer.ready(self._now) or not self._calls.takes(peer, *size, self._now):
                    found = _PeerSearch.WAIT
                elif best is None or self._rank(lane, peer) < self._rank(lane, best):
                    best = peer
            if best is not None:
                self._ask_page(lane, index, best)
                return _PeerSearch.ASKED
        return found

    def _rank(self, lane: LaneRecord, peer: PeerRecord) -> tuple[bool, int, int, int]:
        """Sort key: prefer the peer that began the range, then reliable, idle and earlier ones."""
        begun = lane.resume is not None and lane.resume.peer is peer
        return (not begun, peer.strikes, peer.window.under_way, peer.bit)

    def _expected(self, peer: PeerRecord, head: PeerHead, hole: Hole) -> tuple[int, int]:
        """Estimate the messages and bytes in a page of a hole, from the peer's head."""
        average_bytes = _average_bytes(head)
        rows = min(hole.span.size, self._calls.page_rows(peer, average_bytes))
        return rows, min(rows * average_bytes, self._calls.page_bytes(peer))

    def _ask_page(self, lane: LaneRecord, index: int, peer: PeerRecord) -> None:
        head = peer.heads[lane.namespace_id]
        size = self._expected(peer, head, lane.holes[index])
        average_bytes = _average_bytes(head)
        join_max = min(self._config.join_max, self._config.join_bytes // average_bytes)
        page = lane.request(index, peer, join_max)
        call = self._calls.ask(peer, *size, self._now)
        last = (lane.target - page.span.first + 1) * average_bytes <= self._calls.page_bytes(peer)
        self._actions.append(
            AskPage(
                request=self._register(_CatchUpRequest(peer, lane, page, call.number, last)),
                peer=peer.name,
                namespace_id=lane.namespace_id,
                parent=page.parent,
                from_seq=page.from_seq,
                to_seq=page.span.last,
                cursor=page.cursor,
                max_messages=self._calls.page_rows(peer, average_bytes),
                max_bytes=self._calls.page_bytes(peer),
                call=call.number,
                max_frame_bytes=peer.window.frame_bytes,
                max_blob_bytes=peer.window.blob_bytes,
            )
        )

    def _register(self, request: _CatchUpRequest) -> int:
        number = self._next_request
        self._next_request += 1
        self._requests[number] = request
        return number

    def _end_page(self, asked: _CatchUpRequest, now: float, *, late: bool = False) -> None:
        assert asked.lane is not None
        asked.lane.asked = False
        self._calls.over(asked.call, now, late=late)

    # Peers

    def _unusable(self, asked: _CatchUpRequest, now: float) -> None:
        """Never ask this peer for this range again; give it up after a few such answers."""
        assert asked.lane is not None
        assert asked.page is not None
        asked.peer.unusable += 1
        asked.lane.holes.settle(asked.page.span, (), asked.peer.bit)
        self._strike(asked.peer, now, _REFUSED)

    def _unreachable(self, peer: PeerRecord, now: float) -> None:
        peer.failures += 1
        self._strike(peer, now, _UNREACHABLE)

    def _strike(self, peer: PeerRecord, now: float, reason: str) -> None:
        """Count a failure; pages lost with one connection are one failure."""
        if now < peer.retry_at:
            return
        peer.failed(now, self._config.backoff_s, self._config.backoff_max_s)
        if peer.strikes >= self._config.failures_max:
            self._give_up(peer, reason)

    def _give_up(self, peer: PeerRecord, reason: str) -> None:
        if not peer.given_up:
            peer.given_up = reason
            self._requeue_stuck()

    def _done(self) -> int:
        return sum(lane.done for lane in self._lanes.values())

    def _ends(self) -> list[ClaimedTail]:
        """Return the ranges that peers claim above our highest message in each lane.

        Peers are interleaved, each newest first, so one that invents lanes cannot hide the others'.
        """
        credible = [peer for peer in self._peers if peer.given_up not in {_LYING, _REFUSED}]
        found: dict[NamespaceId, ClaimedTail] = {}
        for end in chain.from_iterable(zip_longest(*map(self._ends_of, credible))):
            if end is not None and end.last >= found.get(end.namespace_id, end).last:
                found[end.namespace_id] = end
        return list(found.values())

    def _ends_of(self, peer: PeerRecord) -> list[ClaimedTail]:
        found = []
        for name, head in peer.heads.items():
            own, lane = self._own.get(name), self._lanes.get(name)
            held = max(own.latest_seq if own else 0, lane.proven if lane else 0)
            if head.latest_seq > held:
                end = ClaimedTail(name, (own or head).parent_id, held + 1, head.latest_seq)
                found.append((head.latest_timestamp, end))
        return [end for _, end in sorted(found, reverse=True)]

    def _disagreements(self) -> int:
        """Count the namespaces in which two peers have different hashes for one latest sequence."""
        seen: dict[NamespaceId, dict[str, PeerHead]] = {}
        for peer in self._peers:
            for namespace_id, head in peer.heads.items():
                seen.setdefault(namespace_id, {})[peer.name] = head
        return sum(bool(disagreements(heads)) for heads in seen.values() if len(heads) > 1)


def _average_bytes(head: PeerHead) -> int:
    """Return the average size of a lane's messages, from a peer's head."""
    return max(1, head.size_bytes // head.messages) if head.messages else _USUAL_BYTES
