"""Batches at ingest: how a client's messages are framed, and the verdict on each that arrives."""

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from luxrelay.bus import MsgHeader, NamespaceId, VerdictKind
from luxrelay.bus.policy import default_policy
from luxrelay.bus.rules.limits import LimitConfig, Rate
from luxrelay.gossip import (
    HeaderAnnouncement,
    MessageType,
    PeerId,
    RelayMessage,
    Validate,
    topic_for_namespace,
)
from luxrelay.gossip.announcements import for_headers_global, header_envelope
from luxrelay.gossip.batch import Entry, HeaderBatch, message_count, sign_batch
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.topics import TopicKind, global_topic, parse_topic
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.sync import PublishItem

if TYPE_CHECKING:
    from tests.unit.node.core.commit.conftest import Bench

ACCEPT, IGNORE, REJECT = VerdictKind.ACCEPT, VerdictKind.IGNORE, VerdictKind.REJECT
HEADERS = global_topic("test", TopicKind.HEADERS_GLOBAL)


def entries(bench: Bench, *seqs: int) -> list[Entry]:
    """Return valid entries of the sender's lane."""
    return [(bench.header(seq).encode(), b"hello") for seq in seqs]


def item_of(data: bytes, peer: bytes = b"peer") -> Validate:
    """Return what the router asks about a batch of which it knows no entry."""
    message = RelayMessage.decode(data)
    sent = HeaderBatch.decode(message.payload)
    return Validate(
        token=1, peer=PeerId(peer), topic=message.topic, message=message, data=data, batch=sent
    )


def signed(bench: Bench, of: list[Entry], *, age_ms: int = 0) -> bytes:
    """Return a batch on the namespace's topic."""
    return sign_batch(bench.topic, bench.parent, of, bench.identity, bench.now - age_ms)


def test_each_message_of_a_batch_has_its_own_verdict(bench: Bench) -> None:
    """In order, among single envelopes; the good ones are stored."""
    sent, long = entries(bench, 1, 2, 3, 4, 5), bytes(1025)
    forged = replace(bench.header(2), signature=bench.header(9).signature)
    sent[1:4] = (forged.encode(), b"hello"), (sent[2][0], b"HELLO"), (b"\xff" * 200, b"")
    sent.append((bench.header(6, long).encode(), long))
    alone = bench.validate(bench.envelope(bench.header(7).encode()))

    kinds = bench.gossip_ingest.read([item_of(signed(bench, sent)), alone])

    assert kinds == [ACCEPT, REJECT, REJECT, REJECT, ACCEPT, REJECT, ACCEPT]
    stored = [seq for seq in range(1, 8) if bench.store.has(bench.header(seq).content_id)]
    assert stored == [1, 5, 7]


def test_a_batch_that_its_source_did_not_sign_is_rejected(bench: Bench) -> None:
    """The signature covers the entries: here one was exchanged for another valid one."""
    first, second, third = entries(bench, 1, 2, 3)
    data = signed(bench, [first, second]).replace(second[0], third[0])

    assert bench.gossip_ingest.read([item_of(data)]) == [REJECT, REJECT]
    assert not bench.store.has(MsgHeader.decode(first[0]).content_id)


def test_an_old_batch_is_ignored(bench: Bench) -> None:
    """By the same tolerance as a single announcement."""
    sent = entries(bench, 1, 2)

    assert bench.gossip_ingest.read([item_of(signed(bench, sent, age_ms=60_001))]) == [IGNORE] * 2
    assert bench.gossip_ingest.read([item_of(signed(bench, sent, age_ms=60_000))]) == [ACCEPT] * 2


def test_a_batch_of_all_headers_names_the_parent_of_its_lanes(bench: Bench) -> None:
    """Under another parent its headers are not accepted."""
    headers = [(header, b"") for header, _ in entries(bench, 1, 2)]
    wrong, right = (
        item_of(sign_batch(HEADERS, parent, headers, bench.identity, bench.now))
        for parent in (NamespaceId(bytes(20)), bench.parent)
    )

    assert ACCEPT not in bench.gossip_ingest.read([wrong])
    assert bench.gossip_ingest.read([right]) == [ACCEPT, ACCEPT]


@pytest.mark.parametrize("first", ["batch", "single"])
def test_a_second_copy_cannot_borrow_the_signature_of_the_first(bench: Bench, first: str) -> None:
    """Peers would blame us for forwarding an announcement that its source did not sign."""
    ((header, blob),) = sent = entries(bench, 1)
    genuine = HeaderAnnouncement.signed(header, bench.identity, bench.now)
    if first == "batch":
        bench.gossip_ingest.read([item_of(signed(bench, sent))])
        forged = replace(genuine, signature=b"", timestamp_ms=0)
    else:
        bench.gossip_ingest.read([bench.validate(header_envelope(bench.topic, genuine, blob))])
        forged = replace(genuine, source=peer_id_of(bench.sender.public_field[1:]))
    copy = for_headers_global(header_envelope(bench.topic, forged, b""), parse_topic(bench.topic))

    assert bench.gossip_ingest.read([bench.validate(copy, topic=HEADERS)]) != [ACCEPT]


@pytest.mark.parametrize("form", ["batch", "single"])
def test_an_accepted_header_is_rejected_on_the_topic_of_another_namespace(
    bench: Bench, form: str
) -> None:
    """It is no second copy: peers that lack the first would blame us for forwarding it."""
    other = NamespaceId(b"\x44" * 20)
    topic = topic_for_namespace("test", other)
    bench.policies[other] = frozenset({default_policy(other).policy_hash})
    ((header, blob),) = sent = entries(bench, 1)
    if form == "batch":
        misplaced = item_of(sign_batch(topic, other, sent, bench.identity, bench.now))
    else:
        misplaced = bench.validate(bench.envelope(header, blob, topic=topic), topic=topic)

    assert bench.gossip_ingest.read([item_of(signed(bench, sent))]) == [ACCEPT]
    assert bench.gossip_ingest.read([misplaced]) == [REJECT]


def test_small_messages_share_an_envelope_and_the_lane_keeps_its_order(bench: Bench) -> None:
    """A blob that peers must fetch is announced alone, and so is what is left over."""
    blobs = [b"a", b"", b"c", bytes(2_000), b"e", b"f", bytes(3_000), b"h"]
    items = [
        PublishItem(header=bench.header(seq, blob).encode(), blob=blob, parent_id=bench.parent)
        for seq, blob in enumerate(blobs, 1)
    ]

    receipts = bench.client_ingest.publish(items)

    own = [data for topic, data in bench.spread if topic == bench.topic]
    assert [(RelayMessage.decode(data).type, message_count(data)) for data in own] == [
        (MessageType.HEADER_BATCH, 3),
        (MessageType.HEADER, 1),
        (MessageType.HEADER_BATCH, 2),
        (MessageType.HEADER, 1),
        (MessageType.HEADER_WITH_BLOB, 1),
    ]
    assert sum(message_count(data) for topic, data in bench.spread if topic == HEADERS) == 8
    assert all(receipt.stored for receipt in receipts)


def test_each_entry_counts_against_the_rate_of_the_peer(bench: Bench) -> None:
    """Those within the rate are stored, and the rest is ignored without blame."""
    limits = LimitConfig(peer=Rate(3), burst_factor=1.0)
    bench.ingest.validator._rates = NodeRates(limits, lambda: 0.0)

    kinds = bench.gossip_ingest.read([item_of(signed(bench, entries(bench, 1, 2, 3, 4, 5)))])

    assert kinds == [ACCEPT] * 3 + [IGNORE] * 2
