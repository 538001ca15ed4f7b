"""Commands that need nothing but a context: its gateway, its admin listener, its sync port."""

import argparse
import json
import threading

import pytest

from luxrelay import Client
from luxrelay.cli.archive import command as archive
from luxrelay.cli.archive import ingest as archive_ingest
from luxrelay.cli.main import main
from luxrelay.node.core.access.tokens import TokenFile

from .conftest import now_ms

TOPIC = "/prices/1/quote"


@pytest.fixture(scope="module")
def place(module_node):
    module_node.sections["gossip"]["carry"] = "open"
    module_node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    runtime = module_node.start()
    scopes = ["read", "publish", "admin"]
    token, _ = TokenFile(module_node.folder / "data", 8).new("tester", scopes, now_ms())
    (path := module_node.folder / "token").write_text(token)
    path.chmod(0o600)
    return runtime, str(path)


@pytest.fixture
def add_context(place, tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    monkeypatch.delenv("LUXRELAY_TOKEN", raising=False)
    runtime, token_file = place

    def add(*more):
        words = ["context", "add", "here", runtime.gateway, "--token-file", token_file, *more]
        assert main(words) == 0
        capsys.readouterr()
        return runtime

    return add


def test_request_prints_the_reply_or_the_failure(add_context, capsys):
    add_context()
    with Client() as client, client.respond(TOPIC) as responder:

        def answer():
            responder.reply(request := responder.receive(60), request.text.upper())
            responder.fail(responder.receive(60), "not for sale")

        (thread := threading.Thread(target=answer)).start()
        codes = [main(["request", TOPIC, "--wait-s", "60", text]) for text in ("apples", "plums")]
        thread.join()
    said = capsys.readouterr()
    assert (codes[0], said.out) == (0, "APPLES\n")
    assert codes[1] != 0
    assert "not for sale" in said.err


def test_the_admin_listener_and_the_sync_port_come_from_the_context(add_context, capsys):
    runtime, delete = add_context(), ["group", "delete", "/jobs/1/mail", "senders"]
    with Client() as client, client.subscribe("/jobs/1/mail", group="senders"):
        client.publish("/jobs/1/other", "one")
    assert main(delete) != 0
    assert "names no admin listener" in capsys.readouterr().err

    add_context("--admin", runtime.admin, "--sync", runtime.sync)
    assert main(["query", "--topic", "/jobs/1/other", "--lanes", "--json"]) == 0
    assert len(json.loads(capsys.readouterr().out)["messages"]) == 1
    assert main(["group", "reset", *delete[2:], "--to", "latest"]) == 0


@pytest.mark.parametrize(
    ("words", "relays"),
    [
        ([], ["127.0.0.1:1", "127.0.0.1:2"]),
        (["--context", "other"], ["127.0.0.1:3"]),
        (["--context", "other", "--relay", "127.0.0.1:4"], ["127.0.0.1:4"]),
    ],
)
def test_ingest_takes_the_flag_then_the_named_context_then_the_current(add_context, words, relays):
    """Only the choice is looked at; nothing is dialled."""
    pytest.importorskip("pyspark")
    runtime = add_context("--sync", "127.0.0.1:1, 127.0.0.1:2")
    assert main(["context", "add", "other", runtime.gateway, "--sync", "127.0.0.1:3"]) == 0
    archive.register((parser := argparse.ArgumentParser()).add_subparsers())
    arguments = parser.parse_args(["archive", "ingest", *words])
    arguments.prepare(arguments)
    assert list(archive_ingest._input_of(arguments).relays) == relays
