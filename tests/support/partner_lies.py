"""Messages that a `MockPartner` should not send, the ways to send them, and floods."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from random import Random
from typing import NamedTuple

from mixed_traffic import sender
from mock_partner import MockPartner

from luxrelay.bus import MsgHeader, SigningKey, lane, sha3_commitment, topic_namespace
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.policy import default_policy
from luxrelay.bus.proofs.storage_receipt import NONCE_BYTES
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.wire import Entry, Kind
from luxrelay.node.cluster.replicas.wire import STORAGE, Ask, Copy
from luxrelay.node.core.resolved.codec import encode_mark
from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkSource,
    SourceRow,
    TopicCover,
)
from luxrelay.sync.messages import WireMessage

_NUMBERS = count(1_000)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def new_sender() -> SigningKey:
    return sender(next(_NUMBERS))


class Message(NamedTuple):
    topic: str
    """What it is said to belong to."""
    header: MsgHeader
    payload: bytes

    @property
    def entry(self) -> Entry:
        return Entry.of(topic_namespace(self.topic), self.header)

    def packed(self, *, named: bool = True) -> bytes:
        topic = wire.topic_field(self.entry.parent, self.topic * named)
        return wire.packed_message(topic, self.header.encode(), self.payload, b"")


def signed(topic: str, payload: bytes, key: SigningKey | None = None, **fields) -> Message:
    """Return the first message of a new sender, unless ``fields`` of the header say otherwise."""
    parent, key = topic_namespace(topic), key or new_sender()
    usual = {
        "namespace_id": lane(parent, key.public_field),
        "seq": 1,
        "timestamp": now_ms(),
        "blob_commitment": sha3_commitment(payload),
        "blob_len": len(payload),
        "policy_hash": default_policy(parent).policy_hash,
    }
    return Message(topic, key.sign_header(MsgHeader(**usual | fields)), payload)


def frame(messages: Sequence[Message], kind: Kind = Kind.COMMIT, *, named: bool = True) -> bytes:
    head = wire.encode(kind, [b""] * (kind is Kind.COMMIT))
    return head + b"".join(each.packed(named=named) for each in messages)


def send_every_way(mock: MockPartner, relay: str, messages: Sequence[Message], wait_s=20.0) -> None:
    """Send as commits, as history, without the topics' names, and as copies for a receipt."""
    mock.call(relay, wire.encode(Kind.NAMES, {each.topic.encode() for each in messages}), wait_s)
    for kind in (Kind.COMMIT, Kind.LIVE, Kind.HISTORY):
        for named in (True, False):
            mock.call(relay, frame(messages, kind, named=named), wait_s)
    copies = [
        Copy(x.entry.parent, [WireMessage(header=x.header.encode(), blob=x.payload)]).encode()
        for x in messages
    ]
    parents, ids = zip(*((x.entry.parent, x.entry.content_id) for x in messages), strict=True)
    mock.ask(relay, STORAGE, [*copies, Ask(1, bytes(NONCE_BYTES), parents, ids).encode()], wait_s)


def false_loss(topic: str, lane_id: bytes, last: int) -> bytes:
    """Return the frame which says that a lane's messages were displaced and dropped."""
    loss = DisplacedLoss(lane_id, topic_namespace(topic), 1, last, now_ms() + 3_600_000)
    return wire.encode(Kind.LOSSES, [wire.loss_field(loss)])


def mark(
    sources: Sequence[str], time_ms: int, lost: Sequence[str] = (), *, unknown=False, **fields
) -> bytes:
    """Return a mark for members or relays; ``lost`` has topics that lack all up to now."""
    named = [MarkSource(each, is_member=not each.startswith("12D3")) for each in sources]
    topics = (ANY if each == "**" else TopicCover.named(each) for each in lost)
    spans = tuple(LostSpan(each, LossReason.DELETED, 0, now_ms()) for each in topics)
    rows = dict.fromkeys(named, SourceRow(time_ms, unknown=unknown))
    losses = dict.fromkeys(named, spans)
    said = Mark(MarkCursor(time_ms, time_ms), rows, losses, **fields)
    return wire.encode(Kind.MARK, [encode_mark(said)])


# Floods: each yields frames without end, for a topic whose neighbours are shared too.


def many_bytes(topic: str) -> Iterator[bytes]:
    key, rng = new_sender(), Random(1)
    for seq in count(1):
        message = signed(topic, b"flood " + rng.randbytes(500_000), key, seq=seq)
        yield frame([message], rng.choice((Kind.COMMIT, Kind.HISTORY)))


def many_topics(topic: str) -> Iterator[bytes]:
    key = new_sender()
    while True:
        yield frame([signed(f"{topic}-{next(_NUMBERS)}", b"flood", key) for _ in range(100)])


def many_names(topic: str) -> Iterator[bytes]:
    while True:
        names = [f"{topic}-{next(_NUMBERS)}".encode() for _ in range(wire.NAMES_MAX)]
        yield wire.encode(Kind.NAMES, names)


def many_lanes(topic: str) -> Iterator[bytes]:
    while True:
        yield frame([signed(topic, b"flood") for _ in range(100)])


def false_signatures(topic: str) -> Iterator[bytes]:
    key = new_sender()
    first = signed(topic, b"flood", key)
    for start in count(2, 500):
        headers = (replace(first.header, seq=seq) for seq in range(start, start + 500))
        yield frame([first._replace(header=each) for each in headers])


def endless_comparison(_: str) -> Iterator[bytes]:
    while True:
        yield wire.encode(Kind.COMPARE, [bytes(8), b"\xff" * 8, bytes(32)])


def empty_promises(topic: str, offered: Sequence[Entry] = ()) -> Iterator[bytes]:
    """Offer messages, made-up ones unless some are given, and never send them."""
    first, rng = signed(topic, b"never").entry, Random(1)
    while True:
        entries = offered or [first._replace(content_id=rng.randbytes(32)) for _ in range(100)]
        yield wire.encode(Kind.OFFER, map(Entry.encode, entries))


FLOODS = {
    each.__name__.replace("_", "-"): each
    for each in (
        many_bytes, many_topics, many_names, many_lanes, false_signatures, endless_comparison,
        empty_promises,
    )
}  # fmt: skip
