"""`StreamFeed`: one stream of a subscription, from where it begins to the subscription's queue."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import ClassVar

from luxrelay._model.events import Beyond, Live, Missed, Progress
from luxrelay.bus import NamespaceId
from luxrelay.bus._kzg_blob import unverifiable
from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.constants import MAX_U64
from luxrelay.client._core.activity import LOG, FairSemaphore
from luxrelay.client._core.backoff import RETRY, opening_s, patiently
from luxrelay.client._core.client import ClientCore
from luxrelay.client._core.ports import Job, ReadRelay
from luxrelay.client._core.relay_choice import NotCarriedError, may_retry
from luxrelay.client._core.subscriptions.audit import StreamAudit
from luxrelay.client._core.subscriptions.follow import follow
from luxrelay.client._core.subscriptions.gap_repair import GapRepair, Recovered
from luxrelay.client._core.subscriptions.gap_search import GapSearch
from luxrelay.client._core.subscriptions.paging import STALE_PAGES_MAX
from luxrelay.client._core.subscriptions.position import TopicProgress
from luxrelay.client._core.subscriptions.queued import FeedTarget, Passed, Queued, Reached
from luxrelay.client._core.subscriptions.relay_heads import HEADS_PER_PAGE, Heads, RelayHeads
from luxrelay.client._core.subscriptions.resume import ResumeCheck
from luxrelay.client._core.subscriptions.start import StoredStart
from luxrelay.client._core.subscriptions.watched_place import CLOCK_ERROR_MS, WatchedPlace
from luxrelay.client._core.topics import Topics
from luxrelay.client._wire.events import Began
from luxrelay.client.session import LANES_MAX, LATEST, Jump, Subscribe
from luxrelay.client.values import Event, Message, Reconnected
from luxrelay.errors import ClientRefusedError, ClientUnreachableError, LuxRelayError


def lanes_max(core: ClientCore[ReadRelay]) -> int:
    """Return how many lanes a subscriber of an open client may have to keep."""
    return max(LANES_MAX, int(core.first_limits.number("positionsMax", 0)))


class StreamFeed:
    """Reads some of a subscription's topics; make all feeds before the first one runs."""

    _place_type: ClassVar[type[WatchedPlace]] = WatchedPlace

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        topics: Topics,
        into: FeedTarget,
        *,
        latest: bool,
        start: StoredStart | None = None,
    ) -> None:
        """``start`` is for topics of which none has a position."""
        self._core, self._runtime, self._into = core, core.runtime, into
        self.topics, self._parents = topics, list(topics.names)
        self._position, self._latest = into.position, latest
        self._wanted = Subscribe(
            namespaces=self._parents, after=LATEST if latest else 0, blobs="later", displaced=True
        )
        if start is not None:
            self._wanted = replace(self._wanted, last=start.last, since_ms=start.since_ms)
        self.relays = core.relays_for(topics.named)
        self._lanes_max = lanes_max(core)
        lanes = into.position.sequences.__len__
        self.heads = RelayHeads(core.runtime, self.relays, topics, lanes, self._lanes_max)
        self._search = GapSearch(core.runtime, self.relays, topics, self.heads)
        self._turn = FairSemaphore(core.runtime, 1)
        """Orders the stream's events and what the audit fetches."""
        self._resumes = bool(self._position.sequences)
        """An earlier run has saved positions."""
        self._added = set(self._parents) - self._position.sequences.keys()
        self.evicted: dict[NamespaceId, int] = {}
        """Up to where the stream has reported lanes as evicted, which a head does not say."""
        self._answered_at = core.runtime.now()
        """Opening counts from the last page of heads, since many lanes take long to list."""
        self.subscribed = self._outage_reported = self._awaits_oldest = False
        self._place: WatchedPlace
        self._gaps: GapRepair
        self._audit: StreamAudit

    async def run(self, spawn: Callable[[Job[object]], None]) -> None:
        """Read until cancelled; raise what no relay and no retry would change."""
        began_ms = min(self._core.relay_time_ms(), self._runtime.wall_ms())
        heads = await self._find_start()
        for lane, head in (heads or {}).items():
            self._position.note_parent(lane, head.parent_id)
        self._place = place = self._saved_place()
        is_latest = self._latest and not self._resumes
        place.start_ms = began_ms - CLOCK_ERROR_MS if is_latest else self._wanted.since_ms - 1
        if heads is not None:
            self._into.put_now(place.check.compare(heads))
        del heads
        self._gaps = GapRepair(self.relays, self._search, place, self._into, self._pass_on)
        self._audit = StreamAudit(
            self._core, self.relays, self._wanted, place, into=self._into, fetch=self._fetch
        )
        if self.relays.several:
            spawn(self._audit.run)
        try:
            while True:
                await self._follow(place, place.check)
        except NotCarriedError as error:
            absent = next((x for x in self._parents if x in error.namespaces), self._parents[0])
            raise await self._core.not_carried(self.topics.names[absent]) from None

    def _saved_place(self) -> WatchedPlace:
        """Return a copy of the position, which is set back where this relay lacks a lane."""
        position, topics = self._position, self.topics.names
        lanes = position.sequences.items()
        own = OrderedDict(
            x for x in lanes if x[0] not in position.parents or position.parents[x[0]] in topics
        )
        checkpoints = {
            x: each for x, each in position.checkpoints.items() if x in own or not self._resumes
        }
        place = self._place_type(
            own,
            checkpoints,
            self.topics,
            self._into,
            lanes_max=self._lanes_max,
            clock_ms=self._core.relay_time_ms,
            began=self._began,
            forgot=self._forget,
        )
        place.timestamps = {
            lane: time_ms
            for lane, (seq, time_ms) in checkpoints.items()
            if 0 < place.positions.get(lane, 0) <= seq
        }
        place.since_ms = min(position.since_ms.get(each, 0) for each in topics)
        place.horizon_ms = position.horizon_ms(topics)
        # A file of an earlier release was up to date no later than with its newest message.
        newest_ms = max(place.timestamps.values(), default=0)
        known = (position.progress.get(each) for each in topics if each not in self._added)
        place.complete_ms = min((x.complete_ms if x else newest_ms for x in known), default=0)
        return place

    def _forget(self, lane: NamespaceId) -> None:
        self._search.forget(lane)
        self.evicted.pop(lane, None)

    async def put(self, event: Queued) -> None:
        """Queue an event; a message whose payload the stream has left out gets it first."""
        if isinstance(event, Message) and not self._into.senders.wants(event):
            event = Passed(event)
        elif isinstance(event, Message) and event.blob is None and not unverifiable(event.header):
            header, blob = event.header, b""
            with suppress(ClientUnreachableError, ClientRefusedError):  # it becomes a gap
                if header.blob_len:
                    fetch = lambda relay: relay.blob(header.blob_commitment)  # noqa: E731
                    blob = await self._core.any_relay(self.relays, fetch)
                self.relays.current.checks.check(header, blob)
                event = replace(event, blob=blob)
        await self._into.put(event)

    async def _find_start(self) -> Heads | None:
        """Give the topics without a position theirs; return the heads, if they were needed."""
        position, from_latest = self._position, self._wanted.after == LATEST
        latest = from_latest and not self._resumes
        added = self._added if from_latest else set()
        heads = await self._heads() if latest or self._resumes else None
        if from_latest and self.relays.several:
            is_listed = heads is not None and len(heads) <= self._lanes_max
            heads = await self._latest_anywhere(heads or {})
            if is_listed and "positionsMax" in self._core.first_limits.document:
                self._start_added_topics(heads)  # so that the stream's relay chooses no start
        if from_latest and not latest:
            self._start_added_topics(heads or {})
        if added and heads is None:  # without the start's heads nothing below it is surely new
            position.ids.forgotten_ms = MAX_U64
        for lane, head in (heads or {}).items():  # for positions that no message has led to
            if head.latest_seq and (latest or head.latest_seq == position.sequences.get(lane)):
                position.checkpoints.setdefault(lane, (head.latest_seq, head.newest_ms))
            if head.latest_seq and head.parent_id in added:
                # A displaced message may be newer than the head, and still precede the start.
                started_ms = max(head.newest_ms, self._core.relay_time_ms())
                position.origins[lane] = head.latest_seq, started_ms
        return heads

    def _began(self, place: WatchedPlace, began: Began) -> None:
        first, self.subscribed = not self.subscribed, True
        self._outage_reported = False
        # Only the stored messages of one topic come oldest first.
        self._awaits_oldest = first and not self._resumes and len(self.topics.named) == 1
        if first and (self._wanted.last or self._wanted.since_ms or self._latest):
            self._note_start(place.check, began)
        if first and self._wanted.last:
            place.start_ms = min(began.expired_ms, self._runtime.wall_ms())
        for topic in self._parents if began.now_ms else ():
            known = TopicProgress(place.complete_ms or began.gone_ms)
            if first and topic in self._added:
                complete_ms = began.now_ms if self._latest else began.gone_ms
                known = TopicProgress(complete_ms, passed_ms=began.expired_ms)
            self._position.progress.setdefault(topic, known)
        positions = {**dict.fromkeys(self._parents, 0), **began.positions}
        self._into.began(replace(began, positions=positions), first=first)
        if first and self.relays.several:
            self._redate_start(place)

    def _redate_start(self, place: WatchedPlace) -> None:
        """Date a start in the future now, or no witness could show that it is false."""
        position, now_ms, latest_ms = self._position, self._core.relay_time_ms(), place.latest_ms
        for lane, (seq, time_ms) in position.origins.items():
            if time_ms > latest_ms and place.positions.get(lane, seq) == seq:
                position.origins[lane] = seq, now_ms
                position.checkpoints[lane] = place.check.checkpoints[lane] = seq, now_ms
                place.timestamps[lane] = now_ms

    def _note_start(self, check: ResumeCheck, began: Began) -> None:
        """Remember what the relay has passed over in the lanes that have no position."""
        position, now_ms = self._position, self._core.relay_time_ms()
        for each in self._parents if began.since_ms else ():
            position.since_ms.setdefault(each, began.since_ms)
        for lane, seq in began.positions.items():
            if seq and lane not in position.sequences:
                newest_ms = began.timestamps.get(lane, 0)
                position.origins[lane] = seq, max(newest_ms, now_ms)
                if newest_ms:
                    position.checkpoints[lane] = check.checkpoints[lane] = seq, newest_ms

    def _lost(self, error: ClientUnreachableError | ClientRefusedError) -> None:
        waited_s = self._runtime.now() - self._answered_at
        if not self.subscribed and waited_s > opening_s(self._core.connect_s, error):
            raise error
        if not self._outage_reported:
            self._core.report_outage(error)
        self._outage_reported = True

    async def _latest_anywhere(self, own: Heads) -> Heads:
        """Begin the topics without a position at the latest header that any relay has."""
        added = [each for each in self._parents if each not in self._position.sequences]
        heads = await self.heads.latest(added, own)
        sequences = self._position.sequences
        new = (each for each in heads.values() if each.latest_seq and each.parent_id in added)
        # A subscription names the last positions, and the relay needs those where it is behind.
        for head in sorted(new, key=lambda x: (x != own.get(x.namespace_id), x.latest_timestamp)):
            sequences.setdefault(head.namespace_id, head.latest_seq)
        return heads

    def _start_added_topics(self, heads: Heads) -> None:
        """Set the topics without a position to their heads.

        Asking the relay for ``latest`` would also skip the new lanes of the other topics.
        """
        sequences = self._position.sequences
        added = {each for each in self._parents if each not in sequences}
        for lane, head in heads.items():
            if head.parent_id in added:
                sequences.setdefault(lane, head.latest_seq)
        for each in added:
            sequences.setdefault(each, 0)

    async def _follow(self, place: WatchedPlace, check: ResumeCheck) -> None:
        """Queue the events of a stream until the place is set back."""
        check.rewound = False
        events = follow(
            self._runtime,
            self.relays,
            self._wanted,
            place,
            retry=RETRY,
            lost=self._lost,
            check=self._audit,
            fetches_blobs=True,
        )
        async with aclosing(events):
            async for event in events:
                before, jump = place.before_gap, place.jump  # the audit may change them meanwhile
                await self._turn.acquire()
                try:
                    if isinstance(event, Gap):
                        await self._pass_gap(event, before, jump)
                    else:
                        await self._take(event)
                finally:
                    self._turn.release()
                if isinstance(event, Reconnected) and (heads := await self._heads()) is not None:
                    behind = check.compare(heads)
                    for each in behind if self.subscribed else ():
                        await self.put(each)
                    # The heads are those of the current relay, so the stream has to be there too.
                    check.rewound |= self.relays.current is not self._audit.source
                    place.paused_at = self._runtime.now()
                if check.rewound:
                    return

    async def _take(self, event: Event | Progress) -> None:
        place = self._place
        if isinstance(event, Message):
            if self._awaits_oldest:
                self._note_oldest(event)
            if not self._search.has_delivered(event):
                await self._pass_on(event)
        elif isinstance(event, Live) and event.not_carried:
            raise NotCarriedError.of(event.not_carried)
        elif isinstance(event, Progress):
            believed = replace(event, horizon_ms=min(event.horizon_ms, place.horizon_ms))
            await self.put(Reached(believed, self._parents))
        elif isinstance(event, Missed):
            # It is reported once, however long the next notice takes.
            self._into.put_now([event, Reached(Progress(place.complete_ms, 0), self._parents)])
        else:
            await self._pass_on(event)
            # The new relay is no witness any more, so it will not report what it has of them.
            for lane in list(place.doubted) if isinstance(event, Reconnected) else ():
                await self._gaps.recheck(lane, list(self.relays.probes))

    def _note_oldest(self, message: Message) -> None:
        """Count a new reader as up to date until the first message of its topic's backlog.

        It gets no notice of progress before the end of that backlog. A relay that has restarted
        meanwhile cannot vouch for the time to live before its start, and `Missed` would follow.
        """
        place, self._awaits_oldest = self._place, False
        complete_ms = min(message.header.timestamp - CLOCK_ERROR_MS, place.began.now_ms)
        if complete_ms > place.complete_ms and not message.late:
            place.complete_ms = complete_ms
            self._into.put_now([Reached(Progress(complete_ms, 0), self._parents)])

    async def _pass_on(self, event: Queued) -> None:
        check = self._place.check
        for each in check.take(event) if isinstance(event, Message) else [event]:
            if isinstance(each, Beyond) and each.anew:
                self._search.forget(each.namespace_id)
                if each is event:
                    check.forget(each.namespace_id)
            if self.subscribed:
                await self.put(each)

    async def _pass_gap(self, gap: Gap, before: int, jump: Jump | None) -> None:
        if gap.reason == "evicted":
            self.evicted[gap.namespace_id] = gap.last
        began, others = self._runtime.now(), self.relays.others(self._audit.source)
        found = await self._gaps.repair(gap, before, jump, others)
        if self._runtime.now() - began > self.relays.failover_s / 4:
            self._place.paused_at = self._runtime.now()
        # A message out of order only proves that the others exist; they may still follow.
        if found and jump and not (isinstance(jump.cause, Message) and jump.cause.contested):
            await self._audit.blame(found)

    async def _fetch(self, witness: ReadRelay, proof: Message) -> Recovered | None:
        """Queue a lane up to a message that a witness has shown, as the stream should have."""
        place, header, lane = self._place, proof.header, proof.header.namespace_id
        await self._turn.acquire()
        with self._turn.releasing():
            before, found = place.positions.get(lane, 0), None
            # The own relay has a vote too: it may be honest and behind, and the witness a liar.
            others = sorted(self.relays.probes, key=lambda x: x is not witness)
            if header.seq <= before or not self.subscribed:
                return await self._gaps.recheck(lane, others)
            afresh = not before and place.horizon_ms > 0
            is_new = not afresh or self._into.is_unknown(proof)
            if before + 1 < header.seq and (is_new or header.timestamp > place.read_ms):
                gap = Gap(lane, before + 1, header.seq - 1, "missing", None, proof.parent)
                place.take(gap)
                found = await self._gaps.repair(gap, before, Jump(gap, proof, afresh), others)
            # Whatever the witness says of its expiry, it is not an archive's repeat.
            if place.take(proof := replace(proof, expires_at=MAX_U64, late=False, completes=False)):
                await self._pass_on(proof)
            if not is_new:
                return found
            first = found.first if found and found.is_new else header.seq
            return replace(Recovered.of(witness, proof, self.topics), first=first)

    async def _heads(self) -> Heads | None:
        """Return the heads of all lanes, waiting out an outage; None if it is refused."""
        found: Heads = {}
        for parent in self.topics.scopes:
            if (heads := await self._heads_of(parent, self._lanes_max - len(found))) is None:
                return None
            found |= heads
        return found

    async def _heads_of(self, parent: NamespaceId | str, most: int) -> Heads | None:
        found: Heads = {}
        cursor, failures, listed, stale = "", 0, 0, 0
        while len(found) <= most:  # a lane that is left out is read again, and not repeated
            relay = self.relays.current
            try:
                call = partial(self._heads_page, parent, cursor)
                page, cursor = await patiently(self._runtime, call)
            except (ClientUnreachableError, ClientRefusedError) as error:
                if cursor and relay is not self.relays.current:  # which refuses that cursor
                    found, cursor = {}, ""
                    continue
                if not may_retry(error, known=self.subscribed):
                    self._heads_refused(error)
                    return None
                self._lost(error)
                found, cursor, failures = {}, "", failures + 1
                await self._runtime.sleep(self._core.pause_s(failures))
                continue
            before = len(found)
            found |= {head.namespace_id: head for head in page}
            stale += bool(cursor) and len(found) == before
            if stale > STALE_PAGES_MAX:  # the stream and its audit do without the rest
                break
            if len(found) > listed:  # a listing that fails midway begins again, and must end too
                listed, self._answered_at = len(found), self._runtime.now()
            if not cursor:
                break
        return found

    def _heads_refused(self, error: LuxRelayError) -> None:
        LOG.warning("positions are not compared with the relay: %s", error.what)

    async def _heads_page(self, parent: NamespaceId | str, cursor: str) -> tuple[list[Head], str]:
        return await self._core.any_relay(
            self.relays, lambda relay: relay.heads(parent, cursor, HEADS_PER_PAGE)
        )
