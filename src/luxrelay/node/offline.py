"""The store and ingest path of a stopped node, for commands that catch up or compare.

What comes passes the same rules as in a running node: policies, signatures, fees, finality.

Source: LP-6421 §2.3; docs/reference/verdicts.md.
"""

import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass

from luxrelay.bus import NamespaceId
from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, OrderFile
from luxrelay.node.cluster.policies import exchange_over_grpc
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.folder import STORE_FOLDER, DataFolder
from luxrelay.node.mesh.blobs.fetching import MissingBlobs
from luxrelay.node.mesh.catch_up.sink import StoreSink
from luxrelay.node.parts.certificates import client_tls_of
from luxrelay.node.parts.ingest import validator_of
from luxrelay.node.parts.message_limits import make_guards
from luxrelay.node.parts.provider_loading import load_provider
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.policies import CurrentPolicies, hosted_of
from luxrelay.node.store import RelayStore
from luxrelay.node.sync.catchup_driver import run_catchup
from luxrelay.node.sync.comparing import StoreComparison, compare_with
from luxrelay.node.sync.reconcile_driver import ReconcilePlan, ReconcileReport, reconcile_with
from luxrelay.sync import RelaySyncClient, SyncClientConfig
from luxrelay.sync.postponed import PostponedMessages
from luxrelay.sync.report import CatchUpProgress, CatchUpReport


@dataclass(frozen=True, slots=True, kw_only=True)
class OfflineNode:
    """A store that is caught up by hand."""

    store: RelayStore
    sink: StoreSink
    clients: Sequence[RelaySyncClient]
    """The relays to ask, best first."""
    blobs: MissingBlobs
    plan: ReconcilePlan

    def catch_up(
        self, parent: NamespaceId | None, on_progress: Callable[[CatchUpProgress], None]
    ) -> CatchUpReport:
        """Bring one namespace and its lanes level with the relays.

        Raises:
            StoreError: the store cannot be written.

        """
        return run_catchup(self.clients, self.sink, parent=parent, on_progress=on_progress)

    def reconcile(self, client: RelaySyncClient, parent: NamespaceId | None) -> ReconcileReport:
        """Fetch what heads do not show, forks of a slot above all.

        Raises:
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used.

        """
        return reconcile_with(
            client, self.store, self.sink, parent=parent, now_ms=wall_ms(), plan=self.plan
        )

    def fetch_blobs(self) -> int:
        """Ask for the blobs that came without; return how many arrived."""
        return self.blobs.settle(threading.Event())


@contextmanager
def clients_of(
    config: NodeConfig, relays: Sequence[str], timeout_s: float | None = None
) -> Iterator[list[RelaySyncClient]]:
    """Yield clients of some relays, with the TLS files of a node's configuration.

    Args:
        config: The node's configuration.
        relays: Addresses.
        timeout_s: Seconds that a relay has for each call; None for the defaults.

    Raises:
        SyncArgumentError: an address is none, or a file is not what it should be.

    """
    tls = client_tls_of(config.sync_limits)
    with ExitStack() as stack:
        patience = SyncClientConfig.waiting(timeout_s)
        clients = [RelaySyncClient(relay, config=patience, tls=tls) for relay in relays]
        yield [stack.enter_context(client) for client in clients]


def plan_of(config: NodeConfig) -> ReconcilePlan:
    """Return the window that a node's contents are compared in."""
    return ReconcilePlan(ttl_ms=config.longest_ttl_ms)


@contextmanager
def offline_node(config: NodeConfig, clients: Sequence[RelaySyncClient]) -> Iterator[OfflineNode]:
    """Yield the store of a node that does not run, with its `Ingest`.

    Raises:
        StoreError: ``store.locked`` when the node runs, or the store cannot be opened.
        NodeError: the data folder is not a node's.
        ConfigError: a file that the configuration names cannot be read.

    """
    policies = CurrentPolicies(config)
    folder = DataFolder(config.data_dir, config.keys_dir)
    folder.identity()  # its file marks a data folder as one
    folder.prepare_store(in_cluster=config.in_cluster)
    with ExitStack() as stack:
        store = RelayStore.open(folder.store, store_config_of(config), now_ms=wall_ms())
        stack.callback(store.close)
        store.eraser.enforce(OrderFile(folder.path / ORDERS_FILE).orders())
        policies.attach(hosted_of(config))
        exchange_over_grpc(policies.store, clients)
        guards = make_guards(config, store, load_provider(config.provider), meters=None)
        validator = validator_of(config, store, policies, guards, wall_ms, refilling=lambda: False)
        stack.callback(validator.close)
        limits = config.store_limits
        wanted = WantedBlobs(
            ttl_ms=min(config.longest_ttl_ms, limits.blob_ttl_ms or config.longest_ttl_ms),
            largest=limits.largest_blob,
        )
        ingest = Ingest(
            store,
            validator,
            wanted=wanted,
            fees=guards.charged_fees,
            fitness=FitnessMonitor(),
            is_unlisted=lambda _address: False,  # the operator has named them for this command
            traces=None,
            clock_ms=wall_ms,
        )
        blobs = MissingBlobs(
            clients,
            store,
            ingest.history,
            wanted,
            clock_ms=wall_ms,
            order=lambda peers: peers,
            blamed=lambda blame: None,  # noqa: ARG005  the blob is asked of the next relay
        )
        stack.callback(blobs.close)
        yield OfflineNode(
            store=store,
            sink=StoreSink(store, ingest, PostponedMessages(config.sync_limits.postponed_max)),
            clients=clients,
            blobs=blobs,
            plan=plan_of(config),
        )


def compare(
    config: NodeConfig, client: RelaySyncClient, parents: Sequence[NamespaceId | None]
) -> list[StoreComparison]:
    """Return what differs between a node's store and one relay; the node may run meanwhile.

    Raises:
        StoreError: there is no store, or it cannot be read.
        SyncUnreachableError: no answer in time.
        SyncRemoteError: an answer that cannot be used.

    """
    path = config.data_dir / STORE_FOLDER
    plan, now_ms = plan_of(config), wall_ms()
    with RelayStore.open_read_only(path, store_config_of(config), now_ms=now_ms) as store:
        return [
            compare_with(client, store, parent=parent, now_ms=now_ms, plan=plan)
            for parent in parents
        ]
