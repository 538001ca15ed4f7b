"""`HttpRelay`: a relay by its HTTP routes, which serve everything but streams."""

import copy
import math
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Final, Self

import anyio

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.answers import Head, SeqRange
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.policies.policy_pages import PolicyPage
from luxrelay.bus.tables.page import TablePage
from luxrelay.bus.verdict import Receipt
from luxrelay.client import calls
from luxrelay.client.calls import Call, Query
from luxrelay.client.core.activity import FairSemaphore
from luxrelay.client.core.backoff import patiently
from luxrelay.client.core.lanes.uplink import Uplink
from luxrelay.client.core.ports import (
    Job,
    LaneStatus,
    Limits,
    RelayHead,
    ReplicaRequirement,
    Runtime,
)
from luxrelay.client.core.relay_choice import FAULTS, is_impaired
from luxrelay.client.core.unnamed_topic import all_named
from luxrelay.client.http import LINES_MAX, AsyncRelayClient
from luxrelay.client.io.probe import HttpProbe
from luxrelay.client.io.waiting import LateError
from luxrelay.client.values import Checks, CountedQuota, Outgoing, Page
from luxrelay.client.wire import directory, lanes, tables
from luxrelay.client.wire.release import require_release
from luxrelay.errors import ClientRefusedError, ClientUnreachableError, ReplicationError

_FURTHER_CALLS: Final = 4
_FURTHER_PAUSE_S: Final = 5.0


@dataclass(slots=True)
class _FurtherCalls:
    """Pauses further calls after futile ones, or the last relay of a cluster would get them all."""

    is_possible: bool = False
    """This is the client's only address, and leads to a cluster."""
    due_at: float = -math.inf
    healthy_until: float = -math.inf
    """Until this time, posts do not ask whether their relay is impaired."""


def _is_impaired(error: ClientRefusedError | ReplicationError) -> bool:
    return isinstance(error, ReplicationError) or is_impaired(error)


class HttpRelay(HttpProbe):
    """Implements `ports.LaneRelay`. All users together make up to `LINES_MAX` calls at once."""

    def __init__(self, client: AsyncRelayClient, runtime: Runtime) -> None:
        self._shared = self._client = client
        self._credentials = client._credentials  # noqa: SLF001
        self._patiently = partial(patiently, runtime)
        self._runtime, self.uplink = runtime, Uplink(runtime)
        self._further = _FurtherCalls()
        self._posts: dict[object, int] = {}
        """The sizes of those that are under way."""
        self._slots = FairSemaphore(runtime, LINES_MAX)
        self._topics: Sequence[str] = ()
        """Empty if their names are withheld or unknown."""
        self._named: Sequence[str] = ()
        """The names of the topics, also if they are withheld."""
        self._publisher = ""
        """By this random name the relay knows a request that a proxy repeats."""

    def naming(self, topics: Sequence[str]) -> Self:
        """Return a relay on the same connections."""
        other = copy.copy(self)
        other._name(topics)  # noqa: SLF001
        return other

    def _name(self, topics: Sequence[str]) -> None:
        self._topics = topics if all_named(topics) and not self._credentials.withholds else ()
        self._named = topics
        self._publisher = secrets.token_hex(16)
        headers = self._credentials.topics_header(self._topics)
        headers["Luxrelay-Publisher"] = self._publisher
        self._client = self._shared._with_headers(headers)  # noqa: SLF001

    @property
    def checks(self) -> Checks:
        """What is verified of each message."""
        return self._shared.checks

    @checks.setter
    def checks(self, checks: Checks) -> None:
        self._shared.checks = checks

    @property
    def posts_repeated(self) -> int:
        """POST requests that were sent again because a kept connection had ended."""
        return self._client.posts_repeated

    async def _require_within_limits(
        self, patterns: Sequence[str] = (), *, publishes: bool = False
    ) -> None:
        """Raise if the relay is of a firm from which the roster keeps one of the topics."""
        if (listed := self._shared._listed) is not None and listed[0].may_differ:  # noqa: SLF001
            topics = [*self._named, *patterns]
            await listed[0].require_within_limits(
                listed[1], topics, self._in_slot, publishes=publishes
            )

    async def _in_turn[Result](self, request: Job[Result]) -> Result:
        await self._require_within_limits()
        return await self._in_slot(request)

    async def _in_slot[Result](self, request: Job[Result]) -> Result:
        began, stall = anyio.current_time(), self._shared._stall  # noqa: SLF001
        await self._slots.acquire()
        with self._slots.releasing():
            # Else each of a thousand lanes would wait for a frozen relay in its turn.
            if stall is not None and stall.is_silent(anyio.current_time() - began):
                error = ClientUnreachableError(
                    "no answer in time", where=self._shared.endpoint.place
                )
                error.unsent = True
                raise error
            try:
                return await request()
            except (ClientRefusedError, ReplicationError) as error:
                if self._further.is_possible and _is_impaired(error):
                    await self._shared.aclose()  # a balancer may give the next one to another relay
                raise

    async def _call[Result](self, call: Call[Result]) -> Result:
        return await self._in_turn(partial(self._client.call, call))

    async def limits(self) -> Limits:
        """Return what the relay says of itself."""
        limits = await self._limits()
        require_release(limits.document, self._shared.endpoint.place)
        if (listed := self._shared._listed) is not None:  # noqa: SLF001
            listed[0].note(listed[1], limits.document)
        if self._shared._stall is None and limits.cluster_size > 1:  # noqa: SLF001
            self._further.is_possible = True
            if Service.PUBLISH not in limits.impaired:
                self._further.healthy_until = self._runtime.now() + _FURTHER_PAUSE_S
        return limits

    async def _limits(self) -> Limits:
        began = self._runtime.now()
        limits = await self._in_slot(partial(self._client.call, lanes.limits()))
        self.uplink.window.measured(0, (now := self._runtime.now()) - began, now)
        return limits

    async def lane_status(self, parent: NamespaceId, lane: NamespaceId) -> LaneStatus:
        """Get the policy, the head and, if there are any, the gaps."""
        rules = await self._patiently(partial(self._call, lanes.rules(parent)))
        head = await self._patiently(partial(self.head, lane))
        whole = head.contiguous_seq >= head.latest_seq
        holes = [] if whole else await self._patiently(partial(self.gaps, lane))
        return LaneStatus(head, holes, *rules)

    async def head_and_readiness(self, lane: NamespaceId) -> tuple[Head, bool]:
        """Get a head."""
        return (await self._call(lanes.relay_head(lane)))[:2]

    async def any_head(self, lane: NamespaceId, *, reconnect: bool) -> RelayHead:
        """Implement `ports.BalancedRelay`."""
        if reconnect:
            await self._shared.aclose()
        return await self._call(lanes.relay_head(lane))

    async def is_shared(self, topic: str) -> bool:
        """Get ``/v1/topics``."""
        return await self._call(directory.is_shared(topic))

    async def topic_name(self, topic: NamespaceId) -> str:
        """Get a name from the directory."""
        return await self._call(directory.name_of(topic))

    async def gaps(self, lane: NamespaceId) -> list[SeqRange]:
        """Get the gaps of a lane."""
        return await self._call(calls.gaps(lane))

    async def page(self, query: Query) -> Page:
        """Get messages."""
        return await self._call(calls.query(query, self.checks))

    async def history(self, topic: NamespaceId, limit: int, before: str) -> Page:
        """Get ``/v1/history``."""
        ask = partial(self._whole_page, partial(calls.history, topic, limit, before, self.checks))
        if not (page := await ask()).impaired:
            return page
        return await self._elsewhere(ask, lambda other: not other.impaired) or page

    async def _whole_page(self, call: Callable[..., calls.Call[Page]]) -> Page:
        """Return a page of history, with its displaced messages if it says that it has some."""
        if not (page := await self._call(call())).contested:
            return page
        return await self._patiently(partial(self._call, call(displaced=True)))

    async def policy_page(self, topic: NamespaceId, cursor: bytes) -> PolicyPage:
        """Get signed documents."""
        return await self._call(lanes.policy_page(topic, cursor))

    async def table_page(self, topic: str, cursor: str, *, waits: bool) -> TablePage:
        """Get ``/v1/table``. It takes no slot, or a few open tables would have them all."""
        await self._require_within_limits()
        stall = self._shared._stall  # noqa: SLF001  nothing shows meanwhile that the relay lives
        limit_s = min(self._shared._timeout_s, stall.seconds() if stall else math.inf)  # noqa: SLF001
        wait_s = limit_s / 2 if waits else 0
        return await self._client.call(tables.page(self._table_of(topic), cursor, wait_s))

    async def table_key(self, topic: str, key: str) -> TablePage:
        """Get ``/v1/table/key``."""
        return await self._call(tables.key(self._table_of(topic), key))

    def _table_of(self, topic: str) -> str | NamespaceId:
        return topic_namespace(topic) if self._credentials.withholds else topic

    async def blob(self, commitment: bytes) -> bytes:
        """Get a blob."""
        ask = partial(self._in_turn, partial(self._client.blob, commitment))
        try:
            return await ask()
        except ClientRefusedError as error:
            if error.status != 404 or (blob := await self._elsewhere(ask, bool)) is None:
                raise
        return blob

    async def _elsewhere[Result](
        self, ask: Job[Result], suits: Callable[[Result], bool]
    ) -> Result | None:
        """Repeat a call on new connections, which a balancer may give to other relays."""
        further = self._further
        if further.is_possible and self._runtime.now() >= further.due_at:
            for _ in range(_FURTHER_CALLS):
                await self._shared.aclose()
                with suppress(*FAULTS):
                    if suits(answer := await ask()):
                        return answer
            further.due_at = self._runtime.now() + _FURTHER_PAUSE_S
        return None

    async def quota(self, account: bytes) -> CountedQuota:
        """Get the use of a quota."""
        return await self._call(calls.quota(account))

    async def carried_topics(self) -> Sequence[str]:
        """Get ``/v1/policies``."""
        return await self._call(lanes.carried_topics())

    async def submit(
        self, messages: Sequence[Outgoing], replicas: ReplicaRequirement | None
    ) -> list[Receipt]:
        """Post messages."""
        if not (replicas and replicas.is_signed):  # else the relay says that it is cut off
            await self._leave_impaired()
        publish = partial(self._client.publish, messages)
        if replicas is not None:
            stall = self._shared._stall  # noqa: SLF001  nothing shows meanwhile that the relay lives
            publish = partial(
                publish,
                replicas=replicas.count,
                trusted_relays=replicas.trusted_relays,
                wait_s=min(replicas.wait_s, stall.seconds() / 2) if stall else replicas.wait_s,
            )
        size_bytes = sum([each._size_bytes for each in messages])  # noqa: SLF001
        await self._require_within_limits(publishes=True)
        return await self._in_slot(partial(self._post, publish, size_bytes))

    async def _leave_impaired(self) -> None:
        """A relay that is cut off still stores posts, which no reader at another relay gets."""
        further, now = self._further, self._runtime.now()
        if further.is_possible and now >= further.healthy_until:
            further.healthy_until = now + _FURTHER_PAUSE_S
            with suppress(*FAULTS), self._runtime.timeout(_FURTHER_PAUSE_S):
                if Service.PUBLISH in (await self._limits()).impaired:
                    await self._elsewhere(self._limits, lambda x: Service.PUBLISH not in x.impaired)

    async def _post(self, publish: Job[list[Receipt]], size_bytes: int) -> list[Receipt]:
        """Measure the link by the answer, which is all that HTTP tells of an upload."""
        uplink, began = self.uplink, self._runtime.now()
        self._posts[publish] = size_bytes
        together_bytes = sum(self._posts.values())
        if is_long := size_bytes > (window_bytes := uplink.window.size_bytes):
            uplink.moved_at = max(uplink.moved_at, began + size_bytes / window_bytes)
        try:
            receipts = await publish()
        except (LateError, ClientRefusedError) as error:
            if isinstance(error, LateError) or error.status in {408, 504}:
                uplink.window.timed_out()
            raise
        finally:
            del self._posts[publish]
            if not self._posts:
                uplink.moved_at = min(uplink.moved_at, began)
        uplink.window.measured(together_bytes, (now := self._runtime.now()) - began, now)
        if is_long:  # if it has grown too old on the way, its caller waits for the next attempt
            uplink.moved_at = max(uplink.moved_at, now)
        return receipts
