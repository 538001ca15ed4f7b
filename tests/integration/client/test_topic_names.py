"""Every way to publish gives the relay the topic's name, unless it is withheld."""

import io
import json
from dataclasses import replace

import pytest

from luxrelay import Client
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import TopicInfo
from luxrelay.keyfile import read_or_create

from .conftest import started


@pytest.fixture(scope="module")
def relay(module_node):
    return started(module_node, gossip={"carry": "open"}, sync={"allow_publish": True})


@pytest.fixture
def command(relay, monkeypatch, tmp_path, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)

    def run(*words, at=("--gateway", relay.url)):
        monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"on\n")))
        assert main([*words, *at]) == 0
        return capsys.readouterr()

    return run


@pytest.mark.parametrize("withheld", [False, True])
def test_each_way_to_publish_names_its_topic(relay, command, tmp_path, withheld):
    folder, flags = f"/ways/{withheld}", ["--withhold-topics"] * withheld
    connection, key = replace(relay, withhold_topics=withheld), tmp_path / "key.pem"
    read_or_create(key)

    def unnamed():
        with relay.client() as client:
            return client.described("/v1/status")["topics"]["unnamed"]

    before = unnamed()
    with Client(connection) as client:
        client.publish(f"{folder}/client", "on")
        with Client(connection, key=key) as publisher:
            publisher.publish(f"{folder}/publisher", "on")
        command("pub", f"{folder}/pub", "on", *flags)
        by_id = topic_namespace(f"{folder}/id").hex()
        command("pub", "--namespace", by_id, *flags)
        assert command("sub", "--namespace", by_id, "--count", "1").out == "on\n"
        found = client.topics(f"{folder}/*")
    ways = [] if withheld else ["client", "pub", "publisher"]
    assert [(each.name, each.messages) for each in found] == [(f"{folder}/{x}", 1) for x in ways]
    assert all(isinstance(each, TopicInfo) for each in found)
    assert unnamed() - before == 1 + 3 * withheld


def test_a_topic_counts_records(relay, command):
    with Client(relay, pack=True) as client:
        for _ in range(300):
            client.send("/counted/a", "x")
        client.flush()
        client.publish("/counted/a", "y")
        assert [each.messages for each in client.topics("/counted/*")] == [301]
    assert command("topics", "/counted/*").out.splitlines()[-1].split()[1] == "301"


def test_the_command_lists_a_hostile_name_as_text(relay, command):
    name = "/hostile/\x1b[2J\x9b\u202e\nsecond line"
    with Client(relay) as client:
        client.publish(name, "on")
    *_, row = command("topics", "/hostile/*").out.splitlines()
    assert row.isprintable()
    assert row.startswith("/hostile/")
    assert "second line" in row
    shown = command("topics", "/hostile/*", "--json").out
    assert shown.replace("\n", "").isprintable()
    assert json.loads(shown)["topics"][0]["topic"] == name
