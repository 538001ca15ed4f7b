"""Check a file of `luxrelay archive prove` without LuxRelay: hashlib and PyNaCl are enough.

Usage: ``python verify_proof.py FILE ROOT``, with the day's root from a source that you trust.
It knows Ed25519 signatures that are not bound, and SHA3 commitments; it refuses the others.
"""

import hashlib
import io
import json
import struct
import sys
from pathlib import Path

from nacl.exceptions import BadSignatureError
from nacl.signing import VerifyKey


def sha3(*parts: bytes) -> bytes:
    """Return SHA3-256 of the parts."""
    return hashlib.sha3_256(b"".join(parts)).digest()


def unhex(text: str) -> bytes:
    """Return the bytes of hex digits."""
    return bytes.fromhex(text.removeprefix("0x"))


def require(holds: bool, claim: str) -> None:
    """End with 1 unless a claim holds."""
    if not holds:
        sys.exit(f"does not hold: {claim}")


def top(leaf: bytes, index: int, count: int, path: list[bytes]) -> bytes:
    """Return the top of a tree of ``count`` leaves; its left side is the largest power of two."""
    require(0 <= index < count and bool(path) == (count > 1), "the shape of the path")
    if count == 1:
        return leaf
    left = 1 << (count - 1).bit_length() - 1
    require(len(path[-1]) == 32, "the length of a node")
    if index < left:
        return sha3(b"\1", top(leaf, index, left, path[:-1]), path[-1])
    return sha3(b"\1", path[-1], top(leaf, index - left, count - left, path[:-1]))


def record(excerpt: bytes, header: bytes, key: VerifyKey) -> bytes:
    """Return the payload of the one record in an excerpt, if the sender has signed it."""
    stream, payloads, branches = io.BytesIO(excerpt), [], b""
    require(stream.read(15) == b"\xfflux.excerpt.1\0", "the excerpt's version")
    count, signature = int.from_bytes(stream.read(2)), stream.read(64)
    for first in range(0, count, 64):
        shown, leaves = int.from_bytes(stream.read(8)), b""
        for at in range(min(64, count - first) if shown else 0):
            if not shown >> at & 1:
                leaves += stream.read(32)
                continue
            salt, attributes_len, payload_len = struct.unpack(">16sII", stream.read(24))
            attributes = attributes_len.to_bytes(4) + stream.read(attributes_len)
            payloads.append(stream.read(payload_len))
            leaves += hashlib.sha256(salt + attributes + payloads[-1]).digest()
        branches += hashlib.sha256(leaves).digest() if shown else stream.read(32)
    fields = header[2:38] + header[70:74] + count.to_bytes(2)
    signed = sha3(b"luxrelay/records/1", fields, hashlib.sha256(branches).digest())
    require(signs(key, signed, signature), "the signature of the records")
    require(len(payloads) == 1 and not stream.read(), "the shape of the excerpt")
    return payloads[0]


def signs(key: VerifyKey, signed: bytes, signature: bytes) -> bool:
    """Return whether a signature is valid."""
    try:
        key.verify(signed, signature)
    except BadSignatureError:
        return False
    return True


def main(file: str, root: str) -> None:
    """Follow the proof from the sender's key to the root."""
    proof = json.loads(Path(file).read_bytes())
    header, place = unhex(proof["header"]), proof["proof"]
    flags, namespace, seq, stamp_ms, commitment, length = struct.unpack(">xB20sQQ32sI", header[:74])
    signed, key, signature = sha3(header[:106]), header[108:141], header[143:207]
    plain = header[106:109] == b"\0\x21\1" and flags < 2 and proof["boundNetwork"] is None
    known = proof["format"] in {"luxrelay-proof/1", "luxrelay-proof/4"}
    require(known and plain, "a kind that this program knows")
    require(signs(VerifyKey(key[1:]), signed, signature), "the signature")
    if proof["format"] == "luxrelay-proof/4":
        blob = record(unhex(proof["excerpt"]), header, VerifyKey(key[1:]))
    else:
        blob = None if proof["blob"] is None else unhex(proof["blob"])
        require(blob is None or (sha3(blob), len(blob)) == (commitment, length), "the payload")
    if proof["topic"] is not None:
        parent = sha3(b"lux.topic.v1", proof["topic"].encode())[:20]
        require(namespace in {parent, sha3(b"lux.ns.derived.v1", parent, key)[:20]}, "the topic")
    require(place["day"] == stamp_ms // 86_400_000, "the day")
    leaf = sha3(b"\0", struct.pack(">Q", seq), sha3(signed, key))
    node = top(leaf, place["index"], place["count"], [unhex(each) for each in place["path"]])
    day = struct.pack(">20sIQ", namespace, place["day"], place["count"])
    found = sha3(b"\2lux.archive.day.v1", day, node)
    require(found == unhex(root) == unhex(place["root"]), "the root")
    print(f"holds: key {key.hex()} signed {blob!r} as number {seq} in {proof['topic']!r}")


if __name__ == "__main__":
    require(len(sys.argv) == 3, "usage: verify_proof.py FILE ROOT")
    main(*sys.argv[1:])
