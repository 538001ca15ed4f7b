"""`RelaySyncClient`: the gRPC client of one relay.

Every failure raises one of two errors with the relay's address: `SyncUnreachableError` when the
relay is unreachable, busy or too slow (retry, or ask another), and `SyncRemoteError` when its
response is invalid (ask another). Responses are checked for namespace, order, range and size. The
caller verifies the messages themselves.

Source: LP-6421 §2.2, §2.3; LP-6440; decisions P18, P22, P23, P24, P37, P38.
"""

import time
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing, suppress
from dataclasses import replace
from itertools import pairwise
from typing import Final

import grpc

from luxrelay.base.proto import relay_gateway_pb2 as gateway_pb
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_gateway_pb2_grpc import RelayGatewayStub
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import constants as c
from luxrelay.bus.header import MessageId, MsgHeader, NamespaceId, message_id
from luxrelay.bus.seq_ranges import ToldGaps
from luxrelay.errors import HeaderError, SyncArgumentError, SyncRemoteError, SyncUnreachableError
from luxrelay.sync.following import (
    Followed,
    FollowedDropped,
    FollowedGap,
    FollowedLive,
    FollowEvent,
    SubscribeWanted,
)
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import (
    FoundPage,
    LanePage,
    LaneRange,
    PageFlow,
    SyncPage,
    WireMessage,
)
from luxrelay.sync.rpc.changed_heads_calls import ChangedHeadsCalls
from luxrelay.sync.rpc.config import (
    IDS_MAX,
    LANES_MAX,
    PAGE_BYTES_MAX,
    PAGE_MESSAGES_DEFAULT,
    PAGE_MESSAGES_MAX,
    require,
    require_id,
)
from luxrelay.sync.rpc.connection import RelayConnection, Streaming
from luxrelay.sync.rpc.deadlines import with_idle_timeout
from luxrelay.sync.rpc.displaced_calls import DisplacedCalls
from luxrelay.sync.rpc.frames import (
    PageCheck,
    read_page_frame,
    to_head,
    to_message,
)
from luxrelay.sync.rpc.listing_frames import listing_entries
from luxrelay.sync.rpc.node_calls import NodeCalls
from luxrelay.sync.rpc.resolved_calls import ResolvedCalls
from luxrelay.sync.rpc.scope import CallScope
from luxrelay.sync.rpc.set_calls import SetCalls
from luxrelay.sync.rpc.topic_calls import TopicCalls

_SYNC_NAMESPACE: Final = "/lux.relay.v1.RelaySync/SyncNamespace"
"""Called without the stub, which would create a protobuf object for each message."""
SENDER_CURSOR_BYTES: Final = c.NAMESPACE_BYTES + 8 + c.HASH_BYTES
"""Namespace, sequence and content id of a message."""
TIME_CURSOR_BYTES: Final = 8 + SENDER_CURSOR_BYTES
"""The size of a sender's cursor that is preceded by the timestamp."""


class SearchCalls(RelayConnection):
    """The search call of RelayGateway, served by a gRPC gateway or an archive's sync port."""

    def search(
        self,
        sender: bytes = b"",
        *,
        from_time: int = 0,
        to_time: int = 0,
        limit: int = 0,
        cursor: bytes = b"",
        descending: bool = False,
    ) -> FoundPage:
        """Return a page of a sender's messages by namespace and sequence, or of all by time.

        Args:
            sender: The sender's address, 20 bytes; empty for a search by time.
            from_time: Inclusive lower bound of header timestamps, Unix milliseconds.
            to_time: Inclusive upper bound, Unix milliseconds; 0 for none.
            limit: At most this many messages; 0 for the server's default.
            cursor: ``next_cursor`` of the previous page; the other arguments must be the same.
            descending: The newest first; only for a search by time.

        Raises:
            SyncArgumentError: a value is out of range.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: the server has no search, or its answer is invalid.

        Source: P38.

        """
        if sender:
            require_id("sender", sender, c.ADDRESS_BYTES)
        length = SENDER_CURSOR_BYTES if sender else TIME_CURSOR_BYTES
        if cursor:
            require_id("cursor", cursor, length)
        for name, value in (("from_time", from_time), ("to_time", to_time)):
            require(name, value, 0, c.MAX_U64)
        require("limit", limit, 0, PAGE_MESSAGES_MAX)
        request = gateway_pb.SearchRequest(
            sender=sender, from_timestamp=from_time, to_timestamp=to_time, limit=limit,
            cursor=cursor, descending=descending,
        )  # fmt: skip
        answer = self._unary(
            lambda channel: RelayGatewayStub(channel).SearchMessages(
                request, timeout=self.config.page_s
            )
        )
        if descending and not answer.descending:
            raise _ascends_only(self.address)
        if len(answer.messages) > (limit or PAGE_MESSAGES_MAX):
            raise self._bad(f"{len(answer.messages)} messages instead of {limit}")
        next_cursor = answer.next_cursor
        if answer.has_more != bool(next_cursor) or len(next_cursor) not in {0, length}:
            raise self._bad("a cursor that is none")
        if (
            next_cursor
            and cursor
            and (next_cursor >= cursor if descending else next_cursor <= cursor)
        ):
            raise self._bad("the cursor does not move on")
        try:
            messages = [to_message(each) for each in answer.messages]
        except ValueError as error:
            raise self._bad(str(error)) from None
        return FoundPage(messages=messages, next_cursor=next_cursor, partial=answer.partial)


class RelaySyncClient(
    SetCalls, NodeCalls, SearchCalls, DisplacedCalls, ChangedHeadsCalls, TopicCalls, ResolvedCalls
):
    """A relay at ``host:port``; connects on first use, may be shared by threads, pickles.

    Args:
        address: ``host:port``; an IPv6 address in brackets.
        config: Deadlines and sizes.
        tls: The trusted authorities and the client's certificate, or a function that returns the
            current ones and does not block; None for plain text.

    Raises:
        SyncArgumentError: the address is not of that form.

    Source: P37.

    """

    def sync_page(
        self,
        namespace_id: bytes,
        from_seq: int = 0,
        to_seq: int = 0,
        max_messages: int = 0,
        *,
        from_time: int = 0,
        to_time: int = 0,
        cursor: bytes = b"",
        descending: bool = False,
        max_bytes: int = 0,
        held: bool = False,
        deadline_s: float | None = None,
        flow: PageFlow | None = None,
        scope: CallScope | None = None,
    ) -> SyncPage:
        """Return one page of a namespace: messages in order of sequence and how it ended.

        Args:
            namespace_id: 20 bytes.
            from_seq: Exclusive lower bound.
            to_seq: Inclusive upper bound; 0 for the relay's latest.
            max_messages: At most this many; 0 for 1,000, never above 10,000.
            from_time: Inclusive lower bound of header timestamps, Unix milliseconds.
            to_time: Inclusive upper bound, Unix milliseconds; 0 for none.
            cursor: ``status.next_cursor`` of the previous page; keep the other arguments.
            descending: Read the range from its upper end; raises if the relay cannot.
            max_bytes: Bytes of headers and blobs; 0 for 16 MiB, which is the most.
            held: Include expired messages that are kept until the archive has read them.
            deadline_s: Seconds; the configuration's when not given.
            flow: Time out on lack of progress instead, and return the received part of a page that
                is cut off.
            scope: Lets another thread cancel the call.

        Raises:
            SyncArgumentError: a value is out of range.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used.

        Source: LP-6421 §2.2, P18, P20, P21, P23.

        """
        lane = LaneRange(
            namespace_id=NamespaceId(namespace_id), from_seq=from_seq, to_seq=to_seq, cursor=cursor
        )
        _check_lane(lane)
        check = self._check((lane,), max_messages, max_bytes, several=False)
        request = self._request(max_messages, from_time, to_time, max_bytes, held=held)
        request.namespace_id = namespace_id
        request.from_seq, request.to_seq, request.cursor = from_seq, to_seq, cursor
        request.descending, check.ascending = descending, not descending
        self._run(request, check, deadline_s, flow, scope)
        try:
            return self._descended(check.page()) if descending else check.page()
        except ValueError as error:
            raise self._bad(str(error)) from None

    def _descended(self, page: SyncPage) -> SyncPage:
        """Check that a page is descending, as requested, and return it."""
        if not page.status.descending:  # LP-6421 has no such field, so others may ignore it
            raise _ascends_only(self.address)
        for one, other in pairwise(page.messages):
            if other.seq > one.seq:
                raise self._bad(f"sequence {other.seq} follows {one.seq} in a descending page")
        return page

    def sync_lanes(
        self,
        lanes: Sequence[LaneRange],
        max_messages: int = 0,
        *,
        from_time: int = 0,
        to_time: int = 0,
        max_bytes: int = 0,
        held: bool = False,
        deadline_s: float | None = None,
        flow: PageFlow | None = None,
        scope: CallScope | None = None,
    ) -> list[LanePage]:
        """Return one page of several namespaces: those that fitted, in the order asked.

        The limits ``max_messages`` and ``max_bytes`` apply to all lanes together. The last lane
        returned may have more (``status.has_more``); later lanes were not read. A page has at least
        one message or ends at least one lane, so `iter_lanes` always terminates.

        Args:
            lanes: Ranges, each namespace once, 256 at most.
            max_messages: As in `sync_page`.
            from_time: As in `sync_page`, for every lane.
            to_time: As in `sync_page`, for every lane.
            max_bytes: As in `sync_page`.
            held: Include expired messages that are kept until the archive has read them.
            deadline_s: Seconds; the configuration's when not given.
            flow: As in `sync_page`.
            scope: Lets another thread cancel the call.

        Raises:
            SyncArgumentError: a value is out of range, or a namespace is named twice.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: the answer is invalid, or the relay implements only the base protocol
                and refuses the call.

        Source: LP-6421 §2.2, P23, P24, J6.

        """
        require("len(lanes)", len(lanes), 1, LANES_MAX)
        if len({lane.namespace_id for lane in lanes}) != len(lanes):
            raise SyncArgumentError("a namespace is named twice", where="lanes")
        for lane in lanes:
            _check_lane(lane)
        check = self._check(lanes, max_messages, max_bytes, several=True)
        request = self._request(max_messages, from_time, to_time, max_bytes, held=held)
        for lane in lanes:
            request.lanes.add(
                namespace_id=lane.namespace_id,
                from_seq=lane.from_seq,
                to_seq=lane.to_seq,
                cursor=lane.cursor,
            )
        self._run(request, check, deadline_s, flow, scope)
        try:
            return check.pages()
        except ValueError as error:
            raise self._bad(str(error)) from None

    def iter_lanes(
        self,
        lanes: Iterable[LaneRange],
        max_messages: int = 0,
        *,
        max_bytes: int = 0,
        held: bool = False,
        deadline_s: float | None = None,
        flow: PageFlow | None = None,
        scope: CallScope | None = None,
    ) -> Iterator[LanePage]:
        """Yield pages of any number of lanes until each has ended, in as few calls as possible.

        A lane may come in several pages, one after the other; ``status.has_more`` says that another
        follows. Arguments and errors are those of `sync_lanes`.

        Source: P24.
        """
        waiting, pace = list(lanes), self._pace()
        while waiting:
            asked = waiting[:LANES_MAX]
            pages = self.sync_lanes(
                asked,
                max_messages,
                max_bytes=max_bytes,
                held=held,
                deadline_s=deadline_s,
                flow=flow,
                scope=scope,
            )
            if not pages:
                raise self._bad("a page without a lane")
            pace.brought(sum(map(_units, pages)), self.address)
            yield from pages
            pace.waits()
            del waiting[: len(pages)]
            last, page = asked[len(pages) - 1], pages[-1]
            if page.status.has_more:
                if flow is not None and not page.status.next_cursor:
                    raise SyncUnreachableError("a page was cut off", where=self.address)
                if page.status.next_cursor == last.cursor:
                    raise self._bad("the cursor does not move on")
                waiting.insert(
                    0,
                    LaneRange(
                        namespace_id=last.namespace_id,
                        from_seq=last.from_seq,
                        to_seq=last.to_seq,
                        cursor=page.status.next_cursor,
                    ),
                )

    def iter_pages(
        self,
        namespace_id: bytes,
        from_seq: int = 0,
        to_seq: int = 0,
        *,
        page_messages: int = 0,
        descending: bool = False,
        from_time: int = 0,
        to_time: int = 0,
        max_bytes: int = 0,
        held: bool = False,
        deadline_s: float | None = None,
        scope: CallScope | None = None,
    ) -> Iterator[SyncPage]:
        """Yield pages by cursor until the relay has no more; arguments and errors of `sync_page`.

        Source: P24: one page is not enough after a longer absence.
        """
        cursor, last, pace = b"", c.MAX_U64 if descending else from_seq, self._pace()
        while True:
            page = self.sync_page(
                namespace_id,
                from_seq,
                to_seq,
                page_messages,
                from_time=from_time,
                to_time=to_time,
                cursor=cursor,
                descending=descending,
                max_bytes=max_bytes,
                held=held,
                deadline_s=deadline_s,
                scope=scope,
            )
            pace.brought(_units(page), self.address)
            yield page
            pace.waits()
            if not page.status.has_more:
                return
            back = page.status.last_seq > last if descending else page.status.last_seq < last
            if page.status.next_cursor == cursor or back:
                raise self._bad("the cursor does not move on")
            cursor, last = page.status.next_cursor, page.status.last_seq

    def get_messages(
        self, ids: Sequence[bytes], *, deadline_s: float | None = None
    ) -> tuple[list[WireMessage], list[MessageId]]:
        """Return the messages of up to 1,000 ids, and the ids the relay does not hold.

        An id names a slot, so one id may return several candidates. Ids that did not fit into one
        answer are requested again; ``deadline_s`` limits the total time.

        Raises:
            SyncArgumentError: more than 1,000 ids, or an id that is not 32 bytes long.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used.

        Source: LP-6421 §2.2, P22.

        """
        require("len(ids)", len(ids), 0, IDS_MAX)
        for each in ids:
            require_id("id", each, c.HASH_BYTES)
        found: list[WireMessage] = []
        missing: list[MessageId] = []
        wanted = list(dict.fromkeys(ids))
        ends_at = None if deadline_s is None else time.monotonic() + deadline_s
        while wanted:
            answer = self._get_messages(wanted, ends_at)
            try:
                messages = [to_message(message) for message in answer.found]
            except ValueError as error:
                raise self._bad(str(error)) from None
            slots = {message_id(message.namespace_id, message.seq) for message in messages}
            answered = slots.union(answer.missing, answer.omitted)
            if answered != set(wanted) or len(answer.omitted) >= len(wanted):
                raise self._bad("the ids of the answer are not the ids asked for")
            found += messages
            missing += [MessageId(each) for each in answer.missing]
            wanted = list(answer.omitted)
        return found, missing

    def subscribe(
        self, wanted: SubscribeWanted, *, gaps: ToldGaps | None = None
    ) -> Generator[FollowEvent]:
        """Yield the stored messages after the start position, then new ones, until closed.

        The node may not deliver a message that fills a reported gap, if the subscriber was away or
        the node's queue of late messages was full. Such messages are read by pages and yielded as
        late. The stream ends when the node or the network fails, or after ``silence_s`` without
        data; start a new one with the positions and gaps of this one. No message is verified.

        Args:
            wanted: What to follow.
            gaps: The reported gaps of an earlier stream, which are read again once this one is
                live. It is updated as gaps are reported and filled.

        Raises:
            SyncUnreachableError: the node is unreachable, or evicted the stream for another.
            SyncRemoteError: the node serves no subscriptions, or its answer is invalid.

        Source: P23.

        """
        reported = ToldGaps() if gaps is None else gaps
        resumes_with_gaps = bool(reported.ranges)
        with closing(self._follow(wanted)) as events:
            for event in events:
                match event:
                    case FollowedGap(namespace_id, first, last, expired=False):
                        reported.tell(namespace_id, first, last)
                    case Followed(message, late=True) if reported.was_read(message.header):
                        continue
                    case Followed(message, late=True):
                        reported.fill(message.namespace_id, message.seq)
                yield event
                match event:
                    case FollowedLive() if resumes_with_gaps:
                        yield from self._read_filled_gaps(wanted, reported)
                    case FollowedDropped(late=late) if late:
                        yield from self._read_filled_gaps(wanted, reported)

    def _read_filled_gaps(self, wanted: SubscribeWanted, reported: ToldGaps) -> Iterator[Followed]:
        """Yield the wanted messages that the relay now has in the reported gaps."""
        for namespace_id, first, last in reported.spans():
            with suppress(SyncRemoteError):  # the relay may still serve the other namespaces
                parent = self.get_head(namespace_id).parent_id
                for page in self.iter_pages(namespace_id, first - 1, last):
                    for message in page.messages:
                        wants = self._wants(wanted, message)
                        if reported.fill(namespace_id, message.seq) and wants:
                            reported.read(message.header)
                            blob = b"" if wanted.blobs == "none" else message.blob
                            yield Followed(replace(message, blob=blob), parent, late=True)

    def _wants(self, wanted: SubscribeWanted, message: WireMessage) -> bool:
        if not wanted.senders:
            return True
        try:
            header = MsgHeader.decode(message.header)
        except HeaderError as error:
            raise self._bad(str(error)) from None
        return any(
            each in {header.sender_address, header.sender_pub_key} for each in wanted.senders
        )

    def get_head(self, namespace_id: bytes) -> PeerHead:
        """Return what the relay holds of one namespace; zeros when it does not know it.

        Raises:
            SyncArgumentError: the id has not 20 bytes.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used.

        Source: LP-6421 §2.2, P22.

        """
        require_id("namespace_id", namespace_id, c.NAMESPACE_BYTES)
        request = pb.NamespaceHeadRequest(namespace_id=namespace_id)
        answer = self._unary(
            lambda channel: RelaySyncStub(channel).GetNamespaceHead(
                request, timeout=self.config.call_s
            )
        )
        head = self._head(answer, namespace_id)
        if head.namespace_id != namespace_id:
            raise self._bad("the head of another namespace")
        return head

    def _network(self, namespace_id: bytes) -> str:
        """Return ``NAME/ID`` of the relay's network; empty if it has no id or does not say."""
        request = pb.NamespaceHeadRequest(namespace_id=namespace_id)
        answer = self._unary(
            lambda channel: RelaySyncStub(channel).GetNamespaceHead(
                request, timeout=self.config.call_s
            )
        )
        return str(answer.network)

    def list_heads(
        self,
        parent: bytes | None = None,
        *,
        deadline_s: float | None = None,
        scope: CallScope | None = None,
    ) -> Generator[PeerHead]:
        """Yield the heads of a parent namespace and its lanes, or of every namespace.

        Close the generator to end the call before its end.

        Raises (while iterating):
            SyncArgumentError: the parent has not 20 bytes.
            SyncUnreachableError: no answer in time.
            SyncRemoteError: an answer that cannot be used, or more than ``heads_max`` heads.

        Source: J6.

        """
        if parent is not None:
            require_id("parent", parent, c.NAMESPACE_BYTES)
        cursor, count, pace = b"", 0, self._pace()
        while True:
            next_cursor = b""
            frames = self._heads_page(parent or b"", cursor, deadline_s, scope)
            for answer in listing_entries(frames):
                count += 1
                if count > self.config.heads_max:
                    raise self._too_much(f"{self.config.heads_max} heads", "heads_max")
                head = self._head(answer, b"")
                if parent is not None and head.parent_id != parent:
                    raise self._bad("a head of another parent")
                next_cursor = answer.next_cursor
                pace.brought(1, self.address)
                yield head
                pace.waits()
            if not next_cursor:
                return
            if next_cursor == cursor:
                raise self._bad("the cursor does not move on")
            cursor = next_cursor

    def _request(
        self, max_messages: int, from_time: int, to_time: int, max_bytes: int, *, held: bool
    ) -> pb.SyncRequest:
        for name, value in (("from_time", from_time), ("to_time", to_time)):
            require(name, value, 0, c.MAX_U64)
        require("max_messages", max_messages, 0, PAGE_MESSAGES_MAX)
        require("max_bytes", max_bytes, 0, PAGE_BYTES_MAX)
        return pb.SyncRequest(
            from_timestamp=from_time,
            max_messages=max_messages,
            max_frame_messages=self.config.frame_messages,
            max_bytes=max_bytes,
            to_timestamp=to_time,
            held=held,
            excerpts=True,
        )

    def _check(
        self, lanes: Sequence[LaneRange], max_messages: int, max_bytes: int, *, several: bool
    ) -> PageCheck:
        return PageCheck(
            lanes,
            rows_max=max_messages or PAGE_MESSAGES_DEFAULT,
            bytes_max=max_bytes or PAGE_BYTES_MAX,
            gaps_max=self.config.gaps_max,
            several=several,
        )

    def _run(
        self,
        request: pb.SyncRequest,
        check: PageCheck,
        deadline_s: float | None,
        flow: PageFlow | None,
        scope: CallScope | None,
    ) -> None:
        timeout = deadline_s or self.config.page_s
        silence_s = None if flow is None else min(flow.silence_s, timeout)
        request.max_blob_bytes = (flow.blob_bytes if flow else 0) or c.MAX_WIRE_BLOB_BYTES
        if flow is not None:
            request.max_frame_bytes, request.blob_marks = flow.frame_bytes, flow.blob_marks
            timeout = max(timeout, self.config.transfer_s)

        read = pb.StoredMessage.FromString if request.descending else read_page_frame

        def start(channel: grpc.Channel) -> Streaming[pb.StoredMessage | list[WireMessage]]:
            call = channel.unary_stream(
                _SYNC_NAMESPACE,
                request_serializer=pb.SyncRequest.SerializeToString,
                response_deserializer=read,
            )
            return with_idle_timeout(call(request, timeout=timeout), silence_s)

        size = 0
        try:
            with closing(self._stream(start, scope)) as frames:
                for frame in frames:
                    check.take(frame)
                    if flow is not None:
                        flow.took(check.size_bytes - size)
                        flow.so_far(check.messages)
                    size = check.size_bytes
        except ValueError as error:
            raise self._bad(str(error)) from None
        except SyncUnreachableError:
            if flow is None or not check.begun or request.descending:
                raise
            check.cut()
        for setting, delay_ms in check.delays_ms.items():
            self._slowed(setting, delay_ms)

    def _slowed(self, setting: str, delay_ms: int) -> None:
        """Hear that a limit of the relay has delayed a page; the name is the relay's own text."""

    def _get_messages(self, ids: Sequence[bytes], ends_at: float | None) -> pb.GetMessagesResponse:
        request, timeout = pb.GetMessagesRequest(ids=ids), self.config.call_s
        if ends_at is not None:
            timeout = min(timeout, max(0.0, ends_at - time.monotonic()))
        return self._unary(
            lambda channel: RelaySyncStub(channel).GetMessages(request, timeout=timeout)
        )

    def _heads_page(
        self, parent: bytes, cursor: bytes, deadline_s: float | None, scope: CallScope | None
    ) -> Iterator[pb.NamespaceHeadResponse]:
        request = pb.ListHeadsRequest(
            parent_id=parent, cursor=cursor, limit=self.config.heads_page, batched=True
        )
        timeout = deadline_s or self.config.call_s
        return self._stream(
            lambda channel: RelaySyncStub(channel).ListHeads(request, timeout=timeout), scope
        )

    def _head(self, answer: pb.NamespaceHeadResponse, asked: bytes) -> PeerHead:
        try:
            return to_head(answer, asked)
        except ValueError as error:
            raise self._bad(str(error)) from None


def _ascends_only(address: str) -> SyncRemoteError:
    """Return the error for a relay that ignored ``descending``, which is not misconduct."""
    error = SyncRemoteError(
        "the relay does not know descending order, and sent its oldest messages",
        where=address,
        hint="read in ascending order from a sequence below its head",
    )
    error.unimplemented = True
    return error


def _units(page: SyncPage) -> int:
    """Return a page's size in rows: one for each message and one for each half KiB."""
    return len(page.messages) + page.size_bytes // 512


def _check_lane(lane: LaneRange) -> None:
    require_id("namespace_id", lane.namespace_id, c.NAMESPACE_BYTES)
    for name, value in (("from_seq", lane.from_seq), ("to_seq", lane.to_seq)):
        require(name, value, 0, c.MAX_U64)
