"""`Node`: starts, runs and stops one relay, whose parts `luxrelay.node.assembly` builds.

*Threads*: libp2p, the gossip router and the gateway run on one trio loop. Store writes and
signatures run in worker threads; gRPC and the status pages have their own. These threads call the
store and `Ingest`, which are thread-safe, and never the router.
*Start*: data folder, identity, store, then the modules: RelaySync, pages, gossip, catch-up, upkeep,
gateway. Then ``runtime.json`` lists the addresses. A failed start undoes what it has started.
*Stop*: the modules end in reverse order, running batches finish, and the store closes. Signals are
handled before anything is opened, and a second one ends the process at once.
*Reload* (SIGHUP): rates, log levels and topics are applied; the log names what needs a restart.
*Repair*: `run_node` stops the node and starts another in the process; see
`luxrelay.node.lifecycle.repair`.

Source: docs/development/architecture.md; LP-6490.
"""

# Public signatures name types that are not imported at run time, and `inspect` would evaluate them.
from __future__ import annotations

import logging
import os
import random
import signal
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, replace
from functools import partial
from types import FrameType
from typing import TYPE_CHECKING, Final

import trio

from luxrelay import __version__
from luxrelay.base.limits.descriptors import raise_descriptor_limit
from luxrelay.base.os.files import PRIVATE_UMASK
from luxrelay.base.os.memory import share_heap
from luxrelay.base.os.signals import HEARD, EarlySignals
from luxrelay.bus import FeePayer, SigningKey
from luxrelay.bus.crypto import secp256k1
from luxrelay.bus.crypto.hashes import keccak256
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.errors import ConfigError, LuxRelayError, MessagingError, NodeError, StoreError
from luxrelay.keyfile import read_shared_key
from luxrelay.node.api.ports import named
from luxrelay.node.api.service import GatewayService, GatewayStats
from luxrelay.node.assembly import Parts, assemble
from luxrelay.node.changes.book import ChangeBook
from luxrelay.node.changes.file import read_changes
from luxrelay.node.changes.topics import as_written, with_changes
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.config.node import RELOADABLE
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.core.commit.tracing import open_traces
from luxrelay.node.core.groups.registry import Groups
from luxrelay.node.core.limits.capacity import Capacity
from luxrelay.node.core.rounds import KINDS, Rounds, abandoned_on_cancel
from luxrelay.node.folder import DataFolder, RuntimeInfo
from luxrelay.node.gateway import gateway_of, health_checks_of, relay_of
from luxrelay.node.health.damage import keep_checking
from luxrelay.node.lifecycle.background import Background, watch_tokens
from luxrelay.node.lifecycle.following import apply_followed
from luxrelay.node.lifecycle.modules import Module, Modules, ModulesConfig
from luxrelay.node.lifecycle.process import be_prompt, collector_switch
from luxrelay.node.lifecycle.record_counts import keep_counting
from luxrelay.node.lifecycle.reload import changes_between, with_topics_of
from luxrelay.node.lifecycle.repair import accept_request, repair_if_requested
from luxrelay.node.lifecycle.shutdown import (
    ShutdownDeadline,
    hurry,
    in_main_thread,
    received_signals,
)
from luxrelay.node.lifecycle.wider_share import require_no_eviction
from luxrelay.node.logs import log, name_topics, set_levels, start_logging
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.observe import Observer, ObserverStats, Views
from luxrelay.node.parts.provider_loading import load_provider
from luxrelay.node.parts.serving import pages_of
from luxrelay.node.parts.store import (
    declared_rates,
    require_ephemeral,
    require_same_signing,
    store_config_of,
)
from luxrelay.node.parts.subscription_config import followed_topics
from luxrelay.node.policies import CurrentPolicies
from luxrelay.node.status import Readiness, lifecycle_problems, views_of
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.store.maintenance.ttl import TtlProgress
from luxrelay.node.store.stats import capacity_warnings

if TYPE_CHECKING:
    from luxrelay.node.messaging import MessagingPool, NodeMessaging


_LISTENERS: Final = ("sync", "http", "gateway", "admin", "grpc", "grpc_admin")
"""The listeners whose addresses `RuntimeInfo` has."""
_REDUCTIONS_LOGGED: Final = 20
_REPAIR_LOOK_S: Final = 1.0
_ANNOUNCE_AGAIN_S: Final = 1.0


def run_node(
    config: NodeConfig,
    reread: Callable[[], NodeConfig] | None = None,
    *,
    early: EarlySignals | None = None,
    doubts: Sequence[str] = (),
    ready: Callable[[RuntimeInfo], None] = lambda _: None,
) -> int:
    """Run a relay until SIGTERM or SIGINT; return 0 after an orderly end.

    Args:
        config: What to run.
        reread: Reads the configuration again, for SIGHUP.
        early: What signals came before this.
        doubts: Warnings about the configuration; the node starts despite them.
        ready: Called once with the node's addresses, before ``runtime.json`` is written.

    Raises:
        LuxRelayError: it cannot start or go on; everything that was started has been stopped.

    """
    share_heap()
    os.umask(PRIVATE_UMASK)  # RocksDB makes its files as the process says
    start_logging(config.name, config.log_level, levels=config.log_levels)
    name_topics([each.content_topic for each in config.namespaces])
    for doubt in doubts:
        log(logging.WARNING, "an environment variable may be a mistake", what=doubt)
    _log_warnings(config)
    raise_descriptor_limit()
    if config.gateway.listen and (shortage := Capacity.of(config.gateway).warning):
        log(logging.WARNING, "too few file descriptors", what=shortage)
    while True:
        with collector_switch() as off:
            node = Node(
                config, reread=reread, early=early, started=be_prompt, stops=off, ready=ready
            )
            try:
                again = trio.run(node._run_until_repair)  # noqa: SLF001
            except BaseExceptionGroup as group:
                raise first_error(group) from group
        if again is None:
            return 0
        config = again


def _log_warnings(config: NodeConfig) -> None:
    for warning in config.warnings:
        log(logging.WARNING, "a setting may not have the intended effect", what=warning)


def first_error(group: BaseExceptionGroup[BaseException]) -> BaseException:
    """Return the first of our own errors in a group, else the first of all."""
    ours = group.subgroup(LuxRelayError)
    found: BaseException = group if ours is None else ours
    while isinstance(found, BaseExceptionGroup):
        found = found.exceptions[0]
    return found


class Node:
    """One relay, from its start to its end."""

    def __init__(
        self,
        config: NodeConfig,
        *,
        rng: random.Random | None = None,
        reread: Callable[[], NodeConfig] | None = None,
        early: EarlySignals | None = None,
        started: Callable[[], None] = lambda: None,
        stops: Callable[[], None] = lambda: None,
        ready: Callable[[RuntimeInfo], None] = lambda _: None,
        clock_ms: Callable[[], int] = wall_ms,
    ) -> None:
        """Keep the configuration; nothing is opened before `run`.

        Args:
            config: What to run.
            rng: Where chance comes from.
            reread: Reads the configuration again, for SIGHUP.
            early: What signals came before this.
            started: Called once when all modules run, before readiness is reported.
            stops: Called before the modules are stopped.
            ready: Called with the node's addresses, after ``started``.
            clock_ms: The wall clock by which messages are validated and expire, Unix milliseconds.

        """
        # These load their libraries on first use, which no message should wait for.
        secp256k1.backend()
        keccak256(b"")
        self._clock_ms = clock_ms
        self._started = started
        self._stops = stops
        self._tell_ready = ready
        self._config = config
        self._rng = rng or random.SystemRandom()
        self._reread = reread
        self._early = early or EarlySignals()
        self._stops_for_repair = self._repairing = False
        self._reload_when_ready = False
        self._is_announced = False
        self._reload_now: Callable[[], None] | None = None
        self._reloading = trio.Lock()
        self._readiness = Readiness()
        self._places: dict[str, str] = {}
        self._gossip: tuple[str, ...] = ()
        self._gateway: GatewayService | None = None
        self._groups: Groups | None = None
        """The consumer groups of the gateway that has started last."""
        self._observer: Observer | None = None
        self._faults = Faults(logger=logging.getLogger("luxrelay.node"))
        runs = {
            "catch-up": config.sync_peers,
            "reconcile": config.sync_limits.reconcile_interval_ms,
            "finality": config.finality_file,
        }
        self._rounds = Rounds(
            self._faults,
            stall_s=config.sync_limits.stall_ms / 1000,
            kinds=[kind for kind in KINDS if runs.get(kind, True)],
        )
        self._hanging: Callable[[], list[str]] = list
        self._grace = ShutdownDeadline(
            config.stop_grace_ms / 1000, lambda: [*self._hanging(), *self._rounds.hanging()]
        )
        self._changes: ChangeBook | None = None
        self._tokens = TokenFile(
            config.tokens_dir,
            config.gateway.tokens_max,
            signed=lambda: {} if self._changes is None else self._changes.state.tokens,
        )
        """The gateway's tokens, which are checked at the start."""
        self._lend: Callable[[], MessagingPool] | None = None
        self._lent: MessagingPool | None = None

    def messaging(
        self, key: SigningKey | None = None, *, fee: PrepaidPayer | FeePayer | None = None
    ) -> NodeMessaging:
        """Return the layer below channels in this process; `create_reliable_channel` asks for it.

        What is sent travels in the lanes of a key, the node's own unless another is given. The
        ``fee`` of a key's first call pays for its messages. The layer ends with the node. Call it
        on the node's loop.

        Raises:
            MessagingError: the node does not run.

        """
        if self._lend is None:
            raise MessagingError(
                "the node does not run", where=self._config.name, hint="start it, wait for ready"
            )
        if self._lent is None:
            self._lent = self._lend()
        return self._lent.of(key, fee)

    async def run(
        self, *, task_status: ReadyReport[RuntimeInfo] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until a signal or cancellation; ``task_status`` gets where the node listens."""
        async with trio.open_nursery() as nursery:
            await nursery.start(self._heed_signals, nursery)
            await self._live(nursery, task_status)
            nursery.cancel_scope.cancel()
        log(logging.INFO, "stopped")

    async def _run_until_repair(self) -> NodeConfig | None:
        """Run; return the configuration to start again with if a repair was requested."""
        self._stops_for_repair = True
        await self.run()
        if not self._repairing:
            return None  # not spared: threads that hang would keep the process at its very end too
        self._grace.spare()
        return self._config

    async def _watch_for_repair(self, outer: trio.Nursery) -> None:
        requested = partial(accept_request, self._config.data_dir)
        while not await abandoned_on_cancel(requested):  # noqa: ASYNC110  another process writes it
            await trio.sleep(_REPAIR_LOOK_S)
        if not self._grace.begun:
            log(logging.INFO, "stopping to repair the store")
            self._repairing = True
            self._grace.begin()
            outer.cancel_scope.cancel()

    async def _live(self, outer: trio.Nursery, task_status: ReadyReport[RuntimeInfo]) -> None:
        """Open everything, serve, and close it; cancelled when a signal says so."""
        self._config = with_changes(self._config, read_changes(self._config.data_dir).in_force())
        policies = CurrentPolicies(self._config)
        require_ephemeral(self._config, policies, self._clock_ms())
        require_no_eviction(self._config)
        folder = DataFolder(self._config.data_dir, self._config.keys_dir)
        if folder.restricted:
            words = "other users could open the data folder; its permissions were restricted"
            log(logging.WARNING, words, files=len(folder.restricted), first=folder.restricted[:10])
        identity = folder.identity()
        key_file = self._config.channel.encryption_key_file
        channel_key = None if key_file is None else read_shared_key(key_file)
        if self._config.gateway.listen:
            self._tokens.check()
        provider = await abandoned_on_cancel(lambda: load_provider(self._config.provider))
        await trio.to_thread.run_sync(repair_if_requested, self._config)
        with ExitStack() as stack:
            store_config = store_config_of(self._config)
            store_is_new = folder.prepare_store(in_cluster=self._config.in_cluster)
            store = await _opened(folder, store_config, self._clock_ms())
            stack.callback(store.close)
            require_same_signing(self._config, store, self._clock_ms())
            for line in store.loss.lines() if store.loss is not None else ():
                log(logging.ERROR, "the store has lost messages", what=line)
            for line in store_config.network_differences():
                log(logging.INFO, "retention differs from the network's", what=line)
            rates = declared_rates(self._config, policies, self._clock_ms())
            for line in capacity_warnings(store_config, rates):
                log(
                    logging.WARNING,
                    "the store is too small for the rates that policies allow",
                    what=line,
                )
            traces = open_traces(self._config.traces, self._config.name, __version__)
            stack.callback(traces.close)
            parts = assemble(
                self._config,
                identity,
                store,
                policies,
                rng=self._rng,
                stopping=self._readiness.stopping,
                traces=traces,
                rounds=self._rounds,
                store_is_new=store_is_new,
                provider=provider,
                clock_ms=self._clock_ms,
            )
            stack.callback(parts.ingest.validator.close)
            apply_followed(self._config, parts, folder)
            self._changes = parts.changes.book
            stack.callback(folder.withdraw)

            def lend() -> MessagingPool:
                from luxrelay.node.messaging import (  # noqa: PLC0415  few nodes have channels
                    MessagingPool,
                )

                return MessagingPool(self._config, parts, identity, channel_key)

            self._lend = lend
            stack.callback(self._lend_no_more)
            await self._serve(outer, folder, parts, task_status)

    def _lend_no_more(self) -> None:
        self._lend = None
        if self._lent is not None:
            self._lent.close()

    async def _serve(
        self,
        outer: trio.Nursery,
        folder: DataFolder,
        parts: Parts,
        task_status: ReadyReport[RuntimeInfo],
    ) -> None:
        modules = self._modules(folder, parts)
        parts.health.add(partial(lifecycle_problems, self._readiness, modules))
        await parts.eraser.start()
        await trio.to_thread.run_sync(parts.changes.settle)
        parts.fitness.look()  # before any port opens
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._faults.keep, "fitness", parts.fitness.keep)
            nursery.start_soon(self._faults.keep, "disk", parts.disk.keep)
            nursery.start_soon(self._faults.keep, "memory", parts.memory.keep)
            nursery.start_soon(self._faults.keep, "changes", parts.changes.keep)
            nursery.start_soon(self._faults.keep, "erasure", parts.eraser.keep_sweeping)
            nursery.start_soon(self._faults.keep, "erased files", parts.eraser.keep_purging)
            if self._config.gateway.listen:
                nursery.start_soon(watch_tokens, self._tokens)
            await nursery.start(self._run_modules, modules)
            nursery.start_soon(self._faults.keep, "network", parts.network.keep)
            logs = partial(parts.health.keep, lambda: parts.fitness.current.problems)
            nursery.start_soon(self._faults.keep, "health", logs)
            nursery.start_soon(self._faults.keep, "displaced", parts.displacements.keep)
            nursery.start_soon(self._faults.keep, "certificates", parts.certificates.keep)
            check = partial(keep_checking, parts.store, self._config.check_interval_ms / 1000)
            nursery.start_soon(self._faults.keep, "check", check)
            nursery.start_soon(self._faults.keep, "records", partial(keep_counting, parts.store))
            if self._stops_for_repair:
                watch = partial(self._watch_for_repair, outer)
                nursery.start_soon(self._faults.keep, "repair", watch)
            self._started()
            self._readiness.ready()
            parts.fitness.look()
            runtime = self._announce(folder, parts)
            nursery.start_soon(self._announce_once_there_is_room, folder, parts)
            log(logging.INFO, "ready", version=__version__, **asdict(runtime))
            self._reload_from_now(outer, parts)
            task_status.started(runtime)

    @staticmethod
    async def _run_modules(modules: Modules, *, task_status: ReadyReport[None]) -> None:
        await modules.run(task_status=task_status)

    def _modules(self, folder: DataFolder, parts: Parts) -> Modules:
        """Return the modules; what one of them is made of is known to it alone."""
        restart = self._config.restart_modules
        background = Background(
            self._config,
            parts,
            self._rounds,
            rng=self._rng,
            stopping=self._readiness.stopping,
            groups=lambda: self._groups,
        )

        async def gossip(ready: ReadyReport[None]) -> None:
            parts.streams.listen()
            parts.revocations.listen()
            parts.erasure_streams.listen()
            parts.seal_streams.listen()
            parts.table_streams.listen()
            async with trio.open_nursery() as nursery:
                with named("gossip", "listen"):
                    self._gossip = tuple(await nursery.start(parts.host.run))
                await nursery.start(parts.driver.run)
                nursery.start_soon(self._faults.keep, "revocations", parts.revocations.run)
                nursery.start_soon(self._faults.keep, "erasure orders", parts.erasure_streams.run)
                if parts.consortium is not None:
                    nursery.start_soon(self._faults.keep, "roster", parts.consortium.versions.run)
                await nursery.start(parts.replicas.links.run)
                exchange = partial(parts.peer_fitness.run, partial(self._offered, parts))
                nursery.start_soon(self._faults.keep, "peer fitness", exchange)
                if parts.blobs.exchange is not None:
                    await nursery.start(parts.blobs.exchange.run)
                names = [entry.namespace_id for entry in parts.hosted.entries()]
                for topic in followed_topics(self._config, names):
                    parts.driver.subscribe(topic)
                # The ports for readers open after this, so they serve nothing that was erased.
                # An archive or a partner may have that even if the store is empty.
                has_data = parts.store.lanes or parts.store.tables
                if has_data or self._config.gateway.archive or parts.membership.closed:
                    await parts.revocations.wait_if_restored()
                    await parts.erasure_streams.wait_for_peers()
                ready.started(None)

        async def gateway(ready: ReadyReport[None]) -> None:
            relay = relay_of(self._config, parts, views, self._tokens)
            served = self._gateway = gateway_of(self._config, parts, views, relay)
            with parts.health.added(*health_checks_of(relay)):
                async with trio.open_nursery() as nursery:
                    places = (await nursery.start(served.run))._asdict()
                    self._groups = relay.groups
                    self._places |= {"gateway": places.pop("public"), **places}
                    if self._readiness.serving:  # a restart may have taken other ports
                        self._announce(folder, parts)
                    ready.started(None)

        needs = ("gossip",)
        wanted = [
            Module(name="pages", run=lambda ready: self._pages(views, ready), restart=restart),
            Module(name="gossip", run=gossip),
            Module(name="sync", run=partial(self._sync, parts), needs=needs, restart=restart),
            Module(name="catch-up", run=background.catch_up, needs=needs, restart=restart),
            Module(name="upkeep", run=background.upkeep, restart=restart),
        ]
        if self._config.gateway.listen:
            wanted.append(Module(name="gateway", run=gateway, needs=needs, restart=restart))
        modules = Modules(
            wanted,
            ModulesConfig(stop_s=0.6 * self._config.stop_grace_ms / 1000),
            stopping=partial(self._stopping, parts),
        )
        self._hanging = modules.hanging
        views = views_of(
            self._config,
            parts,
            modules,
            self._readiness,
            gateway=self._gateway_stats,
            pages=self._pages_stats,
            rounds=self._rounds,
            tokens=lambda: self._tokens.fault,
            channels=lambda: {} if self._lent is None else self._lent.totals(),
        )
        parts.server.report_readiness(
            lambda: parts.fitness.look().ready,
            parts.host.peer_id,
            parts.peer_fitness.reaches,
            refilled=parts.fitness.is_refilled,
        )
        return modules

    def _offered(self, parts: Parts) -> list[Service]:
        return parts.fitness.current.offered() if self._config.gateway.listen else []

    def _stopping(self, parts: Parts) -> None:
        self._stops()
        self._readiness.stopping.set()
        parts.fitness.look()
        parts.barrier.release()

    def _pages_stats(self) -> ObserverStats:
        return ObserverStats() if self._observer is None else self._observer.stats()

    def _gateway_stats(self) -> GatewayStats:
        return GatewayStats.none() if self._gateway is None else self._gateway.stats()

    def _announce(self, folder: DataFolder, parts: Parts) -> RuntimeInfo:
        runtime = RuntimeInfo(
            pid=os.getpid(),
            peer_id=parts.host.peer_text,
            gossip=self._gossip,
            **{name: self._places.get(name, "") for name in _LISTENERS},
        )
        ready, self._tell_ready = self._tell_ready, lambda _: None
        ready(runtime)
        self._is_announced = folder.announce(runtime)
        return runtime

    async def _announce_once_there_is_room(self, folder: DataFolder, parts: Parts) -> None:
        while True:  # a gateway that restarts announces its ports too
            await trio.sleep(_ANNOUNCE_AGAIN_S)
            if not self._is_announced:
                with suppress(NodeError):  # the check of the disk reports it
                    self._announce(folder, parts)

    async def _sync(self, parts: Parts, ready: ReadyReport[None]) -> None:
        with named("sync", "listen"):
            port = parts.server.start()
        try:
            host = self._config.sync_listen.rpartition(":")[0]
            self._places["sync"] = f"{host}:{port}"
            ready.started(None)
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):  # its threads may still ask the loop
                await trio.to_thread.run_sync(parts.server.stop, 1.0)

    async def _pages(self, views: Views, ready: ReadyReport[None]) -> None:
        with named("http", "listen"):
            observer = self._observer = Observer(pages_of(self._config), views)
        try:
            self._places["http"] = observer.address
            ready.started(None)
            await trio.sleep_forever()
        finally:
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(observer.stop)

    def _reload_from_now(self, nursery: trio.Nursery, parts: Parts) -> None:
        """Let SIGHUP read the file again, also one that came before this."""

        def reload() -> None:  # beside what runs: its files may hang, or be broken
            self._faults.start(nursery, "reload", self._reload_alone, parts)

        self._reload_now = reload
        if self._reload_when_ready or self._early.reload:
            self._reload_when_ready = self._early.reload = False
            reload()

    async def _heed_signals(
        self, nursery: trio.Nursery, *, task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        before = {number: signal.getsignal(number) for number in HEARD}
        stopping = False
        try:
            async with received_signals(self._otherwise) as signals:
                task_status.started(None)
                async for number in signals:
                    if number != signal.SIGHUP:
                        log(logging.INFO, "stopping", signal=signal.Signals(number).name)
                        self._grace.begin()
                        stopping = True
                        break
                    if self._reload_now is not None:
                        self._reload_now()
                    else:
                        log(logging.INFO, "the file is read again once the node is ready")
                        self._reload_when_ready = True
                nursery.cancel_scope.cancel()
        finally:
            if not stopping and in_main_thread():
                for number, handler in before.items():
                    signal.signal(number, handler)

    def _otherwise(self, number: int, frame: FrameType | None) -> None:
        """Answer a signal before and after those that `_heed_signals` receives."""
        if self._grace.begun:
            hurry(number)
        else:
            self._early.note(number, frame)

    async def _reload_alone(self, parts: Parts) -> None:
        async with self._reloading:
            await abandoned_on_cancel(partial(self._reload, parts))

    def _reload(self, parts: Parts) -> None:
        """Take over what can change; a file that does not fit changes nothing."""
        if self._reread is None:
            log(logging.WARNING, "nothing to read again: the configuration was not a file")
            return
        try:
            old, new = as_written(self._config), as_written(self._reread())
            changes, file = changes_between(old, new), with_topics_of(old, new)
            require_ephemeral(file, CurrentPolicies(file), self._clock_ms())
            reductions = parts.changes.take_file(file)
        except (ConfigError, StoreError) as error:
            log(logging.ERROR, "the changed file is invalid; nothing changes", error=str(error))
            return
        set_levels(new.log_level, new.log_levels)
        if "limits" in changes.taken:
            parts.guards.rates.reconfigure(new.limits)
        taken = {name: getattr(new, name) for name in changes.taken if name in RELOADABLE}
        self._config = replace(file, **taken)
        for each in reductions[:_REDUCTIONS_LOGGED]:
            topic = parts.names.name_of(each.topic) or each.topic.hex()
            log(logging.WARNING, "the file keeps less of a topic", topic=topic, how=each.how)
        log(logging.INFO, "reloaded", changed=changes.taken)
        _log_warnings(new)
        if changes.refused:
            log(logging.WARNING, "these need a restart", keys=changes.refused)


async def _opened(folder: DataFolder, config: RelayStoreConfig, now_ms: int) -> RelayStore:
    """Return the store; in a thread, because it may take long and signals are heeded meanwhile."""
    return await trio.to_thread.run_sync(
        lambda: RelayStore.open(
            folder.store, config, now_ms=now_ms, now=time.monotonic(), apply_ttl=_log_ttl
        )
    )


def _log_ttl(progress: TtlProgress) -> None:
    counts = {"messages": progress.messages, "changed": progress.changed}
    if not progress.finished:
        log(logging.INFO, "applying store.ttl_ms to stored messages", **counts)
    elif progress.messages:
        log(logging.INFO, "store.ttl_ms is applied to stored messages", **counts)
    if progress.finished and progress.kept:
        words = "messages that were restored, imported or stored without a recorded TTL"
        log(logging.WARNING, f"{words} outlive store.ttl_ms", messages=progress.kept)
