"""A streaming query of ``rows=records``, which goes on from its checkpoint."""

import time
from pathlib import Path

from luxrelay.archive import ArchiveSession

from .common import SETTINGS, tell


def take(batch, _):
    columns = "namespace", "seq", "pack_id", "index", "content_id", "payload", "late"
    for row in sorted(batch.select(*columns).collect(), key=lambda row: row[:4]):
        word = row.payload.partition(b" ")[0].decode()
        pack = "" if row.pack_id == row.content_id else row.pack_id.hex()
        dwells = row["index"] == 10
        tell("record", word=word, id=row.content_id.hex(), pack=pack, late=row.late, dwells=dwells)
        if dwells:
            time.sleep(0.1)


if __name__ == "__main__":
    tell("opened")
    options = {"relays": SETTINGS["sync"], "subscribe": SETTINGS["topic"], "rows": "records"}
    # A wiped relay may take with it a planned message that nobody had acknowledged.
    options["failOnDataLoss"] = str(SETTINGS.get("strict", False))
    options |= {"lateColumn": "true", "packIdColumn": "true", "holePatienceMs": "5000"}
    with ArchiveSession() as session:
        stream = session.spark.readStream.format("luxrelay").options(**options).load().writeStream
        stream = stream.option("checkpointLocation", str(Path(SETTINGS["files"], "checkpoint")))
        stream.foreachBatch(take).trigger(processingTime="3 seconds").start().awaitTermination()
