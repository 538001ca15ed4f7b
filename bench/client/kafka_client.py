"""Kafka's counterpart of `records_client`, with record keys. It takes the same lines."""

import json
import sys
from contextlib import closing
from functools import partial
from types import SimpleNamespace

from bench.client.records_client import calls, measured
from bench.support import peers_kafka
from bench.support.systems import WAIT_S


def send(job: SimpleNamespace) -> None:
    """Send the records, each with one call."""
    producer = peers_kafka.library().Producer(peers_kafka.client_settings(job.brokers))
    _, records = calls(job)
    producer.produce(job.topic, b"first")
    producer.flush(WAIT_S)
    with measured():
        for number, _, payload in records:
            while True:
                try:
                    producer.produce(job.topic, payload, f"c{number % 9973}")
                    break
                except BufferError:  # its queue is full
                    producer.poll(0.005)
        if producer.flush(WAIT_S):
            sys.exit("Kafka has not stored every record")


def read(job: SimpleNamespace) -> None:
    """Read and compare the records, once the first has shown that the topic is mirrored."""
    library = peers_kafka.library()
    options = {"group.id": "bench", "enable.auto.commit": False}
    _, records = calls(job)
    with closing(library.Consumer(peers_kafka.client_settings(job.brokers) | options)) as consumer:
        consumer.assign([library.TopicPartition(job.topic, 0, 0)])
        messages = iter(partial(consumer.poll, WAIT_S), None)
        next(messages)
        with measured():
            for _, _, payload in records:
                if next(messages).value() != payload:
                    sys.exit("a record is missing, changed or out of order")


if __name__ == "__main__":
    given = SimpleNamespace(**json.loads(sys.stdin.readline()))
    {"send": send, "read": read}[given.role](given)
