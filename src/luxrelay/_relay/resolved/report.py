"""`ResolvedReport`: the resolved time in a relay's status, metrics and log."""

from __future__ import annotations

import logging
import math
import time
from collections import Counter
from dataclasses import dataclass
from typing import Any, Final

from luxrelay._metrics import counter, gauge
from luxrelay._relay.commit.batch import Commit
from luxrelay._relay.resolved.service import ResolvedTime, log
from luxrelay._relay.resolved.values import LostSpan, MarkSource

LOSSES_SHOWN: Final = 8
"""The latest of each source."""
_LOG_INTERVAL_S: Final = 60.0


@dataclass(slots=True)
class ResolvedMetrics:
    """A source is a relay of the cluster or another member, which bounds the labels."""

    lag_s: dict[str, float] = gauge(
        "luxrelay_resolved_lag_seconds",
        "Age of the time until which this relay has all messages of a relay of its cluster, or of "
        "another member; 30 to 40 when healthy. Absent while that source sends no marks.",
        labels=("source",),
    )
    lost_at_s: dict[str, float] = gauge(
        "luxrelay_resolved_last_loss_timestamp_seconds",
        "When a possible loss of a source's messages was last recorded, Unix time.",
        labels=("source",),
    )
    late: dict[str, float] = counter(
        "luxrelay_resolved_late_messages",
        "Messages that were stored although their date was resolved, by the source that sent them.",
        labels=("source",),
    )
    writes: int = counter(
        "luxrelay_resolved_writes", "Writes of the resolved time: one a second with peers."
    )


class ResolvedReport:
    """Any thread may call it."""

    def __init__(self, resolved: ResolvedTime) -> None:
        self._resolved = resolved
        self.writes = 0
        self._late = Counter[MarkSource]()
        self._logged_at: dict[MarkSource, float] = {}
        resolved.lost.subscribe(self._log)

    def _log(self, source: MarkSource, span: LostSpan) -> None:
        if time.monotonic() - self._logged_at.get(source, -math.inf) >= _LOG_INTERVAL_S:
            self._logged_at[source] = time.monotonic()
            log(logging.WARNING, "messages may be lost", **_loss_view(source, span))

    def committed(self, commit: Commit) -> None:
        """Count the messages of a commit that have come late."""
        batch, table = commit.stored, self._resolved.book.table
        if batch.sources and (link := self._resolved.links.get(batch.sources[0])) is not None:
            floor_ms = min(row.floor_ms for row in table.rows.values())
            if late := [x for x in batch.headers if floor_ms > x.timestamp >= table.since_ms]:
                self._late[link[0]] += len(late)

    def _losses(self) -> dict[MarkSource, list[LostSpan]]:
        losses = self._resolved.book.table.losses.items()
        found = {source: [x for x in spans if x.reason.is_loss] for source, spans in losses}
        return {
            k: sorted(spans, key=lambda x: -x.learned_ms) for k, spans in found.items() if spans
        }

    def view(self) -> dict[str, Any]:
        """Return the table for the status page."""
        table, losses = self._resolved.book.table, self._losses()
        return {
            "now_ms": self._resolved.clock_ms(),
            "open_network": self._resolved.is_open,
            "known_since_ms": table.since_ms,
            "sources": [
                {"source": source.name, "resolved_ms": None if row.unknown else row.floor_ms}
                for source, row in sorted(table.rows.items())
            ],
            "losses": [_loss_view(k, x) for k in sorted(losses) for x in losses[k][:LOSSES_SHOWN]],
        }

    def metrics(self) -> ResolvedMetrics:
        """Return the table for a scrape."""
        rows, now_ms = self._resolved.book.table.rows, self._resolved.clock_ms()
        return ResolvedMetrics(
            lag_s={k.name: (now_ms - x.floor_ms) / 1000 for k, x in rows.items() if not x.unknown},
            lost_at_s={k.name: spans[0].learned_ms / 1000 for k, spans in self._losses().items()},
            late={source.name: self._late[source] for source in rows},
            writes=self.writes,
        )


def _loss_view(source: MarkSource, span: LostSpan) -> dict[str, Any]:
    return {
        "source": source.name,
        "topic": span.topics.name or span.topics.pattern or span.topics.id.hex(),
        "since_ms": span.since_ms,
        "until_ms": span.until_ms,
        "reason": span.reason.value,
    }
