"""Picks the columns that `send_arrow` sends, and gives each of them one type. No I/O.

Arrow has many layouts for the same values, and pandas, Polars and DuckDB each prefer others. Few of
its functions take them all, so they are converted once, here.
"""

import sys
from collections.abc import Callable
from typing import Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.client.arrow.records import BYTES, ENTRIES
from luxrelay.errors import ClientArgumentError

_TEXTS: Final = (
    pa.types.is_string,
    pa.types.is_large_string,
    pa.types.is_string_view,
    pa.types.is_binary,
    pa.types.is_large_binary,
    pa.types.is_binary_view,
    pa.types.is_fixed_size_binary,
)
_NUMBERS: Final = pa.types.is_integer, pa.types.is_floating, pa.types.is_decimal
_LISTS: Final = pa.types.is_map, pa.types.is_list, pa.types.is_large_list

type _Conversion = Callable[[pa.Array], pa.Array]
"""Raises `TypeError`, with the types that it takes, for an array of any other."""


def sent_columns(given: Any) -> pa.Table:
    """Return the columns of a table that say something about a record, under their own names.

    Raises:
        ClientArgumentError: it is no table, or a column is missing, ambiguous or of another type.
    """
    table = _table(given)
    columns = {}
    for field, values in zip(table.schema, table.columns, strict=True):
        name = field.name.lower()
        if name not in _CONVERSIONS:
            continue
        where = f"column {field.name!r}"
        if name in columns:
            what = f"two columns could each be the {name}"
            raise ClientArgumentError(what, where=where, hint="select one")
        # A column without a value has a guessed type: a float in pandas, an integer in DuckDB.
        chunks = values.chunks if values.null_count < len(values) else [pa.nulls(len(values))]
        try:
            columns[name] = pa.chunked_array([_plain(x, _CONVERSIONS[name]) for x in chunks])
        except TypeError as error:
            what = f"its type is {field.type!s:.80}, not {error}"
            raise ClientArgumentError(what, where=where, hint="cast it, or drop it") from None
    if "payload" not in columns:
        hint = "add one with each record's bytes or text"
        raise ClientArgumentError("it has no column payload", where="table", hint=hint)
    return pa.table(columns)


def _table(given: Any) -> pa.Table:
    if isinstance(given, pa.Table):
        return given
    try:
        return pa.table(_without_other_columns(given))
    except (TypeError, ValueError, pa.ArrowException) as error:
        what = f"this {type(given).__name__} cannot be read as an Arrow table: {error!s:.200}"
        raise ClientArgumentError(what, where="table", hint="give a pyarrow.Table") from error


def _without_other_columns(given: Any) -> Any:
    """Drop the ignored columns of a pandas frame, since Arrow cannot convert all objects."""
    pandas = sys.modules.get("pandas")
    if pandas is None or not isinstance(given, pandas.DataFrame):
        return given
    return given.loc[:, [str(name).lower() in _CONVERSIONS for name in given.columns]]


def _plain(values: pa.Array, convert: _Conversion) -> pa.Array:
    """Convert an array, which may be an encoding of another."""
    if pa.types.is_dictionary(values.type):
        return _plain(values.dictionary, convert).take(values.indices)
    if pa.types.is_run_end_encoded(values.type):
        numbers = np.arange(len(values.values))
        runs = pa.RunEndEncodedArray.from_arrays(values.run_ends, numbers)
        wanted = pc.run_end_decode(runs.slice(values.offset, len(values)))
        return _plain(values.values, convert).take(wanted)
    if isinstance(values, pa.ExtensionArray):
        return _plain(values.storage, convert)
    return convert(values)


def _is_of(values: pa.Array, kinds: tuple[Callable[[pa.DataType], bool], ...]) -> bool:
    """Return whether an array has one of some types, or the type that only has nulls."""
    return any(each(values.type) for each in (pa.types.is_null, *kinds))


def _bytes(values: pa.Array) -> pa.Array:
    if not _is_of(values, _TEXTS):
        raise TypeError("string or binary")
    return values.cast(BYTES)


def _flags(values: pa.Array) -> pa.Array:
    if not _is_of(values, (pa.types.is_boolean,)):
        raise TypeError("bool")
    return values.cast(pa.bool_())


def _seconds(values: pa.Array) -> pa.Array:
    if not _is_of(values, _NUMBERS):
        raise TypeError("a number")
    return values.cast(pa.float64(), safe=False)


def _sortable(values: pa.Array) -> pa.Array:
    if _is_of(values, _TEXTS):
        return values.cast(BYTES)
    if not _is_of(values, (*_NUMBERS, pa.types.is_timestamp)):
        raise TypeError("binary, string, a timestamp or a number")
    return values


def _entries(values: pa.Array) -> pa.Array:
    """Return attributes as `ENTRIES`."""
    if pa.types.is_null(values.type):
        return pa.nulls(len(values), ENTRIES)
    read = _fields if pa.types.is_struct(values.type) else _pairs
    try:
        counts, names, texts = read(values)
    except TypeError:
        raise TypeError("a map of strings, or a struct of them") from None
    pairs = pa.StructArray.from_arrays([names, texts], fields=list(ENTRIES.value_type))
    return pa.LargeListArray.from_arrays(np.concatenate(([0], np.cumsum(counts))), pairs)


def _pairs(lists: pa.Array) -> tuple[np.ndarray, pa.Array, pa.Array]:
    """Return how many entries each map has, and all names and values; a list of pairs is a map."""
    if pa.types.is_map(lists.type):
        lists = lists.cast(pa.large_list(pa.struct([lists.type.key_field, lists.type.item_field])))
    if not _is_of(lists, _LISTS):
        raise TypeError
    names, texts = (_plain(each, _bytes) for each in _halves(lists.flatten()))
    counts = np.asarray(pc.list_value_length(lists).fill_null(0), np.int64)
    return counts, names.fill_null(b""), texts  # an empty name is refused with its row


def _halves(pairs: pa.Array) -> list[pa.Array]:
    """Return the names and the values of pairs; pandas keeps a map's as tuples, which are lists."""
    if pa.types.is_null(pairs.type):
        return [pairs, pairs]
    if pa.types.is_struct(pairs.type) and pairs.type.num_fields == 2:
        return list(pairs.flatten())
    if pa.types.is_list(pairs.type) and np.all(np.asarray(pc.list_value_length(pairs)) == 2):
        both = pairs.flatten()
        return [both[::2], both[1::2]]
    raise TypeError


def _fields(structs: pa.Array) -> tuple[np.ndarray, pa.Array, pa.Array]:
    """Do as `_pairs` does for structs, which is what Arrow makes of Python's dicts."""
    rows = len(structs)
    width = structs.type.num_fields
    row, field = np.divmod(np.arange(rows * width), max(1, width))
    names = pa.array([each.name for each in structs.type], BYTES)
    texts = pa.concat_arrays([pa.nulls(0, BYTES), *(_plain(x, _bytes) for x in structs.flatten())])
    return np.full(rows, width), names.take(field), texts.take(field * rows + row)


_CONVERSIONS: Final[dict[str, _Conversion]] = {
    "payload": _bytes,
    "attributes": _entries,
    "id": _bytes,
    "delay_s": _seconds,
    "key": _bytes,
    "deleted": _flags,
    "key_order": _sortable,
}
