"""What the documentation tells people to type works, in the order in which it tells them.

Ports and the peer id are the only things that differ: a test may not count on a port being free.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
from ports import held_port  # in tests/support

from luxrelay.bus import (
    MsgHeader,
    NamespaceId,
    SignatureScheme,
    SigningKey,
    sha3_commitment,
)
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.client.connection import Contexts
from luxrelay.errors import SyncUnreachableError
from luxrelay.keyfile import read_or_create, read_shared_key
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.folder import peer_id_of, read_runtime
from luxrelay.node.store import IncomingMessage, RelayStore
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.config import SyncServerConfig
from luxrelay.testing import signing_key

from .output import FORCES_PACKS, ROOT, ShownOutput, assert_shown

pytestmark = pytest.mark.slow
LUXRELAY = f"{shlex.quote(sys.executable)} -m luxrelay"
OTHER_PORTS = '[http]\nlisten = "127.0.0.1:0"\n[gossip]\nlisten = ["/ip4/127.0.0.1/tcp/0"]\n'
ASKING = ("query", "head")
"""Commands that ask the relay of the usual port unless they are told another."""


def typed(page: str) -> list[str]:
    """Return the lines of a page's indented blocks, without their remarks."""
    text = (ROOT / page).read_text().replace("\\\n", " ")
    lines = re.findall(r"^ {4}(luxrelay .*|echo .*|curl .*|openssl .*)$", text, re.MULTILINE)
    return [re.sub(r"\s+#.*", "", line) for line in lines]


def blocks(page: str, language: str) -> list[str]:
    """Return a page's fenced blocks of one language."""
    return re.findall(rf"```{language}\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)


class Terminal:
    """A folder in which commands are typed."""

    def __init__(self, folder: Path) -> None:
        """Begin in an empty folder."""
        self.folder = folder
        self.ports: dict[str, str] = {}
        self.running: list[subprocess.Popen[bytes]] = []

    def moved(self, text: str) -> str:
        """Return a text with ports of this test in the place of the usual ones."""
        return re.sub(
            r"(127\.0\.0\.1[:/](?:tcp/)?)(96\d\d)",
            lambda match: match[1] + self.port(match[2]),
            text,
        )

    def port(self, usual: str) -> str:
        """Return the port that stands for a usual one."""
        if usual not in self.ports:
            self.ports[usual] = str(held_port())
        return self.ports[usual]

    def end(self) -> None:
        """End what runs, and close what it was told by."""
        for process in self.running:
            process.kill()
            process.wait()
            if process.stdin is not None:
                with suppress(OSError):
                    process.stdin.close()

    def type(self, line: str) -> str:
        """Run a line in a shell, which must succeed; return what it printed."""
        words = shlex.split(line)
        if any(f"luxrelay {each} " in line for each in ASKING) and "--relay" not in words:
            line = re.sub(r"luxrelay (\w+)", r"luxrelay \1 --relay 127.0.0.1:9641", line)
        done = subprocess.run(
            ["/bin/sh", "-c", self.moved(re.sub(r"\bluxrelay ", f"{LUXRELAY} ", line))],
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=600,
            check=False,
        )
        assert done.returncode == 0, f"{line}\n{done.stdout}\n{done.stderr}"
        return done.stdout

    def python(self, *arguments: str, output: str) -> subprocess.Popen[bytes]:
        """Start a Python program that appends what it prints to a file."""
        with (self.folder / output).open("ab") as file:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=file,
            )
        self.running.append(process)
        return process

    def begin(self, line: str) -> subprocess.Popen[bytes]:
        """Run a line that does not end by itself."""
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "luxrelay", *shlex.split(self.moved(line))[1:]],
                cwd=self.folder,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
        self.running.append(process)
        return process

    def move_listeners(self) -> None:
        """Have the node of ``relay.toml`` listen on this test's ports instead of the usual ones."""
        path = self.folder / "relay.toml"
        told = re.sub(r"^#: (listen = .*96\d\d.*)$", r"\1", path.read_text(), flags=re.MULTILINE)
        path.write_text(self.moved(told))

    def run_node(
        self,
        line: str,
        folder: Path,
        eventually: Callable[..., Any],
        variables: dict[str, str] | None = None,
    ) -> Any:
        """Start a node by its line and return where it listens."""
        with (self.folder / "log").open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", "luxrelay", *shlex.split(line)[1:]],
                cwd=self.folder,
                env={**os.environ, **(variables or {})},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=log,
            )
        self.running.append(process)

        def ready() -> Any:
            assert process.poll() is None, (self.folder / "log").read_text()
            return read_runtime(folder / "data")

        return eventually(ready)


@pytest.fixture
def terminal(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Terminal]:
    """A new user's folder, whose processes end with the test."""
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path / name))
    opened = Terminal(tmp_path)
    yield opened
    opened.end()


@pytest.mark.long
def test_how_to_deploy(
    terminal: Terminal, eventually: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two of the page's relays, on loopback and with mutual TLS, both get a message."""
    page = "docs/how-to/deploy.md"

    def local(text: str) -> str:
        text = re.sub(r"(192\.0\.2\.(\d))(:|/tcp/)964", r"127.0.0.1\g<3>96\g<2>", text)
        text = text.replace("relay-3.example.org:9643", "127.0.0.1:9633")  # that one is down
        return text.replace("/var/lib/luxrelay", "data").replace("/etc/luxrelay/", "2/")

    for line in typed("docs/how-to/secure.md"):
        if line.startswith("openssl "):
            terminal.type(line)
    (second,) = blocks(page, "toml")
    first = second.replace("ID_OF_RELAY_1", "ID_OF_RELAY_2").replace("192.0.2.1", "OTHER")
    first = first.replace("192.0.2.2", "192.0.2.1").replace("OTHER", "192.0.2.2")
    _, check, context, publish, read, token, can_stop, *_ = map(local, typed(page))
    monkeypatch.setenv("LUXRELAY_CA_FILE", str(terminal.folder / "ca.pem"))
    free = {"LUXRELAY_HTTP_LISTEN": "127.0.0.1:0", "LUXRELAY_GATEWAY_ADMIN_LISTEN": "127.0.0.1:0"}
    ids = {"3": str(peer_id_of(signing_key(SignatureScheme.ED25519, 3)))}
    configs = {"1": terminal.moved(local(first)), "2": terminal.moved(local(second))}
    for name, config in configs.items():
        folder = terminal.folder / name
        folder.mkdir()
        for file in ("ca.pem", "relay.pem", "relay.key"):
            shutil.copy(terminal.folder / file, folder)
        (folder / "relay.toml").write_text(re.sub(r'peers = \["/ip4.*', "", config))
        ids[name] = terminal.type(f"luxrelay node id --config {name}/relay.toml").strip()
    for name, config in configs.items():
        folder = terminal.folder / name
        text = re.sub(r"ID_OF_RELAY_(\d)", lambda match: ids[match[1]], config)
        (folder / "relay.toml").write_text(text)
        terminal.run_node(f"luxrelay node run --config {name}/relay.toml", folder, eventually, free)

    for line in (check, token, context, publish):
        terminal.type(line)
    assert terminal.type(read) == "hello\n"
    terminal.type(f"{can_stop} --replicas 1")
    assert terminal.type("luxrelay store export 1/data")


@pytest.mark.long
def test_how_to_test_an_application(tmp_path: Path) -> None:
    """The page's examples pass as the test files of a project."""
    examples = blocks("docs/how-to/test-an-application.md", "python")
    for number, example in enumerate(examples):
        (tmp_path / f"test_{number}.py").write_text(example)

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q"],
        cwd=tmp_path, capture_output=True, text=True, timeout=600, check=False,
    )  # fmt: skip

    assert "3 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.long
def test_a_first_relay_from_a_profile(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """A node of its own making, a message published, and read over the sync port."""
    terminal.type("luxrelay node init --profile messenger --topic /chat/1/room")
    terminal.move_listeners()
    scopes = "--scope read --scope publish"
    terminal.type(f"luxrelay node token new alice --config relay.toml {scopes} --out alice.token")
    gateway = {"LUXRELAY_GATEWAY_LISTEN": "127.0.0.1:0", "LUXRELAY_GATEWAY_ADMIN_LISTEN": ""}
    line = "luxrelay node run --config relay.toml"
    runtime = terminal.run_node(line, terminal.folder, eventually, gateway)
    relay = f"--gateway {runtime.gateway} --token-file alice.token"
    terminal.type(f"echo hello | luxrelay pub /chat/1/room {relay}")
    assert "hello" in terminal.type("luxrelay query --topic /chat/1/room --lanes")
    terminal.type("luxrelay doctor")


@pytest.mark.long
def test_how_to_simulate(terminal: Terminal) -> None:
    """Every command of the page, with fewer nodes; the page's own scenario too."""
    page = "docs/how-to/simulate.md"
    (config,) = blocks(page, "toml")
    (terminal.folder / "slow-and-lossy.toml").write_text(config)

    for line in typed(page):
        short = re.sub(r" --nodes \d+", "", line)
        said = terminal.type(f"{short} --nodes 20" if " sim run " in line else line)
        assert said

    assert (terminal.folder / "sim-out").is_dir()
    assert (terminal.folder / "before" / "churn.json").exists()


@pytest.mark.long
def test_how_to_operate(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The commands of the pages on operating, monitoring, sizing and backup, on one relay."""
    terminal.type("luxrelay node init --topic /chat/1/room")
    terminal.move_listeners()
    gateway = {
        "LUXRELAY_GATEWAY_LISTEN": terminal.moved("127.0.0.1:9643"),
        "LUXRELAY_GATEWAY_ADMIN_LISTEN": terminal.moved("127.0.0.1:9644"),
    }
    terminal.run_node("luxrelay node run --config relay.toml", terminal.folder, eventually, gateway)
    one_relay = typed("docs/how-to/topics-and-tokens.md")
    admin_token, *topics = (x for x in one_relay if "admin.token" in x)
    terminal.type(admin_token)
    for line in topics:
        terminal.type(f"{line} --gateway 127.0.0.1:9644")
    (new_token,) = typed("docs/how-to/write-a-client.md")
    terminal.type(f"{new_token} --out app.token")
    terminal.type("luxrelay pub /chat/1/room hello --gateway 127.0.0.1:9643 --token-file app.token")
    (events,) = blocks("docs/how-to/write-a-client.md", "sh")
    stored = events.replace("?", "?follow=false&")
    assert '"aGVsbG8="' in terminal.type(f"GATEWAY=127.0.0.1:9643 TOKEN=$(cat app.token); {stored}")
    for page in ("monitor", "sizing", "backup"):
        for line in typed(f"docs/how-to/{page}.md"):
            if " keys new " in line:
                (terminal.folder / line.split()[-1]).unlink()
            terminal.type(line)
    assert terminal.type("luxrelay store export repaired").count("\n") == 1


@pytest.mark.long
def test_how_to_write_a_policy(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The friend whom the policy lists publishes, a stranger is refused, and a version follows."""
    page = "docs/how-to/write-a-policy.md"
    (form,) = blocks(page, "json")
    lines = typed(page)
    keys, (sign, name, check, run, token, publish, *change) = lines[:3], lines[3:]
    for line in keys:
        terminal.type(line)
    fields = {
        who: terminal.type(f"luxrelay keys export-public {who}.pem").strip()
        for who in ("owner", "friend")
    }
    first = form.replace("OWNER", fields["owner"]).replace("FRIEND", fields["friend"])
    policy = json.loads(first)
    policy["writers"]["list"].sort(key=lambda each: each["value"])
    (terminal.folder / "policy.json").write_text(json.dumps(policy))
    (terminal.folder / "policy-2.json").write_text(json.dumps({**policy, "version": 2}))
    terminal.type("luxrelay node init --profile messenger --topic /chat/1/room")
    terminal.move_listeners()

    for line in (sign, name, check, token):
        terminal.type(line)
    gateway = {
        "LUXRELAY_GATEWAY_LISTEN": terminal.moved("127.0.0.1:9643"),
        "LUXRELAY_GATEWAY_ADMIN_LISTEN": "127.0.0.1:0",
    }
    terminal.run_node(run, terminal.folder, eventually, gateway)
    assert terminal.type(publish).startswith("1 stored")
    terminal.type("luxrelay keys new stranger.pem")
    refused = terminal.moved(publish.replace("friend", "stranger")).removeprefix("luxrelay ")
    done = subprocess.run(
        ["/bin/sh", "-c", f"{LUXRELAY} {refused}"],
        cwd=terminal.folder, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 1
    assert "write" in done.stdout + done.stderr
    *_, shown = map(terminal.type, change)
    assert re.search(r"^ *2 +in force .* received", shown, re.MULTILINE)


@pytest.mark.long
def test_how_to_connect_a_provider(
    terminal: Terminal, eventually: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """With examples/file_provider.py, the page's voucher pays for two messages."""
    page = "docs/how-to/providers.md"
    facts, config = blocks(page, "toml")
    new, show, check, run, new_token, publish = typed(page)
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "examples"), prepend=os.pathsep)
    terminal.type("luxrelay node init --profile messenger --topic /chat/1/room")
    terminal.move_listeners()
    terminal.type(new)
    (address,) = re.findall(r"\b0x[0-9a-fA-F]{40}\b", terminal.type(show))
    (terminal.folder / "facts.toml").write_text(facts.replace("ADDRESS", address))
    (terminal.folder / "voucher.json").write_text(*blocks(page, "json"))
    path = terminal.folder / "relay.toml"
    path.write_text(path.read_text().replace("[provider]\n", "").replace("[fees]\n", config))
    for line in (check, new_token):
        terminal.type(line)
    gateway = {
        "LUXRELAY_GATEWAY_LISTEN": terminal.moved("127.0.0.1:9643"),
        "LUXRELAY_GATEWAY_ADMIN_LISTEN": "127.0.0.1:0",
    }
    terminal.run_node(run, terminal.folder, eventually, gateway)
    assert terminal.type(publish).startswith("2 stored")
    third = publish.replace("hello again", "more")
    assert "voucher is used up" in terminal.type(f"! {third} 2>&1")


@pytest.mark.long
def test_how_to_take_prepaid_quotas(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The page's quota pays its owner's messages, and the node tells what is left."""
    page = "docs/how-to/prepaid.md"
    (config,) = blocks(page, "toml")
    new, public, check, run, alice, owner, issue, show, new_token, publish, left = typed(page)
    terminal.type("luxrelay node init --profile messenger --topic /chat/1/room")
    terminal.move_listeners()
    for line in (new, public):
        terminal.type(line)
    issuer = (terminal.folder / "issuer.pub").read_text().strip()
    told = (terminal.folder / "relay.toml").read_text()
    told = told.replace("[fees]\n", config.replace("ISSUER", issuer))
    gateway = terminal.moved('[gateway]\nlisten = "127.0.0.1:9643"\nadmin_listen = ""\n')
    told = told.replace("[gateway]\n", gateway)
    (terminal.folder / "relay.toml").write_text(told)
    for line in (check, new_token):
        terminal.type(line)
    terminal.run_node(run, terminal.folder, eventually)
    terminal.type(alice)
    issue = issue.replace("OWNER", terminal.type(owner).strip())
    for line in (issue, show, publish):
        terminal.type(line)
    (shown,) = json.loads(terminal.type(left))
    assert shown["node"]["honoured"]
    assert shown["node"]["messagesLeft"] == shown["messagesLimit"] - 2

    (program,) = blocks(page, "python")
    token = (terminal.folder / "app.token").read_text().strip()
    names: dict[str, Any] = {
        "address": terminal.moved("127.0.0.1:9643"),
        "token": token,
        "key": read_or_create(terminal.folder / "alice.pem"),
        "text": (terminal.folder / "alice.quota").read_text().strip(),
    }
    exec(program, names)  # noqa: S102  our own page
    assert names["receipt"].stored


@pytest.mark.long
def test_how_to_secure(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The certificates that the page makes let its own command in, and nobody without one."""
    page = "docs/how-to/secure.md"
    config, *_ = blocks(page, "toml")
    local = terminal.moved(config.replace("0.0.0.0:", "127.0.0.1:"))
    (terminal.folder / "relay.toml").write_text(local + OTHER_PORTS)

    for line in typed(page):
        if " node run" in line:
            terminal.run_node(line, terminal.folder, eventually)
        else:
            terminal.type(line)
    line = terminal.moved("--relay 127.0.0.1:9641 --tls-ca ca.pem --topic /chat/1/room")
    done = subprocess.run(
        ["/bin/sh", "-c", f"{LUXRELAY} head {line}"],
        cwd=terminal.folder, capture_output=True, text=True, timeout=60, check=False,
    )  # fmt: skip
    assert done.returncode == 1


@pytest.mark.long
def test_how_to_use_a_channel(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The keys that the page makes open the chat that it opens."""
    shared, keys, chat = typed("docs/how-to/use-a-channel.md")
    for line in (shared, keys, "luxrelay node init --profile messenger --topic /chat/1/room"):
        terminal.type(line)
    assert len(read_shared_key(terminal.folder / "room.key")) == 32
    terminal.move_listeners()
    run = "luxrelay node run --config relay.toml"
    admin = {"LUXRELAY_GATEWAY_ADMIN_LISTEN": "127.0.0.1:0"}
    gateway = {"LUXRELAY_GATEWAY_LISTEN": "127.0.0.1:0", **admin}
    runtime = terminal.run_node(run, terminal.folder, eventually, gateway)
    scopes = "--scope read --scope publish"
    terminal.type(f"luxrelay node token new --config relay.toml {scopes} --out alice.token alice")
    rest = f"--gateway {runtime.gateway} --token-file alice.token --max-retransmissions 1"

    said = terminal.type(f"echo hello | {chat} {rest} --acknowledgement-timeout-ms 100")

    events = [json.loads(line) for line in said.splitlines()]
    assert [each["event"] for each in events][::2] == ["sending", "reliable:message:send-error"]


def test_two_terminals(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The chat of the page on channels: what alice types bob reads, and the other way round."""
    shared, keys, chat = typed("docs/how-to/use-a-channel.md")
    chat = chat.removesuffix(" --json")
    terminal.type(shared)
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())

    def join(who: str) -> subprocess.Popen[bytes]:
        terminal.type(keys.replace("alice", who))
        words = shlex.split(chat.replace("alice", who))[1:]
        with (terminal.folder / f"{who}.said").open("wb") as said:
            process = subprocess.Popen(
                [sys.executable, "-m", "luxrelay", *words],
                cwd=terminal.folder,
                stdin=subprocess.PIPE,
                stdout=said,
                stderr=subprocess.STDOUT,
            )
        terminal.running.append(process)
        return process

    def reads(who: str, text: str) -> bool:
        said = (terminal.folder / f"{who}.said").read_text()
        assert talking[who].poll() is None, said
        return text in said

    talking = {who: join(who) for who in ("alice", "bob")}
    for who in talking:
        eventually(lambda who=who: reads(who, "in room"))
    for who, other in (("alice", "bob"), ("bob", "alice")):
        line = talking[who].stdin
        assert line is not None
        line.write(f"hello from {who}\n".encode())
        line.flush()
        eventually(lambda who=who, other=other: reads(other, f"hello from {who}"))
    for process in talking.values():
        assert process.stdin is not None
        process.stdin.close()
        assert process.wait(60) == 0


def test_how_to_build_a_change_feed(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    page = "docs/how-to/change-feed.md"
    for name, program in zip(("change.py", "tracker.py"), blocks(page, "python")[:2], strict=True):
        (terminal.folder / name).write_text(program)
    (script,) = blocks(page, "sh")
    tracker, changes = (line.split()[1:] for line in script.splitlines())
    listing, letters, retry, skip = typed(page)
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())

    def applied() -> list[str]:
        return re.findall(r"crate-\d is \w+", (terminal.folder / "applied").read_text())

    terminal.python(*tracker, output="applied")
    assert terminal.python(*changes, output="log").wait(120) == 0
    eventually(lambda: "crate-2 is loaded" in applied())
    eventually(lambda: "parked keys: 'crate-1'" in terminal.type(listing))
    assert terminal.type(retry).startswith("1 dead letters")
    eventually(lambda: {"retried", "parked"} <= set(terminal.type(letters).split()))
    assert sorted(applied()) == ["crate-1 is booked", "crate-2 is booked", "crate-2 is loaded"]
    terminal.type(skip)
    eventually(lambda: applied()[-1] == "crate-1 is delivered")


def test_how_to_share_work(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """Each job reaches one worker, a bad one is a dead letter, and a killed worker loses none."""
    page, names = "docs/how-to/share-work.md", ("submit.py", "worker.py")
    for name, program in zip(names, blocks(page, "python"), strict=True):
        hurried = program.replace("concurrency=4", "concurrency=4, retry_delays_s=[0]")
        (terminal.folder / name).write_text(hurried)
    (script,) = blocks(page, "sh")
    *workers, submission = (line.split()[1:] for line in script.splitlines())
    work, show, retry, init = typed(page)
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())

    def shipped() -> list[str]:
        return sorted(re.findall(r"shipping (\w+)\n", (terminal.folder / "shipped").read_text()))

    first, _ = (terminal.python(*each, output="shipped") for each in workers)
    assert terminal.python(*submission, output="log").wait(120) == 0
    terminal.type('luxrelay pub /jobs/1/shipping "not a job"')
    eventually(lambda: shipped() == ["apples", "pears", "plums"])
    with ShownOutput(page) as shown:
        shown.check("".join(f"shipping {item}\n" for item in shipped()))
        shown.wait(eventually, lambda: terminal.type(show))

    first.kill()
    terminal.type("""luxrelay pub /jobs/1/shipping '{"item": "figs"}'""")
    eventually(lambda: "figs" in shipped())
    audit = "luxrelay sub /jobs/1/shipping --group audit --ordered --count"
    printed = terminal.type(f"{audit} 2") + terminal.type(f"{audit} 3")
    assert len(set(printed.splitlines())) == 5

    relay = terminal.folder / "XDG_DATA_HOME/luxrelay/relays/dev"
    terminal.type(f"luxrelay node token new --config {relay}/relay.toml --scope admin --out a a")
    admin = f"/jobs/1/shipping audit --gateway {read_runtime(relay / 'data').admin} --token-file a"
    table = re.findall(r"\| `(luxrelay group .*?)`", (ROOT / "docs/how-to/monitor.md").read_text())
    earliest, latest, delete = (line.replace("TOPIC GROUP", admin) for line in table)
    terminal.type(earliest)
    assert terminal.type(f"{audit} 1") in printed
    terminal.type(latest)
    terminal.type(delete)
    assert "audit" not in terminal.type("luxrelay group list")

    (terminal.folder / "ship.sh").write_text("#!/bin/sh\ncat > packed\n")
    (terminal.folder / "ship.sh").chmod(0o700)
    terminal.begin(work.replace("shipping", "packing"))
    terminal.type("luxrelay pub /jobs/1/packing quinces")
    eventually(lambda: [x.read_text() for x in terminal.folder.glob("packed")] == ["quinces"])

    assert terminal.type(retry).startswith("1 dead letters")
    terminal.type(init)
    (tables,) = blocks(page, "toml")
    assert tables.strip() in (terminal.folder / "cluster/relay-1/relay.toml").read_text()


@pytest.mark.long
def test_how_to_publish_with_kzg(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """With default settings; the subscriber prints the payload without its proofs."""
    publish, subscribe = typed("docs/how-to/publish-with-kzg.md")
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    terminal.type(publish)
    message = json.loads(terminal.type(f"{subscribe} --json"))
    assert (message["header"]["flags"], message["blob"]) == (2, "YmF0Y2ggMQ==")


def test_how_to_request_and_reply(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """A price, a refusal, and two requests at once."""
    page = "docs/how-to/request-and-reply.md"
    for name, program in zip(("prices", "ask", "many"), blocks(page, "python"), strict=True):
        (terminal.folder / f"{name}.py").write_text(program)
    (script,) = blocks(page, "sh")
    responder, *callers = (line.split()[1:] for line in script.splitlines())
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    terminal.python(*responder, output="responder")
    eventually(lambda: "ready" in (terminal.folder / "responder").read_text())
    for arguments in (*callers, ["many.py"]):
        assert terminal.python(*arguments, output="answers").wait(120) == 0
    assert (terminal.folder / "answers").read_text() == "1.20\nrefused: not for sale\n1.20 1.50\n"


@pytest.mark.long
def test_how_to_read_history(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The commands and both programs, on a room of 60 lines."""
    page, lines = "docs/how-to/read-history.md", [f"line{n}" for n in range(60)]
    (last, since, keyed), (follow, back) = typed(page), blocks(page, "python")
    (terminal.folder / "follow.py").write_text(follow)
    (terminal.folder / "back.py").write_text(f"from luxrelay import Client\n{back}")
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    terminal.type(f"luxrelay pub /chat/1/room {' '.join(lines)}")

    assert terminal.type(f"{last} --count 50").split() == lines[10:]
    assert terminal.type(f"{since} --count 60").split() == lines
    terminal.type("luxrelay pub /shop/1/orders --record-key order-17 paid")
    assert terminal.type(keyed).split()[2:] == ["paid"]
    terminal.python("-u", "follow.py", output="followed")
    eventually(lambda: (terminal.folder / "followed").read_text().split() == lines[10:])
    assert terminal.python("back.py", output="older").wait(120) == 0
    assert (terminal.folder / "older").read_text() == f"{lines[:10]}\n"


@pytest.mark.long
def test_how_to_run_a_consumer(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """Both programs; the probe is asked until it is ready."""
    (batches, probe), port = blocks("docs/how-to/run-a-consumer.md", "python"), held_port()
    (terminal.folder / "batches.py").write_text(batches)
    (terminal.folder / "probe.py").write_text(probe.replace("8080", str(port)))
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    terminal.type("luxrelay pub /shop/1/orders one two")
    terminal.python("batches.py", output="batches")
    terminal.python("probe.py", output="probe")
    eventually(lambda: "committed" in (terminal.folder / "batches").read_text())
    eventually(lambda: "two" in (terminal.folder / "probe").read_text())
    ask = f"curl -si --noproxy 127.0.0.1 http://127.0.0.1:{port}/"
    eventually(lambda: "200 OK" in terminal.type(ask))


@pytest.mark.long
def test_how_to_follow_many_topics(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The program, and the commands that read what it has published."""
    page, line = "docs/how-to/follow-many-topics.md", "/fleet/1/truck-7"
    (terminal.folder / "fleet.py").write_text(blocks(page, "python")[0])
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    terminal.python("-u", "fleet.py", output="read")
    eventually(lambda: (terminal.folder / "read").read_text() == f"{line} on\n")
    sub, topics = re.findall(r"(?m)^    (luxrelay (?:sub|topics) .*)", (ROOT / page).read_text())
    assert terminal.type(f"{sub} --count 1") == f"{line}\ton\n"
    assert line in terminal.type(topics)


def test_the_pages_of_the_client(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """Each opens with a program, and the reader gets what the others have published."""
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    programs = [
        blocks(f"docs/reference/{page}.md", "python")[0]
        for page in ("client", "publishing", "failover", "subscribing")
    ]
    one_relay = re.sub(r'\["127.*\]', "connect().url", programs[2]).replace(
        "replicas=2", "replicas=1"
    )
    programs[2] = one_relay.replace(" token,", " connect().token,")
    programs[3] = programs[3].replace("timeout_s=1)", "timeout_s=120)")
    terminal.python("-u", "-c", "\n".join(programs), output="said")

    def texts() -> list[str]:
        return re.findall(r"(?m)^[a-z].*", (terminal.folder / "said").read_text())

    eventually(lambda: len(texts()) == 51)
    assert texts() == ["two crates", *(f"order {n}" for n in range(51, 100)), "two crates"]


def test_the_first_examples(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The index begins with publisher.py, worker.py and service.py, which work together."""
    (script,) = blocks("examples/README.md", "sh")
    _, *servers, publish, request = script.replace("examples/", f"{ROOT}/examples/").splitlines()
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    for line in servers:
        terminal.python(*line.split()[1:], output="served")

    assert terminal.python(*publish.split()[1:], output="published").wait(120) == 0
    assert (terminal.folder / "published").read_text() == "stored apples\nstored pears\n"
    shipped = "shipping apples\nshipping pears\n"
    eventually(lambda: (terminal.folder / "served").read_text() == shipped)
    eventually(lambda: "prices" in terminal.type("luxrelay group list"))
    assert terminal.type(request).strip() == "1.20"


def test_the_log_shipper_continues_and_follows_a_rotation(terminal, eventually):
    terminal.begin("luxrelay dev --port 0")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    log = terminal.folder / "app.log"

    def ship():
        program = ROOT / "examples" / "ship_log.py"
        assert terminal.python(str(program), "app.log", output="shipped").wait(120) == 0

    log.write_bytes(b"one\r\ntwo\nthr")
    ship()
    with log.open("ab") as file:
        file.write(b"ee\n")
    ship()
    log.rename(log.with_suffix(".1"))
    log.write_bytes(b"four-is-longer-than-the-offset\n")
    ship()

    terminal.type("luxrelay pub /logs/1/app end")  # a repeated line would come before it
    read = terminal.type("luxrelay sub /logs/1/app --count 5").split()
    assert read == ["one", "two", "three", "four-is-longer-than-the-offset", "end"]


def _archived(stack: ExitStack, terminal: Terminal) -> tuple[str, str]:
    """Serve messages of two namespaces on two relays; return consensus' key and the other name.

    The first namespace is the one that the pages name, and a message of it is final.
    """
    key, consensus = (
        SigningKey.from_seed(SignatureScheme.ED25519, bytes([number]) * 32) for number in (41, 42)
    )
    name = "9a37ec99238e5e156f7cdaca9ab0ed137bdc5fae"
    now = time.time_ns() // 1_000_000
    headers = [
        key.sign_header(
            MsgHeader(
                namespace_id=NamespaceId(bytes.fromhex(each)),
                seq=seq,
                timestamp=now - 9_000 + seq,
                blob_commitment=sha3_commitment(b"as the page says"),
                blob_len=16,
                policy_hash=b"p" * 32,
            )
        )
        for each in (name, "0b" * 20)
        for seq in (1, 2, 3)
    ]
    for port in ("9641", "9661"):
        store = RelayStore.open(terminal.folder / port, now_ms=now)
        stack.callback(store.close)
        store.put_many(
            [
                IncomingMessage(
                    header=header,
                    blob=b"as the page says",
                    parent=header.namespace_id,
                    received_at=now,
                )
                for header in headers
            ],
            now,
        )
        server = RelaySyncServer(
            store,
            SyncServerConfig(port=int(terminal.port(port))),
            clock_ms=lambda: now,
            handoff=store,
            directory=TopicDirectory(store),  # as a relay has one, for patterns
        )
        server.start()
        stack.callback(server.stop, 0)
    final = FinalityRow(headers[0].namespace_id, 1, headers[0].header_hash, FinalityState.FINALIZED)
    said = FinalityStatement(network="main", number=1, issued_ms=now, rows=(final,))
    text = said.signed_by(consensus).encode().hex() + "\n"
    (terminal.folder / "statements.hex").write_text(text)
    return consensus.public_field.hex(), "0b" * 20


@pytest.mark.spark
@pytest.mark.long
def test_how_to_archive(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """A first archive of `luxrelay dev` prints what the page shows."""
    page = "docs/how-to/archive.md"
    doctor, publish, read, _, sql, by_time, proven, audit, _ = typed(page)
    terminal.begin("luxrelay dev --port 0")
    terminal.ports["9641"] = eventually(lambda: Contexts.read().chosen(None)).sync.split(":")[1]
    for line in (doctor, publish):
        terminal.type(line)
    ingested, by_day, listed, audited = blocks(page, "text")
    seqs = 1, 2, 3
    if FORCES_PACKS:  # one signed message has the three records
        ingested = re.sub(r"(?m)^(rows|messages) +3$", r"\1 1", ingested)
        listed, audited = (re.sub(r" [23]\b", " 1", x) for x in (listed, audited))
        seqs = 1, 1, 1
    for line, block in ((read, ingested), (sql, by_day), (by_time, listed), (audit, audited)):
        assert_shown(terminal.type(line), block)
    messages = json.loads(terminal.type(proven))["messages"]
    assert [(row["seq"], bool(row["proof"])) for row in messages] == [(n, True) for n in seqs]


@pytest.mark.spark
@pytest.mark.long
def test_how_to_operate_the_archive(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """Every command of that page, and the rest of the first one's, on two relays."""
    first, operating = "docs/how-to/archive.md", "docs/how-to/operate-the-archive.md"
    _, _, read, fleet, *_, follow = typed(first)
    compact, retain, erase, report, restore, serve, finality = typed(operating)
    with ExitStack() as stack:
        signer, other = _archived(stack, terminal)
        assert re.search(r"messages +6\b", terminal.type(f"{read} --relay 127.0.0.1:9661"))
        assert re.search(r"messages +0\b", terminal.type(fleet))
        assert re.search(r"messages +1\b", terminal.type(finality.replace("HEX", signer)))
        terminal.type(restore)
        (ingest,) = map(terminal.moved, blocks(first, "python"))
        (over_http,) = map(terminal.moved, blocks("docs/reference/archive.md", "python"))
        assert terminal.python("-c", ingest, output="ingested").wait(600) == 0
        assert "0 messages, 0 rejected\nno gaps\n" in (terminal.folder / "ingested").read_text()
        ports = f"{terminal.port('9651')} --query-port {terminal.port('9652')}"
        serving = terminal.begin(serve.replace("9651", ports))
        address = f"127.0.0.1:{terminal.port('9651')}"

        def served() -> bool:
            try:
                with RelaySyncClient(address) as client:
                    return len(list(client.list_heads())) == 2
            except SyncUnreachableError:
                return False

        eventually(served)
        eventually(lambda: terminal.python("-c", over_http, output="roots").wait(120) == 0)
        roots = (terminal.folder / "roots").read_text()
        assert re.findall(r"(\d) \w{64}", roots) == ["1", "2", "3"]
        following = terminal.begin(follow.replace("9464", terminal.port("9464")))
        page = f"http://127.0.0.1:{terminal.port('9464')}/metrics"
        eventually(lambda: _shows(page, "luxrelay_archive_runs_total"), 400)
        for process in (following, serving):
            process.send_signal(signal.SIGTERM)
            assert process.wait(300) == 0, (terminal.folder / "log").read_text()
        terminal.type(compact)
        terminal.type(retain)
        assert re.search(r"messages +3\b", terminal.type(erase.replace("HEX", other)))
        terminal.type(report)
    assert (terminal.folder / "archive.html").read_text().startswith("<!doctype html>")


def _shows(page: str, metric: str) -> bool:
    """Return whether a page of metrics has one that is above zero."""
    try:
        with urllib.request.urlopen(page, timeout=120) as answer:  # noqa: S310  our own address
            text = answer.read().decode()
    except OSError:
        return False
    found = re.search(rf"^{metric}(?:{{.*}})? ([0-9.]+)$", text, re.MULTILINE)
    return found is not None and float(found[1]) > 0


@pytest.mark.long
def test_how_to_erase(terminal: Terminal, eventually: Callable[..., Any]) -> None:
    """The commands, through the context of `luxrelay dev`."""
    order, whole, look, retire, _ = typed("docs/how-to/erase.md")
    terminal.begin("luxrelay dev --port 0 --dir .")
    eventually(lambda: "ready" in (terminal.folder / "log").read_text())
    former = json.loads(terminal.type("luxrelay keys new former.key --json"))["senderPubKey"]
    terminal.type("cp erase.key new.key")
    assert "keeps orders: 0" in terminal.type(f"{retire.replace('HEX', former)} --yes")
    terminal.type("luxrelay pub /chat/1/room secret harmless")
    terminal.type("luxrelay pub /chat/1/room --pack 'a packed secret'")
    terminal.type("seq 60 | luxrelay pub /chat/1/room")  # more than a page
    (search,) = blocks("docs/how-to/erase.md", "python")
    (terminal.folder / "search.py").write_text(
        search.replace("TOPIC", "/chat/1/room").replace("TEXT", "secret")
    )
    plain, record = terminal.type(f"{shlex.quote(sys.executable)} search.py").split()

    assert "packs are deleted whole" in terminal.type(f"{whole.replace('ID', record)} --dry-run")
    terminal.type(f"{order.replace('ID', plain)} --message {record} --yes")

    assert "all relays have confirmed" in terminal.type(look)
    assert terminal.type("luxrelay sub /chat/1/room --count 2").split() == ["harmless", "1"]
