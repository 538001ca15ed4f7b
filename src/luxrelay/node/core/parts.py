"""The components of a node that `Relay` is built from."""

from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.bus.seals.orders import OrderQuery
from luxrelay.gossip import PeerId
from luxrelay.node.core.access.revocations import Revocations
from luxrelay.node.core.access.revoked_tokens import RevokedTokens
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.blocks.calls import BlockCalls
from luxrelay.node.core.commit.clients import ClientIngest
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.feed import CommitFeed
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.history.archive_fallback import OlderMessages
from luxrelay.node.core.limits.load import PublishLoad
from luxrelay.node.core.limits.reader_memory import ReaderMemory
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved.notices import LossNotices
from luxrelay.node.core.resolved.outlook import PartnerOutlook
from luxrelay.node.core.resolved.service import ResolvedTime
from luxrelay.node.core.seals.service import SealService
from luxrelay.node.core.subscriptions.values import InOrder
from luxrelay.node.core.tables import TableService
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.topics.pack_offer import PackOffer
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.stats import NetStats
from luxrelay.node.store import RelayStore

if TYPE_CHECKING:
    from luxrelay.node.changes.calls import ChangeCalls
    from luxrelay.node.changes.revoking import RevocationCalls
    from luxrelay.node.cluster.replicas.replicas import ReplicaCollector
    from luxrelay.node.erasure.calls import ErasureCalls


class BannedPeer(NamedTuple):
    """A ban that is in force."""

    peer_id: str
    until_ms: int
    reason: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PeerControl:
    """Operations on peers, named by their ids in base58; all run on the loop."""

    disconnect: Callable[[str], Awaitable[bool]]
    """Drops the connection; False when there is none."""
    ban: Callable[[str, int, str], Awaitable[bool]]
    """Bans a peer for a number of seconds, for a reason; False when the id is invalid."""
    lift: Callable[[str], bool]
    """Ends a ban; False when there is none."""
    bans: Callable[[], list[BannedPeer]]


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupPeers:
    """The relays with which the progress of consumer groups is exchanged."""

    host: RelayHost
    listed: Collection[bytes]
    """The ids of the configured peers."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RelayParts:
    """The store, the network and the settings behind one `Relay`."""

    config: GatewayConfig
    store: RelayStore
    ingest: ClientIngest
    reader_memory: ReaderMemory
    replicas: ReplicaCollector
    feed: CommitFeed
    blocks: BlockCalls
    hosted: HostedNamespaces
    names: TopicDirectory
    tokens: TokenFile
    revocations: Revocations
    revoked_tokens: RevokedTokens
    peers: PeerControl
    identity: SigningKey
    """Signs dead letters."""
    groups_folder: Path
    """Where consumer groups are saved."""
    in_order: InOrder
    """Validates messages for ordered views."""
    blob: Callable[[bytes], bytes | None]
    """Returns the blob of a commitment from the store or a peer; blocks."""
    net: Callable[[], NetStats]
    """Called on the loop."""
    explain: Callable[[PeerId], Mapping[str, Any] | None]
    """Returns a peer's score by term, None without one; called on the loop."""
    status: Callable[[], dict[str, Any]]
    """Returns the status document; blocks."""
    clock_ms: Callable[[], int]
    info: Mapping[str, Any]
    """Name, version, network and peer id of the relay."""
    message_rates: Callable[[], Mapping[str, Any]] = dict
    """Returns the current limits on live messages, as ``/v1/limits`` names them."""
    policies: PolicyStore = field(default_factory=PolicyStore)
    meter: SharedMeter | None = None
    """The CPU budgets of callers, shared with the sync port; None charges nothing."""
    older: OlderMessages | None = None
    """The archive that is asked for what has left the store."""
    group_peers: GroupPeers | None = None
    resolved: ResolvedTime | None = None
    seals: SealService | None = None
    tables: TableService | None = None
    erasure_orders: Callable[[OrderQuery], list[bytes]] = lambda _: []
    """Returns the lines of signed erasure orders; blocks."""
    queues: Mapping[str, Collection[str]] = field(default_factory=dict)
    """The topics that are queues, each with the names of the groups that count."""
    queues_changed: Observers[()] = field(default_factory=Observers[()])
    changes: ChangeCalls | None = None
    revoking: RevocationCalls | None = None
    erasures: ErasureCalls | None = None
    load: PublishLoad = field(default_factory=PublishLoad)
    is_shared: Callable[[str], bool] = lambda _: False
    """Whether a topic crosses to the partners of a consortium."""
    pack_offer: Callable[[NamespaceId], PackOffer] = lambda _: PackOffer()
    guards_format: bool = True
    """Whether a reader gets packs of the newest format only if it has announced that."""
    membership: PeerMembership | None = None
    partners: PartnerOutlook | None = None
    losses: LossNotices | None = None
    """Both are None without a roster."""

    @property
    def fitness(self) -> FitnessMonitor:
        """What the relay can do now."""
        return self.ingest.fitness
