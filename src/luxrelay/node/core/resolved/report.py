"""`ResolvedReport`: the resolved time in a relay's status, metrics and log."""

import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.base.metrics import counter, gauge
from luxrelay.node.core.commit.batch import Commit
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.fitness.rules import UNKNOWN
from luxrelay.node.core.resolved.answer import no_marks
from luxrelay.node.core.resolved.service import (
    OTHER_ROSTER,
    OTHER_SHARE,
    ResolvedTime,
    log,
)
from luxrelay.node.core.resolved.values import LossReason, LostSpan, MarkSource

LOSSES_SHOWN: Final = 8
"""The latest losses of each source that the status page lists."""
UNKNOWN_S: Final = 60.0
"""How long an obstacle lasts before health warns; restarting a few relays takes less."""
_LOG_INTERVAL_S: Final = 60.0
_LOST_STORE: Final = frozenset({LossReason.RESET, LossReason.REMOVED})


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
    """Reports the resolved time in the status, the metrics and the log; it is thread-safe."""

    def __init__(self, resolved: ResolvedTime, replicas: Callable[[], int] = lambda: 1) -> None:
        """``replicas`` returns the number of disks that a receipt means by default."""
        self._replicas = replicas
        self._resolved = resolved
        self.writes = 0
        self._late = Counter[MarkSource]()
        self._logged_at: dict[MarkSource, float] = {}
        self._unknown_since: dict[str, float] = {}
        resolved.lost.subscribe(self._log)

    def _log(self, source: MarkSource, span: LostSpan) -> None:
        if time.monotonic() - self._logged_at.get(source, -math.inf) >= _LOG_INTERVAL_S:
            self._logged_at[source] = time.monotonic()
            if (stores := self._stores_lost_with(source, span)) in range(1, self._replicas()):
                # The period still counts as lost, because no relay knows what that store had.
                event = "a relay's store is gone; its messages with the default replicas are kept"
                at_risk = f"only messages published with replicas={stores}" + " or less" * (
                    stores > 1
                )
                log(logging.WARNING, event, at_risk=at_risk, **_loss_view(source, span))
            else:
                log(logging.WARNING, "messages may be lost", **_loss_view(source, span))

    def _stores_lost_with(self, source: MarkSource, span: LostSpan) -> int:
        """Return how many of the cluster's stores went in a loss's period; 0 for another cause."""
        if source.is_member or span.reason not in _LOST_STORE:
            return 0
        return sum(
            any(
                x.reason in _LOST_STORE
                and x.since_ms < span.until_ms
                and span.since_ms < x.until_ms
                for x in spans
            )
            for each, spans in self._resolved.book.table.losses.items()
            if not each.is_member
        )

    def committed(self, commit: Commit) -> None:
        """Count the messages of a commit that have come late."""
        batch, table = commit.stored, self._resolved.book.table
        if batch.sources and (link := self._resolved.links.get(batch.sources[0])) is not None:
            routes = batch.provenance.routes if batch.provenance else {}
            own_ms = min(row.floor_ms for x, row in table.rows.items() if not x.is_member)
            times = {x.name: row.floor_ms for x, row in table.rows.items() if x.is_member}
            for header in (x for x in batch.headers if x.timestamp >= table.since_ms):
                # Only the author's row counts, so a stalled member hides no other's messages.
                route = routes.get(header.namespace_id)
                passed_ms = min(times.get(firm, 0) for firm in route) if route else own_ms
                self._late[link[0]] += header.timestamp < passed_ms

    def _obstacles(self) -> list[str]:
        """Return why recent periods cannot close, apart from sources that are away."""
        resolved = self._resolved
        if resolved.is_open:  # the operator has chosen that
            return []
        found = [no_marks(x) for x, row in sorted(resolved.book.table.rows.items()) if row.unknown]
        found += (OTHER_ROSTER.format(x.name) for x in sorted(resolved.exchange.ignored))
        found += (f"{each}: {OTHER_SHARE}" for each in resolved.exchange.terms.further)
        return found

    def problems(self) -> Iterator[Problem]:
        """Warn when the relay has been unable for a while to tell whether a period is complete."""
        now, earlier = time.monotonic(), self._unknown_since
        since = self._unknown_since = {each: earlier.get(each, now) for each in self._obstacles()}
        if lasting := [each for each, began in since.items() if now - began >= UNKNOWN_S]:
            more = f", and {len(lasting) - 1} more" * (len(lasting) > 1)
            remedy = "give all relays of a cluster the same peers, share and roster"
            text = f"periods cannot be closed: {lasting[0]}{more}"
            yield Problem(UNKNOWN, text, remedy, failing=False)

    def _losses(self) -> dict[MarkSource, list[LostSpan]]:
        losses = self._resolved.book.table.losses.items()
        found = {source: [x for x in spans if x.reason.is_loss] for source, spans in losses}
        return {
            k: sorted(spans, key=lambda x: -x.learned_ms) for k, spans in found.items() if spans
        }

    def view(self) -> dict[str, Any]:
        """Return the table for the status page."""
        table, losses = self._resolved.book.table, self._losses()
        waiting = (exchange := self._resolved.exchange).unconfirmed()
        retired = {
            "unconfirmed": waiting,
            "successors": sorted(exchange.successors().values()),
            "only_listed": exchange.is_only_listed(),
            "sole_records_until_ms": exchange.sole_records_until_ms(),
        }
        return {
            "now_ms": self._resolved.clock_ms(),
            "open_network": self._resolved.is_open,
            "retired": None if waiting is None else retired,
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
