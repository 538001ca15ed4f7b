"""The sink on a standalone cluster of two workers, with its checkpoint on the S3 server."""

import json
import subprocess
import sys

import pytest
from sink_relay import SinkRelay

from luxrelay.archive import task_key

from .test_archive_cluster import WAIT_S, daemon, standalone  # noqa: F401  a fixture

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
ROWS = 2_000
JOB = """
import json, os, signal, sys

from pyspark import TaskContext

from luxrelay.archive import ArchiveSession
from luxrelay.archive.session import SessionConfig

master, checkpoint, relays, sink, rows = sys.argv[1:]
sink = json.loads(sink)


def dying(batches):
    yield from batches
    task = TaskContext.get()
    assert task.getLocalProperty("spark.speculation") == "false"  # deriveKeys=false reads it
    if (task.partitionId(), task.attemptNumber()) == (1, 0):
        import psutil

        jvm = next(each for each in psutil.Process().parents() if each.name() == "java")
        assert "CoarseGrainedExecutorBackend" in " ".join(jvm.cmdline())
        jvm.kill()


options = (("spark.executor.memory", "512m"), ("spark.executor.cores", "1"))
options += (("spark.speculation", "false"),)
with ArchiveSession(SessionConfig(master=master, options=options)) as session:
    spark = session.spark
    numbers = spark.range(0, int(rows), 1, 2).selectExpr("CAST(id AS STRING) AS payload")
    numbers.write.format("luxrelay").options(**sink, topic="/in").mode("append").save()
    source = spark.readStream.format("luxrelay")
    source = source.options(relays=relays, subscribe="/in", rows="messages")
    copy = source.load().select("payload").mapInArrow(dying, "payload BINARY").writeStream
    copy = copy.format("luxrelay").options(**sink, topic="/out", checkpointLocation=checkpoint)
    query = copy.trigger(availableNow=True).start()
    query.awaitTermination()
    print(query.id)
"""


def test_an_executor_that_dies_loses_no_row(daemon, s3, new_node, tmp_path):  # noqa: F811
    """The repeated task publishes its rows in a lane of its own."""
    master, _ = standalone(daemon)
    relay, checkpoint = SinkRelay(new_node("relay")), s3.root()
    arguments = (master, "s3a" + checkpoint[2:], relay.sync, json.dumps(relay.options), str(ROWS))

    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", JOB, *arguments],
        capture_output=True, text=True, timeout=WAIT_S, check=False, cwd=tmp_path,
    )  # fmt: skip

    assert done.returncode == 0, done.stderr[-4_000:]
    numbers = sorted(b"%d" % n for n in range(ROWS))
    assert relay.payloads("/in") == numbers
    assert len(relay.lanes("/in")) == 2
    assert sorted(set(relay.payloads("/out"))) == numbers
    retry = task_key(relay.key, done.stdout.split()[-1], 1, 1).public_field
    assert len(relay.lanes("/out")[retry]) == ROWS // 2
    assert (s3.on_disk(checkpoint) / "commits" / "0").exists()
    logs = [path for path in tmp_path.glob("worker-*/**/std*") if path.is_file()]
    assert logs
    assert not [path for path in logs if relay.token.encode() in path.read_bytes()]
