"""``rows=latest``: a batch read of the newest record of each key, from the tables of topics.

Only gateways serve tables, and the client verifies and merges their answers. So a task is a
`Client.table` that is closed as soon as it is current.
"""

import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from itertools import batched
from operator import attrgetter
from typing import ClassVar, Final

import pyarrow as pa
from pyspark.sql.datasource import DataSourceReader, InputPartition
from pyspark.sql.types import StructType

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.bus.records.order import record_order
from luxrelay.client import Client, TopicMessage
from luxrelay.errors import ArchiveArgumentError, ArchiveError, DecryptionError
from luxrelay.spark.gateway import GatewayOptions, OptionTable
from luxrelay.spark.jvm_errors import carried
from luxrelay.spark.key_file import read_key
from luxrelay.spark.rows.fields import FIELD_COLUMNS
from luxrelay.spark.rows.records import ORDER
from luxrelay.spark.rows.schema import MAX_TIMESTAMP_MS
from luxrelay.spark.source.options import selection_of
from luxrelay.spark.source.tasks.columns import among, for_spark
from luxrelay.spark.source.tasks.messages import MESSAGE_ROWS

_WHERE: Final = "source luxrelay"
_OF_SOURCE: Final = ("subscribe", "owners", "keyFile", "failOnDataLoss")
"""The options that mean what they do in other reads."""
_MISTAKES: Final = {"relays": "tables are read at gateways, not at sync ports: give gateway"}
_BATCH_ROWS: Final = 1_000
"""This many of the largest payloads still fit a column of Arrow."""


def _if_it_opens(value_of: Callable[[TopicMessage], object]) -> Callable[[TopicMessage], object]:
    """Return a column that is null for a record of an encrypted topic that does not open."""

    def value_or_none(record: TopicMessage) -> object:
        try:
            return value_of(record)
        except DecryptionError:
            return None

    return value_or_none


_VALUES: Final[Mapping[str, Callable[[TopicMessage], object]]] = {
    "topic": attrgetter("topic"),
    "sender": attrgetter("sender"),
    "timestamp": lambda record: 1_000 * min(record.header.timestamp, MAX_TIMESTAMP_MS),
    "payload": _if_it_opens(attrgetter("payload")),
    "content_id": attrgetter("header.content_id"),
    "attributes": _if_it_opens(lambda record: list(record.attributes.items()) or None),
    "id": attrgetter("id"),
    "key": attrgetter("key"),
    ORDER.name: lambda record: record_order(record._source.header, record.index),  # noqa: SLF001
}
_COLUMNS: Final = pa.schema(map(pa.schema([*MESSAGE_ROWS, *FIELD_COLUMNS, ORDER]).field, _VALUES))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options(GatewayOptions):
    where: ClassVar[str] = _WHERE

    senders: tuple[bytes, ...] | None = None


def _addresses(value: str) -> tuple[bytes, ...]:
    try:
        return tuple(from_hex(each.strip(), ADDRESS_BYTES) for each in value.split(","))
    except ValueError:
        raise ValueError("addresses of 40 hex digits, with commas between them") from None


_TABLE: Final[OptionTable] = (
    ("senders", "senders", _addresses),
    *((name, name, str) for name in ("rows", *_OF_SOURCE)),
)


class LatestReader(DataSourceReader):
    """Has a task for each topic.

    Raises:
        ArchiveArgumentError: an option or a column is unknown, missing or out of range.

    """

    def __init__(self, options: Mapping[str, str], schema: StructType | None) -> None:
        values = _Options.values_of(options, _TABLE, _MISTAKES)
        del values["rows"]
        self._selection = selection_of({x: values.pop(x) for x in _OF_SOURCE if x in values})
        if not self._selection.topics:
            raise ArchiveArgumentError(
                "rows=latest needs topics", where=_WHERE, hint="give subscribe"
            )
        self._options = _Options(**values)
        self._columns = among(_COLUMNS, schema)

    def schema(self) -> StructType:
        """Return the columns for Spark."""
        return for_spark(self._columns)

    def partitions(self) -> list[InputPartition]:
        """Return the tasks."""
        return [*map(InputPartition, dict.fromkeys(self._selection.topics))]

    def read(self, partition: InputPartition) -> Iterator[pa.RecordBatch]:
        """Yield the rows of one topic as Arrow batches."""
        with carried():
            newest = self._newest(partition.value)
        for records in batched(newest, _BATCH_ROWS, strict=False):
            columns = [[*map(_VALUES[name.lower()], records)] for name in self._columns.names]
            yield pa.record_batch(columns, schema=self._columns)

    def _newest(self, topic: str) -> list[TopicMessage]:
        options, selection = self._options, self._selection
        key = read_key(selection.key_file) if selection.key_file else None
        with (
            Client(options.connection(), key=key, owners=dict(selection.owners)) as client,
            client.table(topic, senders=options.senders) as table,
        ):
            reason = table.incomplete
            newest = [*table.values()]
        if unopened := sum(_VALUES["payload"](record) is None for record in newest):
            words = "%s: %d records of %s do not open, and have a null payload"
            logging.getLogger("luxrelay.archive").warning(words, _WHERE, unopened, topic)
        if reason:
            what = f"the table may be stale or lack record keys: {reason}"
            if selection.fail_on_data_loss:
                hint = "run again later, or accept it with failOnDataLoss=false"
                raise ArchiveError(what, where=topic, hint=hint, code="archive.data_loss")
            logging.getLogger("luxrelay.archive").warning("%s: %s: %s", _WHERE, topic, what)
        return newest
