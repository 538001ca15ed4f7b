"""Reads all cells of a pack together, which is several times faster than one by one. No I/O.

The cells are padded to the same number of parts, so one ``split`` gives a table whose columns are
slices. Only usual cells are read here; `decode_fields` remains the rule for all others.
"""

from collections.abc import Sequence
from itertools import repeat
from typing import Final

from luxrelay.bus.records.envelope import (
    ATTRIBUTES_MAX,
    ID_BYTES_MAX,
    KEY_BYTES_MAX,
    are_own_names,
)
from luxrelay.bus.records.fields import DELETION_KIND, RECORD_KIND

_EMPTY_CELL: Final = RECORD_KIND.encode() + b"\0"


type FieldColumns = tuple[Sequence[str], Sequence[str], Sequence[_Attribute]]
"""The parts of some well-formed cells, by index: each kind with its id, if there is one; the keys;
and their first attributes, their second ones, and so on. It is unpacked for each record, which
Python does several times faster for a plain tuple than for a named one."""
type _Attribute = tuple[Sequence[str], Sequence[str]]
"""Names and values. A record that has fewer attributes has an empty name."""


def decode_columns(cells: Sequence[bytes]) -> FieldColumns | None:
    """Return the parts of the cells; None if one is old, large or malformed."""
    cells = cells if all(cells) else [each or _EMPTY_CELL for each in cells]
    zeros = list(map(bytes.count, cells, repeat(0)))
    kinds_of_zeros, size_max = set(zeros), max(map(len, cells))
    width = max(kinds_of_zeros) + 1
    # Within these two bounds, only an id can break a limit.
    if size_max > KEY_BYTES_MAX or width > ATTRIBUTES_MAX:
        return None
    if not all(each % 2 for each in kinds_of_zeros):
        return None
    if len(kinds_of_zeros) > 1:
        cells = [x + bytes(width - 1 - own) for x, own in zip(cells, zeros, strict=True)]
    try:
        parts = b"\0".join(cells).decode().split("\0")
    except UnicodeDecodeError:
        return None
    firsts, keys = parts[::width], parts[1::width]
    if size_max > ID_BYTES_MAX and max(len(each.encode()) for each in firsts) > ID_BYTES_MAX:
        return None
    names = [parts[at::width] for at in range(2, width, 2)]
    count = (sum(zeros) - len(cells)) // 2
    if not (_has_valid_kinds(firsts, keys) and _has_valid_names(names, count)):
        return None
    attributes = [(each, parts[3 + 2 * at :: width]) for at, each in enumerate(names)]
    return firsts, keys, attributes


def _has_valid_kinds(firsts: Sequence[str], keys: Sequence[str]) -> bool:
    """Return whether each cell is a record's, or that of a deletion with a key."""
    if firsts.count(RECORD_KIND) == len(firsts):
        return True
    if min(firsts)[:1] == max(firsts)[:1] == RECORD_KIND:
        return True
    pairs = zip(firsts, keys, strict=True)
    return all(x[:1] == RECORD_KIND or (x[:1] == DELETION_KIND and key) for x, key in pairs)


def _has_valid_names(names: Sequence[Sequence[str]], count: int) -> bool:
    """Return whether columns have ``count`` valid names beside the padding, none twice in a row."""
    # Comparing costs less than hashing, and most columns have one name.
    distinct = [{x[0]} if x.count(x[0]) == len(x) else set(x) for x in names]
    padding = sum(x.count("") for x, own in zip(names, distinct, strict=True) if "" in own)
    distinct = [each - {""} for each in distinct]
    every = set[str]().union(*distinct)
    if len(every) == sum(map(len, distinct)):  # no name is in two columns
        found = sum(map(len, names)) - padding
    else:
        found = sum(len({"", *row}) - 1 for row in zip(*names, strict=True))
    return found == count and all(are_own_names((each,)) for each in every)
