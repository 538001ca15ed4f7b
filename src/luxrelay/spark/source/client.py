"""`SourceClient`: the source's client of one relay, at a sync port or at a gateway with a token."""

import logging
import re
import time
from collections import Counter
from collections.abc import Generator, Iterable, Sequence
from contextlib import closing
from copy import copy
from dataclasses import replace
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote

from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import topic_namespace
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.errors import LuxRelayError, SyncRemoteError, SyncUnreachableError
from luxrelay.spark.source.aliases import Aliases
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.tokens import TokenFileReader
from luxrelay.sync.displaced import DisplacedPage
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import LanePage, LaneRange, PageFlow, SyncPage, SyncStatus
from luxrelay.sync.rpc.client import RelaySyncClient
from luxrelay.sync.rpc.faults import is_denied, is_timeout
from luxrelay.sync.rpc.frames import PageCheck
from luxrelay.sync.rpc.scope import CallScope

SLOWED_MS: Final = 1_000
"""A limit is reported once it has delayed a read for this long."""
_NAMES_BYTES_MAX: Final = 3_000
"""The size limit of the names in a call; a gateway takes 12 KiB of metadata, and a JWT may use
8."""
_SETTING: Final = re.compile(r"[a-z_]{1,20}\.[a-z_]{1,40}")
_READS_MAX: Final = 64
_PROBE_MAX_S: Final = 2.0
_REPEAT_S: Final = 60.0
"""A relay that keeps failing in the same way is reported again after this time."""
_LOG: Final = logging.getLogger("luxrelay.archive")
_NOTHING: Final = SyncStatus()


class SourceClient(RelaySyncClient):
    """The Spark source's client of one relay.

    To a token that is limited to topics, the relay looks as if it carried no others.
    """

    def __init__(
        self,
        relay: str,
        options: SourceOptions,
        token_file: TokenFileReader | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(relay, **settings)
        self._source = options
        self._aliases = Aliases(options.forks, relay)
        self._read_token = token_file.read if token_file else None
        self._denied: set[bytes] = set()
        self._is_checked = False
        self.busy: LuxRelayError | None = None
        """The last refusal that it has waited out; it names the relay's limit."""

    def take_denied(self) -> frozenset[bytes]:
        """Return the topics and lanes for which the token was refused, and forget them."""
        denied, self._denied = frozenset(self._denied), set()
        return denied

    def list_heads(self, parent: bytes | None = None, **more: Any) -> Generator[PeerHead]:
        """Yield the heads; none of a topic that the token denies, if it allows another."""
        try:
            yield from super().list_heads(parent, **more)
        except SyncRemoteError as error:
            if parent is None or not self._is_denied(error):
                raise
            self._denied.add(parent)
            if len(self._source.relays) == 1 or self._denied.issuperset(self._source.parents):
                raise
            named = (x for x in self._source.topics if topic_namespace(x) == parent)
            topic = next(named, parent.hex())
            if _reported(self._source.read_id).is_new(self.address, topic):
                text = "source luxrelay: the token for %s does not allow reading the topic %r"
                _LOG.warning(text, self.address, topic)

    def sync_page(self, namespace_id: bytes, *bounds: int, **more: Any) -> SyncPage:
        """Return a page; an empty one of a lane that the token denies."""
        namespace_id = self._aliases.swap(namespace_id)
        try:
            if namespace_id not in self._denied:
                return super().sync_page(namespace_id, *bounds, **more)
        except SyncRemoteError as error:
            # A gateway also denies a lane that it does not have, since it cannot tell its topic.
            if not self._is_denied(error):
                raise
            self._require_topics()
        return SyncPage(messages=[], status=_NOTHING)

    def sync_lanes(self, lanes: Sequence[LaneRange], *count: int, **more: Any) -> list[LanePage]:
        """Return a page of some lanes, in which those that the token denies are empty."""
        if not self._aliases:
            return self._allowed_lanes(lanes, *count, **more)
        swap = self._aliases.swap
        real = [replace(lane, namespace_id=swap(lane.namespace_id)) for lane in lanes]
        pages = self._allowed_lanes(real, *count, **more)
        return [replace(page, namespace_id=swap(page.namespace_id)) for page in pages]

    def _allowed_lanes(
        self, lanes: Sequence[LaneRange], *count: int, **more: Any
    ) -> list[LanePage]:
        allowed = [x for x in lanes if x.namespace_id not in self._denied]
        try:
            pages = super().sync_lanes(allowed, *count, **more) if allowed else []
        except SyncRemoteError as error:
            if not self._is_denied(error):
                raise
            self._require_topics()
            # The refusal does not say which lane is denied. So ask for each lane's head: the relay
            # never refuses that call, and returns an empty head for a denied lane.
            names = (x.namespace_id for x in allowed)
            if not (denied := [x for x in names if not self.get_head(x).earliest_seq]):
                raise
            self._denied.update(denied)
            return self._allowed_lanes(lanes, *count, **more)
        return list(_with_empty(lanes, pages, self._denied))

    def policy_documents(self, request: pb.PolicyDocumentsRequest) -> pb.PolicyDocuments | None:
        """Return a page of signed documents; None for a topic that the token denies."""
        timeout_s = self.config.call_s
        try:
            return self._unary(
                lambda channel: RelaySyncStub(channel).ListPolicyDocuments(
                    request, timeout=timeout_s
                )
            )
        except SyncRemoteError as error:
            if not self._is_denied(error):
                raise
            return None

    def _require_topics(self) -> None:
        """Raise as the planner would with this token; an executor may have been given another."""
        if not self._is_checked:
            for parent in self._source.parents:
                with closing(self.list_heads(parent)) as heads:
                    next(heads, None)
            if not self._source.scope:
                self.list_topics(limit=1)
        self._is_checked = True

    def _is_denied(self, error: SyncRemoteError) -> bool:
        return bool(self._token) and is_denied(error)

    def _request(self, *limits: int, held: bool) -> pb.SyncRequest:
        return super()._request(*limits, held=held and self.config.held)

    def _run(
        self,
        request: pb.SyncRequest,
        check: PageCheck,
        deadline_s: float | None,
        flow: PageFlow | None,
        scope: CallScope | None,
    ) -> None:
        # A relay that limits the byte rate delays even a page of headers, until the payloads that
        # it sent earlier fit into that rate.
        flow = flow and replace(flow, silence_s=self.config.page_s)
        try:
            super()._run(request, check, deadline_s, flow, scope)
        except SyncUnreachableError as error:
            lane = request.namespace_id or request.lanes[0].namespace_id
            raise self.cause_of(error, lane) from None

    def cause_of(self, error: LuxRelayError, namespace_id: bytes) -> LuxRelayError:
        """Return the refusal that names a limit if that is behind a timeout, else the error.

        A relay names a limit only before a page has begun, so this asks for one header.
        """
        if not is_timeout(error):
            return error
        request = pb.SyncRequest(namespace_id=namespace_id, max_messages=1, max_blob_bytes=1)
        timeout_s = probe_s(self.config.page_s)
        try:
            frames = self._stream(
                lambda channel: RelaySyncStub(channel).SyncNamespace(request, timeout=timeout_s),
                None,
                again=False,
            )
            with closing(frames):
                next(frames, None)
        except LuxRelayError as refusal:
            return refusal if is_busy(refusal) else error
        return error

    def _waited(self, fault: LuxRelayError, until: float | None, scope: CallScope | None) -> float:
        if is_busy(fault):
            self.busy = fault
        return super()._waited(fault, until, scope)

    def _list_displaced(self, *wanted: Any, held: bool = False, **more: Any) -> DisplacedPage:
        try:
            return super()._list_displaced(*wanted, held=held and self.config.held, **more)
        except SyncUnreachableError as error:
            # The limit holds for every namespace, so a read of all topics may ask about any.
            topic = min(self._source.parents, default=bytes(NAMESPACE_BYTES))
            raise self.cause_of(error, topic) from None

    def _beside_token(self) -> Sequence[tuple[str, str]]:
        """Return call metadata that names the topics being read.

        A token may allow a prefix such as ``/shop/``. A relay that knows a topic only by its id
        needs the name to check that prefix.
        """
        text = ",".join(quote(name, safe="") for name in self._source.topics)
        if len(text) > _NAMES_BYTES_MAX:
            text = text[:_NAMES_BYTES_MAX].rpartition(",")[0]
        return [("luxrelay-topic", text)] if text else []

    def _slowed(self, setting: str, delay_ms: int) -> None:
        reported = _reported(self._source.read_id)
        setting = setting if _SETTING.fullmatch(setting) else "a limit"
        if reported.is_slowed(setting, delay_ms):
            _LOG.warning(
                "source luxrelay: relay %s slows this read down by %s. Its operator can raise that."
                " Its defaults spare a reader with a token or a client certificate, and the"
                " addresses in sync.known_hosts",
                self.address,
                setting,
            )


def warn_of_fault(options: SourceOptions, relay: str, error: LuxRelayError) -> None:
    """Name a relay that is left out, and the cause; the fault of an only relay is raised."""
    if len(options.relays) > 1 and _reported(options.read_id).is_due(relay, error):
        _LOG.warning(
            "source luxrelay: relay %s cannot be read, so what only it has is missing: %s",
            relay,
            "".join(filter(str.isprintable, error.what)),  # it quotes the relay
        )


def last_fault(options: SourceOptions, relay: str) -> LuxRelayError | None:
    """Return why this process has left a relay out of a read: for a limit, or the last fault."""
    return _reported(options.read_id).faults.get(relay)


def probe_s(timeout_s: float) -> float:
    """Return how long a client asks for the cause after a page has timed out."""
    return min(_PROBE_MAX_S, timeout_s / 2)


def is_busy(fault: LuxRelayError | None) -> bool:
    """Return whether a relay has refused a call for one of its limits."""
    return isinstance(fault, SyncUnreachableError) and fault.retry_after_ms > 0


def _with_empty(
    lanes: Sequence[LaneRange], pages: Sequence[LanePage], denied: set[bytes]
) -> Iterable[LanePage]:
    """Yield the pages in the order of the lanes, up to the first lane that has more to read."""
    served = iter(pages)
    for lane in lanes:
        if lane.namespace_id in denied:
            yield LanePage(namespace_id=lane.namespace_id, messages=[], status=_NOTHING)
            continue
        if (page := next(served, None)) is None:
            return
        yield page
        if page.status.has_more:
            return


class _Reported:
    """What this process has warned of for one read, over all its tasks and connections."""

    def __init__(self) -> None:
        self._delays_ms: Counter[str] = Counter()
        self._denials: set[tuple[str, str]] = set()
        self._faults_at: dict[tuple[str, str], float] = {}
        self.faults: dict[str, LuxRelayError] = {}

    def is_due(self, relay: str, error: LuxRelayError) -> bool:
        """Record a fault; return whether it is worth a warning now."""
        now, kind = time.monotonic(), (relay, error.code)
        # Keep a "busy" error in preference to a later timeout. Only the refusal of a page names the
        # relay's limit; other calls just time out while that limit holds.
        if is_busy(error) or not is_busy(self.faults.get(relay)):
            # Without its traceback, which would keep a reader and its connections alive.
            self.faults[relay] = kept = copy(error)
            vars(kept).update(vars(error))  # a copy lacks `retry_after_ms`, which `is_busy` reads
        if due := now >= self._faults_at.get(kind, now):
            self._faults_at[kind] = now + _REPEAT_S
        return due

    def is_slowed(self, setting: str, delay_ms: int) -> bool:
        """Add a delay; return whether it makes the setting worth a warning."""
        if setting not in self._delays_ms and len(self._delays_ms) >= _READS_MAX:
            return False  # a relay may invent names
        self._delays_ms[setting] += delay_ms
        return 0 <= self._delays_ms[setting] - SLOWED_MS < delay_ms

    def is_new(self, relay: str, topic: str) -> bool:
        """Record a denied topic; return whether this is the first time."""
        known = len(self._denials)
        self._denials.add((relay, topic))
        return len(self._denials) > known


@lru_cache(_READS_MAX)
def _reported(read_id: str) -> _Reported:
    del read_id  # the key of the cache
    return _Reported()
