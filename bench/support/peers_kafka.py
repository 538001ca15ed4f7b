"""Kafka as a peer of the benchmarks: brokers of our own on loopback, a mirror, and their client.

`install_peers.py` fetches the broker, MirrorMaker 2, confluent-kafka and Spark's connector.
"""

import importlib
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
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
min.insync.replicas={insync}
offsets.topic.replication.factor={brokers}
log.flush.interval.messages=1
"""
"""Two brokers sync a record before its acknowledgement, as two relays do."""
MIRRORED_PREFIX = "home."
"""MirrorMaker 2 puts this before the name of a topic's copy."""
_MIRROR_SETTINGS = """\
clusters=home,partner
home.bootstrap.servers={home}
partner.bootstrap.servers={partner}
home->partner.enabled=true
partner->home.emit.heartbeats.enabled=false
replication.factor=1
checkpoints.topic.replication.factor=1
heartbeats.topic.replication.factor=1
offset-syncs.topic.replication.factor=1
offset.storage.replication.factor=1
status.storage.replication.factor=1
config.storage.replication.factor=1
"""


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


def create_topic(
    addresses: str, topic: str, config: dict[str, str] | None = None, brokers: int = BROKERS
) -> None:
    """Create a topic with one partition, which keeps a sender's order, on all brokers."""
    admin = library("confluent_kafka.admin")
    client = admin.AdminClient(client_settings(addresses))
    new = admin.NewTopic(topic, 1, brokers, config=config or {})
    client.create_topics([new])[topic].result(WAIT_S)


@contextmanager
def kafka_cluster(folder: Path, brokers: int = BROKERS) -> Iterator[str]:
    """Start the brokers, and yield their addresses with commas between them."""
    java = _java("kafka")
    places = [f"127.0.0.1:{port}" for first in [free_port()] for port in range(first, first + 6)]
    addresses, controllers = places[:brokers], places[-brokers:]
    voters = ",".join(f"{number}@{each}" for number, each in enumerate(controllers))
    folder.mkdir(parents=True)
    with ExitStack() as stack:
        for number, (address, controller) in enumerate(zip(addresses, controllers, strict=True)):
            values = {"address": address, "controller": controller, "voters": voters}
            values |= {"brokers": str(brokers), "insync": str(min(2, brokers))}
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


@contextmanager
def mirror_maker(folder: Path, home: str, partner: str, topics: Iterable[str]) -> Iterator[None]:
    """Copy all topics from one lone broker to another; it begins once these have their copies."""
    folder.mkdir(parents=True)
    settings = folder / "mirror.properties"
    settings.write_text(_MIRROR_SETTINGS.format(home=home, partner=partner))
    command = [*_java("kafka-mirror"), "org.apache.kafka.connect.mirror.MirrorMaker", settings]
    copies = {MIRRORED_PREFIX + each for each in topics}
    client = library("confluent_kafka.admin").AdminClient(client_settings(partner))
    with ExitStack() as stack:
        log = stack.enter_context((folder / "mirror.log").open("wb"))
        mirror = stack.enter_context(subprocess.Popen(command, stdout=log, stderr=log))
        stack.callback(mirror.kill)
        until = time.monotonic() + 3 * WAIT_S
        while not copies <= client.list_topics(timeout=WAIT_S).topics.keys():
            if mirror.poll() is not None or time.monotonic() > until:
                said = (folder / "mirror.log").read_text()[-1000:]
                raise TimeoutError(f"MirrorMaker 2 did not come up: {said}")
            time.sleep(0.5)
        yield


def _java(jars: str) -> list[str]:
    return ["java", "-Xmx1g", "-cp", f"{_installed(FOLDER / jars)}/*"]


def _await_brokers(addresses: str) -> None:
    client = library("confluent_kafka.admin").AdminClient(client_settings(addresses))
    until = time.monotonic() + WAIT_S
    while len(client.list_topics(timeout=WAIT_S).brokers) <= addresses.count(","):
        if time.monotonic() > until:
            raise TimeoutError("Kafka did not come up")
        time.sleep(0.2)
