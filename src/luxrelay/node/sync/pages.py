"""`PageReader`: turns store rows into the frames of one SyncNamespace page, in constant memory.

A page is read in slices and sent in frames, and one of each is in memory at a time. The cursor on
the wire is a sealed position, the sequence and content id of the last message sent: it stays valid
when messages come and go, and across a restart of the relay.

Frames are joined from bytes directly: protobuf objects cost 10 µs a message here, mostly for
serialising submessages, against 2 µs. A test checks that both give the same bytes.

Source: LP-6421 §2.2; 21-18 to 21-22, 21-53, 21-57; decisions P18, P20, P21, P23, P35, P36, J11.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import accumulate
from typing import Any, Final, Protocol

from luxrelay.base.parsing.wire import varint
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus import constants as c
from luxrelay.bus.header import NamespaceId
from luxrelay.bus.records.announcement import (
    has_new_pack,
    unannounced,
)
from luxrelay.bus.records.pack import blob_mark
from luxrelay.bus.seq_ranges import begins_too_early, gaps_begin, union
from luxrelay.errors import SyncArgumentError
from luxrelay.node.store import NamespaceQuery, QueryPage
from luxrelay.node.sync.backing import ArchiveFallback, StoreHead, StorePage, StoreRow, SyncStore
from luxrelay.sync.cursors import CursorSeal
from luxrelay.sync.heads import SeqRange
from luxrelay.sync.messages import LaneRange, SyncStatus
from luxrelay.sync.rpc.config import PAGE_BYTES_MAX, PAGE_MESSAGES_DEFAULT, SyncServerConfig
from luxrelay.sync.rpc.frames import from_status

_HEADER: Final = b"\x0a"
"""Field 1, bytes."""
_BLOB: Final = b"\x12"
"""Field 2, bytes."""
_RECEIVED: Final = b"\x18"
"""Field 3, varint."""
_EXPIRES: Final = b"\x28"
"""Field 5, varint."""
_FINALITY: Final = b"\x30"
_SIDECAR_LEN: Final = b"\x50"
"""Field 6, varint."""
_BLOB_DELETED: Final = b"\x58\x01"
"""Field 11, true."""
_EXCERPT: Final = b"\x62"
"""Field 12, bytes."""
_BATCH: Final = b"\x4a"
"""Field 9, a message."""
_SEQ: Final = slice(c.OFFSET_SEQ, c.OFFSET_SEQ + 8)
_CACHED: Final = 4_096
"""Prefixes remembered; lengths and the upper bits of times repeat from message to message."""
_READ_BYTES_MAX: Final = 4 * PAGE_BYTES_MAX
"""Bytes read from the store after which a page ends. A page of blob marks reads more than it
sends, and its reader hears nothing meanwhile."""


class FrameBytes:
    """One frame while it is filled: `StoredMessage` with `batch`, or a single message.

    Args:
        grouped: True for frames of `batch`; False for the plain protocol, one message a frame.
        blob_max: Bytes of a blob above which it is left out; 0 for 2 MiB.
        marks: Whether only the first byte of each blob is sent.
        was_deleted: Says of a row without its blob whether the store has had that.

    """

    __slots__ = ("_blob_max", "_grouped", "_marks", "_parts", "_was_deleted", "count", "size_bytes")

    def __init__(
        self,
        *,
        grouped: bool,
        blob_max: int = 0,
        marks: bool = False,
        was_deleted: Callable[[Any], bool] | None = None,
    ) -> None:
        self._grouped, self._marks, self._was_deleted = grouped, marks, was_deleted
        self._blob_max = blob_max or c.MAX_BLOB_BYTES
        self._parts: list[bytes] = []
        self.count = 0
        """Messages and statuses in it."""
        self.size_bytes = 0
        """Header and blob bytes of its messages."""

    def extend(self, rows: Sequence[StoreRow], size_bytes: int) -> None:
        """Append messages; their source peer is never sent (P35, 21-53)."""
        parts, grouped, blob_max = self._parts, self._grouped, self._blob_max
        received = expires = finality = sidecar_len = 0
        tail = b""
        for row in rows:
            # Messages that arrived in one group share their tail.
            if (
                row.received_at != received
                or row.expires_at != expires
                or row.finality != finality
                or row.sidecar_len != sidecar_len
            ):
                received, expires = row.received_at, row.expires_at
                finality, sidecar_len = row.finality, row.sidecar_len
                tail = _tail(received, expires, finality)
                if sidecar_len:
                    tail += _SIDECAR_LEN + varint(sidecar_len)
            header, blob, end = row.header_bytes, row.blob, tail
            if blob is None or len(blob) > blob_max:
                if excerpt := row.excerpt:  # no other call has it, so no limit leaves it out
                    end += _EXCERPT + varint(len(excerpt)) + excerpt
                elif blob is None and self._was_deleted and self._was_deleted(row):
                    end += _BLOB_DELETED
                blob = b""
            elif self._marks:
                blob = blob_mark(blob)
            heads = _heads(len(header), len(blob), len(end))
            parts += (heads[grouped], header, heads[2], blob, end)
        self.count += len(rows)
        self.size_bytes += size_bytes

    def end(self, status: pb.StoredMessage) -> None:
        """Append a status."""
        data = status.SerializeToString()
        if self._grouped:
            self._parts += (_BATCH, varint(len(data)))
        self._parts.append(data)
        self.count += 1

    def take(self) -> bytes:
        """Return the frame and begin the next."""
        data = b"".join(self._parts)
        self._parts.clear()
        self.count = self.size_bytes = 0
        return data


@lru_cache(_CACHED)
def _heads(header_len: int, blob_len: int, tail_len: int) -> tuple[bytes, bytes, bytes]:
    """Return what goes before the header, alone and in a group, and before the blob."""
    header_head = _HEADER + varint(header_len)
    blob_head = _BLOB + varint(blob_len) if blob_len else b""
    whole = len(header_head) + header_len + len(blob_head) + blob_len + tail_len
    return header_head, _BATCH + varint(whole) + header_head, blob_head


def _tail(received_at: int, expires_at: int, finality: int) -> bytes:
    """Return times and finality; what is zero is left out, as protobuf does."""
    tail = _RECEIVED + _time(received_at) if received_at else b""
    if expires_at:
        tail += _EXPIRES + _time(expires_at)
    return tail + _FINALITY + varint(finality) if finality else tail


def _time(value_ms: int) -> bytes:
    """Return `varint` of a time: its upper bits change every 16 seconds only."""
    upper = value_ms >> 14
    if not upper:
        return varint(value_ms)
    return bytes((value_ms & 127 | 128, value_ms >> 7 & 127 | 128)) + _upper(upper)


_upper: Final = lru_cache(_CACHED)(varint)


CURSOR_BYTES: Final = 8 + c.HASH_BYTES
"""Sequence, big-endian, and content id of the last message sent."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ServedPageRequest:
    """A checked SyncRequest with every default filled in."""

    lanes: tuple[LaneRange, ...]
    """The requested ranges, in order; the base protocol has exactly one."""
    several: bool
    """True for a call with lanes: every status names its namespace."""
    from_time: int
    """Inclusive, Unix milliseconds; 0 = open."""
    to_time: int
    """Inclusive, Unix milliseconds; 0 = open."""
    rows: int
    """Messages at most."""
    size: int
    """Bytes at most."""
    frame_rows: int
    """Messages in a frame at most; 1 = the plain protocol."""
    frame_size: int
    """Bytes of a frame of several messages at most."""
    blob_size: int
    """Bytes of a blob above which it is left out; 0 for 2 MiB."""
    held: bool
    """Whether to also return expired messages that are held for the archive (J8)."""
    descending: bool
    """Read each range from its upper end."""
    cursor_key: bytes = field(repr=False)
    """The store's secret key, with which cursors are sealed."""
    blob_marks: bool = False
    """Whether only the first byte of each blob is sent."""
    excerpts: bool = False
    """The reader takes excerpts; for any other a partly erased pack is a gap."""
    new_packs: bool = True
    """The reader may get packs of the newest format."""

    @classmethod
    def check(
        cls, request: pb.SyncRequest, config: SyncServerConfig, cursor_key: bytes = b""
    ) -> ServedPageRequest:
        """Return the request as it will be served, with positions in place of its cursors.

        Raises:
            SyncArgumentError: a field is out of range; the text names it.

        """
        _check_time("from_timestamp", request.from_timestamp)
        _check_time("to_timestamp", request.to_timestamp)
        lanes = _lanes(request, config, cursor_key)
        return cls(
            lanes=lanes,
            several=bool(request.lanes),
            from_time=request.from_timestamp,
            to_time=request.to_timestamp,
            rows=min(request.max_messages or PAGE_MESSAGES_DEFAULT, config.page_messages_max),
            size=min(request.max_bytes or config.page_bytes_max, config.page_bytes_max),
            frame_rows=min(request.max_frame_messages or 1, config.frame_messages_max),
            frame_size=min(request.max_frame_bytes or config.frame_bytes, config.frame_bytes),
            # A caller that names no limit would blame us for more, which only KZG proofs can add.
            blob_size=request.max_blob_bytes or c.MAX_BLOB_BYTES,
            held=request.held,
            descending=request.descending,
            cursor_key=cursor_key,
            blob_marks=request.blob_marks,
            excerpts=request.excerpts,
        )

    @property
    def timed(self) -> bool:
        """True when timestamps decide as well, so that rows alone show no gaps."""
        return bool(self.from_time or self.to_time)

    def sent_of(self, blob_len: int) -> int:
        """Return how many bytes of a blob are sent."""
        if blob_len > self.blob_size:
            return 0
        return min(blob_len, 1) if self.blob_marks else blob_len


class PageTurn(Protocol):
    """One read of the store, as the scheduler accounts for it."""

    def read(self, size_bytes: int) -> None:
        """Report the bytes read; they count as held until the page's next turn."""
        ...


Turns = Callable[[], AbstractContextManager[PageTurn]]
"""Waits until it is this page's turn to read."""


class _NoTurn:
    """A turn without a scheduler."""

    def read(self, size_bytes: int) -> None:
        """Ignore the bytes that were read."""


@contextmanager
def at_once() -> Iterator[PageTurn]:
    """Let a page read at once, without a scheduler."""
    yield _NoTurn()


class PageReader:
    """One page: frames out of the store, a status after each namespace.

    Args:
        store: Where the messages are.
        config: Sizes of slices and frames.
        request: What was asked.
        now_ms: Wall clock; what has expired by then is not served (P14).
        stop: True when the page must end at the next slice, because its time is up.
        turns: Waits until it is this page's turn to read the next slice.
        beyond: The archive that serves what the store no longer has, if there is one.
        delay: Returns the setting that has delayed the page since the last call, and the ms.

    """

    def __init__(
        self,
        store: SyncStore,
        config: SyncServerConfig,
        request: ServedPageRequest,
        *,
        now_ms: int,
        stop: Callable[[], bool],
        turns: Turns = at_once,
        beyond: ArchiveFallback | None = None,
        delay: Callable[[], tuple[str, int]] = lambda: ("", 0),
    ) -> None:
        self._delay = delay
        self._store = store
        self._beyond = beyond
        self._config = config
        self._request = request
        self._now_ms = now_ms
        self._stop = stop
        self._turns = turns
        following = store._following  # noqa: SLF001  no user needs it
        self._frame = FrameBytes(
            grouped=request.frame_rows > 1,
            blob_max=request.blob_size,
            marks=request.blob_marks,
            was_deleted=None if following is None else following.has_deleted_blob,
        )
        self.messages = 0
        """Messages sent so far."""
        self.size_bytes = 0
        """Their header and blob bytes."""
        self._read_bytes = 0

    def frames(self) -> Iterator[bytes]:
        """Yield the frames of the page, each an encoded `StoredMessage`.

        The last one carries a status (P23).
        """
        for lane in self._request.lanes:
            if self.messages and self._full():
                break
            scan = _LaneScan(lane, self._request, self._config, self._store.head(lane.namespace_id))
            yield from self._rows_back(scan) if self._request.descending else self._rows(scan)
            if self.messages and scan.more and not scan.messages:
                break  # its first message does not fit; it was not looked at
            status = scan.status(self._now_ms)
            last = from_status(status, lane.namespace_id if self._request.several else b"")
            last.status.slowed_by, last.status.slowed_ms = self._delay()
            if not self._request.several:
                yield from self._flush()
                yield last.SerializeToString()
                continue
            if self._frame.count >= self._request.frame_rows:
                yield from self._flush()
            self._frame.end(last)
            if status.has_more:
                break  # a reader continues only the last lane of a page, even if more would fit
        yield from self._flush()

    def _rows(self, scan: _LaneScan) -> Iterator[bytes]:
        """Yield full frames of one namespace; its last messages stay in the open one."""
        cursor = scan.lane.cursor
        while scan.more:
            page, sizes = self._read(self._slice(scan.lane, cursor, scan.gaps_left))
            if cursor == scan.lane.cursor:
                scan.begin(page.earliest_seq)
            rows = page.messages[: scan.admit(page.messages[: len(sizes)])]
            if self._request.timed:
                scan.note(page.gaps)
            cut, cursor = len(rows) < len(page.messages), page.next_cursor
            scan.more = page.has_more or cut
            # While a slow reader is waited for, its bytes are held once, and not as rows as well.
            frames = deque(self._filled(rows, sizes))
            del page, rows
            while frames:
                yield frames.popleft()
            if (
                cut
                or self._full()
                or (self._request.timed and scan.messages and not scan.gaps_left)
            ):
                break

    def _rows_back(self, scan: _LaneScan) -> Iterator[bytes]:
        """Yield what `_rows` yields, of a descending page; its gaps are the store's word."""
        cursor = scan.lane.cursor
        while scan.more:
            asked = self._slice(scan.lane, cursor, 0)
            page, sizes = self._read(replace(asked, descending=True, gaps_max=scan.gaps_left))
            rows = page.messages[: len(sizes)]
            scan.descend(page, rows)
            cut, cursor = len(rows) < len(page.messages), page.next_cursor
            scan.more = page.has_more or cut
            frames = deque(self._filled(rows, sizes))
            del page, rows
            while frames:
                yield frames.popleft()
            if cut or self._full() or (scan.messages and not scan.gaps_left):
                break

    def _read(self, asked: NamespaceQuery) -> tuple[StorePage, list[int]]:
        """Return a slice, and the sizes of those of its messages that still belong to the page."""
        with self._turns() as turn:
            stored = self._store.query(asked, self._now_ms)
            sizes = self._fitting(page := self._readable(stored))
            turn.read(sum(sizes))
        if self._beyond is None:
            return page, sizes
        whole = self._beyond.page(asked, stored)
        if whole is stored:
            return page, sizes
        with self._turns() as turn:  # for what is held now in the place of the page
            sizes = self._fitting(page := self._readable(whole))
            turn.read(sum(sizes))
        return page, sizes

    def _readable(self, page: StorePage) -> StorePage:
        if self._request.excerpts or not isinstance(page, QueryPage):
            return page
        return page.without_excerpts()

    def _fitting(self, page: StorePage) -> list[int]:
        """Return the bytes of each message as it is sent, up to the last one that fits."""
        request, rows = self._request, page.messages
        sizes = [len(row.header_bytes) + len(row.blob or row.excerpt) for row in rows]
        self._read_bytes += sum(sizes)
        if request.blob_marks or max(sizes, default=0) > request.blob_size:
            sizes = [
                len(row.header_bytes) + len(row.excerpt) + request.sent_of(len(row.blob or b""))
                for row in rows
            ]
        fitting = bisect_right(list(accumulate(sizes)), request.size - self.size_bytes)
        return sizes[: max(fitting, not self.messages)]  # the first message always fits

    def _filled(self, rows: Sequence[StoreRow], sizes: Sequence[int]) -> Iterator[bytes]:
        """Yield the frames that ``rows`` fill, and leave the last of them open."""
        if not self._request.new_packs and has_new_pack(rows):
            raise unannounced()
        frame, rows_max, size_max = self._frame, self._request.frame_rows, self._request.frame_size
        ends, start = list(accumulate(sizes[: len(rows)], initial=0)), 0
        self.messages += len(rows)
        self.size_bytes += ends[-1]
        while start < len(rows):
            fitting = bisect_right(ends, ends[start] + size_max - frame.size_bytes) - 1
            # An empty frame takes one message of any size.
            stop = max(min(fitting, start + rows_max - frame.count), start + (not frame.count))
            frame.extend(rows[start:stop], ends[stop] - ends[start])
            if stop < len(rows):
                yield frame.take()
            start = stop

    def _flush(self) -> Iterator[bytes]:
        """Yield the open frame, if it has anything."""
        if self._frame.count:
            yield self._frame.take()

    def _slice(self, lane: LaneRange, cursor: bytes, gaps_max: int) -> NamespaceQuery:
        """Return the store query for the next rows: no more than still belong to this page."""
        request, config = self._request, self._config
        return NamespaceQuery(
            namespace_id=lane.namespace_id,
            from_seq=lane.from_seq,
            to_seq=lane.to_seq,
            from_time=request.from_time,
            to_time=request.to_time,
            limit=min(config.read_messages, request.rows - self.messages),
            max_bytes=min(config.read_bytes, max(1, request.size - self.size_bytes)),
            cursor=cursor,
            gaps_max=gaps_max if request.timed else 0,
            held=request.held,
            blob_bytes_max=request.blob_size,
        )

    def _full(self) -> bool:
        """Return True when the page ends here, whether or not there is more."""
        full = self.messages >= self._request.rows or self.size_bytes >= self._request.size
        return full or (self.messages > 0 and (self._read_bytes >= _READ_BYTES_MAX or self._stop()))


class _LaneScan:
    """One namespace of a page while it is read: what was sent, what is missing, how it ends."""

    def __init__(
        self, lane: LaneRange, request: ServedPageRequest, config: SyncServerConfig, head: StoreHead
    ) -> None:
        self.lane = lane
        self._request = request
        self._config = config
        self._head = head
        self._gaps: list[SeqRange] = []
        self._last: StoreRow | None = None
        self._earliest = 0
        self._expected = 0
        self.messages = 0
        self.more = True
        """There may be more rows."""

    def begin(self, earliest_seq: int) -> None:
        """Note where the relay's messages begin, as the first slice has shown."""
        beyond = 0 < self.lane.to_seq < self._head.earliest_seq
        self._earliest = self._head.earliest_seq if beyond else earliest_seq
        cursor = self.lane.cursor
        # The lowest sequence this page may bring, candidates of the cursor's slot apart.
        first = (int.from_bytes(cursor[:8], "big") if cursor else self.lane.from_seq) + 1
        head = self._head
        begin = gaps_begin(
            self._earliest,
            row_seq=head.earliest_seq,
            floor_seq=head.floor,
            latest_seq=head.latest_seq,
        )
        self._expected = first if cursor else max(first, begin)

    def admit(self, rows: Sequence[StoreRow]) -> int:
        """Count rows; return how many until the status would have to name too many gaps."""
        expected, timed, admitted = self._expected, self._request.timed, len(rows)
        # As many sequences as they span leave no gap, which is seen without a call for each row.
        seqs = {row.header_bytes[_SEQ] for row in rows}
        if rows and rows[0].seq == expected == rows[-1].seq + 1 - len(seqs):
            expected += len(seqs)
        for index, row in enumerate(rows if expected == self._expected else ()):
            seq = row.seq
            if seq > expected and not timed:
                if len(self._gaps) == self._config.gaps_max:
                    admitted = index
                    break
                self._gaps.append(SeqRange(expected, seq - 1))
            if seq >= expected:
                expected = seq + 1
        if admitted:
            self._last = rows[admitted - 1]
        self._expected = expected
        self.messages += admitted
        return admitted

    def descend(self, page: StorePage, rows: Sequence[StoreRow]) -> None:
        """Count the rows that are sent of a descending slice; the last slice shows the earliest."""
        self.begin(page.earliest_seq)
        gaps = union(page.gaps, self._gaps)[-self._config.gaps_max - 1 :]
        self._gaps = [SeqRange(*gap) for gap in gaps]
        self._last = rows[-1] if rows else self._last
        self.messages += len(rows)

    def note(self, gaps: Sequence[tuple[int, int]]) -> None:
        """Add the gaps that the store reported for a query by time."""
        self._gaps += [
            SeqRange(*gap) for gap in gaps[: self._config.gaps_max + 1 - len(self._gaps)]
        ]

    @property
    def gaps_left(self) -> int:
        """How many more gaps fit into the status, apart from one at the end of the range."""
        return max(0, self._config.gaps_max - len(self._gaps))

    def status(self, now_ms: int) -> SyncStatus:
        """Return how the namespace ended on this page."""
        latest, last, more = self._head.latest_seq, self._last, self.more
        descending = self._request.descending
        if not (more or self._request.timed or descending):
            top = min(self.lane.to_seq or latest, latest)
            if self._expected <= top:
                self._gaps.append(SeqRange(self._expected, top))
        if more and last:  # what lies behind it is the next page's
            self._gaps = [gap for gap in self._gaps if (gap.first < last.seq) != descending]
        too_old = begins_too_early(
            self.lane.from_seq,
            self._request.from_time,
            earliest_seq=self._earliest,
            latest_seq=max(latest, self._head.floor),
            window_start_ms=now_ms - self._config.window_ms_of(self._head.parent),
        )
        return SyncStatus(
            complete=not (more or self._gaps or too_old),
            last_seq=last.seq if last else 0,
            has_more=more,
            earliest_seq=self._earliest,
            gaps=tuple(self._gaps),
            next_cursor=self._cursor(last) if more and last else b"",
            descending=descending,
        )

    def _cursor(self, row: StoreRow) -> bytes:
        lane, request = self.lane, self._request
        seqs, times = (lane.from_seq, lane.to_seq), (request.from_time, request.to_time)
        seal = CursorSeal.of_page(request.cursor_key, lane.namespace_id, seqs, times)
        seal = seal.ordered(descending=request.descending)
        return seal.seal(row.seq.to_bytes(8, "big") + row.header.content_id)


def to_frame(row: StoreRow, blob_max: int = c.MAX_BLOB_BYTES) -> pb.StoredMessage:
    """Return the row as a frame of its own; a blob above ``blob_max`` bytes is left out."""
    frame = pb.StoredMessage()
    _fill(row, frame, blob_max)
    return frame


def _fill(row: StoreRow, frame: pb.StoredMessage, blob_max: int) -> None:
    """Copy a row into a frame; its source peer is never sent (P35, 21-53)."""
    frame.header = row.header_bytes
    if row.blob and len(row.blob) <= blob_max:
        frame.blob_data = row.blob
    if row.excerpt:
        frame.excerpt = row.excerpt
    frame.received_at = row.received_at
    frame.expires_at = row.expires_at
    if row.finality:
        frame.finality = row.finality
    if row.sidecar_len:
        frame.sidecar_len = row.sidecar_len


def _lanes(request: pb.SyncRequest, config: SyncServerConfig, key: bytes) -> tuple[LaneRange, ...]:
    if not request.lanes:
        return (_lane(request, key, request),)
    if request.namespace_id:
        raise _bad("namespace_id", "lanes are given as well", "leave one of them out")
    if len(request.lanes) > config.lanes_max:
        raise _bad("lanes", f"there are {len(request.lanes)}", f"send {config.lanes_max} at most")
    lanes = tuple(_lane(each, key, request) for each in request.lanes)
    if len({lane.namespace_id for lane in lanes}) != len(lanes):
        raise _bad("lanes", "a namespace is named twice", "name each once")
    return lanes


def _lane(asked: pb.SyncRequest | pb.LaneRange, key: bytes, request: pb.SyncRequest) -> LaneRange:
    times = request.from_timestamp, request.to_timestamp
    if len(asked.namespace_id) != c.NAMESPACE_BYTES:
        raise _bad("namespace_id", f"it has {len(asked.namespace_id)} bytes", "send 20 bytes")
    if asked.to_seq and asked.to_seq < asked.from_seq:
        raise _bad("to_seq", "it lies below from_seq", "send 0 for the latest")
    seal = CursorSeal.of_page(key, asked.namespace_id, (asked.from_seq, asked.to_seq), times)
    position = seal.ordered(descending=request.descending).open(asked.cursor)
    seq = int.from_bytes(asked.cursor[:8], "big")
    inside = asked.from_seq < seq <= (asked.to_seq or c.MAX_U64)
    if asked.cursor and (len(asked.cursor) != CURSOR_BYTES or not inside):
        raise _bad(
            "cursor",
            "it does not belong to this request",
            "repeat the request of the page it came with, or leave it out",
        )
    return LaneRange(
        namespace_id=NamespaceId(asked.namespace_id),
        from_seq=asked.from_seq,
        to_seq=asked.to_seq,
        cursor=position,
    )


def _check_time(name: str, value: int) -> None:
    if 0 < value < c.SECONDS_LOOKALIKE_MAX:
        raise _bad(name, f"{value} looks like seconds", "send Unix milliseconds, or 0 for none")


def _bad(name: str, what: str, hint: str) -> SyncArgumentError:
    return SyncArgumentError(
        f"{name} cannot be used: {what}", where=f"SyncRequest.{name}", hint=hint
    )
