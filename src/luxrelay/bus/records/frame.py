"""Expands a zstd frame only if it keeps to RFC 8878, so that all readers find the same. No I/O.

libzstd does not detect every malformed frame, and what it makes of one depends on its version, on
the processor and on the size of its buffers. A sender could sign such a frame, and show different
records to different readers. So libzstd expands the frame, and this module adds what it leaves out:

- *A block is at most 128 KiB, also when expanded.* libzstd checks that only when it streams.
- *A Huffman stream ends with its last literal.* libzstd's fast loop reads on into the next stream.
  So the literals are expanded once more, alone, and their codes must add up to the stream's bits.
- *The description of a table lies within its block*, and a Huffman code has at most 11 bits.

`clients/js/src/zstd/` has a whole decoder with the same rules, and a test compares the two.

Source: docs/reference/wire-formats.md.
"""

from collections.abc import Iterator
from compression import zstd
from itertools import pairwise
from typing import Final, NamedTuple
from zlib import adler32

from luxrelay.bus.records.entropy import (
    DESCRIPTION_BYTES_MAX,
    code_lengths,
    read_distribution,
    require,
    stream_bits,
)

_MAGIC: Final = bytes.fromhex("28b52ffd")
_SINGLE_SEGMENT: Final = 0x20
_BLOCK_BYTES_MAX: Final = 128 * 1024
_SPARE_BLOCKS: Final = 8
_BYTES_PER_BLOCK: Final = 1024
"""Each block takes time to check, so a frame has `_SPARE_BLOCKS` and one for this many bytes."""
_RAW, _REPEATED, _COMPRESSED = range(3)
"""Blocks, literals and the tables of sequences number their types alike."""
_LITERALS_FRAME: Final = _MAGIC + b"\x80\x38"
"""The start of a frame with a window of 128 KiB, whose size follows in four bytes."""
_SEQUENCE_SYMBOLS: Final = (6, 36), (4, 32), (2, 53)
"""Lists for each table of the sequences the shift of its mode and the number of its symbols."""
_SUM_BYTES: Final = 4096
"""The sum of this many code lengths is below Adler-32's modulus."""


class _Literals(NamedTuple):
    """The literals of a block that are coded with a Huffman tree."""

    section: bytes
    head_bytes: int
    """The section has a head, a tree unless it uses the last one, and the streams."""
    has_tree: bool
    is_split: bool
    """Whether it has four streams, and not one."""
    size: int


def expand(frame: bytes, size: int) -> bytes | None:
    """Return the content of exactly one well-formed frame of this size, or else None."""
    try:
        info = zstd.get_frame_info(frame)
        require(frame.startswith(_MAGIC) and frame[4] & _SINGLE_SEGMENT)
        require(info.decompressed_size == size and not info.dictionary_id)
        blocks_at = 5 + (1 << (frame[4] & 3) >> 1) + (1 << (frame[4] >> 6))
        decompressor = zstd.ZstdDecompressor()
        decompressor.decompress(frame[:blocks_at])  # given a whole frame, it might not stream
        content = decompressor.decompress(frame[blocks_at:], size + 1)
        require(decompressor.eof and not decompressor.unused_data and len(content) == size)
        found = map(_read_block, _compressed_blocks(frame, blocks_at, size))
        _check_literals([each for each in found if each])
    except zstd.ZstdError, ValueError, IndexError:
        return None
    return content


def _compressed_blocks(frame: bytes, at: int, size: int) -> Iterator[bytes]:
    for _ in range(_SPARE_BLOCKS + size // _BYTES_PER_BLOCK):
        head = int.from_bytes(frame[at : at + 3], "little")
        kind, block_bytes = head >> 1 & 3, head >> 3
        require(block_bytes <= min(size, _BLOCK_BYTES_MAX))
        at += 3
        if kind == _COMPRESSED:
            yield frame[at : at + block_bytes]
        if head & 1:
            return
        at += 1 if kind == _REPEATED else block_bytes
    raise ValueError("too many blocks")


def _read_block(block: bytes) -> _Literals | None:
    """Check the heads of a compressed block; return its literals if a Huffman tree codes them."""
    kind, form = block[0] & 3, block[0] >> 2 & 3
    if kind in {_RAW, _REPEATED}:
        head_bytes = (1, 2, 1, 3)[form]
        size = int.from_bytes(block[:head_bytes], "little") >> (4 if form & 1 else 3)
        _check_sequences(block[head_bytes + (size if kind == _RAW else 1) :])
        return None
    head_bytes = (3, 3, 4, 5)[form]
    sizes = int.from_bytes(block[:head_bytes], "little") >> 4
    stored_bytes, size = divmod(sizes, 1 << 4 * head_bytes - 2)
    require(size >= (6 if form else 1))
    end = head_bytes + stored_bytes
    _check_sequences(block[end:])
    return _Literals(block[:end], head_bytes, kind == _COMPRESSED, bool(form), size)


def _check_sequences(section: bytes) -> None:
    """Check what precedes the stream of sequences, whose end libzstd checks itself."""
    at = {0xFF: 3}.get(section[0], 1 + (section[0] >> 7))
    if section[:at] in {b"\0", b"\x80\0"}:
        require(len(section) == at)
        return
    modes = section[at]
    require(not modes & 3)
    at += 1
    if len(section) - at > len(_SEQUENCE_SYMBOLS) * DESCRIPTION_BYTES_MAX:
        return  # no table can reach the end
    for shift, symbols in _SEQUENCE_SYMBOLS:
        mode = modes >> shift & 3
        if mode == _COMPRESSED:
            at = read_distribution(section, at, symbols).end
        elif mode == _REPEATED:
            at += 1
    require(at < len(section))


def _check_literals(sections: list[_Literals]) -> None:
    if not sections:
        return
    literals = _expand_literals(sections)
    lengths = b""
    done = 0
    for section, head_bytes, has_tree, is_split, size in sections:
        streams_at = head_bytes
        if has_tree:
            lengths, streams_at = code_lengths(section, head_bytes)
        streams = _split(section[streams_at:]) if is_split else [section[streams_at:]]
        bits = literals[done : done + size].translate(lengths)
        share = -(-size // len(streams))
        for index, stream in enumerate(streams):
            require(_sum(bits[index * share : (index + 1) * share]) == stream_bits(stream))
        done += size


def _expand_literals(sections: list[_Literals]) -> bytes:
    """Return the literals, by expanding them as blocks that have no sequences."""
    parts = [_LITERALS_FRAME, sum(each.size for each in sections).to_bytes(4, "little")]
    for each in sections:
        head = len(each.section) + 1 << 3 | _COMPRESSED << 1 | (each is sections[-1])
        parts += head.to_bytes(3, "little"), each.section, b"\0"
    return zstd.ZstdDecompressor().decompress(b"".join(parts))


def _split(data: bytes) -> list[bytes]:
    """Return four streams, which follow the lengths of the first three."""
    starts = [6]
    for at in 0, 2, 4:
        starts.append(starts[-1] + int.from_bytes(data[at : at + 2], "little"))
    return [data[start:end] for start, end in pairwise((*starts, len(data)))]


def _sum(values: bytes) -> int:
    """Return the sum of code lengths; the low half of Adler-32 is one, and faster than `sum`."""
    starts = range(0, len(values), _SUM_BYTES)
    return sum(adler32(values[at : at + _SUM_BYTES], 0) & 0xFFFF for at in starts)
