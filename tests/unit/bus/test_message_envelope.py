"""The message envelope; its malformed forms are in vectors/attributes."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.bus.records.envelope import (
    ATTRIBUTES_MAX,
    DELAY_MS_MAX,
    ENVELOPE_BYTES_MAX,
    MARKER,
    MessageEnvelope,
    read_envelope,
    unwrap,
    wrap,
)
from luxrelay.errors import BusArgumentError

CHARACTERS = "aé€😀 =\n\x1b\ufeff"
ENVELOPES = st.builds(
    MessageEnvelope,
    st.dictionaries(st.text("abcXYZ-_.:", min_size=1), st.text(CHARACTERS), max_size=4),
    st.none() | st.text(CHARACTERS, min_size=1, max_size=60),
    st.integers(0, DELAY_MS_MAX),
    st.booleans(),
)
PAYLOADS = st.binary() | ENVELOPES.map(MessageEnvelope.encode)


@given(ENVELOPES, PAYLOADS)
def test_a_reader_gets_what_the_sender_gave(envelope, payload):
    found, rest = unwrap(wrap(payload, envelope))
    assert (found or MessageEnvelope(), rest) == (envelope, payload)


def test_a_plain_payload_is_neither_changed_nor_copied():
    payload = b"plain" * 10
    assert wrap(payload) is wrap(payload, MessageEnvelope()) is unwrap(payload)[1] is payload


@given(ENVELOPES, st.data())
def test_a_changed_envelope_is_an_envelope_or_a_whole_payload(envelope, data):
    blob = bytearray(envelope.encode())
    blob[data.draw(st.integers(len(MARKER), len(blob) - 1))] = data.draw(st.integers(0, 255))
    cut = bytes(blob[: data.draw(st.integers(0, len(blob)))])
    for each in (bytes(blob), cut):
        found, payload = unwrap(each)
        assert payload == each if found is None else len(found.encode() + payload) == len(each)


def test_the_largest_envelope_is_read_from_the_beginning_of_a_blob():
    room = ENVELOPE_BYTES_MAX - len(MessageEnvelope({"a": ""}).encode())
    envelope = MessageEnvelope({"a": "v" * room})
    assert read_envelope(wrap(b"x", envelope)[:ENVELOPE_BYTES_MAX]) == (envelope, 16384)
    with pytest.raises(BusArgumentError, match="more than 16,384 bytes"):
        MessageEnvelope({"a": "v" * (room + 1)}).encode()


@pytest.mark.parametrize(
    ("fields", "words"),
    [
        ({"attributes": {f"a{n}": "" for n in range(ATTRIBUTES_MAX + 1)}}, "65 attributes"),
        ({"attributes": [("a", "b")]}, "a mapping"),
        ({"attributes": {"a b": ""}}, "visible ASCII"),
        ({"attributes": {"a" * 256: ""}}, "visible ASCII"),
        ({"attributes": {1: ""}}, "visible ASCII"),
        ({"attributes": {"a": 1}}, "not int"),
        ({"attributes": {"a": "\0"}}, "zero character"),
        ({"attributes": {"a": "\ud800"}}, "surrogate"),
        ({"id": ""}, "1 to 255 bytes"),
        ({"id": "é" * 128}, "1 to 255 bytes"),
        ({"id": 17}, "not int"),
        ({"delay_ms": -1}, "between 0 and"),
        ({"delay_ms": DELAY_MS_MAX + 1}, "between 0 and"),
    ],
)
def test_what_no_reader_would_accept_is_refused(fields, words):
    with pytest.raises(BusArgumentError, match=words):
        wrap(b"x", MessageEnvelope(**fields))
