"""A store behind a sync port in this process, which a test fills in any order."""

import shutil
import time
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import patch

from ports import held_port

from luxrelay.bus import (
    MsgHeader,
    SignatureScheme,
    SigningKey,
    namespace,
    sha3_commitment,
    topic_namespace,
)
from luxrelay.bus.model.resolution import Resolution
from luxrelay.bus.policies.policy_pages import PolicySource
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.store import IncomingMessage, RelayStore
from luxrelay.node.store.messages import PutOutcome
from luxrelay.sync.rpc.config import SyncServerConfig

KEY = SigningKey.from_seed(SignatureScheme.ED25519, b"\x2a" * 32)
SIGNED_MS = time.time_ns() // 1_000_000


def header_of(lane, seq, payload, signed_ms=SIGNED_MS, key=None):
    fields = {"blob_commitment": sha3_commitment(payload), "blob_len": len(payload)}
    return (key or KEY).sign_header(
        MsgHeader(namespace_id=lane, seq=seq, timestamp=signed_ms, policy_hash=b"p" * 32, **fields)
    )


def lane_of(topic):
    return namespace.lane(topic_namespace(topic), KEY.public_field)


def rivals(lane, seq):
    """Return two payloads for one sequence: the one that wins the slot, and the other."""
    return sorted((b"this", b"that"), key=lambda each: header_of(lane, seq, each).content_id)


class BareRelay:
    def __init__(self, path, config, now_ms=SIGNED_MS):
        self._path, self._config = path, config
        self.store = store = RelayStore.open(path, config, now_ms=now_ms)
        self.now_ms = self.signed_ms = now_ms
        self.names, self._port = TopicDirectory(store), held_port()
        self.address = f"127.0.0.1:{self._port}"
        self._resolver = self._documents = None
        self.start()

    def join(self, cluster):
        """Let it name its cluster, of which it is one."""
        said = Resolution(state="unknown", relay=self.address)
        peers = [relay.address for relay in cluster]
        self.answer_with(SimpleNamespace(sync_peers=peers, ask=lambda *_, **__: said))

    def answer_with(self, resolver):
        """Let it state resolved times."""
        self._resolver = resolver
        self.stop()
        self.start()

    def show(self, chains):
        """Let it serve the policies of the network "test" that a dictionary has at each moment."""
        self._documents = PolicySource("test", lambda: chains, chains)
        self.stop()
        self.start()

    def start(self):
        config = SyncServerConfig(port=self._port)
        self.server = RelaySyncServer(
            self.store,
            config,
            clock_ms=lambda: self.now_ms,
            handoff=self.store,
            directory=self.names,
            resolver=self._resolver,
            documents=self._documents,
        )
        self.server.start()

    def stop(self):
        self.server.stop(0)

    def publish(self, topics, *seqs, payload=b"hello", named=True):
        """Store these sequences in the lane of `KEY` in each topic."""
        self.names.learn(topics if named else ())
        self._store(
            [(lane_of(x), topic_namespace(x), seq) for x in topics for seq in seqs], payload
        )

    def expire_all(self):
        """Delete every message, and then the names, as when the store has dropped the heads."""
        self.store.expire(SIGNED_MS + 2 * self.store.config.cold_store_ttl_ms)
        assert not self.store.topics_with_messages()
        with patch.multiple(self.store, topics_with_heads=set, heads=lambda *_: ([], b"")):
            self.names.sweep()
            self.names.sweep()

    def wait(self, time_ms):
        """Let time pass, for senders too, and run the deletion cycle."""
        self.now_ms = self.signed_ms = self.now_ms + time_ms
        self.store.expire(self.now_ms)
        self.names.sweep()
        self.names.sweep()

    def reopen(self, *, wiped=False):
        """Restart it, with its store or with a new one."""
        self.stop()
        self.store.close()
        if wiped:
            shutil.rmtree(self._path)
        self.store = RelayStore.open(self._path, self._config, now_ms=self.now_ms)
        self.names = TopicDirectory(self.store)
        self.start()

    def put(self, lane, seq, payload=b"hello", *, bare=False):
        """Store a message as if a peer had sent it, a moment after the last."""
        self._store([(lane, lane, seq)], payload, bare=bare)

    def _store(self, slots, payload, *, bare=False):
        self.now_ms += 1
        shared = {"blob": None if bare else payload, "received_at": self.now_ms}
        messages = [
            IncomingMessage(
                header=header_of(lane, seq, payload, self.signed_ms), parent=parent, **shared
            )
            for lane, parent, seq in slots
        ]
        for one, outcome in zip(messages, self.store.put_many(messages, self.now_ms), strict=True):
            if outcome is PutOutcome.LOST_SLOT:
                self.store.keep_losers([one], self.now_ms)


@contextmanager
def bare_relay(path, config=None, now_ms=SIGNED_MS):
    relay = BareRelay(path, config, now_ms)
    try:
        yield relay
    finally:
        relay.stop()
        relay.store.close()
