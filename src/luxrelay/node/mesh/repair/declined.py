"""`DeclinedHistory`: topics of which a chosen peer has history that this relay does not take. Pure.

An unlisted peer's history must be admitted like a new message, because a date proves nothing. So a
relay may lack messages that others serve as valid, and its readers must be able to tell.

A topic is marked until the declined messages have arrived another way or expired. Their signatures
were not checked and the peer may go on offering more, so a mark lasts ``mark_s`` at most, and the
topic is not marked again for ten times as long, unless its policies change.

*Bounds*: `TOPICS_MAX` topics, and of each the newest message of `LANES_MAX` lanes.

Does no I/O.
"""

from collections import OrderedDict
from collections.abc import Collection
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId

TOPICS_MAX: Final = 1_024
LANES_MAX: Final = 8
_PERIODS: Final = 10


@dataclass(slots=True)
class _DeclinedTopic:
    """What was declined of one topic."""

    terms: object
    """Its policies at that time."""
    since: float
    reason: str = ""
    samples: dict[NamespaceId, MsgHeader] = field(default_factory=dict)


class DeclinedHistory:
    """Tracks the topics of which a chosen peer has history that this relay does not take.

    ``mark_s`` and ``now`` are in seconds.
    """

    def __init__(self, mark_s: float) -> None:
        self._mark_s = mark_s
        self._topics: OrderedDict[NamespaceId, _DeclinedTopic] = OrderedDict()

    def note(
        self, topic: NamespaceId, header: MsgHeader, reason: str, terms: object, now: float
    ) -> None:
        """Record a declined message."""
        known = self._topics.get(topic)
        if known is None or known.terms != terms or now - known.since >= _PERIODS * self._mark_s:
            known = self._topics[topic] = _DeclinedTopic(terms, now)
            if len(self._topics) > TOPICS_MAX:
                self._topics.popitem(last=False)
        if header.namespace_id in known.samples or len(known.samples) < LANES_MAX:
            known.samples[header.namespace_id], known.reason = header, reason

    def lacking(self) -> dict[NamespaceId, tuple[object, list[MsgHeader]]]:
        """Return the terms and the samples of each topic that still lacks messages."""
        topics = self._topics.items()
        return {name: (x.terms, list(x.samples.values())) for name, x in topics if x.samples}

    def settle(self, topic: NamespaceId, terms: object, headers: Collection[MsgHeader]) -> None:
        """Record that some samples are no longer missing, or will be asked for again."""
        if (known := self._topics.get(topic)) is not None and known.terms == terms:
            known.samples = {lane: x for lane, x in known.samples.items() if x not in headers}

    def marked(self, now: float) -> dict[NamespaceId, str]:
        """Return the topics whose history is incomplete, each with the reason of a refusal."""
        topics = self._topics.items()
        return {name: x.reason for name, x in topics if x.samples and now - x.since < self._mark_s}
