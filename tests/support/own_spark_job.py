"""A user's job with the source and the sink, in a plain session; prints what it saw as JSON.

Arguments: a sync port, and the sink's options as JSON. It registers no source.
"""

import json
import sys

import pyspark
from pyspark.sql import SparkSession

from luxrelay.archive import stream_status

relays, sink = sys.argv[1], json.loads(sys.argv[2])
spark = SparkSession.builder.master("local[2]").config("spark.sql.shuffle.partitions", 2)
spark = spark.config("spark.driver.host", "127.0.0.1").config("spark.ui.enabled", "false")
spark = spark.getOrCreate()
source = {"relays": relays, "subscribe": "/in"}
seen = {"version": [pyspark.__version__, spark.version]}


def write(rows, topic, mode="append"):
    rows.write.format("luxrelay").options(**sink, topic=topic).mode(mode).save()


def publish(first, last, mode="append"):
    rows = spark.range(first, last, numPartitions=2).selectExpr("CAST(id AS STRING) AS payload")
    write(rows, "/in", mode)


def read(**more):
    return spark.read.format("luxrelay").options(**source, **more).load()


def copy(checkpoint="checkpoint", **more):
    stream = spark.readStream.format("luxrelay").options(**source, **more).load()
    writing = stream.writeStream.format("luxrelay").options(**sink, topic=f"/{checkpoint}")
    return writing.option("checkpointLocation", checkpoint)


def outcome(call):
    try:
        return call()
    except Exception as error:  # noqa: BLE001  its class depends on the version
        return str(error)


publish(0, 4)
seen["read"] = sorted((row.topic, row.payload.decode()) for row in read().collect())
seen["times"] = read().schema["timestamp"].dataType.simpleString()
copy().trigger(availableNow=True).start().awaitTermination()
publish(4, 6)
running = copy().queryName("copy").start()
running.processAllAvailable()
publish(6, 8)
running.processAllAvailable()
running.explain(extended=True)
running.stop()
messages = spark.readStream.format("luxrelay").options(**source).load()
total = messages.groupBy().count().selectExpr("CAST(count AS STRING) AS payload").writeStream
total = total.format("luxrelay").options(**sink, topic="/complete", checkpointLocation="complete")
total.outputMode("complete").trigger(availableNow=True).start().awaitTermination()
each = messages.writeStream.foreachBatch(lambda rows, _: write(rows, "/each"))
query = each.outputMode("update").trigger(availableNow=True).start()
query.awaitTermination()
seen["query"] = query.id
of_raw = f"relays '{relays}', subscribe '/in', 'rows' 'raw'"
spark.sql(f"CREATE TABLE raw USING luxrelay OPTIONS ({of_raw})")
seen["table"] = outcome(lambda: spark.sql("SELECT count(header) FROM raw").collect()[0][0])
job = spark.sql("SELECT 'job' AS payload, map('k', 'v') AS attributes, 'one' AS id, 1.5 AS delay_s")
names = {"attributesColumn": "attributes", "idColumn": "id", "delayColumn": "delay_s"}
job.write.format("luxrelay").options(**sink, **names, topic="/jobs").mode("append").save()
of_jobs = source | {"subscribe": "/jobs", "includeAttributes": "true"}
jobs = spark.read.format("luxrelay").options(**of_jobs).load()
(row,) = jobs.collect()
for name, rows in ("copied", jobs), ("derived", jobs.withColumn("payload", jobs.id.substr(1, 2))):
    seen[name] = outcome(
        rows.write.format("luxrelay").options(**sink, topic="/jobs").mode("append").save
    )
seen["job"] = [row.payload.decode(), row.attributes, row.id, row.delay_s]
seen["overwrite"] = outcome(lambda: publish(0, 1, "overwrite"))
limited = copy("limited", maxRowsPerTrigger=5).start()
limited.processAllAvailable()
limited.stop()
batches = (each for each in limited.recentProgress if each["numInputRows"])
seen["limited"] = [[each["numInputRows"], stream_status(each).lag] for each in batches]
spark.conf.set("spark.sql.python.filterPushdown.enabled", "true")
whole = read()
halves = whole.where("seq < 2").union(whole.where("seq >= 2"))
seen["filtered"] = [sorted(row.seq for row in x.collect()) for x in (halves, whole)]
print("\nSEEN", json.dumps(seen))
