"""`OpenNetwork`: five relays with default limits that know one address and list nobody."""

import shutil
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from forked import run_command
from ports import held_port

from .links import Link
from .relays import Relay

SIZE = 5
NEWCOMER = SIZE - 1
"""The site whose relay does not run at first."""


def _sockets_from(port: int) -> set[str]:
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {f"socket:[{row[9]}]" for row in rows if row[1].endswith(f":{port:04X}")}


def _open_files(pid: int) -> set[str]:
    found = set()
    with suppress(OSError):
        for each in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(OSError):
                found.add(str(each.readlink()))
    return found


class Announced(Link):
    """The one address of a relay. It gives each connection to the link from its caller's site."""

    def __init__(self, target: int, relays: Sequence[Relay], sites: int = SIZE) -> None:
        self._relays = relays
        self.ways = [Link(target) for _ in range(sites)]
        super().__init__(target)

    def _serve(self, near: socket.socket) -> None:
        with near, suppress(OSError):
            sockets = _sockets_from(near.getpeername()[1])
            for relay, way in zip(self._relays, self.ways, strict=True):
                if relay.runs and sockets & _open_files(relay.pid):
                    way._serve(near)
                    return


def links_between(announced: Sequence[Announced], sites: Sequence[int]) -> list[Link]:
    """Return the links between these sites and the others."""
    return [
        way
        for to, each in enumerate(announced)
        for source, way in enumerate(each.ways)
        if (source in sites) != (to in sites)
    ]


class OpenNetwork:
    """It stands in for `Cluster`. A site's clients know its own relay alone."""

    def __init__(
        self, folder: Path, topics: Sequence[str], patterns: Sequence[str], *, tls: bool
    ) -> None:
        assert (list(patterns), tls) == ([], False)
        named = [word for topic in topics for word in ("--topic", topic)]
        made = run_command("cluster", "init", "--relays", SIZE, *named, "--out", folder)
        assert made.returncode == 0, made.stderr
        self.token, self.variables = (folder / "app.token").read_text().strip(), {}
        self.relays: list[Relay] = []
        self._announced: list[Announced] = []
        for site in range(SIZE):
            gossip, sync, monitor, gateway = ports = [held_port() for _ in range(4)]
            self.relays.append(relay := Relay(folder / f"relay-{site + 1}", ports, self.token))
            self._announced.append(announced := Announced(gossip, self.relays))
            relay.set("gossip", open=True, peers=None, listen=[f"/ip4/127.0.0.1/tcp/{gossip}"])
            relay.set("gossip", announce=[f"/ip4/127.0.0.1/tcp/{announced.port}"])
            relay.set("sync", peers=None, listen=f"127.0.0.1:{sync}")
            relay.set("http", listen=f"127.0.0.1:{monitor}")
            relay.set("gateway", listen=f"127.0.0.1:{gateway}", admin_listen="")
        first = self.relays[0].command("node", "id").stdout.split()[0]
        for relay in self.relays[1:]:
            relay.set(
                "gossip", bootstrap=[f"/ip4/127.0.0.1/tcp/{self._announced[0].port}/p2p/{first}"]
            )

    def gateways(self, site: int) -> list[str]:
        return [self.relays[site].gateway]

    def site_of(self, address: str) -> int | None:
        return next((n for n, x in enumerate(self.relays) if address.endswith(x.gateway)), None)

    def links_between(self, sites: Sequence[int]) -> list[Link]:
        return links_between(self._announced, sites)

    def make_new(self, relay: Relay) -> None:
        """Give a stopped relay an empty data folder and a new identity."""
        shutil.rmtree(relay.data, ignore_errors=True)
        (identity := relay.folder / "keys" / "identity.pem").unlink()
        assert run_command("keys", "new", identity).returncode == 0

    def start(self) -> None:
        for relay in self.relays[:NEWCOMER]:
            relay.launch()
        for relay in self.relays[:NEWCOMER]:
            relay.wait_ready()

    def close(self) -> None:
        for relay in self.relays:
            relay.end()
        for announced in self._announced:
            for link in (announced, *announced.ways):
                link.close()
