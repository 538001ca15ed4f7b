"""The messages that a blob or an excerpt gives."""

import copy
import dataclasses
import pickle
import tracemalloc
from types import SimpleNamespace

import pytest
from tests.support.packed import signed_pack

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.bus.inclusion import MessageProof
from luxrelay.bus.model.history import cursor_of
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import encode_attributes, pack, record_id
from luxrelay.client import LaneSigner, TopicMessage
from luxrelay.client.core.message import MessageSource
from luxrelay.errors import ProofError
from luxrelay.node.api.http.dashboard.previews import previews_json
from luxrelay.node.core.feed import RECENT_MAX, Preview

TOPIC = "/shop/1/orders"
ROWS = [(b"first", b""), (b"second", encode_attributes({"a": "1"})), (b"third", b"")]


def signed(rows=ROWS):
    key = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))
    signer = LaneSigner(key, topic_namespace(TOPIC))
    made = signed_pack(signer, *rows, time_ms=7)
    return MsgHeader.decode(made.header), made.blob


def test_each_record_has_its_own_id_cursor_and_attributes():
    header, blob = signed()
    messages = MessageSource(header, blob, TOPIC, "").messages()
    assert [(x.text, x.attributes, x.index) for x in messages] == [
        ("first", {}, 0),
        ("second", {"a": "1"}, 1),
        ("third", {}, 2),
    ]
    for index, message in enumerate(messages):
        assert type(message) is TopicMessage
        assert message.header.content_id == record_id(header.content_id, index)
        assert message.header.encode() == header.encode()
        assert message.cursor == f"{cursor_of(header)}{index:04x}"
        assert message.records == [message]
    assert len(set(messages)) == 3
    with pytest.raises(dataclasses.FrozenInstanceError):
        messages[0].payload = b""


def test_equal_records_of_a_pack_have_different_headers():
    header, blob = signed([b"same"] * 3)
    first, again = (MessageSource(header, blob, TOPIC, "").messages() for _ in range(2))
    assert first[0].header != first[1].header
    assert len({header, *(each.header for each in first + again)}) == 4


def test_a_record_that_is_kept_holds_no_unpacked_neighbours():
    header, blob = signed([b"%040d" % x for x in range(1000)] + ROWS)
    tracemalloc.start()
    try:
        before = tracemalloc.get_traced_memory()[0]
        kept = [MessageSource(header, blob, TOPIC, "").message(1001) for _ in range(10)]
        held_bytes = tracemalloc.get_traced_memory()[0] - before
    finally:
        tracemalloc.stop()
    assert held_bytes < len(kept) * len(blob) / 2
    assert kept[0].attributes == {"a": "1"}
    assert MessageProof.decode(kept[0].proof()).record.payload == b"second"


def test_an_excerpt_gives_the_same_messages_as_its_pack():
    header, blob = signed()
    first, _, third = MessageSource(header, blob, TOPIC, "").messages()
    excerpt = Excerpt.of_pack(header, blob).without([1])
    left = MessageSource(header, excerpt, TOPIC, "").messages()
    assert left == [first, third]
    assert [x.header.content_id for x in left] == [x.header.content_id for x in (first, third)]


def test_a_malformed_pack_is_a_plain_payload():
    (message,) = MessageSource(None, pack([(b"a", b"")]) + b"?", TOPIC, "").messages()
    assert (message.packed, message.payload.endswith(b"a?")) == (False, True)


def test_the_dashboards_live_view_shows_the_newest_records():
    header, blob = signed([b"old"] * RECENT_MAX + ROWS)
    preview = Preview(header, topic_namespace(TOPIC), 1, blob, SimpleNamespace(value=""))
    shown = previews_json([preview, preview], str)
    assert [each["text"] for each in shown[-3:]] == ["first", "second", "third"]
    assert [each["index"] for each in shown] == list(range(3, RECENT_MAX + 3))
    assert (shown[-2]["bytes"], shown[-2]["envelope"]["attributes"]) == (6, [["a", "1"]])
    assert "envelope" not in shown[-1]


def test_a_copy_of_a_record_keeps_its_id_and_has_no_other_record():
    message = MessageSource(*signed(), TOPIC, "").message(1, TopicMessage)
    data = pickle.dumps(message)
    assert b"third" not in data
    for other in (pickle.loads(data), copy.deepcopy(message), dataclasses.replace(message)):  # noqa: S301
        assert other == message
        assert other.cursor == message.cursor
        assert other.header.content_id == message.header.content_id
        with pytest.raises(ProofError, match="this is a copy"):
            other.proof()
