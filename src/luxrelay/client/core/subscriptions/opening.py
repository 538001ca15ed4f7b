"""`FeedOpening`: where a feed begins, from the saved position, its start and the relays' heads."""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.answers import Head
from luxrelay.bus.model.requests import HANDLED_BYTES
from luxrelay.bus.model.topics import WATCHED_TOPICS_MAX
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.backoff import opening_s
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.patterns import Patterns
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.reader.actions import Item
from luxrelay.client.core.reader.lanes import CLOCK_ERROR_MS, LaneTable, ReaderMemory, TopicStart
from luxrelay.client.core.reader.machine import Reader, Settings
from luxrelay.client.core.reader.saved import HandledLane
from luxrelay.client.core.relay_choice import may_retry
from luxrelay.client.core.subscriptions.handled_records import Records
from luxrelay.client.core.subscriptions.place import LANES_MAX
from luxrelay.client.core.subscriptions.position import SubscriberPosition, TopicProgress
from luxrelay.client.core.subscriptions.relay_heads import Heads, RelayHeads
from luxrelay.client.core.subscriptions.request import LATEST, Subscribe
from luxrelay.client.core.subscriptions.start import StoredStart
from luxrelay.client.core.topics import Topics
from luxrelay.client.core.witnesses.claims import HeadClaims
from luxrelay.client.wire.events import Began
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

_TOPICS_PER_STREAM: Final = 64
"""The most topics of one stream, unless the relay names another limit."""


def lanes_max(core: ClientCore[ReadRelay]) -> int:
    """Return how many lanes a subscriber of an open client may have to keep."""
    return max(LANES_MAX, int(core.first_limits.number("positionsMax", 0)))


def split_into_streams(
    core: ClientCore[ReadRelay],
    topics: Topics,
    position: SubscriberPosition,
    start: StoredStart | None,
) -> list[tuple[Topics, StoredStart | None]]:
    """Return the topics of each stream; those that resume are apart, as it has one start."""
    if isinstance(topics, Patterns):
        return [(topics, start)]
    parts: dict[StoredStart | None, list[str]] = {}
    for topic, name in topics.names.items():
        parts.setdefault(None if topic in position.lanes else start, []).append(name)
    most = core.first_limits.number("subscriptionNamespacesMax", _TOPICS_PER_STREAM)
    most = min(int(most), WATCHED_TOPICS_MAX)
    whole = {x: Topics(y) if len(parts) > 1 else topics for x, y in parts.items()}
    return [(part, begin) for begin, each in whole.items() for part in each.split(most)]


class FeedOpening:
    """Finds where a feed begins. Make one for each feed before the first is prepared."""

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        topics: Topics,
        position: SubscriberPosition,
        *,
        latest: bool,
        start: StoredStart | None,
        ordered: bool = False,
    ) -> None:
        """``start`` is for topics of which none has a position."""
        self._core, self._runtime, self._position = core, core.runtime, position
        self.topics, self.parents = topics, list(topics.names)
        self._resumes = bool(position.lanes)
        """An earlier run has saved positions."""
        self._added = [each for each in self.parents if each not in position.lanes]
        self._by_pattern = isinstance(topics, Patterns)
        starts = not (self._by_pattern and self._resumes)
        self._latest, (last, since_ms) = latest and starts, start if start and starts else (0, 0)
        wanted = Subscribe(namespaces=self.parents, blobs="later", displaced=True, ordered=ordered)
        self.wanted = replace(wanted, after=LATEST if latest else 0, last=last, since_ms=since_ms)
        self.patterns = list(topics.names.values()) if self._by_pattern else []
        self.relays, self._lanes_max = core.relays_for(topics.named), lanes_max(core)
        lanes = position.lanes.__len__
        self.relay_heads = RelayHeads(core.runtime, self.relays, topics, lanes, self._lanes_max)
        self._opening_ms = min(core.relay_time_ms(), core.runtime.wall_ms())
        self._most_listed, self._answered_at = 0, core.runtime.now()
        """Opening counts from the last page of heads, since many lanes take long to list."""
        self._first_heads: Heads | None = None
        self.is_prepared = self.is_done = self._outage_reported = False

    async def prepare(self) -> None:
        """List the heads if they are needed, and give a start at ``latest`` its positions."""
        position, added = self._position, self._added if self._latest else []
        relay_chooses = not (self.relays.several or self._by_pattern)
        if self._resumes or (added and not relay_chooses):
            self._first_heads = await self.heads()
        heads = self._first_heads or {}
        for name, head in heads.items():
            if (lane := position.lanes.get(name)) is not None:
                position.note_parent(lane, head.parent_id)
                if 0 < head.latest_seq == lane.seq and not lane.newest_ms:
                    lane.dated_seq, lane.newest_ms = lane.seq, head.newest_ms
        if added:
            await self._start_at_heads(heads)
        is_listed = self._first_heads is not None and len(heads) <= self._lanes_max
        # Asking a relay for ``latest`` would also skip the new lanes of the other topics.
        for topic in added if self._resumes or is_listed else ():
            position.lanes.setdefault(topic, HandledLane(topic))
        self.is_prepared = True

    async def _start_at_heads(self, own: Heads) -> None:
        """Begin the topics without a position at the latest header that any relay has."""
        heads, scopes = own, self.topics.scopes if self._by_pattern else self._added
        if self.relays.several:
            heads = await self.relay_heads.latest(scopes, own, self._core.relay_time_ms())
        now_ms, added = self._core.relay_time_ms(), set(self._added)
        new = (x for x in heads.values() if x.parent_id in added or self._by_pattern)
        # A subscription names the last positions, and the relay needs those where it is behind.
        for head in sorted(new, key=lambda x: (_is_above(x, own), x.latest_timestamp)):
            lane, seq, newest_ms = head.namespace_id, head.latest_seq, head.newest_ms
            if seq and lane not in self._position.lanes:
                # A displaced message may be newer than the head, and still precede the start.
                origin = seq, max(newest_ms, now_ms)
                self._position.set(HandledLane(lane, head.parent_id, seq, seq, newest_ms, origin))

    def reader(self, memory: ReaderMemory, emit: Callable[[Item], None]) -> Reader:
        """Return the feed's reader, once all feeds are prepared."""
        position, topics, relays = self._position, self.topics.names, self.relays
        only = min(position.topics) if len(position.topics) == 1 and relays.topics else None
        saved = (x for x in position.lanes.values() if not x.is_blank or x.name in topics)
        own = [
            replace(x, parent=x.parent or only)
            for x in saved
            if x.name in topics or (x.name not in position.topics and x.parent in {None, *topics})
        ]
        table = LaneTable(own, topics, memory, self._start_of, emit)
        known = (position.progress.get(each) for each in topics if each not in self._added)
        settings = Settings(
            relays.places,
            relays.failover_s,
            self._lanes_max,
            min(position.since_ms.get(each, 0) for each in topics),
            min((x.complete_ms if x else 0 for x in known), default=0),
            position.horizon_ms(topics),
            # Only the stored messages of one topic come oldest first.
            expects_oldest=not self._resumes and len(self.topics.named) == 1,
        )
        claims = HeadClaims(self.topics.scopes, relays.topics, relays.probes, table.owes)
        reader, heads, self._first_heads = Reader(table, claims, settings), self._first_heads, None
        if heads is not None and self._resumes:
            table.compare(heads)
        return reader

    def _start_of(self, parent: NamespaceId | None, name: str | None) -> TopicStart:
        position, topics = self._position, self.topics
        covering = topics.covering(topics.name_of(parent, name))
        passed = (position.progress[x].passed_ms for x in covering if x in position.progress)
        start_ms = min(position.start_ms.get(each, 0) for each in covering or self.parents)
        return TopicStart(start_ms, max(passed, default=0))

    def began(self, began: Began, complete_ms: int) -> None:
        """Note that a stream has begun; the first says when the topics without a position do."""
        if not self.is_done:
            self._note_start(began)
        for topic in self.parents:
            self._position.progress.setdefault(topic, TopicProgress(complete_ms or began.gone_ms))
        self._outage_reported = False

    def _note_start(self, began: Began) -> None:
        position, wanted = self._position, self.wanted
        start_ms = began.expired_ms if wanted.last else wanted.since_ms - 1
        latest_ms = self._opening_ms - CLOCK_ERROR_MS
        start_ms = latest_ms if self._latest else min(start_ms, latest_ms)
        for pack_id, first in began.skips.items() if wanted.last else ():
            position.packs.add(Records(pack_id[:HANDLED_BYTES], [(0, RECORDS_MAX)]).below(first))
        for topic in self._added:
            if start_ms > 0:
                position.start_ms[topic] = start_ms
            if began.since_ms:
                position.since_ms.setdefault(topic, min(began.since_ms, latest_ms))
            complete_ms = began.now_ms if self._latest else began.gone_ms
            passed_ms = min(began.expired_ms, self._core.relay_time_ms())
            position.progress.setdefault(topic, TopicProgress(complete_ms, 0, passed_ms))

    def lost(self, error: ClientUnreachableError | ClientRefusedError) -> None:
        """Report an outage once; raise it if no relay has taken the first stream in time."""
        waited_s = self._runtime.now() - self._answered_at
        if not self.is_done and waited_s > opening_s(self._core.connect_s, error):
            raise error
        if not self._outage_reported:
            self._core.report_outage(error)
        self._outage_reported = True

    async def heads(self) -> Heads | None:
        """Return the heads of all lanes, waiting out an outage; None if it is refused."""
        # Its pages may be short: the limit is a setting of the relay.
        listing = partial(self.relay_heads.listing, pages_max=self._lanes_max, note=self._listed)
        listing, failures = partial(listing, scopes=self.topics.scopes), 0
        while True:
            try:
                return await self._core.any_relay(self.relays, listing)
            except (ClientUnreachableError, ClientRefusedError) as error:
                if not may_retry(error, known=self.is_done):
                    if self._by_pattern and not self.is_done:  # the stream would be refused too
                        raise
                    LOG.warning("positions are not compared with the relay: %s", error.what)
                    return None
                self.lost(error)
            failures += 1
            await self._runtime.sleep(self._core.pause_s(failures))

    def _listed(self, count: int) -> None:
        if count > self._most_listed:  # a listing that fails midway begins again, and must end too
            self._most_listed, self._answered_at = count, self._runtime.now()


def _is_above(head: Head, own: Heads) -> bool:
    return head.namespace_id not in own or head.latest_seq > own[head.namespace_id].latest_seq
