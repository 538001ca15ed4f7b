"""An issuer of JWTs, and a WebSocket that is opened the way a browser opens one."""

import json
import socket
import time
from base64 import urlsafe_b64encode
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from wsproto import ConnectionType, WSConnection
from wsproto.events import CloseConnection, Event, RejectConnection, Request, TextMessage

from .conftest import TOPIC


class Issuer:
    """A web backend; `settings` make a gateway accept its tokens."""

    def __init__(self, folder: Path) -> None:
        self.key = Ed25519PrivateKey.generate()
        self.path = folder / "issuer.pem"
        public = self.key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
        self.path.write_bytes(public)
        self.settings: dict[str, Any] = {
            "jwt_issuer": "https://app.example.org",
            "jwt_audience": "relays",
            "jwt_key_file": str(self.path),
        }

    def token(self, subject: str = "alice", seconds: float = 600, **claims: Any) -> str:
        """Return a token for `TOPIC`, unless the claims say otherwise."""
        usual = {
            "iss": "https://app.example.org",
            "aud": "relays",
            "sub": subject,
            "exp": time.time() + seconds,
            "scope": "read publish",
            "topics": [TOPIC],
        }
        return jwt.encode(usual | claims, jwt.Key.load(self.key, "EdDSA"))


class BrowserSocket:
    """A WebSocket with its token and topics in subprotocols; `status` is the handshake's."""

    def __init__(
        self,
        address: str,
        token: str,
        target: str = "/v1/stream",
        topics: Sequence[str] = (),
        protocols: Sequence[str] = ("luxrelay.v1",),
        **headers: str,
    ) -> None:
        host, _, port = address.rpartition(":")
        self._socket = socket.create_connection((host, int(port)), 60)
        self._frames = WSConnection(ConnectionType.CLIENT)
        names = [urlsafe_b64encode(each.encode()).decode().rstrip("=") for each in topics]
        offered = [
            *protocols,
            *([f"luxrelay.token.{token}"] if token else []),
            *(f"luxrelay.topic.{x}" for x in names),
        ]
        extra = [(k.replace("_", "-").encode(), v.encode()) for k, v in headers.items()]
        self._send(Request(address, target, extra_headers=extra, subprotocols=offered))
        first = self._event()
        self.status = first.status_code if isinstance(first, RejectConnection) else 101
        self.subprotocol = getattr(first, "subprotocol", None)

    def close(self) -> None:
        self._socket.close()

    def _send(self, event: Event) -> None:
        self._socket.sendall(self._frames.send(event))

    def _event(self) -> Event:
        while (event := next(self._frames.events(), None)) is None:
            self._frames.receive_data(self._socket.recv(65_536) or None)
        return event

    def send(self, **message: Any) -> None:
        self._send(TextMessage(json.dumps(message)))

    def until(self, *kinds: str) -> list[dict[str, Any]]:
        """Return the events up to one of these types, an error or the close."""
        found: list[dict[str, Any]] = []
        text = ""
        while not found or found[-1]["type"] not in {*kinds, "error", "close"}:
            event = self._event()
            if isinstance(event, CloseConnection):
                found.append({"type": "close", "code": event.code, "reason": event.reason})
            elif isinstance(event, TextMessage):
                text += event.data
                if event.message_finished:
                    found.append(json.loads(text))
                    text = ""
        return found
