"""Vectors of packs, which carry many records in one message."""

from collections.abc import Iterator, Sequence
from itertools import accumulate

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.records.pack import (
    PACK_MARKERS,
    RECORDS_MAX,
    decode_attributes,
    encode_attributes,
    pack,
    rows_of,
)
from luxrelay.testing.cases.case import Case, Json

_TYPE = b"\x01\x04type\x00\x04json"


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    plain = (
        ("one record", [b"a"]),
        ("three records", [b"a", b"bc", b"def"]),
        ("empty records", [b"", b"a", b""]),
        ("records that begin with the markers", [MARKER + bytes(11), _blob([b"inner"])]),
    )
    cases = [
        _case(name, _blob(cells), cells, written=to_hex(_blob(cells))) for name, cells in plain
    ]
    labelled = _blob([b"{}", b"x", _TYPE, b""], columns=2)
    pairs = [[["type", "json"]], []]
    cases += [
        _case("attributes", labelled, [b"{}", b"x"], attributes=pairs, written=to_hex(labelled)),
        _case(
            "attributes that are cut", _blob([b"x", _TYPE[:-1]], columns=2), [b"x"], attributes=[[]]
        ),
        _case(
            "bytes after attributes",
            _blob([b"x", _TYPE + b"?"], columns=2),
            [b"x"],
            attributes=pairs[:1],
        ),
        _case("a dead letter that was put back", _blob([b"x"], flags=3), [b"x"]),
        _case("the most records", _blob([b""] * RECORDS_MAX), [b""] * RECORDS_MAX),
    ]
    yield "valid-packs", cases
    whole = _blob([b"a", b"bc"])
    malformed = (
        ("no envelope", whole[whole.index(PACK_MARKERS[0]) :]),
        ("no flag", _blob([b"a"], flags=0)),
        ("another version", whole.replace(b"pack.1", b"pack.3")),
        ("a count that is cut", whole[: whole.index(PACK_MARKERS[0]) + len(PACK_MARKERS[0]) + 1]),
        ("no records", _blob([])),
        ("too many records", _blob([b""] * (RECORDS_MAX + 1))),
        ("three columns", _blob([b"a", b"", b""], columns=3)),
        ("ends that are cut", whole[:-5]),
        ("data that is cut", whole[:-1]),
        ("bytes after the data", whole + b"?"),
        ("an end that goes back", _blob([b"a", b"b", b"c"], ends=[2, 1, 3])),
        ("an end beyond the data", _blob([b"a", b"b"], ends=[2**32 - 1, 2])),
    )
    rejected = [Case(x, {"blob": to_hex(blob)}, {"wellFormed": False}) for x, blob in malformed]
    yield "reject-packs", rejected


def _blob(
    cells: Sequence[bytes], *, columns: int = 1, flags: int = 2, ends: Sequence[int] = ()
) -> bytes:
    """Return a pack without checking it."""
    counts = (len(cells) // columns).to_bytes(2) + bytes([columns])
    table = b"".join(end.to_bytes(4) for end in ends or accumulate(map(len, cells)))
    return MARKER + bytes([flags]) + bytes(10) + PACK_MARKERS[0] + counts + table + b"".join(cells)


def _case(name: str, blob: bytes, cells: Sequence[bytes], **more: object) -> Case:
    expected = {"wellFormed": True, "payloads": list(map(to_hex, cells)), **more}
    return Case(name, {"blob": to_hex(blob)}, expected)


def answer(given: Json) -> Json:
    """Return the records in a blob, and the blob that a sender makes of them."""
    if (rows := rows_of(from_hex(given["blob"]))) is None:
        return {"wellFormed": False}
    records = [(payload, decode_attributes(attributes)) for payload, attributes in rows]
    return {
        "wellFormed": True,
        "payloads": [to_hex(payload) for payload, _ in records],
        "attributes": [[list(pair) for pair in each.items()] for _, each in records],
        "written": to_hex(pack([(x, encode_attributes(each)) for x, each in records])),
    }
