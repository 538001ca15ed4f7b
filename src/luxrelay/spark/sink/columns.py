"""Maps the columns of a DataFrame to topic, payload, sidecar and envelope."""

import logging
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import repeat
from typing import Final

import numpy as np
import pyarrow as pa
from pyspark.sql.types import (
    BinaryType,
    BooleanType,
    DataType,
    MapType,
    NumericType,
    StringType,
    StructType,
    TimestampType,
)

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.namespace import MAX_PATH_BYTES
from luxrelay.bus.records.envelope import MARKER, MessageEnvelope
from luxrelay.bus.records.pack import PACK_BYTES_MAX
from luxrelay.bus.sidecar import MAX_CIPHERTEXT_BYTES, TFHECiphertext
from luxrelay.client.arrow.envelopes import EnvelopeCells, envelope_of
from luxrelay.client.arrow.records import (
    BYTES,
    RecordColumns,
    by_topic,
    is_utf8,
    lengths,
    payloads_of,
    usual_records,
)
from luxrelay.errors import BusArgumentError
from luxrelay.spark.rows.records import ORDER
from luxrelay.spark.sink.envelopes import EnvelopeColumns
from luxrelay.spark.sink.options import SinkOptions, refusal
from luxrelay.spark.sink.ordering import sorted_by
from luxrelay.spark.sink.publishing import MessageContent
from luxrelay.spark.sink.unpublishable import Unpublishable
from luxrelay.spark.source.tasks.columns import UNWRAPPED

_OF_SOURCE: Final = {
    "attributes": ("attributesColumn", MapType),
    "id": ("idColumn", StringType),
    "delay_s": ("delayColumn", NumericType),
}
"""Columns that the source adds with ``includeAttributes``, and the options that send them."""
_RECORDS_MIN: Final = 64
"""Fewer records between two other rows are cheaper one by one, and then share their packs."""


@dataclass(frozen=True, slots=True)
class Columns:
    """The columns that hold a row's payload, topic and sidecar."""

    payload: int
    topic: int | str
    """The place of the column, or the topic of all rows."""
    sidecar: int | None
    options: SinkOptions
    envelope: EnvelopeColumns
    order: int | None
    """The place of ``key_order``, by which the rows are published."""

    @classmethod
    def of(cls, schema: StructType, options: SinkOptions) -> Columns:
        """Return the columns of a frame; the option ``topic`` wins over a column, as in Kafka's.

        Raises:
            ArchiveArgumentError: a column is missing, ambiguous or of another type.

        """
        envelope = _envelope_columns(schema, options)
        for place, field in enumerate(schema):
            # Kafka's sink writes it, so ignoring it would lose data without a word.
            if place not in envelope and field.name.lower() == "headers":
                hint = "make it a MAP<STRING, STRING> and name it in attributesColumn, or drop it"
                raise refusal(f"a message has no place for the column {field.name!r}", hint)
        _check_unsent(schema, [*envelope])
        payload = _place(schema, ("payload", "value"), (StringType, BinaryType))
        if payload is None:
            hint = "select one, for example to_json(struct(*)) AS payload"
            raise refusal("the rows have no column payload", hint)
        named = options.topic or _place(schema, ("topic",), (StringType,))
        if named is None:
            raise refusal("no topic is given", "give the option topic, or a column topic")
        sidecar = _named(schema, "sidecarColumn", options.sidecar_column, BinaryType)
        order = _place(schema, (ORDER.name,), (BinaryType, StringType, NumericType, TimestampType))
        return cls(payload, named, sidecar, options, envelope, order)

    def messages(
        self, rows: Iterable[pa.RecordBatch], invalid: Unpublishable
    ) -> Iterator[tuple[str, MessageContent | RecordColumns]]:
        """Yield the rows that can be published, each topic's in order; raises as ``invalid``."""
        for each in rows if self.order is None else sorted_by(rows, self.order):
            if self.options.pack is not False:
                yield from self._in_bulk(each, invalid)
            else:
                yield from self._one_by_one(each, invalid)

    def _in_bulk(
        self, batch: pa.RecordBatch, invalid: Unpublishable
    ) -> Iterator[tuple[str, MessageContent | RecordColumns]]:
        """Yield each stretch of records as a whole, and the rows between them one by one."""
        fields = (None if place is None else batch.column(place) for place in self.envelope)
        records, is_record = usual_records(
            batch.column(self.payload), *fields, bytes_max=PACK_BYTES_MAX
        )
        if self.sidecar is not None:
            is_record &= np.asarray(batch.column(self.sidecar).is_null())
        if not isinstance(self.topic, str):
            topics = batch.column(self.topic).cast(BYTES)
            is_record &= (lengths(topics) > 0) & (lengths(topics) <= MAX_PATH_BYTES)
            is_record &= is_utf8(topics)

        done = 0
        edges = np.flatnonzero(np.diff(is_record, prepend=False, append=False)).reshape(-1, 2)
        for first, end in edges[edges[:, 1] - edges[:, 0] >= _RECORDS_MIN].tolist():
            if done < first:
                yield from self._one_by_one(batch[done:first], invalid)
            stretch = records.between(first, end).copy()
            if isinstance(self.topic, str):
                yield self.topic, stretch
            else:
                yield from by_topic(topics[first:end], stretch)
            done = end
        if done < len(batch):
            yield from self._one_by_one(batch[done:], invalid)

    def _one_by_one(
        self, rows: pa.RecordBatch, invalid: Unpublishable
    ) -> Iterator[tuple[str, MessageContent]]:
        for named, payload, data, cells in self._cells(rows):
            topic = named if isinstance(named, str) else _topic(named, invalid)
            if topic is None:
                continue
            if payload is None:
                hint = "filter such rows out, use coalesce, or mark deletions in a column deleted"
                invalid.take(topic, "its payload is null", hint)
                continue
            try:
                envelope, size = _envelope(cells, payload)
            except BusArgumentError as error:
                why = f"its attributes, id, record key or delay cannot be sent: {error.what}"
                invalid.take(topic, why, "correct them, or use null")
                continue
            if envelope and envelope.deleted and payload:
                hint = "select IF(deleted, NULL, payload), or rename the column deleted"
                invalid.take(topic, "it is a deletion and has a payload", hint)
            elif size + len(payload) > MAX_BLOB_BYTES:
                why = "its payload is larger than 2 MiB" + ", with its envelope" * bool(size)
                invalid.take(topic, why, "split or compress it")
            elif data is None:
                yield topic, MessageContent(payload, None, envelope, size)
            elif not 0 < len(data) <= MAX_CIPHERTEXT_BYTES:
                why = f"its sidecar is empty or has more than {MAX_CIPHERTEXT_BYTES:,} bytes"
                invalid.take(topic, why, "use null for a row without one")
            else:
                kind, epoch = self.options.sidecar_type, self.options.sidecar_epoch
                ciphertext = TFHECiphertext(type=kind, data=data, epoch=epoch)
                yield topic, MessageContent(payload, ciphertext, envelope, size)

    def _cells(
        self, rows: pa.RecordBatch
    ) -> Iterable[tuple[str | bytes | None, bytes | None, bytes | None, EnvelopeCells | None]]:
        """Return topics, payloads, ciphertexts and envelopes of a batch."""

        def column(place: int) -> list[bytes | None]:
            # As bytes: Spark's strings need not be UTF-8, as after CAST(payload AS STRING).
            values: list[bytes | None] = rows.column(place).cast(BYTES).to_pylist()
            return values

        topics = repeat(self.topic) if isinstance(self.topic, str) else column(self.topic)
        sidecars = repeat(None) if self.sidecar is None else column(self.sidecar)
        deleted = None if self.envelope.deleted is None else rows.column(self.envelope.deleted)
        payloads = payloads_of(rows.column(self.payload), deleted).to_pylist()
        return zip(topics, payloads, sidecars, self.envelope.cells(rows), strict=False)


def _envelope(cells: EnvelopeCells | None, payload: bytes) -> tuple[MessageEnvelope | None, int]:
    """Return a row's envelope and its size; the client wraps a payload that begins like one."""
    envelope = None if cells is None else envelope_of(cells)
    if envelope is None and not payload.startswith(MARKER):
        return None, 0
    return envelope, len((envelope or MessageEnvelope()).encode())


def _envelope_columns(schema: StructType, options: SinkOptions) -> EnvelopeColumns:
    attributes = _named(schema, "attributesColumn", options.attributes_column, MapType)
    if attributes is not None:
        kind = (field := schema[attributes]).dataType
        assert isinstance(kind, MapType)
        if not (isinstance(kind.keyType, StringType) and isinstance(kind.valueType, StringType)):
            what = f"column {field.name!r} is {kind.simpleString()[:80]}, not map<string,string>"
            raise refusal(what, "cast it")
    job_id = _named(schema, "idColumn", options.id_column, StringType)
    delay = _named(schema, "delayColumn", options.delay_column, NumericType)
    named = EnvelopeColumns(attributes, job_id, delay)
    if any(schema[place].name.lower() == "key" for place in named if place is not None):
        return named
    if (key := _place(schema, ("key",), (StringType, BinaryType))) is None:
        return named  # many tables have a column `deleted` of their own
    return named._replace(key=key, deleted=_place(schema, ("deleted",), (BooleanType,)))


def _check_unsent(schema: StructType, sent: Sequence[int | None]) -> None:
    """Warn of envelope columns that are left out; refuse a copy of messages that loses all three.

    In such a copy, delayed jobs would run at once and repeated ones twice. The columns are not sent
    unasked: several rows may share an id, and groups would skip all but one of them.
    """
    unsent = {
        name: _OF_SOURCE[name][0]
        for place, field in enumerate(schema)
        if (name := field.name.lower()) in _OF_SOURCE
        if place not in sent and isinstance(field.dataType, _OF_SOURCE[name][1])
    }
    what = f"no option names the columns {', '.join(unsent)}, so they would not be sent"
    hint = f"give {', '.join(f'{y}={x}' for x, y in unsent.items())}, or drop them"
    if len(unsent) == len(_OF_SOURCE) and any(UNWRAPPED in each.metadata for each in schema):
        raise refusal(what, hint)
    if unsent.keys() - {"id"}:  # many tables have a column id of their own
        logging.getLogger("luxrelay.archive").warning("sink luxrelay: %s; %s", what, hint)


def _named(schema: StructType, option: str, name: str | None, kind: type[DataType]) -> int | None:
    """Return the place of the column that an option names, if it is given."""
    if name is None:
        return None
    if (place := _place(schema, (name.lower(),), (kind,))) is None:
        raise refusal(f"the rows lack the column that {option} names", "select it")
    return place


def _topic(named: bytes | None, invalid: Unpublishable) -> str | None:
    """Decode a row's topic; report an invalid one to ``invalid`` and return None."""
    if not named:
        invalid.take(None, "its topic is null or empty", "filter such rows out")
        return None
    topic = named.decode(errors="replace")
    if len(named) > MAX_PATH_BYTES or topic.encode() != named:
        why = f"its topic is not UTF-8, or longer than {MAX_PATH_BYTES} bytes"
        invalid.take(topic, why, "filter such rows out")
        return None
    return topic


def _place(
    schema: StructType, names: tuple[str, ...], types: tuple[type[DataType], ...]
) -> int | None:
    found = [(place, each) for place, each in enumerate(schema) if each.name.lower() in names]
    if not found:
        return None
    if len(found) > 1:
        both = " and ".join(repr(each.name) for _, each in found)
        raise refusal(f"the columns {both} could each be the {names[0]}", "select one")
    place, field = found[0]
    if not isinstance(field.dataType, types):
        wanted = " or ".join(kind.typeName() for kind in types)
        what = f"column {field.name!r} is {field.dataType.simpleString()[:80]}, not {wanted}"
        raise refusal(what, "cast it, or use to_json")
    return place
