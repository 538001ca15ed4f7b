"""Faults of a scenario: crashes, churn, partitions, and attackers of four kinds.

A fault is a table `[[fault]]` with a `kind`; its other keys are the fields of the class. Shares are
of all nodes; the seed decides which nodes they hit, and publishers are spared.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import ClassVar, Final, Protocol

from luxrelay.base.settings.field import setting
from luxrelay.errors import ScenarioError
from luxrelay.sim.attackers import Censor, Flooder
from luxrelay.sim.network import PING_TIMEOUT_S, Conduct, Network
from luxrelay.sim.node import SimNode
from luxrelay.sim.settings import read_table


class FaultTarget(Protocol):
    """The running simulation, as faults use it."""

    network: Network
    victims: list[SimNode]
    parted: bool
    """True while the network is partitioned."""

    def draw(self, share: float) -> list[SimNode]:
        """Return a share of all nodes, drawn from the running honest ones that do not publish."""

    def draw_some(self, count: int) -> list[SimNode]:
        """Return up to ``count`` nodes, drawn in the same way."""

    def mark(self, name: str) -> None:
        """Measure from now on how long the mesh takes to recover."""


class SimFault(ABC):
    """Something that goes wrong; each kind is a frozen dataclass of settings."""

    kind: ClassVar[str]

    @property
    def hostile_share(self) -> float:
        """Share of the nodes that it makes hostile."""
        return 0.0

    @property
    def extra_hostile(self) -> int:
        """Hostile nodes that it adds."""
        return 0

    @property
    def victims(self) -> int:
        """Honest nodes that it singles out."""
        return 0

    def enlist(self, network: Network, hostile: list[SimNode], victims: list[SimNode]) -> None:
        """Tell hostile nodes what to do, before the network starts; nothing by default."""
        del network, hostile, victims

    @abstractmethod
    def schedule(self, run: FaultTarget) -> None:
        """Put it on the clock."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Crash(SimFault):
    """A share of the nodes ends at once and stays away."""

    kind: ClassVar[str] = "crash"
    at_s: float = setting(20.0, unit="seconds")
    """When."""
    share: float = setting(0.3, high=0.95)
    """Share of the nodes."""
    silent: bool = setting(False)
    """Peers notice by their pings after 45 s, as when a machine loses power."""

    def schedule(self, run: FaultTarget) -> None:
        """Draw the nodes when the time has come."""
        run.network.call_at(self.at_s, self._strike, run)

    def _strike(self, run: FaultTarget) -> None:
        for node in run.draw(self.share):
            run.network.crash(node, silent=self.silent)
        run.mark("crash")


@dataclass(frozen=True, slots=True, kw_only=True)
class Churn(SimFault):
    """Again and again a share of the nodes ends and comes back."""

    kind: ClassVar[str] = "churn"
    from_s: float = setting(15.0, unit="seconds")
    """When it begins."""
    until_s: float = setting(60.0, unit="seconds")
    """When it ends."""
    every_s: float = setting(10.0, unit="seconds", low=0.1)
    """Time in which a share is replaced."""
    share: float = setting(0.1, high=0.95)
    """Share of the nodes in that time."""
    down_s: float = setting(0.5, unit="seconds")
    """How long a node is away."""
    fresh: bool = setting(True)
    """It comes back as a new node with another id and an empty store."""

    def schedule(self, run: FaultTarget) -> None:
        """Spread the crashes evenly."""
        count = max(1, round(self.share * len(run.network.nodes)))
        pause = self.every_s / count
        steps = int((self.until_s - self.from_s) / pause)
        for step in range(max(0, steps)):
            run.network.call_at(self.from_s + step * pause, self._replace, run)

    def _replace(self, run: FaultTarget) -> None:
        network = run.network
        for node in run.draw_some(1):
            network.crash(node)
            network.call_at(network.clock.now + self.down_s, self._return, network, node)

    def _return(self, network: Network, node: SimNode) -> None:
        if not node.alive:
            network.start(node, fresh=self.fresh)


@dataclass(frozen=True, slots=True, kw_only=True)
class Partition(SimFault):
    """The network falls into two parts, which later are in contact again."""

    kind: ClassVar[str] = "partition"
    at_s: float = setting(20.0, unit="seconds")
    """When it begins."""
    for_s: float = setting(60.0, unit="seconds")
    """How long it lasts."""
    share: float = setting(0.5, high=1)
    """Share of the nodes on the second side."""

    def schedule(self, run: FaultTarget) -> None:
        """Part, let the pings run out, and meet again."""
        network = run.network
        network.call_at(self.at_s, self._part, run)
        if self.for_s > PING_TIMEOUT_S:
            network.call_at(self.at_s + PING_TIMEOUT_S, self._give_up, network)
        network.call_at(self.at_s + self.for_s, self._meet, run)

    def _part(self, run: FaultTarget) -> None:
        nodes = run.network.nodes
        for node in run.network.rng.sample(nodes, round(self.share * len(nodes))):
            node.side = 1
        run.parted = True

    def _give_up(self, network: Network) -> None:
        for node in network.nodes:
            for link, _ in list(node.links.values()):
                if link.open and link.source.side != link.target.side:
                    network.sever(link)

    def _meet(self, run: FaultTarget) -> None:
        network = run.network
        network.sides_met = [node.side for node in network.nodes]
        links = (link for node in network.nodes for link, _ in node.links.values())
        if any(link.open and link.source.side != link.target.side for link in links):
            network.contact_at = network.clock.now
        for node in network.nodes:
            node.side = 0
        run.parted = False
        run.mark("contact")


@dataclass(frozen=True, slots=True, kw_only=True)
class Flood(SimFault):
    """A share of the nodes floods its peers with forged messages, IHAVEs and GRAFTs."""

    kind: ClassVar[str] = "flood"
    from_s: float = setting(10.0, unit="seconds")
    """When it begins."""
    until_s: float = setting(1e9, unit="seconds")
    """When it ends."""
    share: float = setting(0.2, high=0.95)
    """Share of the nodes that are hostile."""
    rate: float = setting(10.0, low=0.01, high=1e4)
    """Turns a second of each of them."""
    messages: int = setting(5, high=1000)
    """Forged messages to every peer in a turn."""
    ids: int = setting(50, high=5000)
    """Invented ids announced to every peer in a turn."""

    @property
    def hostile_share(self) -> float:
        """The share of flooders."""
        return self.share

    def enlist(self, network: Network, hostile: list[SimNode], victims: list[SimNode]) -> None:
        """Make flooders."""
        del victims
        for node in hostile:
            network.conducts[node] = Flooder(
                rate=self.rate, until_s=self.until_s, messages=self.messages, ids=self.ids
            )

    def schedule(self, run: FaultTarget) -> None:
        """Begin, each flooder at its own moment."""
        for node in run.network.nodes:
            conduct = run.network.conducts.get(node)
            if isinstance(conduct, Flooder):
                at_s = self.from_s + run.network.rng.random() / self.rate
                run.network.call_at(at_s, conduct.turn, run.network, node)


@dataclass(frozen=True, slots=True, kw_only=True)
class Sybil(SimFault):
    """A share of the nodes is one attacker: it joins the meshes and forwards nothing."""

    kind: ClassVar[str] = "sybil"
    share: float = setting(0.3, high=0.95)
    """Share of the nodes that are hostile."""
    dials: int = setting(20, low=1, high=1000)
    """Connections each of them opens."""

    @property
    def hostile_share(self) -> float:
        """The share of Sybils."""
        return self.share

    def enlist(self, network: Network, hostile: list[SimNode], victims: list[SimNode]) -> None:
        """Make mute peers that dial more than others."""
        del victims
        for node in hostile:
            network.conducts[node] = Conduct()
            node.dials = self.dials

    def schedule(self, run: FaultTarget) -> None:
        """Do nothing: they are there from the start."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Censorship(SimFault):
    """A share of the nodes sends a twisted copy of each message ahead of the true one."""

    kind: ClassVar[str] = "censor"
    share: float = setting(0.2, high=0.95)
    """Share of the nodes that are hostile."""

    @property
    def hostile_share(self) -> float:
        """The share of censors."""
        return self.share

    def enlist(self, network: Network, hostile: list[SimNode], victims: list[SimNode]) -> None:
        """Make censors."""
        del victims
        for node in hostile:
            network.conducts[node] = Censor()

    def schedule(self, run: FaultTarget) -> None:
        """Do nothing: they are there from the start."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Eclipse(SimFault):
    """Attackers of one /16 surround a few victims: they dial them first and all the time."""

    kind: ClassVar[str] = "eclipse"
    attackers: int = setting(100, low=1)
    """Hostile nodes, all with addresses of 203.0.0.0/16."""
    targets: int = setting(5, low=1)
    """Victims."""
    restart_s: float = setting(12.0, unit="seconds")
    """When the victims restart, so that the attackers are there first."""

    @property
    def extra_hostile(self) -> int:
        """The attackers."""
        return self.attackers

    @property
    def victims(self) -> int:
        """The targets."""
        return self.targets

    def enlist(self, network: Network, hostile: list[SimNode], victims: list[SimNode]) -> None:
        """Make mute peers of one subnet that know nobody but the victims."""
        for number, node in enumerate(hostile):
            network.conducts[node] = Conduct()
            node.address = f"203.0.{number // 250}.{number % 250 + 1}"
            node.book = list(victims)
            node.dials = len(victims)

    def schedule(self, run: FaultTarget) -> None:
        """Restart the victims."""
        for node in run.victims:
            run.network.call_at(self.restart_s, self._restart, run.network, node)

    def _restart(self, network: Network, node: SimNode) -> None:
        network.crash(node)
        network.start(node)


KINDS: Final[dict[str, type[SimFault]]] = {
    kind.kind: kind for kind in (Crash, Churn, Partition, Flood, Sybil, Censorship, Eclipse)
}
"""Every kind of fault by its name."""


def read_fault(table: object, where: str) -> SimFault:
    """Return the fault that a table describes.

    Raises:
        ScenarioError: the kind is unknown, or a key or value does not fit.

    """
    if not isinstance(table, Mapping):
        raise ScenarioError("expected a table", where=where)
    kind = KINDS.get(str(table.get("kind")))
    if kind is None:
        raise ScenarioError(
            "unknown kind of fault", where=f"{where}.kind", hint=f"one of {', '.join(KINDS)}"
        )
    return read_table(kind, {name: table[name] for name in table if name != "kind"}, where)
