"""Large payloads in pieces, over links of a given rate."""

from random import Random

import pytest

from luxrelay.errors import FrameError
from luxrelay.node.cluster.link import pieces, wire
from luxrelay.node.cluster.link.pieces import PieceReceiver, PieceSender
from luxrelay.node.cluster.link.pushes import Payload

BLOB, SIDECAR = Random(1).randbytes(512_000), Random(2).randbytes(70_000)
COMMIT = [b"claims", b"topic", b"header", b"", b""]
BOTH = [Payload(3, BLOB), Payload(4, SIDECAR)]


class Link:
    def __init__(self, bytes_per_s):
        self.bytes_per_s, self.now, self.sizes = bytes_per_s, 0.0, []
        self.sender, self.receiver = PieceSender(), PieceReceiver()

    def send(self, payloads):
        """Return the blob and the sidecar that the peer has for the commit."""
        self.sender.begin(payloads, self.now)
        while (frame := self.sender.take(self.now)) is not None:
            self.sizes.append(len(frame))
            self.now += len(frame) / self.bytes_per_s
            self.sender.written(len(frame) / self.bytes_per_s)
            self.receiver.add(wire.decode(frame)[1])
        fields, self.unfinished = self.receiver.completed(COMMIT)
        return fields[3:]


def test_a_fast_link_carries_payloads_in_few_pieces_that_each_fit_a_noise_message():
    link = Link(1e8)
    assert link.send(BOTH) == [BLOB, SIDECAR]
    link.sizes.clear()
    assert link.send(BOTH[:1]) == [BLOB, b""]
    assert len(link.sizes) == 8
    assert max(link.sizes) + 3 <= pieces.COALESCED_BYTES


@pytest.mark.parametrize("bits_per_s", [2e5, 1e6])
def test_a_slow_link_wastes_little_on_pieces_and_is_used_again_once_it_is_fast(bits_per_s):
    link = Link(bits_per_s / 8)
    while link.now < 3600:
        assert link.send(BOTH) == [b"", b""]
        link.now += 1
    assert sum(link.sizes) < 0.004 * 3600 * link.bytes_per_s
    assert max(link.sizes) < 0.2 * link.bytes_per_s
    link.bytes_per_s, link.now = 1e8, link.now + pieces.PAUSE_MAX_S
    assert link.send(BOTH) == [BLOB, SIDECAR]
    link.bytes_per_s = 1e4
    link.send(BOTH)
    assert link.sender.paused_until == link.now + pieces.PAUSE_S


def test_a_payload_that_was_whole_before_the_sender_gave_up_is_kept():
    assert Link(3e5).send(BOTH[::-1]) == [b"", SIDECAR]


@pytest.mark.parametrize(
    ("bits_per_s", "payload"), [(1e6, BOTH[0]), (3e6, BOTH[0]), (2e5, BOTH[1])]
)
def test_all_that_was_sent_before_the_sender_gave_up_is_passed_on(bits_per_s, payload):
    link = Link(bits_per_s / 8)
    assert link.send([payload]) == [b"", b""]
    ((header, sidecar, size_bytes, prefix),) = link.unfinished
    assert (header, sidecar, size_bytes) == (b"header", payload is BOTH[1], len(payload.data))
    assert payload.data.startswith(prefix)
    assert len(prefix) >= sum(link.sizes) - 16 * len(link.sizes)


def _piece(field, data=b"x"):
    return [field.to_bytes(2) + len(data).to_bytes(4), data]


@pytest.mark.parametrize(
    ("sent", "commit"),
    [
        ([[b"short", b"x"]], COMMIT),
        ([_piece(3)[:1]], COMMIT),
        ([_piece(0)], [b"", *COMMIT[1:]]),
        ([_piece(2)], [*COMMIT[:2], b"", b"", b""]),
        ([_piece(7)], COMMIT),
        ([_piece(3)], [*COMMIT[:3], b"blob", b""]),
        ([_piece(3, b"")] * 4000, COMMIT),
        ([_piece(3, BLOB)] * 20, COMMIT),
    ],
)
def test_pieces_that_fit_no_payload_or_exceed_the_limit_are_refused(sent, commit):
    def receive():
        receiver = PieceReceiver()
        for each in sent:
            receiver.add(each)
        receiver.completed(commit)

    with pytest.raises(FrameError):
        receive()


def test_one_attempt_is_enough_to_leave_a_slow_link_alone():
    link = Link(1e6 / 8)
    link.send(BOTH)
    assert link.sender.paused_until > link.now + 30
