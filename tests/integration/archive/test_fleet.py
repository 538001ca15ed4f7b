"""Spark follows a pattern while topics are added and a relay is killed.

``LUXRELAY_FLEET_TOPICS=20000`` runs it at the size of a fleet.
"""

import json
import os
from contextlib import closing
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from clusters import Cluster
from released_programs import versions_of

from luxrelay import Client
from luxrelay.archive import ArchiveReader, audit, erase, ingest
from luxrelay.archive.query.names import note_topics
from luxrelay.archive.tables.folder import open_folder
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main

pytestmark = [pytest.mark.spark, pytest.mark.slow]
TOPICS = int(os.environ.get("LUXRELAY_FLEET_TOPICS", "60"))
WAIT_S = 240 + TOPICS // 20


class Fleet:
    def __init__(self, cluster, said):
        self.cluster, self.sent = cluster, []
        self.gateways = [cluster.moved(each["gateway"]) for each in said["relays"]]
        self.relays = [cluster.moved(f"127.0.0.1:{port}") for port in (9641, 9661)]
        self.token = Path(said["tokenFile"]).read_text().strip()

    def publish(self, relay, devices, text, *, replicas=1):
        topics = [f"/fleet/{device % 7}/{device}" for device in devices]
        with Client(self.gateways[relay - 1], self.token, replicas=replicas) as client:
            for topic in [*topics, "/shop/orders"]:
                client.send(topic, text)
            client.flush()
        self.sent += [(topic, text) for topic in topics]


@pytest.fixture
def fleet(spark, tmp_path, capsys):  # noqa: ARG001  Spark forks, so it starts before gRPC
    folder = tmp_path / "cluster"
    patterns = ["--pattern", "/fleet/**", "--pattern", "/shop/*"]
    assert main(["cluster", "init", f"--out={folder}", "--relays=2", *patterns, "--json"]) == 0
    said = json.loads(capsys.readouterr().out)
    with closing(Cluster(folder, one_disk=True)) as cluster:
        cluster.start(1, 2)
        yield Fleet(cluster, said)


@pytest.mark.parametrize("text", versions_of("examples/spark_fleet.py"))
def test_the_example_misses_nothing(text, fleet, tmp_path, eventually):
    text = text.removesuffix("query.awaitTermination()\n")
    text = text.replace("127.0.0.1:9641", ",".join(fleet.relays))
    for name in ('"fleet",', '"fleet-checkpoint"'):
        text = text.replace(name, f'"{tmp_path}/{name[1:]}')
    names, first = {}, TOPICS * 9 // 10

    def copied():
        assert names["query"].isActive, names["query"].exception()
        log = (tmp_path / "fleet/_spark_metadata").glob("[0-9]*")
        files = {json.loads(x)["path"] for each in log for x in each.read_text().splitlines()[1:]}
        rows = [row for path in files for row in pq.read_table(path).to_pylist()]
        return len(rows) >= len(fleet.sent) and sorted((x["topic"], x["text"]) for x in rows)

    fleet.publish(1, range(first), "before")
    exec(text, names)  # noqa: S102  our own example
    try:
        eventually(copied, WAIT_S, every_s=0.5)
        fleet.publish(1, range(first - 5, first + 5), "as it dies", replicas=2)
        fleet.cluster.kill(1)
        fleet.publish(2, range(first, TOPICS), "after")
        assert eventually(copied, WAIT_S, every_s=0.5) == sorted(fleet.sent)
    finally:
        names["query"].stop()


@pytest.mark.long
def test_an_archive_of_a_pattern_is_complete_and_names_its_topics(spark, fleet, tmp_path):
    options, first = {"relays": fleet.relays, "out": tmp_path / "archive"}, TOPICS * 9 // 10
    fleet.publish(1, range(first), "before")
    ingest(spark, **options, pattern="/fleet/**", derived=False)
    fleet.cluster.kill(1)
    fleet.publish(2, range(first - 5, TOPICS), "after")
    assert len(audit(spark, **options).behind) == TOPICS - first + 5

    ingest(spark, **options, pattern="/fleet/**")

    rows = ArchiveReader(options["out"]).sql("SELECT room, text FROM chat").to_pylist()
    assert sorted((row["room"], row["text"]) for row in rows) == sorted(fleet.sent)
    report = audit(spark, out=options["out"], relays=fleet.relays[1:])
    assert (report.complete, report.unnamed) == (True, 0)

    topic = topic_namespace("/fleet/0/0")
    erase(spark, out=options["out"], namespace_id=topic)
    note_topics(open_folder(options["out"]), {topic: "/fleet/0/0"})
    assert ArchiveReader(options["out"]).sql("SELECT * FROM topics").num_rows == TOPICS - 1
