"""Decides whether a read can do without the relays that are away. Pure.

It can while some relay that answers serves each topic that the read names or has read. Relays do
not say which topics they get, so a relay serves a topic if it lists one of its lanes,
unless the topic has moved: its messages there have expired and another relay has newer ones, or the
stream has read one of those lanes well beyond all that the relay has of the topic, or the relay has
not caught up with another one within a minute.

Relays also stop listing a quiet topic. A stream therefore keeps in its offsets which relays have
had each named topic or pattern. Of the other topics, which may be thousands, it keeps only those
that some relay lacks. With the relays goes the date of the topic's newest message, which stands
still while one of them is behind it.
"""

from collections.abc import Collection, Mapping
from collections.abc import Set as AbstractSet
from types import MappingProxyType
from typing import Final

from luxrelay.bus import topic_namespace
from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.checkpoint.status import Servers
from luxrelay.spark.source.ledger.facts import SKEW_MS
from luxrelay.spark.source.offsets import head_seq
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.asking import Faults
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.sync.rpc.changed_heads_calls import HorizonFields

_ANY: Final = frozenset({"*"})
"""No relay had the topic when all of them answered, so any of them may get it."""


class Coverage:
    """Which relays serve which topics in one survey.

    Args:
        options: What the read names.
        survey: The heads of the relays that answer.
        denied: The named topics that each relay's token does not allow.
        dates: The dates of the lanes that a stream has read.

    """

    def __init__(
        self,
        options: SourceOptions,
        survey: Survey,
        denied: Mapping[str, AbstractSet[bytes]],
        dates: Mapping[str, int] = MappingProxyType({}),
    ) -> None:
        self._options, self._survey, self._denied = options, survey, denied
        self._listing: dict[str, set[str]] = {}
        self._stored: set[str] = set()
        # By topic and relay, the newest date; the largest integer while the relay stores messages.
        self._seen_ms: dict[tuple[str, str], int] = {}
        self._stated_ms: dict[tuple[str, str], int] = {}
        for relay, heads in survey.stated.items():
            for head in filter(head_seq, heads):
                topic = (head.namespace_id if options.namespaces else head.parent_id).hex()
                self._listing.setdefault(topic, set()).add(relay)
                seen_ms = MAX_I64 if head.earliest_seq else head.newest_ms
                self._seen_ms[topic, relay] = max(seen_ms, self._seen_ms.get((topic, relay), 0))
                stated_ms = self._stated_ms.get((topic, relay), 0)
                self._stated_ms[topic, relay] = max(head.newest_ms, stated_ms)
        self._newest_ms: dict[str, int] = {}  # of verified heads, which no relay can make up
        read_ms: dict[str, int] = {}
        for head in (head for heads in survey.heads.values() for head in heads):
            topic = (head.namespace_id if options.namespaces else head.parent_id).hex()
            self._newest_ms[topic] = max(head.newest_ms, self._newest_ms.get(topic, 0))
            if head.earliest_seq and (options.scope or head.parent_id != head.namespace_id):
                self._stored.add(topic)
            read_ms[topic] = max(dates.get(head.namespace_id.hex(), 0), read_ms.get(topic, 0))
        self._moved = {x for x, y in read_ms.items() if 0 < self._newest_ms[x] < y - SKEW_MS}
        self._patterns = {topic_namespace(x.text).hex(): x for x in options.patterns}
        names = {x: survey.topics.get(bytes.fromhex(x)) for x in self._listing}
        for key, pattern in self._patterns.items():
            matched = [x for x, name in names.items() if name and pattern.matches(name)]
            self._listing[key] = {relay for topic in matched for relay in self._listing[topic]}
            self._newest_ms[key] = max((self._newest_ms.get(x, 0) for x in matched), default=0)
            for relay in self._listing[key]:
                self._seen_ms[key, relay] = max(self._seen_ms.get((x, relay), 0) for x in matched)
        self._named = {parent.hex() for parent in options.parents} | self._patterns.keys()

    def servers(
        self, saved: Servers, horizons: Mapping[str, HorizonFields], now_ms: int
    ) -> Servers:
        """Return what a stream keeps after this survey.

        Args:
            saved: What it has kept so far.
            horizons: Each relay still lists the lanes that are newer than its horizon.
            now_ms: The time of the survey.

        """
        found, options = {}, self._options
        horizons_ms = {relay: each.horizon_ms for relay, each in horizons.items()}
        selected = options.scope or self._named | self._stored | saved.keys()
        for topic in selected if len(options.relays) > 1 else ():
            before, absent = frozenset(saved.get(topic, ())), self._absent(topic)
            listed, newest_ms = before.intersection(options.relays), self._newest_ms.get(topic, 0)
            date_ms = max((saved[topic][relay] for relay in listed), default=0)
            former = self._former(topic, before, date_ms, horizons_ms)
            former |= self._behind(topic, date_ms, horizons_ms) - before
            if not self._behind(topic, date_ms, horizons_ms) - former:
                date_ms = max(date_ms, min(newest_ms, now_ms, MAX_I64))
            behind = self._behind(topic, date_ms, horizons_ms)
            # In a cluster, too, a relay can die with a message that it has not yet passed on.
            if date_ms <= newest_ms and date_ms < now_ms - SKEW_MS:
                former |= behind
            listing = self._listing.get(topic, set()) - former
            if topic in self._named:
                known = listed - former | listing or (before & _ANY if self._survey.down else _ANY)
            elif not listing and listed - absent - former:
                known = frozenset()  # the topic is quiet, and a relay that serves it answers
            elif (before or topic in self._stored) and listing - behind != {*self._survey.stated}:
                known = before & absent | listing
            else:
                known = before | listing if absent and before else frozenset()
            if known:
                found[topic] = dict.fromkeys(known, date_ms)
        return found

    def _behind(self, topic: str, date_ms: int, horizons_ms: Mapping[str, int]) -> set[str]:
        """Return the relays whose newest message of a topic is well before ``date_ms``."""
        return {
            relay
            for relay in self._listing.get(topic, ())
            if (stated_ms := self._stated_ms.get((topic, relay)))
            and max(stated_ms, horizons_ms.get(relay, 0)) < date_ms - SKEW_MS
        }

    def _former(
        self, topic: str, before: AbstractSet[str], date_ms: int, horizons_ms: Mapping[str, int]
    ) -> set[str]:
        """Return the relays that store nothing of a topic, and have not had its newest message."""
        absent = self._absent(topic)
        # While all relays that had the topic are away, another relay serves it only if it stores
        # one of its messages, or has had the newest one that the stream has seen.
        is_away = before and before <= absent
        newest_ms = self._newest_ms.get(topic, 0) - SKEW_MS
        if is_away:
            newest_ms = max(newest_ms, date_ms or MAX_I64)
        return {
            relay
            for relay in self._survey.stated.keys() - absent
            if 0 < self._seen_ms.get((topic, relay), horizons_ms.get(relay, 0)) < newest_ms
        }

    def lacking(self, servers: Servers) -> dict[str, frozenset[str]]:
        """Return the topics and patterns that only absent relays may have, each with those."""
        lacking = {topic: absent for topic in self._moved if (absent := self._absent(topic))}
        for topic in self._named | servers.keys():
            absent, known = self._absent(topic), frozenset(servers.get(topic, ()))
            # A token that denies a topic which its relay never had is no fault.
            is_lacking = known <= absent if known else bool(self._survey.down)
            is_listed = any(x in known or not known for x in self._listing.get(topic, ()))
            if not is_listed and (is_lacking or len(absent) == self._survey.listed):
                lacking[topic] = known & absent or absent
        return lacking

    def unserved(self, servers: Servers, faults: Faults) -> SyncUnreachableError | None:
        """Return an error that names a topic which only absent relays may have, or None."""
        if not (lacking := {self._text(x): y for x, y in self.lacking(servers).items()}):
            return None
        first = min(lacking)
        more = f" and {len(lacking) - 1} more" if len(lacking) > 1 else ""
        return not_served(first + more, lacking[first], faults)

    def _absent(self, topic: str) -> frozenset[str]:
        denying = (x for x, topics in self._denied.items() if bytes.fromhex(topic) in topics)
        return frozenset((*self._survey.down, *denying))

    def _text(self, topic: str) -> str:
        if topic in self._patterns:
            return f"a topic of {self._patterns[topic].text!r}"
        return f"the topic {self._survey.topics.get(bytes.fromhex(topic), topic)!r}"


def saved_servers(options: SourceOptions, position: Position) -> Servers:
    """Return the relays that served each topic, as a checkpoint has saved them.

    The result is empty after a change of patterns, because the saved topics may no longer match.
    """
    is_kept = not options.patterns or position.matching(options.pattern_texts)
    return position.status.servers if is_kept or position.patterns == options.pattern_texts else {}


def not_served(subject: str, relays: Collection[str], faults: Faults) -> SyncUnreachableError:
    """Return the error for something that only these relays may have."""
    causes = (
        faults[relay].what if relay in faults else "the token does not allow the topic"
        for relay in sorted(relays)
    )
    return SyncUnreachableError(
        f"no relay that can be read serves {subject}: {'; '.join(dict.fromkeys(causes))}",
        where=", ".join(sorted(relays)),
        hint="renew the token, start the relay or take it out of relays; or failOnDataLoss=false",
    )
