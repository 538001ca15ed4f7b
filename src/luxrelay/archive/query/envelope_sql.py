"""Reads the message envelope (`luxrelay.bus.records.envelope`) in SQL, for the views of an archive.

The tables keep the blob as it was signed, so no table changes and proofs verify. A view in a
catalog cannot call Python, and delta-rs takes no functions, so each engine gets the parser as an
expression. Both accept exactly what `read_envelope` accepts, and only compare the first bytes of a
plain message. What a message does not have is null. Positions count from 1, as in SQL.
They read packs of format 1 only; `luxrelay.spark.rows.remainders` gives them all others as such.

Does no I/O.
"""

from itertools import pairwise
from typing import Final

from luxrelay.bus.records.envelope import (
    ATTRIBUTES_MAX,
    DELAY_MS_MAX,
    DELETED_ATTRIBUTE,
    ENVELOPE_BYTES_MAX,
    KEY_ATTRIBUTE,
    KEY_BYTES_MAX,
    MARKER,
    PACK_FLAG,
)
from luxrelay.bus.records.fields import BEFORE_ATTRIBUTES
from luxrelay.bus.records.pack import END_BYTES, ENDS_AT, PACK_MARKERS, RECORDS_MAX

TOO_FEW_STEPS: Final = "luxrelay: more attributes than steps: "
_DELAY_AT: Final = len(MARKER) + 2
_ID_LENGTH_AT: Final = _DELAY_AT + 8
_RESERVED: Final = f"'{KEY_ATTRIBUTE}', '{DELETED_ATTRIBUTE}'"


def in_spark(blob: str, length: str) -> str:
    """Return a struct of size, attributes, id, delay_s, key and deleted; null without envelope."""

    def number(at: object, size: int) -> str:
        return f"try_cast(conv(hex(substring(b, {at}, {size})), 16, 10) AS INT)"

    def text(at: object, size: str) -> str:
        return f"try_validate_utf8(CAST(substring(b, {at}, {size}) AS STRING))"

    id_size, name_size = number(_ID_LENGTH_AT, 1), number("s.p", 1)
    job_id, count = text(_ID_LENGTH_AT + 1, id_size), number(f"{_ID_LENGTH_AT + 1} + {id_size}", 1)
    value_size = number(f"s.p + 1 + {name_size}", 2)
    delay = f"try_cast(conv(hex(substring(b, {_DELAY_AT}, 8)), 16, 10) AS BIGINT)"
    empty = "CAST(array() AS ARRAY<STRING>)"
    key = f"get(s.v, CAST(array_position(s.k, '{KEY_ATTRIBUTE}') AS INT) - 1)"
    has_key = f"(octet_length({key}) BETWEEN 1 AND {KEY_BYTES_MAX})"
    parsed = f"""aggregate(array_repeat(0, {count}),
        named_struct('p', {_ID_LENGTH_AT + 2} + {id_size}, 'k', {empty}, 'v', {empty}),
        (s, i) -> named_struct('p', s.p + 3 + {name_size} + {value_size},
            'k', array_append(s.k, {text("s.p + 1", name_size)}),
            'v', array_append(s.v, {text(f"s.p + 3 + {name_size}", value_size)})),
        s -> CASE WHEN s.p - 1 <= length(b) AND size(s.k) <= {ATTRIBUTES_MAX}
            AND {delay} <= {DELAY_MS_MAX} AND instr({job_id}, chr(0)) = 0
            AND size(array_distinct(s.k)) = size(s.k)
            AND forall(s.k, x -> x <> '' AND NOT x RLIKE '[^!-<>-~]')
            AND forall(s.v, x -> instr(x, chr(0)) = 0)
            THEN named_struct('size', s.p - 1, 'id', nullif({job_id}, ''),
                'attributes', CASE WHEN exists(s.k, x -> x NOT IN ({_RESERVED}))
                    THEN map_filter(map_from_arrays(s.k, s.v), (x, y) -> x NOT IN ({_RESERVED}))
                    END,
                'key', CASE WHEN {has_key} THEN {key} END,
                'deleted', {has_key} AND array_contains(s.k, '{DELETED_ATTRIBUTE}'),
                'delay_s', nullif({delay}, 0) / 1000D) END)"""
    head = f"substring({blob}, 1, CAST(least({length}, {ENVELOPE_BYTES_MAX}) AS INT))"
    marked = f"substring({blob}, 1, {len(MARKER)}) = X'{MARKER.hex()}'"
    return f"(CASE WHEN {marked} THEN transform(array({head}), b -> {parsed})[0] END)"


def records_in_spark(blob: str) -> str:
    """Return an array of structs: each record's payload, an envelope for `in_spark`, a number.

    The number is the index plus one, and 0 for a plain message.
    """

    def number(data: str, at: object, size: int) -> str:
        return f"try_cast(conv(hex(substring({data}, {at}, {size})), 16, 10) AS BIGINT)"

    def cell(index: str) -> str:
        start, size = f"{data_at} + 1 + e[{index}]", f"e[{index} + 1] - e[{index}]"
        return f"substring(q, CAST({start} AS INT), CAST({size} AS INT))"

    count, columns = f"CAST({number('q', ENDS_AT - 2, 2)} AS INT)", number("q", ENDS_AT, 1)
    data_at = f"({ENDS_AT} + {END_BYTES} * (size(e) - 1))"
    end = number("q", f"{ENDS_AT + 1} + {END_BYTES} * (n - 1)", END_BYTES)
    ends = f"""CASE WHEN z > 0 AND ({number("w", len(MARKER) + 1, 1)} & {PACK_FLAG}) > 0
        AND substring(q, 1, {len(PACK_MARKERS[0])}) = X'{PACK_MARKERS[0].hex()}'
        AND {count} BETWEEN 1 AND {RECORDS_MAX} AND {columns} IN (1, 2)
        THEN transform(sequence(0, CAST({count} * {columns} AS INT)), n -> IF(n = 0, 0, {end}))
        END"""
    is_whole = f"substring(c, 1, {len(MARKER)}) = X'{MARKER.hex()}'"
    envelope = f"IF({is_whole}, c, concat(X'{BEFORE_ATTRIBUTES.hex()}', c))"
    records = f"""CASE WHEN e = sort_array(e) AND {data_at} + element_at(e, -1) = length(q)
        THEN transform(sequence(0, {count} - 1), n -> named_struct('payload', {cell("n")},
            'envelope', CASE WHEN {columns} = 2
                THEN transform(array({cell(f"n + {count}")}), c -> {envelope})[0] END,
            'number', n + 1))
        ELSE array(named_struct('payload', q, 'envelope', substring(w, 1, z), 'number', 0)) END"""
    # Each value is bound to a name, or Spark would compute it again for every record.
    for name, value in (
        ("e", ends),
        ("q", "substring(w, z + 1)"),
        ("z", f"coalesce({in_spark('w', 'length(w)')}.size, 0)"),
        ("w", blob),
    ):
        records = f"transform(array({value}), {name} -> {records})[0]"
    return records


def in_delta_rs(table: str, columns: str, name: str, steps: int) -> str:
    """Return CTEs, the last called ``name``: some columns of a table, and those of `in_spark`.

    The engine has no loop, and would scan every day for a recursive CTE whatever a query's filter.
    So each attribute takes a step of its own. With fewer than `ATTRIBUTES_MAX` ``steps``, a message
    that needs more fails the query with `TOO_FEW_STEPS`. Only text has substrings there, hence hex.
    """
    after = (int.from_bytes(MARKER) + 1).to_bytes(len(MARKER)).hex()
    blob, id_at = "arrow_cast(blob, 'Binary')", _ID_LENGTH_AT + 1
    kept, valid = f"{columns}, _h, _id_size, _count", "_valid AND random() >= 0"
    too_many = f"CAST(concat('{TOO_FEW_STEPS}', _count) AS INT)" if steps < ATTRIBUTES_MAX else "0"
    selections = [
        f"""{columns}, CASE WHEN {blob} >= X'{MARKER.hex()}' AND {blob} < X'{after}'
        THEN substr(encode(blob, 'hex'), 1, 2 * least(blob_len, {ENVELOPE_BYTES_MAX})) END AS _h""",
        f"*, {hex_number(_ID_LENGTH_AT, 1)} AS _id_size",
        f"*, {hex_number(f'{id_at} + _id_size', 1)} AS _count",
        f"""{kept}, '' AS _k, '' AS _v,
        {id_at + 1} + _id_size + CASE WHEN _count > {steps} THEN {too_many} ELSE 0 END AS _p""",
    ]
    for step in range(steps):
        # No text has a zero byte, so one can stand before each name and each value.
        selections += [
            f"*, CASE WHEN _count > {step} THEN {hex_number('_p', 1)} END AS _n",
            f"*, CASE WHEN _count > {step} THEN {hex_number('_p + 1 + _n', 2)} END AS _w",
            f"""{kept}, concat(_k, '00' || {_hex("_p + 1", "_n")}) AS _k,
            concat(_v, '00' || {_hex("_p + 3 + _n", "_w")}) AS _v,
            _p + coalesce(3 + _n + _w, 0) AS _p""",
        ]
    selections += [
        f"""{columns}, _count, _p, _p - 1 <= length(_h) / 2 AND _count <= {ATTRIBUTES_MAX}
            AND {_hex(_DELAY_AT, 3)} = '000000' AS _fits, {hex_number(_DELAY_AT + 3, 5)} AS _delay,
        {_text(_hex(id_at, "_id_size"))} AS _id,
        CASE WHEN _h IS NOT NULL THEN {_text("_k")} END AS _k,
        CASE WHEN _h IS NOT NULL THEN {_text("_v")} END AS _v""",
        """*, array_pop_front(string_to_array(_k, chr(0))) AS _names,
        array_pop_front(string_to_array(_v, chr(0))) AS _values""",
        f"""*, CASE WHEN _fits THEN _delay <= {DELAY_MS_MAX} AND strpos(_id, chr(0)) = 0
            AND regexp_like(_k, '^(\\x00[!-<>-~]+)*$')
            AND cardinality(_names) = _count AND cardinality(_values) = _count
            AND cardinality(array_distinct(_names)) = _count END AS _valid""",
        # The planner copies a column's expression into each filter that it moves down, which grows
        # exponentially over the steps. It moves none past a volatile one.
        f"""{columns}, CASE WHEN {valid} THEN _p - 1 END AS size,
        CASE WHEN {valid} THEN _names END AS _names, CASE WHEN {valid} THEN _values END AS _values,
        CASE WHEN {valid} THEN nullif(_id, '') END AS id,
        CASE WHEN {valid} THEN nullif(_delay, 0) / 1000.0 END AS delay_s""",
        *_taking(f"{columns}, size, id, delay_s", KEY_ATTRIBUTE, "_key"),
        *_taking(f"{columns}, size, id, delay_s, _key", DELETED_ATTRIBUTE, "_mark"),
        f"*, octet_length(_key) BETWEEN 1 AND {KEY_BYTES_MAX} AS _has_key",
        f"""{columns}, size, id, delay_s,
        CASE WHEN cardinality(_names) > 0 THEN map(_names, _values) END AS attributes,
        CASE WHEN _has_key THEN _key END AS key, _has_key AND _mark IS NOT NULL AS deleted""",
    ]
    return _chain(table, selections, name)


def _taking(columns: str, attribute: str, name: str) -> list[str]:
    """Return the selections that move an attribute from the arrays into a column of its own."""

    def rest(array: str) -> str:
        parts = f"array_slice({array}, 1, _at - 1), array_slice({array}, _at + 1, {ATTRIBUTES_MAX})"
        return f"CASE WHEN _at IS NULL THEN {array} ELSE array_concat({parts}) END AS {array}"

    return [
        f"*, CAST(array_position(_names, '{attribute}') AS BIGINT) AS _at",
        f"{columns}, array_element(_values, _at) AS {name}, {rest('_names')}, {rest('_values')}",
    ]


def records_in_delta_rs(table: str, columns: str, name: str, steps: int) -> str:
    """Return CTEs as `in_delta_rs` does, with a row for each record that is not ``omitted``.

    It has ``index`` and ``payload``, and ``_number`` as in `records_in_spark`.
    """
    given, columns = columns, f"{columns}, omitted"

    def cell(start: str, end: str) -> str:
        first, last = (hex_number(1, END_BYTES, each) for each in (start, end))
        return f"substr(_data, 1 + 2 * {first}, 2 * ({last} - {first}))"

    def bounds(first: str) -> str:
        return f"unnest(array_slice(_ends, {first}, {first} + _records - 1))"

    width = 2 * END_BYTES
    table_size = f"{width} * _records * _columns"
    selections = [
        f"""{columns}, 2 * coalesce(size, 0) AS _z,
        substr(encode(blob, 'hex'), 1, 2 * blob_len) AS _h""",
        f"""{columns}, _z > 0 AND ({hex_number(len(MARKER) + 1, 1)} & {PACK_FLAG}) > 0 AS _flagged,
        substr(_h, 1, _z) AS _envelope, substr(_h, 1 + _z) AS _body""",
        f"""*, {hex_number(ENDS_AT - 2, 2, "_body")} AS _records,
        {hex_number(ENDS_AT, 1, "_body")} AS _columns""",
        f"""*, CASE WHEN _flagged AND starts_with(_body, '{PACK_MARKERS[0].hex()}')
            AND _records BETWEEN 1 AND {RECORDS_MAX} AND _columns IN (1, 2)
            THEN string_to_array('{"0" * width}' || regexp_replace(arrow_cast(substr(_body,
                {2 * ENDS_AT + 1}, {table_size}), 'Utf8'), '(.{{{width}}})', ',${{1}}', 'g'), ',')
        END AS _ends""",
        "*, array_element(_ends, -1) AS _last",
        f"""*, array_sort(_ends) = _ends AND length(_body)
            = {2 * ENDS_AT} + {table_size} + 2 * {hex_number(1, END_BYTES, "_last")} AS _valid""",
        # Any other payload is one cell. The records of a pack share a view of its data, not copies.
        f"""{columns}, CASE WHEN _valid THEN NULL ELSE _envelope END AS _envelope,
        CASE WHEN _valid THEN _records ELSE 1 END AS _records,
        CASE WHEN _valid THEN 1 ELSE 0 END AS _first,
        CASE WHEN _valid THEN _ends ELSE string_to_array(concat('{"0" * width},',
            arrow_cast(lpad(to_hex(coalesce(length(_body), 0) / 2), {width}, '0'), 'Utf8')), ',')
        END AS _ends,
        arrow_cast(substr(_body, CASE WHEN _valid THEN {2 * ENDS_AT + 1} + {table_size} ELSE 1 END),
            'Utf8View') AS _data""",
        f"""{columns}, _envelope, _data, _first, unnest(range(_records)) AS index,
        {bounds("1")} AS _a, {bounds("2")} AS _b,
        {bounds("_records + 1")} AS _c, {bounds("_records + 2")} AS _d""",
        f"""{given}, CAST(index AS INT) AS index, index + _first AS _number,
        array_has(omitted, index) IS TRUE AS _is_omitted,
        decode({cell("_a", "_b")}, 'hex') AS payload,
        _envelope AS _own, {cell("_c", "_d")} AS _cell""",
        f"""*, coalesce(_own, CASE WHEN starts_with(_cell, '{MARKER.hex()}') THEN _cell
        ELSE '{BEFORE_ATTRIBUTES.hex()}' || _cell END) AS _envelope""",
        "*, decode(_envelope, 'hex') AS blob, length(_envelope) / 2 AS blob_len",
    ]
    opened, cut = f"{name}_opened", f"{name}_cut"
    kept = f"{cut} WHERE NOT _is_omitted"
    return ", ".join(
        (
            in_delta_rs(table, f"{columns}, blob, blob_len", opened, steps),
            _chain(opened, selections, cut),
            in_delta_rs(kept, f"{given}, index, _number, payload", name, steps),
        )
    )


def _chain(table: str, selections: list[str], name: str) -> str:
    """Return CTEs of which each selects from the one before it."""
    names = [table, *(f"{name}_{number}" for number in range(1, len(selections))), name]
    return ", ".join(
        f"{own} AS (SELECT {selection} FROM {before})"  # noqa: S608  no text of users
        for selection, (before, own) in zip(selections, pairwise(names), strict=True)
    )


def _hex(at: object, size: object) -> str:
    return f"substr(_h, 2 * ({at}) - 1, 2 * {size})"


def _text(digits: str) -> str:
    # A map's keys must have the type of the literal that looks one up.
    return f"arrow_cast(TRY_CAST(decode({digits}, 'hex') AS VARCHAR), 'Utf8')"


def hex_number(at: object, size: int, text: str = "_h") -> str:
    """Return a big-endian number; what lies beyond the end counts as some digit."""
    digits = (
        f"CAST(strpos('123456789abcdef', substr({text}, 2 * ({at}) - 1 + {place}, 1)) AS BIGINT)"
        f" * {16 ** (2 * size - 1 - place)}"
        for place in range(2 * size)
    )
    return f"({' + '.join(digits)})"
