"""A node is waited for as long as it brings something, and no longer."""

import threading
from typing import Any

import pytest
from ports import held_port  # in tests/support

from luxrelay.client import RelayClient, Retry, subscribe_blocks
from luxrelay.client.io.waiting import (
    BYTES_PER_S,
    LOOKUPS_MAX,
    PAID_BYTES_MAX,
    Patience,
    StallLimit,
    addresses_of,
)
from luxrelay.errors import ClientRefusedError, ClientUnreachableError


class Waits:
    """A patience whose clock moves by what a wait is said to take."""

    def __init__(self, timeout_s: float) -> None:
        self.now = 0.0
        self.patience = Patience(timeout_s, "node:1", clock=lambda: self.now)

    def wait(self, seconds: float, count: int = 0) -> float:
        """Wait, then have ``count`` bytes; returns how long it might have taken."""
        left = self.patience.waits()
        self.now += seconds
        self.patience.moved(count)
        return left

    def drip(self, count: int) -> None:
        """Wait a second at a time for so many bytes each."""
        for _ in range(20_000):
            self.wait(1.0, count)


def test_bytes_that_drip_do_not_pay_for_the_time_they_take() -> None:
    """A byte every second ends with the step's own time."""
    waits = Waits(10.0)
    waits.patience.begin("the answer")

    with pytest.raises(ClientUnreachableError) as caught:
        waits.drip(1)

    assert 10.0 <= waits.now <= 11.0
    assert "waited 10 s for the answer" in str(caught.value)
    assert "--timeout-s" in str(caught.value)


def test_a_large_answer_over_a_slow_line_has_its_time() -> None:
    """One second for each 8 KiB, beside the step's own; there is an end to that as well."""
    waits = Waits(10.0)
    for _ in range(1_000):
        waits.wait(1.0, BYTES_PER_S)

    with pytest.raises(ClientUnreachableError):
        waits.drip(BYTES_PER_S)
    assert waits.now <= 11.0 + PAID_BYTES_MAX / BYTES_PER_S


def test_only_waiting_counts_and_each_step_begins_anew() -> None:
    """A caller may take its time between two frames."""
    waits = Waits(10.0)
    waits.wait(6.0)
    waits.now += 1_000.0
    assert waits.wait(3.0) == pytest.approx(4.0)
    waits.patience.begin("the next answer")
    assert waits.wait(9.0) == pytest.approx(10.0)
    waits.patience.begin("a frame", 30.0)
    assert waits.wait(0.0) == pytest.approx(30.0)


def test_a_literal_address_is_not_looked_up() -> None:
    """It needs no resolver, so there is nothing to wait for."""
    assert addresses_of("127.0.0.1", 1, 0.0)[0][-1] == ("127.0.0.1", 1)
    assert addresses_of("::1", 1, 0.0)[0][-1][:2] == ("::1", 1)


def test_a_resolver_that_hangs_is_left_and_there_is_an_end_to_that() -> None:
    """The caller has its error in time; beyond so many lookups no further one is begun."""
    answered = threading.Event()

    def look_up(*_: Any, **__: Any) -> list[Any]:
        answered.wait(60)
        return []

    for _ in range(LOOKUPS_MAX):
        with pytest.raises(TimeoutError):
            addresses_of("name", 1, 0.0, look_up)
    with pytest.raises(OSError, match="lookups are still pending"):
        addresses_of("name", 1, 0.0, look_up)
    answered.set()
    ended = threading.Event()
    for _ in range(1_000):
        try:
            addresses_of("name", 1, 60.0, look_up)
        except OSError:
            ended.wait(0.01)
        else:
            break
    else:
        pytest.fail("the places do not come back")


def test_a_subscription_that_never_comes_about_is_given_up() -> None:
    """After its time for the first contact, however often it was tried."""
    address = f"127.0.0.1:{held_port()}"  # nobody is there
    tries = [0]

    def lost(error: ClientUnreachableError | ClientRefusedError) -> None:
        tries[0] += 1
        if tries[0] > 1_000:
            raise AssertionError("it goes on for ever") from error

    retry = Retry(first_s=0.001, most_s=0.001, first_contact_s=0.05)
    with RelayClient(address) as client, pytest.raises(ClientUnreachableError):
        list(subscribe_blocks(client, retry=retry, lost=lost))


def test_the_stall_limit_doubles_and_comes_back() -> None:
    """Sent bytes extend it only after a stall, and it does not apply to a stream's frames."""
    now = [0.0]
    patience = Patience(30, "relay", lambda: now[0], stall=StallLimit(5, lambda: now[0]))
    limits = []
    for _ in range(3):
        patience.begin("the answer")
        limits.append(patience.waits(100 * BYTES_PER_S))
        assert f"waited {limits[-1]:g} s" in patience.late().what
    now[0] += 61
    assert (limits, patience.waits()) == ([5, 110, 120], 5)
    patience.begin("a frame", 30)
    assert patience.waits() == 30


def test_a_fast_beginning_buys_no_long_silence() -> None:
    """The timeout counts from the last bytes that came; those that went may be in a buffer."""
    waits = Waits(10.0)
    waits.wait(0.0, 100 * BYTES_PER_S)
    assert waits.patience.waits() == 110
    waits.patience.received(1000 * BYTES_PER_S)
    assert waits.patience.waits() == 10


def test_a_silent_stream_is_pinged_and_then_given_up() -> None:
    """Also with one relay, and in less than 20 s; any byte is an answer."""
    patience = Waits(30.0).patience
    patience.begin("a frame", 30)
    assert patience.quiet_s() == 7
    patience.pinged(7)
    assert (patience.quiet_s(), patience.waits()) == (0, 10)
    patience.received(1)
    assert patience.quiet_s() == 7


def test_earlier_outages_do_not_lengthen_the_wait_for_a_pong() -> None:
    stall = StallLimit(5.0, lambda: 0.0)
    stall.exceeded(10.0)
    patience = Patience(30, "relay", lambda: 0.0, stall=stall)
    patience.begin("a frame", 30.0)
    patience.pinged(patience.quiet_s())

    assert (stall.seconds(), patience.waits()) == (20, 10)
