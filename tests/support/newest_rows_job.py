"""A user's stream into two Delta tables: all records, and the newest of each key.

Arguments: the source's options as JSON, and the manual's MERGE. While the file hold exists, a
micro-batch waits between its two commits, and the file held says so.
"""

import json
import os
import sys
import time
from pathlib import Path

from pyspark.sql import SparkSession

from luxrelay.archive.jars import find_jars, jar_folders

settings = {
    "spark.driver.host": "127.0.0.1",
    "spark.driver.extraClassPath": os.pathsep.join(map(str, find_jars(jar_folders()))),
    "spark.sql.extensions": "io.delta.sql.DeltaSparkSessionExtension",
    "spark.sql.catalog.spark_catalog": "org.apache.spark.sql.delta.catalog.DeltaCatalog",
    "spark.sql.shuffle.partitions": "1",
    "spark.databricks.delta.snapshotPartitions": "1",
    "spark.ui.enabled": "false",
    "spark.ui.showConsoleProgress": "false",
}
spark = SparkSession.builder.master("local[2]").config(map=settings).getOrCreate()
columns = (
    "topic STRING, key STRING, payload BINARY, deleted BOOLEAN, timestamp TIMESTAMP, "
    "key_order BINARY"
)
spark.sql(f"CREATE TABLE newest ({columns}) USING delta LOCATION '{Path('newest').absolute()}'")


def write(changes, number):
    once = {"txnAppId": "all", "txnVersion": number}
    changes.write.format("delta").options(**once).mode("append").save(str(Path("all").absolute()))
    while number and Path("hold").exists():
        Path("held").touch()
        time.sleep(0.2)
    changes.createOrReplaceTempView("changes")
    changes.sparkSession.sql(sys.argv[2])


source = spark.readStream.format("luxrelay").options(**json.loads(sys.argv[1])).schema(columns)
writer = source.load().writeStream.foreachBatch(write).option("checkpointLocation", "checkpoint")
writer.trigger(availableNow=True).start().awaitTermination()
