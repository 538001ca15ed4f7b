"""`Relay` behind the blocking interfaces that `RelaySyncServer` takes as arguments."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial

import trio

from luxrelay.base.limits.metering import PAYER
from luxrelay.bus import MessageId
from luxrelay.bus.model.requests import SubscribeRequest
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest, ReplicatedAnswer
from luxrelay.errors import GatewayError
from luxrelay.node.api.grpc.loop_bridge import LoopBridge
from luxrelay.node.core.access.auth import Caller, Scope, authorize, client_key, revoked
from luxrelay.node.core.access.tokens import RELOAD_S
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.history.store_and_archive import StoreAndArchive
from luxrelay.node.core.limits.client_rates import payer_of
from luxrelay.node.core.limits.reader_memory import COPIES, FREE_BYTES
from luxrelay.node.core.relay import Relay
from luxrelay.node.core.subscriptions.sink import Sink
from luxrelay.node.store import NamespaceQuery, QueryPage, StoredMessage
from luxrelay.node.sync.backing import StorePage
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import PublishReceipt, QuotaUse

_CREDENTIALS: ContextVar[TokenCredentials] = ContextVar("luxrelay_credentials")
"""The credentials of the running call; gRPC gives each call a context of its own."""


def call_credentials() -> TokenCredentials:
    """Return the credentials of the running call."""
    return _CREDENTIALS.get()


class TokenGuard:
    """The `Guard` of a gateway's listener; ``anonymous`` is what it allows without a token."""

    def __init__(self, relay: Relay, anonymous: frozenset[Scope]) -> None:
        self._relay = relay
        self._anonymous = anonymous
        self._loop = LoopBridge()

    def admit(self, scope: str, authorization: str, address: str) -> TokenCredentials:
        """Return the credentials of a call; raises what `Relay.admit` raises."""
        kind, _, text = authorization.partition(" ")
        token = text.strip() if kind.lower() == "bearer" else "" if authorization else None

        def admit() -> Caller:
            key = client_key(address)
            try:
                # `TopicInterceptor` knows the method, and refuses those that ignore topics.
                return self._relay.admit(
                    token,
                    key,
                    Scope(scope),
                    anonymous=self._anonymous,
                    by_topic=True,
                    bulk=Scope(scope) is Scope.READ,
                )
            except GatewayError as error:
                self._relay.rates.refusals.note(error, address)
                raise

        credentials = TokenCredentials(self._relay, self._loop, self._loop.call(admit))
        _CREDENTIALS.set(credentials)
        return credentials


class TokenCredentials:
    """The `AuthorizedCaller` of a gateway's listener; it checks tokens and rates on the loop."""

    def __init__(self, relay: Relay, loop: LoopBridge, caller: Caller) -> None:
        self._relay = relay
        self._loop = loop
        self._checked_at = time.monotonic()
        self.caller = caller
        self.request_bytes = 0
        """The size of the publish request that is being served."""

    @property
    def key(self) -> str:
        """The key under which the caller's streams are counted: its token or its address."""
        if self.caller.user and not self.caller.reads_in_bulk:
            return payer_of(self.caller).name
        return f"{'token' if self.caller.name else 'address'}:{self.caller.key.hex()}"

    def allows(self, scope: str) -> bool:
        """Return whether the caller also has ``scope``."""
        try:
            authorize(self.caller, Scope(scope))
        except GatewayError:
            return False
        return True

    def is_valid(self) -> bool:
        """Return whether the token was valid at most `RELOAD_S` ago."""
        now = time.monotonic()
        # This runs for every frame sent, and each real check costs a hop to the loop.
        if not self.caller.name or now - self._checked_at < RELOAD_S:
            return True
        self._checked_at = now
        return self._loop.call(self.caller.is_valid)

    @contextmanager
    def sending(self, size_bytes: int, cancel: Callable[[], object]) -> Iterator[None]:
        """Count a frame in the readers' memory for a block; an eviction calls ``cancel``."""
        if size_bytes <= FREE_BYTES:
            yield
            return
        share = self._relay.memory.share(lambda _: cancel(), payer_of(self.caller))
        with suppress(GatewayError):  # the loop has stopped, and the budget with it
            self._loop.soon(partial(share.hold, COPIES * size_bytes))
        try:
            yield
        finally:
            with suppress(GatewayError):
                self._loop.soon(share.release)

    def publish(self, size_bytes: int) -> None:
        """Charge a request of a publish stream to the caller's request rate."""

        def count() -> None:
            if not self.caller.is_valid():
                raise revoked(self.caller.key)
            self._relay.rates.request(self.caller, trio.current_time())

        self.request_bytes = size_bytes
        self._loop.call(count)


class RelayPublisher:
    """The `PublishDoor` of a gateway's listener."""

    def __init__(self, relay: Relay) -> None:
        self._relay = relay
        self._loop = LoopBridge()

    def publish(self, items: Sequence[PublishItem]) -> Sequence[PublishReceipt]:
        """Publish as the caller of the running call."""
        return self._loop.run(self._publish, items)

    async def _publish(self, items: Sequence[PublishItem]) -> Sequence[PublishReceipt]:
        PAYER.set(None)  # in this task only: `NodeServicer` has charged the request
        call = _CREDENTIALS.get()
        return await self._relay.publish(
            self._with_topics_of(call.caller, items),
            partial(Batch.from_items, items),
            call.request_bytes,
            prepaid=True,
        )

    def publish_replicated(
        self, items: Sequence[PublishItem], request: ReplicaRequest
    ) -> ReplicatedAnswer:
        """Publish with replicas as the caller of the running call."""

        async def publish() -> ReplicatedAnswer:
            PAYER.set(None)
            call = _CREDENTIALS.get()
            return await self._relay.publish_replicated(
                self._with_topics_of(call.caller, items),
                partial(Batch.from_items, items),
                call.request_bytes,
                request,
                prepaid=True,
            )

        return self._loop.run(publish)

    def _with_topics_of(self, caller: Caller, items: Sequence[PublishItem]) -> Caller:
        return self._relay.with_topics(caller, {*caller.names, *(each.topic for each in items)})

    def receipts(self, digests: Sequence[bytes]) -> Sequence[PublishReceipt]:
        """Return the current receipts of published messages."""
        return self._relay.queries(_CREDENTIALS.get().caller).receipts(digests)

    def quotas(self, accounts: Sequence[bytes]) -> Sequence[QuotaUse]:
        """Return the use of prepaid quotas."""
        return self._relay.parts.ingest.quotas(accounts)


async def subscribe_as_caller(relay: Relay, request: SubscribeRequest, sink: Sink) -> None:
    """Subscribe as the caller of the running call."""
    await relay.subscribe(_CREDENTIALS.get().caller, request, sink)


class BlockingArchive:
    """The `ArchiveFallback` of a gateway's listener."""

    def __init__(self, history: StoreAndArchive) -> None:
        self._history = history
        self._loop = LoopBridge()

    def page(self, query: NamespaceQuery, page: StorePage) -> StorePage:
        """Return the archive's page that comes before a page of the store, or that page itself."""
        assert isinstance(page, QueryPage), "it is from the store"
        if not self._history.lacks(query, page.earliest_seq):
            return page
        return self._loop.run(self._history.before, query, page)

    def slots(self, ids: Sequence[MessageId]) -> tuple[list[StoredMessage], Sequence[MessageId]]:
        """Return the archived messages of some slots, and the slots that are empty there too."""
        return self._loop.run(self._history.slots, ids)

    def blob(self, commitment: bytes) -> bytes | None:
        """Return an archived blob; None without one."""
        return self._loop.run(self._history.archived_blob, commitment)
