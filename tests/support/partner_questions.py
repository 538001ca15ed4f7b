"""What a `MockPartner` can ask of a relay about messages whose ids and topics it has guessed."""

import json
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from mock_partner import NETWORK, MockPartner, protocols

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.bus.proofs.storage_receipt import NONCE_BYTES
from luxrelay.bus.seals.seal import DAY_MS
from luxrelay.gossip import rpc, topic_for_namespace
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.node.cluster.erasure.streams import ERASURES
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.terms import StatedTerms
from luxrelay.node.cluster.link.terms_exchange import TERMS
from luxrelay.node.cluster.link.wire import Entry, Kind
from luxrelay.node.cluster.peer_fitness import FITNESS
from luxrelay.node.cluster.replicas.wire import STORAGE, Ask
from luxrelay.node.cluster.revocations import REVOCATIONS
from luxrelay.node.cluster.seals import SEALS
from luxrelay.node.cluster.tables.wire import TABLES
from luxrelay.node.core.groups.coordination import frames as members
from luxrelay.node.core.groups.peers import exchange as groups
from luxrelay.node.net.blobs import wire as blobs
from luxrelay.node.net.config import MESHSUB
from luxrelay.node.net.hello import HELLO
from luxrelay.node.net.libp2p.identify import IDENTIFY
from luxrelay.node.net.reconcile import RECONCILE
from luxrelay.sync.policy_exchange import POLICIES
from luxrelay.sync.rpc.stream_kinds import REQUESTS, StreamKind

_AT_ONCE = 3
"""Fewer streams than a relay refuses for their number."""
_END = b"\xff" * 8


class Target(NamedTuple):
    topic: str
    header: MsgHeader

    @property
    def entry(self) -> Entry:
        return Entry.of(topic_namespace(self.topic), self.header)


def _blob_questions(header: MsgHeader) -> Iterator[tuple[str, list[bytes]]]:
    for kind in (blobs.CommitmentKind.SHA3, blobs.CommitmentKind.SIDECAR):
        request = blobs.BlobRequest(
            commitment=header.blob_commitment, length=header.blob_len, kind=kind
        )
        yield blobs.BLOB_RANGES, [request.encode()]
        yield blobs.BLOB_CUT_THROUGH, [request.encode()]


def _storage_question(parent: bytes, header: MsgHeader) -> tuple[str, list[bytes]]:
    return STORAGE, [Ask(1, bytes(NONCE_BYTES), [parent], [header.content_id]).encode()]


def _seal_question(target: Target, name: str) -> tuple[str, list[bytes]]:
    since_ms = target.header.timestamp // DAY_MS * DAY_MS
    period = since_ms.to_bytes(8) + (since_ms + DAY_MS).to_bytes(8)
    return SEALS, [target.entry.parent + period + b"\0" + name.encode()]


def _sync_questions(targets: Sequence[Target]) -> Iterator[bytes]:
    def asked(kind: StreamKind, **fields) -> bytes:
        return bytes([kind]) + REQUESTS[kind](**fields).SerializeToString()

    yield asked(StreamKind.GET_MESSAGES, content_ids=[each.header.content_id for each in targets])
    yield from map(asked, (StreamKind.LIST_HELD, StreamKind.LIST_HEADS, StreamKind.LIST_DISPLACED))
    nothing = b"\x61\x00\x00\x02\x00"  # Negentropy: an empty list of ids for the whole range
    yield asked(StreamKind.RECONCILE, method=pb.RECONCILE_METHOD_RANGES, payload=nothing)
    yield asked(StreamKind.GET_MESSAGES, ids=[each.header.message_id for each in targets])
    for lane in {each.header.namespace_id for each in targets}:
        yield asked(StreamKind.SYNC_NAMESPACE, namespace_id=lane)
        yield asked(StreamKind.GET_NAMESPACE_HEAD, namespace_id=lane)
        yield asked(StreamKind.GET_DIGESTS, namespace_id=lane, blocks=1)


def _gossip_questions(mock: MockPartner, targets: Sequence[Target]) -> Iterator[bytes]:
    topics = [topic_for_namespace(NETWORK, topic_namespace(each)) for each in mock.guesses]
    topics += [global_topic(NETWORK, x) for x in TopicKind if x is not TopicKind.NAMESPACE]
    yield b"".join(rpc.encode_subscription(each, subscribe=True) for each in topics)
    yield from map(rpc.encode_graft, topics)
    yield from rpc.encode_iwant([each.header.message_id for each in targets], 2**20)


def _table_questions(mock: MockPartner) -> Iterator[object]:
    for topic in mock.table_guesses:
        yield {"topic": topic, "cursor": ""}
        yield {"topic": topic, "numbers": list(range(8))}


def _questions(mock: MockPartner, targets: Sequence[Target]) -> Iterator[tuple[str, list[bytes]]]:
    lanes = sorted({each.header.namespace_id.hex() for each in targets})
    yield HELLO, [mock.hello()]
    yield POLICIES, [mock.policy_question()]
    yield TERMS, [StatedTerms(topics={each: {} for each in mock.guesses}).encode()]
    yield FITNESS, [b'{"retention":true}']
    yield REVOCATIONS, [b'"next"']
    yield ERASURES, [json.dumps({"lanes": lanes}).encode()]
    yield TABLES, [b'{"since": 0}']
    yield groups.GROUPS, [groups.encode(groups.Frame(last=True, asks=1))]
    yield members.MEMBERS, [members.encode(members.PingFrame())]
    yield RECONCILE, list(_sync_questions(targets))
    for protocol in MESHSUB:
        yield protocol, list(_gossip_questions(mock, targets))
    for each in targets:
        yield _storage_question(each.entry.parent, each.header)
        yield _seal_question(each, each.topic)
        yield from _blob_questions(each.header) if each.header.blob_len else ()


def ask_everything(mock: MockPartner, relay: str, targets: Sequence[Target]) -> set[str]:
    """Ask by every protocol, for the mock's recording; return those that the relay accepted."""
    questions = list(_questions(mock, targets))
    others = {IDENTIFY, *protocols()} - {protocol for protocol, _ in questions} - {wire.LINK}
    questions += [(each, []) for each in sorted(others)]

    def ask(protocol: str, frames: list[bytes]) -> bytes | None:
        answers = frames and protocol not in {*MESHSUB, members.MEMBERS}
        # The relay answers terms on its own stream, within a second.
        wait_s = 2.0 if protocol == TERMS else 30.0 if answers else 1.0
        return mock.ask(relay, protocol, frames, wait_s)

    with ThreadPoolExecutor(_AT_ONCE) as threads:
        answers = list(threads.map(ask, *zip(*questions, strict=True)))
    for question in _table_questions(mock):  # a relay takes one at a time
        ask(TABLES, [json.dumps(question).encode()])
    for each in targets:
        mock.call(relay, wire.encode(Kind.OFFER, [each.entry.encode()]), 1.0)
    return {x for (x, _), answer in zip(questions, answers, strict=True) if answer is not None}


def answers_about(mock: MockPartner, relay: str, target: Target, shared: str) -> dict[str, object]:
    """Return the answers that depend on one message, also when it is said to be of ``shared``.

    They show nothing of a message if they equal those about one that was never published.
    """
    header, entry, answers = target.header, target.entry, {}
    for number, (protocol, frames) in enumerate(_blob_questions(header)):
        answers[f"{protocol} {number // 3}"] = mock.ask(relay, protocol, frames)
    for name, parent in (("its topic", entry.parent), ("a shared topic", topic_namespace(shared))):
        offer = wire.encode(Kind.OFFER, [entry._replace(parent=parent).encode()])
        answers[f"an offer in {name}"] = mock.call(relay, offer)
        answers[f"a receipt in {name}"] = mock.ask(relay, *_storage_question(parent, header))
    for name in target.topic, shared:
        answers[f"a seal, named {name == shared}"] = mock.ask(relay, *_seal_question(target, name))
    key = entry.encode()[len(entry.parent) :]
    before = (int.from_bytes(key) - 1).to_bytes(len(key))
    comparison = wire.encode(Kind.COMPARE, [before, key, wire.digest([key])])
    return answers | {"a comparison": mock.call(relay, comparison)}


def count_compared(mock: MockPartner, relay: str) -> int:
    """Return how many messages the relay says it has, in answer to a comparison of all."""
    answer = mock.call(relay, wire.encode(Kind.COMPARE, [bytes(8), _END, bytes(32)]))
    return int.from_bytes(answer[1:5])
