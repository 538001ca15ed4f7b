"""The workload ``packs``, with a streaming query of Spark among its readers; needs Java too."""

from ..clients import program
from .packs import TOPIC, Packs


class PacksInSpark(Packs):
    def start(self) -> None:
        super().start()
        sync = ",".join(each.sync for each in self.run.cluster.relays)
        spark = self.run.add_client("spark", program("spark_records"), 0, topic=TOPIC, sync=sync)
        self.subscribers.append(spark)


WORKLOAD = PacksInSpark
