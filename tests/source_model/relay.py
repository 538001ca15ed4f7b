"""A relay of the model: the real store and sync service, with a token, fewer calls or lies."""

import shutil
import time
from contextvars import copy_context
from dataclasses import dataclass, replace
from types import SimpleNamespace

import grpc
from lying_sync_port import LIES, STALLS, Call, LyingSyncPort

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.resolution import Resolution
from luxrelay.bus.records.announcement import GRPC_METADATA
from luxrelay.errors import GatewayError
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.api.grpc.topic_interceptor import _CHECKS
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.access.topic_limit import TOPIC_HEADER, TopicLimit, topics_in
from luxrelay.node.core.access.visibility import Visibility
from luxrelay.node.core.queries import Queries
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.node.store.messages import PutOutcome
from luxrelay.node.store.topic_rules import TopicRule, TopicRules
from luxrelay.node.sync.calls import gateway_status
from luxrelay.node.sync.topic_scope import TOPIC_SCOPE
from luxrelay.sync.rpc.config import SyncServerConfig
from luxrelay.sync.rpc.faults import CallFault

ALL_LIES = LIES | STALLS
_BASE_CALLS = {"SyncNamespace", "GetMessages", "GetNamespaceHead", "ListHeads", "GetBlob"}
_BASE_CALLS |= {"GetBlobParts"}
_LAST_BASE_FIELD = {
    "NamespaceHeadResponse": 14,
    "StoredMessage": 10,
    "SyncRequest": 14,
    "ListHeadsRequest": 3,
}
_METHODS = pb.DESCRIPTOR.services_by_name["RelaySync"].methods_by_name
_CODES = grpc.StatusCode


@dataclass(frozen=True)
class Setting:
    """How an operator has set a relay up; the story names what differs from these defaults."""

    ttl_ms: int
    longer_ttls_ms: tuple[tuple[str, int], ...] = ()
    """Patterns with a time to live of their own."""
    lacks: tuple[str, ...] = ()
    """Topics that it does not carry."""
    gateway: bool = False
    """The job reads with a token, which is not served expired messages."""
    denies: tuple[str, ...] = ()
    """Topics that the job's token never allows."""
    cycle_ms: int = 1_000
    """Between deletion cycles."""
    quota_bytes: int | None = None
    blob_ttl_ms: int | None = None
    lasting_heads_max: int | None = None
    forgotten_max: int = 1_000_000
    skew_ms: int = 0
    is_basic: bool = False
    """It only serves heads and messages, as an archive or another implementation does."""
    lying: bool = False
    cluster: int = 0
    """With a number it names its cluster, and gets no messages from another."""

    def store_config(self):
        rules = [TopicRule("**"), *(TopicRule(*each) for each in self.longer_ttls_ms)]
        return replace(
            RelayStoreConfig.small(),
            cold_store_ttl_ms=self.ttl_ms,
            topic_rules=TopicRules(tuple(rules)),
            namespace_quota_bytes=self.quota_bytes,
            blob_ttl_ms=self.blob_ttl_ms,
            lasting_heads_max=self.lasting_heads_max,
            forgotten_max=self.forgotten_max,
            # Each slice is a set of RocksDB tables, whose creation would cost most of the time.
            slice_ms=10**11,
            high_water_interval_ms=10**9,
        )


class Relay:
    def __init__(self, world, name, setting, folder):
        self.world, self.name, self.setting, self._folder = world, name, setting, folder
        self.address = f"127.0.0.1:{ord(name)}"  # nothing connects to it
        self.fault = ""
        """Empty, or: down, cut off from the job, hangs, refuses the token."""
        self.narrowed = frozenset()
        """Topics that the token lacks for a while, everywhere."""
        self.narrowed_in_tasks = frozenset()
        self.lies, self.seed = [], 0
        self._open()

    def __repr__(self):
        return self.name

    def __hash__(self):
        return ord(self.name)  # not its address in memory, by which sets would differ between runs

    @property
    def now_ms(self):
        return self.world.now_ms + self.setting.skew_ms

    def clock_ms(self):
        return self.now_ms

    @property
    def is_impaired(self):
        return bool(self.fault or self.narrowed or self.narrowed_in_tasks)

    def _open(self):
        self.store = RelayStore.open(self._folder, self.setting.store_config(), now_ms=self.now_ms)
        self._names, config = TopicDirectory(self.store), self.store.config
        self._server = RelaySyncServer(
            self.store,
            SyncServerConfig(
                window_ms=config.unnamed_ttl_ms(), namespace_windows=config.namespace_ttls
            ),
            clock_ms=self.clock_ms,
            directory=self._names,
            resolver=_Resolver(self) if self.setting.cluster else None,
        )
        self._cycle_at_ms = self.now_ms + self.setting.cycle_ms

    def close(self):
        self._server.stop(0)
        self.store.close()

    def restart(self, *, wiped=False):
        self.close()
        if wiped:
            shutil.rmtree(self._folder)
        self._open()

    # The store.

    def ttl_ms_of(self, topic):
        return self.store.config.ttl_ms_of(topic_namespace(topic), topic)

    def offers(self, topic):
        """Return whether the job can read a topic here when nothing is wrong."""
        return topic not in self.setting.lacks + self.setting.denies

    def gets(self, lane):
        """Return whether a lane's messages come here from its other relays."""
        return lane.cluster == self.setting.cluster and lane.topic not in self.setting.lacks

    def put(self, message, *, bare=False):
        """Return whether it has the message afterwards, or with ``bare`` its header."""
        incoming = IncomingMessage(
            header=message.header,
            blob=None if bare else message.payload,
            parent=topic_namespace(message.topic),
            received_at=self.now_ms,
        )
        with self._names.giving([message.topic]):
            (outcome,) = self.store.put_many([incoming], self.now_ms)
        if outcome is PutOutcome.LOST_SLOT:
            return self.store.keep_losers([incoming], self.now_ms)[0]
        return outcome in {PutOutcome.STORED, PutOutcome.DUPLICATE}

    def holds(self, message):
        """Return whether it has a message whole and unexpired."""
        content_id, now_ms = message.content_id, self.now_ms
        return self.store.is_whole(content_id, now_ms) or self.store.keeps_loser(content_id, now_ms)

    def lanes_of(self, topic):
        """Return the lanes of a topic that it lists to the job."""
        heads, _ = self.store.heads(topic_namespace(topic), b"", 1_000)
        return {head.namespace_id for head in heads if self.offers(topic)}

    def shows(self, message):
        """Return whether the job can see a message's header here."""
        found, _ = self.store.get_contents([message.content_id], self.now_ms)
        return bool(found) and self.offers(message.topic)

    def may_serve(self, message):
        """Return the same, but a sync port also serves what waits for the deletion cycle."""
        has_expired = not self.setting.gateway and self.store.has_payload(message.content_id)
        return has_expired or self.holds(message)

    def run_due_cycle(self):
        if self.now_ms >= self._cycle_at_ms and self.fault != "down":
            self._cycle_at_ms = self.now_ms + self.setting.cycle_ms
            self.store.expire(self.now_ms)
            self._names.sweep()

    # The service.

    def answer(self, name, data, metadata, timeout_s):
        """Return the encoded frames of a call, and the error that ends it or None."""
        try:
            if self.fault:
                self._fail(timeout_s)
            if name not in _METHODS:  # the health service
                return [], CallFault(_CODES.UNIMPLEMENTED, "Method not found!")
            request = getattr(pb, _METHODS[name].input_type.name).FromString(data)
            if self.setting.lying:
                frames = self._lie(name, request, timeout_s)
            else:
                frames = copy_context().run(self._serve, name, request, metadata)
        except CallFault as error:
            return [], error
        return [x if isinstance(x, bytes) else x.SerializeToString() for x in frames], None

    def _fail(self, timeout_s):
        if self.fault == "hangs":
            self._stall(timeout_s)
        if self.fault == "refuses the token":
            raise CallFault(_CODES.UNAUTHENTICATED, "the token has expired")
        raise CallFault(_CODES.UNAVAILABLE, "no connection")

    def _stall(self, timeout_s):
        self.world.wait(round(timeout_s * 1000))
        raise CallFault(_CODES.DEADLINE_EXCEEDED, "Deadline Exceeded")

    def _serve(self, name, request, metadata):
        if is_basic := self.setting.is_basic:
            if name not in _BASE_CALLS:
                raise CallFault(_CODES.UNIMPLEMENTED, "Method not found!")
            _keep_base_fields(request)
        if self.setting.gateway and (instead := self._check_token(name, request, metadata)):
            return instead
        found = getattr(self._server.servicer, name)(request, _Context(metadata))
        frames = [*found] if _METHODS[name].server_streaming else [found]
        return [_keep_base_fields(x) for x in _decoded(name, frames)] if is_basic else frames

    def _check_token(self, name, request, metadata):
        """Do what a gateway does before its servicer; return the frames to send instead, if any."""
        if getattr(request, "held", False):
            raise CallFault(_CODES.PERMISSION_DENIED, "held needs a token with the scope 'admin'")
        denied = {*self.setting.denies, *self.narrowed}
        denied |= self.narrowed_in_tasks if self.world.is_in_task else set()
        if not denied:
            return None
        limit = TopicLimit.of([], [], [x for x in self.world.topics if x not in denied] or ["/"])
        limit = limit.for_request(topics_in(metadata.get(TOPIC_HEADER, "")), self._names)
        caller = Caller(key=b"job", scopes=frozenset({Scope.READ}), name="job", topics=limit)
        wanted = SimpleNamespace(parents_of=lambda _: ())
        parts = SimpleNamespace(
            store=self.store, names=self._names, ingest=SimpleNamespace(wanted=wanted)
        )
        TOPIC_SCOPE.set(Visibility(parts, caller))
        try:
            _CHECKS[f"RelaySync/{name}"](_Queries(parts, caller), request).send(None)
        except GatewayError as error:
            raise CallFault(*gateway_status(error, _Context())) from None
        except StopIteration as end:
            return None if end.value is None else [end.value]
        raise AssertionError("the check has waited")

    def ask(self, name, request):
        """Return the true answers, for a lie."""
        return _decoded(name, self._serve(name, request, dict([GRPC_METADATA])))

    last_row = LyingSyncPort.last_row

    def _lie(self, name, request, timeout_s):
        call = Call.of(name, request, self)
        for lie in self.lies:
            try:
                (ALL_LIES | _WRITTEN_LIES)[lie](call)
            except ValueError, AttributeError:  # an earlier lie has left nothing to build on
                raise CallFault(_CODES.INTERNAL, "it will not") from None
        if call.stalls:
            self._stall(timeout_s)
        if call.error:
            raise CallFault(call.error, "it will not")
        return call.answers


def _just_arrived(call):
    for message in call.rows():
        message.received_at = time.time_ns() // 1_000_000 + 59_000


_WRITTEN_LIES = {"just arrived": _just_arrived}
"""Only for written histories: a further lie in `ALL_LIES` would change each seed's draws."""


class _Resolver:
    """Names a relay's cluster, and states no time."""

    def __init__(self, relay):
        self._relay = relay

    @property
    def sync_peers(self):
        own = self._relay.setting.cluster
        return [x.address for x in self._relay.world.relays if x.setting.cluster == own]

    def ask(self, *_, **__):
        return Resolution(state="unknown", relay=self._relay.address)


class _Queries(Queries):
    """The gateway's checks, without its event loop and its workers."""

    def __init__(self, parts, caller):
        super().__init__(parts, None, self, caller)

    async def run(self, function):
        return function()

    async def head(self, namespace_id):
        return SimpleNamespace(namespace_id=namespace_id, latest_seq=0, window_start_ms=0)


class _Context:
    """What the servicer asks of gRPC."""

    def __init__(self, metadata=()):
        self._metadata = dict(metadata)

    def invocation_metadata(self):
        return self._metadata.items()

    def abort(self, code, text):
        raise CallFault(code, text)

    def peer(self):
        return "ipv4:127.0.0.1:1"

    def time_remaining(self):
        return 30.0

    def add_callback(self, _):
        return True

    def auth_context(self):
        return {}

    def cancel(self, *_):
        return ()

    set_trailing_metadata = cancel


def _decoded(name, frames):
    kind = getattr(pb, _METHODS[name].output_type.name)
    return [kind.FromString(each) if isinstance(each, bytes) else each for each in frames]


def _keep_base_fields(message):
    """Clear the later extensions of a message, and return it."""
    for field, value in message.ListFields():
        if field.number > _LAST_BASE_FIELD.get(message.DESCRIPTOR.name, field.number):
            message.ClearField(field.name)
        elif field.message_type:
            for each in [value] if hasattr(value, "ListFields") else value:
                _keep_base_fields(each)
    return message
