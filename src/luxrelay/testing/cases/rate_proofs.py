"""Vectors of the frame that carries a channel's rate limit proof in a blob."""

from collections.abc import Iterator

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.channel.proof_frame import MARKER, detach_proof
from luxrelay.testing.cases.case import Case, Json


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    valid = [
        _case(name, MARKER + length + proof + payload, payload, proof)
        for name, length, proof, payload in (
            ("a short proof", b"\x05", b"proof", b"payload"),
            ("a length of two bytes", b"\x80\x01", bytes(range(128)), b"x"),
            ("the longest proof", b"\x80\x20", bytes(4096), b"x"),
            ("a payload that begins with the marker", b"\x00", b"", MARKER + b"\x01ab"),
        )
    ]
    yield "valid-frames", valid
    unframed = (
        ("no marker", b"payload"),
        ("another version", MARKER.replace(b"v1", b"v2") + b"\x01ab"),
        ("no length", MARKER),
        ("a length that is cut", MARKER + b"\x80"),
        ("a padded length", MARKER + b"\x81\x00ab"),
        ("a proof that is cut", MARKER + b"\x05ab"),
        ("no payload", MARKER + b"\x02ab"),
        ("a proof of 4,097 bytes", MARKER + b"\x81\x20" + bytes(4098)),
    )
    yield "reject-frames", [_case(name, blob, blob, b"") for name, blob in unframed]


def _case(name: str, blob: bytes, payload: bytes, proof: bytes) -> Case:
    return Case(name, {"blob": to_hex(blob)}, _fields(blob, payload, proof))


def _fields(blob: bytes, payload: bytes, proof: bytes) -> Json:
    if payload == blob:
        return {"wellFormed": False}
    return {"wellFormed": True, "payload": to_hex(payload), "proof": to_hex(proof)}


def answer(given: Json) -> Json:
    """Return the payload and the proof in a blob."""
    blob = from_hex(given["blob"])
    return _fields(blob, *detach_proof(blob))
