"""A relay that was emptied, and what a newcomer's mistakes are answered with."""

import io
import json
import os
import re
import shutil
import socket
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from forked import ForkedCommand

from luxrelay import Channel, Client, LaneSigner, SigningKey, connect
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import Connection, Outgoing
from luxrelay.client.calls import Call
from luxrelay.client.connection import Contexts, RelayContext
from luxrelay.errors import ClientArgumentError, ClientRefusedError, ClientRemoteError
from luxrelay.node.folder import DataFolder

from .conftest import PATIENCE_S, ROOM, now_ms, started
from .test_subscriber import take

pytestmark = pytest.mark.slow


def test_lanes_begun_anew(node: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Shorter, as long, longer, restored in part, still empty; one that is behind repeats none."""
    relay, file, then = started(node), tmp_path / "position", now_ms() - 10
    keys = [SigningKey.generate() for _ in range(6)]

    def signed(lane: int, letters: str, time_ms: int) -> list[Outgoing]:
        signer = LaneSigner(keys[lane], topic_namespace(ROOM))
        return [signer.sign(each.encode(), time_ms) for each in letters]

    def store(*lanes: list[Outgoing]) -> None:
        with relay.client() as client:
            assert all(each.stored for lane in lanes for each in client.publish(lane))

    old = [signed(lane, "...", then) for lane in range(6)]
    store(*old)
    with Client(relay) as bus, bus.subscribe(ROOM, position=tmp_path / "latest", start="latest"):
        pass
    with Client(relay) as bus, bus.subscribe(ROOM, position=file) as running:
        assert take(running, 18) == "." * 18
        running.ack()
        saved = shutil.copy(file, tmp_path / "saved")
        node.stop()
        shutil.rmtree(DataFolder(node.folder / "data").store)
        node.start()
        new = partial(signed, time_ms=now_ms())
        store(
            new(0, "a"), new(1, "bcd"), new(2, "efgh"), old[3][:1], new(3, ".ijk")[1:], old[4][:1]
        )
        with (
            Client(relay) as app,
            app.subscribe(ROOM, position=saved) as opened,
            Client(relay) as other_client,
            other_client.subscribe(ROOM, position=tmp_path / "latest", start="latest") as latest,
        ):
            for each in (running, opened, latest):
                assert sorted(take(each, 11)) == list("abcdefghijk")
            store(old[4][1:], new(4, "...l")[3:], new(5, "m"))
            for each in (running, opened, latest):
                assert sorted(take(each, 2)) == ["l", "m"]
    assert caplog.text.count(f"in {saved} was 3") == 5
    assert f"up to 1, the position in {saved} is 3" in caplog.text
    store(new(0, "an")[1:])
    with Client(relay) as bus, bus.subscribe(ROOM, position=saved) as again:
        assert take(again, 1) == "n"
        assert again.receive(0.01) is None


def test_wrong_types(relay: Connection) -> None:
    """Each is told with what to give instead."""
    with pytest.raises(ClientArgumentError, match="relay=connect"):
        Channel(ROOM, "alice", relay=relay.url)
    with Client(relay) as client, Channel(ROOM, "alice", relay=relay) as channel:
        for call in (
            partial(client.send, [ROOM], "x"),
            partial(client.subscribe, [ROOM.encode()]),
            partial(Channel, [ROOM], "alice", relay=relay),
        ):
            with pytest.raises(ClientArgumentError, match="one topic"):
                call()
        for send in partial(client.send, ROOM), channel.send:
            with pytest.raises(ClientArgumentError, match="dumps"):
                send({})


def test_commands_name_the_remedy(
    relay: Connection,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Tokens, wildcards, no message, a large one, a port that is taken."""

    def said(*words: str) -> str:
        main(words)
        return "".join(capsys.readouterr())

    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    gateway = "--gateway", relay.url
    text = said("pub", ROOM, "x", *gateway)
    assert all(each in text for each in ("no token was sent", "--token-file", "1 refused"))
    assert "queued" not in text
    (empty := tmp_path / "empty.token").write_text("\n")
    text = said("pub", ROOM, "x", *gateway, "--token-file", str(empty))
    assert ("empty.token is empty" in text, "empty.token was sent" in text) == (True, False)
    monkeypatch.setenv("LUXRELAY_TOKEN", "lrt_wrong")
    assert "in LUXRELAY_TOKEN was sent" in said("sub", ROOM, *gateway)
    assert "no wildcards" in said("sub", "/chat/1/*", *gateway)
    with Contexts.changed() as contexts:
        contexts.put("stale", RelayContext(relay.url, "lrt_wrong"))
    assert "context stale was sent (a context ignores" in said("sub", ROOM, "--context", "stale")
    with pytest.raises(ClientRefusedError, match="context stale was sent"):
        Client(connect(context="stale")).subscribe(ROOM)
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    monkeypatch.setattr("sys.stdin", io.StringIO())
    assert "nothing was given for the topic 'hello'" in said("pub", "hello", *gateway)
    (tmp_path / "large").write_bytes(bytes(2 * 1024 * 1024 + 1))
    assert "channel send" in said("pub", ROOM, "--file", str(tmp_path / "large"))
    with socket.create_server(("127.0.0.1", 0)) as taken:
        words = ["dev", "--dir", str(tmp_path / "two"), "--port", str(taken.getsockname()[1] + 3)]
        assert ForkedCommand(words, tmp_path / "log", dict(os.environ)).wait(PATIENCE_S) == 1
    assert "another --port" in (tmp_path / "log").read_text()


@pytest.mark.parametrize(
    ("path", "hint"),
    [
        ("/v1/namespaces?max=1", "limit, parent"),
        ("/healthz", "http. listen"),
        ("/metrics", "http. listen"),
    ],
)
def test_http_names_the_remedy(relay: Connection, path: str, hint: str) -> None:
    """The valid parameters, and the right port."""
    with relay.client() as client, pytest.raises(ClientRefusedError, match=hint):
        client.call(Call(target=path, read=repr))


@pytest.mark.parametrize("sockets", [True, False], ids=["WebSocket", "HTTP"])
def test_a_relay_that_is_too_old_is_named(relay: Connection, monkeypatch: Any, sockets: bool):
    real = json.loads

    def older(text: str | bytes) -> Any:
        text = text if isinstance(text, str) else text.decode()
        return real(re.sub(r'"version": ?"[0-9.]+"', '"version":"0.8.0"', text))

    monkeypatch.setattr(json, "loads", older)
    if not sockets:
        monkeypatch.setattr("luxrelay.client.io.dialler.SUBPROTOCOL", "never agreed")
    with pytest.raises(ClientRemoteError, match=r"runs LuxRelay 0\.8\.0.*needs 0\.9\.0 or later"):
        Client(relay)
