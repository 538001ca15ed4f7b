"""Makes zstd frames of many shapes and alters them at random, so that decoders can be compared.

As a program, with a seed and a number of frames, it prints a line for each: the frame, its size and
the SHA-256 of what Python makes of it, or a dash if Python refuses it.
"""

import hashlib
import sys
from collections.abc import Iterator
from compression import zstd
from contextlib import suppress
from random import Random

from luxrelay.bus.records.frame import expand

MAGIC = bytes.fromhex("28b52ffd")
RAW, REPEATED, COMPRESSED = range(3)
_OPTION = zstd.CompressionParameter


def some_content(rng: Random, size: int) -> bytes:
    """Return bytes that make an encoder choose among its kinds of blocks, trees and tables."""
    alphabet = rng.choice([bytes(range(rng.randint(2, 16))), rng.randbytes(rng.randint(1, 300))])
    weights = [rng.random() ** rng.choice([1, 8]) for _ in alphabet]
    words = [bytes(rng.choices(alphabet, weights, k=rng.randint(3, 40))) for _ in range(20)]
    makers = [
        lambda: b'{"order":%d,"ref":"%x"}' % (rng.randrange(10**6), rng.getrandbits(64)),
        lambda: bytes(rng.choices(alphabet, weights, k=rng.randint(1, 60))),
        lambda: rng.choice(words),
        lambda: b"-" + words[0],
        lambda: rng.randbytes(1) * rng.randint(1, size // 4),
    ]
    chosen = rng.sample(makers, rng.randint(1, 3))
    content = bytearray()
    while len(content) < size:
        content += rng.choice(chosen)()
    return bytes(content[:size])


def some_frame(rng: Random, content: bytes) -> bytes:
    """Return a well-formed frame, in up to four parts that each end a block."""
    options = {
        _OPTION.compression_level: rng.choice([-1, 1, 1, 3, 9, 16]),
        _OPTION.window_log: 20,
        _OPTION.checksum_flag: rng.random() < 0.1,
    }
    encoder = zstd.ZstdCompressor(options=options)
    encoder.set_pledged_input_size(len(content))
    frame, done = b"", 0
    for end in sorted(rng.sample(range(1, len(content)), rng.randrange(4))):
        frame += encoder.compress(content[done:end], encoder.FLUSH_BLOCK)
        done = end
    return frame + encoder.compress(content[done:], encoder.FLUSH_FRAME)


def block(kind: int, data: bytes, size: int | None = None, *, last: bool = False) -> bytes:
    return ((len(data) if size is None else size) << 3 | kind << 1 | last).to_bytes(
        3, "little"
    ) + data


def frame_of(blocks: bytes, size: int) -> bytes:
    return MAGIC + b"\xa0" + size.to_bytes(4, "little") + blocks


def _blocks_of(frame: bytes) -> list[tuple[int, bytes, int | None]]:
    blocks, at, head = [], 5 + (1 << (frame[4] >> 6)), 0
    while not head & 1:
        head = int.from_bytes(frame[at : at + 3], "little")
        kind, size = head >> 1 & 3, head >> 3
        data = frame[at + 3 :][: 1 if kind == REPEATED else size]
        blocks.append((kind, data, size if kind == REPEATED else None))
        at += 3 + len(data)
    return blocks


def altered(rng: Random, data: bytes) -> bytes:
    """Change some bytes, most often at either end, where the heads and the tables are."""
    changed = bytearray(data)
    for _ in range(rng.choice([1, 1, 1, 2, 4])):
        near = min(len(changed), rng.choice([6, 40, 150, len(changed)]))
        at = rng.choice([1, -1]) * rng.randrange(near or 1)
        found = changed[at:][:1] or b"\0"
        flipped = bytes([found[0] ^ 1 << rng.randrange(8)])
        choices = [*[flipped] * 6, rng.randbytes(1), b"", found + rng.randbytes(1)]
        changed[at : at + 1 or None] = rng.choice(choices)
    return bytes(changed)


def altered_frame(rng: Random, frame: bytes, size: int) -> tuple[bytes, int]:
    """Return an altered frame and its size; most state what libzstd makes of their blocks."""
    if rng.random() < 0.1:
        return altered(rng, frame), size
    blocks = _blocks_of(frame)
    index = rng.randrange(len(blocks))
    kind, data, repeats = blocks[index]
    match rng.randrange(20):
        case 0:
            blocks[index] = kind, data[: -rng.randint(1, 200)], repeats
        case 1:
            blocks.insert(rng.randint(0, len(blocks)), blocks[index])
        case 2:
            blocks.reverse()
        case _:
            blocks[index] = kind, altered(rng, data), repeats
    joined = b"".join(block(*x, last=at == len(blocks)) for at, x in enumerate(blocks, 1))
    with suppress(zstd.ZstdError):
        size = len(zstd.ZstdDecompressor().decompress(MAGIC + b"\0\x50" + joined, 2**20))
    return frame_of(joined, size), size


def frames(seed: int) -> Iterator[tuple[bytes, int]]:
    """Yield frames with their sizes, each well-formed one before some that were made from it."""
    rng = Random(seed)
    while True:
        size = rng.choices([40, 300, 2000, 12_000, 200_000], [10, 40, 40, 10, 1])[0]
        content = some_content(rng, rng.randint(size, 2 * size))
        yield (frame := some_frame(rng, content)), len(content)
        for _ in range(20):
            yield altered_frame(rng, frame, len(content))


if __name__ == "__main__":
    for _, (frame, size) in zip(range(int(sys.argv[2])), frames(int(sys.argv[1])), strict=False):
        content = expand(frame, size)
        print(frame.hex(), size, "-" if content is None else hashlib.sha256(content).hexdigest())
