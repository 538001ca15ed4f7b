"""Relays in memory for the reader's model: an honest one, by docs/reference/http.md, and a liar."""

import heapq
import math
from dataclasses import dataclass, field, replace
from itertools import zip_longest

import trio
from tests.unit.client.virtual import ROUND_TRIP_S, true_ms

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.answers import Gap, Head
from luxrelay.bus.keys import SignatureScheme
from luxrelay.bus.model.events import Beyond, Dropped, Live, Progress, Waiting
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.bus.policies.policy_pages import page_of
from luxrelay.bus.seq_ranges import minus, of_seqs
from luxrelay.client import Checks, LaneSigner, Message, Page
from luxrelay.client.core.ports import Limits
from luxrelay.client.wire.events import Began, HeadsReported, TopicNamed
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

TOPICS = {topic_namespace(each): each for each in (f"/model/1/{x}" for x in "abcdef")}
DAY_MS = 86_400_000
PAGE = 5
FROZEN_CALL_S = 5.0


def key_of(number):
    return SigningKey.from_seed(SignatureScheme.ED25519, bytes([number]) * 32)


def signer(number, parent, next_seq=1):
    return LaneSigner(key_of(number), parent, next_seq=next_seq)


def signed(lane, time_ms):
    made = lane.sign(b"x", time_ms)
    times = {"received_at": time_ms, "expires_at": 2**50}
    return Message(header=MsgHeader.decode(made.header), blob=b"x", parent=made.parent, **times)


def seq_of(message):
    return message.header.seq


@dataclass
class Rows:
    """What a relay has received of a lane, also what it has deleted since."""

    parent: bytes
    messages: dict = field(default_factory=dict)
    erased: set = field(default_factory=set)
    newest_ms: int = 0
    oldest_kept_ms: float = -math.inf
    """Until that has expired, `kept` and `head` hold; they are half of a history's cost."""
    kept: list = field(default_factory=list)
    head: Head | None = None

    def changed(self):
        self.newest_ms = max(each.header.timestamp for each in self.messages.values())
        self.oldest_kept_ms = -math.inf

    def at(self, lane, expired_ms):
        """Bring `kept` and `head` up to date."""
        if expired_ms < self.oldest_kept_ms:
            return self
        rows = [(x, y, y.header.timestamp) for x, y in sorted(self.messages.items())]
        self.oldest_kept_ms = min((ms for *_, ms in rows if ms > expired_ms), default=math.inf)
        self.kept = [y for x, y, ms in rows if ms > expired_ms and x not in self.erased]
        expired = [(seq, ms) for seq, _, ms in rows if ms <= expired_ms]
        contiguous = floor = expired[-1][0] if expired else 0
        while contiguous + 1 in self.messages:
            contiguous += 1
        self.head = Head(
            namespace_id=lane,
            parent_id=self.parent,
            earliest_seq=seq_of(self.kept[0]) if self.kept else 0,
            contiguous_seq=contiguous,
            latest_seq=rows[-1][0],
            latest_timestamp=rows[-1][2],
            messages=len(self.kept),
            floor_seq=floor,
            floor_ms=max((ms for _, ms in expired), default=0),
            erased=tuple(of_seqs(self.erased)),
        )
        return self


class HonestRelay:
    """Implements what a subscriber needs of `ports.ReadRelay`."""

    checks, pushes_heads = Checks(), True
    merges = drops_late = is_frozen = False
    """It sends a backlog by timestamp; it has no room for late messages; it answers no call."""

    def __init__(self, ttl_s, allowed=TOPICS):
        self.ttl_ms, self.allowed = 1000 * ttl_s, set(allowed)
        self.outages = self.forgotten_ms = self.messages_sent = 0
        self._lanes, self.streams, self.policies = {}, [], {}

    # What happens to it.

    def store(self, message):
        header = message.header
        rows = self.lanes.setdefault(header.namespace_id, Rows(message.parent))
        rows.messages[header.seq] = message
        rows.changed()
        self._wake()

    def erase(self, lane, seq):
        if lane in self.lanes and seq in self.lanes[lane].messages:
            self.lanes[lane].erased.add(seq)
            self.lanes[lane].changed()

    def lose(self, lane, above):
        """Go back to a store that ends earlier."""
        if rows := self.lanes.get(lane):
            rows.messages = {seq: each for seq, each in rows.messages.items() if seq <= above}
            rows.erased &= rows.messages.keys()
            if rows.messages:
                rows.changed()
            else:
                del self._lanes[lane]

    def cut(self):
        for stream in self.streams:
            stream.end()
        self.streams = []

    def _wake(self):
        for stream in self.streams:
            stream.woken.set()

    # What it has.

    @property
    def is_up(self):
        return not self.outages

    @property
    def expired_ms(self):
        return true_ms() - self.ttl_ms

    @property
    def horizon_ms(self):
        return true_ms() - self.ttl_ms * 3 // 2

    @property
    def lanes(self):
        horizon_ms = self.horizon_ms
        for name in [x for x, rows in self._lanes.items() if rows.newest_ms <= horizon_ms]:
            self.forgotten_ms = max(self.forgotten_ms, self._lanes.pop(name).newest_ms)
        return self._lanes

    def kept(self, lane):
        rows = self.lanes.get(lane)
        return rows.at(lane, self.expired_ms).kept if rows else []

    def true_head(self, lane):
        """The start of the window is read only from the head of a lane without messages."""
        rows, expired_ms = self.lanes.get(lane), self.expired_ms
        head = rows.at(lane, expired_ms).head if rows else Head(namespace_id=lane, parent_id=lane)
        return head if head.messages else replace(head, window_start_ms=expired_ms + 1)

    def names(self, parents):
        allowed = self.allowed.intersection(parents)
        return [name for name, rows in self.lanes.items() if rows.parent in allowed]

    def shown_heads(self, lanes):
        return [self.true_head(each) for each in lanes]

    def shown(self, lane):
        return self.kept(lane)

    def edited(self, _stream, events):
        return events

    # Its calls.

    def naming(self, _topics):
        return self

    async def _call(self, lane=None):
        await trio.sleep(FROZEN_CALL_S if self.is_frozen else ROUND_TRIP_S)
        if not self.is_up:
            raise ClientUnreachableError("it is down", where="model")
        topic = self.lanes[lane].parent if lane in self.lanes else lane
        if topic in TOPICS and topic not in self.allowed:
            error = ClientRefusedError("the token does not allow the topic")
            error.status, error.problem = 403, {"code": "gateway.forbidden"}
            raise error

    async def limits(self):
        await self._call()
        return Limits({"archive": "", "positionsMax": 100_000, "network": "model"}, true_ms())

    async def policy_page(self, topic, cursor):
        await self._call()
        return page_of(self.policies.get(topic), cursor)

    async def impairments(self):
        if not self.is_up:
            await self._call()
        return {}

    async def topic_name(self, topic):
        await self._call()
        return TOPICS.get(topic, "")

    async def head(self, lane):
        await self._call(lane)
        listed = self.shown_heads([lane] if lane in self.names(TOPICS) else [])
        return listed[0] if listed else self.true_head(bytes(20))

    async def heads(self, parent, _cursor, _limit):
        await self._call(parent)
        return self.shown_heads(self.names(TOPICS if isinstance(parent, str) else [parent])), ""

    def _holes(self, lane):
        head, rows = self.true_head(lane), self.lanes.get(lane) or Rows(lane)
        return minus([(head.floor_seq + 1, head.latest_seq)], of_seqs(rows.messages))

    async def gaps(self, lane):
        await self._call(lane)
        return self._holes(lane)

    async def page(self, query):
        await self._call(lane := query.namespace_id)
        after, last = int(query.cursor or query.after_seq), query.to_seq or math.inf
        found = [x for x in self.shown(lane) if after < seq_of(x) <= last]
        found = [each for each in found if each.header.timestamp >= query.from_ms]
        found = found[::-1] if query.descending else found
        page = found[: min(PAGE, query.limit)]
        self.messages_sent += len(page)
        more = {"has_more": len(found) > len(page), "next_cursor": str(page and seq_of(page[-1]))}
        return Page(messages=page, complete=True, gaps=self._holes(lane), **more)

    async def open_stream(self, request):
        await self._call()
        return Subscription(self, request)

    async def watch_heads(self, request):
        await self._call()
        return HeadStream(self, request)

    async def end_watching(self):
        pass


class Stream:
    received_bytes = 0

    def __init__(self, relay, request):
        self.relay, self.request, self.is_open, self.woken = relay, request, True, trio.Event()
        named = [bytes.fromhex(each) for each in request.get("namespaces", ())]
        self.parents, self.due_at = named or list(TOPICS), -math.inf
        relay.streams.append(self)

    async def receive(self):
        while self.is_open:
            self.woken = trio.Event()
            if events := self.news():
                return events
            with trio.move_on_at(self.due_at):
                await self.woken.wait()
        raise ClientUnreachableError("the stream ended", where="model")

    def end(self):
        self.is_open = False
        self.woken.set()

    async def aclose(self):
        self.end()


class HeadStream(Stream):
    """It lists all heads at first, also after a cursor, and then those that have changed."""

    sent = None

    def news(self):
        if trio.current_time() < self.due_at < math.inf:
            return []
        heads = (x for x in self.relay.shown_heads(self.relay.names(self.parents)) if x.messages)
        ends = [
            ReportedHead(x.namespace_id, x.parent_id, x.latest_seq, x.latest_timestamp)
            for x in heads
        ]
        new, is_first = [x for x in ends if x not in (self.sent or ())], self.sent is None
        self.sent, period_s = ends, self.request["everyMs"] / 1000
        self.due_at = trio.current_time() + period_s if new else math.inf
        return [HeadsReported(new, "cursor" * is_first)] if new or is_first else []


class Subscription(Stream):
    def __init__(self, relay, request):
        super().__init__(relay, request)
        self.at = {bytes.fromhex(x): seq for x, seq in request["positions"].items()}
        self.dates = {bytes.fromhex(x): ms for x, ms in request.get("timestamps", {}).items()}
        self.holes, self.has_begun, self.progress_at = set(), False, -math.inf
        self.opened_at, self.period_s = trio.current_time(), math.inf

    def news(self):
        relay, now, events = self.relay, trio.current_time(), []
        if is_first := not self.has_begun:
            self.has_begun = True
            events.append(self._began())
        lanes = {lane: list(self._read(lane)) for lane in relay.names(self.parents)}
        events += self._merged(lanes) if relay.merges else (y for x in lanes.values() for y in x)
        if now >= self.progress_at:
            events.append(Progress(true_ms(), relay.horizon_ms))
            self.progress_at = now + 10
        events += [Live(dict(self.at))] * is_first
        events = relay.edited(self, events)
        self.due_at = min(self.progress_at, now + self.period_s)
        relay.messages_sent += sum(isinstance(each, Message) for each in events)
        return list(self._named(events)) if "patterns" in self.request else events

    def _merged(self, lanes):
        """Topics take turns by pages. A gap comes with the message above it."""

        def dated(events):
            for at, event in enumerate(events):
                times = (x.header.timestamp for x in events[at:] if isinstance(x, Message))
                yield next(times, math.inf), event

        topics = {}
        for lane in filter(lanes.get, lanes):
            topics.setdefault(self.relay.lanes[lane].parent, []).append(dated(lanes[lane]))
        merged = ([y for _, y in heapq.merge(*x, key=lambda x: x[0])] for x in topics.values())
        pages = ([x[at : at + 2 * PAGE] for at in range(0, len(x), 2 * PAGE)] for x in merged)
        return [each for turn in zip_longest(*pages, fillvalue=()) for x in turn for each in x]

    def _named(self, events):
        for event in events:
            if isinstance(event, Message):
                yield TopicNamed(TOPICS[event.parent])
            yield replace(event, topic=TOPICS[event.parent_id]) if isinstance(event, Gap) else event

    def _began(self):
        relay, starts, dates = self.relay, {}, {}
        since_ms = self.request.get("since", 0)
        until_ms = math.inf if self.request["after"] == "latest" else since_ms
        for lane in (each for each in relay.names(self.parents) if each not in self.at):
            headers = (each.header for each in relay.lanes[lane].messages.values())
            if older := [(x.seq, x.timestamp) for x in headers if x.timestamp < until_ms]:
                self.at[lane], _ = starts[lane], dates[lane] = max(older)
        times = true_ms(), relay.horizon_ms, relay.expired_ms, relay.forgotten_ms
        return Began(starts, dates, since_ms, *times, 100_000)

    def _read(self, lane):
        rows = self.relay.lanes[lane].at(lane, self.relay.expired_ms)
        head, at = rows.head, self.at.get(lane, 0)
        if (at, self.dates.get(lane)) == (head.latest_seq, rows.newest_ms) and not self.holes:
            return
        kept = {seq_of(each): each for each in rows.kept}
        known_ms = self.dates.get(lane, math.inf)
        newer = [x for x, each in rows.messages.items() if each.header.timestamp > known_ms]
        if newer and min(newer) <= at:
            same = max((seq for seq in rows.messages if seq < min(newer)), default=0)
            yield Beyond(lane, same, at, anew=True)
            at = same
        for seq in sorted(seq for seq in kept if (lane, seq) in self.holes):
            self.holes.remove((lane, seq))
            yield Dropped(0, 1) if self.relay.drops_late else replace(kept[seq], late=True)
        gap = Gap(lane, at + 1, head.floor_seq, "expired", None, rows.parent, head.floor_ms)
        first_ms = rows.messages[1].header.timestamp if not at and 1 in rows.messages else 0
        yield from [replace(gap, first_ms=first_ms)] * (at < head.floor_seq)
        for seq in range(max(at, head.floor_seq) + 1, head.latest_seq + 1):
            if seq in kept:
                yield kept[seq]
            elif seq in rows.erased:
                time_ms = rows.messages[seq].header.timestamp
                yield Gap(lane, seq, seq, "evicted", None, rows.parent, time_ms, erased=True)
            else:
                self.holes.add((lane, seq))
                yield Gap(lane, seq, seq, "missing", None, rows.parent)
        if head.latest_seq >= at:
            self.at[lane], self.dates[lane] = head.latest_seq, rows.newest_ms


LIES = {
    "instead": ["nothing", "nothing", "missing", "expired", "evicted", "waiting", "displaced"],
    "gap_date": ["none", "old", "now", "tomorrow"],
    "gap_reach": [0, 0, 0, 1000],
    "expiry": ["true", "now", "tomorrow"],
    "horizon": ["true", "now", "tomorrow"],
    "progress": [True, True, False],
    "live": ["lowered", "lowered", "true", "raised"],
    "start": ["true", "true", "raised"],
    "heads": ["true", "lowered", "none", "raised", "floor", "old", "tomorrow"],
    "chatter": ["none", "none", "none", "bytes", "messages", "backdated"],
    "replays": ["none", "none", "plain", "late", "contested", "completes", "anew"],
    "pages": ["true", "true", "refused", "endless"],
    "closes_after_s": [math.inf, math.inf, math.inf, 0, 20],
}
"""The fields that a liar may falsify, each with what it may say; a history draws one of each."""
SUBTLE = {"instead": "nothing", "live": "lowered", "start": "true", "closes_after_s": math.inf}
"""Most combinations give a liar away at once, so every second one keeps to these."""


class Liar(HonestRelay):
    """It has every message, hides some, and signs only with a key of its own."""

    def __init__(self, rng, lies):
        super().__init__(3600)
        self.rng, self.lies, self.hidden, self.seen = rng, lies, set(), []
        self.own = {each: signer(200, each) for each in TOPICS}

    def store(self, message):
        self.seen.append(message)
        super().store(message)

    def _time(self, kind, true):
        times = {"none": 0, "old": true_ms() - DAY_MS, "now": true_ms()}
        return (times | {"tomorrow": true_ms() + DAY_MS}).get(self.lies[kind], true)

    def shown(self, lane):
        return [each for each in self.kept(lane) if each.header not in self.hidden]

    def shown_heads(self, lanes):
        found = []
        for head in super().shown_heads(lanes) if self.lies["heads"] != "none" else ():
            shown = self.shown(head.namespace_id)
            last = shown[-1].header if shown else None
            lowered = last and {"latest_seq": last.seq, "latest_timestamp": last.timestamp}
            changes = {
                "lowered": lowered,
                "raised": {"latest_seq": head.latest_seq + 1000},
                "floor": {"floor_seq": head.latest_seq},
            }.get(self.lies["heads"], {"latest_timestamp": self._time("heads", head.newest_ms)})
            found += [replace(head, **changes)] if changes else []
        return found

    async def page(self, query):
        page = await super().page(query)
        if self.lies["pages"] == "refused":
            raise ClientUnreachableError("no answer", where="model")
        endless = {"messages": [], "has_more": True, "next_cursor": ""}
        return replace(page, **endless) if self.lies["pages"] == "endless" else page

    def edited(self, stream, events):
        now = trio.current_time()
        events = [each for event in events for each in self._edited(stream, event)]
        if self.lies["chatter"] != "none" and now >= stream.due_at:
            stream.period_s, stream.received_bytes = 2.5, stream.received_bytes + 100_000
            if self.lies["chatter"] != "bytes":
                age_ms = DAY_MS * (self.lies["chatter"] == "backdated")
                events.append(signed(self.own[stream.parents[0]], true_ms() - age_ms))
        if now >= stream.opened_at + self.lies["closes_after_s"]:
            stream.is_open = False
        return events

    def _edited(self, stream, event):
        lies = self.lies
        match event:
            case Message() if event.header in self.hidden:
                yield from self._instead(event)
            case Message():
                yield event
                yield from self._replay(stream)
            case Began():
                raised = dict.fromkeys(self.names(stream.parents), 1000)
                starts = raised if lies["start"] == "raised" else event.positions
                dates = dict.fromkeys(starts, self._time("gap_date", 0)) | event.timestamps
                times = {"expired_ms": self._time("expiry", event.expired_ms)}
                times["horizon_ms"] = self._time("horizon", event.horizon_ms)
                yield replace(event, positions=starts, timestamps=dates, **times)
            case Beyond() if lies["instead"] == "nothing":
                pass
            case Progress():
                false = replace(event, horizon_ms=self._time("horizon", event.horizon_ms))
                yield from [false] * lies["progress"]
            case Live() if lies["live"] != "true":
                raised = {lane: seq + 1000 for lane, seq in event.positions.items() if seq}
                yield Live(raised if lies["live"] == "raised" else {})
            case _:
                yield event

    def _instead(self, message):
        lane, seq, reason = message.header.namespace_id, seq_of(message), self.lies["instead"]
        last, date_ms = seq + self.lies["gap_reach"], self._time("gap_date", 0)
        if reason == "waiting":
            yield Waiting(lane, seq, last)
        elif reason != "nothing":
            yield Gap(lane, seq, last, reason, None, message.parent, date_ms, first_ms=date_ms)

    def _replay(self, stream):
        old = [x for x in self.seen if x.parent in stream.parents and x.header not in self.hidden]
        if (how := self.lies["replays"]) != "none" and self.rng.random() < 0.3:
            message = self.rng.choice(old)
            if how == "anew":
                yield Beyond(message.header.namespace_id, 0, seq_of(message), anew=True)
            flags = {"late": how in {"late", "contested"}, "contested": how == "contested"}
            yield replace(message, completes=how == "completes", **flags)
