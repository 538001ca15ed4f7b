"""Marks are compressed as one stream, which a peer cannot use to fill the receiver's memory."""

import json
import zlib

import pytest

from luxrelay.errors import FrameError
from luxrelay.node.cluster.link.marks import MARK_BYTES_MAX, _Deflate


def test_a_mark_that_repeats_the_last_but_for_its_times_is_short():
    sender, receiver = _Deflate(), _Deflate()
    for second in range(3):
        rows = {f"12D3KooW{peer**99}"[:52]: 1_800_000_000_000 + 1000 * second for peer in (3, 5, 7)}
        sent = sender.deflated(mark := json.dumps([rows] * 4).encode())
        assert receiver.inflated(sent) == mark
    assert len(sent) < len(mark) // 10


def test_no_more_than_the_largest_mark_is_inflated():
    assert len(_Deflate().inflated(_Deflate().deflated(bytes(10**7)))) == MARK_BYTES_MAX + 1


@pytest.mark.parametrize("data", [b"\xff" * 8, zlib.compress(b"{}", wbits=-13)])
def test_a_stream_that_is_damaged_or_ends_is_refused(data):
    with pytest.raises(FrameError):
        _Deflate().inflated(data)
