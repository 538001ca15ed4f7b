"""`SealSigner`: signs what this relay has stored of a topic in a period."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial

from luxrelay._relay.membership import PeerMembership
from luxrelay._relay.resolved.service import ResolvedTime
from luxrelay._relay.resolved.sharing import crossed
from luxrelay._relay.resolved.values import MarkSource, TopicCover
from luxrelay._relay.seals.doubts import resolved_doubts, unshared_times, within
from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.bus._seals.collect import SealRequest
from luxrelay.bus._seals.seal import SOURCES_MAX, Doubt, Period, Run, Seal
from luxrelay.bus.constants import MAX_U64
from luxrelay.net.addresses import peer_text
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

    def signers(self, request: SealRequest) -> dict[str, str]:
        """Return `SealAnswer.signers`; reads no disk."""
        known, topic = self._membership, self._resolved.topic(NamespaceId(request.topic))
        found = dict.fromkeys(
            [self.peer_id, *sorted(map(peer_text, known.cluster))], known.own_firm
        )
        for peer, firm in known.partners.items():
            history = self._resolved.book.table.shared.get(
                MarkSource(firm.name, is_member=True), ()
            )
            if known.shares_with(firm.name, topic.name) and crossed(
                history, topic, *request.period
            ):
                found[peer_text(peer)] = firm.name
        return found

    def may_have(self, peer: bytes, topic: bytes) -> bool:
        """Return whether another relay may have this relay's seals of a topic."""
        known, name = self._membership, self._resolved.topic(NamespaceId(topic)).name
        return peer in known.cluster or (known.is_partner(peer) and known.may_have(peer, name))

    def sign(self, request: SealRequest, member: str = "") -> str:
        """Return one part of a seal, for this firm or for a member; blocks.

        Raises:
            StoreError: the runs cannot be read.

        """
        topic, period = self._resolved.topic(NamespaceId(request.topic)), request.period
        issued_ms, shared = self._resolved.clock_ms(), self._resolved.book.table.shared
        # In this order: all that was stored when the period closed is among the runs afterwards.
        doubts, sources = resolved_doubts(partial(self._resolved.ask, [topic.id]), period)
        history = shared.get(MarkSource(member, is_member=True), ())
        unshared = list(unshared_times(history, topic)) if member else []

        def is_shown(run: Run, is_retry: bool) -> bool:
            if member and is_retry:
                return False
            for at, each in enumerate(hidden):
                if unshared[at].meets(run.oldest_ms, run.newest_ms):
                    times = min(each.since_ms, run.oldest_ms), max(each.until_ms, run.newest_ms + 1)
                    hidden[at] = Period(*times)
                    return False
            return True

        hidden = [*unshared]  # each widened by the runs that reach into it
        page = self._records.page(topic.id, period, request.start, is_shown)
        doubts += (Doubt("unknown", *x, f"the topic was not shared with {member}") for x in hidden)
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

    def _unrecorded(self, topic: TopicCover, page: RunPage) -> Iterator[Doubt]:
        yield Doubt("unknown", 0, page.floor_ms, "this relay has no records for seals of that time")
        histories = self._resolved.book.table.shared.values()
        if page.lacks_own or (
            page.lacks_partners and any(crossed(each, topic, 0, MAX_U64) for each in histories)
        ):
            cause = "the day had too many senders for the records; raise store.max_storage_bytes"
            yield Doubt("unknown", 0, MAX_U64, cause)
