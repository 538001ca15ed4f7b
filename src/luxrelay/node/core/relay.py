"""`Relay`: what a client can do, independent of the transport.

A transport decodes a request, calls `Relay` and encodes the result. All methods run on the event
loop; whatever blocks runs in a worker thread.
"""

import logging
import time
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Literal

import trio

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest, ReplicatedAnswer
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.core.access.auth import Caller, Scope, authorize, revoked
from luxrelay.node.core.admin import Admin
from luxrelay.node.core.caller_request import CallerRequest
from luxrelay.node.core.commit.queue import CommitQueue
from luxrelay.node.core.commit.repeats import RepeatedRequests
from luxrelay.node.core.commit.request import Decode, PublishOutcome, PublishRequest, await_answer
from luxrelay.node.core.commit.scheduler import QueueLimits
from luxrelay.node.core.groups.keys.parked_jobs import ParkedJobs
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.recent import RecentStatuses
from luxrelay.node.core.groups.registry import Groups
from luxrelay.node.core.groups.values import GroupKey, GroupStatus
from luxrelay.node.core.history.store_and_archive import StoreAndArchive
from luxrelay.node.core.limits.client_rates import Rates
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.queries import Policies, Queries
from luxrelay.node.core.subscriptions.budget import Owner
from luxrelay.node.core.subscriptions.patterns.subscriber import PatternSubscriptions
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.core.subscriptions.subscriber import SubscriptionContext, SubscriptionLimits
from luxrelay.node.core.subscriptions.topic import TopicSubscriptions
from luxrelay.node.core.topics.carried_patterns import require_carried
from luxrelay.node.core.topics.head_watch import HeadWatches
from luxrelay.node.core.topics.hosted import DOCUMENTS_MAX, HostedNamespace
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.scopes import ReadyReport

if TYPE_CHECKING:
    from luxrelay.node.core.access.jwts import JwtVerifier

if TYPE_CHECKING:
    from luxrelay.node.cluster.replicas.replicas import WantedReplicas

_FAULTS: Final = Faults(logger=logging.getLogger("luxrelay.node.gateway"))
_COMMITS_WAIT_S: Final = 20.0


class Relay:
    """Admission, publishing and subscriptions; `queries`, `groups` and `admin` have the rest."""

    def __init__(self, parts: RelayParts) -> None:
        self.parts = parts
        self.config = config = parts.config
        self.rates = Rates(config, parts.meter)
        self.memory = parts.reader_memory
        self.work = WorkerPool(
            config.work_max, config.work_waiting_max, parts.meter, memory=self.memory
        )
        self.history = StoreAndArchive(
            store=parts.store,
            older=parts.older,
            blob=parts.blob,
            work=self.work,
            config=config,
            clock_ms=parts.clock_ms,
            window_ms=lambda: min(parts.store.config.ttls_ms()),
        )
        # Waiting requests count among the bodies, and WebSockets are closed when those are full.
        limits = QueueLimits(config.publish_wait_ms / 1000, config.bodies_bytes_max / 4)
        self._commits = CommitQueue(
            parts.ingest, parts.names, self.work, limits, parts.load, on_fault=_FAULTS.note
        )
        self.repeats = RepeatedRequests()
        self.jwts = _jwt_verifier(parts)
        self.groups = Groups(parts, self.work, self.with_topics)
        self.admin = Admin(parts, self.work, self.groups)
        self.blocks = parts.blocks
        self.recent_groups = RecentStatuses(self.groups.statuses)
        self.parked_jobs = ParkedJobs(parts.store, self._parks_of)
        self.subscriptions = SubscriptionContext(
            store=parts.store,
            feed=parts.feed,
            work=self.work,
            memory=self.memory,
            limits=SubscriptionLimits(
                positions_max=config.pattern_positions_max,
                gap_wait_ms=config.gap_wait_ms,
                page_messages=config.subscription_page,
            ),
            clock_ms=parts.clock_ms,
            in_order=parts.in_order,
            hosts=parts.hosted.asked,
            history=self.history,
            losses=parts.losses,
        )
        self._topics = TopicSubscriptions(self.subscriptions)
        self._patterns = PatternSubscriptions(self.subscriptions, parts.names)
        self.heads = HeadWatches(parts, self.work)

    @property
    def positions(self) -> int:
        """The positions that subscriptions keep, shared ones once; any thread."""
        return self.subscriptions.budget.kept + self._topics.rows

    def admit(
        self,
        token: str | None,
        address: bytes,
        scope: Scope,
        *,
        anonymous: frozenset[Scope],
        where: str = "",
        by_topic: bool = False,
        user_waits: bool = False,
        bulk: bool = False,
    ) -> Caller:
        """Authenticate a request, count it against its caller's rate, and authorize it.

        Transports call this before they read a body, so a refused request costs little.

        Args:
            token: The bearer token; None without one.
            address: The client's address, as `client_key` returns it.
            scope: What the call needs.
            anonymous: What this listener allows without a token.
            where: Names the call in the error for a missing token.
            by_topic: The call goes on to `publish`, `subscribe` or `queries`, which check its
                topics. Any other call is refused to a token that is limited to topics.
            user_waits: See `Rates.request`.
            bulk: The call reads over gRPC, as a partner's Spark does. The operator has issued each
                stored token, so a limited one is not held to an end user's CPU budget. A JWT is.

        Raises:
            GatewayError: the token is invalid or lacks the scope, the caller is too fast, or it is
                a caller whom a peer may have revoked while this relay was down.

        """
        if token is None:
            caller = Caller(key=address, scopes=anonymous)
        else:
            try:
                caller = self._authenticate(token)
            except GatewayError:
                self.rates.request_of(address)  # or guessing tokens would be free
                raise
        if bulk and caller.user and not caller.token_digest:
            caller = replace(caller, reads_in_bulk=True)
        self.rates.request(caller, trio.current_time(), user_waits=user_waits)
        if caller.user:
            self.parts.revocations.require_fetched()
        if token is not None and not caller.token_digest:
            self.parts.revoked_tokens.require_fetched()
        authorize(caller, scope, where, topics=() if by_topic else None)
        return caller

    def renew(self, caller: Caller, token: str) -> Caller:
        """Return the caller of an open connection that presents a new token.

        Raises:
            GatewayError: the token is invalid, or is another user's (``gateway.conflict``).

        """
        # The connection's slots and its CPU share are counted for the user who opened it.
        if not caller.name or (renewed := self._authenticate(token)).user != caller.user:
            raise GatewayError(
                "the token is not of the user who opened the connection",
                where="refresh.token",
                hint="open a new connection with it",
                code="gateway.conflict",
            )
        return replace(renewed, share=caller.share)

    def with_topics(self, caller: Caller, names: Iterable[str]) -> Caller:
        """Return the caller of a request that names these topics; any thread may call it."""
        named, limit, directory = tuple(filter(None, names)), caller.topics, self.parts.names
        directory.mention(named)
        if limit is not None:
            return replace(caller, names=named, topics=limit.for_request(named, directory))
        return replace(caller, names=named) if named else caller

    def queries(self, caller: Caller) -> Queries:
        """Return the read-only calls, which answer within a caller's topics."""
        return Queries(self.parts, self.history, self.work, caller)

    async def list_groups(self, caller: Caller) -> list[GroupStatus]:
        """Return every consumer group; raises `GatewayError` unless the caller may see them all."""
        authorize(caller, Scope.ADMIN if Scope.ADMIN in caller.scopes else Scope.READ)
        return await self.work.run(self.groups.statuses)

    def _parks_of(self, key: GroupKey) -> ParkedKeys | None:
        runner = self.groups.runners.get(key)
        return None if runner is None else runner.keys.parks

    def knows_token(self, token: str) -> bool:
        """Return whether a token is valid, without counting a request."""
        try:
            self._authenticate(token)
        except LuxRelayError:
            return False
        return True

    def _authenticate(self, token: str) -> Caller:
        if self.jwts is not None and "." in token:
            return self.parts.revocations.applied_to(self.jwts.caller(token))
        admitted_ms = self.parts.clock_ms()
        caller = self.parts.tokens.caller(token, admitted_ms, trio.current_time())
        valid_at = partial(self._is_valid, caller.key)
        caller = replace(
            caller,
            is_valid=lambda: valid_at(self.parts.clock_ms()),
            is_revoked=lambda: not valid_at(admitted_ms),
        )
        caller = self.parts.revoked_tokens.applied_to(caller)
        return self.parts.revocations.applied_to(caller) if caller.user else caller

    def _is_valid(self, token_id: bytes, at_ms: int) -> bool:
        valid = self.parts.tokens.holds(token_id, at_ms, trio.current_time())
        if not valid:
            self.rates.refusals.note(revoked(token_id), "")
        return valid

    async def publish(
        self,
        caller: Caller,
        decode: Decode,
        size_bytes: int,
        replicas: Literal[1] | None = None,
        *,
        prepaid: bool = False,
    ) -> Sequence[Receipt]:
        """Return the receipts of `submit`, or raise its error; see `await_answer`."""
        receipts: Sequence[Receipt] = await self._publish(
            caller, decode, size_bytes, replicas, prepaid
        )
        return receipts

    async def publish_replicated(
        self,
        caller: Caller,
        decode: Decode,
        size_bytes: int,
        replicas: ReplicaRequest,
        *,
        prepaid: bool = False,
    ) -> ReplicatedAnswer:
        """Do as `publish` does, and wait for the storage receipts of enough relays."""
        answer: ReplicatedAnswer = await self._publish(
            caller, decode, size_bytes, replicas, prepaid
        )
        return answer

    async def _publish(
        self,
        caller: Caller,
        decode: Decode,
        size_bytes: int,
        replicas: WantedReplicas,
        prepaid: bool,
    ) -> Any:
        if not prepaid:
            await self.rates.account(caller).pay_off()
            caller.require_unrevoked()
        submit = partial(self.submit, caller, decode, size_bytes)
        return await await_answer(partial(submit, replicas=replicas, prepaid=prepaid))

    def submit(
        self,
        caller: Caller,
        decode: Decode,
        size_bytes: int,
        done: Callable[[PublishOutcome], None],
        *,
        replicas: WantedReplicas = None,
        prepaid: bool = False,
        hold: bool = True,
    ) -> PublishRequest:
        """Start to validate, store and pass on messages.

        Args:
            caller: The publisher.
            decode: Returns the messages. It runs in a worker thread, after the limits are checked,
                so a large body does not block the loop.
            size_bytes: The size of the request.
            done: Gets a receipt for each message once they are durable, or the error.
            replicas: What ``done`` waits for; it gets the storage receipts that this asks for.
            prepaid: The transport has charged the CPU time of the signatures already.
            hold: A relay that has just started delays the request instead of refusing it.

        Raises:
            GatewayError: the caller may not publish or is too fast, the relay is busy, or it names
                too few peers; ``done`` is not called then.

        """
        authorize(caller, Scope.PUBLISH, topics=())  # the topics are known once it is decoded
        request = CallerRequest(
            caller, self.rates, decode, size_bytes, done, prepaid=prepaid, hold=hold
        )
        # End users count as one caller, or two of them could leave the operator no slot.
        owner, user = (caller.key, b"") if caller.trusted else (b"end users", caller.key)
        request.replicas = wait = self.parts.replicas.open(replicas, owner, user=user)
        request.replicated = wait is not None and wait.request.replicas > 1
        try:
            request.pay_in_advance()
            self._commits.submit(request)
        except GatewayError as error:
            request.abandon(error)
            raise
        return request

    async def publish_policy(
        self, caller: Caller, name: NamespaceId, documents: Sequence[bytes], *, backdate: bool
    ) -> Policies:
        """Store later versions of a policy durably; the owner's signature authorizes them.

        It returns once every message that was admitted without them is stored, so that an owner
        who retires a key can then list all of its messages.

        Raises:
            GatewayError: the caller may not publish there, a document is refused, or the store is
                stalled.

        """
        authorize(caller, Scope.PUBLISH, topics=[name])
        if not 1 <= len(documents) <= DOCUMENTS_MAX:
            raise GatewayError(f"expected 1 to {DOCUMENTS_MAX} documents", where="documents")
        self.rates.publish(caller, sum(map(len, documents)), trio.current_time())
        parts = self.parts
        await self.work.run(
            lambda: parts.policies.publish(name, documents, parts.clock_ms(), backdate=backdate)
        )
        with trio.move_on_after(_COMMITS_WAIT_S) as waiting:
            await parts.ingest.under_way.wait()
        if waiting.cancelled_caught:
            what = "the documents are stored, but messages that came before them are not yet"
            raise GatewayError(what, hint="send them again", code="gateway.busy")
        topic = parts.hosted.topics().get(name, "")
        hosted = HostedNamespace(namespace_id=name, content_topic=topic, policy_hash=b"")
        return Policies.of(parts, hosted)

    async def host_requested(self, caller: Caller, request: SubscribeRequest) -> None:
        """Make an open relay host a subscription's namespaces now; raises as `subscribe` does.

        For a transport that must choose its status before the subscription starts.
        """
        if request.patterns:
            TopicSelection.of(caller, request.patterns)
            await self._require_patterns(caller, request)
            return
        await self.queries(caller).require(request.namespaces)
        asked = partial(self.parts.hosted.asked, trusted=caller.trusted)
        await self.work.run(lambda: list(map(asked, request.namespaces)))

    async def _require_patterns(self, caller: Caller, request: SubscribeRequest) -> None:
        authorize(caller, Scope.READ, topics=())
        hosted, names = self.parts.hosted, self.parts.names
        # The answer depends on topics that a limited token may not know of. Its own limit refuses
        # a mistyped pattern.
        if caller.topics is None and not hosted.everything:
            await self.work.run(lambda: require_carried(request.patterns, hosted, names))

    async def subscribe(
        self,
        caller: Caller,
        request: SubscribeRequest,
        sink: Sink,
        *,
        task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Send stored and then new messages to ``sink`` until cancelled.

        Raises:
            GatewayError: the caller may not read, the relay is too busy to start, it has
                taken on too many new topics lately, or it refuses subscriptions, now or later.

        """
        with self.parts.fitness.serving(Service.SUBSCRIBE):
            if request.last:  # or all that the catch-up brings would follow the last messages
                await self.queries(caller).require_history()
            await self._subscribe(caller, request, sink, task_status)

    async def _subscribe(
        self, caller: Caller, request: SubscribeRequest, sink: Sink, task_status: ReadyReport[None]
    ) -> None:
        if request.patterns:
            await self._require_patterns(caller, request)
            await self._patterns.serve(caller, request, sink, task_status=task_status)
            return
        hosted = self.parts.hosted
        if (
            caller.trusted
            and hosted.everything
            and any(x not in hosted for x in request.namespaces)
        ):
            await self.host_requested(caller, request)  # exempt from the rate of new topics
        else:
            await self.queries(caller).require(request.namespaces)
        owner, confined = Owner(caller.key, caller.trusted), caller.topics is not None
        await self._topics.serve(
            request, sink, owner=owner, confined=confined, task_status=task_status
        )


def _jwt_verifier(parts: RelayParts) -> JwtVerifier | None:
    if not parts.config.jwt_issuer:
        return None
    from luxrelay.node.core.access.jwts import JwtVerifier  # noqa: PLC0415  other relays start without PyJWT

    return JwtVerifier(parts.config, parts.clock_ms, time.monotonic)
