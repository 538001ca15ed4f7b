"""Relays for the model: real stores, groups and streams between peers, in virtual time.

Only what brings messages is simulated, and the election: the model says who coordinates.
"""

import shutil
from contextlib import ExitStack, contextmanager
from dataclasses import MISSING, fields
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch

import trio
import trio.testing
from outcome import capture

from luxrelay.base.os.files import DISK
from luxrelay.bus import MsgHeader
from luxrelay.errors import NetError
from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.feed import CommitFeed, CommitNotice
from luxrelay.node.core.groups import registry
from luxrelay.node.core.groups.storage import database
from luxrelay.node.core.limits import threads
from luxrelay.node.core.parts import GroupPeers, RelayParts
from luxrelay.node.net.guarded import Faults
from luxrelay.node.store import IncomingMessage

EPOCH_MS = 1_800_000_000_000
THREAD_S = 0.002
UNUSED = {x.name: None for x in fields(RelayParts) if x.default is x.default_factory is MISSING}


def now_ms():
    return EPOCH_MS + int(1000 * trio.current_time())


@contextmanager
def without_threads(rng):
    """Run blocking calls on the loop, and let time pass before their results come."""

    def start(call, done):
        async def later():
            await trio.sleep(rng.random() * THREAD_S)
            outcome = capture(call)
            await trio.sleep(rng.random() * THREAD_S)
            done(outcome)

        trio.lowlevel.spawn_system_task(later)

    def fail(_faults, _kind, error):
        raise error

    async def run_sync(call, *arguments, **_):
        return await threads.in_thread(partial(call, *arguments))

    with ExitStack() as stack:
        stack.enter_context(patch.object(threads, "start_in_thread", start))
        stack.enter_context(patch.object(trio.to_thread, "run_sync", run_sync))
        stack.enter_context(patch.object(type(DISK), "sync", lambda *_: None))
        pragmas = *database._PRAGMAS, "synchronous = OFF"
        stack.enter_context(patch.object(database, "_PRAGMAS", pragmas))
        stack.enter_context(patch.object(Faults, "note", fail))
        stack.enter_context(patch.object(registry, "Coordination", lambda *_: None))
        yield


class Stream:
    def __init__(self, stream, peer, protocol, rng):
        self._stream = stream
        self._rng = rng
        self.peer = peer
        self.protocol = protocol
        self.receive_some = stream.receive_some

    async def send_all(self, data):
        await trio.sleep(0.02 * self._rng.random())
        await self._stream.send_all(data)

    def cut(self):
        self._stream.send_stream.close()
        self._stream.receive_stream.close()

    async def reset(self):
        self.cut()


class Host:
    """What the groups use of a relay's connections."""

    def __init__(self, relay):
        self._relay = relay
        self.peer_id = relay.peer_id
        self.handlers = {}
        self.streams = []
        self.nursery = None

    def handle(self, protocol, handler):
        self.handlers[protocol] = handler

    def unhandle(self, protocol):
        del self.handlers[protocol]

    def is_connected(self, peer):
        return self._relay.is_up and self._relay.cluster[peer].is_up

    def silent_s(self, peer):
        return 0.0 if self.is_connected(peer) else 1000.0

    def connections(self, peer):
        return [self._relay.cluster[peer].host]

    async def wait_changed(self):
        await trio.sleep(0.5)

    async def open_stream(self, peer, protocol):
        await trio.sleep(0.01)
        other = self._relay.cluster[peer].host
        if not (self.is_connected(peer) and protocol in other.handlers):
            raise NetError("the peer is away")
        here, there = trio.testing.memory_stream_pair()
        ours = Stream(here, peer, protocol, self._relay.rng)
        theirs = Stream(there, self.peer_id, protocol, self._relay.rng)
        self.streams += ours, theirs
        other.streams += ours, theirs
        other.nursery.start_soon(other.handlers[protocol], theirs)
        return ours


class Relay:
    def __init__(self, name, store, folder, *, cluster, rng, identity):
        self.peer_id = name.encode()
        self.store = store
        self.cluster = cluster
        self.rng = rng
        self.identity = identity
        self._folder = folder / name
        self.is_up = False
        self.host = self.groups = self._feed = None
        self._stop = self._stopped = None
        self.on_letter = None

    async def run(self, config, *, task_status):
        token = trio.lowlevel.current_trio_token()
        self.host = Host(self)
        self._feed = CommitFeed(
            token.run_sync_soon, expects=lambda _: False, credit=lambda *_: None
        )
        peers = [each for each in self.cluster if each != self.peer_id]
        barrier = SimpleNamespace(left_ms=int, before_head=lambda _: None)
        fitness = SimpleNamespace(current=SimpleNamespace(troubles=()))
        ingest = {"barrier": barrier, "fitness": fitness, "publish": self._letters}
        parts = partial(RelayParts, **UNUSED)(
            config=GatewayConfig(**config),
            store=self.store,
            feed=self._feed,
            clock_ms=now_ms,
            groups_folder=self._folder,
            group_peers=GroupPeers(host=self.host, listed=peers),
            hosted=SimpleNamespace(carries_name=lambda _: True, asked=lambda *_, **__: True),
            ingest=SimpleNamespace(policies=lambda _: {}, **ingest),
            replicas=SimpleNamespace(relays=()),
            identity=self.identity,
            blob=self.store.get_blob,
            info={},
        )
        work = SimpleNamespace(wait_and_run=threads.in_thread, run=threads.in_thread)
        self.groups = registry.Groups(parts, work, lambda caller, _: caller)
        self._stopped = trio.Event()
        async with trio.open_nursery() as self.host.nursery:
            self._stop = self.host.nursery.cancel_scope
            await self.host.nursery.start(self.groups.run)
            self.is_up = True
            task_status.started()
        self._stopped.set()

    async def kill(self):
        """End it so that neither its peers nor its files learn anything more."""
        self.is_up = False
        for stream in self.host.streams:
            stream.cut()
        left = self._folder.with_suffix(".left")
        self._folder.mkdir(exist_ok=True)
        # With that file it would count as restored, and mark its jobs for that reason alone.
        shutil.copytree(self._folder, left, ignore=shutil.ignore_patterns("luxrelay-original*"))
        self._stop.cancel()
        await self._stopped.wait()
        shutil.rmtree(self._folder)
        left.rename(self._folder)

    async def stop(self):
        """End it in good order."""
        self._stop.cancel()
        await self._stopped.wait()
        self.is_up = False
        for stream in self.host.streams:
            stream.cut()

    def take(self, header, blob, parent):
        """Store a message; without a blob, only its header."""
        was_stored = self.store.has(header.content_id)
        message = IncomingMessage(header=header, blob=blob, parent=parent, received_at=now_ms())
        self.store.put_many([message], now_ms())
        notice = CommitNotice(
            namespace_id=header.namespace_id,
            parent=parent,
            seq=header.seq,
            content_id=header.content_id,
            timestamp=header.timestamp,
            blob=was_stored,
        )
        self._feed._enqueue([notice])

    def _letters(self, items, **_):
        for item in items:
            self.take(header := MsgHeader.decode(item.header), item.blob, item.parent_id)
            self.on_letter(header, item.blob)
        return [SimpleNamespace(stored=True, code=None)] * len(items)


async def until(condition, poll_s):
    while not condition():  # noqa: ASYNC110  the time is virtual
        await trio.sleep(poll_s)
