"""The ways of messages into a store, without a node around them."""

from luxrelay.bus import SigningKey
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.node.core.access.budgets import UserBudgets
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.commit.audience import Audience
from luxrelay.node.core.commit.clients import ClientIngest
from luxrelay.node.core.commit.payload_limit import PayloadLimit
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.receipts import ReceiptIssuer
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.commit.validate import Validator
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.mesh.gossip.announce import MeshAnnouncer
from luxrelay.node.mesh.gossip.envelopes import GossipIngest
from luxrelay.node.mesh.gossip.global_topics import GlobalTopics

INLINE_BLOB_MAX = 1024


def plain_validator(known, policies, config, clock_ms, **parts):
    """Return a validator that has no limits, fees or signed policies but those in ``parts``."""
    absent = dict.fromkeys(("rates", "fees", "provider", "finality", "meters"))
    absent |= {"signed": lambda _: None, "refilling": lambda: False}
    return Validator(known, policies, config, clock_ms, **absent | parts)


class IngestPaths:
    """`Ingest` with the ways of clients and of gossip, on the network "test".

    A test may replace ``is_unlisted`` and ``trusts``. What peers have said of their clocks is in
    ``announced``.
    """

    def __init__(
        self,
        store,
        validator,
        clock_ms,
        *,
        spread=lambda items: [0] * len(items),
        ttl_ms=600_000,
        fees=None,
        fitness=None,
        hosted=None,
        names=None,
        global_topics=(),
        budgets=None,
        shared=None,
    ):
        hosted = HostedNamespaces() if hosted is None else hosted
        self.is_unlisted = lambda _address: False
        self.trusts = lambda _proposer, _peer: True
        self.identity = SigningKey.generate()
        self.wanted = WantedBlobs(ttl_ms=ttl_ms)
        self.globals = GlobalTopics(
            network="test",
            identity=self.identity,
            hosted=hosted,
            announced=global_topics,
            needed=lambda _topic: True,
            trusts=lambda proposer, peer: self.trusts(proposer, peer),  # noqa: PLW0108 - replaced
            operators=(),
            hinted=self.wanted.hinted,
        )
        self.ingest = Ingest(
            store,
            validator,
            wanted=self.wanted,
            fees=fees,
            fitness=fitness or FitnessMonitor(),
            is_unlisted=lambda address: self.is_unlisted(address),  # noqa: PLW0108 - replaced
            traces=None,
            clock_ms=clock_ms,
        )
        self.gossip_ingest = GossipIngest(
            self.ingest,
            self.globals,
            self.identity,
            inline_blob_max=INLINE_BLOB_MAX,
            peers_max=128,
            clock_ms=clock_ms,
        )
        audience = Audience(
            is_there=lambda: True,
            linked=lambda _: 0,
            is_standalone=lambda: False,
            is_gossiped=lambda _: True,
            peer_follows=lambda _: False,
        )
        self.client_ingest = ClientIngest(
            self.ingest,
            barrier=StartupBarrier(),
            rules=(),
            payloads=PayloadLimit(MAX_BLOB_BYTES, INLINE_BLOB_MAX, audience),
            budgets=UserBudgets(store, GatewayConfig(), None, clock_ms)
            if budgets is None
            else budgets,
            receipts=ReceiptIssuer(store, clock_ms),
            announcer=MeshAnnouncer(
                self.identity,
                spread,
                audience,
                self.globals,
                network="test",
                inline_blob_max=INLINE_BLOB_MAX,
            ),
            names=TopicDirectory(store) if names is None else names,
            hosted=hosted,
            clock_ms=clock_ms,
            shared=shared,
        )
