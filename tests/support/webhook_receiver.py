"""An HTTP server on loopback that verifies requests with the library of Standard Webhooks."""

import socket
import sys
import threading
import time
from base64 import b64encode
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import unquote

from ports import held_port
from standardwebhooks import Webhook

SECRET = "whsec_" + b64encode(bytes(range(32))).decode()


class Posted(NamedTuple):
    body: bytes
    headers: dict[str, str]
    path: str
    at: float

    @property
    def id(self):
        return self.headers["webhook-id"]

    def text(self, name):
        return unquote(self.headers[f"luxrelay-{name}"])


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_POST(self):
        receiver, size = self.server.receiver, int(self.headers["Content-Length"])
        if size > receiver.bytes_max:
            self.send_error(413)  # and closes, with the body unread
            return
        headers = {name.lower(): value for name, value in self.headers.items()}
        posted = Posted(self.rfile.read(size), headers, self.path, time.monotonic())
        receiver.webhook.verify(posted.body, headers, json_parse=False)
        receiver.requests.append(posted)
        status, more = receiver.answer(posted)
        self.send_response(status)
        for name, value in {"Content-Length": "0", **more}.items():
            self.send_header(name, value)
        self.end_headers()

    def log_message(self, *_):
        pass


class _Server(ThreadingHTTPServer):
    request_queue_size = 256

    def handle_error(self, request, client_address):
        if not isinstance(sys.exception(), OSError):  # tests cut connections
            super().handle_error(request, client_address)

    def get_request(self):
        connection, address = super().get_request()
        self.receiver.connections.append(connection)
        return connection, address


class WebhookReceiver:
    """Keeps its port while it is down; ``answer`` returns a request's status and headers."""

    def __init__(self, secret=SECRET, tls=None):
        self.webhook = Webhook(secret)
        self._port, self._tls, self._server = held_port(), tls, None
        self.url = (
            f"{'https://localhost' if tls else 'http://127.0.0.1'}:{self._port}/hooks?from=bus"
        )
        self.requests, self.connections = [], []
        self.answer = lambda _: (204, {})
        self.bytes_max = 2**22

    def start(self):
        self._server = _Server(("127.0.0.1", self._port), _Handler)
        self._server.receiver = self
        if self._tls:
            self._server.socket = self._tls.wrap_socket(self._server.socket, server_side=True)
        threading.Thread(target=self._server.serve_forever, args=[0.02], daemon=True).start()

    def hang_up(self):
        for each in self.connections:
            with suppress(OSError):
                socket.socket.shutdown(each, socket.SHUT_RDWR)

    def close(self):
        if self._server:
            self._server.shutdown()
            self._server.server_close()
            self._server = None
            self.hang_up()
