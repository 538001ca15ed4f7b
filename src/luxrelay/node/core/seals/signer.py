"""`SealSigner`: signs what this relay has stored of a topic in a period."""

from collections.abc import Iterator, Sequence
from functools import partial

from luxrelay.bus import NamespaceId, SigningKey, topic_namespace
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.seals.collect import SealAnswer, SealRequest
from luxrelay.bus.seals.seal import SOURCES_MAX, Seal, SealDoubt, SealPeriod
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.resolved.periods import Period, joined, without
from luxrelay.node.core.resolved.service import ResolvedTime
from luxrelay.node.core.resolved.sharing import crossed
from luxrelay.node.core.resolved.values import MarkSource, Sharing, TopicCover
from luxrelay.node.core.seals.doubts import outside, resolved_doubts, unshared_times, within
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.store.sealing.paging import RunPage, RunQuery
from luxrelay.node.store.sealing.records import SealRecords


class SealSigner:
    """Signs a seal over what this relay has stored of a topic in a period.

    Any thread may call it.

    Args:
        identity: The relay's signing key.
        records: The store's runs.
        resolved: Says whether more messages are expected.
        membership: Says who shares a topic.
        network: The network's name.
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

    def sign(self, request: SealRequest, member: str = "") -> SealAnswer:
        """Return one part of a seal for this firm or for a member, without `signers`; blocks.

        Raises:
            StoreError: the runs cannot be read.

        """
        topic, period, issued_ms = self.topic(request), request.period, self._resolved.clock_ms()
        joined_ms = self._joined_ms(member) if member else 0
        history = unshared_times(self._history(member), topic) if member else ()
        unshared = joined([(0, joined_ms), *history] if member else ())
        # In this order: all that was stored when the period closed is among the runs afterwards.
        doubts, sources = self._expected(topic, without([period], unshared))
        query = RunQuery(
            topic=NamespaceId(request.topic),
            name=topic.name,
            period=period,
            start=request.start,
            now_ms=issued_ms,
            visible=[SealPeriod(*each) for each in without([(0, MAX_U64)], unshared)],
            with_retries=not member,
            is_exact=request.is_exact,
        )
        page = self._records.page(query)
        doubts = outside(unshared, [*doubts, *self._unrecorded(topic, page)])
        cause = f"the topic was not shared with {member}"
        hidden = without(joined([*unshared, *page.hidden]), [(0, joined_ms)])
        doubts += (SealDoubt("unknown", *each, cause) for each in hidden)
        cause = f"this relay and {member} had not both started as members yet"
        doubts.append(SealDoubt("unknown", 0, joined_ms, cause))
        seal = self._seal(
            topic=topic.id,
            period=period,
            issued_ms=issued_ms,
            has_retries=not member,
            omits_none=bool(member) and not page.omits_retries,
            start=request.start,
            stop=page.stop,
            sources=tuple(sorted(sources)[: SOURCES_MAX - 1]),  # `omits_none` takes a line
            doubts=within(period, doubts),
            runs=tuple(page.runs),
        )
        return SealAnswer(seal.signed(self._identity), {}, page.erased, page.lacks_erased)

    def _expected(
        self, topic: TopicCover, periods: Sequence[Period]
    ) -> tuple[list[SealDoubt], set[str]]:
        """Return `resolved_doubts` of all periods together."""
        wanted = TopicPattern.exactly(topic.name) if topic.name else topic.id
        doubts, sources = list[SealDoubt](), set[str]()
        for each in periods:
            found = resolved_doubts(partial(self._resolved.ask, [wanted]), SealPeriod(*each))
            doubts += found[0]
            sources |= found[1]
        return doubts, sources

    def _history(self, member: str) -> Sequence[Sharing]:
        return self._resolved.book.table.shared.get(MarkSource(member, is_member=True), ())

    def _joined_ms(self, member: str) -> int:
        return self._resolved.book.table.joined_ms(MarkSource(member, is_member=True))

    def _unrecorded(self, topic: TopicCover, page: RunPage) -> Iterator[SealDoubt]:
        histories = self._resolved.book.table.shared.values()
        is_shared = any(crossed(each, topic, 0, MAX_U64) for each in histories)
        floor_ms = max(page.floor_ms, page.partners_floor_ms * is_shared)
        yield SealDoubt("unknown", 0, floor_ms, "this relay has no records for seals of that time")
        cause = "a message was erased, or finished as a job, before this relay had stored it"
        yield from (SealDoubt("unknown", *each, cause) for each in page.doubted)
        if page.is_overflown:
            cause = "the day had too many senders for the records; raise store.max_storage_bytes"
            yield SealDoubt("unknown", 0, MAX_U64, cause)
