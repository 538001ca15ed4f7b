"""Keeps the status in a stream's offsets current (`status`)."""

from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Final

from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.checkpoint.status import Servers, Status
from luxrelay.spark.source.relays.absence import Coverage, saved_servers
from luxrelay.spark.source.relays.asking import is_refusal
from luxrelay.spark.source.relays.survey import Survey, Surveyor
from luxrelay.spark.source.relays.token_topics import token_topics

_LAG_EVERY_S: Final = 10.0
"""A change of the lag alone makes an empty micro-batch at most this often."""
_COVER_EVERY_MS: Final = 10_000
"""A relay that stays behind stops serving a topic by time alone, while no head changes."""


class Reporter:
    """Follows the plannings of one stream."""

    def __init__(self, surveyor: Surveyor) -> None:
        self._surveyor = surveyor
        self._covered: Survey | None = None
        self._covered_ms = 0
        self._servers: Servers | None = None
        self._token_topics: Mapping[str, str] | None = None
        self._allowed: dict[str, str] = {}
        self._denying: Mapping[str, str] = {}
        self._unserved: SyncUnreachableError | None = None
        self._reported_at: float | None = None

    def unserved(self, start: Position, survey: Survey) -> SyncUnreachableError | None:
        """Learn who serves which topic, and return the error for those that nobody does."""
        now_ms = self._surveyor.now_ms
        if survey is not self._covered or abs(now_ms - self._covered_ms) >= _COVER_EVERY_MS:
            absent, denied = self._absent(start, survey), self._denied(start, survey)
            self._covered, self._covered_ms, self._unserved = survey, now_ms, absent or denied
        return self._unserved

    def _absent(self, start: Position, survey: Survey) -> SyncUnreachableError | None:
        if survey.listed == 1:
            return None
        surveyor = self._surveyor
        saved = saved_servers(surveyor.options, start) if self._servers is None else self._servers
        coverage = Coverage(surveyor.options, survey, surveyor.denied, start.dates)
        self._servers = coverage.servers(saved, surveyor.horizons, surveyor.now_ms)
        return coverage.unserved(self._servers, surveyor.causes(survey.down))

    def _denied(self, start: Position, survey: Survey) -> SyncUnreachableError | None:
        options, saved = self._surveyor.options, self._token_topics
        # `ingest` checks for itself: an erasure could not take a name out of its checkpoint.
        if options.scope or options.deliver == "tasks":
            return None
        if saved is None:
            saved = {
                name: relay
                for name, relay in start.status.token_topics.items()
                if not options.patterns or any(each.matches(name) for each in options.patterns)
            }
        self._token_topics, self._denying = token_topics(options, saved, survey, self._allowed)
        if not self._denying:
            return None
        return SyncUnreachableError(
            f"the token no longer allows the topic {min(self._denying)!r}",
            where=", ".join(self._denying.values()),
            hint="renew the token, or narrow subscribePattern; or failOnDataLoss=false",
        )

    def denying(self, before: Status) -> set[str]:
        """Return the relays that answer, but deny a topic that they have served."""
        servers = before.servers if self._servers is None else self._servers
        # A partner's token need not allow the reader's own topics, which that relay never served.
        return {*self._denying.values()} | {
            relay
            for relay, topics in self._surveyor.denied.items()
            if any(relay in servers.get(topic.hex(), {relay}) for topic in topics)
        }

    def status(self, before: Status, down: Collection[str], now_ms: int) -> Status:
        """Return the next status, with the relays that are away now."""
        servers = before.servers if self._servers is None else self._servers
        refused = {x for x, fault in self._surveyor.causes(down).items() if is_refusal(fault)}
        refused.update(self.denying(before))
        away = {relay: before.away.get(relay, now_ms) for relay in {*down, *refused}}
        names = before.token_topics if self._token_topics is None else self._token_topics
        status = replace(before, servers=servers, token_topics=names)
        return replace(status, away=away, refused=frozenset(refused))

    def is_due(self, before: Status, status: Status, now: float, *, has_batch: bool) -> bool:
        """Return whether to write a status: Spark saves and shows an offset only with a batch."""
        if self._reported_at is None:
            self._reported_at = now
        due = (
            has_batch
            or (status.away, status.refused) != (before.away, before.refused)
            or status.disputed != before.disputed
            or before.behind > status.behind == 0
            or any({*status.servers.get(x, ())} != y.keys() for x, y in before.servers.items())
            or (status.behind != before.behind and now - self._reported_at >= _LAG_EVERY_S)
        )
        if due:
            self._reported_at = now
        return due
