"""The client's core in virtual time, against relays in memory whose answers a test can lose."""

import random
from dataclasses import dataclass, field, replace

import trio
import trio.testing

from luxrelay.bus import Code, MsgHeader, SigningKey, VerdictKind
from luxrelay.bus.answers import Head
from luxrelay.bus.model.events import Live
from luxrelay.bus.model.history import cursor_of
from luxrelay.bus.model.topics import ChangedLanes, ReportedHead
from luxrelay.bus.policy import default_policy_hash
from luxrelay.bus.verdict import Receipt
from luxrelay.client import Checks, Message, Page, PublisherConfig
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.table import PublishLaneTable
from luxrelay.client.core.ports import LaneStatus, Limits
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.io.runtime import AnyioRuntime
from luxrelay.client.sender import make_sender
from luxrelay.client.wire.events import Began, HeadsReported
from luxrelay.client.wire.groups import JobDelivered, Joined, Saved
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

EPOCH_MS = 1_800_000_000_000
ROUND_TRIP_S = 0.01


def true_ms():
    return EPOCH_MS + int(1000 * trio.current_time())


class VirtualRuntime(AnyioRuntime):
    """All of its clocks are trio's."""

    def __init__(self, seed):
        self.rng = random.Random(seed)

    def monotonic(self):
        return trio.current_time()

    def wall_ms(self):
        return true_ms()


def in_virtual_time(test):
    """Run an asynchronous function with a clock that jumps whenever all tasks wait."""
    return trio.run(test, clock=trio.testing.MockClock(autojump_threshold=0))


@dataclass(eq=False)
class MemoryRelay:
    """Implements `ports.ReadRelay`; relays with one ``log`` replicate at once."""

    log: list = field(default_factory=list)
    up: bool = True
    ahead_ms: int = 0
    document: dict = field(default_factory=dict)
    fate: object = lambda: ""
    """Says of each publish whether its ``request`` or its ``answer`` is lost; it may raise."""
    calls: list = field(default_factory=list)
    sent: list = field(default_factory=list)
    frames: list = field(default_factory=list)
    checks: Checks = field(default_factory=Checks)
    posts_repeated: int = 0
    lanes_listed: int = 0
    refuses_changes: bool = False
    pushes_heads: bool = False
    shows: object = lambda _: True
    """Says of each message whether a subscription gets it."""
    claims: object = lambda ends: ends
    """Edits the heads that it pushes."""
    watches: list = field(default_factory=list)
    impaired: dict = field(default_factory=dict)

    def naming(self, _topics):
        return self

    async def _call(self, name):
        self.calls.append((name, trio.current_time()))
        await trio.sleep(ROUND_TRIP_S)
        if not self.up:
            error = ClientUnreachableError("it is down", where="memory")
            error.unsent = True
            raise error

    def lane(self, lane):
        return [each for each in self.log if each.header.namespace_id == lane]

    def _head(self, lane):
        head = Head(namespace_id=lane, parent_id=lane)
        for each in self.lane(lane):
            seq, time_ms = each.header.seq, each.header.timestamp
            known = {"parent_id": each.parent, "latest_timestamp": time_ms, "contiguous_seq": seq}
            known["earliest_seq"] = head.earliest_seq or seq
            head = replace(head, latest_seq=seq, messages=head.messages + 1, **known)
        return head

    async def is_shared(self, _topic):
        return False

    async def limits(self):
        await self._call("limits")
        return Limits(
            {"plaintextOnly": True} | self.document,
            true_ms() + self.ahead_ms,
            impaired=self.impaired,
        )

    async def impairments(self):
        await self._call("impairments")
        return self.impaired

    async def history(self, _topic, limit, before):
        await self._call("history")
        older = [each for each in self.log if cursor_of(each.header) < (before or "g")]
        found = sorted(older, key=lambda each: cursor_of(each.header))[-limit:]
        why = self.impaired.get("history", "")
        return Page(messages=found, complete=not why, has_more=False, next_cursor="", impaired=why)

    async def lane_status(self, parent, lane):
        await self._call("lane")
        return LaneStatus(self._head(lane), [], default_policy_hash(parent))

    async def head(self, lane):
        await self._call("head")
        return self._head(lane)

    async def head_and_readiness(self, lane):
        return await self.head(lane), True

    async def heads(self, parent, cursor, limit):
        await self._call("heads")
        lanes = sorted({each.header.namespace_id for each in self.log if each.parent == parent})
        end = int(cursor or 0) + limit
        page = [self._head(each) for each in lanes[end - limit : end]]
        self.lanes_listed += len(page)
        return page, str(end) if end < len(lanes) else ""

    async def changed_lanes(self, parents, cursor):
        await self._call("changes")
        if self.refuses_changes:
            raise ClientRefusedError("no such route")
        new = [x.header for x in reversed(self.log[int(cursor or 0) :]) if x.parent in parents]
        heads = (self._head(each.namespace_id) for each in new[:100])
        lanes = {x.namespace_id: (x.latest_seq, x.latest_timestamp) for x in heads}
        self.lanes_listed += len(lanes)
        return ChangedLanes(lanes, str(len(self.log)), bool(cursor) and len(new) <= 100)

    async def page(self, query):
        await self._call("page")
        found = [x for x in self.lane(query.namespace_id) if x.header.seq > query.after_seq]
        found = [x for x in found if x.header.seq <= (query.to_seq or x.header.seq)]
        found = found[::-1] if query.descending else found
        return Page(messages=found, complete=True, has_more=False, next_cursor="")

    async def gaps(self, _lane):
        await self._call("gaps")
        return []

    async def watch_heads(self, request):
        await self._call("watch")
        self.watches.append(stream := _Heads(self, request))
        return stream

    async def end_watching(self):
        pass

    async def submit(self, messages, _replicas):
        await self._call("submit")
        self.sent += [MsgHeader.decode(each.header) for each in messages]
        lost = self.fate()
        receipts = [] if lost == "request" else [self._store(each) for each in messages]
        if lost:
            raise ClientUnreachableError("the connection ended", where="memory")
        return receipts

    def _store(self, outgoing):
        header, now_ms = MsgHeader.decode(outgoing.header), true_ms() + self.ahead_ms
        holder = next(
            (x for x in self.lane(header.namespace_id) if x.header.seq == header.seq), None
        )
        if holder is not None:
            same = holder.header == header
            return Receipt(
                verdict=VerdictKind.IGNORE, stored=same, code=0 if same else Code.CONTENTION
            )
        if abs(header.timestamp - now_ms) > 30_000:
            return Receipt(verdict=VerdictKind.IGNORE, code=Code.TIMESTAMP_INVALID, reason="time")
        times = {"received_at": now_ms, "expires_at": now_ms + 10**9}
        self.log.append(Message(header=header, blob=outgoing.blob, parent=outgoing.parent, **times))
        return Receipt(verdict=VerdictKind.ACCEPT, stored=True, digest=header.digest)

    async def open_stream(self, request):
        await self._call(request["type"])
        self.frames.append(request)
        return _Membership(self) if request["type"] == "join" else _Subscription(self, request)


class _Stream:
    received_bytes = 0

    def __init__(self, relay, *first):
        self.relay, self.events, self.closed = relay, list(first), False

    async def receive(self):
        while self.relay.up and not self.closed:
            self.events += self.news()
            if self.events:
                events, self.events = self.events, []
                return events
            await trio.sleep(0.1)
        raise ClientUnreachableError("the stream ended", where="memory")

    async def aclose(self):
        self.closed = True


class _Subscription(_Stream):
    def __init__(self, relay, request):
        self.parents = {bytes.fromhex(each) for each in request["namespaces"]}
        self.positions = {bytes.fromhex(lane): seq for lane, seq in request["positions"].items()}
        self.read = len(relay.log) if request["after"] == "latest" else 0
        super().__init__(relay, Began(dict.fromkeys(self.parents, 0)))
        self.events += [*self.news(), Live({}, frozenset())]

    def news(self):
        unread, self.read = self.relay.log[self.read :], len(self.relay.log)
        ours = (x for x in unread if x.parent in self.parents and self.relay.shows(x))
        return [x for x in ours if x.header.seq > self.positions.get(x.header.namespace_id, 0)]


class _Heads(_Stream):
    def __init__(self, relay, request):
        super().__init__(relay)
        self.request, self.read, self.due_at = request, int(request.get("cursor", 0)), None

    def news(self):
        log, is_first = self.relay.log, self.due_at is None
        if not is_first and (trio.current_time() < self.due_at or self.read == len(log)):
            return []
        unread, self.read = log[self.read :], len(log)
        self.due_at = trio.current_time() + self.request["everyMs"] / 1000
        ends = {
            x.header.namespace_id: ReportedHead(
                x.header.namespace_id, x.parent, x.header.seq, x.header.timestamp
            )
            for x in unread
            if x.parent.hex() in self.request["namespaces"]
        }
        self.relay.lanes_listed += len(ends)
        return [HeadsReported(self.relay.claims([*ends.values()]), str(self.read) * is_first)]


class _Membership(_Stream):
    """The only member: it gets what no report has acknowledged, within its window."""

    def __init__(self, relay):
        super().__init__(relay, Joined(EPOCH_MS, 30.0, 0, ""))
        self.given, self.window = set(relay.frames[-1].get("holding", ())), 0

    def news(self):
        done = {each for frame in self.relay.frames for each in frame.get("ack", ())}
        done |= {each for frame in self.relay.frames for each in frame.get("reject", ())}
        self.given -= done
        waiting = [x for x in self.relay.log if x.header.content_id.hex() not in done | self.given]
        due = waiting[: max(0, self.window - len(self.given))]
        self.given |= {each.header.content_id.hex() for each in due}
        return [JobDelivered(each, 1) for each in due]

    async def send(self, frame):
        if self.relay.up:
            self.relay.frames.append(frame)
            self.window = frame["window"]
            self.given -= {*frame.get("release", ()), *frame.get("nak", ())}
            self.events += [Saved(frame["id"])] if "id" in frame else []


async def opened(*relays, seed=0, clock_ms=true_ms, replicas=1, packs_unasked=False, **limits):
    """Return a core on these relays, and the lanes of a new key."""
    places = [f"relay-{n}" for n in range(len(relays))]
    choice = RelayChoice(
        relays, places, relays if len(relays) > 1 else (), 5.0, clock=trio.current_time
    )
    core = ClientCore(VirtualRuntime(seed), choice, connect_s=5.0)
    await core.open()
    config = PublisherConfig(clock_ms=clock_ms, **limits)
    return core, PublishLaneTable(
        core,
        make_sender(SigningKey.generate(), config, replicas=replicas, packs_unasked=packs_unasked),
    )
