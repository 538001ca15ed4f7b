"""Where `luxrelay publish` sends: a gateway, or a gRPC port as the relay of the client's lanes."""

from __future__ import annotations

import argparse
from collections.abc import Awaitable, Callable, Sequence
from contextlib import AsyncExitStack
from functools import partial
from typing import TYPE_CHECKING, TypeVar

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.header import message_id
from luxrelay.bus.policy import default_policy_hash
from luxrelay.cli.arguments import open_relay
from luxrelay.cli.gateway import chosen_relays, chosen_token, use_context
from luxrelay.client import Checks, Message, Outgoing, Page, Query, Receipt
from luxrelay.client._core.lanes.inline import PlainRelay
from luxrelay.client._core.ports import (
    LaneRelay,
    LaneStatus,
    Limits,
    QuotaCount,
    ReplicaRequirement,
    Runtime,
)
from luxrelay.client._core.relay_choice import RelayChoice
from luxrelay.client._io.credentials import RenewedToken
from luxrelay.client._io.failover import relays_of
from luxrelay.client._io.http_relay import HttpRelay
from luxrelay.errors import (
    ClientRefusedError,
    ClientUnreachableError,
    LuxRelayError,
    SyncRemoteError,
    UsageError,
)

if TYPE_CHECKING:
    from luxrelay.sync import RelaySyncClient

Result = TypeVar("Result")


def open_relays(
    arguments: argparse.Namespace, runtime: Runtime, stack: AsyncExitStack
) -> RelayChoice[LaneRelay]:
    """Return the gateways if an address, context or token is known; otherwise the sync port."""

    def sync_port(token: str = "") -> _SyncPort:
        client = stack.enter_context(open_relay(arguments, token))
        if token:
            saved = RenewedToken.saved(token, partial(chosen_token, arguments))
            client._read_token = saved.read  # noqa: SLF001
        topic = "" if arguments.withhold_topics else arguments.topic or ""
        return _SyncPort(client, arguments.bound or "", topic)

    if any((arguments.relay, arguments.tls_ca, arguments.tls_certificate, arguments.tls_key)):
        if arguments.gateway or arguments.context:
            raise UsageError("--relay and --tls-* are for gRPC, --gateway and --context for HTTP")
        # The variable of the environment is for gateways: a sync port elsewhere asks for no token.
        return _alone(sync_port(chosen_token(arguments) if arguments.token_file else ""))
    gateway_named = use_context(arguments) or arguments.token_file is not None
    if not gateway_named and not chosen_token(arguments):
        return _alone(sync_port())
    client = chosen_relays(arguments).async_client()
    stack.push_async_callback(client.aclose)
    if arguments.bound:
        client.checks = Checks(bound_network=arguments.bound)
    gateways: RelayChoice[LaneRelay] = relays_of(client).map(lambda x: HttpRelay(x, runtime))
    if gateway_named:
        return gateways
    gateway = gateways.current.naming([arguments.topic] if arguments.topic else [])
    return _alone(_GatewayOrSyncPort(gateway, sync_port))


def _alone(relay: LaneRelay) -> RelayChoice[LaneRelay]:
    return RelayChoice([relay], ["the relay"])


class _SyncPort(PlainRelay):
    """Its calls block the event loop, which has nothing else to do."""

    def __init__(self, client: RelaySyncClient, bound_network: str, topic: str) -> None:
        self._client, self._topic = client, topic
        self.checks = Checks(bound_network=bound_network)

    async def limits(self) -> Limits:
        # The port names its network only if that has an id.
        said = self._client._network(bytes(NAMESPACE_BYTES))  # noqa: SLF001
        name, _, network_id = said.rpartition("/")
        return Limits({"network": name or self.checks.bound_network, "networkId": network_id})

    async def lane_status(self, parent: NamespaceId, lane: NamespaceId) -> LaneStatus:
        return LaneStatus(self._client.get_head(lane), (), default_policy_hash(parent))

    async def page(self, query: Query) -> Page:
        last = min(query.to_seq, query.after_seq + query.limit)
        ids = [message_id(query.namespace_id, seq + 1) for seq in range(query.after_seq, last)]
        try:
            found, _ = self._client.get_messages(ids)
        except SyncRemoteError as error:
            raise ClientRefusedError(error.what) from error
        headers = [MsgHeader.decode(each.header) for each in found]
        for header in headers:
            self.checks.check(header, None)
        return Page(
            messages=[
                Message(header=x, blob=None, parent=x.namespace_id, received_at=0, expires_at=0)
                for x in headers
            ],
            complete=False,
            has_more=last < query.to_seq,
            next_cursor="",
        )

    async def quota(self, account: bytes) -> QuotaCount:
        try:
            return self._client.get_quotas([account])[0]
        except SyncRemoteError as error:  # a relay of the first release does not say
            raise ClientRefusedError(error.what) from error

    async def submit(
        self, messages: Sequence[Outgoing], _: ReplicaRequirement | None
    ) -> list[Receipt]:
        from luxrelay.sync import PublishItem  # noqa: PLC0415  gRPC, for those who ask

        return self._client.publish(
            PublishItem(
                header=x.header,
                blob=x.blob,
                parent_id=x.parent,
                sidecar=x.sidecar,
                topic=self._topic,
            )
            for x in messages
        )


class _GatewayOrSyncPort(PlainRelay):
    """The default gateway, or the default sync port if the gateway does not admit the token.

    LUXRELAY_TOKEN alone does not say that the gateway is meant: it may be set for `subscribe`.
    """

    def __init__(self, gateway: LaneRelay, sync_port: Callable[[], LaneRelay]) -> None:
        self._relay = gateway
        self._sync_port = sync_port
        self._decided = False
        self.checks = gateway.checks

    async def limits(self) -> Limits:
        return await self._call(lambda relay: relay.limits())

    async def lane_status(self, parent: NamespaceId, lane: NamespaceId) -> LaneStatus:
        return await self._call(lambda relay: relay.lane_status(parent, lane))

    async def page(self, query: Query) -> Page:
        self._relay.checks = self.checks
        return await self._relay.page(query)

    async def quota(self, account: bytes) -> QuotaCount:
        return await self._relay.quota(account)

    async def submit(
        self, messages: Sequence[Outgoing], _: ReplicaRequirement | None
    ) -> list[Receipt]:
        receipts = await self._call(lambda relay: relay.submit(messages, None))
        self._decided = True
        return receipts

    async def _call(self, call: Callable[[LaneRelay], Awaitable[Result]]) -> Result:
        try:
            return await call(self._relay)
        except (ClientRefusedError, ClientUnreachableError) as error:
            admitted = isinstance(error, ClientRefusedError) and error.status not in {401, 403}
            if self._decided or admitted:
                raise
            self._decided = True
            try:
                self._relay = self._sync_port()
                return await call(self._relay)
            except (ImportError, LuxRelayError):
                raise error from None  # with a token set, its refusal is the better explanation
