"""An interrupted call does nothing after its caller has gone on."""

import signal
import threading
import time

import pytest

from luxrelay.client.blocking.loop_thread import LoopThread


class Interrupt(BaseException):
    """Stands for KeyboardInterrupt, which would end the test run if it escaped."""


def test_what_an_interrupted_call_queues_precedes_what_the_caller_queues_next():
    queue = []
    interrupted = threading.Event()

    def interrupt(*_):
        interrupted.set()
        raise Interrupt

    async def send():
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        interrupted.wait(10)
        time.sleep(0.02)  # noqa: ASYNC251  the loop cannot cancel a step that is under way
        queue.append("interrupted")

    before = signal.signal(signal.SIGUSR1, interrupt)
    loop = LoopThread()
    try:
        with pytest.raises(Interrupt):
            loop.call(send)
        queue.append("next")
    finally:
        loop.stop()
        signal.signal(signal.SIGUSR1, before)
    assert queue == ["interrupted", "next"]
