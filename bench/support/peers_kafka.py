"""Kafka as a peer of the benchmarks: three brokers of our own on loopback, and their client.

`install_peers.py` fetches the broker, confluent-kafka and Spark's connector.
"""

import importlib
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

from bench.support.install_peers import FOLDER, KAFKA_CLIENT_FOLDER
from bench.support.systems import WAIT_S, free_port

BROKERS = 3
_CLUSTER_ID = "bHV4cmVsYXktYmVuY2gtMQ"
_SETTINGS = """\
process.roles=broker,controller
node.id={number}
log.dirs={data}
listeners=PLAINTEXT://{address},CONTROLLER://{controller}
advertised.listeners=PLAINTEXT://{address}
controller.listener.names=CONTROLLER
controller.quorum.voters={voters}
min.insync.replicas=2
log.flush.interval.messages=1
"""
"""Two brokers sync a record before its acknowledgement, as two relays do."""


def _installed(folder: Path) -> Path:
    if not folder.exists():
        raise FileNotFoundError(f"{folder.name}: run bench/support/install_peers.py")
    return folder


def library(name: str = "confluent_kafka") -> ModuleType:
    """Return a module of Kafka's client for Python."""
    if (folder := str(_installed(KAFKA_CLIENT_FOLDER))) not in sys.path:
        sys.path.append(folder)
    return importlib.import_module(name)


def connector_jars() -> list[Path]:
    """Return the jars with which Spark reads Kafka."""
    return sorted(_installed(FOLDER / "kafka-spark").glob("*.jar"))


def client_settings(addresses: str) -> dict[str, Any]:
    """Return what every client needs; without the level it logs each broker that is starting."""
    return {"bootstrap.servers": addresses, "log_level": 0}


def create_topic(addresses: str, topic: str, config: dict[str, str] | None = None) -> None:
    """Create a topic with one partition, which keeps a sender's order, on all brokers."""
    admin = library("confluent_kafka.admin")
    client = admin.AdminClient(client_settings(addresses))
    new = admin.NewTopic(topic, 1, BROKERS, config=config or {})
    client.create_topics([new])[topic].result(WAIT_S)


@contextmanager
def kafka_cluster(folder: Path) -> Iterator[str]:
    """Start the brokers, and yield their addresses with commas between them."""
    java = ["java", "-Xmx1g", "-cp", f"{_installed(FOLDER / 'kafka')}/*"]
    places = [f"127.0.0.1:{port}" for first in [free_port()] for port in range(first, first + 6)]
    addresses, controllers = places[:BROKERS], places[BROKERS:]
    voters = ",".join(f"{number}@{each}" for number, each in enumerate(controllers))
    folder.mkdir(parents=True)
    with ExitStack() as stack:
        for number, (address, controller) in enumerate(zip(addresses, controllers, strict=True)):
            values = {"address": address, "controller": controller, "voters": voters}
            settings = folder / f"{number}.properties"
            settings.write_text(
                _SETTINGS.format(number=number, data=folder / str(number), **values)
            )
            formatting = [*java, "kafka.tools.StorageTool", "format", "-t", _CLUSTER_ID]
            subprocess.run([*formatting, "-c", settings], check=True, capture_output=True)
            log = stack.enter_context((folder / f"{number}.log").open("wb"))
            broker = subprocess.Popen([*java, "kafka.Kafka", settings], stdout=log, stderr=log)
            stack.enter_context(broker)
            stack.callback(broker.kill)  # an orderly stop waits for a quorum that has gone
        _await_brokers(",".join(addresses))
        yield ",".join(addresses)


def _await_brokers(addresses: str) -> None:
    client = library("confluent_kafka.admin").AdminClient(client_settings(addresses))
    until = time.monotonic() + WAIT_S
    while len(client.list_topics(timeout=WAIT_S).brokers) < BROKERS:
        if time.monotonic() > until:
            raise TimeoutError("Kafka did not come up")
        time.sleep(0.2)
