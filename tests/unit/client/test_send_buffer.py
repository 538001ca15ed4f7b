"""An item is taken or refused, at whichever line of its call the event loop takes the buffer."""

import sys
from itertools import count, product
from threading import Event, Thread

from luxrelay.client.core.lanes.buffer import SendBuffer
from luxrelay.client.core.lanes.pending import PendingRecords

SAME = b"the very same object"


def put_while(buffer, line, interruption):
    return interrupted(lambda: buffer.put(SAME, 20), line, interruption)


def interrupted(call, line, interruption):
    """Make a call, with an interruption before one line; return both results, if it came."""
    lines, results = count(), []

    def trace(_frame, event, _value):
        if event == "line" and next(lines) == line:
            results.append(interruption())
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        return call(), results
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


def test_a_call_that_sees_the_seal_before_the_loop_has_cut_the_list_agrees_with_it():
    for put_line, take_line in product(range(12), range(8)):
        buffer = SendBuffer(10, 1000)
        paused, resumed, accepted = Event(), Event(), []

        def put(b=buffer, line=put_line, paused=paused, resumed=resumed, accepted=accepted):
            pause = lambda: paused.set() or resumed.wait()  # noqa: E731
            accepted.append(interrupted(lambda: b.put((SAME, b"R\0k"), 20), line, pause)[0])
            paused.set()

        (thread := Thread(target=put)).start()
        paused.wait()
        taken, _ = interrupted(
            buffer.take, take_line, lambda r=resumed, t=thread: r.set() or t.join()
        )
        resumed.set()
        thread.join()
        assert taken == [PendingRecords([SAME], [b"R\0k"], 0, [20])] * accepted[0]


def test_two_calls_with_one_object_get_a_place_each_while_there_is_room():
    for room in (1, 2):
        for line in count():
            buffer = SendBuffer(room, 1000)
            accepted, others = put_while(buffer, line, lambda b=buffer: b.put(SAME, 20))
            if not others:
                break
            assert len(buffer.take()) == accepted + sum(others) == room
