"""`NodeServicer`: RelayNode, that is publishing, subscriptions and watermarks.

Source: verdict codes of LP-6400; decisions P37, J8.
"""

import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import groupby
from typing import Protocol, runtime_checkable

import grpc

from luxrelay.base.limits.cost import Price, price_of_bytes, price_of_sent
from luxrelay.base.proto import relay_node_pb2 as pb
from luxrelay.base.proto.relay_node_pb2_grpc import RelayNodeServicer
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest, ReplicatedAnswer
from luxrelay.bus.records.announcement import (
    has_new_pack,
    unannounced,
)
from luxrelay.errors import GatewayError, PolicyError, StoreArgumentError, SyncArgumentError
from luxrelay.node.core.caller_request import price_of_refused
from luxrelay.node.sync.backing import FollowedNode, Handoff, PublishDoor
from luxrelay.node.sync.calls import CallTracker, ServedCall
from luxrelay.node.sync.set_answers import check_length
from luxrelay.sync.following import Followed, FollowEvent
from luxrelay.sync.messages import PublishItem, PublishReceipt, Watermark
from luxrelay.sync.rpc.config import QUOTAS_MAX, RECEIPTS_MAX, SyncServerConfig
from luxrelay.sync.rpc.frames import (
    from_quota,
    from_receipts,
    from_watermark,
    to_items,
    to_watermark,
)
from luxrelay.sync.rpc.replica_frames import from_replicated, to_replica_request
from luxrelay.sync.rpc.subscription_frames import KNOWS, from_events, to_wanted


@runtime_checkable
class ReplicatingPublisher(Protocol):
    """A `PublishDoor` that can also collect storage receipts."""

    def publish_replicated(
        self, items: Sequence[PublishItem], request: ReplicaRequest
    ) -> ReplicatedAnswer:
        """Publish, and wait for the replicas; called in a thread of the server."""
        ...


class NodeServicer(RelayNodeServicer):
    """Forwards to ``publisher`` and ``handoff``; without one its calls are UNIMPLEMENTED."""

    def __init__(
        self,
        publisher: PublishDoor | None,
        handoff: Handoff | None,
        config: SyncServerConfig,
        calls: CallTracker,
        *,
        clock_ms: Callable[[], int],
        followed: FollowedNode | None = None,
        following: CallTracker | None = None,
        policies: Callable[[bytes, str], bytes] | None = None,
    ) -> None:
        self._publisher = publisher
        self._handoff = handoff
        self._clock_ms = clock_ms
        self._config = config
        self._calls = calls
        self._followed = followed
        self._following = following or calls
        self._policies = policies
        """Answers a caller's frame of the policy exchange."""

    def Publish(  # noqa: N802 - the name in relay_node.proto
        self, request_iterator: Iterator[pb.PublishRequest], context: grpc.ServicerContext
    ) -> Iterator[pb.PublishReceipts]:
        """Answer each request with its receipts before the next one is taken."""

        def answer(
            publisher: PublishDoor, request: pb.PublishRequest, call: ServedCall
        ) -> pb.PublishReceipts:
            return from_receipts(self._publish(publisher.publish, request, call))

        return self._answer_each(request_iterator, context, answer)

    def PublishReplicated(  # noqa: N802 - the name in relay_node.proto
        self, request_iterator: Iterator[pb.ReplicatedRequest], context: grpc.ServicerContext
    ) -> Iterator[pb.ReplicatedReceipts]:
        """Answer each request with its receipts and the storage receipts of enough relays."""

        def answer(
            publisher: PublishDoor, request: pb.ReplicatedRequest, call: ServedCall
        ) -> pb.ReplicatedReceipts:
            if not isinstance(publisher, ReplicatingPublisher):
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this server has no peers to ask")
            wanted, answers = to_replica_request(request), []

            def publish(items: Sequence[PublishItem]) -> Sequence[PublishReceipt]:
                answers.append(publisher.publish_replicated(items, wanted))
                return answers[0].receipts

            self._publish(publish, request, call)
            return from_replicated(answers[0])

        return self._answer_each(request_iterator, context, answer)

    def _answer_each[Request: (pb.PublishRequest, pb.ReplicatedRequest), Answer](
        self,
        requests: Iterator[Request],
        context: grpc.ServicerContext,
        answer: Callable[[PublishDoor, Request, ServedCall], Answer],
    ) -> Iterator[Answer]:
        with self._calls.call("Publish", context, stream=True, weigh=None) as call:
            if self._publisher is None:
                call.refuse(
                    grpc.StatusCode.UNIMPLEMENTED,
                    "this relay takes no messages here; publish to another node, or set "
                    "allow_publish in its [sync]",
                )
            for request in requests:
                call.renew()
                yield answer(self._publisher, request, call)
                self._calls.pace(call, request.ByteSize())
                call.renew()  # the client's idle time counts from when it got its receipts

    def Subscribe(  # noqa: N802 - the name in relay_node.proto
        self, request: pb.SubscribeRequest, context: grpc.ServicerContext
    ) -> Iterator[pb.SubscribeReply]:
        """Send stored and then new messages, until the client leaves."""
        with (
            self._following.call("Subscribe", context, stream=True, weigh=None) as call,
            call.subscription(),
        ):
            if self._followed is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this relay accepts no subscribers")
            if len(request.namespaces) > self._config.subscription_namespaces_max:
                raise SyncArgumentError(
                    f"{len(request.namespaces)} namespaces in one subscription",
                    where="SubscribeRequest.namespaces",
                    hint=f"name {self._config.subscription_namespaces_max} at most",
                )
            wanted = to_wanted(request)
            following = self._followed.follow(wanted, call.ended)
            for events in _charged(following, call):
                call.renew()
                if not events:
                    # A heartbeat: a client that does not read it is disconnected.
                    yield pb.SubscribeReply(knows=KNOWS)
                    continue
                followed = (each.message for each in events if isinstance(each, Followed))
                if not call.new_packs and has_new_pack(followed):
                    raise unannounced()
                frames = list(from_events(events))
                size_bytes = sum(frame.ByteSize() for frame in frames)
                with self._following.share(call, context, size_bytes):
                    yield from frames
                call.settle(price_of_bytes(size_bytes))
                messages = sum(isinstance(event, Followed) for event in events)
                self._calls.counters.sent(messages=messages, size_bytes=size_bytes)

    def GetReceipts(  # noqa: N802 - the name in relay_node.proto
        self, request: pb.ReceiptsRequest, context: grpc.ServicerContext
    ) -> pb.PublishReceipts:
        """Return the current receipts of published messages."""
        with self._calls.call("GetReceipts", context) as call, call.turn():
            if self._publisher is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this relay takes no messages")
            _check_count("ReceiptsRequest.digests", len(request.digests), RECEIPTS_MAX)
            for each in request.digests:
                check_length("ReceiptsRequest.digests", each, c.HASH_BYTES)
            return from_receipts(self._publisher.receipts(list(request.digests)))
        raise AssertionError  # the call above returns or aborts

    def GetQuotas(  # noqa: N802 - the name in relay_node.proto
        self, request: pb.QuotasRequest, context: grpc.ServicerContext
    ) -> pb.QuotasResponse:
        """Return how much of each prepaid quota is used."""
        with self._calls.call("GetQuotas", context) as call, call.turn():
            if self._publisher is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this relay takes no messages")
            _check_count("QuotasRequest.accounts", len(request.accounts), QUOTAS_MAX)
            for each in request.accounts:
                check_length("QuotasRequest.accounts", each, c.HASH_BYTES)
            found = self._publisher.quotas(list(request.accounts))
            return pb.QuotasResponse(quotas=map(from_quota, found))
        raise AssertionError  # the call above returns or aborts

    def SetWatermarks(  # noqa: N802 - the name in relay_node.proto
        self, request: pb.WatermarksRequest, context: grpc.ServicerContext
    ) -> pb.WatermarksResponse:
        """Record how far an archive has read; return each watermark."""
        with self._calls.call("SetWatermarks", context) as call, call.turn():
            if self._handoff is None:
                call.refuse(
                    grpc.StatusCode.PERMISSION_DENIED,
                    "this relay keeps nothing for an archive; its configuration decides",
                )
            count = len(request.watermarks)
            _check_count("WatermarksRequest.watermarks", count, self._config.watermarks_max)
            asked = [_watermark(each) for each in request.watermarks]
            holds = None
            if request.HasField("holds"):
                holds = self._set_holds(self._handoff, request.holds)
            _record(self._handoff, asked)
            return pb.WatermarksResponse(
                watermarks=[
                    from_watermark(replace(each, seq=self._handoff.watermark(each.namespace_id)))
                    for each in asked
                ],
                holds=holds,
            )
        raise AssertionError  # the call above returns or aborts

    def ExchangePolicies(  # noqa: N802 - the name in relay_node.proto
        self, request: pb.PolicyExchange, context: grpc.ServicerContext
    ) -> pb.PolicyExchange:
        """Take the caller's newer policy versions, and return those that it lacks."""
        with self._calls.call("ExchangePolicies", context) as call, call.turn() as turn:
            if self._policies is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "ask the sync port of a relay")
            try:
                answer = self._policies(request.SerializeToString(), call.caller.host)
            except PolicyError as error:
                raise SyncArgumentError(error.what, where=error.where) from error
            turn.read(len(answer))
            return pb.PolicyExchange.FromString(answer)
        raise AssertionError  # the call above returns or aborts

    def _set_holds(self, store: Handoff, changes: pb.HoldChanges) -> pb.Holds:
        try:
            store.set_holds(changes.add, changes.drop, self._clock_ms())
        except StoreArgumentError as error:
            where = "WatermarksRequest.holds"
            raise SyncArgumentError(error.what, where=where, hint=error.hint) from None
        return pb.Holds(holds=store.holds())

    def _publish(
        self,
        publish: Callable[[Sequence[PublishItem]], Sequence[PublishReceipt]],
        request: pb.PublishRequest | pb.ReplicatedRequest,
        call: ServedCall,
    ) -> Sequence[PublishReceipt]:
        if len(request.items) > self._config.publish_items_max:
            raise SyncArgumentError(
                f"{len(request.items)} items in one request",
                where="PublishRequest.items",
                hint=f"send {self._config.publish_items_max} at most",
            )
        items = to_items(request)
        for item in items:
            if len(item.parent_id) not in {0, c.NAMESPACE_BYTES}:
                raise SyncArgumentError(
                    f"an id of {len(item.parent_id)} bytes",
                    where="PublishItem.parent_id",
                    hint="send 20 bytes, or none when the namespace is no lane",
                )
        self._calls.counters.published(len(items))
        taken = Price.REQUEST + len(items) * Price.SIGNATURE + price_of_bytes(request.ByteSize())
        call.pay(taken)
        try:
            receipts = publish(items)
        except GatewayError:  # no signature was checked, or the messages lack only their replicas
            call.settle(-len(items) * Price.SIGNATURE)
            raise
        # Refund the accepted messages: the senders' rates and quotas limit those.
        left = price_of_refused(receipts)
        if any(each.verdict == 0 for each in receipts):
            payer = call.caller.payer  # only an address has paid for the bytes
            left -= 0.0 if payer.known or payer.user else price_of_sent(request.ByteSize())
        else:
            left += Price.REQUEST
        call.settle(left - taken)
        assert len(receipts) == len(items), "a publisher gives one receipt an item"
        return receipts


def _charged(
    following: Iterator[Sequence[FollowEvent]], call: ServedCall
) -> Iterator[Sequence[FollowEvent]]:
    """Yield the frames, and charge the subscriber for the thread's CPU time."""
    while True:
        call.afford(Price.TURN)
        began = time.thread_time()
        events = next(following, None)
        if events is not None:
            yield events
        call.settle(call.priced_us(time.thread_time() - began) - Price.TURN)
        if events is None:
            return


def _record(handoff: Handoff, asked: Sequence[Watermark]) -> None:
    """Set and drop watermarks in order, with one sync for a run of them."""
    for drops, run in groupby(asked, key=lambda each: each.seq is None):
        marks = [(each.namespace_id, each.parent_id, each.seq or 0) for each in run]
        if drops:
            for namespace_id, _, _ in marks:
                handoff.drop_watermark(namespace_id)
        else:
            handoff.set_watermarks(marks)


def _watermark(frame: pb.Watermark) -> Watermark:
    check_length("Watermark.namespace_id", frame.namespace_id)
    if frame.parent_id:
        check_length("Watermark.parent_id", frame.parent_id)
    return to_watermark(frame)


def _check_count(name: str, count: int, most: int) -> None:
    if count > most:
        raise SyncArgumentError(f"{count} in one call", where=name, hint=f"send {most} at most")
