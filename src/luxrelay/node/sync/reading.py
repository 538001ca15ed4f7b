"""`SyncServicer`: the calls of RelaySync, from a store.

Source: LP-6421 §2.2; decisions P18, P22, P23, P35, J6; 21-18 to 21-24, 21-53, 21-56.
"""

from collections.abc import Callable, Container, Iterator
from dataclasses import replace
from functools import partial
from math import ceil
from typing import Final

import grpc

from luxrelay.base.limits.fairness import is_recent
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncServicer
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.kzg_blob import claims
from luxrelay.bus.header import MessageId, NamespaceId, message_id
from luxrelay.bus.policies.policy_pages import PolicySource, page_of
from luxrelay.bus.seq_ranges import union
from luxrelay.errors import SyncArgumentError
from luxrelay.node.sync.backing import ArchiveFallback, Hold, StoreHead, SyncStore
from luxrelay.node.sync.callers import CallerIdentity, ProvenValidators
from luxrelay.node.sync.calls import CallTracker, ServedCall
from luxrelay.node.sync.changed_heads_answers import ChangedHeadsAnswers
from luxrelay.node.sync.displaced_answers import list_displaced
from luxrelay.node.sync.listing_answers import ListingAnswers
from luxrelay.node.sync.pages import PageReader, ServedPageRequest, to_frame
from luxrelay.node.sync.reconciling import ReconcileService
from luxrelay.node.sync.resolved_answers import Resolver, get_resolved
from luxrelay.node.sync.set_answers import ANSWER_BYTES, SetAnswers, check_length
from luxrelay.node.sync.topic_answers import Directory, list_topics
from luxrelay.sync.negentropy import ReconcileConfig
from luxrelay.sync.reconcile import TreeConfig
from luxrelay.sync.rpc.config import FRAME_BYTES_MAX, SyncServerConfig
from luxrelay.sync.rpc.seal_calls import Sealer, get_seal
from luxrelay.sync.rpc.uplink import BlobUplink

HEAD_BYTES: Final = 160
"""The approximate bytes that a head takes on the wire."""
BLOB_PART_BYTES: Final = 32 * 1024
"""Bytes of a blob in one frame of GetBlobParts: two seconds of 128 kbit/s."""
RECENT_MESSAGES: Final = 1_000
"""A reader this close to a head that is itself recent asks for recent messages (P32)."""
_SPECIFIED_FIELDS: Final = 5
"""The fields of LP-6421's SyncRequest."""


class SyncServicer(RelaySyncServicer):
    """Answers from ``store``; without one every call is UNIMPLEMENTED (21-56)."""

    def __init__(
        self,
        store: SyncStore | None,
        config: SyncServerConfig,
        calls: CallTracker,
        clock_ms: Callable[[], int],
        *,
        subscribed: Container[NamespaceId] = frozenset(),
        uplink: BlobUplink,
        beyond: ArchiveFallback | None = None,
        hold: Hold | None = None,
        before_head: Callable[[NamespaceId], None] | None = None,
        network: str = "",
        directory: Directory | None = None,
        documents: PolicySource | None = None,
        resolver: Resolver | None = None,
        sealer: Sealer | None = None,
    ) -> None:
        self._store = store
        self._directory, self._documents, self._resolver = directory, documents, resolver
        self._sealer = sealer
        self._uplink = uplink
        self._beyond = beyond
        self._hold = hold
        self._before_head = before_head
        self._network = network
        self._subscribed = subscribed
        self._config = config
        self._validators = ProvenValidators(config.validators, config.validator_keys)
        self._calls = calls
        self._clock_ms = clock_ms
        self._sets = SetAnswers(config, calls.counters)
        self._listings = ListingAnswers(config, calls.counters)
        self._changes = ChangedHeadsAnswers(directory, config.heads_read)
        self._desk = ReconcileService(
            config.reconciles_max,
            ReconcileConfig(ranges_max=config.reconcile_ranges_max),
            TreeConfig(),
            clock_ms,
        )

    def SyncNamespace(  # type: ignore[override]  # noqa: N802 - encoded already; see service.py
        self, request: pb.SyncRequest, context: grpc.ServicerContext
    ) -> Iterator[bytes]:
        """Stream one page in encoded frames; the last one is its status."""
        with self._calls.call(
            "SyncNamespace", context, stream=True, weigh=partial(self._weigh, request)
        ) as call:
            store, margin_s = self._open_store(call), self._config.deadline_margin_s
            page = ServedPageRequest.check(request, self._config, store.cursor_key)
            page = replace(page, new_packs=call.new_packs)
            _refuse_unseen_lanes(request, store, call)
            reader: PageReader = PageReader(
                store,
                self._config,
                page,
                turns=lambda: call.page_turn(begun=reader.messages > 0),
                beyond=self._beyond,
                delay=call.take_delay,
                now_ms=self._clock_ms(),
                stop=lambda: context.time_remaining() < margin_s or call.too_slow(),
            )
            try:
                yield from call.streamed(reader.frames())
            finally:
                self._calls.counters.sent(messages=reader.messages, size_bytes=reader.size_bytes)

    def GetMessages(  # noqa: N802 - the name of the specification
        self, request: pb.GetMessagesRequest, context: grpc.ServicerContext
    ) -> pb.GetMessagesResponse:
        """Return messages by id, as many as one answer holds."""
        with self._calls.call("GetMessages", context) as call:
            with call.turn() as turn:
                answer = self._get_messages(request, self._open_store(call))
                turn.read(answer.ByteSize())
            if self._beyond is not None and request.ids and answer.missing:
                self._complete_from_archive(self._beyond, answer)
            call.require_readable(answer.found)
            return answer
        raise AssertionError  # the call above returns or aborts

    def GetNamespaceHead(  # noqa: N802 - the name of the specification
        self, request: pb.NamespaceHeadRequest, context: grpc.ServicerContext
    ) -> pb.NamespaceHeadResponse:
        """Return the head of one namespace; senders sign by it, so it waits for a catch-up."""
        with self._calls.call("GetNamespaceHead", context) as call:
            check_length("NamespaceHeadRequest.namespace_id", request.namespace_id)
            if self._hold is not None:
                # Outside of a turn, and a refusal with its reason comes before the deadline.
                early = self._hold(context.time_remaining() / 2)
                if not early.accepted:
                    call.refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, early.reason)
            with call.turn():
                if self._before_head is not None:
                    self._before_head(NamespaceId(request.namespace_id))
                head = self._open_store(call).head(NamespaceId(request.namespace_id))
                self._calls.counters.sent(heads=1)
                answer = self._head(head, self._clock_ms())
                answer.network = self._network
                return answer
        raise AssertionError  # the call above returns or aborts

    def ListHeads(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.ListHeadsRequest, context: grpc.ServicerContext
    ) -> Iterator[pb.NamespaceHeadResponse]:
        """Stream heads in the order of their ids."""
        with self._calls.call("ListHeads", context, stream=True) as call:
            if request.parent_id:
                check_length("ListHeadsRequest.parent_id", request.parent_id)
            store, head = self._open_store(call), partial(self._head, now_ms=self._clock_ms())
            yield from self._listings.frames(request, store, call, head, lambda _: HEAD_BYTES)

    def ListChangedHeads(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.ListChangedHeadsRequest, context: grpc.ServicerContext
    ) -> pb.ListChangedHeadsResponse:
        """Return a page of the heads that have changed after a cursor."""
        with self._calls.call("ListChangedHeads", context) as call, call.turn() as turn:
            store, now_ms = self._open_store(call), self._clock_ms()
            if store._following is None:  # noqa: SLF001  no user needs it
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this store keeps no log of changes")
            page, heads = self._changes.page(store, request, now_ms)
            page.heads.extend(self._head(head, now_ms) for head in heads)
            turn.read(page.ByteSize() if heads or page.horizon.last_forgotten else 0)
            if heads:  # an empty poll serves nothing
                self._calls.counters.sent(heads=len(heads))
            return page
        raise AssertionError  # the call above returns or aborts

    def ListHeld(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.ListHeldRequest, context: grpc.ServicerContext
    ) -> Iterator[pb.HeldNamespace]:
        """Stream interval lists in the order of the namespaces' ids."""
        with self._calls.call("ListHeld", context, stream=True) as call:
            if request.parent_id:
                check_length("ListHeldRequest.parent_id", request.parent_id)
            store = self._open_store(call)
            held = partial(self._sets.held, store=store)
            yield from self._listings.frames(request, store, call, held, pb.HeldNamespace.ByteSize)

    def GetDigests(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.DigestsRequest, context: grpc.ServicerContext
    ) -> pb.DigestsResponse:
        """Return digests of blocks of 256 sequences."""
        with self._calls.call("GetDigests", context) as call, call.turn():
            check_length("DigestsRequest.namespace_id", request.namespace_id)
            return self._sets.digests(request, self._open_store(call), self._clock_ms())
        raise AssertionError  # the call above returns or aborts

    def ListDisplaced(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.ListDisplacedRequest, context: grpc.ServicerContext
    ) -> pb.ListDisplacedResponse:
        """Return a page of the messages that lost their slot."""
        with self._calls.call("ListDisplaced", context) as call, call.turn() as turn:
            if (losers := self._open_store(call).losers) is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this store keeps no displaced messages")
            page = list_displaced(losers, request, self._time_of(request))
            call.require_readable(each.message for each in page.messages)
            turn.read(page.ByteSize())
            if page.messages:  # an empty poll serves nothing
                self._calls.counters.sent(messages=len(page.messages), size_bytes=page.ByteSize())
            return page
        raise AssertionError  # the call above returns or aborts

    def ListTopics(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.ListTopicsRequest, context: grpc.ServicerContext
    ) -> pb.ListTopicsResponse:
        """Return a page of the names of topics."""
        with self._calls.call("ListTopics", context) as call, call.turn() as turn:
            if self._directory is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this server knows no names of topics")
            page = list_topics(self._directory, request)
            turn.read(page.ByteSize())
            return page
        raise AssertionError  # the call above returns or aborts

    def ListPolicyDocuments(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.PolicyDocumentsRequest, context: grpc.ServicerContext
    ) -> pb.PolicyDocuments:
        """Return a page of the signed documents by which a reader checks a topic's writers."""
        with self._calls.call("ListPolicyDocuments", context) as call, call.turn() as turn:
            if (source := self._documents) is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this server has no policies")
            name = NamespaceId(request.namespace_id)
            page = page_of(source.chains().get(name), request.cursor)
            turn.read(sum(map(len, page.documents)))
            return pb.PolicyDocuments(
                documents=page.documents,
                next_cursor=page.cursor,
                has_more=page.has_more,
                network=source.network,
                followed=name in source.followed,
            )
        raise AssertionError  # the call above returns or aborts

    def GetResolved(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.ResolvedRequest, context: grpc.ServicerContext
    ) -> pb.Resolved:
        """Return whether the relay has all messages of a period."""
        with self._calls.call("GetResolved", context) as call, call.turn() as turn:
            if self._resolver is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this server has no resolved time")
            found = get_resolved(self._resolver, request)
            turn.read(found.ByteSize())
            return found
        raise AssertionError  # the call above returns or aborts

    def GetSeal(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.SealRequest, context: grpc.ServicerContext
    ) -> pb.SealPart:
        """Return one part of a seal; it takes no turn while it waits for another relay."""
        with self._calls.call("GetSeal", context) as call:
            if self._sealer is None:
                call.refuse(grpc.StatusCode.UNIMPLEMENTED, "this server signs no seals")
            found = get_seal(self._sealer, request)
            with call.turn() as turn:
                turn.read(found.ByteSize())
            return found
        raise AssertionError  # the call above returns or aborts

    def GetBlob(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.GetBlobRequest, context: grpc.ServicerContext
    ) -> pb.GetBlobResponse:
        """Return one blob of our own store; a peer's question is never passed on (P28)."""
        with self._calls.call("GetBlob", context) as call:
            with call.turn() as turn:
                check_length("GetBlobRequest.commitment", request.commitment, c.HASH_BYTES)
                blob = self._open_store(call).get_blob(request.commitment, self._clock_ms())
                turn.read(len(blob or b""))
            if request.commitment == c.ZERO_HASH:  # of the empty blob, which has no row (H11)
                blob = b""
            elif blob is None and self._beyond is not None:
                blob = self._beyond.blob(request.commitment)
            if blob and _withheld(blob, request):
                blob = None
            call.require_readable_blob(blob)
            self._calls.counters.sent(size_bytes=len(blob or b""))
            return pb.GetBlobResponse(found=blob is not None, blob=blob or b"")
        raise AssertionError  # the call above returns or aborts

    def GetBlobParts(  # noqa: N802 - the name in relay_sync.proto
        self, request: pb.GetBlobPartsRequest, context: grpc.ServicerContext
    ) -> Iterator[pb.BlobPart]:
        """Stream a part of one blob of our own store in small frames."""
        with self._calls.call("GetBlobParts", context, stream=True) as call:
            with call.turn() as turn:
                check_length("GetBlobPartsRequest.commitment", request.commitment, c.HASH_BYTES)
                blob = self._open_store(call).get_blob(request.commitment, self._time_of(request))
                part = _part_of(blob or b"", request)
                turn.read(len(part))
            if blob is None and self._beyond is not None:
                blob = self._beyond.blob(request.commitment)
                part = _part_of(blob or b"", request)
            if blob is None or _withheld(blob, request):
                yield pb.BlobPart()
                return
            call.require_readable_blob(blob)
            total = len(blob)
            later_s = self._uplink.begin(
                request.commitment,
                call.caller.name,
                len(part),
                must=not request.may_wait,
                measured=False,
            )
            if later_s:
                yield pb.BlobPart(found=True, total=total, later_ms=ceil(1000 * later_s))
                return
            left = len(part)
            try:
                yield pb.BlobPart(found=True, total=total)
                for start in range(0, len(part), BLOB_PART_BYTES):
                    piece = bytes(part[start : start + BLOB_PART_BYTES])
                    yield pb.BlobPart(part=piece)
                    left -= len(piece)
                    self._calls.counters.sent(size_bytes=len(piece))
            finally:
                most = not left and 2 * len(part) >= total
                self._uplink.handed(request.commitment, len(part) - left, most=most)

    def Reconcile(  # noqa: N802 - the name in relay_sync.proto
        self, request_iterator: Iterator[pb.ReconcileRequest], context: grpc.ServicerContext
    ) -> Iterator[pb.ReconcileReply]:
        """Answer the messages of one reconciliation."""
        with self._calls.call("Reconcile", context, stream=True) as call:
            yield from self._desk.serve(request_iterator, self._open_store(call), call)

    def _time_of(
        self, request: pb.GetBlobPartsRequest | pb.GetMessagesRequest | pb.ListDisplacedRequest
    ) -> int:
        """Return the time that decides what has expired; at 0, nothing that is stored has."""
        return 0 if request.held else self._clock_ms()

    def _get_messages(
        self, request: pb.GetMessagesRequest, store: SyncStore
    ) -> pb.GetMessagesResponse:
        count = len(request.ids) + len(request.content_ids)
        if count > self._config.ids_max:
            raise SyncArgumentError(
                f"{count} ids in one call",
                where="GetMessagesRequest.ids",
                hint=f"send {self._config.ids_max} at most",
            )
        for each in (*request.ids, *request.content_ids):
            check_length("GetMessagesRequest.ids", each, c.HASH_BYTES)
        if request.content_ids:
            if request.ids:
                raise SyncArgumentError(
                    "ids of both kinds in one call",
                    where="GetMessagesRequest",
                    hint="send ids or content_ids",
                )
            return self._sets.contents(request, store, self._time_of(request))
        now_ms = self._clock_ms()
        wanted = [MessageId(each) for each in dict.fromkeys(request.ids)]
        answer = pb.GetMessagesResponse()
        size = 0
        while wanted and size < ANSWER_BYTES:
            asked = wanted[: self._config.ids_read]
            rows, missing = store.get_messages(asked, now_ms)
            told = set(missing)
            answer.missing.extend(missing)
            for row in rows:
                row_bytes = len(row.header_bytes) + len(row.blob or row.excerpt)
                slot = message_id(row.namespace_id, row.seq)
                # A slot of several candidates too large for one answer is sent in part.
                if size + row_bytes > FRAME_BYTES_MAX - 64 * 1024 or size >= ANSWER_BYTES:
                    if slot not in told:
                        break
                    continue
                told.add(slot)
                answer.found.append(to_frame(row))
                size += row_bytes
            wanted = [each for each in wanted if each not in told]
            if not told:
                break
        answer.omitted.extend(wanted)
        self._calls.counters.sent(messages=len(answer.found), size_bytes=size)
        return answer

    def _complete_from_archive(
        self, beyond: ArchiveFallback, answer: pb.GetMessagesResponse
    ) -> None:
        """Complete an answer by what is missing here; what was not looked for is omitted."""
        wanted = [MessageId(each) for each in answer.missing]
        rows, missing = beyond.slots(wanted)
        told, size, count = set(missing), answer.ByteSize(), len(answer.found)
        for row in rows:
            size += len(row.header_bytes) + len(row.blob or row.excerpt)
            if size > FRAME_BYTES_MAX - 64 * 1024:
                break
            told.add(message_id(row.namespace_id, row.seq))
            answer.found.append(to_frame(row))
        del answer.missing[:]
        answer.missing.extend(missing)
        answer.omitted.extend(each for each in wanted if each not in told)
        sent = sum(len(each.header) + len(each.blob_data) for each in answer.found[count:])
        self._calls.counters.sent(messages=len(answer.found) - count, size_bytes=sent)

    def _weigh(self, request: pb.SyncRequest, caller: CallerIdentity) -> float:
        """Return the share of a page request (LP-6421 §6.2; P32, P33)."""
        now_ms = self._clock_ms()
        namespace = request.lanes[0].namespace_id if request.lanes else request.namespace_id
        store, subscribed, recent = self._store, False, is_recent(request.from_timestamp, now_ms)
        if store is not None and len(namespace) == c.NAMESPACE_BYTES:
            head = store.head(NamespaceId(namespace))
            subscribed = head.parent in self._subscribed
            if request.from_seq and not request.lanes:
                # A client that lacks only the newest messages is asking for recent ones.
                behind = head.latest_seq - min(request.from_seq, head.latest_seq)
                fresh = is_recent(head.latest_timestamp, now_ms)
                recent |= fresh and behind <= RECENT_MESSAGES
        validator = self._validators.has(caller)
        if validator:
            self._calls.counters.validator()
        return self._config.fairness.weight(
            validator=validator,
            recent=recent,
            subscribed=subscribed,
        )

    def _head(self, head: StoreHead, now_ms: int) -> pb.NamespaceHeadResponse:
        erased = [seq for each in union(head.erased, head.partly_erased) for seq in each]
        return pb.NamespaceHeadResponse(
            earliest_seq=head.earliest_seq,
            contiguous_seq=head.contiguous_seq,
            latest_seq=head.latest_seq,
            finalized_seq=head.finalized_seq,
            latest_header_hash=head.latest_header_hash if head.latest_seq else b"",
            latest_timestamp=head.latest_timestamp,
            window_start_ms=max(0, now_ms - self._config.window_ms_of(head.parent)),
            namespace_id=head.namespace_id,
            parent_id=head.parent,
            messages=head.messages,
            size_bytes=head.size_bytes,
            watermark=self._open().watermark(head.namespace_id),
            floor_seq=head.floor,
            newest_timestamp=head.newest_ms if head.newest_ms > head.latest_timestamp else 0,
            floor_ms=head.floor_ms,
            evicted_seq=max([head.evicted_seq, *(last for _, last in head.erased)]),
            erased=erased,
            partly_erased=[seq for each in head.partly_erased for seq in each],
            erasures=[number for each in head.erasures for number in each],
            pauses=[number for each in head.pauses for number in each],
        )

    def _open_store(self, call: ServedCall) -> SyncStore:
        if self._store is None:
            call.refuse(
                grpc.StatusCode.UNIMPLEMENTED, "this relay holds no messages; ask another relay"
            )
        return self._store

    def _open(self) -> SyncStore:
        assert self._store is not None, "a head came from it"
        return self._store


def _withheld(blob: bytes, request: pb.GetBlobRequest | pb.GetBlobPartsRequest) -> bool:
    """Whether it is a KZG blob that the caller would check by SHA3, and blame us for."""
    return not request.kzg and claims(request.commitment, blob)


def _part_of(blob: bytes, request: pb.GetBlobPartsRequest) -> memoryview:
    """Return the bytes that are asked for.

    Raises:
        SyncArgumentError: they begin behind the end.

    """
    if blob and request.offset >= len(blob):
        raise SyncArgumentError(
            f"byte {request.offset} of {len(blob)}",
            where="GetBlobPartsRequest.offset",
            hint="ask from 0 to the length less one",
        )
    end = request.offset + request.count if request.count else len(blob)
    return memoryview(blob)[request.offset : end]


def _refuse_unseen_lanes(request: pb.SyncRequest, store: SyncStore, call: ServedCall) -> None:
    """Refuse a topic that has only lanes to a caller that knows none, and would take it for empty.

    Our client always sets ``max_frame_messages``, which LP-6421 does not have.
    """
    if any(field.number > _SPECIFIED_FIELDS for field, _ in request.ListFields()):
        return
    topic = NamespaceId(request.namespace_id)
    heads = () if store.head(topic).latest_seq else store.heads(topic, b"", 2)[0]
    if lane := next((each.namespace_id for each in heads if each.namespace_id != topic), None):
        call.refuse(
            grpc.StatusCode.FAILED_PRECONDITION,
            "the messages of this namespace are in lanes, one for each sender, such as "
            f"{lane.hex()}; list them with ListHeads, and ask for each by its own id",
        )
