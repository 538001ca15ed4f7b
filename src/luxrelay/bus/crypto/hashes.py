"""Hash functions that `hashlib` lacks, each from the library that is installed.

Keccak-256 comes from pycryptodome, which a node has, or else from safe-pysha3, which has a tenth of
its size. MurmurHash3 comes from mmh3, which a node has, or else is computed here: only message ids
of a few dozen bytes are hashed with it.
"""

import struct
from collections.abc import Callable
from functools import cache
from typing import Final

_MASK: Final = 0xFFFF_FFFF


def keccak256(data: bytes) -> bytes:
    """Return the 32 bytes of Keccak-256, which differs from SHA3-256 in its padding."""
    return _keccak()(data)


@cache
def _keccak() -> Callable[[bytes], bytes]:
    """Load the library on first use: pycryptodome takes a sixth of a client's import time."""
    try:
        from Crypto.Hash import keccak  # noqa: PLC0415
    except ImportError:
        from sha3 import keccak_256  # noqa: PLC0415

        return lambda data: keccak_256(data).digest()
    return lambda data: keccak.new(digest_bits=256, data=data).digest()


def murmur3_in_python(text: str) -> int:
    """Return MurmurHash3 (x86, 32 bits, seed 0) of a text's UTF-8, as a signed number."""
    data = text.encode()
    whole = len(data) // 4
    state = 0
    for block in struct.unpack_from(f"<{whole}I", data):
        state ^= _scrambled(block)
        state = ((state << 13 | state >> 19) * 5 + 0xE654_6B64) & _MASK
    state ^= _scrambled(int.from_bytes(data[4 * whole :], "little")) ^ len(data)
    state = (state ^ state >> 16) * 0x85EB_CA6B & _MASK
    state = (state ^ state >> 13) * 0xC2B2_AE35 & _MASK
    state ^= state >> 16
    return state - (state >> 31 << 32)


def _scrambled(block: int) -> int:
    block = block * 0xCC9E_2D51 & _MASK
    return (block << 15 | block >> 17) * 0x1B87_3593 & _MASK


def _murmur3() -> Callable[[str], int]:
    try:
        import mmh3  # noqa: PLC0415
    except ImportError:
        return murmur3_in_python
    return mmh3.hash


murmur3: Final = _murmur3()
"""`murmur3_in_python`, or the same function in C."""
