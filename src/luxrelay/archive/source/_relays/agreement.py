"""What a read believes of its relays: the one rule for moving an offset and for a loss. Pure.

Theory of operation
-------------------
*Decides* which of the relays' unsigned statements count. Any listed relay may be the only honest
one, so:

- A message exists if every listed relay says so, or if one of them shows it with a valid signature.
  No offset and no date goes beyond such a message (`believed`; `arrivals` within a lane).
- A message is lost if every listed relay says that it has deleted it (`gone_upto`, `erased_by_all`,
  `agreed_horizon`). A relay that is down, lags or does not know the lane has not said so.
- Whatever lies between is a hole. A stream waits for it and then owes it (`batch_end`), and the
  archive has a gap. Neither fails the read.

With a single listed relay, all that it says counts. Relays may also carry different topics. Then a
read still fails for what the relays of a topic have deleted, but the range stays open
(`deleted_by_carriers`).
*Does not know* how relays are asked (`survey`, `proofs`), Spark, clocks.
*Bounds*: one pass over the heads.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import Final, NamedTuple

from luxrelay._proto.relay_sync_pb2 import ForgottenLane
from luxrelay.archive.rows.schema import MAX_I64
from luxrelay.archive.source.offsets import Span, head_seq
from luxrelay.bus.seq_ranges import minus, union, within
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc._changed_heads_calls import HorizonFields

SKEW_MS: Final = 60_000
"""How far the clock of a sender or a relay may be ahead of this machine's."""

Heads = Mapping[str, Sequence[PeerHead]]
"""The heads of each relay that answers."""
Disputes = dict[bytes, dict[str, PeerHead]]
"""The heads of the lanes on which the listed relays differ, by lane and relay."""


class Proof(NamedTuple):
    """What a relay has shown of a lane with valid signatures."""

    first: int
    last: int
    last_ms: int
    """The timestamp of the message with the sequence ``last``."""
    newest_ms: int


def disputes(heads: Heads, listed: int) -> Disputes:
    """Return the lanes of which not all ``listed`` relays state the same."""
    lanes: Disputes = {}
    for relay, held in heads.items() if listed > 1 else ():
        for head in filter(head_seq, held):
            lanes.setdefault(head.namespace_id, {})[relay] = head
    return {
        name: stated
        for name, stated in lanes.items()
        if len(stated) < listed
        or len({(x.parent_id, x.earliest_seq, head_seq(x), x.newest_ms) for x in stated.values()})
        > 1
    }


def believed(
    heads: Heads, disputed: Disputes, proofs: Mapping[str, Mapping[bytes, Proof]], listed: int
) -> dict[str, list[PeerHead]]:
    """Return the heads, those of disputed lanes cut back to what is known to exist."""
    found = {x: [y for y in held if y.namespace_id not in disputed] for x, held in heads.items()}
    for name, stated in disputed.items():
        shown = {x: proofs[x][name] for x in stated if name in proofs.get(x, ())}
        all_state = list(stated.values()) if len(stated) == listed else []
        last = max([min(map(head_seq, all_state), default=0), *(x.last for x in shown.values())])
        agreed_ms = min((head.newest_ms for head in all_state), default=0)
        date_ms = max([agreed_ms, *(proof.newest_ms for proof in shown.values())])
        # A lane's id is the hash of its parent and its key, so at most one parent can be proven.
        parent = next((stated[x].parent_id for x in shown if stated[x].parent_id != name), None)
        if parent and any(stated[x].parent_id != parent for x in shown):
            # The others have proven messages of any key, as if the namespace were no lane.
            shown = {x: proof for x, proof in shown.items() if stated[x].parent_id == parent}
            last = max(proof.last for proof in shown.values())
            date_ms = max(proof.newest_ms for proof in shown.values())
        for relay, head in stated.items():
            if relay in found and last and (relay in shown or not head.earliest_seq):
                cut = _cut(head, shown.get(relay), last, date_ms)
                found[relay].append(replace(cut, parent_id=parent) if parent else cut)
    return found


def _cut(head: PeerHead, proof: Proof | None, last: int, date_ms: int) -> PeerHead:
    latest_ms = min(head.latest_timestamp, date_ms)
    if proof and proof.last >= min(head.latest_seq, last):
        latest_ms = proof.last_ms
    newest_ms = min(head.newest_timestamp, date_ms)
    return replace(
        head,
        earliest_seq=max(head.earliest_seq, proof.first) if proof else 0,
        contiguous_seq=min(head.contiguous_seq, last),
        latest_seq=min(head.latest_seq, last),
        floor_seq=min(head.floor_seq, last),
        latest_timestamp=latest_ms,
        newest_timestamp=newest_ms if newest_ms > latest_ms else 0,
    )


def held_by_all(span: Span, heads: Collection[PeerHead], listed: int) -> Span | None:
    """Return the part of a span that every listed relay says it has, given the lane's heads."""
    if len(heads) < listed or not all(head.earliest_seq for head in heads):
        return None
    first = max(span.first, *(head.earliest_seq for head in heads))
    last = min(span.last, *(head.contiguous_seq for head in heads))
    return Span(span.namespace, first, last) if first <= last else None


def gone_upto(reported: Collection[int], listed: int) -> int:
    """Return up to which sequence a message that no relay serves is lost.

    Args:
        reported: Of each relay that knows the lane, up to where it expects no further message.
        listed: How many relays the options list.

    """
    return min([*reported, MAX_I64]) if len(reported) >= listed else 0


def deleted_by_carriers(
    heads: Heads,
    lasts: Mapping[str, int],
    dates: Mapping[str, int],
    forgotten_ms: Mapping[str, int],
) -> list[Span]:
    """Return the unread messages that are deleted, in the topics that only some relays carry.

    A relay does not carry a topic if it lists none of its lanes, and would still list one that the
    position has read. The honest relay may look like that after the loss of its store, so no offset
    passes these messages for good.

    Args:
        heads: As all listed relays state them.
        lasts: The last sequence that was read of each lane.
        dates: The date of each lane.
        forgotten_ms: The latest arrival in a lane that each relay no longer lists.

    """
    topics = {relay: {x.parent_id for x in held if head_seq(x)} for relay, held in heads.items()}
    found = []
    for name, stated in disputes(heads, len(heads)).items():
        parents, others = {x.parent_id for x in stated.values()}, heads.keys() - stated.keys()
        last, date_ms = lasts.get(name.hex(), 0), dates.get(name.hex(), MAX_I64)
        if (
            last
            and others
            and not any(
                parents & topics[x] or forgotten_ms.get(x, 0) >= date_ms - SKEW_MS for x in others
            )
        ):
            gone = gone_upto([*map(deleted_upto, stated.values())], len(stated))
            found += [Span(name, last + 1, gone)] if gone > last else []
    return sorted(found)


def deleted_upto(head: PeerHead) -> int:
    """Return up to which sequence a head says that the relay has nothing, and expects nothing."""
    return min(head.contiguous_seq, head.earliest_seq - 1 if head.earliest_seq else MAX_I64)


def erased_by_all(span: Span, heads: Collection[PeerHead], listed: int) -> list[Span]:
    """Return what of a span every listed relay has erased, given the lane's heads."""
    if len(heads) < listed:
        return []
    whole = [(span.first, span.last)]
    kept = union(*(minus(whole, head.erased) for head in heads))
    return [Span(span.namespace, *each) for each in minus(whole, kept)]


def erased_by_any(span: Span, heads: Iterable[PeerHead]) -> list[Span]:
    """Return what of a span some relay calls erased, so that not all of them call it a loss."""
    found = within(union(*(head.erased for head in heads)), span.first, span.last)
    return [Span(span.namespace, *each) for each in found]


def agreed_now_ms(horizons: Collection[HorizonFields], listed: int, own_ms: int) -> int:
    """Return the time by the relays' clocks; where those differ, this machine's decides."""
    nows = [each.now_ms for each in horizons] or [own_ms]
    now_ms = median_low([min(nows), max(nows), own_ms])
    return min(now_ms, MAX_I64 if len(horizons) == listed else own_ms + SKEW_MS)


def agreed_horizon(
    horizons: Mapping[str, HorizonFields | None], disputed: Disputes, now_ms: int
) -> HorizonFields | None:
    """Return what the relays that answer all say of the lanes that they no longer list.

    Relays forget a lane at different times. So one that still lists it as deleted, and others
    that have forgotten it, report the same loss.
    """
    reported = [each for each in horizons.values() if each]
    if not reported:
        return None
    listing_ms = dict.fromkeys(horizons, 0)
    for stated in disputed.values():
        for relay, head in stated.items() if len(stated) < len(horizons) else ():
            if relay in listing_ms and not head.earliest_seq:
                listing_ms[relay] = max(listing_ms[relay], head.newest_ms)

    def agreed(field: str) -> int:
        times = {x: getattr(each, field) if each else 0 for x, each in horizons.items()}
        return min(now_ms, max(times.values()), *(max(times[x], listing_ms[x]) for x in times))

    lanes = []
    for name, said in _forgotten(horizons).items():
        stated = disputed.get(name, {})
        heads = [stated[x] for x in horizons.keys() - said.keys() if x in stated]
        if len(said) + sum(not head.earliest_seq for head in heads) == len(horizons):
            lanes.append(
                ForgottenLane(
                    parent_id=min(each.parent_id for each in said.values()),
                    namespace_id=name,
                    last_seq=min([*(x.last_seq for x in said.values()), *map(head_seq, heads)]),
                    newest_timestamp=min(each.newest_timestamp for each in said.values()),
                    arrived_ms=min(each.arrived_ms for each in said.values()),
                )
            )
    horizon_ms = min(now_ms, *(each.horizon_ms for each in reported))
    return HorizonFields(now_ms, horizon_ms, agreed("forgotten_ms"), agreed("unread_ms"), lanes)


def _forgotten(
    horizons: Mapping[str, HorizonFields | None],
) -> dict[bytes, dict[str, ForgottenLane]]:
    found: dict[bytes, dict[str, ForgottenLane]] = {}
    for relay, horizon in horizons.items():
        for lane in horizon.last_forgotten if horizon else ():
            found.setdefault(lane.namespace_id, {})[relay] = lane
    return found
