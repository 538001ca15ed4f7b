"""The columns that the source offers, and those that a read's schema chooses."""

from typing import TYPE_CHECKING, Final

import pyarrow as pa

from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.jvm_errors import carry
from luxrelay.spark.rows.fields import ENVELOPE_COLUMNS, KEY_COLUMNS
from luxrelay.spark.rows.records import INDEX, ORDER, PACK_ID, REFUSED
from luxrelay.spark.rows.schema import EXCERPT, RAW
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.tasks.messages import MESSAGE_ROWS

if TYPE_CHECKING:
    from pyspark.sql.types import StructField, StructType

UNWRAPPED: Final = "luxrelay.unwrapped"
"""Metadata of a payload whose envelope is in other columns. Spark drops it from a computed one."""
_TIMES: Final = ("received_at", "expires_at")
_NEVER_NULL: Final = ("relay", "namespace", "seq")


def offered_columns(options: SourceOptions) -> pa.Schema:
    """Return all columns of the source."""
    stamped = _TIMES if options.time_type == "timestamp" else ()
    raw = (
        each.with_type(pa.timestamp("us", "UTC")) if each.name in stamped else each
        for each in RAW.arrow()
        if options.sidecar or each.name != "sidecar"
    )
    late = [pa.field("late", pa.bool_())] if options.late else []
    topic = [MESSAGE_ROWS.field("topic")] if options.topic_column else []
    excerpt = [pa.field(EXCERPT, pa.binary())] if options.excerpt_column else []
    messages = [*MESSAGE_ROWS, *(ENVELOPE_COLUMNS if options.include_attributes else ())]
    messages += [INDEX] if options.rows == "records" else []
    # Only on request: a further column would fail every stream that writes all of them to Delta.
    messages += [PACK_ID] if options.pack_id else []
    messages += [*KEY_COLUMNS, ORDER] if options.include_key else []
    messages += [REFUSED] if options.include_refused else []
    return pa.schema([*(messages if options.rows != "raw" else [*raw, *topic, *excerpt]), *late])


def offered_schema(options: SourceOptions) -> StructType:
    """Return `offered_columns` for Spark."""
    columns = for_spark(offered_columns(options))
    if options.include_attributes:
        columns["payload"].metadata = {UNWRAPPED: True}
    return columns


def chosen_columns(options: SourceOptions, schema: StructType | None) -> pa.Schema:
    """Return the columns that a read asks for, in its order and spelling.

    Raises:
        ArchiveArgumentError: one of them cannot be served.

    """
    offered = offered_columns(options)
    return offered if options.deliver == "tasks" else among(offered, schema)


def among(offered: pa.Schema, schema: StructType | None) -> pa.Schema:
    """Return those of some columns that a schema names, if any; raises as `chosen_columns`."""
    if not schema:
        return offered
    types = {each.name: each.dataType.simpleString() for each in for_spark(offered)}
    chosen: dict[str, pa.Field] = {}
    for column in schema:
        name = column.name.lower()
        refusal = ("is named twice", "name it once") if name in chosen else _refusal(column, types)
        if refusal is not None:
            what = f"column {column.name!r} of the schema {refusal[0]}"
            raise carry(ArchiveArgumentError(what, where="source luxrelay", hint=refusal[1]))
        chosen[name] = pa.field(column.name, offered.field(name).type, column.nullable)
    return pa.schema(chosen.values())


def for_spark(columns: pa.Schema) -> StructType:
    """Return Spark's form of some columns."""
    from pyspark.sql.pandas.types import from_arrow_schema  # noqa: PLC0415  # it may be absent

    return from_arrow_schema(columns)


def _refusal(column: StructField, types: dict[str, str]) -> tuple[str, str] | None:
    """Return what is wrong with a column and what to do; None when it is served."""
    name, asked = column.name.lower(), column.dataType.simpleString()
    if name not in types and name in ENVELOPE_COLUMNS.names:
        return "is not a column of the source", "give rows=messages and includeAttributes=true"
    if name not in types and name in {*KEY_COLUMNS.names, ORDER.name}:
        return "is not a column of the source", "give includeKey=true"
    if name not in types and name == PACK_ID.name:
        return "is not a column of the source", "give packIdColumn=true"
    if name not in types and name in RAW.names and "payload" in types:
        return "is a column of raw rows", "give rows=raw"
    if name not in types:
        return "is not a column of the source", f"choose among {', '.join(types)}"
    if asked != types[name]:
        otherwise = "the option timeType decides" if name in _TIMES else "cast it after the read"
        return f"is {types[name]}, not {asked}", otherwise
    if not column.nullable and name not in _NEVER_NULL:
        return "may be null", "leave out NOT NULL"
    return None
