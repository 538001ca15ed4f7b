"""The writers that Spark calls for ``df.write`` and ``writeStream``.

A task ends only when a relay has stored all its rows, and Spark repeats a task or micro-batch that
did not end: delivery is at least once. A published message cannot be taken back, so there is
nothing to abort, and a commit only reports the rows that were skipped. A writer pickles as its
options and columns, which hold no secret.
"""

import uuid
from collections.abc import Iterator, Mapping, Sequence
from itertools import chain
from typing import Final

import pyarrow as pa
from pyspark import TaskContext
from pyspark.sql.datasource import (
    DataSourceArrowWriter,
    DataSourceStreamArrowWriter,
    WriterCommitMessage,
)
from pyspark.sql.types import StructType

from luxrelay.bus import SigningKey
from luxrelay.client import PublisherConfig
from luxrelay.client.core.backoff import WAIT_S
from luxrelay.spark.jvm_errors import carried
from luxrelay.spark.key_file import read_key
from luxrelay.spark.sink.columns import Columns
from luxrelay.spark.sink.credentials import payer
from luxrelay.spark.sink.keys import task_key
from luxrelay.spark.sink.options import SinkOptions, refusal
from luxrelay.spark.sink.publishing import CHUNK_BYTES, Sender, publish
from luxrelay.spark.sink.unpublishable import Unpublishable, report
from luxrelay.spark.source.options import OUTAGE_MS

_QUEUE_RECORDS: Final = 65_536
"""A long queue fills the requests, and risks nothing: Spark runs a killed task again."""
_QUERY_ID: Final = "sql.streaming.queryId"
"""Set for the tasks of a streaming query, also inside ``foreachBatch``; a checkpoint keeps it."""


class _Writer:
    def __init__(self, options: Mapping[str, str], schema: StructType) -> None:
        self._options = SinkOptions.parse(options)
        self._columns = Columns.of(schema, self._options)
        self._write_id = uuid.uuid4().hex

    def write(self, iterator: Iterator[pa.RecordBatch]) -> WriterCommitMessage:
        """Publish the rows of one task; one without rows reads no key and opens no connection."""
        invalid = Unpublishable(self._options.skip_invalid)
        with carried():
            messages = self._columns.messages(iterator, invalid)
            if (first := next(messages, None)) is not None:
                task = TaskContext.get()
                assert task is not None
                publish(self._sender(task), chain([first], messages), invalid)
        return invalid

    def commit(self, messages: Sequence[WriterCommitMessage | None], batchId: int = 0) -> None:  # noqa: N803  # PySpark's
        """Report what the tasks have skipped."""
        del batchId
        report(messages)

    def _sender(self, task: TaskContext) -> Sender:
        options, query_id = self._options, task.getLocalProperty(_QUERY_ID)
        writer_id = options.writer_id or query_id
        outage_ms = options.outage_ms or (OUTAGE_MS if query_id else None)
        config = PublisherConfig(
            wait_s=outage_ms / 1000 if outage_ms else WAIT_S,
            queue_max=_QUEUE_RECORDS if options.pack is None else PublisherConfig().queue_max,
            queue_bytes_max=CHUNK_BYTES,
            remember=bool(writer_id) or not options.derive_keys,  # else the lane is used once
        )
        return Sender(
            key=self._key(task, writer_id),
            relay=options.connection(),
            config=config,
            fee=payer(options),
            replicas=options.replicas,
            trusted_relays=options.trusted_relays,
            open_s=(outage_ms or 0) / 1000,
            pack=options.pack,
            encrypted=options.encrypted,
            owners=options.owners,
        )

    def _key(self, task: TaskContext, writer_id: str | None) -> SigningKey:
        key = read_key(self._options.key_file)
        if not self._options.derive_keys:
            _require_alone(task)
            return key
        if writer_id:
            # A retried stage repeats these numbers, and Python is not told the stage's attempt. Two
            # such tasks share a lane, and each signs again when it finds a sequence taken.
            return task_key(key, writer_id, task.partitionId(), task.attemptNumber())
        # This write cannot be distinguished from a concurrent one, so it uses new lanes.
        return task_key(key, self._write_id, task.partitionId(), task.taskAttemptId())


def _require_alone(task: TaskContext) -> None:
    """Refuse a task that could run beside another one with the same key."""
    if task.partitionId():
        what = "with deriveKeys=false all rows must be in one partition"
        raise refusal(what, "call repartition(1) before the write")
    if (task.getLocalProperty("spark.speculation") or "").strip().lower() == "true":
        what = "with deriveKeys=false a speculative task would compete for the lane"
        raise refusal(what, "turn spark.speculation off, or derive signing keys")


class RelayWriter(_Writer, DataSourceArrowWriter):
    """Publishes the rows of a batch."""

    def __init__(self, options: Mapping[str, str], schema: StructType, *, overwrite: bool) -> None:
        if overwrite:
            raise refusal("a topic cannot be overwritten", 'write with mode("append")')
        super().__init__(options, schema)


class RelayStreamWriter(_Writer, DataSourceStreamArrowWriter):
    """Publishes the rows of each micro-batch; Spark allows the modes append and complete."""
