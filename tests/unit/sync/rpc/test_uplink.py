"""Who gets a blob now and who is put off, on an uplink of a known rate."""

import pytest

from luxrelay.sync.rpc import uplink as bounds
from luxrelay.sync.rpc.uplink import (
    GIVEN_MAX,
    HANDED_MAX,
    HEAD_START_S,
    INVITED_AT_ONCE,
    LARGE_BYTES,
    LATER_MAX_S,
    LATER_MIN_S,
    NARROW_S,
    PUT_OFF_MAX,
    PUT_OFF_S,
    BlobUplink,
)

BLOB = b"b" * 32
OTHER = b"o" * 32
SIZE = 100_000


class Clock:
    """Seconds that a test sets."""

    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        """Return them."""
        return self.now


def narrow(clock: Clock, rate: int = 50_000) -> BlobUplink:
    """Return an uplink whose rate was measured, and that stands in a queue."""
    uplink = BlobUplink(clock)
    assert uplink.begin(b"first" * 6 + b"xx", "somebody", 8 * rate) == 0
    for _ in range(8):
        clock.now += 1
        uplink.sent(rate, narrow=True)
    uplink.ended(b"first" * 6 + b"xx", 0, most=True)
    return uplink


def test_a_blob_goes_to_one_while_the_uplink_is_full() -> None:
    """Another blob is given at once, the same one only when what is under way has gone."""
    clock = Clock()
    uplink = narrow(clock)
    assert uplink.begin(BLOB, "a", SIZE) == 0
    assert uplink.begin(OTHER, "b", SIZE) == 0

    wait_s = uplink.begin(BLOB, "b", SIZE)

    assert wait_s == pytest.approx(2 * SIZE / 50_000)
    uplink.sent(SIZE, narrow=True)
    clock.now += 1
    assert uplink.begin(BLOB, "b", SIZE) == LATER_MIN_S
    assert uplink.put_off == 1
    uplink.sent(SIZE - 5_000, narrow=True)
    assert uplink.begin(BLOB, "b", SIZE) == 0


def test_nobody_is_put_off_on_a_wide_uplink() -> None:
    """What never stood in a queue, or not of late, goes to whoever asks; so does what must."""
    clock = Clock()
    wide = BlobUplink(clock)
    assert [wide.begin(BLOB, name, SIZE) for name in "abcd"] == [0] * 4
    uplink = narrow(clock)
    uplink.begin(BLOB, "a", SIZE)
    assert uplink.begin(BLOB, "b", SIZE, must=True) == 0
    clock.now += NARROW_S
    assert uplink.begin(BLOB, "c", SIZE) == 0


def test_one_who_takes_little_holds_nobody_up_for_ever() -> None:
    """Somebody takes a blob and reads nothing; others wait `PUT_OFF_S` and no longer."""
    clock = Clock()
    uplink = narrow(clock)
    uplink.begin(BLOB, "slow", 40 * SIZE)
    waited = 0.0
    while wait_s := uplink.begin(BLOB, "honest", SIZE):
        assert wait_s <= LATER_MAX_S
        assert waited <= PUT_OFF_S
        clock.now += wait_s
        waited += wait_s
        uplink.sent(1, narrow=True)
    assert waited == pytest.approx(PUT_OFF_S)


def test_who_waits_is_told_that_there_is_room_each_in_turn() -> None:
    """A few at once, of each one blob, the longest waiting first; not while it is full."""
    clock = Clock()
    uplink = narrow(clock)
    uplink.begin(BLOB, "a", SIZE)
    uplink.begin(OTHER, "a", SIZE)
    for name in "bcdefg":
        uplink.begin(BLOB, name, SIZE)
        uplink.begin(OTHER, name, SIZE)
    assert uplink.next_askers() == []
    uplink.sent(2 * SIZE, narrow=True)
    uplink.ended(BLOB, 0, most=True)
    uplink.ended(OTHER, 0, most=True)

    assert uplink.next_askers() == [(BLOB, name) for name in "bcde"[:INVITED_AT_ONCE]]
    assert uplink.next_askers() == [(OTHER, "b"), (OTHER, "c"), (OTHER, "d"), (OTHER, "e")]
    assert [name for _, name in uplink.next_askers()][:2] == ["f", "g"]
    clock.now += 2 * PUT_OFF_S
    assert uplink.next_askers() == []


def test_what_the_system_took_at_once_counts_as_long_as_it_needs() -> None:
    """As gRPC does not say when bytes left, they are counted by the rate of the others."""
    clock = Clock()
    uplink = narrow(clock)
    uplink.begin(BLOB, "10.0.0.1", SIZE, measured=False)
    uplink.handed(BLOB, SIZE, most=True)
    assert uplink.begin(BLOB, "b", SIZE) == pytest.approx(2.0)
    clock.now += 2.1
    assert uplink.begin(BLOB, "b", SIZE) == 0
    for _ in range(3 * HANDED_MAX):
        assert uplink.begin(BLOB, "10.0.0.1", SIZE, must=True, measured=False) == 0
        uplink.handed(BLOB, SIZE, most=True)
    assert len(uplink._handed) == HANDED_MAX
    clock.now += LATER_MAX_S
    uplink.sent(SIZE, narrow=True)
    assert uplink.begin(BLOB, "c", SIZE) == 0
    assert not uplink._handed
    unmeasured = BlobUplink(clock)
    unmeasured.begin(BLOB, "10.0.0.1", SIZE, measured=False)
    unmeasured.handed(BLOB, SIZE, most=True)
    assert unmeasured.begin(BLOB, "b", SIZE) == 0


def test_who_asks_for_a_byte_has_not_the_blob() -> None:
    """What nobody was given whole goes to the next one that asks."""
    clock = Clock()
    uplink = narrow(clock)
    uplink.begin(OTHER, "a", SIZE)
    uplink.begin(BLOB, "stranger", 1)
    uplink.sent(1, narrow=True)
    uplink.ended(BLOB, 0, most=False)
    assert uplink.begin(BLOB, "honest", SIZE) == 0
    uplink.ended(BLOB, SIZE, most=True)  # it left before the end
    assert uplink.begin(BLOB, "next", SIZE) == 0


def test_who_waited_his_time_is_served_though_the_uplink_is_full() -> None:
    """Also when there was room in between and he was only told."""
    clock = Clock()
    uplink = narrow(clock)
    uplink.begin(BLOB, "a", 100 * SIZE)
    assert uplink.begin(BLOB, "b", SIZE) > 0
    clock.now += PUT_OFF_S + 1
    uplink.sent(100 * SIZE, narrow=True)
    uplink.ended(BLOB, 0, most=True)
    assert uplink.next_askers() == [(BLOB, "b")]
    uplink.begin(OTHER, "a", 100 * SIZE)
    uplink.sent(1, narrow=True)
    assert uplink.begin(BLOB, "c", SIZE) > 0
    assert uplink.begin(BLOB, "b", SIZE) == 0


def test_memory_is_bounded(monkeypatch: pytest.MonkeyPatch) -> None:
    """The oldest that was given, and the oldest that was put off, is forgotten."""
    assert (GIVEN_MAX, PUT_OFF_MAX) == (1_024, 4_096)
    monkeypatch.setattr(bounds, "GIVEN_MAX", 2)
    monkeypatch.setattr(bounds, "PUT_OFF_MAX", 2)
    clock = Clock()
    uplink = narrow(clock)
    blobs = [bytes([number]) * 32 for number in range(3)]
    uplink.begin(OTHER, "a", SIZE)
    for each in blobs:
        uplink.begin(each, "a", 1)
        uplink.ended(each, 0, most=True)
    assert uplink.begin(blobs[0], "b", 1) == 0  # it is not known any more that it was given
    uplink.ended(blobs[0], 1, most=True)
    for name in "cdef":
        assert uplink.begin(blobs[2], name, SIZE) > 0
    uplink.ended(OTHER, SIZE, most=True)
    assert uplink.next_askers() == [(blobs[2], "e"), (blobs[2], "f")]


def test_a_fetched_blob_goes_to_several_at_once() -> None:
    """To as many as 3.5 s carry, and none of these copies gives way."""
    uplink = narrow(Clock(), rate=200_000)
    uplink.fetched(BLOB)

    served = [not uplink.begin(BLOB, name, SIZE) for name in "abcdefghi"]

    assert served == [True] * 8 + [False]
    assert not uplink.may_end_early(BLOB)
    assert not uplink.has_first_copies(OTHER)


def test_only_what_began_on_an_unknown_uplink_may_end_early() -> None:
    """Who was let in on a narrow one, maybe after his time of waiting, gets all of it."""
    clock = Clock()
    assert BlobUplink(clock).may_end_early(BLOB)
    assert not narrow(clock).may_end_early(BLOB)
    wide = BlobUplink(clock)
    wide.fetched(BLOB)
    assert not wide.may_end_early(BLOB)


def test_once_every_first_copy_is_out_an_own_blob_goes_to_several() -> None:
    """One copy at a time leaves the uplink half idle while the last blobs go round."""
    uplink = narrow(Clock(), rate=200_000)
    uplink.begin(BLOB, "a", SIZE)
    uplink.ended(BLOB, 0, most=True)
    new = bytes([9]) * 32
    uplink.begin(new, "a", 2 * SIZE)
    assert uplink.begin(BLOB, "b", SIZE) > 0

    uplink.sent(2 * SIZE, narrow=True)
    uplink.ended(new, 0, most=True)

    assert [uplink.begin(BLOB, name, SIZE) for name in "bcd"] == [0, 0, 0]


def test_the_first_copy_of_a_large_blob_has_a_head_start() -> None:
    """Who is far is put off once, before anything is known of the uplink."""
    uplink = BlobUplink(Clock())
    assert uplink.begin(BLOB, "a", LARGE_BYTES, far=True) == 0

    assert [uplink.begin(BLOB, "b", LARGE_BYTES, far=True) for _ in range(2)] == [HEAD_START_S, 0]
    assert uplink.begin(BLOB, "near", LARGE_BYTES) == 0
    assert uplink.begin(BLOB, "a part", LARGE_BYTES - 1, far=True) == 0
    uplink.fetched(OTHER)
    assert [uplink.begin(OTHER, name, LARGE_BYTES, far=True) for name in "ab"] == [0, 0]


def test_a_first_copy_to_one_slow_peer_does_not_hold_up_further_copies_of_other_blobs() -> None:
    """The queue may be that peer's own. A blob that nobody has yet still goes to one."""
    uplink = narrow(Clock())
    assert uplink.begin(BLOB, "a", SIZE) == 0
    uplink.sent(SIZE, narrow=True)
    uplink.ended(BLOB, 0, most=True)
    assert uplink.begin(OTHER, "slow", SIZE) == 0

    assert uplink.begin(BLOB, "b", SIZE) > 0
    assert uplink.begin(BLOB, "b", SIZE, few=True) == 0
    assert uplink.begin(OTHER, "c", SIZE, few=True) > 0
