"""An exception at any line of a receive never costs a message."""

import _thread
import itertools
import linecache
import os
import sys
import time
import traceback
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial

import anyio
import pytest

from luxrelay import (
    AsyncChannel,
    AsyncClient,
    AsyncSubscriber,
    Channel,
    Client,
    LaneSigner,
    SigningKey,
    Subscriber,
)
from luxrelay.bus import topic_namespace
from luxrelay.client import Gap, SubscriberConfig
from luxrelay.client.state.position_log import LogAppender
from luxrelay.errors import ClientArgumentError

from .conftest import PATIENCE_S, now_ms, numbered

pytestmark = pytest.mark.slow
BLOCKS = ("with ", "async with ")
LINES = 160
"""More than a receive runs through."""


class Interrupt(BaseException):
    """Stands for KeyboardInterrupt, which would end the test run if it escaped."""


@contextmanager
def interrupted_at(line, raised, mine=lambda: True):
    """Raise at the n-th line of the library that this thread runs, and note it in ``raised``."""
    count = itertools.count()

    def trace(frame, event, _):
        name = frame.f_code.co_filename
        if "/luxrelay/client/" not in name and not name.endswith("runtime/application.py"):
            return None
        text = linecache.getline(name, frame.f_lineno).strip()
        # A signal never comes between the end of a `with` block and its __exit__; a trace can.
        if event == "line" and not text.startswith(BLOCKS) and mine() and next(count) == line:
            raised.append(line)
            raise Interrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        with suppress(Interrupt):
            yield
    finally:
        sys.settrace(before)


def fill(relay, topic, count):
    with Client(relay) as publisher:
        for payload in numbered(count):
            publisher.send(topic, payload)


class Signal:
    """Leaves SIGINT pending when it is dropped; no Python code runs that could handle it."""

    __del__ = staticmethod(_thread.interrupt_main)


@pytest.mark.parametrize("call", ["__next__", "receive"])
def test_a_signal_after_the_message_is_taken_reaches_the_application_s_frame(relay, topic, call):
    """The interpreter looks for signals after some kinds of call, where no line begins."""

    def profile(frame, event, _):
        if event != "return" or frame.f_code.co_name != "_receive":
            return None
        sys.setprofile(None)  # or this function would get the signal
        return Signal()

    def receive():
        sys.setprofile(profile)
        try:
            getattr(subscriber, call)()
            time.sleep(0)
        finally:
            sys.setprofile(None)

    fill(relay, topic, 1)
    with (
        Client(relay) as client,
        client.subscribe(topic) as subscriber,
        pytest.raises(KeyboardInterrupt) as raised,
    ):
        receive()
    assert traceback.extract_tb(raised.tb)[-1].filename == __file__


def test_the_next_run_gets_what_an_interrupted_receive_took(relay, topic, tmp_path):
    fill(relay, topic, 2 * LINES)
    got, raised = [], []
    for line in range(LINES):
        with (
            Client(relay) as client,
            client.subscribe(topic, position=tmp_path / "position") as subscriber,
        ):
            got.append(next(subscriber).payload)
            with interrupted_at(line, raised):
                got.append(next(subscriber).payload)
    assert 10 < len(raised) < LINES
    assert got == numbered(len(got))


@pytest.mark.parametrize("kind", [Subscriber, Channel])
def test_the_next_receive_gets_it_too(relay, topic, kind):
    with opened(kind, relay, topic) as receiver:
        got, raised = [], []
        for line in range(LINES):
            with interrupted_at(line, raised):
                got.append(payload_of(receiver.receive(PATIENCE_S)))
        got.append(payload_of(next(receiver)))
    assert 10 < len(raised) < LINES
    assert got == numbered(len(got))


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
@pytest.mark.parametrize("kind", [AsyncSubscriber, AsyncChannel])
def test_an_asynchronous_receive_gives_it_back(relay, topic, kind, backend):
    got, raised = [], []
    lines = 4 * LINES  # the first receive also applies the relay's horizon in this task

    def in_this_task():
        frame = sys._getframe()
        while frame and frame.f_code is not main.__code__:
            frame = frame.f_back
        return frame is not None

    async def main(opening):
        async with opening as receiver:
            for line in range(lines):
                with interrupted_at(line, raised, in_this_task):
                    got.append(payload_of(await receiver.receive(PATIENCE_S)))
            got.append(payload_of(await anext(receiver)))

    anyio.run(main, opened(kind, relay, topic, lines + 1), backend=backend)
    assert 10 < len(raised) < lines
    assert got == numbered(len(got))


@asynccontextmanager
async def following(relay, topic):
    async with AsyncClient(relay) as client, client.subscribe(topic) as subscriber:
        yield subscriber


def opened(kind, relay, topic, count=LINES + 1):
    if kind in {Subscriber, AsyncSubscriber}:
        fill(relay, topic, count)
        return Client(relay).subscribe(topic) if kind is Subscriber else following(relay, topic)
    with Channel(topic, "sender", relay=relay) as sender:
        for payload in numbered(count):
            sender.send(payload)
    return kind(topic, "receiver", relay=relay)


def payload_of(message):
    return getattr(message, "payload", None) or message.message


def test_a_gap_is_filled_although_its_callback_raised(relay, topic):
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    first, second, third = map(partial(signer.sign, now_ms=now_ms()), numbered(3))

    def on_event(event):
        if isinstance(event, Gap):
            raise LookupError  # noqa: TRY004

    config = SubscriberConfig(refill_s=0.05)
    with relay.client() as client:
        client.publish([first, third])
        with (
            Client(relay) as bus,
            bus.subscribe(topic, on_event=on_event, config=config) as subscriber,
        ):
            assert next(subscriber).header.seq == 1
            with pytest.raises(LookupError):
                next(subscriber)
            assert next(subscriber).header.seq == 3
            assert subscriber._inner._reader.position.lanes[signer.namespace_id].gaps == [(2, 2)]
            client.publish([second])
            assert subscriber.receive(PATIENCE_S).header.seq == 2


def test_a_callback_that_calls_its_subscriber_is_refused(relay, topic):
    with (
        Client(relay) as client,
        client.subscribe(topic, on_event=lambda _: subscriber.ack()) as subscriber,
        pytest.raises(ClientArgumentError, match="its own thread"),
    ):
        subscriber.receive(PATIENCE_S)


def test_dropping_a_position_log_runs_no_python_code(tmp_path):
    """A reading thread may drop it, and Python ignores a Ctrl-C that is raised in a finalizer."""
    (path := tmp_path / "position").touch()
    appender, calls = LogAppender(path, b"{}"), []
    handle, before = appender._handle, sys.getprofile()
    sys.setprofile(lambda frame, event, _: event == "call" and calls.append(frame.f_code))
    del appender
    sys.setprofile(before)
    assert calls == []
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(handle)
