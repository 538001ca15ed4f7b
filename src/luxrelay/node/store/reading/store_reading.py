"""`StoreReading`: the read-only methods of the store.

Any thread may call any method without waiting for a writer: a reader sees RocksDB's current
snapshot, and the ledger's states as of the last committed group.

Source: LP-6421 §2.2, §4, §5.2; decisions as cited in the modules below this one.
"""

import threading
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice

from luxrelay.bus import ContentId, MessageId, MsgHeader, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus.proofs.merkle import root_of
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.errors import StoreArgumentError
from luxrelay.node.store import layout
from luxrelay.node.store.blobs import (
    header_lacking,
    holds_blob,
    holds_sidecar,
    large_blobs,
    read_blob,
    referring_namespaces,
)
from luxrelay.node.store.config import RelayStoreConfig, WhenFull
from luxrelay.node.store.displaced.reading import DisplacedMessages
from luxrelay.node.store.forgotten_list import ForgottenLane
from luxrelay.node.store.head_log import Changed
from luxrelay.node.store.hot_cache import HitRate
from luxrelay.node.store.ledger import Ledger, read_heads
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.messages import Fate, MessageTrace, StoredMessage, require_ms
from luxrelay.node.store.namespaces import NamespaceHead
from luxrelay.node.store.quotas import (
    END_USER_LANES_PERCENT,
    ROOMY_PERCENT,
    WARN_BYTES_PERCENT,
    has_letters,
)
from luxrelay.node.store.ranges import ReleasedRange
from luxrelay.node.store.reading.descending import read_descending
from luxrelay.node.store.reading.indexes import (
    BucketQuery,
    IndexPage,
    LackingPage,
    SenderQuery,
    Stamps,
    TimeQuery,
    gather,
    read_bucket_ids,
    read_by_sender,
    read_by_time,
    read_contents,
    read_lacking,
    time_keys,
)
from luxrelay.node.store.reading.merge import LaneFrom, Merge, MergedPage, MergeKey
from luxrelay.node.store.reading.query import (
    NamespaceQuery,
    PageBounds,
    QueryPage,
    mark_regressed,
    read_gaps,
    read_messages,
    read_newest,
    read_page,
    read_predecessor,
    slot_holders,
)
from luxrelay.node.store.reading.topic_order import TopicQuery, keys_from, newest_keys, read_topic
from luxrelay.node.store.record_counts import further_records_of
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.routes import OWN, LaneRoute, spare_of
from luxrelay.node.store.slices import expiry_of


class StoreReading:
    """Queries by namespace, time, sender, id and content; heads, gaps, sets."""

    config: RelayStoreConfig
    losers: DisplacedMessages
    """The displaced messages."""
    _database: Database
    _gate: CallBarrier
    _ledger: Ledger
    _rate: HitRate
    _rate_lock: threading.Lock

    def query(self, query: NamespaceQuery, now_ms: int) -> QueryPage:
        """Return one page of a namespace, in order of sequence.

        Raises:
            StoreArgumentError: the query is out of range.
            StoreError: ``store.io``, ``store.corrupt`` or ``store.closed``.

        Source: LP-6421 §4.1; P7, P18–P21, P23.

        """
        require_ms("now_ms", now_ms)
        with self._gate.passage():
            state = self._ledger.states.get(query.namespace_id)
            read = read_descending if query.descending else read_page
            return read(self._ledger.slices, state, self.config, query, now_ms)

    def merge(
        self,
        lanes: Sequence[LaneFrom],
        until: MergeKey | None,
        limit: int,
        max_bytes: int,
        now_ms: int,
        *,
        records_max: int = c.MAX_U64,
    ) -> MergedPage:
        """Return one page of several lanes together, the oldest message first.

        Args:
            lanes: Each with its position.
            until: The page ends before the first message above this; None for no bound.
            limit: As in `NamespaceQuery`; the last slot is completed beyond it.
            max_bytes: As in `NamespaceQuery`, with the last slot completed too.
            now_ms: Wall clock, Unix milliseconds.
            records_max: The page ends with the pack that brings its packs to so many records.

        """
        bounds = PageBounds.of(self.config, limit, max_bytes)
        with self._gate.passage():
            merge = Merge(self._ledger.slices, self._ledger.states, bounds, now_ms, records_max)
            return merge.read(lanes, until)

    def newest(
        self, namespace_id: NamespaceId, after: int, limit: int, max_bytes: int, *, now_ms: int
    ) -> tuple[list[StoredMessage], bool] | None:
        """Return the next messages from the memory cache, and whether more follow.

        It reads no file and waits for no writer, so an event loop may call it. The result is a
        prefix of what `query` and `mark_regressed` return: consecutive sequences with one message
        in each slot. It is empty only if ``after`` is the latest sequence.

        Args:
            namespace_id: The namespace.
            after: Only sequences above this one.
            limit: As in `NamespaceQuery`.
            max_bytes: As in `NamespaceQuery`.
            now_ms: Wall clock, Unix milliseconds.

        Returns:
            None if the cache does not have the next message; use `query` then.

        Source: LP-6421 §1.1; P45.

        """
        ledger = self._ledger
        state = ledger.states.get(namespace_id)
        if state is None or not state.floor <= after <= state.latest:
            return None
        if after == state.latest:
            return [], False
        bounds = PageBounds.of(self.config, limit, max_bytes)
        found = read_newest(ledger.hot, state, after, bounds, now_ms)
        missed = 0 if found else min(state.latest - after, bounds.messages)
        with self._rate_lock:
            self._rate.count(len(found), missed, now_ms)
        return (found, after + len(found) < state.latest) if found else None

    def query_time(self, query: TimeQuery, now_ms: int) -> IndexPage:
        """Return one page of all namespaces, in order of timestamp.

        Source: LP-6421 §4.2; P7, P18, P19.
        """
        require_ms("now_ms", now_ms)
        with self._gate.passage():
            return read_by_time(self._ledger.slices, self.config, query, now_ms)

    def query_topic(self, query: TopicQuery, now_ms: int) -> IndexPage:
        """Return the newest messages of a topic and its lanes, the newest first.

        They are ordered by timestamp, lane, sequence and content id. These four are a message's
        order key, and the page's cursor.
        """
        require_ms("now_ms", now_ms)
        with self._gate.passage():
            return read_topic(self._ledger.slices, self.config, query, now_ms)

    def newest_keys(self, topic: NamespaceId, count: int, now_ms: int) -> list[bytes]:
        """Return the order keys of a topic's newest messages, the newest first."""
        with self._gate.passage():
            return newest_keys(self._ledger.slices, self.config, topic, count, now_ms)

    def keys_from(
        self, topic: NamespaceId, start: bytes, rows: int, now_ms: int
    ) -> tuple[list[bytes], bytes]:
        """Return a topic's order keys from ``start`` on, and the next start; empty at the end.

        It reads ``rows`` of them, and leaves out those that have expired by ``now_ms``.
        """
        with self._gate.passage():
            return keys_from(self._ledger.slices, topic, start, rows, now_ms)

    def query_sender(self, query: SenderQuery, now_ms: int) -> IndexPage:
        """Return one page of a sender's messages, ascending by namespace and sequence.

        Source: P38.
        """
        require_ms("now_ms", now_ms)
        with self._gate.passage():
            return read_by_sender(self._ledger.slices, self.config, query, now_ms)

    def get_messages(
        self, ids: Sequence[MessageId], now_ms: int
    ) -> tuple[list[StoredMessage], list[MessageId]]:
        """Return all candidates of the named slots, and the ids of the empty slots.

        An id in neither list did not fit into page_bytes_max; ask for it again.

        Raises:
            StoreArgumentError: more than ids_max ids, or one that is not 32 bytes long.
            StoreError: ``store.io``, ``store.corrupt`` or ``store.closed``.

        Source: LP-6421 §2.2; P10, P22.

        """
        require_ms("now_ms", now_ms)
        with self._gate.passage():
            answer = read_messages(self._ledger.slices, self._ledger.hot, self.config, ids, now_ms)
        with self._rate_lock:
            self._rate.count(answer.hits, answer.misses, now_ms)
        return answer.found, answer.missing

    def get_blob(self, commitment: bytes, now_ms: int = 0) -> bytes | None:
        """Return the blob or sidecar of a commitment; None if no stored or displaced one has it.

        Args:
            commitment: 32 bytes.
            now_ms: Ignore messages that have expired by then; 0 ignores none.

        Source: LP-6421 §5.2.

        """
        if len(commitment) != c.HASH_BYTES:
            raise StoreArgumentError("a commitment has 32 bytes", where="get_blob")
        with self._gate.passage():
            found = read_blob(self._ledger.slices, commitment, now_ms)
        return self.losers.payload(commitment, now_ms) if found is None else found

    def has_blob(self, commitment: bytes, now_ms: int = 0) -> bool:
        """Return True when a message in a slot has a blob; large ones are not read.

        Args:
            commitment: 32 bytes.
            now_ms: Ignore messages that have expired by then; 0 ignores none.

        """
        if len(commitment) != c.HASH_BYTES:
            raise StoreArgumentError("a commitment has 32 bytes", where="has_blob")
        with self._gate.passage():
            return holds_blob(self._ledger.slices, commitment, now_ms)

    def blob_namespaces(self, commitment: bytes) -> list[NamespaceId]:
        """Return the namespaces with a message that names a blob or sidecar, expired or not."""
        if len(commitment) != c.HASH_BYTES:
            raise StoreArgumentError("a commitment has 32 bytes", where="blob_namespaces")
        with self._gate.passage():
            found = referring_namespaces(self._ledger.slices, commitment)
        displaced = (each.namespace_id for each in self.losers.holders(commitment, 0))
        return list(dict.fromkeys((*found, *displaced)))

    def _header_lacking(self, commitment: bytes, now_ms: int) -> MsgHeader | None:
        """Return an unexpired header whose blob or sidecar has not come, or has been deleted."""
        with self._gate.passage():
            return header_lacking(self._ledger.slices, commitment, now_ms)

    def large_blobs(self, above: int, limit: int, rows: int, now_ms: int) -> dict[bytes, int]:
        """Return the lengths, by commitment, of up to ``limit`` blobs of more than ``above`` bytes.

        It reads ``rows`` index rows at most, the newest slice first, and no blob.
        """
        with self._gate.passage():
            return large_blobs(self._ledger.slices, above, limit, rows, now_ms)

    def has_sidecar(self, commitment: bytes, now_ms: int = 0) -> bool:
        """Return True when a message in a slot has a sidecar; it is not read.

        Args:
            commitment: 32 bytes.
            now_ms: Ignore messages that have expired by then; 0 ignores none.

        """
        if len(commitment) != c.HASH_BYTES:
            raise StoreArgumentError("a commitment has 32 bytes", where="has_sidecar")
        with self._gate.passage():
            return holds_sidecar(self._ledger.slices, commitment, now_ms)

    def encoded_header(self, content_id: ContentId) -> bytes | None:
        """Return the stored header of a content id, including unsigned fields; None if absent."""
        row = self._row_of(content_id)
        return None if row is None else row.header

    def has_payload(self, content_id: ContentId, *, sidecar: bool = False) -> bool:
        """Return True if this message is stored with its blob or excerpt, or its ``sidecar``.

        Another message's equal blob does not count, because it is deleted with that message.
        """
        row = self._row_of(content_id)
        if row is None:
            return False
        return bool(row.sidecar_len) if sidecar else row.place is not layout.BlobLocation.ABSENT

    def is_whole(self, content_id: ContentId, now_ms: int) -> bool:
        """Return True when a message is held with its blob and sidecar, and has not expired."""
        with self._gate.passage():
            return self._is_whole(content_id, now_ms)

    def _is_whole(self, content_id: ContentId, now_ms: int) -> bool:
        row = self._read_row(content_id)
        if row is None or row.expires_at <= now_ms:
            return False
        if row.excerpt:  # nothing more is to come
            return True
        has_sidecar = row.sidecar_len > 0 or not row.header[c.OFFSET_FLAGS] & c.FLAG_TFHE_SIDECAR
        return has_sidecar and row.blob_len >= layout.blob_len_of(row.header)  # KZG adds proofs

    def lacking(self, cursor: bytes, rows: int, newest: int, now_ms: int) -> LackingPage:
        """Scan ``rows`` rows for messages that lack their blob or sidecar, oldest slice first.

        Args:
            cursor: Empty, or what the previous call gave.
            rows: How many to scan; at least one.
            newest: Skip the oldest slices, as long as this many messages remain.
            now_ms: Ignore messages that have expired by then, Unix milliseconds.

        Raises:
            StoreError: ``store.io``, ``store.corrupt`` or ``store.closed``.

        Source: J7.

        """
        with self._gate.passage():
            return read_lacking(self._ledger.slices, cursor, rows, newest, now_ms)

    def _row_of(self, content_id: ContentId) -> layout.MessageRow | None:
        with self._gate.passage():
            return self._read_row(content_id)

    def _read_row(self, content_id: ContentId) -> layout.MessageRow | None:
        slices = self._ledger.slices
        entry = slices.get(layout.CONTENTS, content_id)
        slot = b"" if entry is None else layout.decode_content(entry)[0]
        value = None if entry is None else slices.get(layout.HEADERS, slot + content_id)
        return None if value is None else layout.decode_row(value)

    def has(self, content_id: ContentId) -> bool:
        """Return True if a message with this content id is stored."""
        with self._gate.passage():
            return self._ledger.slices.get(layout.CONTENTS, content_id) is not None

    def _topic_of(self, content_id: ContentId) -> NamespaceId | None:
        """Return the parent of a stored message; None if it is not stored. It reads no header."""
        with self._gate.passage():
            if (entry := self._ledger.slices.get(layout.CONTENTS, content_id)) is None:
                return None
            state = self._ledger.states.get(layout.split_slot(layout.decode_content(entry)[0])[0])
            return None if state is None else state.parent

    def slot_holders(self, namespace_id: NamespaceId, seq: int) -> dict[bytes, ContentId]:
        """Return the senders of a slot's candidates, each with the content that is kept.

        It reads only header rows, so large blobs cost nothing. Expired messages are included.

        Source: H17, J11.
        """
        with self._gate.passage():
            return slot_holders(self._ledger.slices, namespace_id, seq)

    def content_ids(
        self, namespace_id: NamespaceId, first: int, last: int, limit: int
    ) -> dict[int, list[ContentId]]:
        """Return the candidates of the lowest ``limit`` filled slots in a range; reads no row."""
        start, stop = layout.slot_key(namespace_id, first), layout.slot_key(namespace_id, last)
        found: dict[int, list[ContentId]] = {}
        with self._gate.passage():
            for key in self._ledger.slices.keys(layout.HEADERS, start, layout.after(stop)):
                seq = layout.split_slot(key)[1]
                if len(found) == limit and seq not in found:
                    break
                found.setdefault(seq, []).append(ContentId(key[layout.SLOT_BYTES :]))
        return found

    def fate(self, trace: MessageTrace, now_ms: int) -> tuple[Fate, bytes]:
        """Return what has become of a stored message, and the content id that superseded it.

        The result is derived from the rows, so it needs no extra writes. A message whose slot is
        empty and whose expiry has passed counts as expired, however it was deleted.
        """
        with self._gate.passage():
            slices = self._ledger.slices
            entry = slices.get(layout.CONTENTS, trace.content_id)
            if entry is not None:
                served = layout.decode_content(entry)[2] > now_ms
                return (Fate.STORED if served else Fate.EXPIRED), b""
            if inside(self._ledger.head(trace.namespace_id).erased, trace.seq):
                return Fate.ERASED, b""
            holders = slot_holders(slices, trace.namespace_id, trace.seq)
            if trace.sender in holders:
                return Fate.SUPERSEDED, holders[trace.sender]
            # Expiry and eviction raise the floor, so above it only a rival removes a message.
            if holders and trace.seq > self._ledger.head(trace.namespace_id).floor:
                return Fate.SUPERSEDED, min(holders.values())
            parent = self._ledger.head(trace.namespace_id).parent
            if expiry_of(self.config, parent, trace.received_at, trace.timestamp) <= now_ms:
                return Fate.EXPIRED, b""
            thinned = slices.get(layout.THINNED, layout.slot_key(trace.namespace_id, trace.seq))
            return (Fate.EVICTED if thinned is None else Fate.THINNED), b""

    def keeps_older(self, namespace_id: NamespaceId, parent: NamespaceId) -> bool:
        """Return whether a namespace's deleted or refused messages would be kept now.

        False if the namespace is thinned or a queue, or its quota or the store is above
        `ROOMY_PERCENT`.
        """
        config, ledger, quotas = self.config, self._ledger, self._ledger.quotas
        thinned = config.thin_ratios.get(namespace_id) or config.thin_ratios.get(parent)
        if thinned or parent in config.queues:
            return False
        is_own = quotas.has_messages(namespace_id) and namespace_id not in quotas.routes
        if not is_own and 100 * quotas.partner_bytes(None) > ROOMY_PERCENT * quotas.partners_half():
            return False
        account = quotas.account_of(namespace_id, parent)
        if has_letters(account) and ledger.head(namespace_id).evicted_seq:
            return False  # the letters that were retried would fill their room again
        return (
            100 * quotas.counted_bytes(account) < ROOMY_PERCENT * quotas.quota(account)
            and 100 * ledger.counted_bytes < ROOMY_PERCENT * config.max_storage_bytes
            and self.has_room_for(namespace_id)
        )

    def has_room_for(self, lane: NamespaceId) -> bool:
        """Return whether the limit on lanes lets this one have messages."""
        spare = self._ledger.quotas.lanes < self.config.namespaces_max
        return spare or bool(self.head(lane).messages)

    def predecessor(self, namespace_id: NamespaceId, seq: int) -> tuple[int, int] | None:
        """Return sequence and timestamp of the nearest message before ``seq``; None without one.

        Among several candidates, the one with the lowest content id counts. A namespace's newest
        message is still known after it has expired; an older one is not.

        Source: LP-6411 §2.3; H13.
        """
        with self._gate.passage():
            ledger = self._ledger
            state = ledger.find(namespace_id)
            if state is not None and seq > state.latest > 0:  # the usual case needs no read
                return state.latest, state.latest_timestamp
            return read_predecessor(ledger.slices, state, seq)

    def mark_regressed(self, messages: Sequence[StoredMessage]) -> None:
        """Mark each message whose timestamp is earlier than its predecessor's.

        The mark is derived from the rows, so stores with the same messages mark the same ones. A
        message whose predecessor has expired is not marked.

        Source: LP-6411 §2.3; H13.
        """
        with self._gate.passage():
            mark_regressed(self._ledger.slices, self._ledger.states, messages)

    def get_contents(
        self, content_ids: Sequence[ContentId], now_ms: int
    ) -> tuple[list[StoredMessage], list[ContentId]]:
        """Return the messages with these content ids, and the ids that were not found.

        Limits and errors are those of `get_messages`. A ``now_ms`` of 0 ignores expiry.

        Source: J11; retention document, "Sync Soft-Filter".
        """
        if now_ms:
            require_ms("now_ms", now_ms)
        with self._gate.passage():
            return read_contents(self._ledger.slices, self.config, content_ids, now_ms)

    def stamps(
        self,
        namespaces: frozenset[NamespaceId] | None,
        from_ms: int,
        to_ms: int,
        limit: int,
        without: Mapping[NamespaceId, SeqRanges] | None = None,
    ) -> Stamps:
        """Return timestamp and content id of every message in a span of time.

        Args:
            namespaces: Only these; None for every one.
            from_ms: Lowest timestamp, Unix milliseconds; 0 for no bound.
            to_ms: Highest timestamp, inclusive; 0 for no bound.
            limit: Ids at most, the oldest first; 40 bytes of memory each.
            without: Sequences that are left out, by namespace.

        Source: J5, J11.

        """
        if min(from_ms, to_ms, limit) < 0:
            raise StoreArgumentError("the span or limit is out of range", where="stamps")
        with self._gate.passage():
            keys = time_keys(self._ledger.slices, namespaces, from_ms, to_ms, limit)
            if without:
                slots = ((key, *layout.split_slot(key[8:])) for key in keys)
                keys = (key for key, name, seq in slots if not inside(without.get(name, ()), seq))
            return gather(keys, namespaces, limit)

    def timeline(
        self, after: bytes, last: bytes, rows: int, now_ms: int
    ) -> tuple[list[tuple[NamespaceId, bytes]], bytes]:
        """Return parent and key of the unexpired messages in a range of the time index.

        Args:
            after: The range begins above this key, which is timestamp ‖ message key or a prefix.
            last: It ends with this one.
            rows: Rows to read at most.
            now_ms: Wall clock, Unix milliseconds.

        Returns:
            The messages, and the key up to which it has read: ``last`` unless there are more rows.

        """
        with self._gate.passage():
            scan = self._ledger.slices.scan(layout.TIMES, after + b"\x00", last + b"\x00")
            read, states = list(islice(scan, rows)), self._ledger.states
            found = [
                (state.parent, key)
                for key, value in read
                if layout.read_u64(value) > now_ms
                and (state := states.get(NamespaceId(key[8 : 8 + c.NAMESPACE_BYTES]))) is not None
            ]
        return found, read[-1][0] if len(read) == rows else last

    def timeline_end(self) -> bytes:
        """Return the last key of the time index; empty if it has none."""
        with self._gate.passage():
            last = list(islice(self._ledger.slices.scan_back(layout.TIMES, b"", b""), 1))
        return last[0][0] if last else b""

    @property
    def lanes(self) -> int:
        """The number of lanes that have messages; reads no disk."""
        return self._ledger.quotas.lanes

    def account_of(self, namespace_id: NamespaceId, parent: NamespaceId) -> NamespaceId:
        """Return the account whose quota a namespace uses: its own, its topic's or a pattern's."""
        return self._ledger.quotas.account_of(namespace_id, parent)

    def quota_of(self, account: NamespaceId) -> int:
        """Return the bytes that an account may hold."""
        return self._ledger.quotas.quota(account)

    def evicts(self, account: NamespaceId) -> bool:
        """Return whether an account's messages are evicted when it is full."""
        return self._ledger.quotas.evicts(account)

    def fullest(self) -> list[tuple[NamespaceId | None, int, int]]:
        """Return account, size and limit of all that will refuse soon, the fullest first.

        None stands for the store. Queues are left out, since their finished jobs make room.
        """
        quotas, most = self._ledger.quotas, self.config.max_storage_bytes
        found: list[tuple[NamespaceId | None, int, int]]
        found = [(x, quotas.counted_bytes(x), quotas.quota(x)) for x in quotas.filling.copy()]
        if self.config.when_full is WhenFull.REFUSE:
            found.append((None, self._ledger.counted_bytes - quotas.yielding_bytes, most))
        found = [x for x in found if x[2] and 100 * x[1] > WARN_BYTES_PERCENT * x[2]]
        return sorted(found, key=lambda each: -each[1] / each[2])

    def _size_of(self, account: NamespaceId) -> int:
        """Return the bytes that an account holds."""
        return self._ledger.quotas.size_bytes(account)

    def lanes_of(self, account: NamespaceId) -> list[NamespaceId]:
        """Return the namespaces of an account that have messages."""
        with self._ledger.lock:
            return self._ledger.quotas.namespaces(account)

    @property
    def _has_partners(self) -> bool:
        """Whether some lane counts against another firm."""
        return bool(self._ledger.quotas.routes)

    def _route_of(self, lane: NamespaceId) -> LaneRoute:
        """Return whom a lane counts against in a consortium; reads no disk."""
        return self._ledger.quotas.routes_of(lane)[0]

    def _lanes_beyond_share(
        self, routes: Mapping[NamespaceId, LaneRoute], firms: int
    ) -> set[NamespaceId]:
        """Return those of a partner's lanes that are new, and that it may not open now."""
        quotas, most, refused = self._ledger.quotas, self.config.namespaces_max, set()
        used, taken = quotas.lanes_by_route.copy(), quotas.lanes
        for lane, route in routes.items():
            if quotas.has_messages(lane):
                continue
            if spare_of(route, used, taken=taken, limit=most, firms=firms):
                used[route], taken = used[route] + 1, taken + 1
            else:
                refused.add(lane)
        return refused

    def has_spare_lanes(self, more: int) -> bool:
        """Return whether a quarter of the lane limit stays free after ``more`` new lanes."""
        lanes = self._ledger.quotas.lanes + more
        return 100 * lanes <= END_USER_LANES_PERCENT * self.config.namespaces_max

    def tree_root(self) -> bytes:
        """Return the root over the content ids of every message; 32 bytes.

        Source: J4.
        """
        with self._gate.passage():
            return root_of(self._ledger.tree_nodes())

    def tree_nodes(self) -> list[bytes]:
        """Return the 256 level-1 hashes, 32 bytes each; `merkle.differing_nodes` compares them."""
        with self._gate.passage():
            return self._ledger.tree_nodes()

    def tree_buckets(self, node: int) -> bytes:
        """Return the 256 buckets of a node, 40 bytes each; `merkle.differing_buckets` compares.

        Raises:
            StoreArgumentError: there is no such node.

        """
        with self._gate.passage(), self._ledger.lock:
            return self._ledger.tree.buckets(node)

    def bucket_ids(self, query: BucketQuery, now_ms: int) -> tuple[list[ContentId], bytes]:
        """Return content ids of a bucket in order, and the next cursor, empty at the end.

        Ids that have expired by ``now_ms`` or are past the retention cut-off are skipped.

        Source: retention document, "Responder side"; J4.
        """
        require_ms("now_ms", now_ms)
        with self._gate.passage():
            return read_bucket_ids(self._ledger.slices, self.config, query, now_ms)

    def head(self, namespace_id: NamespaceId) -> NamespaceHead:
        """Return the head of a namespace; zeros for an unknown one.

        Source: LP-6421 §2.2; P22, P25.
        """
        with self._gate.passage():
            return self._ledger.head(namespace_id)

    def contiguous_seq(self, namespace_id: NamespaceId) -> int:
        """Return ``contiguous_seq`` of `head`, without building a head."""
        with self._gate.passage():
            state = self._ledger.find(namespace_id)
            return 0 if state is None else state.contiguous

    def unbroken_seq(self, namespace_id: NamespaceId) -> int:
        """Return the last sequence of the run that begins with the earliest stored message.

        It exceeds the contiguous head while a namespace's beginning is missing, as after a refill
        from peers at which that has expired.
        """
        with self._gate.passage():
            state = self._ledger.find(namespace_id)
            if state is None or state.earliest <= state.contiguous:
                return 0 if state is None else state.contiguous
            gaps = state.gaps(state.earliest, state.latest, 1)
            return gaps[0][0] - 1 if gaps else state.latest

    def _lane_end(self, lane: NamespaceId) -> tuple[int, tuple[int, int] | None]:
        """Return a lane's `unbroken_seq`, and the `predecessor` of its next message."""
        state = self._ledger.states.get(lane)
        # A published state never changes, and a listed one needs no database.
        if state and state.earliest <= state.contiguous and 0 < state.latest < c.MAX_U64:
            return state.contiguous, (state.latest, state.latest_timestamp)
        return self.unbroken_seq(lane), self.predecessor(lane, c.MAX_U64)

    def heads(
        self, parent: NamespaceId | None, cursor: bytes, limit: int
    ) -> tuple[list[NamespaceHead], bytes]:
        """Return heads of a parent and its lanes, or of all namespaces, ordered by id.

        Args:
            parent: The parent; None for every namespace.
            cursor: Empty, or what the previous call gave.
            limit: 1 to heads_max; 0 and more than that mean heads_max.

        Returns:
            The heads and the next cursor, empty at the end.

        Source: J6.

        """
        if len(cursor) not in (0, c.NAMESPACE_BYTES) or limit < 0:
            raise StoreArgumentError("the cursor or limit is out of range", where="heads")
        if parent is not None and len(parent) != c.NAMESPACE_BYTES:
            raise StoreArgumentError("a parent has 20 bytes", where="heads")
        bound = min(limit or self.config.heads_max, self.config.heads_max)
        with self._gate.passage():
            return read_heads(self._database, self._ledger, parent, cursor, bound)

    def _records_in(self, heads: Iterable[NamespaceHead]) -> int:
        """Return how many records the lanes of some heads have; reads no disk."""
        lanes = {each.namespace_id: each.messages for each in heads if each.messages}
        count = sum(lanes.values()) + further_records_of(self._ledger.slices.live, lanes)
        if (displaced := self._ledger.displaced).count:  # readers get those too
            count += sum(each.records for lane in lanes for each in displaced.messages(lane))
        return count

    def _may_have_expired(self, lane: NamespaceId, now_ms: int) -> bool:
        """Return False if no stored message of a lane is past its time; reads no disk."""
        return any(where.first_ms <= now_ms for where, _ in self._ledger.slices.share(lane))

    def _changed_heads(self, cursor: bytes, limit: int) -> Changed:
        """Return the namespaces whose heads have changed after a cursor; all for an unknown one."""
        with self._gate.passage():
            return self._ledger.changes.after(cursor, limit)

    def _newest_changes(
        self, cursor: bytes, limit: int
    ) -> tuple[list[tuple[NamespaceId, NamespaceId, int, int]], bytes, bool]:
        """Return what `HeadLog.newest` does, as lane, topic, latest sequence and its timestamp.

        Lanes without messages are left out. It reads no disk.
        """
        with self._gate.passage():
            names, cursor, complete = self._ledger.changes.newest(cursor, limit)
            states = filter(None, map(self._ledger.states.get, names))
            lanes = [
                (x.namespace_id, x.parent, x.latest, x.latest_timestamp)
                for x in states
                if x.messages
            ]
        return lanes, cursor, complete

    def _has_changed(self, lane: NamespaceId, cursor: bytes) -> bool:
        """Return whether a lane may have changed after a cursor of `_newest_changes`."""
        return self._ledger.changes.has_changed(lane, cursor)

    def topics_with_messages(self) -> set[NamespaceId]:
        """Return the parents of all lanes that have messages; reads no disk."""
        return {state.parent for state in [*self._ledger.states.values()] if state.messages}

    def _topics_with_own_messages(self) -> set[NamespaceId]:
        """Return those of `topics_with_messages` to which the relay's own firm has written."""
        routes_of, states = self._ledger.quotas.routes_of, [*self._ledger.states.values()]
        return {x.parent for x in states if x.messages and OWN in routes_of(x.namespace_id)}

    def topics_with_heads(self) -> set[NamespaceId]:
        """Return the parents of all lanes that `heads` lists, even empty ones; reads no disk."""
        return set(self._ledger.topics)

    def _has_heads(self, topic: NamespaceId) -> bool:
        return topic in self._ledger.topics

    def forgotten_ms(self, topic: NamespaceId | None, beginning: str = "") -> int:
        """Return the latest arrival in a lane of a topic that `heads` no longer lists.

        A reader that was last up to date before this time, in Unix milliseconds by this store's
        clock, may have missed messages of which no gap is known. With None the answer holds for all
        topics that are not configured one by one and whose names have that ``beginning``. It reads
        no disk.
        """
        return self._ledger.horizons.forgotten_ms(topic, beginning)

    def gaps(self, namespace_id: NamespaceId, limit: int = 0) -> list[tuple[int, int]]:
        """Return the lowest ``[first, last]`` without a row, up to the latest sequence.

        This includes gaps of any cause, but below the earliest row only those above the floor.
        These gaps are reported to readers; those of `expected` are requested from peers.

        Args:
            namespace_id: The namespace; an unknown one has no gaps.
            limit: 1 to gaps_max; 0 and more than that mean gaps_max.

        """
        bound = self._gaps_bound(limit)
        with self._gate.passage():
            ledger = self._ledger
            if (state := ledger.states.get(namespace_id)) is None:
                return []
            return read_gaps(ledger.slices, ledger.released, state, self.config, bound)

    def released_ranges(
        self, lane: NamespaceId, first: int, last: int, limit: int
    ) -> list[ReleasedRange]:
        """Return the lowest runs that a queue has deleted above the floor and that meet a range.

        Read them after a page and before the head: a run is deleted when the floor passes it.
        """
        if lane not in self._ledger.released.lanes:
            return []
        with self._gate.passage():
            return list(islice(self._ledger.released.within(lane, first, last), limit))

    def is_released(self, lane: NamespaceId, seq: int, timestamp: int) -> bool:
        """Return whether a queue has deleted this job as finished, and so refuses a peer's copy."""
        with self._gate.passage():
            state = self._ledger.find(lane)
            return state is not None and self._ledger.is_released(state, seq, timestamp)

    def expected(self, namespace_id: NamespaceId, limit: int = 0) -> list[tuple[int, int]]:
        """Return the lowest gaps above the contiguous head; arguments as in `gaps`.

        Source: P25.
        """
        bound = self._gaps_bound(limit)
        with self._gate.passage():
            state = self._ledger.states.get(namespace_id)
            return [] if state is None else state.gaps(1, state.latest, bound)

    def _gaps_bound(self, limit: int) -> int:
        if limit < 0:
            raise StoreArgumentError("limit is negative", where="gaps")
        return min(limit or self.config.gaps_max, self.config.gaps_max)

    def watermark(self, namespace_id: NamespaceId) -> int | None:
        """Return how far the archive has read; None when none reads the namespace (J8)."""
        with self._gate.passage():
            state = self._ledger.find(namespace_id)
            if state is None:
                return 0 if self._ledger.holds.covers(namespace_id) else None
            return self._ledger.watermark(state)

    def holds(self) -> list[str]:
        """Return the holds, which name the topics whose lanes wait for an archive, in order."""
        return sorted(self._ledger.holds.since_ms)

    def _last_forgotten(self, topic: NamespaceId) -> ForgottenLane | None:
        """Return the lane that `forgotten_ms` of a topic stands for, if the store can tell."""
        with self._gate.passage():
            return self._ledger.horizons.last_forgotten(self._database, topic)

    def _unread_ms(self, parents: Sequence[bytes], patterns: Sequence[str]) -> int:
        """Return a bound of `forgotten_ms` for an archive that has holds on these topics."""
        since_ms = self._ledger.holds.covered_since_ms(parents, patterns)
        return c.MAX_U64 if since_ms is None else max(since_ms, self._ledger.horizons.unread_ms)
