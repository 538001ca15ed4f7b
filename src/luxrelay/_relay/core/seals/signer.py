"""`SealSigner`: signs what this relay has stored of a topic in a period."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial

from luxrelay._relay.core.membership import PeerMembership
from luxrelay._relay.core.resolved.service import ResolvedTime
from luxrelay._relay.core.resolved.sharing import crossed
from luxrelay._relay.core.resolved.values import MarkSource, Sharing, TopicCover
from luxrelay._relay.core.seals.doubts import resolved_doubts, unshared_times, within
from luxrelay._relay.net.addresses import peer_text
from luxrelay.bus import NamespaceId, SigningKey, topic_namespace
from luxrelay.bus._patterns import TopicPattern
from luxrelay.bus._seals.collect import SealRequest
from luxrelay.bus._seals.seal import SOURCES_MAX, Seal, SealDoubt, SealedRun, SealPeriod
from luxrelay.bus.constants import MAX_U64
from luxrelay.store.sealing.records import RunPage, SealRecords


class SealSigner:
    """Any thread may call it.

    Args:
        identity: The relay's.
        records: The store's runs.
        resolved: Says whether more messages are expected.
        membership: Says who shares a topic.
        network: Its name.
        is_bound: Whether senders make bound signatures.

    """

    def __init__(
        self,
        identity: SigningKey,
        records: SealRecords,
        resolved: ResolvedTime,
        membership: PeerMembership,
        *,
        network: str,
        is_bound: bool,
    ) -> None:
        self._identity, self._records = identity, records
        self._resolved, self._membership = resolved, membership
        self._seal = partial(Seal, network=network, is_bound=is_bound)
        self.peer_id = resolved.book.table.own.name

    def topic(self, request: SealRequest) -> TopicCover:
        """Return a request's topic. A relay need not know the name of one that is idle."""
        if request.name and topic_namespace(request.name) == request.topic:
            return TopicCover.named(request.name)
        return self._resolved.topic(NamespaceId(request.topic))

    def signers(self, request: SealRequest) -> dict[str, str]:
        """Return `SealAnswer.signers`; reads no disk."""
        known, topic = self._membership, self.topic(request)
        cluster = self.peer_id, *sorted(map(peer_text, known.cluster))
        found = dict.fromkeys(cluster, known.own_firm)
        for peer, firm in known.partners.items():
            has_crossed = crossed(self._history(firm.name), topic, *request.period)
            if has_crossed and known.shares_with(firm.name, topic.name):
                found[peer_text(peer)] = firm.name
        return found

    def may_have(self, peer: bytes, request: SealRequest) -> bool:
        """Return whether another relay may have this relay's seals of a topic."""
        known, name = self._membership, self.topic(request).name
        return peer in known.cluster or (known.is_partner(peer) and known.may_have(peer, name))

    def sign(self, request: SealRequest, member: str = "") -> str:
        """Return one part of a seal, for this firm or for a member; blocks.

        Raises:
            StoreError: the runs cannot be read.

        """
        topic, period, issued_ms = self.topic(request), request.period, self._resolved.clock_ms()
        wanted = TopicPattern.exactly(topic.name) if topic.name else topic.id
        # In this order: all that was stored when the period closed is among the runs afterwards.
        doubts, sources = resolved_doubts(partial(self._resolved.ask, [wanted]), period)
        unshared = self._unshared(member, topic) if member else []

        def is_shown(run: SealedRun, is_retry: bool) -> bool:
            is_private = any(x <= run.oldest_ms and run.newest_ms < y for x, y in unshared)
            return not (is_private or (member and is_retry))

        page = self._records.page(topic.id, period, request.start, is_shown)
        doubts += (
            SealDoubt("unknown", *x, f"the topic was not shared with {member}") for x in unshared
        )
        seal = self._seal(
            topic=topic.id,
            period=period,
            issued_ms=issued_ms,
            has_retries=not member,
            start=request.start,
            stop=page.stop,
            sources=tuple(sorted(sources)[:SOURCES_MAX]),
            doubts=within(period, [*doubts, *self._unrecorded(topic, page)]),
            runs=tuple(page.runs),
        )
        return seal.signed(self._identity)

    def _history(self, member: str) -> Sequence[Sharing]:
        return self._resolved.book.table.shared.get(MarkSource(member, is_member=True), ())

    def _unshared(self, member: str, topic: TopicCover) -> list[SealPeriod]:
        joined_ms = self._resolved.book.table.joined_ms(MarkSource(member, is_member=True))
        return [SealPeriod(0, joined_ms), *unshared_times(self._history(member), topic)]

    def _unrecorded(self, topic: TopicCover, page: RunPage) -> Iterator[SealDoubt]:
        histories = self._resolved.book.table.shared.values()
        is_shared = any(crossed(each, topic, 0, MAX_U64) for each in histories)
        floor_ms = max(page.floor_ms, page.partners_floor_ms * is_shared)
        yield SealDoubt("unknown", 0, floor_ms, "this relay has no records for seals of that time")
        if page.is_overflown:
            cause = "the day had too many senders for the records; raise store.max_storage_bytes"
            yield SealDoubt("unknown", 0, MAX_U64, cause)
