"""The bytes of a repair notice."""

import pytest

from luxrelay._mesh.repair.notices import TOPICS_MAX, decode, encode

TOPICS = [number.to_bytes(20) for number in range(TOPICS_MAX + 1)]


def test_a_notice_names_its_topics():
    assert encode({b"b" * 20, b"a" * 20}) == b"\x01" + b"a" * 20 + b"b" * 20
    assert decode(encode(set(TOPICS[:TOPICS_MAX]))) == TOPICS[:TOPICS_MAX]


@pytest.mark.parametrize("topics", [{None}, {None, TOPICS[0]}, set(TOPICS)])
def test_a_notice_without_ids_stands_for_all(topics):
    assert decode(encode(topics)) == [None]


@pytest.mark.parametrize("notice", [b"", b"\x02", b"\x01short", b"\x01" + bytes(21)])
def test_a_malformed_notice_asks_for_nothing(notice):
    assert decode(notice) == []
