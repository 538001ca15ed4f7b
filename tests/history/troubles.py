"""Faults that leave a relay half alive, and what its ``/healthz`` must say of them.

Each hits the relay that all clients use, and lasts longer than the bound on their waits, so that
none of them can wait it out. The operator removes the cause and never restarts the relay.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from math import inf

from forked import run_command

from luxrelay.node.deployment.authority import CERTIFICATE_DAYS, Authority, Pem

from .events import Event, Finding, of_kind, with_faults
from .faults import restart_client
from .hardware import Hardware
from .relays import StuckError, wait_for
from .workload import Fault, Run

RETURN_S = 90
"""For a relay to be healthy again once the cause is gone."""
_BEYOND_S = 5
"""How much longer than the bound a trouble lasts, and how long the relay is watched afterwards."""
_JUMP_MS = 300_000
_REFILL_BYTES_PER_S = 4_000

Cause = Callable[[int], AbstractContextManager]
"""Harms the relay of a site for the time of a block."""


class Troubles:
    """Make it before the relays start. They need TLS."""

    def __init__(self, run: Run, bound_s: float) -> None:
        self._run, self._cluster, self._bound_s = run, run.cluster, bound_s
        self._hardware = [Hardware(each) for each in run.cluster.relays]
        self._said: dict[str, tuple[int, list[str]]] = {}

    def faults(self) -> dict[str, Fault]:
        causes: dict[str, tuple[str, Cause]] = {
            "clock-ahead": ("clock", partial(self._wrong_clock, _JUMP_MS)),
            "clock-back": ("clock", partial(self._wrong_clock, -_JUMP_MS)),
            "full-disk": ("disk-full", partial(self._bad_disk, ["full"])),
            "hung-disk": ("disk-stalled", partial(self._bad_disk, ["syncs hang", "writes hang"])),
            "slow-refill": ("refill", self._slow_refill),
            "cut-off": ("cut-off", self._cut_off),
            "certificate": ("certificate", self._expired_certificate),
        }
        return {name: partial(self._suffer, *each) for name, each in causes.items()}

    def _suffer(self, check: str, cause: Cause, run: Run) -> None:
        site = self._gather_clients()
        relay = self._cluster.relays[site]
        self._said.clear()
        with cause(site):
            run.note("trouble", relay=relay.name, check=check)
            self._watch(self._bound_s + _BEYOND_S)
            run.note("cure")
        wait_for(lambda: self._serves(relay.name), f"the return of {relay.name}", RETURN_S)
        self._watch(_BEYOND_S)
        run.note("over")

    def _gather_clients(self) -> int:
        """Make all clients use the first relay of their lists, and return its site."""
        run = self._run
        sites = Counter(each.site for each in run.clients)
        site = max(range(3), key=sites.__getitem__)
        for each in run.clients:
            if each.site != site:
                restart_client(run, each, site)
        with self._only_relay(site):
            run.wait_for_progress()
        return site

    @contextmanager
    def _only_relay(self, site: int) -> Iterator[None]:
        links = self._cluster.client_links(site)
        self._run.note("gather", site=site + 1)
        for link in links:
            link.cut(silently=False)
        with self._run.outage(self._run.clients):
            yield
        for link in links:
            link.heal()

    def _watch(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline:
            self._look()

    def _serves(self, name: str) -> bool:
        self._look()
        status, checks = self._said[name]
        return status == 200 and "unfilled" not in checks  # which impairs a relay that is ready

    def _look(self) -> None:
        """Ask each ``/healthz``, and record what has changed."""
        time.sleep(0.5)
        for relay in self._cluster.relays:
            status, problems = relay.health()
            said = status, sorted({each["check"] for each in problems})
            if said != self._said.get(relay.name):
                self._run.note("health", relay=relay.name, status=status, checks=said[1])
            self._said[relay.name] = said

    @contextmanager
    def _wrong_clock(self, shift_ms: int, site: int) -> Iterator[None]:
        self._hardware[site].clock.advance(shift_ms)
        yield
        self._hardware[site].clock.advance(-shift_ms)

    @contextmanager
    def _bad_disk(self, states: Sequence[str], site: int) -> Iterator[None]:
        self._run.note("disk", state=(state := self._run.rng.choice(states)))
        self._hardware[site].set_disk(state)
        yield
        self._hardware[site].set_disk("healthy")

    @contextmanager
    def _slow_refill(self, site: int) -> Iterator[None]:
        run, relay, links = self._run, self._cluster.relays[site], self._cluster.peer_links(site)
        run.note("wipe", relay=relay.name)
        relay.end()
        relay.wipe()
        for link in links:
            link.up.bytes_per_s = link.down.bytes_per_s = _REFILL_BYTES_PER_S
        relay.launch()
        wait_for(lambda: relay.health()[0], f"the start of {relay.name}")
        with self._only_relay(site):  # its end has sent them away
            time.sleep(3)
        yield
        for link in links:
            link.up.bytes_per_s = link.down.bytes_per_s = None

    @contextmanager
    def _cut_off(self, site: int) -> Iterator[None]:
        links, silently = self._cluster.peer_links(site), self._run.rng.random() < 0.5
        self._run.note("cut", sites=[site + 1], silently=silently)
        for link in links:
            link.cut(silently=silently)
        yield
        for link in links:
            link.heal()

    @contextmanager
    def _expired_certificate(self, site: int) -> Iterator[None]:
        """It expires while the relay runs, which spares open connections, or while it is down."""
        relay, running = self._cluster.relays[site], self._run.rng.random() < 0.5
        self._run.note("expiry", while_running=running)
        folder, left_s = relay.folder.parent, 6 if running else -60
        saved = Pem((folder / "ca.pem").read_bytes(), (folder / "ca.key").read_bytes())
        issued_at = datetime.now(UTC) + timedelta(days=2 - CERTIFICATE_DAYS, seconds=left_s)
        issued = Authority("", issued_at, saved).issue(relay.name, ["127.0.0.1"])
        if not running:
            relay.end()
        (relay.folder / "relay.key").write_bytes(issued.key)
        (relay.folder / "relay.pem").write_bytes(issued.certificate)
        if running:
            time.sleep(left_s)
        else:
            relay.launch()
            wait_for(lambda: relay.health()[0], f"the start of {relay.name}")
        yield
        if (done := run_command("cluster", "renew", "--dir", folder)).returncode:
            raise StuckError(f"the renewal has failed: {done.stderr[-600:]}")


def check_health(history: Sequence[Event], bound_s: float) -> Iterator[Finding]:
    """Yield what is wrong with the answers of ``/healthz`` during each trouble. Pure."""
    steps = (of_kind(history, kind) for kind in ("trouble", "cure", "over"))
    for trouble, cure, over in zip(*steps, strict=False):
        name, check = trouble["relay"], trouble["check"]
        said = [x for x in of_kind(history, "health") if trouble.at <= x.at <= over.at]
        # A write that hangs stops the whole process. Otherwise silence is only a busy machine.
        own = [x for x in said if x["relay"] == name and (x["status"] or check == "disk-stalled")]
        failing = [each for each in own if each["status"] != 200]
        reported_at = next((x.at for x in failing if check in x["checks"] or not x["status"]), inf)
        returned_at = next((x.at for x in own if x.at > reported_at and x["status"] == 200), inf)
        early = returned_at < cure.at and check != "refill"  # which may end although it is slow
        broken = {
            f"a relay reports its trouble within {bound_s:g} s": reported_at > trouble.at + bound_s,
            "a relay's health does not flap": early or any(x.at > returned_at for x in failing),
            "its peers stay healthy": any(x["relay"] != name and x["status"] > 200 for x in said),
        }
        for promise in filter(broken.get, broken):
            yield Finding(promise, f"{check} at {name}", with_faults([trouble], history))
