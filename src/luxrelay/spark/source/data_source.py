"""The Spark data source ``luxrelay``, which reads relays as a stream or a batch.

It is also the entry of the sink (`luxrelay.spark.sink`), since Spark has one class for a format.
It yields verified records or messages, raw and unverified rows (``schema.RAW``), or descriptions of
what to read (`task_source`). `offsets` plans the reads and `partitions` performs them.

Spark runs the planner (`batch_reader` or `stream_reader`) in its own Python process and the tasks
(`read`) on executors, so a reader pickles as its options and `read` is stateless and repeatable. A
task keeps one page of one relay and one Arrow batch in memory. `agreement` decides which of the
relays' statements count.

Source: LP-6421 §2.2; decisions P23, P25, P26, P42, H16, H18, J8.
"""

# PySpark pickles this class, and an annotation names a type that is not imported.
from __future__ import annotations

import json
from collections.abc import MutableMapping
from typing import TYPE_CHECKING, Final

from pyspark.sql.datasource import (
    DataSource,
    DataSourceReader,
    DataSourceStreamReader,
    DataSourceStreamWriter,
    DataSourceWriter,
)
from pyspark.sql.types import StructType

from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.jvm_errors import carried, carry
from luxrelay.spark.source.options import SourceOptions, table_options
from luxrelay.spark.source.planning.batch_reader import RelayBatchReader
from luxrelay.spark.source.task_source import TASKS_DDL
from luxrelay.spark.source.tasks.columns import chosen_columns, offered_schema

if TYPE_CHECKING:
    from luxrelay.spark.source.latest import LatestReader

_KEPT: Final = "luxrelay.options"
"""Key of a table's options in the metadata of its first column."""
_OF_SINK: Final = frozenset({"keyfile", "gateway", "topic"})
"""Options that only a write has; it reports their mistakes in its own terms."""


class LuxRelaySource(DataSource):
    """Reads and publishes messages; `options.SourceOptions` has the options of a read."""

    def __init__(self, options: MutableMapping[str, str]) -> None:
        super().__init__(options)
        self._of_table = table_options(options)
        self._given = self._of_table or {key.lower(): value for key, value in options.items()}
        # Without relays the options may be a table's, which come with its schema, or a write's.
        self._reads_tables = self._given.get("rows") == "latest"
        if "relays" in self._given and not self._reads_tables and not _OF_SINK & self._given.keys():
            SourceOptions.parse(self._given)

    @property
    def _checked(self) -> SourceOptions:
        return SourceOptions.parse(self._given)

    @classmethod
    def name(cls) -> str:
        """The format name."""
        return "luxrelay"

    def schema(self) -> str | StructType:
        """The columns of the rows, or that of tasks.

        Spark gives a table's options to the source when the table is created, and only its schema
        when it is read. So the schema of a table carries them.
        """
        if self._reads_tables:
            return self._table_reader(None).schema()
        if self._checked.deliver == "tasks":
            return TASKS_DDL
        columns = offered_schema(self._checked)
        if self._of_table:
            columns[0].metadata = {_KEPT: json.dumps(self._of_table, sort_keys=True)}
        return columns

    def reader(self, schema: StructType) -> DataSourceReader:
        """Return a batch reader of everything that the relays have now."""
        if self._reads_tables:
            return self._table_reader(schema)
        options = self._options_for(schema)
        # It takes no filters: Spark 4.2 and 4.3 use one scan's plan for all scans of a DataFrame,
        # so a union or a later query would get the rows of another filter.
        return RelayBatchReader(options, chosen_columns(options, schema))

    def streamReader(self, schema: StructType) -> DataSourceStreamReader:  # noqa: N802
        """Return a streaming reader."""
        if self._reads_tables:
            what, hint = "rows=latest is a batch read", "stream the changes with includeKey=true"
            raise carry(ArchiveArgumentError(what, where="source luxrelay", hint=hint))
        # Every task unpickles this class, and needs none of the planning.
        from luxrelay.spark.source.planning.stream_reader import RelayStreamReader  # noqa: PLC0415

        options = self._options_for(schema)
        return RelayStreamReader(options, chosen_columns(options, schema))

    def writer(self, schema: StructType, overwrite: bool) -> DataSourceWriter:
        """Return a writer that publishes the rows of a batch."""
        from luxrelay.spark.sink.writer import RelayWriter  # noqa: PLC0415  # loads the client

        with carried():
            return RelayWriter(self._given, schema, overwrite=overwrite)

    def streamWriter(self, schema: StructType, overwrite: bool) -> DataSourceStreamWriter:  # noqa: N802
        """Return a writer that publishes the rows of each micro-batch."""
        from luxrelay.spark.sink.writer import RelayStreamWriter  # noqa: PLC0415  # as above

        del overwrite  # the output mode complete: every result is published again
        with carried():
            return RelayStreamWriter(self._given, schema)

    def _table_reader(self, schema: StructType | None) -> LatestReader:
        from luxrelay.spark.source.latest import LatestReader  # noqa: PLC0415  # loads the client

        if self._of_table:
            what = "a table of Spark cannot have rows=latest"
            hint = "write CREATE OR REPLACE TEMPORARY VIEW, with the same USING and OPTIONS"
            raise carry(ArchiveArgumentError(what, where="source luxrelay", hint=hint))
        with carried():
            return LatestReader(self._given, schema)

    def _options_for(self, schema: StructType | None) -> SourceOptions:
        """Return the options of a read: those of its table, unless it names relays itself."""
        kept = schema[0].metadata.get(_KEPT) if schema and "relays" not in self._given else None
        return SourceOptions.parse({**json.loads(kept or "{}"), **self._given})


class SourceWithoutTables(LuxRelaySource):
    """The source in a session whose ``spark_catalog`` is another than Spark's own, such as Delta's.

    Spark 4.2 and 4.3 then load every table through their first API for sources
    (``V2SessionCatalog.loadTable``), and a source in Python has only the second.
    """

    def __init__(self, options: MutableMapping[str, str]) -> None:
        if table_options(options):
            error = ArchiveArgumentError(
                "Spark cannot read a table of a Python source while spark_catalog is replaced,"
                " as by Delta",
                where="CREATE TABLE … USING luxrelay",
                hint="write CREATE OR REPLACE TEMPORARY VIEW, with the same USING and OPTIONS",
            )
            raise carry(error)
        super().__init__(options)
