"""Warns the operator when messages that lost their slot are dropped, or soon will be.

A displacement alone is no trouble: processes that share a key cause some at a failover, and both
messages are kept and delivered.
"""

import logging
from collections.abc import Callable, Iterator
from typing import Final

import trio

from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.topics.topic_names import TopicNames
from luxrelay.node.core.log import field_log
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.health.network import LOOK_S
from luxrelay.node.health.problems import Problem
from luxrelay.node.store import RelayStore
from luxrelay.node.store.displaced import limits
from luxrelay.node.store.displaced.rows import Displacement

log = field_log(logging.getLogger("luxrelay.node._displacements"))

_LOG_PAUSE_S: Final = 10.0
_NAMED_MAX: Final = 10
_WARN_SHARE: Final = 0.5
"""The operator is warned when this share of the room for displaced messages is used."""


class Displacements:
    """Logs each wave of displacements, and warns when their room runs out."""

    def __init__(
        self, store: RelayStore, hosted: HostedNamespaces, clock_ms: Callable[[], int]
    ) -> None:
        self._hosted = hosted
        self._store = store
        self._clock_ms = clock_ms
        self._logged = 0

    def problems(self) -> Iterator[Problem]:
        """Report the displaced messages; any sender can displace its own, so nothing fails."""
        _, records = self._store.losers.since(0, self._clock_ms())
        kept = [each for each in records if isinstance(each, Displacement)]
        room_bytes = limits.room_bytes(self._store.config.max_storage_bytes)
        size_bytes = sum(each.size_bytes for each in kept)
        if (share := max(len(kept) / limits.MESSAGES_MAX, size_bytes / room_bytes)) > _WARN_SHARE:
            yield Problem(
                "displaced",
                f"{len(kept):,} messages that were displaced by others with the same sequence take "
                f"{share:.0%} of their room, the last at {kept[-1].seq:,} of "
                f"{self._lane_of(kept[-1])}",
                "beyond it they are dropped; list the relays in one order in all processes that "
                "share this signing key, and keep their files across restarts. /v1/displaced "
                "lists the messages",
                failing=False,
            )
        if lost := [each for each in records if isinstance(each, DisplacedLoss)]:
            yield Problem(
                "displaced",
                f"displaced messages of {len(lost):,} lanes exceeded their limit and are lost, "
                f"the last between {lost[-1].first:,} and {lost[-1].last:,} "
                f"of {self._lane_of(lost[-1])}",
                "have the sender publish them again",
                failing=False,
            )

    def _lane_of(self, record: Displacement | DisplacedLoss) -> str:
        topic = TopicNames([self._hosted.name_of(record.parent)]).of(record.parent)
        return f"lane {record.namespace_id.hex():.12}" + (f" in {topic}" if topic else "")

    async def keep(self) -> None:
        """Log new displacements until cancelled."""
        while True:
            count = self._store.displaced_total - self._logged
            if count:
                self._logged += count
                named = self._store.displacements(self._clock_ms())[-min(count, _NAMED_MAX) :]
                log(
                    logging.INFO,
                    "stored messages were displaced by others with the same sequence",
                    messages=count,
                    last=[
                        {
                            "namespace": e.parent.hex(),
                            "lane": e.namespace_id.hex(),
                            "seq": e.seq,
                            "digest": e.digest.hex(),
                        }
                        for e in named
                    ],
                    fetch="GET /v1/displaced/{digest}",
                )
            await trio.sleep(_LOG_PAUSE_S if count else LOOK_S)
