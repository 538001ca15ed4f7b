"""Copy the messages of every device's topic into Parquet files, also of devices that come later."""

from pyspark.sql import SparkSession

spark = SparkSession.builder.getOrCreate()
fleet = {"relays": "127.0.0.1:9641", "subscribePattern": "/fleet/**"}
messages = spark.readStream.format("luxrelay").options(**fleet).load()
query = (
    messages.selectExpr("topic", "timestamp", "CAST(payload AS STRING) AS text")
    .writeStream.trigger(processingTime="1 second")
    .start("fleet", format="parquet", checkpointLocation="fleet-checkpoint")
)
query.awaitTermination()
