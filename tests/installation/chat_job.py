"""A team's Spark job: publishes a file of chat lines, and prints how many it reads back."""

import json
import sys

from pyspark.sql import SparkSession

lines, sink, source = sys.argv[1], *map(json.loads, sys.argv[2:])
spark = SparkSession.builder.master("local[2]").config("spark.ui.enabled", "false").getOrCreate()
rows = spark.read.schema("topic STRING, payload STRING, pack BOOLEAN").json(lines)
for pack in ("false", "true"):
    chosen = rows.where(f"pack = {pack}").drop("pack")
    chosen.write.format("luxrelay").options(**sink, pack=pack).mode("append").save()
print(spark.read.format("luxrelay").options(**source).load().count())
