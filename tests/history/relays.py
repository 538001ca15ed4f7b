"""Three relays from ``luxrelay cluster init``, at sites whose links can be cut."""

import json
import os
import re
import shutil
import signal
import ssl
import subprocess
import sys
import time
import tomllib
import urllib.error
import urllib.request
from collections import defaultdict
from collections.abc import Callable, Sequence
from http.client import HTTPException
from itertools import product
from pathlib import Path

from forked import ForkedCommand, run_command
from ports import held_port
from releases import run_from

from luxrelay import connect
from luxrelay.client import Checks, RelayClient

from .links import Link

PATIENCE_S = 180
"""For anything that has to happen; it is not meant to be reached on any machine."""
_FIRST_PORT, _STEP = 9640, 20
_GOSSIP, _SYNC, _MONITOR, _GATEWAY = range(4)
_WEB = urllib.request.build_opener(urllib.request.ProxyHandler({}))


class StuckError(Exception):
    """Something that the run cannot go on without did not happen."""


def wait_for(
    condition: Callable[[], object], what: str, seconds: float = PATIENCE_S, every_s: float = 0.1
) -> None:
    deadline = time.monotonic() + seconds
    while not condition():
        if time.monotonic() > deadline:
            raise StuckError(f"{what} did not happen within {seconds:.0f} s")
        time.sleep(every_s)


class Relay:
    """One relay's process and folder."""

    def __init__(
        self, folder: Path, ports: Sequence[int], token: str, tls: ssl.SSLContext | None = None
    ) -> None:
        self.name, self.folder, self.ports, self.token = folder.name, folder, ports, token
        self.config, self.data, self.log = folder / "relay.toml", folder / "data", folder / "log"
        self.gateway = f"127.0.0.1:{ports[_GATEWAY]}"
        self.url, self._tls = f"http{'s' * bool(tls)}://{self.gateway}", tls
        self.sync = f"127.0.0.1:{ports[_SYNC]}"
        self.source: Path | None = None
        """The ``src`` of another release that it runs."""
        self.prelude = ""
        """Python that its process runs first."""
        self.variables: dict[str, str] = {}
        """What its environment has in addition."""
        self._process: ForkedCommand | subprocess.Popen | None = None

    def set(self, section: str, **values: object) -> None:
        """Change keys of its configuration; None removes one."""
        text = self.config.read_text()
        if f"\n[{section}]\n" not in text:
            text = text.replace("\n[node]\n", f"\n[{section}]\n\n[node]\n")
        before, heading, rest = text.partition(f"\n[{section}]\n")
        body, bracket, after = rest.partition("\n[")
        for key, value in values.items():
            body = re.sub(rf"(?m)^{key} = (\[\n[^\]]*\]|.*)\n", "", body)
            body = body if value is None else f"{key} = {json.dumps(value)}\n{body}"
        self.config.write_text(before + heading + body + bracket + after)

    def peers(self) -> list[str]:
        """Return the other relays of its cluster."""
        return tomllib.loads(self.config.read_text())["gossip"].get("peers", [])

    @property
    def runs(self) -> bool:
        return self._process is not None and self._process.poll() is None

    @property
    def pid(self) -> int:
        return self._process.pid

    def launch(self) -> None:
        words = ["node", "run", "--config", str(self.config)]
        if not (self.source or self.prelude or self.variables):
            self._process = ForkedCommand(words, self.log, dict(os.environ))
            return
        variables = os.environ | self.variables
        paths = filter(None, (self.source, variables.get("PYTHONPATH")))
        variables["PYTHONPATH"] = os.pathsep.join(map(str, paths))
        with self.log.open("ab") as log:
            line = self._after_prelude(words)
            self._process = subprocess.Popen(line, stdout=log, stderr=log, env=variables)

    def _after_prelude(self, words: Sequence[object]) -> list[str]:
        code = f"{self.prelude}\nimport runpy\nrunpy.run_module('luxrelay', run_name='__main__')"
        return [sys.executable, "-c", code, *map(str, words)]

    def send_signal(self, number: int) -> None:
        self._process.send_signal(number)

    def end(self, number: int = signal.SIGKILL) -> int | None:
        """End its process, and return the exit code."""
        if self._process is None:
            return None
        self.send_signal(number)
        return self._process.wait(PATIENCE_S)

    def wipe(self) -> None:
        shutil.rmtree(self.data)

    def command(self, *words: str) -> subprocess.CompletedProcess[str]:
        """Run a command on its configuration."""
        if not self.prelude:
            return run_command(*words, "--config", self.config, timeout=PATIENCE_S)
        line = self._after_prelude([*words, "--config", self.config])
        return subprocess.run(line, capture_output=True, text=True, timeout=PATIENCE_S, check=False)

    def metrics(self) -> dict[str, float]:
        """Return its metrics without labels; none unless it answers at once."""
        try:
            with _WEB.open(f"http://127.0.0.1:{self.ports[_MONITOR]}/metrics", timeout=2) as answer:
                text = answer.read().decode()
        except OSError, HTTPException:
            return {}
        return {name: float(value) for name, value in re.findall(r"(?m)^(\w+) (\S+)$", text)}

    def health(self) -> tuple[int, list[dict]]:
        """Return the status of ``/healthz``, 0 without an answer, and the problems."""
        try:
            with _WEB.open(f"http://127.0.0.1:{self.ports[_MONITOR]}/healthz", timeout=5) as answer:
                return answer.status, json.load(answer).get("problems", [])
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error).get("problems", [])
        except OSError:
            return 0, []

    def is_damaged(self) -> bool:
        return any(each["check"] == "damage" for each in self.health()[1])

    def wait_ready(self) -> None:
        try:
            wait_for(lambda: not self.runs or self.health()[0] == 200, f"{self.name} being ready")
        except StuckError as error:
            raise StuckError(f"{error}: {self.health()}") from None
        if not self.runs:
            raise StuckError(f"{self.name} has ended: {self.log.read_text()[-600:]}")

    def get(self, path: str, token: str | None = None) -> dict:
        """Return the JSON of a route of its gateway; an empty ``token`` sends none."""
        token = self.token if token is None else token
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        headers["Accept"] = "application/json;packs=2"
        request = urllib.request.Request(f"{self.url}{path}", headers=headers)  # noqa: S310
        handlers = urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=self._tls)
        with urllib.request.build_opener(*handlers).open(request, timeout=60) as answer:
            return json.load(answer)

    def client(self) -> RelayClient:
        client = connect(self.url, self.token, tls=self._tls).client()
        if 'signing = "bound"' in self.config.read_text():
            client.checks = Checks(bound_network="devnet")
        return client


class Cluster:
    """The relays, and a link for every way from one site to a port at another."""

    def __init__(
        self,
        folder: Path,
        topics: Sequence[str],
        patterns: Sequence[str] = (),
        *,
        tls: bool = False,
        written_by: Path | None = None,
    ) -> None:
        named = [word for topic in topics for word in ("--topic", topic)]
        named += [word for each in patterns for word in ("--pattern", each)]
        made = run_from(
            written_by, "cluster", "init", "--relays", 3, *named, *["--tls"] * tls, "--out", folder
        )
        assert made.returncode == 0, made.stderr
        self.token = (folder / "app.token").read_text().strip()
        authority = str(folder / "ca.pem")
        self.tls = ssl.create_default_context(cafile=authority) if tls else None
        self.variables = (
            {"SSL_CERT_FILE": authority, "NODE_EXTRA_CA_CERTS": authority} if tls else {}
        )
        """With which a client trusts the relays."""
        self._ports: dict[int, int] = defaultdict(held_port)
        self._links: dict[tuple[int, int, int], Link] = {}
        self.balancers: list[int] = []
        """For each site, the one port that its clients use; empty if they list the relays."""
        self._fronts: dict[tuple[int, int], int] = {}
        self.relays = [self._relay(folder / f"relay-{site + 1}", site) for site in range(3)]

    def _relay(self, folder: Path, site: int) -> Relay:
        def moved(found: re.Match) -> str:
            return str(self._port(site, *divmod(int(found[0]) - _FIRST_PORT, _STEP)))

        relay = Relay(
            folder, [self._port(site, site, each) for each in range(4)], self.token, self.tls
        )
        relay.config.write_text(re.sub(r"(?<=[:/])96\d\d\b", moved, relay.config.read_text()))
        self._adapt(relay)
        return relay

    def _adapt(self, relay: Relay) -> None:
        # Peers would dial the announced address too, and so get around a cut link.
        relay.set("gossip", outbound_target=0, announce=[f"/ip4/127.0.0.1/tcp/{held_port()}"])
        relay.set("sync", reconcile_interval_ms=5000)  # a minute would be most of a run

    def _port(self, source: int, site: int, listener: int) -> int:
        """Return the port at which one site reaches a listener of another, or its own."""
        port = self._fronts.get((site, listener)) or self._ports[site * _STEP + listener]
        if source == site:
            return port
        if (source, site, listener) not in self._links:
            self._links[source, site, listener] = Link(port)
        return self._links[source, site, listener].port

    def gateways(self, site: int) -> list[str]:
        """Return the relays as a client at a site lists them, its own first."""
        ports = self.balancers[site : site + 1] or self.gateway_ports(site)
        return [f"{'https://' * bool(self.tls)}127.0.0.1:{port}" for port in ports]

    def gateway_ports(self, site: int) -> list[int]:
        """Return the ports at which a site reaches the gateways, its own first."""
        return [self._port(site, (site + n) % 3, _GATEWAY) for n in range(3)]

    def put_in_front(self, site: int, port: int) -> None:
        """Before the start, give clients another port in place of the gateway of a site."""
        self._fronts[site, _GATEWAY] = port

    def site_of(self, address: str) -> int | None:
        """Return the site of an address of `gateways`."""
        port = int(address.rpartition(":")[2])
        ways = product(range(3), repeat=2)
        return next((to for at, to in ways if self._port(at, to, _GATEWAY) == port), None)

    def links(self, *sites: int) -> list[Link]:
        """Return the links that have each of these sites at one end."""
        return [link for key, link in self._links.items() if set(sites) <= set(key[:2])]

    def peer_links(self, site: int) -> list[Link]:
        """Return the links between the relay of a site and its peers."""
        return [x for key, x in self._links.items() if site in key[:2] and key[2] != _GATEWAY]

    def client_links(self, site: int) -> list[Link]:
        """Return the links from the clients of a site to the other relays."""
        return [x for key, x in self._links.items() if key[0] == site and key[2] == _GATEWAY]

    def start(self) -> None:
        for site, relay in enumerate(self.relays):
            self.gateways(site)  # so that a cut also meets a client that comes later
            relay.launch()
        for relay in self.relays:
            relay.wait_ready()

    def close(self) -> None:
        for relay in self.relays:
            relay.end()
        for link in self.links():
            link.close()
