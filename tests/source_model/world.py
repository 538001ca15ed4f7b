"""The time, the relays and the senders of a history, and its story."""

import heapq
from dataclasses import dataclass, field
from functools import cache
from itertools import count

from luxrelay.bus import (
    MsgHeader,
    SignatureScheme,
    SigningKey,
    namespace,
    sha3_commitment,
    topic_namespace,
)
from luxrelay.bus.records.excerpt import sign_pack
from luxrelay.bus.records.pack import new_pack, record_id

START_MS = 1_800_000_000_000
_CALLS_MAX = 5_000
"""Of one call that Spark makes; a history has too few messages to need them."""


class Violation(BaseException):
    """The source has broken the law. It is no `Exception`, which the source might catch."""

    def __init__(self, rule, text):
        super().__init__(f"{rule}: {text}")
        self.rule = rule


@dataclass(eq=False)
class Lane:
    """A sender in a topic, at one cluster."""

    topic: str
    sender: int
    skew_ms: int = 0
    cluster: int = 0
    packs: bool = False
    """Two of its three messages are compressed packs of format 2."""
    size: int = 0
    last_seq: int = 0
    messages: list = field(default_factory=list)

    def __repr__(self):
        return f"{self.topic}#{self.sender}" + f"@{self.cluster}" * bool(self.cluster)

    @property
    def id(self):
        return namespace.lane(topic_namespace(self.topic), _key(self.sender).public_field)

    def sign(self, now_ms):
        """Return its next message."""
        self.last_seq += 1
        payload = f"{self} {self.last_seq} at {now_ms}".encode().ljust(self.size)
        records = [payload]
        if self.packs and self.last_seq % 3 and not self.size:
            records = [payload * (5 + index) for index in range(1 + self.last_seq % 3)]
            place = {"namespace": self.id, "seq": self.last_seq, "timestamp": now_ms + self.skew_ms}
            blob = new_pack((records, None), compress=True)
            payload = sign_pack(blob, _key(self.sender), **place, seed=now_ms.to_bytes(32))
        header = MsgHeader(
            namespace_id=self.id,
            seq=self.last_seq,
            timestamp=now_ms + self.skew_ms,
            policy_hash=b"p" * 32,
            blob_commitment=sha3_commitment(payload),
            blob_len=len(payload),
        )
        header = _key(self.sender).sign_header(header)
        ids = (record_id(header.content_id, index) for index in range(len(records)))
        by_id = dict(zip(ids if records[1:] else [header.content_id], records, strict=True))
        message = Message(self, self.topic, header, header.content_id, payload, now_ms, by_id)
        self.messages.append(message)
        return message


@dataclass(eq=False)
class Message:
    lane: Lane
    topic: str
    header: MsgHeader
    content_id: bytes
    payload: bytes
    sent_ms: int
    records: dict
    """The payloads of its rows, by their ids."""

    def __repr__(self):
        return f"{self.lane}:{self.header.seq}"


def listed(messages):
    """Return messages as text, such as ``/shop/a#1:3-5 /shop/b#2:1``."""
    runs = []
    for message in sorted(messages, key=lambda x: (x.lane.sender, x.lane.cluster, x.header.seq)):
        if runs and runs[-1][0] is message.lane and runs[-1][2] == message.header.seq - 1:
            runs[-1][2] += 1
        else:
            runs.append([message.lane, message.header.seq, message.header.seq])
    return " ".join(f"{lane}:{first}" + f"-{last}" * (last > first) for lane, first, last in runs)


@cache
def _key(sender):
    return SigningKey.from_seed(SignatureScheme.ED25519, sender.to_bytes(32))


class World:
    def __init__(self, topics):
        self.topics, self.relays, self.story = topics, [], []
        self.elapsed_ms = 0
        self.is_in_task = False
        self.calls = 0
        """That the source has made since Spark last called it."""
        self.interruption = None
        """What happens after so many of those calls, as a pair."""
        self._events, self._order = [], count()

    @property
    def now_ms(self):
        return START_MS + self.elapsed_ms

    def tell(self, text):
        self.story.append(f"{self.elapsed_ms / 1000:10.3f}  {text}")

    def later(self, delay_ms, action):
        heapq.heappush(self._events, (self.elapsed_ms + delay_ms, next(self._order), action))

    def wait(self, time_ms):
        """Let time pass, also while the source sleeps or waits for an answer."""
        end_ms = self.elapsed_ms + time_ms
        while self._events and self._events[0][0] <= end_ms:
            at_ms, _, action = heapq.heappop(self._events)
            self._go_to(at_ms)
            action()
        self._go_to(end_ms)

    def _go_to(self, elapsed_ms):
        self.elapsed_ms = max(self.elapsed_ms, elapsed_ms)
        for relay in self.relays:
            relay.run_due_cycle()

    @property
    def last_event_ms(self):
        """How long it takes until all that is under way has happened."""
        return max((at_ms - self.elapsed_ms for at_ms, *_ in self._events), default=0)

    def call(self, address, *request):
        self.calls += 1
        if self.calls > _CALLS_MAX:
            raise Violation("stall", f"one call of Spark has made {_CALLS_MAX} calls to relays")
        if self.interruption and self.calls > self.interruption[0]:
            (_, action), self.interruption = self.interruption, None
            self.tell(f"before the source's call {self.calls}:")
            action()
        (relay,) = (each for each in self.relays if each.address == address)
        return relay.answer(*request)
