"""`Receiver`: answers the frames that a configured peer sends on its link.

Messages enter as history, as those of a catch-up do. The relay takes only what its own
configuration carries, whatever the peer sends, and signs only for what its own store has synced.
"""

import logging
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final, NamedTuple

from luxrelay.bus import (
    Code,
    ContentId,
    MsgHeader,
    NamespaceId,
    Verdict,
    VerdictKind,
    topic_namespace,
)
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.seq_ranges import inside
from luxrelay.errors import HeaderError, LuxRelayError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.declined import CAUSES, LinkRefusal, RefusalCause
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.pieces import UnfinishedPayload
from luxrelay.node.cluster.link.pushes import is_whole
from luxrelay.node.cluster.link.routes import StatedRoutes
from luxrelay.node.cluster.link.selection import Selection, Share
from luxrelay.node.cluster.link.wire import Disposition, Entry, Kind
from luxrelay.node.core.blobs.missing import SENDER_MAX, BlobPrefix
from luxrelay.node.core.commit.batch import Batch, Commit
from luxrelay.node.core.commit.receipt_requests import ReceiptDigests, Signed
from luxrelay.node.core.log import field_log
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.store.partial_packs import PartialPacks
from luxrelay.sync.messages import WireMessage

log = field_log(logging.getLogger("luxrelay.node._topic_stream"))

WANTED_MAX: Final = SENDER_MAX // 2
"""With more missing payloads than this the fetcher may forget one, so they come in frames."""
_SETTLED: Final = frozenset(
    {
        Code.CONTENTION,
        Code.DUPLICATE,
        Code.ERASED,
        Code.EXPIRED,
        # Only a restart changes these, and a comparison follows it.
        Code.UNSUPPORTED_COMMITMENT,
        Code.UNSUPPORTED_SCHEME,
    }
)
_ROWS_MAX: Final = 16 * wire.ENTRIES_MAX
"""Rows read for one comparison; where other topics have more, the peer lists its messages."""
_UNSIGNED: Final = Signed(b"", ())


class _Taken(NamedTuple):
    """What has become of some messages; the lists have an element for each."""

    commit: Commit
    fates: bytearray
    ids: list[ContentId | None]


class Receiver:
    """Handles the frames of one stream; its methods block.

    Args:
        parts: The relay's parts.
        peer: The sender.

    """

    def __init__(self, parts: StreamParts, peer: LinkPeer) -> None:
        self._parts = parts
        self._peer = peer
        self._routes = StatedRoutes(parts, peer)
        self._partial_packs = PartialPacks(parts.store)
        self._declined = 0
        self.lacking = 0
        """Messages of patterns that the last comparison found, and that could not be stored yet."""
        self.stored = 0
        """New messages that came outside commits."""
        self.oldest_ms: int | None = None
        """The oldest timestamp of the last frame of those; None if a peer had all from partners."""

    def answer(self, kind: Kind, fields: Sequence[bytes]) -> bytes:
        """Act on a frame that is no commit, and return the field of its answer.

        Raises:
            FrameError: the frame is malformed.
            StoreError: the store cannot be read.

        """
        match kind, fields:
            case Kind.NAMES, _:
                names = map(wire.text_of, fields)
                self._parts.names.expect(filter(self._parts.hosted.carries_name, names))
            case Kind.POLICY, [name, *documents] if documents:
                self._take_policy(wire.text_of(name), documents)
            case Kind.LIVE | Kind.HISTORY, _:
                return self._take_messages(fields, history=kind is Kind.HISTORY)
            case Kind.COMPARE, [after, last, digest]:
                return self._compare(after, last, digest)
            case Kind.OFFER, _:
                now_ms = self._parts.clock_ms()
                answers = [self._wants(Entry.decode(each), now_ms) for each in fields]
                self._refused([each for each in answers if isinstance(each, LinkRefusal)], {})
                declined = Disposition.DECLINED
                return bytes([declined if isinstance(x, LinkRefusal) else x for x in answers])
            case Kind.COMPARED, []:
                self.lacking, self._declined = self._declined, 0
            case Kind.LOSSES, _:
                self._parts.take_losses(list(map(wire.loss_of, fields)))
            case Kind.CURSOR, [_]:
                routes = [Kind.ROUTES] * self._parts.membership.closed
                # A relay that may not keep a large payload decides itself whether to fetch it.
                keeps = not (self._peer.member or self._parts.store.config.bounds_blobs())
                pieces = [Kind.PIECE, Kind.PIECED_COMMIT] * keeps
                packs = [Kind.NEW_PACKS] * self._parts.takes_new_packs
                marks = Kind.MARK, *pieces, Kind.DEFLATED_MARK
                return bytes([Kind.PROMPT_OFFER, *routes, *marks, *packs])
            case Kind.ROUTES, _ if self._parts.membership.closed:
                self._routes.take(fields)
            case _:
                raise wire.malformed()
        return b""

    def commit(
        self, frames: Sequence[Sequence[bytes]], unfinished: Sequence[UnfinishedPayload]
    ) -> list[bytes]:
        """Store some commits with one write; return the frames that answer them.

        Raises:
            FrameError: one is malformed.

        """
        if not all(frames):
            raise wire.malformed()
        messages = [wire.messages_of(each[1:]) for each in frames]
        joined = [message for each in messages for message in each]
        for payload in unfinished:  # first, because a stored header starts the fetch
            self._pass_to_fetcher(payload)
        taken = self._take(joined, fresh=True, pushed=True)
        answers, end = [], 0
        for (receipt_requests, *_), own in zip(frames, messages, strict=True):
            part, signed = slice(end, end := end + len(own)), _UNSIGNED
            if receipt_requests:
                statements = ReceiptDigests(
                    *wire.receipt_requests_of(receipt_requests, taken.ids[part])
                )
                signed = self._parts.sign(statements)
            fields = _fates(taken.fates[part]), signed.held, b"".join(signed.signatures)
            answers.append(wire.encode(Kind.STORED, fields))
        return answers

    def _pass_to_fetcher(self, payload: UnfinishedPayload) -> None:
        try:
            header = MsgHeader.decode(payload.header)
        except HeaderError:
            return  # the commit refuses it
        reference = header.tfhe_sidecar if payload.sidecar else None
        commitment = header.blob_commitment if reference is None else reference.commitment
        self._parts.ingest.wanted.received_prefix(
            BlobPrefix(
                commitment=commitment,
                sidecar=reference is not None,
                size_bytes=payload.size_bytes,
                data=payload.prefix,
                peer=self._peer.id,
            )
        )

    def _take_policy(self, name: str, documents: Sequence[bytes]) -> None:
        """Follow the topic as the peer does, unless our own operator has configured it."""
        hosted, topic = self._parts.hosted, topic_namespace(name)
        entry = hosted.entry(topic)
        if hosted.matches(name) and (entry is None or entry.origin == "demand"):
            try:
                signed = [SignedPolicy.decode(each) for each in documents]
                hosted.follow(topic, content_topic=name, documents=signed)
            except (LuxRelayError, OSError) as error:
                words = (
                    "a peer's signed policy is not taken over, so anybody may write to the topic"
                )
                where = {"peer": peer_text(self._peer.id), "namespace": topic.hex()}
                log(logging.ERROR, words, **where, error=str(error))

    def _take_messages(self, fields: Sequence[bytes], *, history: bool) -> bytes:
        commit, fates, ids = self._take(wire.messages_of(fields), fresh=not history)
        if commit.stored:
            self.stored += len(commit.stored)
            route_of, member = self._parts.store._route_of, self._peer.member  # noqa: SLF001
            own = (x for x in commit.stored.headers if member or not route_of(x.namespace_id))
            self.oldest_ms = min((each.timestamp for each in own), default=None)
        if history:  # the catch-up reports what other topics lack
            again = {x for x, fate in zip(ids, fates, strict=True) if fate == Disposition.AGAIN}
            batch, parts = commit.batch, self._parts
            rows = [row for row, each in enumerate(batch.headers) if each.content_id in again]
            names = (parts.names.name_of(batch.parents[row]) for row in rows)
            self._declined += sum(not each or parts.hosted.matches(each) for each in names)
        return _fates(fates)

    def _take(
        self, messages: Sequence[tuple[bytes, WireMessage]], *, fresh: bool, pushed: bool = False
    ) -> _Taken:
        parts, selection = self._parts, self._selection()
        topics, names = dict[bytes, NamespaceId](), dict[NamespaceId, str]()
        for field in {field for field, _ in messages}:
            given = wire.topic_of(field)
            name = given if isinstance(given, str) else ""
            topic = parts.names.id_of(given) if isinstance(given, str) else given
            if selection.share(topic, name):
                topics[field], names[topic] = topic, name or names.get(topic, "")
        batch, rows = Batch(fresh=fresh, unlisted=bool(self._peer.member)), list[int | None]()
        for field, message in messages:
            row = len(batch.headers)
            if field in topics:
                batch.add_served(topics[field], message, source=self._peer.id)
            rows.append(row if len(batch.headers) > row else None)
        batch.provenance, all_rows = self._routes.provenance(batch, pushed=pushed), rows
        if left_out := self._left_out(batch):
            self._refused(list(left_out.values()), names)
            kept = [row for row in range(len(batch)) if row not in left_out]
            places: dict[int | None, int] = {row: at for at, row in enumerate(kept)}
            batch, rows = batch.select(kept), list(map(places.get, rows))
        with parts.names.giving(list(names.values())):
            commit = self._commit(batch)
        self._routes.committed(commit)
        if refusals := dict(self._refusals(commit)):
            self._refused(list(refusals.values()), names)
        parts.metrics.received += len(messages)
        parts.metrics.stored += len(commit.stored)
        if fresh and commit.stored:
            parts.arrived(commit.stored)
        crowded = len(parts.ingest.wanted) > WANTED_MAX
        fates = bytearray(len(rows))
        if crowded or commit.stored is not batch:
            fates[:] = [0 if x is None else self._fate(commit, x, crowded=crowded) for x in rows]
        if refusals or left_out:
            early, late = self._fates_of(left_out, all_rows), self._fates_of(refusals, rows)
            fates[:] = map(max, fates, early, late, strict=False)
        ids = [None if row is None else batch.headers[row].content_id for row in rows]
        return _Taken(commit, fates, ids)

    def _left_out(self, batch: Batch) -> dict[int, LinkRefusal]:  # noqa: ARG002  for partners
        """Return the rows that are not even validated."""
        return {}

    def _fates_of(
        self, refusals: Mapping[int, LinkRefusal], rows: Sequence[int | None]
    ) -> list[int]:
        fates = {
            row: Disposition.AGAIN if each.again else Disposition.DECLINED
            for row, each in refusals.items()
        }
        return [0 if row is None else fates.get(row, 0) for row in rows]

    def _refusals(self, commit: Commit) -> Iterator[tuple[int, LinkRefusal]]:
        batch, store = commit.batch, self._parts.store
        if commit.stored is batch and not store.config.bounds_blobs():
            return
        for row, verdict in enumerate(commit.verdicts):
            header, topic = batch.headers[row], batch.parents[row]
            if cause := CAUSES.get(verdict.code, RefusalCause.OTHER):
                again = self._may_come_again(header, topic, verdict)
                had = cause is RefusalCause.TOO_OLD and self._may_have_had(Entry.of(topic, header))
                yield (
                    row,
                    LinkRefusal(topic, header.timestamp, cause, again, verdict.reason, not had),
                )
            elif verdict.accepted and store.config.bounds_blobs() and self._is_stripped(batch, row):
                yield row, LinkRefusal(topic, header.timestamp, RefusalCause.PAYLOAD)

    def _is_stripped(self, batch: Batch, row: int) -> bool:
        """Return whether the store has kept a header without a payload that came with it."""
        has, content_id = self._parts.store.has_payload, batch.headers[row].content_id
        sent = (batch.blobs[row], False), (batch.sidecars[row], True)
        return any(payload and not has(content_id, sidecar=kind) for payload, kind in sent)

    def _may_have_had(self, entry: Entry) -> bool:
        head = self._parts.store.head(entry.lane)
        return head.parent == entry.parent and entry.seq <= head.contiguous_seq

    def _refused(self, refusals: Sequence[LinkRefusal], names: Mapping[NamespaceId, str]) -> None:
        """Act on refusals before the peer gets its answer; ``names`` came with the messages."""

    def _commit(self, batch: Batch) -> Commit:
        return self._parts.ingest.served(batch)

    def _fate(self, commit: Commit, row: int, *, crowded: bool) -> Disposition:
        batch, verdict = commit.batch, commit.verdicts[row]
        header, parent = batch.headers[row], batch.parents[row]
        if not verdict.accepted:
            return (
                Disposition.AGAIN
                if self._may_come_again(header, parent, verdict)
                else Disposition.SETTLED
            )
        lacks = not is_whole(batch, row)
        wanted = self._selection().share(parent, self._parts.names.name_of(parent)) is Share.WHOLE
        return Disposition.WHOLE if crowded and lacks and wanted else Disposition.SETTLED

    def _may_come_again(self, header: MsgHeader, parent: NamespaceId, verdict: Verdict) -> bool:
        store, lane = self._parts.store, header.namespace_id
        if verdict.code is Code.STORE_FULL and store.evicts(store.account_of(lane, parent)):
            if self._peer.member and header.seq > store.head(lane).earliest_seq:
                return True  # the firm's own messages fill the room, and will leave it
            # If the lane has room, the message is older than all that it could evict, and stays so.
            return not store.has_room_for(lane)
        # Our own clock may be slow, so a timestamp is no final objection.
        ignored = verdict.kind is VerdictKind.IGNORE and verdict.code not in _SETTLED
        return ignored or verdict.code is Code.TIMESTAMP_INVALID

    def _selection(self) -> Selection:
        return self._parts.own.current

    def _compare(self, after: bytes, last: bytes, digest: bytes) -> bytes:
        parts, selection = self._parts, self._selection()
        rows, reached = parts.store.timeline(after, last, _ROWS_MAX, parts.clock_ms())
        topics = {parent for parent, _ in rows}
        ours = {each for each in topics if selection.share(each, parts.names.name_of(each))}
        rows = [(parent, key) for parent, key in rows if parent in ours]
        if parts.membership.closed:
            rows = [(x, key) for x, key in rows if not self._lacks_records(Entry.decode(x + key))]
        keys = self._held([key for _, key in rows])
        equal = bytes([reached == last and wire.digest(keys) == digest])
        return equal + len(keys).to_bytes(4)

    def _held(self, keys: list[bytes]) -> list[bytes]:
        """Return those keys of stored messages that the peer need not offer."""
        return keys

    def _wants(self, entry: Entry, now_ms: int) -> bool | LinkRefusal:
        if self._parts.store.has(entry.content_id):
            return self._lacks_records(entry)
        return self._lacks(entry, now_ms)

    def _lacks_records(self, entry: Entry) -> bool:
        """Return whether a stored pack is only the rest that some partner has sent."""
        lacking = self._partial_packs.lacking
        return self._parts.membership.closed and bool(
            lacking(entry.lane, entry.seq, entry.content_id)
        )

    def _lacks(self, entry: Entry, now_ms: int) -> bool | LinkRefusal:
        """Return whether a message that is not stored is needed, or why it would be refused."""
        parts, store = self._parts, self._parts.store
        if store.keeps_loser(entry.content_id, now_ms):
            return False
        if store.queues.is_other(entry.parent, entry.lane, entry.seq, entry.content_id):
            return True
        # Seals need a finished or erased message once, although the store will not keep it.
        records = store._seals  # noqa: SLF001  no user needs it
        is_sealed = partial(
            records.covers, entry.parent, entry.lane, entry.seq, entry.timestamp, entry.content_id
        )
        is_released = store.is_released(entry.lane, entry.seq, entry.timestamp)
        if is_released and is_sealed():
            return False
        if not (parts.names.name_of(entry.parent) or parts.hosted.carries(entry.parent)):
            return True  # its time to live and its quota follow from the name, which comes with it
        is_deleted = store.config.cut_offs.covers(entry.parent, entry.timestamp)
        if is_deleted or entry.timestamp + store.config.ttl_ms_of(entry.parent) <= now_ms:
            certain = not (is_deleted or self._may_have_had(entry))
            return LinkRefusal(entry.parent, entry.timestamp, RefusalCause.TOO_OLD, certain=certain)
        head = store.head(entry.lane)
        # One that is newer than all that was deleted is of a lane that has begun again.
        is_new = entry.seq > head.floor or entry.timestamp > (head.floor_ms or head.newest_ms)
        if is_new or is_released:
            return True
        if entry.timestamp <= head.floor_ms and inside(head.erased, entry.seq):
            return not is_sealed()
        # What was evicted here would only evict something else.
        no_room = LinkRefusal(entry.parent, entry.timestamp, RefusalCause.FULL, certain=False)
        return store.keeps_older(entry.lane, entry.parent) or no_room


def _fates(fates: bytearray) -> bytes:
    return bytes(fates) if any(fates) else b""
