"""The programs of the Spark guides work as they are printed, on real relays."""

import json
import re
import time
from contextlib import closing
from datetime import UTC, datetime

import pyarrow.parquet as pq
import pytest
from clusters import Cluster
from tests.integration.archive.test_spark_versions import WAIT_S, environment, job, log_of
from tests.integration.cluster.test_roster_spreads import steward  # noqa: F401  a fixture

from luxrelay import Client
from luxrelay.cli.main import main
from luxrelay.node.folder import read_runtime

from .output import ShownOutput
from .test_docs_commands import blocks

pytestmark = [pytest.mark.slow, pytest.mark.spark, pytest.mark.long]
SETTINGS = "--conf spark.ui.enabled=false --conf spark.sql.shuffle.partitions=1 pyspark-shell"


@pytest.fixture
def variables(tmp_path):
    return environment(tmp_path) | {"PYSPARK_SUBMIT_ARGS": SETTINGS}


@pytest.fixture
def until(tmp_path, eventually):
    def wait(process, condition):
        eventually(lambda: process.poll() is not None or condition(), WAIT_S, every_s=1)
        assert process.poll() is None, log_of(tmp_path)[-6_000:]

    return wait


def test_a_day_and_its_running_totals_are_whole_after_cuts(steward, tmp_path, variables, until):  # noqa: F811
    shipper, carrier = steward.admit("shipper"), steward.admit("carrier")
    steward.send(shipper, carrier)

    def charge(firm, cents):
        with firm.client() as client:
            client.publish("/freight/1/charges", json.dumps({"cents": cents}))

    def charge_unseen(cents):
        """Leave a charge at the carrier, which the shipper cannot reach."""
        shipper.stop(1)
        charge(carrier, cents)
        carrier.stop(1)
        shipper.start(1)

    def total():
        lines = (x for y in tmp_path.glob("totals/*.json") for x in y.read_text().splitlines())
        return sum(json.loads(line)["cents"] for line in lines)

    shipper.start(1)
    carrier.start(1)
    charge(carrier, 1)
    with shipper.client() as client:
        known_ms = client.resolved("/freight/1/charges", datetime.now(UTC)).known_since_ms
    time.sleep(max(0, known_ms / 1000 - time.time()) + 0.01)
    since = datetime.now(UTC).isoformat()
    charge(carrier, 20)
    charge_unseen(300)
    period = since, datetime.now(UTC).isoformat()
    time.sleep(3)
    charge(shipper, 4_000)
    program = "".join(blocks("docs/how-to/close-a-day.md", "python"))
    program = program.replace("127.0.0.1:9641", shipper.at().sync).replace("1 hour", "1 second")
    (tmp_path / "close_day.py").write_text(program)

    with job(tmp_path, variables, "-u", "close_day.py", *period) as process:
        until(process, lambda: "is still open" in log_of(tmp_path))
        assert "carrier" in log_of(tmp_path)
        carrier.start(1)
        until(process, total)
        with ShownOutput("docs/how-to/close-a-day.md") as shown:
            shown.check(re.search("closed with .*", log_of(tmp_path))[0])

        charge_unseen(50_000)
        time.sleep(3)
        charge(shipper, 0)  # it would move the watermark past the carrier's charge
        until(process, lambda: "source luxrelay: only messages from" in log_of(tmp_path))
        carrier.start(1)
        until(process, lambda: total() == 54_321)


def test_the_production_stream_names_a_dead_relay_and_goes_on(tmp_path, variables, until):
    folder, token = tmp_path / "cluster", tmp_path / "cluster/app.token"
    assert main(["cluster", "init", "--pattern", "/shop/**", "--out", str(folder)]) == 0
    for config in folder.glob("*/relay.toml"):
        listening = '[gateway]\ngrpc_listen = "127.0.0.1:0"\n'
        config.write_text(config.read_text().replace("[gateway]\n", listening))
    program = "".join(blocks("docs/how-to/spark-in-production.md", "python"))
    program = program.replace("/run/secrets/spark.token", str(token)).replace("/data/", "")

    (shown,) = blocks("docs/how-to/spark-in-production.md", "text")

    def copied():
        logs = (
            x.read_text().splitlines()[1:] for x in tmp_path.glob("shop/_spark_metadata/[0-9]*")
        )
        files = {json.loads(line)["path"] for lines in logs for line in lines}
        return sorted(x for file in files for x in pq.read_table(file)["payload"].to_pylist())

    with closing(Cluster(folder)) as cluster:
        cluster.start(1, 2, 3)
        relays = [read_runtime(folder / f"relay-{n}/data") for n in (1, 2, 3)]
        for number, relay in enumerate(relays, 1):
            program = program.replace(f"relay-{number}.example:9645", relay.grpc)
        (tmp_path / "copy_shop.py").write_text(program)
        with (
            job(tmp_path, variables, "copy_shop.py") as process,
            Client(relays[0].gateway, token.read_text().strip()) as client,
        ):
            well, one_dead = shown.replace("relay-3.example:9645", relays[2].grpc).splitlines()
            until(process, lambda: well in log_of(tmp_path))
            client.publish("/shop/1/sales", "apples")
            until(process, copied)
            cluster.kill(3)
            until(process, lambda: one_dead in log_of(tmp_path))
            client.publish("/shop/1/returns", "pears")
            until(process, lambda: copied() == [b"apples", b"pears"])
