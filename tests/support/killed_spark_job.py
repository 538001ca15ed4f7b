"""A stream whose batches 0 and 1 fail once, and whose batch 2 hangs once until it is killed.

Arguments: a sync port, and the sink's options as JSON. Each attempt is a line of the file attempts.
"""

import json
import sys
import time
from contextlib import suppress
from pathlib import Path

from pyspark.errors import StreamingQueryException
from pyspark.sql import SparkSession

relays, sink = sys.argv[1], json.loads(sys.argv[2])
spark = SparkSession.builder.master("local[1]").config("spark.driver.host", "127.0.0.1")
spark = spark.config("spark.ui.enabled", "false").getOrCreate()
source = {"relays": relays, "subscribe": "/in", "maxBytesPerTrigger": "25k"}


def is_first(name):
    with suppress(FileExistsError):
        Path(name).touch(exist_ok=False)
        return True
    return False


def write(rows, number):
    if not (found := sorted(int(row.payload) for row in rows.collect())):
        return
    with Path("attempts").open("a") as file:
        print(json.dumps([number, found]), file=file)
    if number < 2 and is_first(f"fails-{number}"):
        raise RuntimeError("the database is away")
    rows.write.format("luxrelay").options(**sink, topic="/out").mode("append").save()
    if number == 2 and is_first("hangs"):
        time.sleep(3_600)


stream = spark.readStream.format("luxrelay").options(**source).load().writeStream
for _ in range(3):
    query = stream.foreachBatch(write).option("checkpointLocation", "checkpoint").start()
    with suppress(StreamingQueryException):
        query.processAllAvailable()
        query.stop()
        break
    query.stop()
