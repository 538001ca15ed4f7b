"""The pages Get started and Limits, and the commands dev, pub, sub and context."""

import json
import os
import re
import shlex
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

import pytest
from forked import ForkedCommand
from tests.integration.manual.output import ShownOutput
from tests.integration.manual.test_docs_commands import ROOT, Terminal, blocks, typed

from luxrelay import connect
from luxrelay.bus import topic_namespace
from luxrelay.bus.policy import default_policy_hash
from luxrelay.cli.main import main
from luxrelay.client import Connection
from luxrelay.client.connection import Contexts
from luxrelay.errors import ClientArgumentError, ClientRefusedError
from luxrelay.node.config.settings import KEYS
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.capacity import Capacity

from .conftest import PATIENCE_S, ROOM, started

pytestmark = pytest.mark.slow
PAGE = "docs/tutorial/get-started.md"
Run = Callable[..., str]


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    """Runs a command of a new user; gives its output, or its errors when it is to fail."""
    monkeypatch.chdir(tmp_path)
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME"):
        monkeypatch.setenv(name, str(tmp_path / name))

    def command(*words: str, code: int = 0) -> str:
        ended, said = main(words), capsys.readouterr()
        assert ended == code, said
        return said.err if code else said.out

    return command


@pytest.fixture
def begin(eventually: Any) -> Iterator[Callable[..., ForkedCommand]]:
    """Starts a command that does not end, and waits for a word in its log."""
    running: list[ForkedCommand] = []

    def command(words: list[str], log: str, word: str) -> ForkedCommand:
        running.append(process := ForkedCommand(words, Path(log), dict(os.environ)))
        eventually(lambda: word in Path(log).read_text() or process.poll() is not None)
        assert process.poll() is None, Path(log).read_text()
        return process

    yield command
    for process in running:
        if process.poll() is None:
            process.kill()
            process.wait()


def test_the_page(
    run: Run,
    begin: Any,
    eventually: Any,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """Every command and program in order, with a kill of the relay in the middle."""
    dev, hello, sub, ask, first, second, add, use, other, listing, back = (
        shlex.split(line)[1:] for line in typed(PAGE)
    )
    monkeypatch.setenv("LUXRELAY_GATEWAY_LISTEN", Terminal(Path()).moved("127.0.0.1:9643"))
    relay = begin([*dev, "--port", "0"], "dev.log", "ready")
    assert run("context", "token") in Path("dev.log").read_text()
    shown = ShownOutput(PAGE)
    shown.wait(eventually, lambda: Path("dev.log").read_text())
    stored = run(*hello)
    follower = begin(sub, "sub.log", "hello\n")
    # The log also has standard error, where a hint comes once `sub` has waited for a while.
    shown.check(stored + Path("sub.log").read_text().partition("luxrelay: waiting")[0])
    relay.kill()
    relay.wait()
    before = connect()
    relay = begin(dev, "again.log", "ready")
    assert connect() == before
    run(*ask)
    eventually(lambda: "is anybody here?" in Path("sub.log").read_text())
    follower.kill()
    assert Path("sub.log").read_text().count("hello") == 1
    assert (run(*first), run(*second)) == ("hello\n", "is anybody here?\n")

    ticks, tock = blocks(PAGE, "python")
    channel, *_ = blocks("docs/how-to/use-a-channel.md", "python")
    assert len(ticks.splitlines()) <= 16
    for program in (ticks, ticks, tock, channel):
        exec(program, {})  # noqa: S102  our own page
    expected = [f"{n + 1} tick {n % 100}" for n in range(200)]
    assert capsys.readouterr().out.splitlines() == [*expected, "tock", "alice 1000000"]
    shown.check("\n".join(expected[:100]))

    Path("staging.token").touch(0o600)
    Path("staging.token").write_text("lrt_secret")
    run(*add)
    run(*use)
    assert run(*other).endswith("is at 3\n")
    with shown:
        shown.check(run(*listing))
    run(*back)
    assert connect() == before
    relay.send_signal(signal.SIGTERM)
    assert relay.wait(PATIENCE_S) == 0
    config = Path("XDG_DATA_HOME/luxrelay/relays/dev/relay.toml")
    config.write_text(config.read_text() + "# mine\n")
    assert "was edited" in run("dev", "--port", "9700", code=1)


def test_the_readme(run: Run, begin: Any, capsys: pytest.CaptureFixture[str]) -> None:
    """Its commands, and its program, whose second run goes on behind the first."""
    dev, pub, sub = (shlex.split(line)[1:] for line in typed("README.md"))
    program, _ = re.findall(r"```python\n(.*?)```", (ROOT / "README.md").read_text(), re.DOTALL)

    begin([*dev, "--port", "0"], "dev.log", "ready")
    new = topic_namespace("/never/1/used")
    url = f"{connect().url}/v1/namespaces/{new.hex()}/policy"
    with urlopen(url, timeout=60) as answer:  # noqa: S310  our own relay
        assert json.load(answer)["policyHashes"] == [f"0x{default_policy_hash(new).hex()}"]
    page = "http://localhost:5173"
    with urlopen(Request(url, headers={"Origin": page}), timeout=60) as answer:  # noqa: S310
        assert answer.headers["Access-Control-Allow-Origin"] == page
    run(*pub)
    assert run(*sub, "--count", "1") == "hello\n"
    for _ in range(2):
        exec(program, {})  # noqa: S102  our own page
    assert capsys.readouterr().out.splitlines() == [f"{n + 1} order {n % 3}" for n in range(6)]


def token_file(token: str) -> tuple[str, str]:
    """Return the option for a new file with a token."""
    Path("token").touch(0o600)
    Path("token").write_text(token)
    return "--token-file", "token"


def test_a_context_gets_no_token_of_another_relay(
    run: Run, relay: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Not the variable's, and a given one only where the relay is named too."""
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    run("context", "add", "other", relay.url)
    assert relay.token not in Contexts.path().read_text()
    assert connect().token == connect(context="other").token == ""
    assert "token" in run("pub", ROOM, "x", code=1)
    assert "without a relay" in run("pub", ROOM, "x", *token_file(relay.token), code=1)
    with pytest.raises(ClientArgumentError, match="without a relay"):
        connect(token=relay.token)
    run("pub", ROOM, "x", "--context", "other", *token_file(relay.token))
    run("pub", ROOM, "x", "--gateway", relay.url)


def test_one_topic_leaves_half_of_a_link(relay: Connection) -> None:
    """What a relay takes of a topic, it forwards within its neighbour's limit for it (P76)."""
    with relay.client() as client:
        limits = client.described("/v1/limits")
    for unit in ("MessagesPerS", "BurstMessages"):
        assert 0 < 2 * limits[f"untrustedNamespace{unit}"] <= limits[f"untrustedPeer{unit}"]


def test_one_port_and_one_token(run: Run, node: Any) -> None:
    """The commands use a context; a topic that is not carried is told with those that are."""
    relay = started(
        node, sync={"allow_publish": False}, gateway={"anonymous": "nobody", "publish_items_max": 2}
    )
    run("context", "add", "mine", relay.url, *token_file(relay.token))
    run("keys", "new", "key.pem")
    run("pub", ROOM, "--key", "key.pem", "a", "b", "c")
    Path("data").write_bytes(b"\xff\x00")
    assert (
        json.loads(run("pub", ROOM, "--key", "key.pem", "--file", "data", "--json"))["lastSeq"] == 4
    )
    for words in (("sub", ROOM), ("sub", ROOM, "--ordered")):
        lines = run(*words, "--count", "4", "--json").splitlines()
        assert [json.loads(line)["blob"] for line in lines] == ["YQ==", "Yg==", "Yw==", "/wA="]
    told = f"does not carry /chat/1/rom (it carries 1: {ROOM})"
    assert told in run("sub", "/chat/1/rom", code=1)
    assert told in run("pub", "/chat/1/rom", "hello", code=1)
    assert "token" in run("pub", ROOM, "x", "--gateway", relay.url, code=1)


def test_a_token_stays_with_its_context(run: Run) -> None:
    """It goes to no other address, not in the clear, and into no listing."""
    token = token_file("secret")
    assert "unencrypted" in run("context", "add", "far", "relay.example.org:80", *token, code=1)
    said = run("context", "add", "far", "https://relay.example.org", *token)
    assert (connect().token, connect("https://other.example.org").token) == ("secret", "")
    assert "secret" not in said + run("context", "list", "--json") + repr(connect())
    assert "known: far" in run("context", "use", "near", code=1)
    assert "no contexts" in run("context", "remove", "far")
    Contexts.path().chmod(0o644)
    assert "chmod 600" in run("context", code=1)


def test_a_stranger_has_a_rate_of_its_own(node: Any, eventually: Any) -> None:
    """A token is not held to it (P76)."""
    relay = started(node, gateway={"anonymous_requests_per_s": 1})
    with relay.client() as known, connect(relay.url, "").client() as stranger:
        for _ in range(10):
            known.described("/v1/limits")
        with pytest.raises(ClientRefusedError, match=r"\b1 are allowed"):
            eventually(lambda: not stranger.described("/v1/limits"), 20)


def test_the_page_of_limits_has_the_defaults() -> None:
    defaults = {f"{key.section}.{key.name}": key.default for key in KEYS}
    capacity = Capacity.of(GatewayConfig(), descriptors=65_536)  # what their default of 0 selects
    defaults |= {
        "gateway.connections_max": capacity.connections,
        "gateway.subscribers_max": capacity.subscribers,
        "gateway.anonymous_subscribers_max": capacity.anonymous_subscribers,
    }
    pages = "".join((ROOT / f"docs/reference/{x}.md").read_text() for x in ("limits", "groups"))
    rows = re.findall(r"^\| `(\w+\.\w+)` \| (.+?) \|", pages, re.MULTILINE)
    assert len(rows) > 15
    shown = {x: f"{defaults[x]:,.0f}" for x, _ in rows}
    assert dict(rows) == shown
