"""Vectors of blobs with KZG commitments and proofs; writing them needs `luxrelay[kzg]`."""

from collections.abc import Iterator
from functools import cache

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus.crypto.kzg import POLYNOMIAL_PAYLOAD_BYTES, kzg_available, kzg_commit
from luxrelay.bus.crypto.kzg_blob import claimed, proves
from luxrelay.testing.cases.case import Case, Json


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    full, good = POLYNOMIAL_PAYLOAD_BYTES, {"valid": True}
    abc, two = _proofs(b"abc"), _proofs(b"k" * (full + 1))
    valid = [
        _case("three bytes", b"abc", abc, good),
        _case("a zero at the end", b"abc\0", abc, good),
        _case("two zeros at the end", b"abc\0\0", abc, good),
        _case("only zeros", b"\0", _proofs(b"\0"), good),
        _case("one full polynomial", b"k", _proofs(b"k" * full), good, full),
        _case("two polynomials", b"k", two, good, full + 1),
    ]
    yield "valid-blobs", valid
    malformed, wrong = {"wellFormed": False}, {"valid": False}
    refused = [
        _case("no proofs", b"abc", b"", malformed),
        _case("no payload", b"", abc, malformed),
        _case("cut by a byte", b"abc", abc[:-1], malformed),
        _case("a byte after", b"abc", abc + b"\0", malformed),
        _case("count 2", b"abc", b"\x02" + abc[1:], malformed),
        _case("one proof for two polynomials", b"k", abc, malformed, full + 1),
        _case("another payload", b"abd", abc, wrong),
        _case("another proof", b"abc", abc[:-48] + two[-48:], wrong),
        _case("a proof that is no point", b"abc", abc[:-48] + b"\xff" * 48, wrong),
        _case("proofs swapped", b"k", two[:-96] + two[-48:] + two[-96:-48], wrong, full + 1),
    ]
    yield "reject-blobs", refused


@cache
def _proofs(payload: bytes) -> bytes:
    return kzg_commit(payload).encode()


def _case(name: str, pattern: bytes, proofs: bytes, expect: Json, repeat: int = 1) -> Case:
    given = {"pattern": to_hex(pattern), "repeat": repeat, "proofs": to_hex(proofs)}
    return Case(name, given, expect)


def answer(given: Json) -> Json:
    """Return the header fields of a blob and, with the extra, whether its proofs are valid."""
    blob = from_hex(given["pattern"]) * given["repeat"] + from_hex(given["proofs"])
    if (found := claimed(blob)) is None:
        return {"wellFormed": False}
    commitment, size = found
    fields = {"wellFormed": True, "blobCommitment": to_hex(commitment), "blobLen": size}
    return fields | ({"valid": proves(commitment, blob)} if kzg_available() else {})
