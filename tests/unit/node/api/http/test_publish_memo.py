"""A publish frame that is recognised means what it would mean if it were parsed."""

import json
from dataclasses import replace

import pytest

from luxrelay.node.api.http.exchange import parsed_json
from luxrelay.node.api.http.multiplex import frames

TOPICS = ['/a/"id":7,']


def decoded(text):
    return frames.decode(parsed_json(text), binary=True)


def memo_of(text):
    memo = frames.PublishMemo()
    memo.keep(text, decoded(text), 5.0)
    return memo


@pytest.mark.parametrize("separators", [(",", ":"), (", ", ": ")])
@pytest.mark.parametrize("number", [0, 12, 10**15 - 1])
def test_a_frame_with_another_id_is_known(separators, number):
    def text(number):
        value = {"type": "publish", "topics": TOPICS, "id": number}
        return json.dumps(value, separators=separators).encode()

    known = memo_of(text(1)).find(text(number))
    assert replace(known.frame, id=known.id) == decoded(text(number))


@pytest.mark.parametrize("rest", ["", "01", "-1", "1.5", "1\n", "9" * 17, '1,"id":2', '1,"x":2'])
def test_anything_else_in_the_place_of_the_id_is_left_to_the_parser(rest):
    memo = memo_of(b'{"type":"publish","id":1}')
    assert memo.find(b'{"type":"publish","id":%s}' % rest.encode()) is None


def test_a_frame_with_nested_members_is_not_remembered():
    text = b'{"type":"publish","relays":[{"id":1}],"id":1}'
    assert memo_of(text).find(text) is None
