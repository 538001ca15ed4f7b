"""How a rate limit proof travels in a blob of the bus, whose headers have no field for it.

    blob := payload | MARKER ‖ proofLen varint ‖ proof ‖ payload

Marker and proof are two protobuf fields with a number that SDS does not use, so a participant that
does not know this frame still reads an unencrypted payload behind them.

Source: reliable-channel-api (rate limit manager); decision C3.
"""

from typing import Final

from luxrelay.base.parsing.wire import read_varint, varint
from luxrelay.errors import MessagingError

_TAG: Final = varint(2047 << 3 | 2)
_NAME: Final = b"lux.rateproof.v1"
MARKER: Final = _TAG + varint(len(_NAME)) + _NAME + _TAG
"""Long enough that no ciphertext begins with it by chance."""
PROOF_BYTES_MAX: Final = 4096
OVERHEAD_BYTES_MAX: Final = len(MARKER) + len(varint(PROOF_BYTES_MAX)) + PROOF_BYTES_MAX


def attach_proof(payload: bytes, proof: bytes) -> bytes:
    """Return the blob of a payload; raises `MessagingError` if the proof is too long."""
    if len(proof) > PROOF_BYTES_MAX:
        raise MessagingError(
            f"a rate limit proof of {len(proof)} bytes",
            where=f"at most {PROOF_BYTES_MAX} bytes",
            code="channel.refused",
        )
    if payload and (proof or payload.startswith(MARKER)):
        return MARKER + varint(len(proof)) + proof + payload
    return payload


def detach_proof(blob: bytes) -> tuple[bytes, bytes]:
    """Return payload and proof; a blob that is no well-formed frame is a payload without one."""
    if not blob.startswith(MARKER):
        return blob, b""
    try:
        length, start = read_varint(blob, len(MARKER))
    except IndexError:
        return blob, b""
    shortest = blob[len(MARKER) : start] == varint(min(length, PROOF_BYTES_MAX))
    if not shortest or start + length >= len(blob):
        return blob, b""
    return blob[start + length :], blob[start : start + length]
