"""A user's stream from the source into a Delta table, started again after a failure.

Argument: the source's options as JSON. The file status has the newest `stream_status` as JSON. A
data loss ends the job with the code 3.
"""

import json
import os
import sys
from pathlib import Path

from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession

from luxrelay.archive import stream_status
from luxrelay.archive.jars import find_jars, jar_folders

settings = {
    "spark.driver.host": "127.0.0.1",
    "spark.driver.extraClassPath": os.pathsep.join(map(str, find_jars(jar_folders()))),
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.sql.shuffle.partitions": "2",
    "spark.databricks.delta.snapshotPartitions": "1",
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
}
spark = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()
records = spark.readStream.format("luxrelay").options(**json.loads(sys.argv[1])).load()
writer = records.select("topic", "payload", "content_id").writeStream.format("delta")
writer = writer.trigger(processingTime="1 second").option("checkpointLocation", "checkpoint")

while True:
    query = writer.start(str(Path("table").absolute()))
    try:
        while not query.awaitTermination(0.5):
            if status := stream_status(query.lastProgress):
                names = "lag", "missing", "lost", "missed", "disputed_losses"
                shown = {name: getattr(status, name) for name in names}
                shown["refused"] = sorted(status.refused)
                Path("status.new").write_text(json.dumps(shown, default=dict))
                Path("status.new").replace("status")
    except StreamingQueryException as error:
        print(f"FAILED {error}"[:4_000], flush=True)
        if "failOnDataLoss=false" in str(error) and "were deleted" in str(error):
            sys.exit(3)
