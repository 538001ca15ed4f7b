"""The sections of a scenario that describe the network, without its faults."""

from dataclasses import dataclass
from typing import Final, Protocol

from luxrelay.base.settings.field import setting
from luxrelay.gossip import DiversityParams, ScoreParams
from luxrelay.sim.traffic import ValidationPlan


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryPlan:
    """Catching up by RelaySync beside gossip."""

    interval_s: float = setting(0.0, unit="seconds", high=86_400)
    """Time between two catch-ups of a node; 0 turns them off."""
    peers: int = setting(3, low=1, high=32)
    """Relays asked in one catch-up, picked again each time."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LinkPlan:
    """How links behave; every value holds for all links."""

    latency_ms: float = setting(50.0, unit="milliseconds", low=0.01)
    """Median one-way latency of a pair of nodes."""
    latency_sigma: float = setting(0.5, high=3)
    """Sigma of the log-normal distribution of that latency over pairs."""
    jitter_sigma: float = setting(0.1, high=2)
    """Sigma of the log-normal factor that each frame adds to its pair's latency."""
    bandwidth_bytes_s: int = setting(6_250_000, unit="bytes a second")
    """Uplink of a node; 0 is without limit."""
    uplink_queue_s: float = setting(5.0, unit="seconds", low=0.01)
    """Uplink time that may be queued; frames beyond it are lost."""
    loss: float = setting(0.0, high=1)
    """Share of frames that are lost for good."""
    reorder: float = setting(0.0, high=1)
    """Share of frames that may be overtaken."""
    reorder_ms: float = setting(100.0, unit="milliseconds")
    """Longest time such a frame is held back."""
    corrupt: float = setting(0.0, high=1)
    """Share of frames in which one byte is changed."""


NODES_MAX: Final = 20_000
"""Most nodes of a run; 10,000 take a few gigabytes."""
NODES_MIN: Final = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkPlan:
    """How many nodes there are and whom they know."""

    nodes: int = setting(1000, low=NODES_MIN, high=NODES_MAX)
    """Nodes, hostile ones included."""
    dials: int = setting(10, low=1, high=1000)
    """Connections that a node opens and keeps open."""
    book: int = setting(40, low=1, high=NODES_MAX)
    """Others that a node knows and may dial."""
    seeds: int = setting(0, high=NODES_MAX)
    """Nodes that everybody knows instead of a book of their own; 0 for none."""
    start_spread_s: float = setting(1.0, unit="seconds")
    """Time over which the nodes start."""
    redial_s: float = setting(2.0, unit="seconds", low=0.05)
    """Time between two looks at whether connections are lacking."""
    tick_ms: float = setting(1.0, unit="milliseconds", low=0.01)
    """Resolution of virtual time."""


class Environment(Protocol):
    """The part of a `Scenario` that the network and its nodes read."""

    @property
    def seed(self) -> int:
        """The seed of the run."""

    @property
    def network(self) -> NetworkPlan:
        """The section [network]."""

    @property
    def links(self) -> LinkPlan:
        """The section [links]."""

    @property
    def validation(self) -> ValidationPlan:
        """The section [validation]."""

    @property
    def sync(self) -> RecoveryPlan:
        """The section [sync]."""

    def scores(self) -> ScoreParams:
        """Return the score parameters of every router."""

    def diversities(self) -> DiversityParams:
        """Return the diversity parameters of every router."""
