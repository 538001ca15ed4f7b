"""A gateway on a real store and real doors, in a thread of its own; libp2p stays away."""

import json
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
import trio
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID
from tests.support.ingest import IngestPaths, plain_validator

from luxrelay.base.limits.fairness import FairnessConfig
from luxrelay.base.limits.metering import SharedMeter
from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.policy import default_policy
from luxrelay.client import LaneSigner, Outgoing, RelayClient
from luxrelay.errors import AddressError
from luxrelay.gossip.stats import GossipStats
from luxrelay.node.api.grpc.subscriptions import GrpcSubscriptions
from luxrelay.node.api.http.dashboard.live import Dashboard
from luxrelay.node.api.http.dashboard.state import DashboardSources
from luxrelay.node.api.service import GatewayService
from luxrelay.node.api.tls import gateway_tls_of
from luxrelay.node.cluster.replicas.links import StorageLinks
from luxrelay.node.cluster.replicas.replicas import ReplicaCollector
from luxrelay.node.cluster.replicas.storage_signer import CopyIntake, StorageSigner
from luxrelay.node.core.access.budgets import UserBudgets
from luxrelay.node.core.access.lane_file import LANES_FILE, UserLaneFile
from luxrelay.node.core.access.revocations import Revocations
from luxrelay.node.core.access.revoked_tokens import RevokedTokens
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.blocks.calls import BlockCalls
from luxrelay.node.core.blocks.recent import RecentBlocks
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.feed import CommitFeed
from luxrelay.node.core.fitness.assessment import Offers
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.history.archive_fallback import OlderMessages
from luxrelay.node.core.limits.load import PublishLoad
from luxrelay.node.core.limits.reader_memory import ReaderMemory
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import BannedPeer, PeerControl, RelayParts
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.subscriptions.subscriber import SubscriptionContext, SubscriptionLimits
from luxrelay.node.core.subscriptions.topic import TopicSubscriptions
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespace, HostedNamespaces
from luxrelay.node.net.addresses import peer_id_from_text, peer_text
from luxrelay.node.net.bans import BanList
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.host import HostStats, RelayHost
from luxrelay.node.net.libp2p.swarm import SwarmCounters
from luxrelay.node.net.libp2p.yamux import MuxCounters
from luxrelay.node.net.stats import DriverCounters, NetStats
from luxrelay.node.node import first_error
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.sync.stats import SyncCounters
from luxrelay.sync import PublishItem, SyncClientConfig
from luxrelay.sync.rpc.config import SyncServerConfig

TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)
TTL_MS = 3_600_000
GENEROUS = GatewayConfig(
    anonymous="loopback",
    listen="127.0.0.1:0",
    admin_listen="127.0.0.1:0",
    anonymous_requests_per_s=1_000_000,
    requests_per_s=1_000_000,
    publish_bytes_per_s=2**40,
)


def now_ms() -> int:
    """The wall clock."""
    return time.time_ns() // 1_000_000


@dataclass(slots=True)
class Answer:
    """What a plain HTTP client got."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)


class RunningGateway:
    """A running gateway and what tests ask of it."""

    def __init__(
        self,
        folder: Path,
        config: GatewayConfig,
        meter: SharedMeter | None = None,
        *,
        named: Sequence[str] = (),
        unnamed: Sequence[str] = (),
        store: RelayStoreConfig | None = None,
    ) -> None:
        """Start it with `TOPIC` and further topics, of some of which it knows only the id."""
        self._topics = {topic_namespace(each): each for each in (TOPIC, *named)}
        self._topics |= dict.fromkeys(map(topic_namespace, unnamed), "")
        self.observed, self.offered = [], []
        """The problems that its checks see, and the services that a peer offers."""
        self.meter = meter
        self.steady_s = 0.0
        """The time by which publish requests wait; only a test advances it."""
        self.config = config
        self.folder = folder
        self.store = RelayStore.open(
            folder / "store", store or RelayStoreConfig(cold_store_ttl_ms=TTL_MS), now_ms=now_ms()
        )
        policies = {each: frozenset({default_policy(each).policy_hash}) for each in self._topics}
        self.validator = plain_validator(
            StoreKnowledge(self.store), policies, ValidatorConfig(ttl_ms=TTL_MS), now_ms
        )
        self.tokens = TokenFile(folder, config.tokens_max)
        self.address = self.admin_address = self.grpc = self.grpc_admin = ""
        self.fault: BaseException | None = None
        self._ready = threading.Event()
        self._thread = threading.Thread(target=self._main, name="gateway", daemon=True)
        self._thread.start()
        assert self._ready.wait(30)
        if self.fault is not None:
            raise self.fault

    def _main(self) -> None:
        try:
            trio.run(self._serve)
        except BaseExceptionGroup as group:  # the test thread raises it
            self.fault = first_error(group)
        finally:
            self._ready.set()

    def _replicas(self) -> ReplicaCollector:
        """Return those of a relay without peers."""
        identity = SigningKey.generate()
        host = RelayHost(identity.seed, NetConfig())
        intake = CopyIntake(
            follows=bool, accepts=bool, fetching=bool, ingest=self.ingest.history_batch
        )
        signer = StorageSigner(
            identity,
            self.store,
            host,
            intake=intake,
            meter=PeerMeter(),
            clock_ms=now_ms,
            fitness=self.ingest.fitness,
        )
        return ReplicaCollector(signer, StorageLinks(host), [host.peer_text], bytes)

    async def _serve(self) -> None:
        self._token = trio.lowlevel.current_trio_token()
        hosted = HostedNamespaces(
            HostedNamespace(
                namespace_id=each, content_topic=name, policy_hash=default_policy(each).policy_hash
            )
            for each, name in self._topics.items()
        )
        names = TopicDirectory(self.store, lambda: {k: v for k, v in self._topics.items() if v})
        paths = IngestPaths(
            self.store,
            self.validator,
            now_ms,
            spread=lambda items: [2] * len(items),
            ttl_ms=TTL_MS,
            fitness=FitnessMonitor(
                self.observed.copy, lambda: Offers(self.offered), has_peers=True
            ),
            hosted=hosted,
            names=names,
            budgets=UserBudgets(
                self.store, self.config, UserLaneFile(self.folder / LANES_FILE), now_ms
            ),
        )
        self.ingest, self.client_ingest = paths.ingest, paths.client_ingest
        self.wanted = paths.wanted
        self.feed = CommitFeed(
            self._token.run_sync_soon, expects=lambda _: False, credit=lambda *_: None
        )
        self.ingest.commits.subscribe(self.feed.committed)
        self.store.reopened.subscribe(self.feed.store_reopened)
        # A busy machine is no archive that is away.
        patient = SyncClientConfig(call_s=60, page_s=60, connect_s=60)
        named = self.config.archive
        self.older = older = (
            OlderMessages(named, config=patient, erasures=self.store.erasures) if named else None
        )

        parts = RelayParts(
            replicas=self._replicas(),
            blocks=_block_calls(self.folder),
            reader_memory=ReaderMemory(self.config.answers_bytes_max),
            store=self.store,
            ingest=self.client_ingest,
            feed=self.feed,
            tokens=TokenFile(self.folder, self.config.tokens_max),
            revocations=Revocations(self.folder),
            revoked_tokens=RevokedTokens(self.folder, self.tokens),
            peers=_control(),
            identity=SigningKey.generate(),
            groups_folder=self.folder / "groups",
            queues={self._topics[each]: ["billing"] for each in self.store.config.queues},
            blob=lambda commitment: self.store.get_blob(commitment, now_ms()),
            older=older,
            net=_no_net,
            explain=lambda peer: None,  # noqa: ARG005  there are no peers
            status=lambda: {"name": "stand"},
            hosted=hosted,
            names=names,
            meter=self.meter,
            load=PublishLoad(lambda: self.steady_s),
            config=self.config,
            clock_ms=now_ms,
            in_order=self.validator.in_order,
            info={"name": "stand", "version": "1", "network": "test"},
        )
        sources = DashboardSources(
            store=self.store,
            counts=self.ingest.counts,
            latency=paths.gossip_ingest.latency,
            net=_no_net,
            explain=lambda peer: None,  # noqa: ARG005  there are no peers
            status=parts.status,
            healthy=lambda: (True, {"fault": ""}),
            namespaces=parts.hosted.entries,
            clock_ms=now_ms,
            info=parts.info,
        )
        self.relay = Relay(parts)
        self.dashboard = Dashboard(sources, self.relay)
        self.grpc_calls = SyncCounters()
        # The gateway's own stall_ms must override this one.
        sync = SyncServerConfig(window_ms=TTL_MS, fairness=FairnessConfig(stall_s=3_600.0))
        tls = gateway_tls_of(self.relay.config)
        current = tls and (lambda: tls)
        self.service = GatewayService(self.relay, self.dashboard, sync, self.grpc_calls, current)
        with trio.CancelScope() as self._scope:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.ingest.fitness.keep)
                places = await nursery.start(self.service.run)
                self.address, self.admin_address, self.grpc, self.grpc_admin = places
                self._ready.set()

    def stop(self) -> None:
        """End it."""
        if self._thread.is_alive():
            self._token.run_sync_soon(self._scope.cancel)
            self._thread.join(30)
        assert not self._thread.is_alive()
        self.validator.close()
        self.store.close()

    def on_loop(self, call: Callable[[], Any]) -> Any:
        """Return what a call on the gateway's loop returns."""
        return trio.from_thread.run_sync(call, trio_token=self._token)

    def sync_port_subscriptions(self, **limits: int) -> GrpcSubscriptions:
        """Return what a node gives its sync port as ``followed``."""
        subscriptions = SubscriptionContext(
            store=self.store,
            feed=self.feed,
            work=WorkerPool(8, 1_000),
            memory=self.relay.memory,
            limits=SubscriptionLimits(**limits),
            clock_ms=now_ms,
            in_order=self.validator.in_order,
            hosts=lambda _: True,
        )
        made: GrpcSubscriptions = self.on_loop(
            lambda: GrpcSubscriptions(TopicSubscriptions(subscriptions).serve)
        )
        return made

    def token(self, *scopes: str, **more: Any) -> str:
        """Return a new token that the gateway knows already."""
        text, _ = self.tokens.new("tester", scopes, now_ms(), **more)
        self.relay.parts.tokens._looked = float("-inf")
        return text

    def revoke(self, token: str) -> None:
        """Revoke a token, so that the gateway refuses it at once."""
        self.tokens.revoke(token.split("_")[1])
        self.relay.parts.tokens._looked = float("-inf")

    def client(self, *scopes: str, **more: Any) -> RelayClient:
        """Return a client with a token of these scopes."""
        token = self.token(*scopes) if scopes else ""
        return RelayClient(self.address, token=token, timeout_s=20, **more)

    def fetch(
        self,
        path: str,
        *,
        method: str = "GET",
        body: bytes | None = None,
        admin: bool = False,
        **headers: str,
    ) -> Answer:
        """Return what a plain HTTP client gets; names of headers with _ for -."""
        address = self.admin_address if admin else self.address
        request = urllib.request.Request(
            f"http://{address}{path}",
            data=body,
            method=method,
            headers={name.replace("_", "-"): text for name, text in headers.items()},
        )
        try:
            with urllib.request.urlopen(request, timeout=20) as answer:  # noqa: S310
                return Answer(answer.status, dict(answer.headers), answer.read())
        except urllib.error.HTTPError as error:
            with error:
                return Answer(error.code, dict(error.headers), error.read())

    def raw(self, data: bytes, *, seconds: float = 120.0, admin: bool = False) -> bytes:
        """Send bytes, close our side, and return all that comes until the end."""
        host, _, port = (self.admin_address if admin else self.address).rpartition(":")
        received = b""
        with socket.create_connection((host, int(port)), timeout=seconds) as stream:
            try:
                stream.sendall(data)
                stream.shutdown(socket.SHUT_WR)
                while part := stream.recv(65_536):
                    received += part
            except OSError:
                pass  # being cut off is an answer
        return received

    def store_line(
        self, count: int, *, key: SigningKey | None = None, first: int = 1
    ) -> LaneSigner:
        """Put messages of one lane through the publish door; return its signer."""
        signer = LaneSigner(key or SigningKey.generate(), PARENT, next_seq=first)
        self.publish(
            [signer.sign(b"message %d" % seq, now_ms()) for seq in range(first, first + count)]
        )
        return signer

    def publish(self, messages: Sequence[Outgoing]) -> None:
        """Publish without HTTP; each must be stored."""
        receipts = self.client_ingest.publish(
            [PublishItem(header=m.header, blob=m.blob, parent_id=m.parent) for m in messages]
        )
        assert all(receipt.stored for receipt in receipts), receipts


async def _nobody(peer: str) -> bool:
    """There are no peers to disconnect."""
    await trio.lowlevel.checkpoint()
    return not peer


def _block_calls(folder: Path) -> BlockCalls:
    async def publish(items: Any) -> list[int]:
        return [0] * len(items)

    return BlockCalls(
        RecentBlocks(),
        SigningKey.generate(),
        network="test",
        validator=True,
        proposers=(),
        followed=["/lux/test/relay/blocks/finalized"],
        publish=publish,
        clock_ms=now_ms,
        finalized=folder / "finalized.json",
    )


def _control() -> PeerControl:
    """A real list of bans; there is nobody to disconnect."""
    bans = BanList(10)

    async def ban(text: str, seconds: int, reason: str) -> bool:
        await trio.lowlevel.checkpoint()
        try:
            bans.ban(peer_id_from_text(text), now_ms() + seconds * 1000, reason)
        except AddressError:
            return False
        return True

    def lift(text: str) -> bool:
        try:
            return bans.lift(peer_id_from_text(text))
        except AddressError:
            return False

    def shown() -> list[BannedPeer]:
        return [
            BannedPeer(peer_text(peer), each.until_ms, each.reason)
            for peer, each in bans.all(now_ms()).items()
        ]

    return PeerControl(disconnect=_nobody, ban=ban, lift=lift, bans=shown)


def _no_net() -> NetStats:
    return NetStats(
        host=HostStats(
            inbound=0,
            outbound=0,
            peers=0,
            bytes_in=0,
            bytes_out=0,
            swarm=SwarmCounters(),
            mux=MuxCounters(),
        ),
        router=GossipStats(),
        driver=DriverCounters(),
        peers={},
    )


@pytest.fixture
def stand_with(tmp_path: Path) -> Iterator[Callable[..., RunningGateway]]:
    """A maker of gateways whose configuration differs from a generous one."""
    stands: list[RunningGateway] = []

    def make(meter: SharedMeter | None = None, **changes: Any) -> RunningGateway:
        stand = RunningGateway(
            tmp_path / f"stand{len(stands)}", replace(GENEROUS, **changes), meter
        )
        stands.append(stand)
        return stand

    yield make
    for stand in stands:
        stand.stop()


@pytest.fixture
def stand(stand_with: Callable[..., RunningGateway]) -> RunningGateway:
    """A gateway that bounds nothing a test meets."""
    return stand_with()


@pytest.fixture(scope="module")
def standing(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunningGateway]:
    """One gateway for the tests of a module that only ask it things."""
    stand = RunningGateway(tmp_path_factory.mktemp("standing"), GENEROUS)
    yield stand
    stand.stop()


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """A self-signed certificate for localhost and its key, as PEM files."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "localhost")])
    now = datetime.now(UTC)
    made = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - timedelta(days=1))
        .not_valid_after(now + timedelta(days=1))
        .add_extension(x509.SubjectAlternativeName([x509.DNSName("localhost")]), critical=False)
        .sign(key, hashes.SHA256())
    )
    folder = tmp_path_factory.mktemp("tls")
    (folder / "cert.pem").write_bytes(made.public_bytes(serialization.Encoding.PEM))
    (folder / "key.pem").write_bytes(
        key.private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.PKCS8,
            serialization.NoEncryption(),
        )
    )
    return str(folder / "cert.pem"), str(folder / "key.pem")
