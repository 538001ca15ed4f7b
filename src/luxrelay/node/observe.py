"""The observation listener: /metrics, /healthz and /status over HTTP.

Read-only, for operators and their tools. Requests are answered from snapshots, on a loop of their
own (`luxrelay.base.http.pages`), so that health is reported beside any number of slow clients and
while the relay's loop is stuck. `BrowserGate` keeps other sites' pages out.

This port has its own CPU meter (`PagesMeter`), so that a client over its budget at the gateway
cannot fail the health check of its machine.

Source: LP-6490, LP-6491; decisions P33, P34.
"""

import json
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, Final

from luxrelay.base.gate import BrowserGate
from luxrelay.base.http.pages import Page, PageRules, PageServer, PageStats
from luxrelay.base.http.shared_page import SharedPage
from luxrelay.base.limits.cost import CostConfig, Payer, Price
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.metrics import counter
from luxrelay.base.settings.field import setting, setting_of
from luxrelay.errors import NodeError, cannot_listen, listen_hint
from luxrelay.node.net.guarded import Faults

PAGE_TIMEOUT_S: Final = 10.0
"""Prometheus's default scrape timeout. /metrics and /status read from the relay's loop; if that is
stuck, their requests must not fill the slots that /healthz needs."""

_METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
_HINTS: Final = {
    "Host": "add it to http.hosts",
    "Origin": "open the page itself; no other site may ask here",
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Views:
    """What the listener shows; each is called for every request, from its thread."""

    metrics: Callable[[], bytes]
    """Prometheus text."""
    healthy: Callable[[], tuple[bool, dict[str, Any]]]
    """Whether the node works, and why not."""
    status: Callable[[], dict[str, Any]]
    """The state at a glance."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObserverConfig:
    """The listener's address, access rules and CPU budget."""

    listen: str
    """``host:port``; port 0 takes a free one."""
    hosts: Sequence[str] = ()
    """Names under which it may be asked, besides localhost and addresses."""
    accepts_per_s: float = setting(
        100.0, key="http.accepts_per_s", unit="connections/s", low=1, high=1_000_000
    )
    """Connections per second that this port accepts from each of its 64 queues, which the kernel
    fills by source address. Lower on a slow machine (`luxrelay_cost_pace`)."""
    clients_max: int = setting(16, key="http.clients_max", unit="connections", low=2, high=1_024)
    """Maximum connections to this port. At the limit, the address with the most loses its oldest
    connection that has no complete request."""
    timeout_ms: int = setting(5_000, key="http.timeout_ms", unit="ms", low=100, high=600_000)
    """Timeout for sending a request, and for reading each 64 KiB of the response."""
    stranger_ms_per_s: float = setting(
        40.0, key="http.stranger_ms_per_s", unit="ms/s", high=100_000
    )
    """CPU budget of one address (IPv6: /64) on this port. A /16 gets four times this, and all
    addresses together ten times. A client over its budget waits up to 2 s, then gets 429. Addresses
    in sync.known_hosts get sync.known_ms_per_s. 0 for no limit."""
    stranger_burst_ms: float = setting(
        300.0, key="http.stranger_burst_ms", unit="ms", low=1, high=3_600_000
    )
    """CPU time that such an address may use in a burst."""
    known_ms_per_s: float = setting_of(CostConfig, "known_us_per_s")
    known_hosts: Sequence[str] = ()
    """Addresses that pay as one with a token."""
    pace: Callable[[], float] = lambda: 1.0
    """Returns the factor for CPU prices: 2.0 on a machine half as fast as the reference machine."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObserverStats:
    """What the listener did so far."""

    pages: PageStats = field(default_factory=PageStats)
    charged_s: float = counter(
        "luxrelay_pages_charged_seconds",
        "CPU seconds charged on the monitoring port to addresses that are not in sync.known_hosts.",
    )
    faults: Mapping[str, int] = counter(
        "luxrelay_pages_faults",
        "Unexpected errors on the monitoring port, by kind; each kind is logged.",
        labels=("kind",),
    )


class PagesMeter:
    """The meter of this listener, by address."""

    def __init__(self, config: ObserverConfig, clock: Callable[[], float] = time.monotonic) -> None:
        self._meter = SharedMeter(
            CostConfig(
                stranger_us_per_s=1_000.0 * config.stranger_ms_per_s,
                stranger_burst_us=1_000.0 * config.stranger_burst_ms,
                known_us_per_s=1_000.0 * config.known_ms_per_s,
            ),
            clock,
            known_hosts=config.known_hosts,
            pace=config.pace,
            setting="http.stranger_ms_per_s",
        )

    def take(self, host: str) -> float:
        """Charge a connection and return 0, or return the seconds to wait and charge nothing."""
        return self._meter.take(Payer.at(host), Price.CONNECTION)

    def settle(self, host: str, spent_us: float) -> None:
        """Charge the CPU time that was measured for a connection."""
        self._meter.settle(Payer.at(host), self._meter.priced_us(spent_us / 1e6))

    def refuse(self, host: str, wait_s: float) -> str:
        """Return why, with numbers and when again; logged once a minute."""
        return self._meter.refuse(Payer.at(host), wait_s)

    @property
    def charged_s(self) -> float:
        """CPU time charged to addresses so far, seconds."""
        return self._meter.stats().strangers_us / 1e6


class Observer:
    """Serves the three pages until it is stopped."""

    def __init__(self, config: ObserverConfig, views: Views) -> None:
        """Bind ``config.listen`` and show ``views``.

        Raises:
            NodeError: the port cannot be had.

        """
        host, _, port = config.listen.rpartition(":")
        pages: dict[str, Callable[[], Page]] = {
            "/metrics": lambda: (HTTPStatus.OK, _METRICS_TYPE, views.metrics()),
            "/healthz": lambda: _health(*views.healthy()),
            "/status": lambda: _as_json(HTTPStatus.OK, views.status()),
        }
        self._pages = {path: SharedPage(make, PAGE_TIMEOUT_S) for path, make in pages.items()}
        self.faults = Faults(logger=logging.getLogger("luxrelay.node.observe"))
        self.budget = PagesMeter(config)
        """What addresses cost here."""
        try:
            self._server = PageServer(
                (host.strip("[]"), int(port)),
                self._page,
                PageRules(
                    gate=BrowserGate(config.hosts),
                    hints=_HINTS,
                    accepts_per_s=config.accepts_per_s,
                    pace=config.pace,
                    clients_max=config.clients_max,
                    timeout_s=config.timeout_ms / 1000,
                    page_timeout_s=PAGE_TIMEOUT_S,
                    fault=self.faults.note,
                    budget=self.budget,
                    probe_path="/healthz",
                ),
                name="observe",
            )
        except (OSError, OverflowError) as error:
            raise NodeError(
                cannot_listen(error),
                hint=listen_hint(error),
                where=config.listen,
            ) from error
        self.address = f"{host}:{self._server.port}"
        """Where it really listens."""

    def stop(self) -> None:
        """Stop answering and free the port."""
        self._server.stop()

    def stats(self) -> ObserverStats:
        """Return what the listener did so far."""
        return ObserverStats(
            pages=self._server.stats(), charged_s=self.budget.charged_s, faults=self.faults.counts()
        )

    def _page(self, target: str) -> Page:
        page = self._pages.get(target.partition("?")[0])
        if page is not None:
            return page()
        pages = sorted(self._pages)
        return _as_json(HTTPStatus.NOT_FOUND, {"error": "no such page", "pages": pages})


def _health(healthy: bool, body: dict[str, Any]) -> Page:
    return _as_json(HTTPStatus.OK if healthy else HTTPStatus.SERVICE_UNAVAILABLE, body)


def _as_json(status: HTTPStatus, body: dict[str, Any]) -> Page:
    return status, "application/json", json.dumps(body, indent=1).encode() + b"\n"
