"""The chat's backend for logins: it binds keys to users, and signs their tokens.

Usage: python backend.py ISSUER_KEY GATEWAY_URLS PORT USER...

Run it in the site's folder of docs/tutorial/browser-chat.md. It prints a link for each user, which
stands in for a login. The relays have the settings of docs/how-to/end-user-tokens.md, and this site
in gateway.cors_origins.
"""

import json
import secrets
import sys
import time
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import jwt

from luxrelay.bus import proven_sender

SITE = "https://chat.example.org"
PROOF_BYTES_MAX = 1024
ISSUER_KEY = jwt.Key.load(Path(sys.argv[1]).read_text("utf-8"), "EdDSA")
GATEWAYS, PORT, *USERS = sys.argv[2:]
SCRIPTS = ("/login.js", "/node_modules/luxrelay/dist/luxrelay.min.js")
SESSIONS = {secrets.token_urlsafe(): user for user in USERS}
names: dict[str, str] = {}
"""The user of each key's address. A real site keeps this in its database."""


def token_for(user: str, proof: str) -> str | None:
    """Return a token that publishes only with the proven key; None if that is not the user's."""
    sender = proven_sender(proof, f"{user} at {SITE}")
    if sender is None or names.setdefault(sender, user) != user:
        return None
    now = int(time.time())
    claims = {"iss": SITE, "aud": "luxrelay", "sub": user, "iat": now, "exp": now + 900}
    claims |= {"scope": "read publish", "topics": ["/chat/1/room"], "senders": [sender]}
    return jwt.encode(claims, ISSUER_KEY)


class Chat(BaseHTTPRequestHandler):
    """Serves the page, the names and the tokens."""

    timeout = 10

    def do_GET(self) -> None:
        """Send a script, the relays' addresses, the name of a sender, or the page."""
        if self.path in SCRIPTS:
            self._answer("text/javascript", Path(f".{self.path}").read_text("utf-8"))
        elif self.path == "/relays":
            self._answer("application/json", json.dumps(GATEWAYS.split(",")))
        elif self.path.startswith("/names/"):
            self._answer("application/json", json.dumps(names.get(self.path.rpartition("/")[2])))
        else:
            self._answer("text/html", Path("index.html").read_text("utf-8"))

    def do_POST(self) -> None:
        """Exchange a session and the proof of a key for a token."""
        user, size = SESSIONS.get(self.headers["Session"]), self.headers.get("Content-Length", "")
        if user is None or not size.isdecimal() or int(size) > PROOF_BYTES_MAX:
            self.send_error(HTTPStatus.UNAUTHORIZED)
        elif token := token_for(user, self.rfile.read(int(size)).decode(errors="replace")):
            self._answer("text/plain", token)
        else:
            self.send_error(HTTPStatus.UNAUTHORIZED)

    def _answer(self, kind: str, text: str) -> None:
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", f"{kind}; charset=utf-8")
        self.end_headers()
        self.wfile.write(text.encode())


with ThreadingHTTPServer(("127.0.0.1", int(PORT)), Chat) as server:
    for session, name in SESSIONS.items():
        print(f"http://localhost:{server.server_port}/#user={name}&session={session}", flush=True)
    server.serve_forever()
