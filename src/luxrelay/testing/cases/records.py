"""Vectors of packs and excerpts of format 2, and of keys.

The frames are made by hand, or were recorded, since each version of zstd compresses differently.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus.header import MsgHeader
from luxrelay.bus.records.body import HEAD_BYTES, encode_body
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.pack import EXCERPT_MARKERS, PACK_MARKERS, delay_of, rows_of
from luxrelay.bus.records.record import Record, records_of
from luxrelay.errors import ProofError
from luxrelay.testing.cases import excerpts
from luxrelay.testing.cases.attributes import unchecked_envelope
from luxrelay.testing.cases.case import Case, Json

_MAGIC: Final = bytes.fromhex("28b52ffd")
_SHIPMENTS: Final = [b'{"shipment": "S%d", "state": "loaded"}' % number for number in range(20)]
_RECORDED: Final = bytes.fromhex(
    "28b52ffd643e02950300e40300000025267b22736869706d656e74223a20225330222c20227374617465223a2022"
    "6c6f61646564227d31323334353637383931303132333435363738391600e013e039e061c023c073c0c3804780e7"
    "808749ea690129017901c9025202f2029205a404e405242b521d0948e1d21101391b0a05"
)
"""The table of `_SHIPMENTS`, with a checksum."""
_BLOCK_BYTES: Final = 128 * 1024
_KEY: Final = b"luxrelay.key"
_DELETED: Final = b"luxrelay.deleted"

type _Block = tuple[int, bytes]
"""The head of a block as a number, and its content."""


def files() -> Iterator[tuple[str, list[Case]]]:
    """Yield the files."""
    yield "valid-packs", list(_valid_packs())
    yield "valid-cells", list(_cells())
    yield "valid-keys", list(_keys())
    rejected = [Case(x, {"blob": to_hex(blob)}, {"packed": False}) for x, blob in _bad_packs()]
    yield "reject-packs", rejected
    few = _pack(
        _table(b"a", b"", b"{}", b"Rorder-17\0", b"D\0box-17", b""), 3, columns=2, delay_ms=5
    )
    many = _pack(_table(*(b"%d" % index for index in range(300))), 300)
    signed = (("one record", _pack(_table(b"a"), 1)), ("cells", few), ("three levels", many))
    yield "valid-signatures", [excerpts.signing(name, blob) for name, blob in signed]
    yield "valid-excerpts", list(_valid_excerpts(few, many))
    yield "reject-excerpts", list(_bad_excerpts(few))


def _table(*values: bytes) -> bytes:
    return b"".join([*(len(each).to_bytes(4) for each in values), *values])


def _frame(content: bytes, zeros: int = 0, *, start: bytes = b"\xa0", size: int = 0) -> bytes:
    """Return a frame of a raw block, and of blocks that repeat a zero; ``start`` is its header."""
    blocks = [(len(content) << 3, content)]
    blocks += ((min(x, _BLOCK_BYTES) << 3 | 2, b"\0") for x in range(zeros, 0, -_BLOCK_BYTES))
    return _of_blocks(blocks, size or len(content) + zeros, start)


def _of_blocks(blocks: Sequence[_Block], size: int, start: bytes = b"\xa0") -> bytes:
    marked = [*blocks[:-1], (blocks[-1][0] | 1, blocks[-1][1])]
    stated = size.to_bytes(4, "little")
    return _MAGIC + start + stated + b"".join(x.to_bytes(3, "little") + y for x, y in marked)


def _one_record(size: int, *blocks: _Block) -> bytes:
    """Return a pack of one record of a size, whose length and first byte precede the blocks."""
    frame = _of_blocks([(5 << 3, size.to_bytes(4) + b"a"), *blocks], 4 + size)
    return _pack(frame, 1, size=4 + size, padded_to=size // 16 + 1)


def _compressed_block(data: bytes) -> _Block:
    return len(data) << 3 | 4, data


def _match(size: int) -> _Block:
    """Return a block of one sequence, which repeats the last byte 65,539 times or more."""
    stream = (1 << 18 | size - 65_539).to_bytes(3, "little")
    return _compressed_block(bytes([0, 1, 0x54, 0, 2, 52]) + stream)


def _coded_zeros(second: str = "1" * 66, longest: int = 11) -> bytes:
    """Return a pack of 66 empty records, as four Huffman streams in which a zero is the bit 1."""
    weights = "".join(f"{weight:x}" for weight in range(longest, 0, -1)).ljust(12, "0")
    bits = "1" * 66, second, "1" * 66, "1" * 66
    streams = b"".join(int(f"1{each}", 2).to_bytes(9, "little") for each in bits)
    coded = bytes([127 + longest]) + bytes.fromhex(weights) + b"\x09\0" * 3 + streams
    head = (len(coded) << 14 | 264 << 4 | 6).to_bytes(3, "little")
    return _pack(_of_blocks([_compressed_block(head + coded + b"\0")], 264), 66, size=264)


def _body(stored: bytes, columns: int = 1, size: int = 0, padded_to: int = 0) -> bytes:
    """Return a body without checking it; with a ``size`` it stores a frame."""
    head = bytes([columns]) + (size or len(stored)).to_bytes(4)
    return head + (len(stored) if size else 0).to_bytes(4) + stored.ljust(padded_to, b"\0")


def _pack(stored: bytes, count: int, *, delay_ms: int = 0, **body: int) -> bytes:
    envelope = unchecked_envelope(delay_ms=delay_ms, flags=2)
    return envelope + PACK_MARKERS[1] + count.to_bytes(2) + _body(stored, **body)


def _zeros(count: int, padded_to: int) -> bytes:
    """Return a compressed pack of one record of a number of zeros."""
    return _pack(_frame(count.to_bytes(4), count), 1, size=4 + count, padded_to=padded_to)


def _valid_packs() -> Iterator[Case]:
    table, size = _table(b"a", b"", b"bc"), len(_table(*_SHIPMENTS))
    zero_id = _frame(table, start=b"\xa3" + bytes(4))
    for name, blob, payloads in (
        ("one record", _pack(_table(b"a"), 1), [b"a"]),
        ("three records", _pack(table, 3), [b"a", b"", b"bc"]),
        ("a delay", _pack(_table(b"a"), 1, delay_ms=60_000), [b"a"]),
        ("compressed", _pack(_RECORDED, 20, size=size, padded_to=256), _SHIPMENTS),
        ("any padding", _pack(_RECORDED, 20, size=size) + b"?", _SHIPMENTS),
        ("a dictionary id of 0", _pack(zero_id, 3, size=len(table)), [b"a", b"", b"bc"]),
        ("the largest expansion", _zeros(16 * 32 - 4, 32), [bytes(16 * 32 - 4)]),
        ("the longest Huffman code", _coded_zeros(), [b""] * 66),
        ("the most blocks", _one_record(1, *[(0, b"")] * 7), [b"a"]),
    ):
        yield Case(name, {"blob": to_hex(blob)}, {"payloads": list(map(to_hex, payloads))})


def _bad_packs() -> Iterator[tuple[str, bytes]]:
    table, size = _table(b"a", b"bc"), len(_table(*_SHIPMENTS))
    whole, frame = _pack(table, 2), _frame(table)
    yield "no flag", whole.replace(MARKER + b"\2", MARKER + b"\0")
    yield "a head that is cut", whole[: -len(table) - 1]
    yield "no records", _pack(b"", 0)
    yield "too many records", _pack(_frame(b"", 4 * 4097), 4097, size=4 * 4097, padded_to=1025)
    yield "three columns", _pack(_table(b"a", b"", b""), 1, columns=3)
    yield "fewer lengths than records", _pack(_table(b""), 2)
    yield "a table that is cut", whole[:-1]
    yield "padding without a frame", whole + b"\0"
    yield "lengths above the data", _pack(table[:-1], 2)
    yield "lengths below the data", _pack(table + b"?", 2)
    yield "lengths that overflow 32 bits", _pack(bytes.fromhex("ffffffff00000002") + b"a", 2)
    yield "too large an expansion", _zeros(16 * 32 - 3, 32)
    yield "above a mebibyte", _zeros(2**20 - 3, 2**16 + 1)
    yield "a frame beyond the blob", _pack(frame, 2, size=len(table))[:-1]
    skippable = bytes.fromhex("502a4d1800000000")
    for name, stored in (
        ("no frame", table),
        ("a frame that is cut", frame[:-1]),
        ("bytes after the frame", frame + b"\0"),
        ("a second frame", frame + _frame(b"")),
        ("a skippable frame behind", frame + skippable),
        ("a skippable frame in front", skippable + frame),
        ("a frame with a window", _frame(table, start=b"\x80\0")),
        ("a dictionary", _frame(table, start=b"\xa1\1")),
        ("a frame that states more", _frame(table + b"?")),
        ("a frame that has more than it states", _frame(table, 1, size=len(table))),
        ("a frame that has less than it states", _frame(table[:-1], size=len(table))),
        ("a block of a reserved type", frame[:9] + bytes([frame[9] | 6]) + frame[10:]),
    ):
        yield name, _pack(stored, 2, size=len(table))
    yield "a wrong checksum", _pack(_RECORDED[:-1] + b"?", 20, size=size)
    yield "too many blocks", _one_record(1, *[(0, b"")] * 8)
    yield "an empty compressed block", _one_record(1, _compressed_block(b""))
    too_large = _BLOCK_BYTES + 1
    yield "a block above 128 KiB", _one_record(1 + too_large, (too_large << 3 | 2, b"a"))
    yield "a block that expands above 128 KiB", _one_record(1 + too_large, _match(too_large))
    yield "a Huffman stream that ends early", _coded_zeros("1" * 65)
    yield "a Huffman stream with a bit left over", _coded_zeros("1" * 67)
    yield "a Huffman code of 12 bits", _coded_zeros(longest=12)


def _cells() -> Iterator[Case]:
    most = b"".join(b"\0a%d\0" % number for number in range(63))
    room = 16 * 1024 - len(unchecked_envelope((_KEY, b"k"), (b"a", b"")))
    valid: tuple[tuple[str, bytes, Json], ...] = (
        ("an id", b"Rorder-17\0", {"id": "order-17"}),
        ("a key", b"R\0box-17", {"key": "box-17"}),
        ("a deletion with a payload", b"D\0box-17", {"key": "box-17", "deleted": True}),
        ("all", "R\ufeffü\0é\0a\0\0b\0😀".encode(), {"attributes": [["a", ""], ["b", "😀"]]}),
        ("a name of JavaScript", b"R\0\0__proto__\0x", {"attributes": [["__proto__", "x"]]}),
        ("the longest id and key", b"R" + b"i" * 255 + b"\0" + b"k" * 1024, {"id": "i" * 255}),
        ("the most attributes with a key", b"R\0k" + most, {"key": "k"}),
        ("the largest", b"R\0k\0a\0" + b"v" * room, {"key": "k"}),
        ("of format 1", b"\1\x0c" + _KEY + b"\0\1k", {"key": "k", "attributes": []}),
    )
    malformed = (
        ("an unknown kind", b"E17\0k"),
        ("one part", b"R17"),
        ("a name without a value", b"R17\0k\0a"),
        ("not UTF-8", b"R17\0\xff"),
        ("a deletion without a key", b"D17\0"),
        ("an empty name", b"R17\0k\0\0v"),
        ("a name with a space", b"R17\0k\0a b\0v"),
        ("a repeated name", b"R17\0k\0a\0v\0a\0v"),
        ("a reserved name", b"R17\0\0" + _KEY + b"\0k"),
        ("too long an id", b"R" + "é".encode() * 128 + b"\0k"),
        ("too long a key", b"R17\0" + b"k" * 1025),
        ("too many attributes with a deletion", b"D\0k" + most),
        ("too large", b"R\0k\0a\0" + b"v" * (room + 1)),
    )
    nothing: Json = {"attributes": [], "id": None, "key": None, "deleted": False}
    for name, cell, fields in (*valid, *((*each, nothing) for each in malformed)):
        yield _of_one_record(name, _pack(_table(b"x", cell), 1, columns=2), fields)


def _keys() -> Iterator[Case]:
    none: Json = {"key": None, "deleted": False}
    for name, attributes, fields in (
        ("a key", [(_KEY, b"box-17")], {"key": "box-17", "deleted": False}),
        ("a deletion", [(_KEY, b"box-17"), (_DELETED, b"")], {"key": "box-17", "deleted": True}),
        ("a deletion with a value", [(_DELETED, b"no"), (_KEY, b"box-17")], {"deleted": True}),
        ("the longest key", [(_KEY, b"k" * 1024)], {"key": "k" * 1024}),
        ("too long a key", [(_KEY, b"k" * 1025), (_DELETED, b"")], none),
        ("an empty key", [(_KEY, b"")], none),
        ("a deletion without a key", [(_DELETED, b"")], none),
    ):
        blob = unchecked_envelope((b"a", b"1"), *attributes) + b"x"
        yield _of_one_record(name, blob, {"attributes": [["a", "1"]], **fields})


def _of_one_record(name: str, blob: bytes, fields: Json) -> Case:
    """Return a case; `_shown` has its lists for all records."""
    lists = {"attributes": "attributes", "id": "ids", "key": "keys", "deleted": "deleted"}
    expected = {lists[field]: [value] for field, value in fields.items()}
    return Case(name, {"blob": to_hex(blob)}, {"payloads": [to_hex(b"x")], **expected})


def _valid_excerpts(few: bytes, many: bytes) -> Iterator[Case]:
    shown: tuple[tuple[str, bytes, Sequence[int]], ...] = (
        ("a pack of one", _pack(_table(b"a"), 1), [0]),
        ("one of three", few, [1]),
        ("all but one", few, [0, 2]),
        ("all", few, [0, 1, 2]),
        ("none", few, []),
        ("the last of many", many, [299]),
        ("the edges of subtrees", many, [*range(15, 33), *range(256, 300)]),
        ("all but one of many", many, [x for x in range(300) if x != 17]),
    )
    for name, blob, indexes in shown:
        given = excerpts.given_of(*excerpts.excerpt_of(blob, indexes))
        yield Case(name, given, {"valid": True, "indexes": list(indexes)})
    yield Case("compressed", _compressed(many), {"valid": True, "payloads": [to_hex(b"7")]})


def _compressed(many: bytes, padding: bytes = b"") -> Json:
    header, data = excerpts.excerpt_of(many, [7])
    body = encode_body(([b"7"], None), compress=False, pad=False)
    table = body[HEAD_BYTES:]
    changed = data.removesuffix(body) + _body(_frame(table), size=len(table)) + padding
    return excerpts.given_of(header, changed)


def _bad_excerpts(few: bytes) -> Iterator[Case]:
    header, data = excerpts.excerpt_of(few, [0, 2])
    count_at = len(EXCERPT_MARKERS[1])
    runs_at = count_at + 10 + len(header.signature)

    def changed(at: int, digits: str) -> bytes:
        return data[:at] + bytes.fromhex(digits) + data[at + len(digits) // 2 :]

    for name, excerpt in (
        ("cut", data[:-1]),
        ("bytes after the end", data + b"?"),
        ("a changed payload", data.replace(b"{}", b"[]")),
        ("a changed id", data.replace(b"order-17", b"order-18")),
        ("another count", changed(count_at, "0004")),
        ("another delay", changed(count_at + 9, "06")),
        ("runs that touch", changed(runs_at + 6, "00010002")),
        ("an empty run", changed(runs_at + 6, "00020002")),
        ("runs out of order", changed(runs_at + 2, "0002000300000001")),
        ("a run past the count", changed(runs_at + 6, "00030004")),
        ("a changed seed", changed(runs_at + 10, "00000000")),
    ):
        yield Case(name, excerpts.given_of(header, excerpt), {"valid": False})
    padded = _compressed(_pack(_table(*[b"7"] * 8), 8), b"\0")
    yield Case("padding", padded, {"valid": False})


def answer(given: Json) -> Json:
    """Return the records of a blob or an excerpt, or a pack with its second signature."""
    if "pack" in given:
        return excerpts.answer(given)
    if "blob" in given:
        blob = from_hex(given["blob"])
        if rows_of(blob) is None and PACK_MARKERS[1] in blob:
            return {"packed": False}
        return {"packed": bool(rows_of(blob)), **_shown(records_of(blob), delay_of(blob))}
    try:
        excerpt = Excerpt.decode(
            MsgHeader.decode(from_hex(given["header"])), from_hex(given["excerpt"])
        )
    except ProofError:
        return {"valid": False}
    shown = _shown(records_of(excerpt), excerpt.delay_ms)
    return {"valid": True, "count": excerpt.count, "indexes": list(excerpt.rows), **shown}


def _shown(records: Sequence[Record], delay_ms: int) -> Json:
    return {
        "delayMs": delay_ms,
        "payloads": [to_hex(each.payload) for each in records],
        "attributes": [list(map(list, each.attributes.items())) for each in records],
        "ids": [each.id for each in records],
        "keys": [each.key for each in records],
        "deleted": [each.deleted for each in records],
    }
