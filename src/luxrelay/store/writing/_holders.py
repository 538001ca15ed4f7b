"""Decides whom the lanes of a write count against, where partners share the store."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from luxrelay.store._quotas import OWN_LANES, LaneHolder, QuotaAccounts
from luxrelay.store.messages import IncomingMessage, PutOutcome


def put_held(
    quotas: QuotaAccounts,
    holder: LaneHolder,
    messages: Sequence[IncomingMessage],
    put: Callable[[], list[PutOutcome]],
) -> list[PutOutcome]:
    """Call ``put`` under the writer's lock, and return its outcomes.

    A new lane is the holder's before the write, whose own evictions must see that. Another changes
    its holder only for a pushed message that is new, because any partner can repeat an old one.
    """
    lanes = {
        lane: quotas.holders.get(lane, OWN_LANES) if quotas.has_messages(lane) else holder
        for lane in {each.header.namespace_id for each in messages}
    }
    for lane, before in lanes.items():
        quotas.hold(lane, before)
    try:
        outcomes = put()
        stored = zip(messages, outcomes, strict=True)
        for lane in {x.header.namespace_id for x, y in stored if y is PutOutcome.STORED}:
            # Also the same holder again: an eviction within the write may have emptied the lane.
            quotas.hold(lane, holder if holder.pushed else lanes[lane])
        return outcomes
    finally:
        for lane in lanes:
            if not quotas.has_messages(lane):
                quotas.hold(lane, OWN_LANES)
