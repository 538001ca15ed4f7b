"""Python expands every well-formed frame. The TypeScript client's tests compare the decoders."""

from compression import zstd
from random import Random

import pytest
from altered_frames import COMPRESSED, RAW, REPEATED, block, frame_of, some_content, some_frame

from luxrelay.bus.records.body import EXPANDED_BYTES_MAX
from luxrelay.bus.records.frame import expand

BLOCK_BYTES = 128 * 1024
OPTION = zstd.CompressionParameter


def test_frames_of_any_level_and_content_are_expanded():
    rng = Random(1)
    for _ in range(300):
        content = some_content(rng, rng.choice([50, 400, 3000, 20_000]))

        assert expand(some_frame(rng, content), len(content)) == content


@pytest.mark.parametrize("level", [1, 13])
def test_the_largest_table_is_expanded_however_the_encoder_splits_it(level):
    rng = Random(level)
    content = b"".join(some_content(rng, 4096) for _ in range(EXPANDED_BYTES_MAX // 4096))
    options = {OPTION.compression_level: level, OPTION.window_log: 20}

    assert expand(zstd.compress(content, options=options), len(content)) == content


def repeated(size):
    return block(REPEATED, b"a", size, last=True)


def copied(size):
    one_match = bytes([0, 1, 0x54, 0, 2, 52]) + (1 << 18 | size - 65_539).to_bytes(3, "little")
    return block(COMPRESSED, one_match, last=True)


@pytest.mark.parametrize("last_block", [repeated, copied])
def test_a_block_expands_to_128_kib_and_no_more(last_block):
    def expanded(size):
        return expand(frame_of(block(RAW, b"a") + last_block(size), size + 1), size + 1)

    assert expanded(BLOCK_BYTES) == b"a" * (BLOCK_BYTES + 1)
    assert expanded(BLOCK_BYTES + 1) is None
