"""The frame of a rate limit proof; the vectors have its malformed forms."""

import pytest

from luxrelay.channel.proof_frame import MARKER, OVERHEAD_BYTES_MAX, attach_proof, detach_proof
from luxrelay.channel.wire import SdsMessage
from luxrelay.errors import MessagingError


def test_a_decoder_that_does_not_know_the_frame_reads_the_message() -> None:
    """Earlier releases pass the whole blob to this decoder; without a proof nothing changes."""
    message = SdsMessage(sender_id="a", message_id="1", channel_id="c", content=b"hello")
    assert SdsMessage.decode(attach_proof(message.encode(), bytes(300))) == message
    assert attach_proof(message.encode(), b"") == message.encode()


def test_a_payload_that_looks_like_a_frame_arrives_unchanged() -> None:
    """A transport may be given any bytes."""
    assert detach_proof(attach_proof(MARKER + b"\x01ab", b"")) == (MARKER + b"\x01ab", b"")


def test_a_proof_has_a_limit() -> None:
    """The longest takes what channels leave free for it."""
    assert len(attach_proof(b"x", bytes(4096))) == 1 + OVERHEAD_BYTES_MAX
    with pytest.raises(MessagingError, match="4097 bytes"):
        attach_proof(b"x", bytes(4097))
