"""One simulated node: router, stored messages, known peers, history."""

import hashlib
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from enum import Enum

from luxrelay.gossip import GossipParams, GossipRouter, PeerId
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.gossip.stats import GossipStats
from luxrelay.sim.plans import Environment
from luxrelay.sim.record import RecordedRouter
from luxrelay.sim.store import LaneStore


class SimLink:
    """One direction of a connection."""

    __slots__ = ("back", "last_at", "latency_s", "open", "peer", "source", "source_peer", "target")

    def __init__(self, source: SimNode, target: SimNode, latency_s: float) -> None:
        self.source = source
        self.target = target
        self.source_peer = source.peer
        self.peer = target.peer
        """The identity that the target had when they connected; so for the source."""
        self.latency_s = latency_s
        self.last_at = 0.0
        """When the last frame in order arrives."""
        self.open = True
        """False when the connection has ended; what is under way then is lost."""
        self.back: SimLink | None = None
        """The other direction."""


class Role(Enum):
    """Whether a node is honest, the victim of an attack, or hostile."""

    HONEST = "honest"
    VICTIM = "victim"
    """Honest, and singled out by an attack."""
    HOSTILE = "hostile"


@dataclass(slots=True)
class Life:
    """A node from a start to a crash, as far as measures need it."""

    node: int
    """Index of the node."""
    born_at: float
    """When it started, virtual seconds."""
    died_at: float = float("inf")
    """When it crashed."""
    got: dict[int, float] = field(default_factory=dict)
    """Number of a message to when gossip delivered it."""
    stats: GossipStats = field(default_factory=GossipStats)
    """The router's counters at its end."""


class SimNode:
    """A node of the network; `luxrelay.sim.network` changes it, nobody else does."""

    __slots__ = (
        "address",
        "book",
        "cpu_free_at",
        "dialling",
        "dials",
        "index",
        "kept",
        "life",
        "links",
        "lives",
        "peer",
        "refused",
        "rng",
        "role",
        "router",
        "side",
        "store",
        "syncing",
        "uplink_free_at",
        "wake_due",
    )

    def __init__(self, index: int, seed: int, *, address: str, role: Role, dials: int) -> None:
        self.index = index
        self.address = address
        """IPv4 address, as text."""
        self.role = role
        self.dials = dials
        """Connections it keeps open by dialing."""
        self.lives = 0
        """How often it has started."""
        self.rng = random.Random(f"{seed}/{index}")
        self.peer: PeerId = peer_of(seed, index, 0)
        self.router: GossipRouter | None = None
        """None while it is down."""
        self.life = Life(index, 0.0, 0.0)
        self.store = LaneStore()
        self.book: list[SimNode] = []
        """Whom it may dial."""
        self.kept: list[SimNode] = []
        """The configured peers, which it always redials."""
        self.links: dict[PeerId, tuple[SimLink, bool]] = {}
        """Its connections, each with True when it dialed."""
        self.dialling: dict[int, None] = {}
        """Indices of the nodes it is dialing."""
        self.refused: dict[PeerId, float] = {}
        """Peers it does not speak to, and until when."""
        self.side = 0
        """Which part of a partitioned network it is in."""
        self.uplink_free_at = 0.0
        self.cpu_free_at = 0.0
        self.wake_due: float | None = None
        """When its next wake event is scheduled."""
        self.syncing = False
        """True while a catch-up runs."""

    @property
    def alive(self) -> bool:
        """True while it runs."""
        return self.router is not None

    @property
    def hostile(self) -> bool:
        """True for an attacker."""
        return self.role is Role.HOSTILE

    def begin(
        self,
        scenario: Environment,
        params: GossipParams,
        now: float,
        *,
        fresh: bool = False,
        record: Callable[[str], None] | None = None,
    ) -> GossipRouter:
        """Start it with a new router.

        Args:
            scenario: The simulation's seed, scores and diversity.
            params: The router's parameters.
            now: Virtual seconds.
            fresh: It has a new identity and an empty store.
            record: Takes the lines of a recording of the router.

        """
        self.lives += 1
        if fresh and self.lives > 1:
            self.peer = peer_of(scenario.seed, self.index, self.lives)
            self.store = LaneStore()
        self.life = Life(self.index, now)
        self.links = {}
        self.dialling = {}
        self.refused = {}
        self.uplink_free_at = self.cpu_free_at = now
        self.wake_due = None
        self.syncing = False
        own_seed = f"{scenario.seed}/{self.index}/{self.lives}"
        scores, diversity = scenario.scores(), scenario.diversities()
        if record is None:
            self.router = GossipRouter(
                params,
                rng=random.Random(own_seed),
                own_id=self.peer,
                scores=scores,
                diversity=diversity,
            )
        else:
            self.router = RecordedRouter(
                params,
                seed=own_seed,
                own_id=self.peer,
                scores=scores,
                diversity=diversity,
                write=record,
            )
        return self.router

    def outbound(self) -> int:
        """Return how many of its connections it dialed."""
        return sum(dialed for _, dialed in self.links.values())


def peer_of(seed: int, index: int, life: int) -> PeerId:
    """Return a well-formed peer id that has no private key."""
    return peer_id_of(hashlib.sha256(b"%d/%d/%d" % (seed, index, life)).digest())
