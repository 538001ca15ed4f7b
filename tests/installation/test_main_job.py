"""Real chat and packed logs go into Delta beside an installed PySpark 4.2, all else from wheels.

The driver is killed within a micro-batch, and its tokens are revoked before their successors come.
``LUXRELAY_CHAT_LINES`` takes only the first lines, and ``LUXRELAY_PLAIN_LINES`` sets how many are
signed one by one; the others are packed.
"""

import gzip
import json
import os
import signal
import struct
import subprocess
import time
from collections import Counter
from contextlib import closing, contextmanager, suppress
from itertools import islice, pairwise
from pathlib import Path

import psutil
import pytest
import tomlkit
from clusters import Cluster
from deltalake import DeltaTable
from ports import held_port
from tests.integration.archive.test_spark_versions import LINK_HOME

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.keyfile import create_key_file
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import read_runtime

from .conftest import ROOT, WAIT_S

DATA = ROOT.parent / "shared" / "data" / "ubuntu-irc.jsonl.gz"
PYSPARK = ROOT / ".make/pyspark-4.2"
LINES = int(os.environ.get("LUXRELAY_CHAT_LINES", "1000000"))
PLAIN = int(os.environ.get("LUXRELAY_PLAIN_LINES", "20000"))
CHAT, LOGS = "/chat/1/ubuntu", ["/logs/1/web", "/logs/1/mail", "/logs/1/database"]
LIBRARIES = {
    "oldest": ["grpcio==1.75.1", "protobuf==5.28.3", "numpy==2.3.2", "pyarrow==22.0.0"],
    "newest": [],
}
"""What the platform has beside PySpark; the first are the lower bounds of the extra ``spark``."""
pytestmark = [
    pytest.mark.skipif(not DATA.exists(), reason=f"the chat messages are not at {DATA}"),
    pytest.mark.skipif(
        not PYSPARK.exists(), reason="make nightly PART=installation fetches PySpark 4.2"
    ),
]


@pytest.fixture
def platform(environment, wheel, libraries):
    def installed():
        return {each.name for each in environment.packages.glob("*.dist-info")}

    (environment.packages / "platform.pth").write_text(f"{PYSPARK}\n")
    install = "install", "--only-binary", ":all:", "--no-compile"
    environment.pip(*install, "py4j==0.10.9.9", *LIBRARIES[libraries])
    before = installed()

    environment.pip(*install, f"{wheel}[delta]")

    assert before <= installed()
    assert not {x.split("-")[0] for x in installed()} & {"pyspark", "libp2p"}
    environment.run("-m", "luxrelay.archive.jars")
    # Spark gives its Python ten seconds to start, which compiling a zipped PySpark may use up.
    environment.run("-c", LINK_HOME, home := environment.python.parents[1] / "spark-home")
    environment.variables |= {
        "SPARK_HOME": str(home),
        "PYSPARK_PYTHON": str(environment.python),
        "SPARK_LOCAL_IP": "127.0.0.1",
        "SPARK_SUBMIT_OPTS": "-XX:TieredStopAtLevel=1",
    }
    return environment


class Relay:
    """A running relay, and the file with Spark's token for it."""

    def __init__(self, home):
        self.at, self.token_file = read_runtime(home / "data"), home / "spark.token"
        self._tokens = TokenFile(home / "keys", 10)
        self.renew()

    def renew(self):
        text, self._token = self._tokens.new("spark", ["read"], time.time_ns() // 10**6)
        self.token_file.write_text(text)

    def revoke(self):
        self._tokens.revoke(self._token.id)


@pytest.fixture
def relays(tmp_path, platform, linked_by):
    del platform  # first, so that the relays do not run during the installation
    folder = tmp_path / "relays"
    assert not main(
        ["cluster", "init", f"--out={folder}", *(f"--topic={x}" for x in (CHAT, *LOGS))]
    )
    with closing(Cluster(folder)) as cluster:
        for path in folder.glob("*/relay.toml"):
            config = tomlkit.parse(path.read_text())
            config["gateway"]["grpc_listen"] = f"127.0.0.1:{held_port()}"
            config.setdefault("store", {})["ttl_ms"] = 86_400_000
            if linked_by == "gossip":
                config["gossip"]["bootstrap"] = config["gossip"].pop("peers")
                del config["sync"]["peers"]
            path.write_text(tomlkit.dumps(config))
        cluster.start(1, 2, 3)
        yield [Relay(home) for home in sorted(folder.glob("relay-*"))]


def publish_chat(platform, relay, folder):
    with gzip.open(DATA, "rt", encoding="utf-8") as file:
        lines = [line.rstrip("\n") for line in islice(file, LINES)]
    rows = ({"topic": CHAT, "payload": x, "pack": n >= PLAIN} for n, x in enumerate(lines))
    (folder / "chat.jsonl").write_text("\n".join(map(json.dumps, rows)))
    create_key_file(folder / "sink.pem", SigningKey.generate())
    sink = {"gateway": relay.at.gateway, "keyFile": str(folder / "sink.pem")}
    sink |= {"tokenFile": str(folder / "relays/app.token"), "outageTimeoutMs": "300000"}
    source = {"relays": relay.at.grpc, "tokenFile": str(relay.token_file), "subscribe": CHAT}
    job = Path(__file__).with_name("chat_job.py")

    said = platform.run(job, folder / "chat.jsonl", json.dumps(sink), json.dumps(source))

    assert int(said.split()[-1]) == len(lines)
    return Counter((topic_namespace(CHAT), each.encode()) for each in lines)


def publish_logs(relays, folder, part, count):
    """Publish each log at another relay; now and then a record is larger than a pack."""
    sent, token = Counter(), (folder / "relays/app.token").read_text().strip()
    for number, (relay, topic) in enumerate(zip(relays, LOGS, strict=True)):
        gateway = connect(relay.at.gateway, token, connect_s=120)
        with Client(gateway, key=folder / f"log-{number}.pem", pack=True) as client:
            for line in range(count):
                record = f"{part} {line}".ljust(line % 200 if line % 5000 else 70_000).encode()
                client.send(topic, record)
                sent[topic_namespace(topic), record] += 1
    return sent


def records_of(blob):
    """Split a blob as docs/reference/wire-formats.md says, without the package's code."""
    _, is_pack, pack = blob.partition(b"\xfflux.pack.1\x00")
    if not is_pack:
        return [blob]
    count, columns = struct.unpack_from(">HB", pack)
    data = pack[3 + 4 * count * columns :]
    return [data[a:b] for a, b in pairwise((0, *struct.unpack_from(f">{count}I", pack, 3)))]


def archived(out):
    """Return the number of messages in Delta, and their records by topic."""
    rows = (
        DeltaTable(out / "messages")
        .to_pyarrow_dataset()
        .to_table(columns=["parent_id", "blob", "remainder"])
        .to_pylist()
    )
    whole = (row for row in rows if row["blob"] is not None)
    found = ((x["parent_id"], y) for x in whole for y in records_of(x["remainder"] or x["blob"]))
    return len(rows), Counter(found)


def batches(out, log):
    """Return the numbers in Spark's log of planned or of committed micro-batches."""
    return {int(each.name) for each in out.glob(f"checkpoints/**/{log}/[0-9]*")}


@contextmanager
def driver(platform, words, log):
    """Run the archive until the block ends, and then kill it with its JVM."""
    command = [platform.python, "-m", "luxrelay", "archive", "ingest", "--every=2", *words]
    with log.open("ab") as output:
        process = subprocess.Popen(
            [*command, f"--spark-log={log}"], env=platform.variables, cwd=log.parent,
            stdout=output, stderr=output,
        )  # fmt: skip

    def wait_until(reached, every_s=0.05):
        deadline = time.monotonic() + WAIT_S
        while not reached():
            assert process.poll() is None, log.read_text()[-8000:]
            assert time.monotonic() < deadline, log.read_text()[-8000:]
            time.sleep(every_s)

    try:
        yield process, wait_until
    finally:
        with suppress(psutil.NoSuchProcess):
            for each in [process, *psutil.Process(process.pid).children(recursive=True)]:
                with suppress(psutil.NoSuchProcess):
                    each.kill()
        process.wait()


@pytest.mark.parametrize(("linked_by", "libraries"), [("cluster", "oldest"), ("gossip", "newest")])
def test_every_record_is_in_delta_once(platform, relays, tmp_path):
    out, log = tmp_path / "archive", tmp_path / "ingest.log"
    words = [f"--out={out}", *(f"--relay={x.at.grpc}" for x in relays)]
    words += [f"--token-file={x.at.grpc}={x.token_file}" for x in relays]
    sent = publish_chat(platform, relays[0], tmp_path)
    log_lines = sent.total() // 10
    ingest = [*words, f"--rows-per-batch={min(PLAIN, sent.total()) // 2}"]
    sent += publish_logs(relays, tmp_path, "first", log_lines)

    with driver(platform, ingest, log) as (_, wait_until):
        wait_until(lambda: 1 in batches(out, "offsets"))
    assert batches(out, "commits") == {0}

    with driver(platform, ingest, log) as (process, wait_until):
        wait_until(lambda: 1 in batches(out, "commits"))
        for relay in relays:
            relay.revoke()
        wait_until(lambda: "UNAUTHENTICATED" in log.read_text(), every_s=1)
        sent += publish_logs(relays, tmp_path, "second", log_lines)
        for relay in relays:
            relay.renew()
        wait_until(lambda: archived(out)[1].total() >= sent.total(), every_s=15)
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S) == 0, log.read_text()[-8000:]

    audit = json.loads(platform.run("-m", "luxrelay", "archive", "audit", *words, "--json"))
    messages, records = archived(out)
    print(f"{records.total():,} records in {messages:,} messages; the audit: {audit}")
    assert ((sent - records).total(), (records - sent).total()) == (0, 0)
    assert (audit["complete"], audit["messages"], audit["duplicates"]) == (True, messages, 0)
    assert not audit["unreachable"]
