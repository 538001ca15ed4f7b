"""Uses the archive in a session that the job has made itself, on whichever PySpark it finds.

Arguments: the PySpark version that is expected, and the archive's root.
"""

import os
import sys
import threading
from pathlib import Path
from unittest.mock import patch

import pytest
from bare_relay import bare_relay, lane_of
from pyspark.sql import SparkSession
from shared_session import check_isolation

from luxrelay.archive import (
    ArchiveReader,
    ArchiveSession,
    audit,
    compact,
    create_views,
    erase,
    ingest,
)
from luxrelay.archive.inputs import RelayInput
from luxrelay.archive.jars import find_jars, find_s3_jars, jar_folders
from luxrelay.archive.service import IngestService, ServiceConfig
from luxrelay.archive.spark_home import unzipped_home
from luxrelay.archive.tables.batches import BatchTables
from luxrelay.archive.tables.root import s3a_settings
from luxrelay.errors import ArchiveError

ROOM, SECRET = "/chat/1/room", "/chat/1/secret"
PAYLOAD = bytes(10_000)


def start_spark():
    jars = [*find_jars(jar_folders()), *find_s3_jars(jar_folders())]
    settings = {
        "spark.driver.extraClassPath": os.pathsep.join(map(str, jars)),
        "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
        "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "spark.sql.session.timeZone": "Pacific/Kiritimati",
        "spark.sql.shuffle.partitions": "2",
        "spark.ui.enabled": "false",
        "spark.python.authenticate.socketTimeout": "120s",
    }
    builder = SparkSession.builder.master("local[2]")
    with unzipped_home(Path.cwd()):  # or each Python process of Spark compiles PySpark again
        return builder.config(map=settings | dict(s3a_settings(os.environ))).getOrCreate()


def archived(out):
    rows = ArchiveReader(out).rows(["seq", "copies"]).to_pylist()
    return sorted((row["seq"], row["copies"]) for row in rows)


def interrupted_runs(session, relays, where):
    """A bounded batch fails before its commit; the next run repeats it, and reads on to the end."""
    for relay in relays:
        relay.publish([ROOM], 1, 2, 3, 4, 5, payload=PAYLOAD)
    write = BatchTables.write

    def fail_second(tables, raw, batch):
        assert batch != 1, "cut off"
        return write(tables, raw, batch)

    with (
        patch.object(BatchTables, "write", fail_second),
        pytest.raises(ArchiveError, match="cut off"),
    ):
        ingest(session, **where, bytes_per_batch=25_000)
    assert archived(where["out"]) == [(1, 2), (2, 2)]
    done = ingest(session, **where, bytes_per_batch=25_000)
    assert [batch.messages for batch in done.batches] == [2, 1]
    assert archived(where["out"]) == [(seq, 2) for seq in range(1, 6)]


def service(session, relays, where):
    """The standing query goes on from the same checkpoint."""
    relays[0].publish([SECRET], 1)
    source = RelayInput(
        relays=where["relays"], namespaces="all", read_mode="all", heads="contiguous",
        starting="earliest", fail_on_data_loss=True, rows_per_batch=100, tasks=1,
        hole_patience_ms=60_000, outage_timeout_ms=0, tls={}, handoff=False,
    )  # fmt: skip
    stop, config = threading.Event(), ServiceConfig(every_s=1, derive_s=3_600)
    IngestService(
        session, source, where["out"], config, stop=stop, progress=lambda _: stop.set(), told=print
    ).run()
    assert archived(where["out"]) == [(1, 1), *((seq, 2) for seq in range(1, 6))]


def upkeep(session, where):
    assert compact(session, out=where["out"], files_min=4).compacted
    assert erase(session, out=where["out"], namespace_id=lane_of(SECRET)).messages == 1
    assert audit(session, **where).complete
    create_views(session.spark, where["out"])
    assert session.spark.table("records").count() == 5


def main(version, out):
    spark = start_spark()
    assert spark.version.startswith(version)
    session = ArchiveSession.attach(spark, tasks=1)
    with bare_relay(Path("one")) as one, bare_relay(Path("two")) as two:
        where = {"relays": [one.address, two.address], "out": out}
        interrupted_runs(session, (one, two), where)
        service(session, (one, two), where)
        upkeep(session, where)
    check_isolation(spark, Path.cwd())
    assert spark.conf.get("spark.sql.parquet.columnarReaderBatchSize") == "4096"
    assert not spark.streams.active


if __name__ == "__main__":
    main(*sys.argv[1:])
