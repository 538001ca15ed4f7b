"""The views ``records`` and ``chat``, in the SQL of Spark and of delta-rs. No I/O."""

from typing import Final

from luxrelay.archive.query import envelope_sql
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.records.pack import INDEX_BYTES

_KEY_COLUMNS: Final = """CASE WHEN NOT {is_retry} THEN {envelope}.key END AS key,
    coalesce({envelope}.deleted AND NOT {is_retry}, false) AS deleted,
    CASE WHEN {envelope}.key IS NOT NULL AND NOT {is_retry} THEN {order} END AS key_order"""
"""Selects the columns of the record key as the Spark source has them."""
_FLAGS_AT: Final = len(MARKER) + 1
_ODD: Final = "'[13579bdfBDF]$'"
"""The lowest flag of an envelope, in hex, marks a retry."""
_SELECTIONS: Final = {
    "records": """{sent_at} AS sent_at, coalesce(t.topic, {room}) AS topic,
        coalesce(p.name, {sender}) AS sender, {payload} AS payload,
        {envelope}.attributes AS attributes, m.date, m.seq, {own_id} AS content_id,
        {index} AS index, m.content_id AS pack_id, {envelope}.id AS id, """
    + _KEY_COLUMNS,
    "chat": """{sent_at} AS sent_at, coalesce(t.topic, {room}) AS room,
        coalesce(p.name, {sender}) AS sender, {text} AS text, m.date, m.seq,
        {own_id} AS content_id, {envelope}.attributes AS attributes, {envelope}.id AS id,
        {envelope}.delay_s AS delay_s, {index} AS index, m.content_id AS pack_id, """
    + _KEY_COLUMNS,
}
_VIEW: Final = """
SELECT {selection} FROM {messages} m
LEFT JOIN topics t ON t.namespace_id = coalesce(m.parent_id, m.namespace_id)
LEFT JOIN people p ON p.sender_address = m.sender_address
"""
_DIGITS: Final = 2 * INDEX_BYTES
_COLUMNS: Final = (
    "timestamp, parent_id, namespace_id, sender_address, date, seq, content_id, _flags"
)


def _order(number_hex: str, bytes_hex: str, index: str) -> str:
    """Return `record_order` in hex, given an engine's function and expression for that."""
    time, seq = (f"lpad({number_hex}({name}), 16, '0')" for name in ("m.timestamp", "m.seq"))
    lane, content_id = map(bytes_hex.format, ("m.namespace_id", "m.content_id"))
    own = f"lpad({number_hex}({index}), {_DIGITS}, '0')"
    return f"concat({time}, {lane}, {seq}, {content_id}, {own})"


def _in_spark(name: str) -> str:
    start = f"CAST(conv(hex(substring(m.content_id, 1, {INDEX_BYTES})), 16, 10) AS INT)"
    selection = _SELECTIONS[name].format(
        sent_at="timestamp_millis(m.timestamp)",
        room="lower(hex(coalesce(m.parent_id, m.namespace_id)))",
        sender="lower(hex(m.sender_address))",
        payload="r.record.payload",
        text="try_validate_utf8(CAST(r.record.payload AS STRING))",
        envelope=envelope_sql.in_spark("r.record.envelope", "length(r.record.envelope)"),
        index="r.index",
        is_retry=f"coalesce(regexp_like(hex(substring(m.blob, {_FLAGS_AT}, 1)), {_ODD}), false)",
        order=f"unhex({_order('hex', 'hex({})', 'r.index')})",
        own_id=f"concat(unhex(lpad(hex({start} ^ r.record.number), {_DIGITS}, '0')), "
        f"substring(m.content_id, {INDEX_BYTES + 1}))",
    )
    records = envelope_sql.records_in_spark(
        "coalesce(m.remainder, substring(m.blob, 1, CAST(m.blob_len AS INT)))"
    )
    return (
        _VIEW.format(selection=selection, messages="messages")
        + f"LATERAL VIEW posexplode({records}) r AS index, record "
        + "WHERE m.omitted IS NULL OR NOT array_contains(m.omitted, r.index)"
    )


VIEWS_IN_SPARK: Final = {name: _in_spark(name) for name in _SELECTIONS}


def in_delta_rs(name: str, steps: int) -> str:
    """Return a view over ``_guarded``, for messages with up to a number of attributes."""
    digits = "encode(m.content_id, 'hex')"
    start = envelope_sql.hex_number(1, INDEX_BYTES, digits)
    selection = _SELECTIONS[name].format(
        sent_at="to_timestamp_millis(m.timestamp)",
        room="encode(coalesce(m.parent_id, m.namespace_id), 'hex')",
        sender="encode(m.sender_address, 'hex')",
        payload="m.payload",
        text="TRY_CAST(m.payload AS VARCHAR)",
        envelope="m",
        index="m.index",
        is_retry=f"coalesce(regexp_like(m._flags, {_ODD}), false)",
        order=f"decode({_order('to_hex', "encode({}, 'hex')", 'm.index')}, 'hex')",
        own_id=f"decode(concat(lpad(to_hex({start} ^ m._number), {_DIGITS}, '0'), "
        f"substr({digits}, {_DIGITS + 1})), 'hex')",
    )
    opened = envelope_sql.records_in_delta_rs("_guarded", _COLUMNS, "_opened", steps)
    return f"WITH {opened} {_VIEW.format(selection=selection, messages='_opened')}"
