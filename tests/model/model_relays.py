"""Real nodes on loopback, with virtual clocks and links.

Each relay is a `Node` with its own event loop and thread, over RocksDB. Applications and peers call
its gRPC port and its gateway with the real clients. So that a history can be repeated, the model
decides when things happen: it runs the background rounds, carries gossip envelopes in place of the
router, and wakes subscribers after each step.
"""

import os
import random
import shutil
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import grpc
import pytest
import trio

from luxrelay.base.proto.relay_node_pb2_grpc import RelayNodeStub
from luxrelay.bus import topic_namespace
from luxrelay.client import Checks, RelayClient
from luxrelay.errors import StoreError, SyncUnreachableError
from luxrelay.node.assembly import Parts
from luxrelay.node.config.loading import parse_config
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.feed import CommitFeed
from luxrelay.node.folder import DataFolder, RuntimeInfo
from luxrelay.node.node import Node, first_error
from luxrelay.node.store.rocks import Database
from luxrelay.node.sync.catchup_driver import run_catchup
from luxrelay.sync import RelaySyncClient, SyncClientConfig
from luxrelay.sync.params import CatchUpConfig
from luxrelay.sync.rpc.connection import RelayConnection
from luxrelay.sync.rpc.subscription_frames import from_wanted, to_events

TOPIC = "/model/1/room"
PARENT = topic_namespace(TOPIC)
BEGIN_MS = 1_800_000_000_000
TTL_MS = 3_600_000
START_WAIT_MS = 10_000
LATE_MAX = 2
"""In place of 256, so that a short history reaches the bound."""
WAIT_S = 120.0
"""Real seconds after which a node is taken to hang."""
CLOCK_READERS = (
    "node.core.clock",
    "node.core.subscriptions.reading",
    "node.parts.message_limits",
    "node.node",
    "node.net.bans",
    "cli.node.store",
    "cli.node.store_import",
)
CONFIG = """
[node]
data_dir = "data"
network = "model"
[limits]
peer_messages_per_s = 0
node_messages_per_s = 0
namespace_messages_per_s = 0
sender_messages_per_s = 0
[store]
ttl_ms = {ttl_ms}
{store_keys}
[gossip]
listen = ["/ip4/127.0.0.1/tcp/0"]
[http]
listen = "127.0.0.1:0"
[sync]
listen = "127.0.0.1:0"
peers = {peers}
allow_publish = true
start_wait_ms = {start_wait_ms}
stranger_ms_per_s = 0
known_ms_per_s = 0
[gateway]
listen = "127.0.0.1:0"
admin_listen = "127.0.0.1:0"
anonymous = "loopback"
requests_per_s = 1000000
[[namespace]]
content_topic = "{topic}"
"""


class Network:
    """The clocks, and who reaches whom."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        self.passed_ms = 0
        self.offsets_ms: dict[str, int] = {}
        """By how much each wall clock is wrong."""
        self.addresses: dict[str, str] = {}
        """The sync port of each running relay, by the name that its peers have in their files."""
        self.cut: set[str] = set()
        """One side of a partition; applications reach both."""
        self.running = ""
        """Name of the relay that calls its peers or runs a command; empty for an application."""
        self.spread: list[tuple[str, bytes]] = []
        self.synced: dict[Path, int] = {}
        """Bytes of each log file that a power cut leaves."""
        self.failures: list[Exception] = []
        """What was raised in the threads of a node, where a client would only see a status."""
        self._install(patch)

    def now_ms(self, name: str = "") -> int:
        """Return a relay's wall clock; the true time for none."""
        return BEGIN_MS + self.passed_ms + self.offsets_ms.get(name, 0)

    def monotonic(self) -> float:
        """Return the seconds that have passed."""
        return self.passed_ms / 1000

    def reaches(self, source: str, target: str) -> bool:
        """Return whether a call from one relay to another arrives."""
        return (source in self.cut) == (target in self.cut) and target in self.addresses

    @contextmanager
    def at(self, name: str) -> Iterator[None]:
        """Run code as a relay: with its clock and its links."""
        before, self.running = self.running, name
        try:
            yield
        finally:
            self.running = before

    def _install(self, patch: pytest.MonkeyPatch) -> None:
        clocks = SimpleNamespace(
            time_ns=lambda: self.now_ms(self.running) * 10**6,
            monotonic=self.monotonic,
            monotonic_ns=lambda: self.passed_ms * 10**6,
        )
        sync, connect = Database.sync, RelayConnection._connect

        def synced(database: Database) -> None:
            sync(database)
            self.synced |= {log: log.stat().st_size for log in database.path.glob("*.log")}

        def spread(items: Sequence[tuple[str, bytes]]) -> list[int]:
            self.spread += items
            return [0] * len(items)

        def linked(client: RelayConnection) -> grpc.Channel:
            if self.running and not self.reaches(self.running, client.address):
                raise SyncUnreachableError("no route", where=client.address)
            return connect(client)

        def dial(client: RelayConnection) -> grpc.Channel:
            address = self.addresses[client.address] if self.running else client.address
            return grpc.insecure_channel(address, options=client._options())

        for name, value in {
            **{f"{module}.time": clocks for module in CLOCK_READERS},
            "node.node.Background": _NoRounds,
            "node.assembly.LoopSpread": lambda _driver, _listed: spread,
            "node.assembly.CommitFeed": _PausedFeed,
            "node.lifecycle.first_catch_up.StartupBarrier": partial(
                StartupBarrier, clock=self.monotonic
            ),
            "node.mesh.catch_up.driver.run_catchup": _catch_up_without_retry,
            "node.api.grpc.subscriptions.BEAT_S": 10 * WAIT_S,  # the model sends the beats
            "node.core.subscriptions.late.LATE_MAX": LATE_MAX,
            "node.sync.workers.Workers.submit": lambda _, work: work() or True,
            "node.sync.error_counter.ErrorCounter.note": lambda _, __, error: self.failures.append(
                error
            ),
            "sync.rpc.connection.RelayConnection._connect": linked,
            "sync.rpc.connection.RelayConnection._dial": dial,
            "node.store.rocks.Database.sync": synced,
        }.items():
            patch.setattr(f"luxrelay.{name}", value)


def _catch_up_without_retry(
    peers: Any, sink: Any, config: CatchUpConfig | None, **more: Any
) -> Any:
    return run_catchup(peers, sink, replace(config or CatchUpConfig(), failures_max=1), **more)


class _NoRounds:
    """In place of a node's periodic tasks; gives the node's parts to the thread's `Relay`."""

    def __init__(self, _config: Any, parts: Parts, *_: Any, **__: Any) -> None:
        _RELAY.get().parts = parts

    async def catch_up(self, ready: Any) -> None:
        ready.started(None)
        await trio.sleep_forever()

    upkeep = catch_up


_RELAY = trio.lowlevel.RunVar("relay")


class _PausedFeed(CommitFeed):
    """Notifies subscribers only in `flush`, so that none reads while a step changes the store."""

    def __init__(self, _soon: Any, **more: Any) -> None:
        super().__init__(lambda _: None, **more)

    async def flush(self) -> None:
        """Notify, wait until all subscribers sleep again, and end their events with a beat."""
        self._notify()
        with trio.fail_after(WAIT_S):
            while True:
                feeds: Any = list(self._listeners.get(PARENT, ()))
                for feed in feeds:
                    await feed.settle()
                subscribers = [x for feed in feeds for xs in feed.members.values() for x in xs]
                if all(each._wake.statistics().tasks_waiting for each in subscribers):
                    break
                await trio.sleep(0.001)
        for each in subscribers:
            each._sink.queue.put([])


class GrpcClient(RelaySyncClient):
    """The client of gRPC; it waits for no busy relay, and a subscription yields None at a beat."""

    def __init__(self, address: str) -> None:
        super().__init__(address, config=SyncClientConfig(busy_wait_s=0, call_s=WAIT_S))

    def _follow(self, wanted: Any) -> Any:
        request = from_wanted(wanted)
        for frame in self._stream(
            lambda channel: RelayNodeStub(channel).Subscribe(request, timeout=10 * WAIT_S), None
        ):
            yield from to_events(frame) or [None]


class Relay:
    """One relay over its restarts.

    Args:
        network: Its clock and its links.
        folder: Where it keeps its files.
        name: What its peers have in ``sync.peers``; `Network` dials its port in place of that.
        peers: The names of the others.
        store_keys: Lines of the table ``[store]``.

    """

    parts: Parts
    runtime: RuntimeInfo

    def __init__(
        self, network: Network, folder: Path, name: str, peers: list[str], store_keys: str
    ) -> None:
        self.network, self.name, self.data = network, name, folder / "data"
        self.store = self.data / "store"
        text = CONFIG.format(
            ttl_ms=TTL_MS,
            store_keys=store_keys,
            peers=peers,
            start_wait_ms=START_WAIT_MS,
            topic=TOPIC,
        )
        folder.mkdir(parents=True)
        self._config = parse_config(text, source=name, base=folder, environ={})
        self.token = ""

    @property
    def up(self) -> bool:
        """Whether it runs."""
        return self.name in self.network.addresses

    @property
    def now_ms(self) -> int:
        """Its wall clock."""
        return self.network.now_ms(self.name)

    def start(self) -> None:
        """Run a node on the data folder, and connect the clients."""
        network = self.network
        if not self.token:
            DataFolder(self.data).identity()
            self.token = TokenFile(self.data, 1).new("model", ["read", "publish"], BEGIN_MS)[0]
        for log in [each for each in network.synced if each.is_relative_to(self.data)]:
            del network.synced[log]
        ready: Future[RuntimeInfo] = Future()
        self._ended: Future[None] = Future()
        threading.Thread(target=self._run, args=(ready,), name=self.name, daemon=True).start()
        self.runtime = ready.result(WAIT_S)
        self.parts.barrier.release()  # whoever would be held is told to ask again
        self.parts.catch_up.reconciler._rng = random.Random(0)
        self.grpc = GrpcClient(self.runtime.sync)
        self.http = RelayClient(
            self.runtime.gateway,
            token=self.token,
            checks=Checks(signatures=False),
            timeout_s=WAIT_S,
        )
        network.addresses[self.name] = self.runtime.sync

    def _run(self, ready: Future[RuntimeInfo]) -> None:
        async def run() -> None:
            _RELAY.set(self)
            node = Node(self._config, rng=random.Random(0), clock_ms=lambda: self.now_ms)
            async with trio.open_nursery() as nursery:
                self._loop, self._scope = trio.lowlevel.current_trio_token(), nursery.cancel_scope
                ready.set_result(await nursery.start(node.run))

        try:
            trio.run(run)
        except BaseExceptionGroup as group:
            (self._ended if ready.done() else ready).set_exception(first_error(group))
        else:
            self._ended.set_result(None)

    def wake_subscribers(self) -> None:
        """Have each subscription send all that is due, and then a beat."""
        trio.from_thread.run(self.parts.feed.flush, trio_token=self._loop)

    def stop(self) -> None:
        """End in order."""
        del self.network.addresses[self.name]
        self.grpc.close()
        self.http.close()
        self.parts.catch_up.close()
        self._loop.run_sync_soon(self._scope.cancel)
        self._ended.result(WAIT_S)

    def crash(self) -> None:
        """Leave what a power cut leaves: the write-ahead log ends where it was last synced."""
        store, left = self.parts.store, self.data.with_name("left")
        store._high_water_writer.close()
        store._database._root.cancel_all_background(True)
        shutil.copytree(self.data, left)
        for log in store._database.path.glob("*.log"):
            os.truncate(left / log.relative_to(self.data), self.network.synced.get(log, 0))
        with suppress(StoreError):  # it cannot flush any more
            self.stop()
        shutil.rmtree(self.data)
        left.rename(self.data)
