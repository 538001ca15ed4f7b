"""The short form in which an offset has its resting lanes. Pure.

    lanes:<base64>      0; each lane's id, last sequence and date, as 20, 8 and 8 bytes

Spark parses and writes a whole offset several times for each micro-batch, and pays by the key.
"""

import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterable, Iterator, Mapping
from itertools import batched
from typing import Any, Final

from luxrelay.errors import ArchiveArgumentError

_PREFIX: Final = "lanes:"
_LANE: Final = struct.Struct(">20sQQ")
"""Its size is a multiple of three, so the texts of several lanes can be joined."""
_LANES_PER_KEY: Final = 1_000
"""Spark's parser takes keys of up to 50,000 characters."""


def packed_lane(lane: bytes, last: int, date_ms: int) -> str:
    """Return the text of a lane."""
    return urlsafe_b64encode(_LANE.pack(lane, last, date_ms)).decode()


def unpacked_lanes(text: str) -> Iterator[tuple[str, int, int]]:
    """Yield the id in hex, the last sequence and the date of each lane in a text."""
    for lane, last, date_ms in _LANE.iter_unpack(urlsafe_b64decode(text)):
        yield lane.hex(), last, date_ms


def packed_keys(texts: Iterable[str]) -> dict[str, int]:
    """Return the part of an offset that has some lanes."""
    return {_PREFIX + "".join(each): 0 for each in batched(texts, _LANES_PER_KEY, strict=False)}


def unpacked(offset: Mapping[Any, Any]) -> Mapping[Any, Any]:
    """Return an offset with keys of their own for all lanes.

    Raises:
        ArchiveArgumentError: a key is cut or changed.

    """
    if not (keys := [x for x in offset if isinstance(x, str) and x.startswith(_PREFIX)]):
        return offset
    found = dict(offset)
    try:
        for key in keys:
            del found[key]
            for lane, last, date_ms in unpacked_lanes(key.removeprefix(_PREFIX)):
                found.setdefault(lane, last)
                found.setdefault(f"at:{lane}", date_ms)
    except ValueError, struct.error:
        what = f"a key that begins with {_PREFIX!r} is cut or changed"
        raise ArchiveArgumentError(what, where="offsets", hint="copy the whole offset") from None
    return found
