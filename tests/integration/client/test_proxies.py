"""Clients behind a reverse proxy, and through a forward proxy."""

import base64
import selectors
import socket
import socketserver
import ssl
import threading
from contextlib import suppress
from dataclasses import replace

import anyio
import pytest

from luxrelay import Channel, Client, connect
from luxrelay.errors import ClientRefusedError
from luxrelay.testing.certificates import TestAuthority

from .conftest import PATIENCE_S, now_ms, started

pytestmark = pytest.mark.slow
NAME = "relay.invalid"


class Proxy(socketserver.ThreadingTCPServer):
    """Leads to one relay, whatever is asked for; one request a connection unless it is a tunnel."""

    def __init__(self, relay):
        host, port = relay.url.split(":")
        self.relay = host, int(port)
        self.heads = []
        self.prefix = b""
        self.page = b""
        """The answer to every request, while it is set."""
        self.for_upgrades = None
        """The answer to a WebSocket handshake, if that is not passed on."""
        self.tls = None
        """Ends TLS inside a tunnel, as the relay would."""
        self.open = []
        super().__init__(("127.0.0.1", 0), Passing)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"

    def cut(self):
        for each in list(self.open):
            with suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)


class Passing(socketserver.BaseRequestHandler):
    def handle(self):
        proxy, near = self.server, self.request
        with suppress(OSError), socket.create_connection(proxy.relay) as far:
            proxy.open += [near, far]
            head = b""
            while not head.endswith(b"\r\n\r\n"):
                if not (byte := near.recv(1)):
                    return
                head += byte
            proxy.heads.append(head)
            if proxy.for_upgrades is not None and b"Upgrade:" in head:
                near.sendall(proxy.for_upgrades)
                return
            if page := proxy.page:
                near.sendall(page)
                near.shutdown(socket.SHUT_WR)
                while near.recv(65536):
                    pass
                return
            if head.startswith(b"CONNECT"):
                near.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
                near = proxy.tls.wrap_socket(near, server_side=True) if proxy.tls else near
            else:
                head = head.replace(b" " + proxy.prefix, b" ", 1)
                close = b"" if b"Upgrade:" in head else b"Connection: close\r\n"
                far.sendall(head[:-2] + close + b"\r\n")
            with near, selectors.DefaultSelector() as selector:
                selector.register(near, selectors.EVENT_READ, far)
                selector.register(far, selectors.EVENT_READ, near)
                while data := (key := selector.select()[0][0]).fileobj.recv(65536):
                    key.data.sendall(data)


@pytest.fixture(scope="module")
def relay(module_node):
    return started(module_node, gossip={"carry": "open"}, gateway={"hosts": [NAME]})


@pytest.fixture
def proxy(relay, monkeypatch):
    for name in ("http_proxy", "https_proxy", "no_proxy"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
    with Proxy(relay) as made:
        threading.Thread(target=made.serve_forever, args=[0.01]).start()
        yield made
        made.shutdown()
        made.cut()


def use_every_client(way, topic):
    with Client(way) as publisher, Client(way) as bus, bus.subscribe(topic) as subscriber:
        publisher.publish(topic, "one")
        assert subscriber.receive(PATIENCE_S).text == "one"
    with way.client() as client:
        assert client.head(publisher.lane(topic)).latest_seq == 1
    with Channel(topic + "c", "alice", relay=way) as channel:
        channel.send("two")


def test_a_gateway_below_a_path(relay, proxy, topic):
    proxy.prefix = b"/my%20bus"
    use_every_client(connect(f"{proxy.url}/my bus/", relay.token), topic)
    assert all(head.split()[1].startswith(b"/my%20bus/v1/") for head in proxy.heads)


def test_https_goes_through_a_tunnel_that_hides_the_token(
    relay, proxy, topic, monkeypatch, tmp_path
):
    authority = TestAuthority("test", at_ms=now_ms())
    signed = authority.sign(NAME)
    (tmp_path / "relay.pem").write_bytes(signed.certificate + signed.key)
    proxy.tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    proxy.tls.load_cert_chain(tmp_path / "relay.pem")
    trust = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    trust.load_verify_locations(cadata=authority.certificate.decode())
    monkeypatch.setenv("HTTPS_PROXY", proxy.url.replace("//", "//me:p%40ss@"))
    use_every_client(connect(f"https://{NAME}", relay.token, tls=trust), topic)
    assert set(proxy.heads) == {
        b"CONNECT relay.invalid:443 HTTP/1.1\r\nHost: relay.invalid:443\r\n"
        b"Proxy-Authorization: Basic " + base64.b64encode(b"me:p@ss") + b"\r\n\r\n"
    }


def test_plain_calls_need_no_tunnel_and_streams_do(relay, proxy, topic, monkeypatch):
    proxy.prefix = b"http://relay.invalid:9643"
    monkeypatch.setenv("http_proxy", proxy.url)
    use_every_client(connect(f"{NAME}:9643", relay.token, token_in_clear=True), topic)
    targets = {head.split()[1].partition(b"/v1/")[0] for head in proxy.heads}
    assert targets == {b"http://relay.invalid:9643", b"relay.invalid:9643"}


@pytest.mark.parametrize("scheme", ["http", "https"])
def test_a_proxy_that_refuses_is_named_without_its_password(proxy, monkeypatch, scheme):
    proxy.page = page(407)
    monkeypatch.setenv(f"{scheme}_proxy", proxy.url.replace("//", "//me:secret@"))
    with pytest.raises(ClientRefusedError, match=f"{scheme.upper()}_PROXY.*407") as caught:
        anyio.run(connect(f"{scheme}://{NAME}", "").async_client().described, "/v1/limits")
    assert "secret" not in str(caught.value)


def page(status, body=b"<html>away</html>", kind="text/html", more="", missing=0):
    head = f"HTTP/1.1 {status} X\r\nContent-Type: {kind}\r\nContent-Length: {len(body) + missing}"
    return f"{head}\r\n{more}Connection: close\r\n\r\n".encode() + body


@pytest.mark.parametrize(
    "answer",
    [
        page(500),
        page(503, b"no healthy upstream", "text/plain"),
        page(502, b'{"code": "no_backend"}', "application/json"),
        page(521),
        page(404, b"404 page not found", "text/plain"),
        page(200),
        page(502, missing=100),
    ],
    ids=["500", "text", "json", "521", "404", "maintenance", "cut"],
)
def test_error_pages_are_waited_out(relay, proxy, topic, eventually, answer):
    way = replace(relay, url=proxy.url)
    with Client(way) as publisher, Client(way) as client, client.subscribe(topic) as subscriber:
        publisher.publish(topic, "before")
        assert subscriber.receive(PATIENCE_S).text == "before"
        proxy.page, seen = answer, len(proxy.heads)
        proxy.cut()
        publisher.send(topic, "during")
        eventually(lambda: sum(b"/v1/stream" in x for x in proxy.heads[seen:]) >= 4)
        proxy.page = b""
        assert subscriber.receive(PATIENCE_S).text == "during"
    assert publisher.stats.last_seq == 2


@pytest.mark.parametrize("status", [502, 503, 504])
def test_a_relay_that_is_down_behind_a_proxy_leaves_no_message_in_doubt(
    relay, proxy, topic, eventually, status
):
    with Client(proxy.url, relay.token) as client:
        client.publish(topic, "before")
        subscriber = client.subscribe(topic)
        proxy.page, seen = page(status), len(proxy.heads)
        proxy.cut()
        eventually(lambda: proxy.heads[seen:])  # the client knows that its socket has ended
        client.send(topic, "during")
        eventually(lambda: len(proxy.heads) >= seen + 8)
        assert not [head for head in proxy.heads if head.startswith(b"POST")]
        proxy.page = b""
        assert [subscriber.receive(PATIENCE_S).text for _ in range(2)] == ["before", "during"]


def test_a_redirect_is_reported_and_not_followed(relay, proxy):
    proxy.page = page(308, more=f"Location: {proxy.url}/moved\r\n")
    with pytest.raises(ClientRefusedError, match=f"redirects to '{proxy.url}/moved'"):
        Client(replace(relay, url=proxy.url))
    assert [head.split()[1] for head in proxy.heads] == [b"/v1/stream", b"/v1/limits"]


@pytest.mark.parametrize("answer", [page(400), page(502), b""], ids=["refused", "502", "dropped"])
def test_a_publisher_posts_where_no_websocket_passes(relay, proxy, topic, answer):
    proxy.for_upgrades = answer
    with Client(replace(relay, url=proxy.url)) as publisher:
        assert publisher.publish(topic, "one").stored
    assert proxy.heads[-1].startswith(b"POST /v1/messages")
