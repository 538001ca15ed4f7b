"""`read_arrow`: a batch read of the source, run in this process without Spark."""

import json
from collections.abc import Iterable, Sequence
from datetime import datetime

import pyarrow as pa

from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.clock import Clock
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.planning.batch_tasks import batch_tasks
from luxrelay.spark.source.tasks.columns import offered_columns
from luxrelay.spark.source.tasks.partitions import read_partition


def read_arrow(
    relays: str | Iterable[str],
    topic: str | Iterable[str] | None = None,
    *,
    since: datetime | int | str | None = None,
    until: datetime | int | str | None = None,
    columns: Sequence[str] | None = None,
    **options: object,
) -> pa.Table:
    """Return the verified records of some topics as an Arrow table; needs no Spark and no Java.

    Rows, columns and failures are those of a batch read of the Spark source.

    Args:
        relays: Their sync or gRPC ports, as ``host:port``.
        topic: One or several; None for all, or for the option ``subscribePattern``.
        since: Leave out what was signed earlier: a time with a zone, or Unix milliseconds.
        until: Wait until no earlier record can come, and leave out the later ones.
        columns: Keep only these.
        **options: Further options of the source, such as ``tokenFile="spark.token"``.

    Raises:
        ArchiveArgumentError: an option or a column is unknown, or no relay has the topic.
        ArchiveError: ``archive.data_loss``: the table would lack records.
        SyncUnreachableError: a relay that is needed does not answer.

    """
    named = {
        "relays": relays if isinstance(relays, str) else ",".join(relays),
        "subscribe": None if topic is None else [topic] if isinstance(topic, str) else [*topic],
        "startingTimestamp": since,
        "endingTimestamp": until,
    }
    given = (*options.items(), *named.items())
    parsed = SourceOptions.parse({x: _text(y) for x, y in given if y is not None})
    if parsed.wait_for_resolved or parsed.deliver != "rows":
        what = "waitForResolved and deliver are options of streams"
        raise ArchiveArgumentError(what, where="read_arrow", hint="give until for a whole period")
    schema = _chosen(offered_columns(parsed), columns)
    tasks = batch_tasks(parsed, Clock())
    batches = (rows for task in tasks for rows in read_partition(parsed, task, schema))
    return pa.Table.from_batches(batches, schema)


def _text(value: object) -> str:
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds")
    return json.dumps(value, default=str) if isinstance(value, bool | list | dict) else str(value)


def _chosen(offered: pa.Schema, names: Sequence[str] | None) -> pa.Schema:
    if names is None:
        return offered
    if isinstance(names, str) or not names or not {*names} <= {*offered.names}:
        hint = f"give a list of some of {', '.join(offered.names)}"
        raise ArchiveArgumentError(f"{names!r} are no columns", where="read_arrow", hint=hint)
    return pa.schema(map(offered.field, dict.fromkeys(names)))
