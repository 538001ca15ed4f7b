"""`NodeCalls`: the client's side of RelayNode: publishing, subscriptions and archive hand-off.

Source: decisions P37, J8, H17.
"""

import secrets
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence

import grpc

from luxrelay.base.proto import relay_node_pb2 as node_pb
from luxrelay.base.proto.relay_node_pb2_grpc import RelayNodeStub
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.storage_receipt import TIMEOUT_MS, ReplicaRequest, replica_request
from luxrelay.errors import ReplicationError, SyncArgumentError
from luxrelay.sync.following import FollowEvent, SubscribeWanted
from luxrelay.sync.messages import PublishItem, PublishReceipt, QuotaUse, Watermark
from luxrelay.sync.policy_exchange import ROUNDS_MAX
from luxrelay.sync.rpc.config import (
    FRAME_BYTES_MAX,
    QUOTAS_MAX,
    RECEIPTS_MAX,
    WATERMARKS_MAX,
    require,
    require_id,
)
from luxrelay.sync.rpc.connection import RelayConnection, Streaming
from luxrelay.sync.rpc.deadlines import with_idle_timeout
from luxrelay.sync.rpc.frames import publish_frames, to_quota, to_receipt, to_watermark
from luxrelay.sync.rpc.replica_frames import from_replica_request, to_replicated
from luxrelay.sync.rpc.subscription_frames import from_wanted, to_events


class NodeCalls(RelayConnection):
    """The calls of RelayNode."""

    def publish(
        self,
        items: Iterable[PublishItem],
        *,
        replicas: int | None = None,
        trusted_relays: Sequence[str] = (),
        wait_s: float = TIMEOUT_MS / 1000,
    ) -> list[PublishReceipt]:
        """Return one receipt an item, in order, after the node has dealt with all of them.

        The deadline grows with what is sent: ``publish_s`` for each request it takes.

        Args:
            items: The signed messages.
            replicas: Relays that must have synced each message; by default the node decides.
            trusted_relays: The peer ids whose storage receipts count; by default those that the
                node names.
            wait_s: How long the node waits for the replicas of each request, 30 s at most.

        Raises:
            ReplicationError: a stored message has too few valid storage receipts; publish it again.
            SyncArgumentError: an item is above the limits of LP-6411 §5, or its parent has not
                20 bytes; nothing was sent.
            SyncUnreachableError: no answer in time; items may or may not have been taken, and
                publishing them again is harmless.
            SyncRemoteError: the node takes no messages, or answered with something else.

        Source: P37.

        """
        config = self.config
        checked = [_checked(item) for item in items]
        size = sum(len(item.header) + len(item.blob) + len(item.sidecar) for item in checked)
        rounds = 1 + len(checked) // config.publish_items + size // config.publish_bytes
        if (wanted := _wanted(replicas, trusted_relays, wait_s)) is not None:
            return self._publish_replicated(checked, wanted)
        sent: list[int] = []

        def requests() -> Iterator[node_pb.PublishRequest]:
            sent.clear()
            for frame in publish_frames(checked, config.publish_items, config.publish_bytes):
                sent.append(len(frame.items))
                yield frame

        receipts: list[PublishReceipt] = []
        answered = 0
        for answer in self._stream(
            lambda channel: RelayNodeStub(channel).Publish(
                requests(), timeout=config.publish_s * rounds
            ),
            None,
        ):
            if answered >= len(sent) or len(answer.receipts) != sent[answered]:
                raise self._bad("receipts that do not match the items")
            try:
                receipts += [to_receipt(each) for each in answer.receipts]
            except ValueError as error:
                raise self._bad(str(error)) from None
            answered += 1
        if answered != len(sent):
            raise self._bad("the stream ended before every item had its receipt")
        return receipts

    def _publish_replicated(
        self, items: Sequence[PublishItem], wanted: ReplicaRequest
    ) -> list[PublishReceipt]:
        config = self.config
        frames = list(publish_frames(items, config.publish_items, config.publish_bytes))
        timeout_s = (config.publish_s + wanted.timeout_ms / 1000) * max(1, len(frames))

        def start(channel: grpc.Channel) -> Streaming[node_pb.ReplicatedReceipts]:
            requests = (from_replica_request(each, wanted) for each in frames)
            return RelayNodeStub(channel).PublishReplicated(requests, timeout=timeout_s)

        receipts: list[PublishReceipt] = []
        short: list[ReplicationError] = []
        try:
            for frame, reply in zip(frames, self._stream(start, None), strict=True):
                try:
                    headers = [each.header for each in frame.items]
                    receipts += to_replicated(reply).verified(wanted, headers)
                except ReplicationError as error:
                    receipts += error.receipts
                    short.append(error)
        except ValueError:
            raise self._bad("receipts that do not match the items") from None
        if short:
            worst = min(short, key=lambda each: each.copies)
            worst.receipts = receipts
            raise worst
        return receipts

    def _follow(self, wanted: SubscribeWanted) -> Generator[FollowEvent]:
        """Yield the node's events, as `RelaySyncClient.subscribe` does without filling gaps."""
        request = from_wanted(wanted)
        silence_s = self.config.silence_s
        for frame in self._stream(
            lambda channel: with_idle_timeout(RelayNodeStub(channel).Subscribe(request), silence_s),
            None,
        ):
            try:
                events = to_events(frame)
            except ValueError as error:
                raise self._bad(str(error)) from None
            yield from events

    def get_receipts(self, digests: Sequence[bytes]) -> list[PublishReceipt]:
        """Return what has become of messages this node took, in the order of ``digests``.

        ``seen_back`` grows while peers announce the message to the node. A message the node does
        not remember has the verdict *ignore* and nothing stored.

        Args:
            digests: SHA3-256 of each header as published, 32 bytes, 1,000 at most.

        Raises:
            SyncArgumentError: too many, or one that has not 32 bytes.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: the node keeps no receipts, or an answer that cannot be used.

        """
        require("len(digests)", len(digests), 0, RECEIPTS_MAX)
        for each in digests:
            require_id("digest", each, c.HASH_BYTES)
        request = node_pb.ReceiptsRequest(digests=digests)
        answer = self._unary(
            lambda channel: RelayNodeStub(channel).GetReceipts(request, timeout=self.config.call_s)
        )
        try:
            receipts = [to_receipt(each) for each in answer.receipts]
        except ValueError as error:
            raise self._bad(str(error)) from None
        if [each.digest for each in receipts] != list(digests):
            raise self._bad("receipts of other messages")
        return receipts

    def get_quotas(self, accounts: Sequence[bytes]) -> list[QuotaUse]:
        """Return what the node has counted of prepaid quotas, in the order of ``accounts``.

        Args:
            accounts: The quotas' hashes, 32 bytes, 1,000 at most.

        Raises:
            SyncArgumentError: too many, or one that has not 32 bytes.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: the node takes no messages, or its answer cannot be used.

        Source: S7.

        """
        require("len(accounts)", len(accounts), 0, QUOTAS_MAX)
        for each in accounts:
            require_id("account", each, c.HASH_BYTES)
        request = node_pb.QuotasRequest(accounts=accounts)
        answer = self._unary(
            lambda channel: RelayNodeStub(channel).GetQuotas(request, timeout=self.config.call_s)
        )
        if [each.account for each in answer.quotas] != list(accounts):
            raise self._bad("the use of other quotas")
        return [to_quota(each) for each in answer.quotas]

    def _exchange_policies(self, opening: bytes, answer: Callable[[bytes], bytes]) -> None:
        """Send a frame, then the ``answer`` to each reply, until neither side has more to say."""
        request = node_pb.PolicyExchange.FromString(opening)

        def call(channel: grpc.Channel) -> node_pb.PolicyExchange:
            return RelayNodeStub(channel).ExchangePolicies(request, timeout=self.config.call_s)

        for _ in range(ROUNDS_MAX):
            frame = answer(self._unary(call).SerializeToString())
            sent, request = request, node_pb.PolicyExchange.FromString(frame)
            if request == sent or not request.namespaces:
                return

    def set_watermarks(self, watermarks: Sequence[Watermark]) -> list[Watermark]:
        """Return the watermarks as they stand, durably, after the relay has taken these.

        What a relay holds beyond its time waits for the archive below its watermark
        (``held=True`` in `RelaySyncClient.sync_page` reads it). A watermark never goes back.

        Raises:
            SyncArgumentError: more than 1,000, or an id that has not 20 bytes.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: the relay does not allow setting watermarks, or its answer is invalid.

        Source: J8, P42.

        """
        require("len(watermarks)", len(watermarks), 0, WATERMARKS_MAX)
        request = node_pb.WatermarksRequest()
        for each in watermarks:
            require_id("namespace_id", each.namespace_id, c.NAMESPACE_BYTES)
            require_id("parent_id", each.parent_id, c.NAMESPACE_BYTES)
            require("seq", each.seq or 0, 0, c.MAX_U64)
            request.watermarks.add(
                namespace_id=each.namespace_id,
                parent_id=each.parent_id,
                seq=each.seq or 0,
                drop=each.seq is None,
            )
        answer = self._unary(
            lambda channel: RelayNodeStub(channel).SetWatermarks(
                request, timeout=self.config.publish_s
            )
        )
        try:
            stand = [to_watermark(each) for each in answer.watermarks]
        except ValueError as error:
            raise self._bad(str(error)) from None
        if [each.namespace_id for each in stand] != [each.namespace_id for each in watermarks]:
            raise self._bad("watermarks of other namespaces")
        return stand

    def set_holds(self, add: Sequence[str] = (), drop: Sequence[str] = ()) -> list[str]:
        """Return the relay's holds, durably, after it has added and dropped these.

        A hold gives each lane of some topics, also of later ones, a watermark of 0 until it has its
        own. Without arguments the holds are only listed.

        Args:
            add: Each ``all``, ``pattern:/fleet/**``, or ``parent:`` and a topic's id as hex.
            drop: Holds to end, with the watermarks that no other hold covers.

        Raises:
            SyncUnreachableError: no answer in time.
            SyncRemoteError: the relay does not allow a handoff, or refuses one of these.

        """
        request = node_pb.WatermarksRequest(holds=node_pb.HoldChanges(add=add, drop=drop))
        answer = self._unary(
            lambda channel: RelayNodeStub(channel).SetWatermarks(
                request, timeout=self.config.publish_s
            )
        )
        return list(answer.holds.holds)


def _wanted(
    replicas: int | None, trusted_relays: Sequence[str], wait_s: float
) -> ReplicaRequest | None:
    """Return the request for `PublishReplicated`, which alone can name a number, also 1."""
    if replicas is None and not trusted_relays:
        return None
    try:
        count = 1 if replicas is None else replicas
        wanted = replica_request(count, trusted_relays, wait_s, secrets.token_bytes)
    except ValueError as error:
        raise SyncArgumentError(f"expected {error}", where="replicas") from None
    return wanted or ReplicaRequest(replicas=1)


def _checked(item: PublishItem) -> PublishItem:
    require("len(header)", len(item.header), 0, c.MAX_HEADER_BYTES)
    require("len(blob)", len(item.blob), 0, c.MAX_WIRE_BLOB_BYTES)
    require("len(sidecar)", len(item.sidecar), 0, c.MAX_BLOB_BYTES)
    together = len(item.blob) + len(item.sidecar)
    require("len(blob) + len(sidecar)", together, 0, FRAME_BYTES_MAX - 2 * c.MAX_HEADER_BYTES)
    if item.parent_id:
        require_id("parent_id", item.parent_id, c.NAMESPACE_BYTES)
    return item
