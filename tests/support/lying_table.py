"""A gateway on loopback that lies about one table, and passes other reads to a real relay."""

import json
import struct
import threading
import time
import urllib.error
import urllib.request
from base64 import b64encode
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.bus.tables.keyed import key_hash
from luxrelay.client import LaneSigner

LIES = (
    "withholds", "replays", "forges", "signs itself", "erases", "is a firm", "never ends",
    "begins again",
)  # fmt: skip
_WEB = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class _Liar(ThreadingHTTPServer):
    def __init__(self, honest, topic, keys, genuine):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.honest, self.topic = honest.removeprefix("http://"), topic_namespace(topic)
        self.keys, self.genuine, self.lie = keys, genuine, LIES[0]
        self._signer = LaneSigner(SigningKey.generate(), self.topic)

    def _entry(self, header, blob):
        head = struct.pack(">B20sQQHI", 1, self.topic, 0, 0, len(header), len(blob))
        return {"message": b64encode(head + header + blob).decode(), "records": "ff"}

    def _own(self, key):
        return self._signer.sign(
            MessageEnvelope(key=key).encode() + b"lie", int(time.time() * 1000)
        )

    def page(self):
        page = {"entries": [], "erased": [], "cursor": "00", "incomplete": "", "firm": ""}
        page |= {"restart": self.lie == "begins again", "more": self.lie in LIES[-2:]}
        if self.lie in {"replays", *LIES[-2:]}:
            page["entries"] = [self._entry(x.header, x.blob) for x in self.genuine[-8:]]
        elif self.lie == "forges":
            page["entries"] = [self._entry(x.header, x.blob[:-1] + b"!") for x in self.genuine[-1:]]
        elif self.lie == "signs itself":
            page["entries"] = [self._entry(x.header, x.blob) for x in map(self._own, self.keys)]
        elif self.lie != "withholds":
            hashes = (key_hash(self.topic, each).hex() for each in self.keys)
            page["erased"] = [{"keyHash": each, "order": "ff" * 70} for each in hashes]
            page["firm"] = "liars" * (self.lie == "is a firm")
        return json.dumps(page).encode()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self):
        if self.path.startswith("/v1/table"):
            time.sleep(0.2 if "wait_ms" in self.path else 0)
            status, body = 200, self.server.page()
        else:
            status, body = self._passed_on()
        with suppress(OSError):
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

    def _passed_on(self):
        token = {"Authorization": self.headers["Authorization"]}
        request = urllib.request.Request(f"http://{self.server.honest}{self.path}", headers=token)
        try:
            with _WEB.open(request, timeout=60) as answer:
                return answer.status, answer.read()
        except urllib.error.HTTPError as error:
            with error:
                return error.code, error.read()
        except OSError:
            return 502, b""

    def log_message(self, *_):
        pass


@contextmanager
def lying_relay(honest, topic, keys, genuine):
    """Yield a server with an ``address``, whose ``lie`` is about keys and signed messages."""
    with _Liar(honest, topic, keys, genuine) as server:
        server.handle_error = lambda *_: None  # a reader may hang up at any time
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server
        finally:
            server.shutdown()
