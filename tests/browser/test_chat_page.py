"""The tutorial of the browser chat, with the packed npm package, in Chromium or Firefox.

Only ports, the home folder and the token differ from the page.
"""

import json
import os
import re
import select
import shlex
import shutil
import socket
import socketserver
import ssl
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from ports import held_port  # in tests/support
from tests.integration.gateway.conftest import certificate
from tests.integration.gateway.end_users import Issuer

import luxrelay
from luxrelay import Client
from luxrelay.bus import MsgHeader, SigningKey, sender_address, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.keyfile import read_or_create
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig
from luxrelay.sync import PublishItem, RelaySyncClient

from .conftest import SHOTS

pytestmark = pytest.mark.usefixtures("open_relays")

__all__ = ["certificate"]
ROOT = Path(__file__).resolve().parents[2]
TUTORIAL = (ROOT / "docs/tutorial/browser-chat.md").read_text()
CLIENT = ROOT / "clients/js"
MARKUP = "<img src=x onerror=alert(1)> grüß dich"
LINES = """[...document.querySelectorAll("#lines p")].map(p => [p.dataset.sender, p.textContent])"""

# The first two commands install the wheels, as in the tutorial that tests/integration types.
(_, _, PACK, INSTALL, COPY, DEV, SERVE, NEW_TOKEN, PUB, SUB, BOT) = re.findall(
    r"(?m)^ {4}(\S.*)$", TUTORIAL
)


class Reader:
    """A reader of the tutorial, with a home folder outside the checkout."""

    def __init__(self, home: Path) -> None:
        self.home = home
        self.gateway, self.port = f"127.0.0.1:{held_port()}", held_port()
        self.token = ""
        self.running: list[subprocess.Popen[str]] = []
        self._environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "XDG_DATA_HOME": str(home / ".local/share"),
            "XDG_CONFIG_HOME": str(home / ".config"),
            "PYTHONUNBUFFERED": "1",
        }

    def begin(self, line: str, **variables: str) -> subprocess.Popen[str]:
        """Start a command in the clone."""
        line = line.replace("127.0.0.1:9643", self.gateway).replace(" 8000", f" {self.port}")
        line = line.replace("TOKEN", self.token).replace("~", shlex.quote(str(self.home)))
        process = subprocess.Popen(
            ["/bin/sh", "-c", f"exec {line}"],
            cwd=ROOT,
            env=self._environment | variables,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            text=True,
        )
        self.running.append(process)
        return process

    def type(self, line: str) -> str:
        """Run a command, which must succeed; return what it printed."""
        process = self.begin(line)
        output, _ = process.communicate(timeout=600)
        assert process.returncode == 0, f"{line}\n{output}"
        return output

    def start_relay(self) -> None:
        """Start the development relay, always at the same address."""
        self.relay = self.begin(f"{DEV} --port 0", LUXRELAY_GATEWAY_LISTEN=self.gateway)
        assert any(line.startswith("ready") for line in self.relay.stdout)

    def stop_relay(self) -> None:
        """Kill the development relay."""
        self.relay.kill()
        self.relay.wait()

    def address(self, gateway: str = "") -> str:
        """Return the address of the chat page."""
        return f"http://localhost:{self.port}/#token={self.token}&relay={gateway or self.gateway}"


@pytest.fixture(scope="module")
def reader(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Reader]:
    """A reader who has followed the tutorial up to opening the page."""
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed")
    made = Reader(tmp_path_factory.mktemp("home"))
    try:
        for line in (PACK, INSTALL, COPY):
            made.type(line)
        made.start_relay()
        assert made.begin(SERVE).stdout.readline().startswith("Serving")
        (made.token,) = re.findall(r"lrt_[\w-]+", made.type(NEW_TOKEN))
        yield made
    finally:
        for process in made.running:
            process.kill()
            process.communicate()


def open_chat(page: Any, address: str) -> Any:
    page.open(address, width=720, height=420, dark=False)
    page.until("!document.querySelector('button').disabled", 120)
    return page


def write(page: Any, *texts: str) -> None:
    page.evaluate(
        f"""for (const text of {json.dumps(texts)}) {{
            document.querySelector("input").value = text;
            document.querySelector("button").click();
        }}"""
    )


def shown(page: Any, *texts: str) -> list[list[str]]:
    """Return sender and text of the page's lines, once these texts are among them."""
    page.until(f"{json.dumps(texts)}.every(t => {LINES}.some(line => line[1] === t))", 120)
    return page.evaluate(LINES)


@contextmanager
def altering_proxy(gateway: str, old: bytes, new: bytes) -> Iterator[str]:
    """Yield the address of a proxy that changes what the gateway sends."""

    def copy(source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 20):
                target.sendall(data.replace(old, new))
            target.shutdown(socket.SHUT_WR)

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            host, port = gateway.split(":")
            with socket.create_connection((host, int(port))) as relay:
                threading.Thread(target=copy, args=(self.request, relay), daemon=True).start()
                copy(relay, self.request)

    with serving(Handler) as address:
        yield address


@contextmanager
def serving(handler: type[socketserver.BaseRequestHandler]) -> Iterator[str]:
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_address[1]}"
        finally:
            server.shutdown()


def test_two_tabs_and_python_chat_through_a_restart(reader: Reader, browser: Any) -> None:
    """Tabs with one key lose nothing, markup stays text, and an altered message is not shown."""
    tabs = [open_chat(page, reader.address()) for page in (browser, browser.new_tab())]
    before = [MARKUP, "same words", "same words", "hello from a shell"]
    during = ["tab one, while the relay is down", "tab two, while the relay is down"]
    with Client(reader.gateway, reader.token) as client:
        subscriber = client.subscribe("/chat/1/room", start="latest")
        write(tabs[0], MARKUP, "same words")
        write(tabs[1], "same words")
        reader.type(PUB)
        received = [subscriber.receive(120) for _ in before]
        reader.stop_relay()
        for tab, text in zip(tabs, during, strict=True):
            write(tab, text)
        reader.start_relay()
        received += [subscriber.receive(120) for _ in during]

    assert Counter(message.text for message in received) == Counter(before + during)
    of_tabs = [message.header for message in received if "shell" not in message.text]
    assert [header.seq for header in of_tabs] == [1, 2, 3, 4, 5]
    expected = sorted([each.header.sender_address.hex()[:8], each.text] for each in received)
    for tab in tabs:
        assert (
            sorted(e for e in shown(tab, *before, *during) if e[1] in before + during) == expected
        )
        assert tab.evaluate("document.images.length") == 0
    assert reader.begin(SUB).stdout.readline().strip()

    with altering_proxy(reader.gateway, b"pay 10 to bob", b"pay 99 to eve") as proxy:
        victim = open_chat(browser.new_tab(), reader.address(proxy))
        shown(victim, *during)
        write(tabs[0], "pay 10 to bob")
        shown(tabs[1], "pay 10 to bob")
        victim.until(f"{LINES}.at(-1)[0] === 'notice'", 120)
        *_, (_, notice) = lines = victim.evaluate(LINES)
        victim.picture("browser-chat-forged")
    assert re.fullmatch(r"rejected message 6 of lane \w+: its payload does not match.*", notice)
    assert not [text for _, text in lines if text.startswith("pay")]


def test_the_page_waits_for_its_relay_and_shows_waiting_lines_and_packs(
    reader: Reader, browser: Any
) -> None:
    waiting = "document.getElementById('waiting')?.textContent"
    reader.stop_relay()
    browser.open(reader.address(), width=390, height=600, dark=False)
    # Beyond the default of connectMs, after which a client would give up.
    browser.until("performance.now() > 8000", 60)
    assert browser.evaluate(waiting) == "Connecting…"
    reader.start_relay()
    browser.until("!document.querySelector('button').disabled", 120)

    packed = ["packed one", "packed two", "packed three"]
    with Client(reader.gateway, reader.token, pack=True) as client:
        for text in packed:
            client.send("/chat/1/room", text)
    assert [text for _, text in shown(browser, *packed)][-3:] == packed

    reader.stop_relay()
    write(browser, "is anybody there?")
    assert browser.evaluate(waiting) == "is anybody there?"
    browser.picture("browser-chat-waiting")
    browser.evaluate("setTimeout(() => location.reload(), 1000)")
    browser.until(f"{waiting} === 'Connecting…is anybody there?'", 60)
    reader.start_relay()
    assert "notice" not in dict(shown(browser, "is anybody there?"))
    browser.until(f"!{waiting}")


def test_a_missing_token_is_explained_and_a_corrected_one_taken(
    reader: Reader, browser: Any
) -> None:
    open_chat(browser, f"http://localhost:{reader.port}/#relay={reader.gateway}")
    # `luxrelay dev` lets its own machine read.
    browser.until("document.querySelector('input').placeholder.includes('add #token=')", 60)
    write(browser, "without a token")
    browser.until("document.querySelector('input').value === 'without a token'", 60)

    browser.evaluate(f"window.isOld = true; location.href = {json.dumps(reader.address())}")
    browser.until("!window.isOld && document.querySelector('button')?.disabled === false", 120)
    write(browser, "with a token")
    assert "notice" not in dict(shown(browser, "with a token"))


@pytest.mark.skipif(not SHOTS.name, reason="it only makes a picture")
def test_the_picture_of_the_tutorial(reader: Reader, browser: Any, new_node: Any) -> None:
    """At a relay of its own, since the other tests leave their lines in the room."""
    node = new_node("picture")
    node.topics = ["/chat/1/room"]
    origins = [f"http://localhost:{reader.port}"]
    node.sections["gateway"] = {
        "listen": "127.0.0.1:0",
        "admin_listen": "",
        "cors_origins": origins,
    }
    gateway = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 10).new("chat", ["read", "publish"], 1)
    open_chat(browser, f"http://localhost:{reader.port}/#token={token}&relay={gateway}")
    write(browser, "hello from the first tab", "and from the second")
    shown(browser, "and from the second")
    with Client(gateway, token) as client:
        client.publish("/chat/1/room", "hello from a shell")
    first, second, third = (sender for sender, _ in shown(browser, "hello from a shell"))
    node.kill()
    write(browser, "is anybody there?")

    assert first == second != third
    browser.shape(720, 300, dark=False)
    browser.picture("browser-chat", whole=False)


def fill_room(folder: Path, count: int, senders: int) -> list[LaneSigner]:
    """Store a line for each of so many milliseconds, from senders in turn."""
    room, now_ms = topic_namespace("/chat/1/room"), time.time_ns() // 1_000_000
    signers = [LaneSigner(SigningKey.generate(), room) for _ in range(senders)]
    DataFolder(folder).identity()
    config = RelayStoreConfig(cold_store_ttl_ms=3_600_000)
    with RelayStore.open(DataFolder(folder).store, config, now_ms=now_ms) as store:
        for first in range(0, count, 1000):
            lines = range(first, min(count, first + 1000))
            signed = (signers[n % senders].sign(b"line %d" % n, now_ms - count + n) for n in lines)
            messages = [
                IncomingMessage(
                    header=MsgHeader.decode(x.header), blob=x.blob, parent=room, received_at=now_ms
                )
                for x in signed
            ]
            assert set(store.put_many(messages, now_ms)) == {PutOutcome.STORED}
    return signers


def test_a_large_room_opens_with_its_last_lines_and_scrolls_back(
    reader: Reader, browser: Any, new_node: Callable[[str], Any]
) -> None:
    """The nightly run has 100,000 lines from 3,000 senders."""
    count, senders = map(int, os.environ.get("LUXRELAY_CHAT_ROOM", "600,200").split(","))
    node = new_node("room")
    node.sections["gateway"] = {
        "listen": f"127.0.0.1:{held_port()}",
        "admin_listen": "",
        "cors_origins": [f"http://localhost:{reader.port}"],
    }
    signers = fill_room(node.folder / "data", count, senders)
    gateway = node.start().gateway
    lines = [f"line {n}" for n in range(count)]

    def texts_up_from(first: str) -> list[str]:
        return [text for _, text in shown(browser, first, lines[-1])]

    def top_of(text: str) -> float:
        line = f"[...document.querySelectorAll('#lines p')].find(p => p.textContent === {text!r})"
        return browser.evaluate(f"{line}.getBoundingClientRect().top")

    open_chat(browser, f"http://localhost:{reader.port}/#relay={gateway}")
    assert texts_up_from(lines[-50]) == lines[-50:]
    assert 0 < top_of(lines[-1]) < 420, "the newest line is in view"
    browser.picture("browser-chat-last")

    for shown_count in (50, 100):
        browser.evaluate("document.querySelector('main').scrollTop = -1e9")
        assert texts_up_from(lines[-shown_count - 50]) == lines[-shown_count - 50 :]
        assert 0 < top_of(lines[-shown_count]) < 420, "what was being read has not moved away"
    browser.picture("browser-chat-scrolled")

    node.kill()
    runtime = node.start()
    new = signers[1].sign(b"after a restart", time.time_ns() // 1_000_000)
    with RelaySyncClient(runtime.sync) as client:
        item = PublishItem(header=new.header, blob=new.blob, parent_id=new.parent)
        assert all(receipt.stored for receipt in client.publish([item]))
    assert texts_up_from("after a restart") == [*lines[-150:], "after a restart"]

    # Two pages fit into this window, so there is nothing to scroll until more have been loaded.
    tall = f"http://localhost:{reader.port}/?tall#relay={gateway}"
    browser.open(tall, width=720, height=3600, dark=False)
    shown(browser, lines[-149], "after a restart")
    browser.evaluate("document.querySelector('main').scrollTop = -1e9")
    assert texts_up_from(lines[-199]) == [*lines[-199:], "after a restart"]


def test_a_closed_tab_leaves_its_message_to_the_next(
    reader: Reader, browser: Any, eventually: Callable[..., Any]
) -> None:
    """The message is in IndexedDB before it is sent, and the tab's lock ends with the tab."""
    tab = open_chat(browser.new_tab(), reader.address())
    tab.evaluate("void (WebSocket.prototype.send = (x) => (window.sending ||= !!x.byteLength))")
    write(tab, "written in a tab that closed")
    eventually(lambda: tab.evaluate("window.sending"))
    tab.close_tab()

    lines = shown(open_chat(browser, reader.address()), "written in a tab that closed")

    assert [text for _, text in lines].count("written in a tab that closed") == 1


def test_the_package_runs_and_has_types_outside_the_checkout(reader: Reader) -> None:
    """The tutorial's Node program resumes, and passes a strict check against the packed types."""
    (program,) = re.findall(r"```js\n(.*?)```", TUTORIAL, re.DOTALL)
    site = reader.home / "chat"
    (site / "bot.mjs").write_text(program)

    first, second = (reader.type(BOT).splitlines() for _ in range(2))

    assert first[-1] == "hello from Node"
    assert f"```text\n{''.join(second)}\n```" in TUTORIAL
    (site / "bot.mts").write_text(
        f"{program}\n// @ts-expect-error\nawait client.publish('a', 7);\n"
    )
    tools = CLIENT / "node_modules"
    reader.type(
        f"{tools}/.bin/tsc --noEmit --strict --skipLibCheck --module nodenext --target es2022 "
        f"--typeRoots {tools}/@types --types node ~/chat/bot.mts"
    )


def test_the_page_has_at_most_50_lines_of_script() -> None:
    """The client does the work."""
    page = (ROOT / "examples/chat/index.html").read_text()
    (script,) = re.findall(r"<script.*?>\n(.*?)</script>", page, re.DOTALL)

    assert len(script.splitlines()) <= 50


def test_the_package_has_the_projects_version_and_names_no_registry() -> None:
    """A lock file with addresses would work with one registry only."""
    lock = json.loads((CLIENT / "package-lock.json").read_text())

    assert json.loads((CLIENT / "package.json").read_text())["version"] == luxrelay.__version__
    assert not [name for name, package in lock["packages"].items() if "resolved" in package]


@contextmanager
def tls_proxy(gateway: str, certificate: tuple[str, str]) -> Iterator[str]:
    """Yield the URL of a proxy that ends TLS."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    context.load_cert_chain(*certificate)
    host, port = gateway.split(":")

    class Handler(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with (
                suppress(OSError),
                context.wrap_socket(self.request, server_side=True) as client,
                socket.create_connection((host, int(port))) as relay,
            ):
                # One thread, because a TLS socket must not be read and written at once.
                while ready := select.select([client, relay], [], [], 60)[0]:
                    if not (data := ready[0].recv(1 << 20)):
                        return
                    (relay if ready[0] is client else client).sendall(data)

    with serving(Handler) as address:
        yield f"https://{address}"


def test_verified_names_through_tls_while_a_relay_is_killed(
    reader: Reader, browser: Any, new_node: Callable[[str], Any], certificate: tuple[str, str]
) -> None:
    """Two logins in one browser have two keys, and both go on at the other relay."""
    issuer, port = Issuer(reader.home), held_port()
    private = issuer.key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    (reader.home / "issuer.key").write_bytes(private)
    nodes, runtimes = [new_node(name) for name in ("first", "second")], []
    for node in nodes:
        node.sections["gossip"]["peers"] = [each.gossip[0] for each in runtimes]
        node.sections["sync"]["peers"] = [each.sync for each in runtimes]
        node.sections["gateway"] = issuer.settings | {
            "listen": "127.0.0.1:0",
            "admin_listen": "",
            "anonymous": "nobody",
            "cors_origins": [f"http://localhost:{port}"],
            "jwt_issuer": "https://chat.example.org",
            "jwt_audience": "luxrelay",
        }
        runtimes.append(node.start())
    with ExitStack() as stack:
        urls = ",".join(stack.enter_context(tls_proxy(x.gateway, certificate)) for x in runtimes)
        site = reader.begin(f"env -C ~/chat python backend.py ~/issuer.key {urls} {port} a b")
        tabs = [browser, browser.new_tab()]
        for tab in tabs:
            tab.accept_any_certificate()
            open_chat(tab, site.stdout.readline().strip())
        write(tabs[0], "before")
        shown(tabs[1], "before")

        nodes[0].process.kill()
        write(tabs[0], "after")
        shown(tabs[1], "after")
        write(tabs[1], "a: only a claim")

        for tab in tabs:
            lines = shown(tab, "a: only a claim")
            assert lines == [["a", "before"], ["a", "after"], ["b", "a: only a claim"]]


def test_a_page_reads_and_writes_an_encrypted_topic(
    reader: Reader, browser: Any, tmp_path: Path
) -> None:
    """With the browser's own ciphers and the store's signing key; the dashboard has no text."""
    topic, owner_file = "/chat/1/private", tmp_path / "owner.pem"
    owner = read_or_create(owner_file)
    (token,) = re.findall(r"lrt_[\w-]+", reader.type(f"{NEW_TOKEN}-2 --topic {topic}"))
    owners = {topic: sender_address(owner.public_field).hex()}
    open_chat(browser, reader.address())
    public_field = browser.evaluate(
        f"""(async () => {{
          const lux = await import("./node_modules/luxrelay/dist/luxrelay.min.js");
          const relay = lux.connect("{reader.gateway}", "{token}", {{ timeoutMs: 120000 }});
          const store = lux.browserStore("private");
          window.client = new lux.Client(relay, {{ store, owners: {json.dumps(owners)} }});
          return (await lux.storedKey(store)).publicField.toHex();
        }})()"""
    )
    reader.type(f"luxrelay readers add {topic} {public_field} --key {owner_file} --wait-s 120")

    with Client(reader.gateway, token, key=owner, owners=owners) as client:
        client.publish(topic, "a secret of Python", attributes={"to": "page"})
        browser.evaluate(
            f"""void (async () => {{
              const {{ text, attributes }} = await (await client.subscribe("{topic}")).receive();
              await client.publish("{topic}", `${{attributes.to}} got ${{text}}`);
            }})().then(() => "sent", String).then((outcome) => (window.outcome = outcome))"""
        )
        browser.until("window.outcome !== undefined", 120)
        assert browser.evaluate("outcome") == "sent"
        assert client.history(topic).messages[-1].text == "page got a secret of Python"

    browser.open(f"http://{reader.gateway}/#topic={topic}", dark=False)
    browser.until("document.querySelectorAll('#history li').length === 2", 120)
    text = browser.evaluate("document.querySelector('#topic').innerText")
    assert ("This topic is encrypted" in text, text.count("Encrypted, ")) == (True, 2)
    assert "secret" not in text
