"""An item is taken or refused, at whichever line of its call the event loop takes the buffer."""

import sys
from itertools import count

from luxrelay.client.core.lanes.buffer import SendBuffer

SAME = b"the very same object"


def put_while(buffer, line, interruption):
    """Put `SAME`, with an interruption before one line; return both results, if it came."""
    lines, results = count(), []

    def trace(_frame, event, _value):
        if event == "line" and next(lines) == line:
            results.append(interruption())
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        return buffer.put(SAME, 20), results
    finally:
        sys.settrace(before)


def test_the_loop_takes_exactly_what_was_accepted():
    outcomes = set()
    for line in count():
        buffer = SendBuffer(10, 1000)
        assert buffer.put(b"first", 20)
        accepted, taken = put_while(buffer, line, buffer.take)
        if not taken:
            break
        assert taken == [[b"first", *[SAME] * accepted]]
        assert not buffer.put(b"late", 20)
        outcomes.add(accepted)
    assert outcomes == {False, True}


def test_two_calls_with_one_object_get_a_place_each_while_there_is_room():
    for room in (1, 2):
        for line in count():
            buffer = SendBuffer(room, 1000)
            accepted, others = put_while(buffer, line, lambda b=buffer: b.put(SAME, 20))
            if not others:
                break
            assert len(buffer.take()) == accepted + sum(others) == room
