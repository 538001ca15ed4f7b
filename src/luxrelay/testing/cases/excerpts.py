"""Vectors of a pack's second signature, and of excerpts."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus.crypto.schemes import SignatureScheme
from luxrelay.bus.header import MsgHeader, NamespaceId, sha3_commitment
from luxrelay.bus.keys import SigningKey
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.leaves import SEED_BYTES
from luxrelay.bus.records.pack import EXCERPT_MARKERS, encode_attributes, pack, record_id
from luxrelay.errors import ProofError
from luxrelay.testing.cases.case import Case, Json

_KEY_SEED: Final = bytes([SignatureScheme.ED25519, 1]) * 16
_SEED: Final = bytes(range(SEED_BYTES))
_NAMESPACE: Final = NamespaceId(bytes(range(20)))
_SEQ: Final = 7
_TIMESTAMP: Final = 1_800_000_000_000


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    few = [(b"a", b""), (b"", b""), (b"{}", encode_attributes({"type": "json"}))]
    many = [(b"%d" % index, b"") for index in range(130)]
    signed = (("one record", few[:1]), ("attributes", few), ("three branches", many))
    yield "valid-signatures", [signing(name, pack(rows)) for name, rows in signed]
    valid: tuple[tuple[str, list[Row], list[int]], ...] = (
        ("one of three", few, [2]),
        ("all but one", few, [0, 2]),
        ("all", few, [0, 1, 2]),
        ("none", few, []),
        ("the edges of branches", many, [63, 64, 129]),
        ("one branch of three", many, [70]),
    )
    yield "valid-excerpts", [_valid(*each) for each in valid]
    header, data = excerpt_of(pack(few), [0, 2])
    other = SigningKey.from_seed(SignatureScheme.ED25519, bytes([SignatureScheme.ED25519, 2]) * 16)
    count_at = len(EXCERPT_MARKERS[0])
    shown_at = count_at + 2 + len(header.signature)
    rejected = (
        ("another version", header, data.replace(b"excerpt.1", b"excerpt.3")),
        ("cut", header, data[:-1]),
        ("bytes after the end", header, data + b"?"),
        ("a changed payload", header, data[:-1] + b"]"),
        ("a changed attribute", header, data.replace(b"json", b"text")),
        ("no records", header, data[:count_at] + bytes(2) + data[count_at + 2 : shown_at]),
        ("a bit past the count", header, data[: shown_at + 7] + b"\x0d" + data[shown_at + 8 :]),
        ("another sequence", _key().sign_header(replace(header, seq=_SEQ + 1)), data),
        ("another time", _key().sign_header(replace(header, timestamp=_TIMESTAMP + 1)), data),
        ("another length", _key().sign_header(replace(header, blob_len=1000)), data),
        ("another sender", other.sign_header(header), data),
    )
    cases = [Case(name, given_of(of, excerpt), {"valid": False}) for name, of, excerpt in rejected]
    yield "reject-excerpts", cases


def _key() -> SigningKey:
    return SigningKey.from_seed(SignatureScheme.ED25519, _KEY_SEED)


def excerpt_of(unsigned_pack: bytes, indexes: Sequence[int]) -> tuple[MsgHeader, bytes]:
    """Sign a pack; return its header and an excerpt."""
    blob = sign_pack(
        unsigned_pack, _key(), namespace=_NAMESPACE, seq=_SEQ, timestamp=_TIMESTAMP, seed=_SEED
    )
    unsigned = MsgHeader(
        namespace_id=_NAMESPACE,
        seq=_SEQ,
        timestamp=_TIMESTAMP,
        blob_commitment=sha3_commitment(blob),
        blob_len=len(blob),
        policy_hash=bytes(range(32)),
    )
    header = _key().sign_header(unsigned)
    whole = Excerpt.of_pack(header, blob)
    return header, b"" if whole is None else whole.only(indexes).encode()


def given_of(header: MsgHeader, excerpt: bytes) -> Json:
    """Return the input of a case."""
    return {"header": to_hex(header.encode()), "excerpt": to_hex(excerpt)}


def _valid(name: str, rows: Sequence[Row], indexes: Sequence[int]) -> Case:
    payloads = [to_hex(rows[index][0]) for index in indexes]
    expected = {"valid": True, "count": len(rows), "indexes": indexes, "payloads": payloads}
    return Case(name, given_of(*excerpt_of(pack(rows), indexes)), expected)


def signing(name: str, unsigned: bytes) -> Case:
    """Return the case of a pack that gets its second signature."""
    given = {
        "pack": to_hex(unsigned),
        "keySeed": to_hex(_KEY_SEED),
        "namespaceId": to_hex(_NAMESPACE),
        "seq": _SEQ,
        "timestamp": _TIMESTAMP,
        "seed": to_hex(_SEED),
    }
    return Case(name, given, {})


def answer(given: Json) -> Json:
    """Return a pack with its second signature, or the records of an excerpt."""
    if "pack" in given:
        blob = sign_pack(
            from_hex(given["pack"]),
            SigningKey.from_seed(SignatureScheme.ED25519, from_hex(given["keySeed"])),
            namespace=from_hex(given["namespaceId"]),
            seq=given["seq"],
            timestamp=given["timestamp"],
            seed=from_hex(given["seed"]),
        )
        return {"blob": to_hex(blob)}
    header = MsgHeader.decode(from_hex(given["header"]))
    try:
        excerpt = Excerpt.decode(header, from_hex(given["excerpt"]))
    except ProofError:
        return {"valid": False}
    rows = excerpt.rows
    return {
        "valid": True,
        "count": excerpt.count,
        "indexes": list(rows),
        "ids": [to_hex(record_id(header.content_id, index)) for index in rows],
        "payloads": [to_hex(payload) for payload, _ in rows.values()],
        "attributes": [to_hex(attributes) for _, attributes in rows.values()],
    }
