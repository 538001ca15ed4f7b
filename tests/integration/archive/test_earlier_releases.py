"""Archives and Spark jobs of the releases read today's relay, whose messages have attributes."""

import json
import os
import subprocess
import sys

import pytest
from tests.interop.test_old_node import LATER_RELEASES, RELEASES, WITHOUT_ENVELOPES, source_of

from luxrelay import Client, SigningKey
from luxrelay._relay.core.access.tokens import TokenFile
from luxrelay.bus._envelope import MessageEnvelope, wrap
from luxrelay.cli.main import main
from luxrelay.keyfile import create_key_file
from luxrelay.node.folder import DataFolder

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.spark]
ROOM, COPIES = "/chat/1/room", "/chat/1/copies"
ATTRIBUTES = {"content-type": "text/plain"}
BLOBS = [b"plain", wrap(b"job", MessageEnvelope(ATTRIBUTES, "17", 1000))]
COPY = f"""
import sys
from pyspark.sql import SparkSession

spark = SparkSession.builder.master("local[1]").config("spark.ui.enabled", False).getOrCreate()
rows = spark.read.format("luxrelay").options(relays=sys.argv[1], topics="{ROOM}", rows="messages")
copies = rows.load().select("payload").coalesce(1).write.format("luxrelay").mode("append")
copies.options(gateway=sys.argv[2], tokenFile="token", topic="{COPIES}", keyFile="key.pem").save()
"""


@pytest.fixture
def relay(new_node, tmp_path, monkeypatch):
    """Return its addresses; the working directory has a token."""
    monkeypatch.chdir(tmp_path)
    node = new_node("new")
    node.topics = [ROOM, COPIES]
    node.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    DataFolder(node.folder / "data").identity()
    token, _ = TokenFile(node.folder / "data", 8).new("app", ["read", "publish"], 0)
    (tmp_path / "token").touch(0o600)
    (tmp_path / "token").write_text(token)
    runtime = node.start()
    with Client(runtime.gateway, token) as client:
        client.publish(ROOM, "plain")
        client.publish(ROOM, "job", attributes=ATTRIBUTES, id="17", delay_s=1)
    return runtime


def python_of(release, *words):
    variables = {"PYTHONPATH": str(source_of(release)), "PYSPARK_PYTHON": sys.executable}
    done = subprocess.run(
        [sys.executable, *words],
        env=os.environ | variables, capture_output=True, text=True, timeout=600, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr[-3000:]
    return done.stdout


@pytest.mark.parametrize("release", RELEASES)
def test_an_archive_stores_them_whole_and_shows_the_attributes_once_upgraded(
    release, relay, capsys
):
    archive = "-m", "luxrelay", "archive"
    python_of(release, *archive, "ingest", "--out", "archive", "--relay", relay.sync)
    query = "query", "--out", "archive", "--json"
    page = json.loads(python_of(release, *archive, *query, "--from-ms", "0"))
    assert sorted(bytes.fromhex(each["blob"][2:]) for each in page["messages"]) == BLOBS

    capsys.readouterr()
    assert main(["archive", *query, "--sql", "SELECT text, id FROM chat ORDER BY text"]) == 0
    rows = json.loads(capsys.readouterr().out)
    assert rows == [{"text": "job", "id": "17"}, {"text": "plain", "id": None}]


@pytest.mark.parametrize("release", LATER_RELEASES)
def test_a_job_that_copies_payloads_works_as_with_its_own_relay(release, relay, tmp_path):
    create_key_file(tmp_path / "key.pem", SigningKey.generate())
    python_of(release, "-c", COPY, relay.sync, relay.gateway)

    with Client(relay.gateway, (tmp_path / "token").read_text()) as client:
        copies = {each.text: (each.attributes, each.id) for each in client.history(COPIES)}
    # A source that knows the envelope removes it from the column ``payload``.
    job = (ATTRIBUTES, "17") if release in WITHOUT_ENVELOPES else ({}, None)
    assert copies == {"plain": ({}, None), "job": job}
