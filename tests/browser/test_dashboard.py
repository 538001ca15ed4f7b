"""The dashboard as a person sees it: in Chromium, with a real node behind it."""

import json
import os
import random
import re
import select
import signal
import socket
import socketserver
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
from forked import run_command  # in tests/support
from ports import held_port  # in tests/support

from luxrelay import Client, Group
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner, RelayClient
from luxrelay.keyfile import read_or_create
from luxrelay.node.cluster.consortium.roster import Roster
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder, peer_id_of

from .conftest import Browser

pytestmark = [pytest.mark.browser, pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
TOPICS = ("/chat/1/room", "/weather/1/stations")
ORDERS = "/shop/1/orders"
VIEWS = {"light": (1440, 1140), "dark": (1440, 1140), "phone-light": (390, 844)}
LINES = (
    "Is the north station up again?", "Yes, since ten past four.", "wind 14 m/s from WNW, gusting",
    "Pressure falling: 996 hPa", "I am on the ferry, back at six.", "Grüße aus Kiel, alles gut.",
    "temperature 3.4 °C", "Merci, bien reçu.", "Anyone for lunch at the harbour?", "rain 0.2 mm",
)  # fmt: skip


class Traffic:
    """Senders that publish through one relay until they are stopped."""

    def __init__(self, address: str, token: str, rate: float) -> None:
        """Begin."""
        self._stop = threading.Event()
        self._client = RelayClient(address, token=token)
        self._signers = [
            LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[number % 2]))
            for number in range(7)
        ]
        self._rate = rate
        self._rng = random.Random(7)
        self._thread = threading.Thread(target=self._run)
        self._thread.start()

    def _run(self) -> None:
        while not self._stop.wait(self._rng.uniform(0.5, 1.5) / self._rate):
            signer = self._rng.choice(self._signers)
            text = self._rng.choice(LINES).encode()
            self._client.publish([signer.sign(text, time.time_ns() // 1_000_000)])

    def stop(self) -> None:
        """End."""
        self._stop.set()
        self._thread.join()
        self._client.close()


@pytest.fixture
def node(new_node: Callable[[str], Any]) -> Any:
    """A node with a gateway whose port stays the same over a restart."""
    made = new_node("harbour")
    made.topics = list(TOPICS)
    made.sections["gateway"] = {"listen": f"127.0.0.1:{held_port()}", "admin_listen": ""}
    return made


def token_of(node: Any, *scopes: str) -> str:
    """Return a new token of a node."""
    text, _ = TokenFile(node.folder / "data", 10).new("test", scopes, 1_700_000_000_000)
    return text


def publish(node: Any, runtime: Any, text: bytes, token: str, signer: LaneSigner) -> None:
    """Publish one message over HTTP."""
    with RelayClient(runtime.gateway, token=token) as client:
        (receipt,) = client.publish([signer.sign(text, time.time_ns() // 1_000_000)])
    assert receipt.stored, (node, receipt)


def shows(text: str) -> str:
    """Return a script that is true when the live view shows a text."""
    return says("messages", text)


def texts(selector: str, part: str = "textContent") -> str:
    """Return a script that gives a part of each element that a selector finds."""
    return f"[...document.querySelectorAll('{selector}')].map(each => each.{part})"


def element(name: str) -> str:
    """Return a script that gives the element with an id."""
    return f"document.getElementById('{name}')"


def says(name: str, text: str) -> str:
    """Return a script that is true when an element has a text."""
    return f"{element(name)}.textContent.includes({json.dumps(text)})"


def type_into(browser: Browser, name: str, text: str) -> None:
    """Replace what a field has."""
    browser.evaluate(f"{element(name)}.focus(); {element(name)}.select()")
    browser.command("Input.insertText", text=text)


def click(browser: Browser, selector: str) -> None:
    """Click the first element that a selector finds, once there is one."""
    browser.until(f"document.querySelector({json.dumps(selector)}) !== null")
    browser.evaluate(f"document.querySelector({json.dumps(selector)}).click()")


def unlock(browser: Browser, token: str) -> None:
    """Give the page a token, once it asks for one."""
    browser.until(f"!{element('door')}.hidden")
    type_into(browser, "token", token)
    browser.evaluate(f"{element('door')}.requestSubmit()")


READY = "document.getElementById('health').dataset.state === 'good'"


def test_a_published_message_shows_within_a_second(node: Any, browser: Browser) -> None:
    """What is published is seen within a second; the page asks this node only."""
    runtime = node.start()
    token = token_of(node, "publish")
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[0]))
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(READY)
    publish(node, runtime, b"warm-up", token, signer)
    browser.until(shows("warm-up"))

    began = time.monotonic()
    publish(node, runtime, b"the <b>harbour</b> is open", token, signer)
    browser.until(shows("the <b>harbour</b> is open"), seconds=5)
    took_s = time.monotonic() - began

    assert took_s < 1.0
    assert browser.evaluate("document.querySelector('#messages b')") is None
    browser.until("document.getElementById('stored').textContent === '2'")
    assert browser.evaluate(texts("#topic-rows a")) == list(TOPICS)
    assert browser.evaluate(texts(".legend .sync")) == ["replicated"]
    hosts = {each.split("/")[2] for each in browser.requests if not each.startswith("data:")}
    assert hosts == {runtime.gateway}
    assert browser.errors == []
    assert browser.network_errors == []


@contextmanager
def below_a_path(gateway: str) -> Iterator[str]:
    """Yield the URL of a proxy that strips ``/bus``, and passes on nothing outside it."""

    class Proxy(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            host, _, port = gateway.rpartition(":")
            with socket.create_connection((host, int(port))) as relay, suppress(OSError):
                other = {relay: self.request, self.request: relay}
                while ready := select.select(list(other), [], [], 60)[0]:
                    data = ready[0].recv(65_536)
                    if not data or (data.startswith(b"GET /") and data[4:9] != b"/bus/"):
                        return
                    other[ready[0]].sendall(data.replace(b"GET /bus/", b"GET /", 1))

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://127.0.0.1:{server.server_address[1]}/bus/"
        finally:
            server.shutdown()


def test_it_works_behind_a_proxy_below_a_path(node: Any, browser: Browser) -> None:
    runtime = node.start()
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[0]))
    publish(node, runtime, b"stored before", token_of(node, "publish"), signer)
    with below_a_path(runtime.gateway) as url:
        browser.open(url, dark=False)
        browser.until(READY)
        click(browser, "#topic-rows a")
        browser.until(says("topic", "stored before"))


def test_a_group_shows_its_lag(node: Any, browser: Browser) -> None:
    """And that it has no member; a topic's name stays text."""
    node.topics.append(topic := "/jobs/1/<b>new</b>")
    runtime = node.start()
    token = token_of(node, "read", "publish")
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(READY)
    assert browser.evaluate(says("groups-note", "None yet"))

    with Client(runtime.gateway, token) as client:
        client.subscribe(topic, group="billing")
    publish(node, runtime, b"job", token, LaneSigner(SigningKey.generate(), topic_namespace(topic)))
    browser.until(says("group-rows", "s old"))

    assert browser.evaluate(texts("#group-rows th > *")) == ["billing", topic]
    state, lag, oldest, *counts = browser.evaluate(texts("#group-rows td"))
    assert (state, lag, oldest.endswith("waiting"), counts) == ("No members", "1", True, [*"0000"])
    assert browser.errors == []


@pytest.fixture
def dev(tmp_path: Path) -> Iterator[dict[str, str]]:
    """What a running `luxrelay dev` has printed, by its labels."""
    folders = {f"XDG_{each}_HOME": str(tmp_path / each) for each in ("CONFIG", "DATA", "STATE")}
    words = [sys.executable, "-m", "luxrelay", "dev", "--port", "0"]
    with subprocess.Popen(
        words, env=os.environ | folders, stdout=subprocess.PIPE, text=True
    ) as run:
        try:
            lines = iter(lambda: run.stdout.readline().strip(), "")
            yield {label: rest.strip() for label, _, rest in (x.partition(" ") for x in lines)}
        finally:
            run.terminate()


def open_topics(dev: dict[str, str], texts_by_topic: dict[str, str]) -> None:
    """Publish a first message in each topic, all in one request."""
    key, now_ms = SigningKey.generate(), time.time_ns() // 1_000_000
    body = b"".join(
        LaneSigner(key, topic_namespace(topic)).sign(text.encode(), now_ms).encode()
        for topic, text in texts_by_topic.items()
    )
    headers = {
        "Authorization": f"Bearer {dev['token']}",
        "Content-Type": "application/vnd.luxrelay.messages",
        "Luxrelay-Topic": ",".join(texts_by_topic),
    }
    request = urllib.request.Request(f"{dev['gateway']}/v1/messages", body, headers)  # noqa: S310
    urllib.request.urlopen(request, timeout=60).close()  # noqa: S310  the relay of this test


def test_an_order_is_found_among_20_000_topics(dev: dict[str, str], browser: Browser) -> None:
    """By its topic's name, and by its payload far back in a topic; a lone relay is no trouble."""
    for first in range(0, 20_000, 50):
        open_topics(dev, {f"/orders/1/A-{n:05}": f"paid {n}" for n in range(first, first + 50)})
    with Client(dev["gateway"], dev["token"]) as client:
        for number in range(1_200):
            client.send("/shop/1/orders", json.dumps({"order": f"B-{number:04}", "note": "(a.*"}))
    browser.open(dev["dashboard"], dark=False)
    browser.until(says("topics-note", "20 of 20,001 topics"), seconds=60)

    type_into(browser, "search", "a-19876")
    browser.until(says("topics-note", "1 topic found"))
    click(browser, "#topic-rows a")
    browser.until(says("history", "paid 19876"))
    type_into(browser, "search", "orders")
    browser.until(says("topics-note", "The first 50"))

    browser.evaluate("location.hash = 'topic=/shop/1/orders'")
    browser.until(says("history", "B-1199"))
    assert len(browser.evaluate(texts("#history li"))) == 50
    type_into(browser, "find", "b-0007")
    browser.until(says("history-note", "1 found in all 1,200 stored messages"))
    assert browser.evaluate(texts("#history mark")) == ["B-0007"]
    type_into(browser, "find", "(a.*")
    browser.until(says("history-note", "50 found in the last 50 "))
    click(browser, "#older")
    browser.until(says("history-note", "100 found in the last 100 "))
    found = [json.loads(each)["order"] for each in browser.evaluate(texts("#history .text"))]
    assert found == [f"B-{number:04}" for number in range(1199, 1099, -1)]

    browser.until(says("uptime", "min"), seconds=90)
    assert browser.evaluate(texts("#alarm-list li")) == []
    assert browser.evaluate("document.querySelectorAll('*').length") < 5_000
    assert browser.errors == []


def test_payloads_are_only_for_those_who_may_read_them(node: Any, browser: Browser) -> None:
    """A link to a topic opens nothing for a publisher, and only its own for a limited token."""
    node.sections["gateway"]["anonymous"] = "nobody"
    runtime, tokens = node.start(), TokenFile(node.folder / "data", 10)
    writer = token_of(node, "publish")
    limited, made = tokens.new("owner", ["read"], 1_700_000_000_000, topics=[TOPICS[0]])
    for topic, text in zip(TOPICS, (b"our order", b"a secret"), strict=True):
        signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
        publish(node, runtime, text, writer, signer)
    browser.open(f"http://{runtime.gateway}/#topic={TOPICS[1]}", dark=False)

    unlock(browser, writer)
    browser.until(f"{says('door-text', 'refused')} && {says('door-text', 'read')}")
    assert browser.evaluate(says("door", "--config FILE --scope read NAME"))
    unlock(browser, limited)
    browser.until(says("history-note", "does not allow this topic"))
    click(browser, "#topic-rows a")
    browser.until(says("history", "our order"))
    click(browser, "#senders summary")
    browser.until(texts("#sender-rows tr") + ".length === 1")
    browser.picture("limited")
    assert browser.evaluate(texts("#topic-rows a")) == [TOPICS[0]]
    assert not browser.evaluate(says("main", "a secret"))

    tokens.revoke(made.id)
    browser.until(f"{element('newest')}?.click() ?? {element('door')}?.hidden === false")
    assert not browser.evaluate(says("main", "our order"))
    assert browser.errors == []


def test_it_survives_a_restart_of_the_node(node: Any, browser: Browser) -> None:
    """While the node is away the page says so; afterwards it goes on by itself."""
    runtime = node.start()
    browser.open(f"http://{runtime.gateway}/", dark=True)
    browser.until(READY)

    assert node.stop() == 0
    browser.until("document.getElementById('health-text').textContent === 'Reconnecting'")
    assert not browser.evaluate(element("stale") + ".hidden")
    runtime = node.start()
    browser.until(READY, seconds=30)
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[0]))
    publish(node, runtime, b"back again", token_of(node, "publish"), signer)
    browser.until(shows("back again"))
    assert browser.evaluate(element("stale") + ".hidden")

    assert browser.errors == []


def test_a_frozen_relay_is_noticed_by_its_page_and_by_a_peers(
    node: Any, new_node: Any, browser: Browser
) -> None:
    """Its connections stay open, and nothing answers on them."""
    other = new_node("ferry")
    other.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
    pair = node, other
    ids = [peer_id_of(DataFolder(each.folder / "data").identity()) for each in pair]
    places = [f"/ip4/127.0.0.1/tcp/{held_port()}" for _ in pair]
    for own, each in enumerate(pair):
        each.sections["gossip"]["listen"] = [places[own]]
        each.sections["gossip"]["peers"] = [f"{places[1 - own]}/p2p/{ids[1 - own]}"]
    at_peer = browser.new_tab()
    browser.open(f"http://{node.start().gateway}/", dark=False)
    at_peer.open(f"http://{other.start().gateway}/", dark=False)
    browser.until(READY, seconds=60)
    at_peer.until(says("peer-rows", "harbour"), seconds=60)

    node.process.send_signal(signal.SIGSTOP)
    try:
        # Chromium itself gives the socket up after 79 s.
        browser.until(f"{element('stale')}.checkVisibility()", seconds=45)
        assert browser.evaluate(says("stale", "No connection"))
        at_peer.until(says("alarm-list", "o connection to harbour"), seconds=90)
        assert at_peer.evaluate(says("peers", "0 of 1"))
        assert at_peer.evaluate(texts("#peer-rows tr")) == []
    finally:
        node.process.send_signal(signal.SIGCONT)
    browser.until(f"{READY} && {element('stale')}.hidden", seconds=60)
    assert browser.errors == []


def test_a_locked_node_asks_for_a_token(node: Any, browser: Browser) -> None:
    """Without a token the page asks for one, takes it and keeps it out of the address."""
    node.sections["gateway"]["anonymous"] = "nobody"
    runtime = node.start()
    token = token_of(node, "read")
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until("!document.getElementById('door').hidden")
    assert browser.evaluate("document.activeElement.id") == "token"
    browser.picture("locked")
    assert browser.evaluate(element("main") + ".hidden")

    unlock(browser, token)
    browser.until(READY)

    assert browser.evaluate("document.getElementById('door').hidden")
    assert not any(token in each for each in browser.requests)
    assert browser.errors == []


def test_what_needs_a_look_is_said_first(node: Any, browser: Browser) -> None:
    """A hole in a lane has a line on top of the page until it is filled."""
    runtime = node.start()
    token = token_of(node, "read", "publish")
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[0]))
    first, later = (signer.sign(text, time.time_ns() // 1_000_000) for text in (b"one", b"two"))
    shown = (
        "!document.getElementById('alarm').hidden"
        " && document.getElementById('alarm-list').textContent.includes('1 message missing')"
    )
    with RelayClient(runtime.gateway, token=token) as client:
        client.publish([later])
        browser.open(f"http://{runtime.gateway}/", dark=False)
        browser.until(READY)
        browser.until(shown)

        client.publish([first])

        browser.until("!document.getElementById('alarm-list').textContent.includes('missing')")
    assert browser.errors == []


def test_the_members_of_a_consortium_are_listed(node: Any, browser: Browser) -> None:
    """A relay that is away has its row too."""
    keys = {
        "carrier": SigningKey.generate(),
        "harbour": DataFolder(node.folder / "data").identity(),
    }
    members = {
        name: [f"/ip4/127.0.0.1/tcp/{held_port()}/p2p/{peer_id_of(key)}"]
        for name, key in keys.items()
    }
    roster = Roster.signed(SigningKey.generate(), "freight", 7, TOPICS, members)
    (node.folder / "freight.roster").write_bytes(roster.encoded)
    node.sections["gossip"]["open"] = False
    node.sections["consortium"] = {"roster": "freight.roster", "share": list(TOPICS)}
    browser.open(f"http://{node.start().gateway}/", dark=False)
    browser.until(says("consortium-title", "freight"))
    cells = browser.evaluate(texts("#consortium-rows td:not(.mono)"))
    away, own = cells[:7], cells[7:]
    assert away[:5] == ["carrier", "away", "?", "–", "–"]
    assert away[5].endswith(" ago")  # a new member counts from when the roster named it
    assert away[6] == "?"
    assert own == ["harbour", "self", "0", "–", "7", "–", "–"]
    assert browser.errors == []


def test_a_sender_has_one_name_and_a_refusal_its_reason(node: Any, browser: Browser) -> None:
    """Lane and messages look alike, in no colour of a state; the page says what receipts say."""
    runtime = node.start()
    token, key = token_of(node, "publish"), SigningKey.generate()
    publish(node, runtime, b"hello", token, LaneSigner(key, topic_namespace(TOPICS[0])))
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(f"{READY} && {shows('hello')}")
    with RelayClient(runtime.gateway, token=token) as client:
        (refused,) = client.publish(
            [LaneSigner(key, topic_namespace("/other")).sign(b"", time.time_ns() // 1_000_000)]
        )
    browser.until(says("alarm-list", refused.reason))
    browser.picture("refused")

    assert len(browser.evaluate(texts("#alarm-list li"))) == 1
    click(browser, "#messages a")
    browser.until(says("history", "hello"))
    click(browser, "#senders summary")
    (name,) = browser.until(
        f"({texts('#sender-rows td.mono')}.length || null) && {texts('#sender-rows td.mono')}"
    )
    assert browser.evaluate(f"{shows(name)} && {says('history', name)}")
    in_history, of_lane, of_message = browser.evaluate(texts(".swatch", "style.background"))
    assert in_history == of_lane == of_message != ""
    hues = browser.evaluate(
        "import('/dashboard/dom.js').then(({colour}) =>"
        " Array.from(Array(999), (_, n) => parseInt(colour('0x' + n).slice(4))))"
    )
    assert 180 < min(hues) < max(hues) < 300


def test_event_source_resumes_by_itself(node: Any, browser: Browser) -> None:
    """A page's plain EventSource gets each message once over a restart of the node."""
    runtime = node.start()
    token = token_of(node, "publish")
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[0]))
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.evaluate(
        f"var got = [], source = new EventSource('/v1/events?topic={TOPICS[0]}');"
        "source.onmessage = e => { const {blob} = JSON.parse(e.data);"
        " if (blob) got.push(atob(blob)) }; null"
    )
    publish(node, runtime, b"one", token, signer)
    browser.until("got.length")
    assert node.stop() == 0
    publish(node, node.start(), b"two", token, signer)
    browser.until("got.includes('two')", seconds=60)

    assert browser.evaluate("got") == ["one", "two"]


def test_what_others_say_stays_words(node: Any, browser: Browser) -> None:
    """Names and messages with markup, odd directions and no end do nothing and break no layout."""
    markup = "<img src=x onerror=window.hacked=1><script>window.hacked=1</script>"
    topic = f"/chat/1/{markup}"
    node.topics = [*TOPICS, topic]
    node.sections["gateway"]["publish_items_max"] = 1000
    runtime = node.start()
    token = token_of(node, "publish")
    now_ms = time.time_ns() // 1_000_000
    said = [
        markup.encode(),
        b"javascript:window.hacked=1",
        "\u202egnp.exe \u2066\u200b\x1b[31m".encode(),
        b"\xff\xfe" * 50,
        b"x" * 40_000,
        "\U0001f9d1\u200d\U0001f680".encode() * 500,
    ]
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    crowd = [LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[0])) for _ in range(1000)]

    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(READY)
    with RelayClient(runtime.gateway, token=token) as client:
        assert all(each.stored for each in client.publish([c.sign(b"hi", now_ms) for c in crowd]))
        assert all(each.stored for each in client.publish([signer.sign(s, now_ms) for s in said]))
        client.publish([signer.sign(b"the last one", now_ms)])
    browser.until(shows("the last one"))
    browser.until(f"document.body.textContent.includes({json.dumps(markup)})")
    click(browser, "#messages a")
    browser.until(says("history", "\\u202egnp.exe"))
    assert browser.evaluate(says("topic-title", markup) + " && " + says("history", markup))
    for width in (1440, 390):
        browser.shape(width, 800, dark=True)
        browser.until("document.documentElement.scrollWidth <= window.innerWidth")
        browser.picture(f"hostile-{width}")

    assert browser.evaluate("window.hacked === undefined")
    assert browser.evaluate("document.querySelectorAll('main script, main img').length") == 0
    assert browser.evaluate("document.querySelectorAll('*').length") < 20_000
    assert all(runtime.gateway in each for each in browser.requests), browser.requests
    assert browser.errors == []


def test_attributes_are_shown_as_text_and_found(node: Any, browser: Browser) -> None:
    markup = "<img src=x onerror=window.hacked=1>\u202e"
    runtime = node.start()
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(READY)
    with Client(runtime.gateway, token_of(node, "read", "publish")) as client:
        client.publish(TOPICS[0], "plain")
        client.publish(TOPICS[0], "apples", attributes={"note": markup}, id="order-17", delay_s=5)
    shown = ["id order-17", "delay 5 s", f"note={markup[:-1]}\\u202e"]

    browser.until(shows("apples"))
    assert browser.evaluate(texts("#messages .envelope span")) == shown
    click(browser, "#messages a")
    browser.until(says("history", "plain"))
    type_into(browser, "find", "order-17")
    browser.until(says("history-note", "1 found"))
    assert browser.evaluate(texts("#history .envelope span")) == shown
    assert browser.evaluate(texts("#history .text")) == ["apples"]
    assert browser.evaluate("document.querySelectorAll('main img').length") == 0
    assert browser.errors == []


def test_both_views_agree_on_text_and_say_where_they_cut(node: Any, browser: Browser) -> None:
    runtime = node.start()
    plain = ["5\u00a0kg", "東京\u3000駅", "👩\u200d👩\u200d👧", "one\r\ntwo"]
    binary = "08011203000007"
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(READY)
    with Client(runtime.gateway, token_of(node, "read", "publish")) as client:
        for each in (*plain, bytes.fromhex(binary)):
            client.publish(TOPICS[0], each)
        client.publish(TOPICS[1], json.dumps({"note": "x" * 400, "order": "A-430"}))
        client.publish(TOPICS[1], "é" * 3_000 + "far behind")
    expected = ["Binary data is shown as hex.", "one\ntwo", *plain[2::-1]]

    browser.until(shows("Cut from 5.9 KiB"))
    live = browser.evaluate(texts("#messages .text"))
    assert live[0] == "é" * 160 + "…"
    assert live[4:] == [binary, *expected]
    for typed, found in (("東京", "東京"), ("a-430", "A-430")):
        type_into(browser, "filter", typed)
        browser.until(f"{texts('#messages mark')}.join() === '{found}'")
    type_into(browser, "filter", "far behind")
    browser.until(says("messages-empty", "sees only the beginning of long messages"))

    browser.evaluate(f"location.hash = 'topic={TOPICS[0]}'")
    browser.until(says("history", binary))
    assert browser.evaluate(texts("#history .text")) == [binary, *expected]
    assert browser.errors == []


def test_binary_payloads_and_packs_are_shown_and_found(node: Any, browser: Browser) -> None:
    runtime, token = node.start(), token_of(node, "read", "publish")
    binary = ["000102fffe8089504e47deadbeef", "000102fdfc8188504e47deadbfee"]
    with Client(runtime.gateway, token, pack=True) as client:
        for each in binary:
            client.publish(TOPICS[0], bytes.fromhex(each))
        for number in range(5_000):
            client.send(TOPICS[1], f"station {number}")
    browser.open(f"http://{runtime.gateway}/#topic={TOPICS[0]}", dark=False)
    browser.until(says("history", binary[0]))
    assert browser.evaluate(texts("#history .text.mono")) == binary[::-1]

    browser.until(f"{texts('#topic-rows td:nth-child(2)')}.join() === '5,000,2'")
    browser.evaluate(f"location.hash = 'topic={TOPICS[1]}'")
    browser.until(says("history", "station 4999"))
    click(browser, "#older")
    browser.until(says("history", "station 4900"))
    assert browser.evaluate(texts("#history .text")) == [
        f"station {number}" for number in range(4999, 4899, -1)
    ]
    type_into(browser, "find", "station 12")
    for found in (50, 100):
        browser.until(says("history-note", f"{found} found"))
        click(browser, "#older")
    browser.until(says("history-note", "111 found in all 5,000 stored messages"))
    pictures(browser, "packs")
    assert browser.errors == []


def test_a_record_is_shown_as_dead_as_the_oldest_job_and_as_erased(
    dev: dict[str, str], browser: Browser, tmp_path: Path
) -> None:
    with Client(dev["gateway"], dev["token"], pack=True) as client:
        for number in range(200):
            client.send(ORDERS, f"A-{number}", attributes={"n": str(number)})
        client.flush()
        member = client.subscribe(ORDERS, group="billing")
        for _ in range(150):
            job = member.receive(60)
            job.reject("no card") if job.text == "A-140" else job.ack()
        assert job.packed
    browser.open(dev["dashboard"], dark=False)
    browser.until(f"{shows('A-199')} && {shows('n=199')}")
    browser.until(f"{texts('#messages li:has(.letter) .text')}.join() === 'A-140'")

    click(browser, "#group-rows td.warn a")
    browser.until(says("history", "no card"))
    assert browser.evaluate(texts("#history :is(.envelope, .text)")) == ["n=140", "A-140"]
    click(browser, "#group-rows .job a")
    browser.until(f"{texts('#history .marked .text')}.join() === 'A-150'")
    click(browser, "#newest")
    browser.until(says("history", "A-199"))
    click(browser, "#group-rows .job a")  # the address stays the same
    browser.until(f"{texts('#history li:first-child.marked .text')}.join() === 'A-150'")

    config = next(tmp_path.glob("DATA/**/relay.toml"))
    files = "--config", str(config), "--key", str(config.with_name("erase.key"))
    done = run_command("node", "erase", *files, "--message", job.header.content_id.hex(), "--yes")
    assert done.returncode == 0, done.stderr
    browser.until(f"{texts('#topic-rows td:nth-child(2)')}.includes('199')")
    click(browser, "#newest")
    click(browser, "#older:not([hidden])")
    browser.until(says("history", "A-148"))
    rows = browser.evaluate(texts("#history .text"))
    assert rows[49:52] == ["A-150", "This record was erased.", "A-148"]
    pictures(browser, "erased")
    assert browser.errors == []


def pictures(browser: Browser, name: str) -> None:
    """Check that the page fits a phone and a desk."""
    for width in (390, 1440):
        browser.shape(width, 900, dark=False)
        browser.until("document.documentElement.scrollWidth <= window.innerWidth")
        browser.picture(f"{name}-{width}", whole=width < 600)


def test_a_retried_job_is_no_longer_dead(node: Any, browser: Browser) -> None:
    """The page shows the id that the command takes, and notices the retry without a reload."""
    node.topics += [ORDERS, letters := f"{ORDERS}/dead-letters"]
    runtime, token = node.start(), token_of(node, "read", "publish")
    with Client(runtime.gateway, token) as client:
        client.publish(ORDERS, "A-17")
        client.subscribe(ORDERS, group="billing").receive(60).reject("no card")
    browser.open(f"http://{runtime.gateway}/#topic={letters}", dark=False)
    browser.until(f"{texts('#group-rows td.warn a')}.join() === '1' && {says('history', 'A-17')}")
    (job_id,) = re.findall(r"id (\w{12})", browser.evaluate(texts("#history .letter"))[0])

    words = "group", "retry", ORDERS, job_id, "--gateway", runtime.gateway
    done = run_command(*words, variables={"LUXRELAY_TOKEN": token})

    assert done.returncode == 0, done.stderr
    with Client(runtime.gateway, token) as client:
        client.subscribe(ORDERS, group="billing").receive(60).ack(wait=True)
    browser.until(
        f"{says('history', 'Retried or skipped.')} && {says('group-rows', '01 retried, skipped')}"
    )
    assert browser.evaluate(texts("#group-rows td.warn")) == []
    pictures(browser, "retried")
    assert browser.errors == []


def test_a_blocked_job_is_named_by_its_record_key(node: Any, browser: Browser) -> None:
    node.topics.append(ORDERS)  # without a topic for dead letters
    runtime, token = node.start(), token_of(node, "read", "publish")
    with Client(runtime.gateway, token) as client:
        client.publish(ORDERS, "loaded", key="<b>crate")
        client.subscribe(ORDERS, group=Group("billing", ack_wait_s=600)).receive(60).reject("bad")
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(says("group-rows", "Blocked at the record key <b>crate"))

    assert "no topic for dead letters" in browser.evaluate(texts("#group-rows .blocked small"))[0]
    pictures(browser, "blocked")
    assert browser.errors == []


def test_a_parked_key_is_named_until_its_letter_is_skipped(node: Any, browser: Browser) -> None:
    node.topics += [ORDERS, f"{ORDERS}/dead-letters"]
    runtime, token = node.start(), token_of(node, "read", "publish")
    with Client(runtime.gateway, token) as client:
        for text in "loaded", "delivered":
            client.publish(ORDERS, text, key="<b>crate")
        client.subscribe(ORDERS, group=Group("billing", ordered="key")).receive(60).reject("bad")
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(
        f"{texts('#group-rows :is(.pill, .parked a)')}.join() === '1 parked key,<b>crate'"
    )
    pictures(browser, "parked")
    click(browser, ".parked a")
    browser.until(says("history", "loaded"))
    (job_id,) = re.findall(r"id (\w{12})", browser.evaluate(texts("#history .letter"))[0])

    words = "group", "skip", ORDERS, job_id, "--gateway", runtime.gateway
    done = run_command(*words, variables={"LUXRELAY_TOKEN": token})

    assert done.returncode == 0, done.stderr
    browser.until(f"{says('group-rows', 'No members')} && !{says('group-rows', 'crate')}")
    assert browser.errors == []


def test_a_table_is_listed_and_a_key_found(node: Any, browser: Browser) -> None:
    """Only of a topic that has one; a key stays text."""
    node.tables = f'[[namespace]]\ncontent_topic = "{ORDERS}"\nkeep_latest = true\n'
    runtime, token = node.start(), token_of(node, "read", "publish")
    with Client(runtime.gateway, token, pack=True) as client:
        for number in range(160):
            client.send(ORDERS, f"state {number}", key=f"<b>A&{number % 80}")
        client.flush()
        browser.open(f"http://{runtime.gateway}/#topic={ORDERS}", dark=False)
        browser.until(says("values-title", "80 keys"))
        click(browser, "#values-title")
        states = browser.evaluate(texts("#value-list .text"))
        assert len(set(states)) == 50
        assert all(int(each.split()[1]) >= 80 for each in states)

        type_into(browser, "key", "<b>A&7")
        browser.until(
            f"{texts('#value-list :is(.text, .envelope)')}.join() === 'key <b>A&7,state 87'"
        )
        pictures(browser, "table")
        client.delete(ORDERS, key="<b>A&7")
        browser.until(says("value-list", "deletes its key"))
    type_into(browser, "key", "other")
    browser.until(says("values-note", "has no record"))

    browser.evaluate(f"location.hash = 'topic={TOPICS[0]}'")
    browser.until(says("history-note", "No message is stored"))
    assert browser.evaluate(f"{element('values')}.hidden")
    assert browser.errors == browser.network_errors == []


def test_the_settings_of_topics_are_shown_with_their_sources(
    node: Any, browser: Browser, tmp_path: Path
) -> None:
    """A command's change appears without a reload."""
    key = tmp_path / "operator.key"
    node.sections["node"]["operator_keys"] = [read_or_create(key).public_field.hex()]
    node.sections["gateway"]["anonymous"] = "nobody"
    node.tables = (
        f'[[namespace]]\ncontent_topic = "{ORDERS}"\nttl_ms = "2h"\nquota_bytes = "64MiB"\n'
        '[[namespace]]\npattern = "/logs/**"\nttl_ms = "90m"\n'
    )
    runtime, token = node.start(), token_of(node, "read", "publish")
    browser.open(f"http://{runtime.gateway}/", dark=False)
    unlock(browser, token)
    browser.until(says("topic-rows", f"{ORDERS}0never2 h0 % of quota"))
    click(browser, "#settings summary")
    browser.until(says("setting-rows", f"{ORDERS}2 hfile64 MiB, 0 % usedfile"))
    assert browser.evaluate(says("setting-rows", "/logs/**90 minfile"))

    words = "topic", "set", ORDERS, "--retention", "3d", "--key", str(key)
    done = run_command(*words, "--gateway", runtime.gateway, variables={"LUXRELAY_TOKEN": token})

    assert done.returncode == 0, done.stderr
    browser.until(says("setting-rows", f"{ORDERS}3 dclusterthe file has 2 h"))
    browser.until(says("topic-rows", "3 d"))
    pictures(browser, "settings")
    browser.evaluate("location.hash = 'topic=/logs/1/<b>web'")
    browser.until(f"{texts('#setting-rows th')}.join() === '/logs/1/<b>web'")
    assert browser.evaluate(says("setting-rows", "90 minpattern /logs/**"))
    assert browser.errors == []


def test_groups_that_share_a_topic_have_their_own_dead_letters(node: Any, browser: Browser) -> None:
    node.topics += [ORDERS, f"{ORDERS}/dead-letters"]
    runtime, token = node.start(), token_of(node, "read", "publish")
    with Client(runtime.gateway, token) as client:
        for number in range(5):
            client.publish(ORDERS, f"A-{number}")
        for group, count in (("billing", 5), ("packers", 4)):
            member = client.subscribe(ORDERS, group=group)
            for _ in range(count):
                member.receive(60).reject("broken")
    browser.open(f"http://{runtime.gateway}/", dark=False)
    cells = texts("#group-rows td:nth-child(5)")
    browser.until(f"{cells}.join() === '5,4'")

    words = "group", "retry", ORDERS, "--group", "billing", "--all", "--gateway", runtime.gateway
    done = run_command(*words, variables={"LUXRELAY_TOKEN": token})

    assert done.returncode == 0, done.stderr
    with Client(runtime.gateway, token) as client:
        member = client.subscribe(ORDERS, group="billing")
        for _ in range(5):
            member.receive(60).ack(wait=True)
    browser.until(f"{cells}.join() === '05 retried, skipped or expired,4'")
    assert browser.errors == []


def test_the_topics_written_last_are_listed_and_counts_stay_fresh(
    dev: dict[str, str], browser: Browser
) -> None:
    for first in range(0, 300, 50):
        open_topics(dev, {f"/t/{n:03}": "first" for n in range(first, first + 50)})
    with Client(dev["gateway"], dev["token"]) as client:
        for topic, count in (("/t/250", 1), ("/t/270", 1), ("/t/290", 400)):
            for _ in range(count):
                client.send(topic, "more")
            client.flush()
        browser.open(dev["dashboard"], dark=False)
        browser.until(f"{texts('#topic-rows a')}.slice(0, 3).join() === '/t/290,/t/270,/t/250'")
        counts = f"{texts('#topic-rows td:nth-child(2)')}"

        browser.evaluate("document.querySelector('#topic-rows a').focus()")
        client.publish("/t/270", "while a link has the focus")
        browser.until(f"{counts}.slice(0, 3).join() === '401,3,2'")

        type_into(browser, "search", "/t/250")
        browser.until(says("topics-note", "1 topic found"))
        click(browser, "#topic-rows a")
        browser.until(says("history", "more"))
        client.publish("/t/250", "once more")
        browser.until(f"{counts}.join() === '3' && {says('history', 'once more')}")

        type_into(browser, "find", "more")
        browser.until(says("history-note", "2 found"))
        client.publish("/t/250", "behind the search")
        browser.until(says("newer", "has changed"))
    assert browser.errors == []


def test_no_token_locks_the_tab_and_a_limited_one_notices_an_outage(
    node: Any, browser: Browser
) -> None:
    node.sections["gateway"]["anonymous"] = "nobody"
    runtime, tokens = node.start(), TokenFile(node.folder / "data", 10)
    limited, _ = tokens.new("owner", ["read"], 1_700_000_000_000, topics=[TOPICS[0]])
    browser.open(f"http://{runtime.gateway}/", dark=False)
    unlock(browser, f"\u201c{limited}\u201d")
    browser.until(says("door-text", "without quotes"))
    unlock(browser, limited)
    browser.until(says("topic-rows", TOPICS[0]))

    node.kill()
    browser.until(f"{says('health-text', 'Reconnecting')} && {element('stale')}.checkVisibility()")
    pictures(browser, "outage")
    node.start()
    browser.until(f"{says('health-text', 'Limited')} && {element('stale')}.hidden")

    click(browser, "#sign-out")
    browser.until(f"{element('door')}?.hidden === false")
    assert browser.evaluate("sessionStorage.length") == 0
    assert browser.errors == []


def test_a_peer_that_is_away_is_counted_and_named(
    node: Any, new_node: Any, browser: Browser
) -> None:
    """By its address alone if it has never been heard of."""
    other, port, unheard_port = new_node("ferry"), held_port(), held_port()
    own_id, other_id = (peer_id_of(DataFolder(x.folder / "data").identity()) for x in (node, other))
    other.sections["gossip"]["listen"] = [f"/ip4/127.0.0.1/tcp/{port}"]
    other.sections["gossip"]["peers"] = [f"/ip4/127.0.0.1/tcp/{held_port()}/p2p/{own_id}"]
    node.sections["gossip"]["peers"] = [
        f"/ip4/127.0.0.1/tcp/{port}/p2p/{other_id}",
        f"/ip4/127.0.0.1/tcp/{unheard_port}/p2p/{peer_id_of(SigningKey.generate())}",
    ]
    other.start()
    browser.open(f"http://{node.start().gateway}/", dark=False)
    browser.until(f"{says('peers', '1 of 2')} && {says('peer-rows', 'ferry')}", seconds=60)
    assert browser.evaluate(says("peers-note", f"not connected: 127.0.0.1:{unheard_port}"))

    other.kill()
    browser.until(f"{says('peers', '0 of 2')} && {says('peers-note', 'ferry')}")
    browser.until(says("alarm-list", f"ferry at 127.0.0.1:{port} (12D3Ko…"), seconds=60)
    pictures(browser, "peer-away")
    assert browser.errors == []


def test_keyboard_and_filter(node: Any, browser: Browser) -> None:
    """Everything is reached with Tab; the filter and the pause button do what they say."""
    runtime = node.start()
    token = token_of(node, "publish")
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPICS[0]))
    browser.open(f"http://{runtime.gateway}/", dark=False)
    browser.until(READY)
    for text in (b"wind", b"rain"):
        publish(node, runtime, text, token, signer)
    browser.until(shows("rain"))
    reached = []
    for _ in range(12):
        browser.press("Tab")
        reached.append(
            browser.evaluate("document.activeElement.id || document.activeElement.className")
        )

    assert {"skip", "theme", "search", "filter", "pause", "messages"} <= set(reached)
    browser.evaluate("document.getElementById('filter').focus()")
    browser.command("Input.insertText", text="WIN")
    browser.until(f"{shows('wind')} && !{shows('rain')}")
    browser.evaluate(
        "document.getElementById('filter').value = ''; document.getElementById('pause').click()"
    )
    publish(node, runtime, b"while paused", token, signer)
    browser.until("document.getElementById('stored').textContent === '3'")
    assert not browser.evaluate(shows("while paused"))
    browser.evaluate("document.getElementById('pause').click()")
    browser.until(shows("while paused"))
    assert browser.errors == []


@contextmanager
def busy_shop(node: Any, new_node: Callable[[str], Any]) -> Iterator[Any]:
    """Yield the runtime of a relay with peers, traffic, a dead letter and a job that hangs."""
    node.topics = [*TOPICS, ORDERS, f"{ORDERS}/dead-letters"]
    runtime, others = node.start(), []
    for name in ("lighthouse", "ferry"):
        other = new_node(name)
        other.topics = list(node.topics)
        other.sections["gossip"]["peers"] = list(runtime.gossip)
        other.sections["gateway"] = {"listen": "127.0.0.1:0", "admin_listen": ""}
        others.append(other)
    runtimes = [other.start() for other in others]
    sources = [(node, runtime, 2.0), (others[0], runtimes[0], 3.0), (others[1], runtimes[1], 1.0)]
    stop = threading.Event()

    def pack(job: Any) -> None:
        if "A-1042" in job.text:
            stop.wait()

    def bill(job: Any) -> None:
        if "A-1017" in job.text:
            job.reject("the card has expired")

    with Client(runtime.gateway, token_of(node, "read", "publish")) as client:
        for number in range(1000, 1072):
            item = ("apples", "pears", "plums")[number % 3]
            client.send(
                ORDERS, json.dumps({"order": f"A-{number}", "item": item, "kg": number % 7 + 1})
            )
        workers = [
            threading.Thread(
                target=client.work,
                args=(ORDERS, handler),
                kwargs={"group": Group(name, ack_wait_s=5), "stop": stop},
            )
            for name, handler in (("packers", pack), ("billing", bill))
        ]
        for each in workers:
            each.start()
        traffic = [Traffic(r.gateway, token_of(n, "publish"), rate) for n, r, rate in sources]
        try:
            yield runtime
        finally:
            stop.set()
            for each in workers:
                each.join()
            for each in traffic:
                each.stop()


def assert_accessible(browser: Browser, axe: str, name: str, *views: str) -> None:
    """Check the page as it is in some of `VIEWS`."""
    for view in views:
        width, height = VIEWS[view]
        browser.shape(width, height, dark=view == "dark")
        browser.until(f"{READY} && document.documentElement.scrollWidth <= {width}")
        browser.evaluate("scrollTo(0, 0)")
        browser.picture(f"{name}-{view}", whole=False)
        browser.evaluate(f"if (!window.axe) {{{axe}\n}}; null")
        found = browser.evaluate(
            "axe.run(document, {resultTypes: ['violations']}).then(r => JSON.stringify("
            "r.violations.map(v => [v.impact, v.id, v.nodes.map(n => n.html).slice(0, 3)])))"
        )
        assert [each for each in json.loads(found) if each[0] in {"serious", "critical"}] == []


def test_a_hung_job_and_a_dead_letter_are_found_on_an_accessible_page(
    node: Any, new_node: Callable[[str], Any], browser: Browser, axe: str
) -> None:
    """With peers and traffic axe-core finds nothing serious; makes the manual's pictures."""
    with busy_shop(node, new_node) as runtime:
        browser.open(f"http://{runtime.gateway}/", dark=False)
        browser.until("document.querySelectorAll('#peer-rows tr').length === 2", seconds=60)
        browser.until(
            f"{says('group-rows', 'Job may hang')} && {says('alarm-list', 'may hang')}", seconds=90
        )

        assert browser.evaluate(texts("#group-rows th b")) == ["packers", "billing"]
        (held,) = browser.evaluate(texts("#group-rows .job small"))
        assert f".{os.getpid()}." in held
        assert sum("packers" in each for each in browser.evaluate(texts("#alarm-list li"))) == 1
        assert_accessible(browser, axe, "live", "dark")

        click(browser, "#group-rows td.warn a")
        browser.until(
            says("history", "Dead letter of billing after 1 attempt: the card has expired")
        )
        assert browser.evaluate(says("history", "A-1017"))

        click(browser, "#group-rows .job a")
        browser.until("document.querySelector('#history .marked')?.textContent.includes('A-1042')")
        assert browser.evaluate("document.activeElement.id") == "topic-title"
        assert_accessible(browser, axe, "dashboard", *VIEWS)
    assert browser.errors == []
