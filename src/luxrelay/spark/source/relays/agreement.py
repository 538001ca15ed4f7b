"""Which of the relays' heads a read believes. Pure.

Theory of operation
-------------------
*Decides* which of the relays' unsigned statements count. Any listed relay may be the only honest
one. So a message exists if every listed relay says so, or if one of them shows it with a valid
signature (`believed`; `arrivals` within a lane). With a single listed relay, all that it says
counts. The ledger decides what becomes of a message that relays call deleted.
*Does not know* how relays are asked (`survey`, `proofs`), Spark, clocks.
*Bounds*: one pass over the heads.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from statistics import median_low
from typing import NamedTuple

from luxrelay.bus.seq_ranges import minus, union
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import Span, head_seq
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.changed_heads_calls import HorizonFields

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
            # Ignore the proofs of relays that name no parent or another one. Their messages were
            # checked as if any key could sign in this namespace.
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
    """Return up to which sequence no relay expects a message that it does not serve.

    Args:
        reported: Up to where each relay that knows the lane expects no further message.
        listed: How many relays the options list.

    """
    return min([*reported, MAX_I64]) if len(reported) >= listed else 0


def erased_by_all(span: Span, heads: Collection[PeerHead], listed: int) -> list[Span]:
    """Return what of a span every listed relay has erased, given the lane's heads."""
    if len(heads) < listed:
        return []
    whole = [(span.first, span.last)]
    kept = union(*(minus(whole, head.erased) for head in heads))
    return [Span(span.namespace, *each) for each in minus(whole, kept)]


def agreed_now_ms(horizons: Collection[HorizonFields], listed: int, own_ms: int) -> int:
    """Return the time by the relays' clocks; where those differ, this machine's decides."""
    nows = [each.now_ms for each in horizons] or [own_ms]
    now_ms = median_low([min(nows), max(nows), own_ms])
    return min(now_ms, MAX_I64 if len(horizons) == listed else own_ms + SKEW_MS)


def agreed_horizon(
    horizons: Mapping[str, HorizonFields | None], now_ms: int
) -> HorizonFields | None:
    """Return the times that the relays which answer all confirm."""
    if not (reported := [each for each in horizons.values() if each]):
        return None
    horizon_ms = min(now_ms, *(each.horizon_ms for each in reported))
    if len(reported) < len(horizons):
        return HorizonFields(now_ms, horizon_ms, 0, 0)
    forgotten_ms = min(now_ms, *(each.forgotten_ms for each in reported))
    unread_ms = min(now_ms, *(each.unread_ms for each in reported))
    return HorizonFields(now_ms, horizon_ms, forgotten_ms, unread_ms)
