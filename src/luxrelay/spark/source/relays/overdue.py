"""The lanes that a relay still lists as stored, although its own horizon has passed them.

A relay deletes expired messages only now and then, and not in its first minute. A token is not
served them, so no signed message shows that such a lane exists. A position whose horizon passed the
lane meanwhile would take its later deletion for that of messages which it had read.
"""

from collections.abc import Collection, Sequence
from dataclasses import replace

from luxrelay.spark.source.relays.headers import firsts_since
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.changed_heads_calls import HorizonFields
from luxrelay.sync.rpc.client import RelaySyncClient


class OverdueLanes:
    """Finds one relay's overdue lanes; it keeps nothing of the lanes that are not overdue."""

    def __init__(self) -> None:
        self._is_served: dict[tuple[bytes, int], bool] = {}
        """Says for a lane and a date whether it is served. A token with the scope ``admin`` is
        served expired messages."""
        self._oldest_ms: dict[bytes, int] = {}
        """Maps each topic to a date that no stored lane above the horizon precedes."""

    @property
    def lanes(self) -> Collection[bytes]:
        """The overdue ones, whose heads `as_deleted` needs each time."""
        return [lane for lane, _ in self._is_served]

    def has_new(self, horizon: HorizonFields | None) -> bool:
        """Return whether a horizon may have passed further lanes."""
        return any(_has_passed(horizon, *each) for each in self._oldest_ms.items())

    def as_deleted(
        self,
        client: RelaySyncClient,
        heads: Sequence[PeerHead],
        horizon: HorizonFields | None,
        *,
        is_whole: bool,
    ) -> list[PeerHead]:
        """Return the heads as a deletion cycle will leave those of them that are not served.

        Unless ``is_whole``, they are only the changed ones and those of `lanes`.
        Raises as `firsts_since`.
        """
        overdue: dict[tuple[bytes, int], PeerHead] = {}
        oldest_ms = {} if is_whole else self._oldest_ms
        for head in (each for each in heads if each.earliest_seq):
            topic, date_ms = head.parent_id, head.newest_ms
            if _has_passed(horizon, topic, date_ms):
                overdue[head.namespace_id, date_ms] = head
            else:
                oldest_ms[topic] = min(date_ms, oldest_ms.get(topic, date_ms))
        new = [head for key, head in overdue.items() if key not in self._is_served]
        served = dict(firsts_since(client, new, 0))
        self._is_served = {x: self._is_served.get(x, x[0].hex() in served) for x in overdue}
        self._oldest_ms = oldest_ms
        hidden = {lane for (lane, _), is_served in self._is_served.items() if not is_served}
        return [emptied(head) if head.namespace_id in hidden else head for head in heads]


def _has_passed(horizon: HorizonFields | None, topic: bytes, date_ms: int) -> bool:
    return horizon is not None and 0 < date_ms <= horizon.topics.get(topic, horizon.horizon_ms)


def emptied(head: PeerHead) -> PeerHead:
    """Return a head as the deletion of all its messages will leave it."""
    last = head.latest_seq
    return replace(
        head, earliest_seq=0, contiguous_seq=last, floor_seq=last, floor_ms=head.newest_ms
    )
