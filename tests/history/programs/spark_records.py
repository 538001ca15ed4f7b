"""A streaming query of ``rows=records``, which goes on from its checkpoint."""

from itertools import groupby
from pathlib import Path

from luxrelay.archive import ArchiveSession

from .common import SETTINGS, tell


def take(batch, _):
    rows = batch.select("namespace", "seq", "content_id", "index", "payload", "late").collect()
    for _, message in groupby(sorted(rows, key=lambda row: row[:4]), lambda row: row.content_id):
        records = list(message)
        words = [each.payload.partition(b" ")[0].decode() for each in records]
        tell("records", words=words, late=records[0].late)


if __name__ == "__main__":
    tell("opened")
    options = {"relays": SETTINGS["sync"], "subscribe": SETTINGS["topic"], "rows": "records"}
    # A wiped relay may take with it a planned message that nobody had acknowledged.
    options["failOnDataLoss"] = str(SETTINGS.get("strict", False))
    options |= {"lateColumn": "true", "holePatienceMs": "5000"}
    with ArchiveSession() as session:
        stream = session.spark.readStream.format("luxrelay").options(**options).load().writeStream
        stream = stream.option("checkpointLocation", str(Path(SETTINGS["files"], "checkpoint")))
        stream.foreachBatch(take).trigger(processingTime="3 seconds").start().awaitTermination()
