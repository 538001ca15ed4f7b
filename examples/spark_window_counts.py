"""Count a topic's messages in windows of ten seconds, and publish each count when it is final."""

from pyspark.sql import SparkSession
from pyspark.sql.functions import struct, to_json, window

spark = SparkSession.builder.config("spark.sql.shuffle.partitions", 2).getOrCreate()
messages = (
    spark.readStream.format("luxrelay")
    .options(relays="127.0.0.1:9641", subscribe="/chat/1/room", waitForResolved=True)
    .load()
)
counts = (
    messages.withWatermark("timestamp", "1 second")
    .groupBy(window("timestamp", "10 seconds"))
    .count()
    .select(to_json(struct("window.start", "count")).alias("payload"))
)
query = (
    counts.writeStream.format("luxrelay")
    .options(topic="/chat/1/counts", keyFile="counts.pem", checkpointLocation="counts-checkpoint")
    .start()
)
query.awaitTermination()
