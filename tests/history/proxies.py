"""`BehindProxy`: the applications reach a relay through a proxy, set up as the manual says."""

import os
import re
import shutil
import signal
import socket
import subprocess
import time
import tomllib
from typing import ClassVar

from ports import held_port

from luxrelay.testing.certificates import TestAuthority

from .applications import Applications
from .clients import ROOT
from .relays import PATIENCE_S, StuckError, wait_for
from .workload import Run

PAGE = ROOT / "docs" / "how-to" / "tls-and-proxies.md"
_TRUST = ("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS")


def documented(language: str, changes: dict[str, object]) -> str:
    """Return the page's last block in a language, with our ports and paths in place of its own."""
    text = re.findall(rf"```{language}\n(.*?)```", PAGE.read_text(), re.DOTALL)[-1]
    for old, new in changes.items():
        assert old in text, f"{PAGE.name} no longer has {old!r}"
        text = text.replace(old, str(new))
    return text


def installed(program: str) -> str:
    """Return the path of a program that has the name of its Debian package."""
    if not (path := shutil.which(program) or shutil.which(program, path="/usr/sbin")):
        raise SystemExit(f"this needs {program} (Debian: apt-get install {program})")
    return path


class BehindProxy(Applications):
    """The proxy terminates TLS. A reload is no outage: no job repeats, and no request fails."""

    program: ClassVar[str]
    """Its name, and that of Debian's package."""

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.path = installed(self.program)
        self.folder, self.port = run.folder / self.program, held_port()
        self.relay = run.cluster.relays[0]
        self.process: subprocess.Popen | None = None
        keys = tomllib.loads(documented("toml", {}))["gateway"]
        self.relay.set("gateway", **{k: v for k, v in keys.items() if "listen" not in k})
        authority = TestAuthority("history", at_ms=time.time_ns() // 1_000_000)
        signed = authority.sign("relay.example.org")
        self.folder.mkdir()
        self.certificate, self.key = self.folder / "relay.pem", self.folder / "relay.key"
        self.certificate.write_bytes(signed.certificate)
        self.key.write_bytes(signed.key)
        (self.folder / "ca.pem").write_bytes(authority.certificate)

    def configure(self) -> list[str]:
        """Write the proxy's configuration; return the arguments that run it in the foreground."""
        raise NotImplementedError

    def reload(self) -> None:
        raise NotImplementedError

    def gateways(self, name: str) -> list[str]:  # noqa: ARG002
        return [f"https://127.0.0.1:{self.port}"]

    def start(self) -> None:
        with (self.folder / "log").open("wb") as log:
            command = [self.path, *self.configure()]
            self.process = subprocess.Popen(command, stdout=log, stderr=log, cwd=self.folder)
        wait_for(self._listens, f"the start of {self.program}")
        os.environ.update(dict.fromkeys(_TRUST, str(self.folder / "ca.pem")))
        super().start()

    def _listens(self) -> bool:
        if self.process.poll() is not None:
            raise StuckError(
                f"{self.program} has ended: {(self.folder / 'log').read_text()[-600:]}"
            )
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", self.port))

    def faults(self):
        return {"reload": self._reload}

    def _reload(self, run: Run) -> None:
        self.reload()
        time.sleep(run.rng.uniform(1, 4))
        wait_for(self._listens, f"the return of {self.program}")

    def close(self) -> None:
        if self.process is not None:
            self.process.send_signal(signal.SIGTERM)  # a kill would leave its workers
            self.process.wait(PATIENCE_S)
