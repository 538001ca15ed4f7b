"""`PartnerReceiver`: answers the frames of another firm's relay, which may lie.

It takes whole messages of the shared topics, if today's policies and fees admit them, and the rest
of a pack, which the whole pack replaces if any peer has that. No answer depends on what the relay
has of any other topic, so a partner cannot probe for one.

Source: docs/development/link.md.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from typing import Final

from luxrelay.base.limits.cost import Price, price_of_bytes
from luxrelay.bus import Code, ContentId, MsgHeader, NamespaceId, topic_namespace
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.policies.signed_policy import SignedPolicy, check_first
from luxrelay.bus.records.excerpt import is_rest_of_pack
from luxrelay.bus.records.pack import record_id
from luxrelay.bus.seq_ranges import inside
from luxrelay.errors import PolicyError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.declined import LinkRefusal, OmittedRecords, RefusalCause
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.pushes import is_whole
from luxrelay.node.cluster.link.receiver import Receiver
from luxrelay.node.cluster.link.selection import Selection, Share
from luxrelay.node.cluster.link.wire import Entry, Kind
from luxrelay.node.core.commit.batch import Batch, Commit
from luxrelay.node.core.resolved.outlook import marked_ms
from luxrelay.node.core.resolved.values import MarkSource, TopicCover

_NAMED_MAX: Final = 3
"""Records in one warning."""


class PartnerReceiver(Receiver):
    """Answers the frames of another firm's relay without trusting it; its methods block."""

    def __init__(self, parts: StreamParts, peer: LinkPeer) -> None:
        super().__init__(parts, peer)
        within = partial(parts.membership.shares_with, peer.member)
        self._shared = Selection(others=Share.WHOLE, within=within)

    def answer(self, kind: Kind, fields: Sequence[bytes]) -> bytes:
        """See `Receiver.answer`."""
        # Names come with their messages, and nobody can check a loss.
        return b"" if kind in {Kind.NAMES, Kind.LOSSES} else super().answer(kind, fields)

    def _selection(self) -> Selection:
        return self._shared

    def _take_policy(self, name: str, documents: Sequence[bytes]) -> None:
        """Take only what the steward has signed, or any member could make itself an owner."""
        parts, topic = self._parts, topic_namespace(name)
        if not self._shared.share(topic, name) or topic in parts.policies.chains:
            return
        try:
            first = SignedPolicy.decode(documents[0])
            if of_steward := first.signer == parts.membership.steward:
                check_first(first)
        except PolicyError:
            raise wire.malformed() from None
        if of_steward and first.namespace_id == topic:
            # The exchange of policies brings the later versions, and judges them as a stranger's.
            super()._take_policy(name, documents[:1])
        if topic not in parts.policies.chains:  # also where the configuration names the topic
            parts.declined.policy(self._peer.member, name)

    def _left_out(self, batch: Batch) -> dict[int, LinkRefusal]:
        beyond_share = self._parts.store._lanes_beyond_share  # noqa: SLF001  no user needs it
        refused = beyond_share(*batch.provenance) if batch.provenance else set()
        left_out: dict[int, LinkRefusal] = {}
        for row, (header, topic) in enumerate(zip(batch.headers, batch.parents, strict=True)):
            # A header alone could withhold its payload for good, or name a private message's.
            if not is_whole(batch, row):
                detail = "they came without their payloads"
                left_out[row] = LinkRefusal(
                    topic, header.timestamp, RefusalCause.OTHER, detail=detail
                )
            elif (excerpt := batch.excerpt(row)) and not self._is_genuine(header, excerpt):
                detail = "they came with a forged excerpt"
                left_out[row] = LinkRefusal(
                    topic, header.timestamp, RefusalCause.OTHER, detail=detail
                )
            elif header.namespace_id in refused:
                detail = "that member has used up its part of store.lanes_max"
                left_out[row] = LinkRefusal(
                    topic, header.timestamp, RefusalCause.FULL, True, detail
                )
        return left_out

    def _is_genuine(self, header: MsgHeader, excerpt: bytes) -> bool:
        self._peer.charge(Price.SIGNATURE + price_of_bytes(len(excerpt)))
        return is_rest_of_pack(header, excerpt)

    def _commit(self, batch: Batch) -> Commit:
        excerpts = set(batch.excerpts)  # the commit adds those that this relay's orders cut
        commit = super()._commit(batch)
        # Other threads verify the signatures of a large batch, so their time is not measured.
        failed = sum(not (x.accepted or x.code is Code.DUPLICATE) for x in commit.verdicts)
        self._peer.charge(failed * Price.SIGNATURE)
        for row, header in enumerate(batch.headers if excerpts else ()):
            if header.content_id in excerpts and batch.excerpt(row):
                self._report_omitted(Entry.of(batch.parents[row], header))
        return commit

    def _report_omitted(self, entry: Entry) -> None:
        """Warn the operator for as long as the relay lacks records that a partner has left out."""
        lacking = self._partial_packs.lacking(entry.lane, entry.seq, entry.content_id)
        if not lacking:
            return
        store = self._parts.store

        def is_open() -> bool:  # a health check reads no row
            is_partial = inside(store.head(entry.lane).partly_erased, entry.seq)
            return is_partial and not lacking <= store.erasures.records_of(entry.content_id)

        ids = [record_id(entry.content_id, x).hex() for x in sorted(lacking)[:_NAMED_MAX]]
        name = self._parts.names.name_of(entry.parent)
        omitted = OmittedRecords(name, len(lacking), ids, is_open)
        self._parts.declined.omitted(self._peer.member, entry.content_id, omitted)

    def _refused(self, refusals: Sequence[LinkRefusal], names: Mapping[NamespaceId, str]) -> None:
        super()._refused(refusals, names)
        for each in {(x.cause, x.again): x for x in refusals if self._is_news(x)}.values():
            name = names.get(each.topic) or self._parts.names.name_of(each.topic)
            self._parts.declined.message(self._peer.member, name, each)

    def _is_news(self, refusal: LinkRefusal) -> bool:
        if not refusal.certain or refusal.cause is not RefusalCause.TOO_OLD:
            return refusal.certain
        # Each comparison offers again what has expired here, long after its lane was forgotten.
        table, member = (
            self._parts.resolved.book.table,
            MarkSource(self._peer.member, is_member=True),
        )
        return refusal.timestamp >= marked_ms(table, member, TopicCover(refusal.topic))

    def _held(self, keys: list[bytes]) -> list[bytes]:
        # A partner has no blob stream, so it sends a payload only with a message that seems absent.
        unfetched = self._parts.ingest.wanted.unfetched
        if self._parts.store.config.bounds_blobs():
            places = ((x, int.from_bytes(x[:8]), ContentId(x[-HASH_BYTES:])) for x in keys)
            keys = [key for key, ms, content_id in places if not self._is_bare(ms, content_id)]
        return [x for x in keys if x[-HASH_BYTES:] not in unfetched] if unfetched else keys

    def _is_bare(self, timestamp: int, content_id: ContentId) -> bool:
        """Return whether the member's marks must not pass a stored header without a loss."""
        if not self._parts.store.config.bounds_blobs():
            return False
        row = self._parts.resolved.book.table.rows.get(
            MarkSource(self._peer.member, is_member=True)
        )
        is_open = row is not None and timestamp >= row.floor_ms
        return is_open and not self._parts.store.is_whole(content_id, 0)

    def _wants(self, entry: Entry, now_ms: int) -> bool | LinkRefusal:
        parts, store = self._parts, self._parts.store
        if not self._shared.allows(parts.names.name_of(entry.parent)):
            return True  # as for a topic that is new here; the name comes with the message
        if (topic := store._topic_of(entry.content_id)) is not None:  # noqa: SLF001
            wanted, content_id = parts.ingest.wanted, entry.content_id
            lacks_payload = content_id in wanted.unfetched or wanted.lists((content_id, False))
            if topic != entry.parent or lacks_payload or self._lacks_records(entry):
                return True
            refusal = LinkRefusal(topic, entry.timestamp, RefusalCause.PAYLOAD, certain=False)
            return self._is_bare(entry.timestamp, content_id) and refusal
        head = store.head(entry.lane)
        return (head.latest_seq > 0 and head.parent != entry.parent) or self._lacks(entry, now_ms)
