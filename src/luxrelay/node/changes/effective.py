"""`EffectiveTopics`: what a relay keeps of each topic under its file and a set of changes. No I/O.

Two of these, before and after a change, say whether the change deletes, and which cut-offs it must
carry so that nothing returns through it.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from functools import lru_cache, partial
from typing import Final

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import (
    CARRIED,
    CUT_OFFS,
    DELETED,
    SHORTENED,
    Change,
    ChangeSubject,
    SubjectKind,
)
from luxrelay.bus.changes.cut_offs import SignedCutOff, names_of
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.topics.patterns import TopicPattern, is_name, looks_like_pattern
from luxrelay.node.changes.topics import as_written, tables_of, values_of, with_values
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store.cut_offs import CutOff
from luxrelay.node.store.topic_settings import TopicSettings

_CACHED: Final = 4_096
"""Names whose cut-offs are remembered; a refill asks for each of its messages."""


class EffectiveTopics:
    """Computes each topic's settings from the relay's file and a set of signed changes.

    Any thread may ask. As a name, a pattern stands for its topics without a narrower rule.

    Args:
        file: The relay's configuration.
        changes: Those that are taken to be in force.
        is_followed: Says whether the relay carries a topic whatever its configuration says.
    """

    def __init__(
        self,
        file: NodeConfig,
        changes: Collection[Change],
        is_followed: Callable[[NamespaceId], bool],
    ) -> None:
        file = as_written(file)
        self._values = values_of(file, changes)
        self.config = with_values(file, self._values)
        self.store = store_config_of(self.config)
        self._is_followed = is_followed
        self._written = tables_of(file)
        self._deleted = {subject: own for subject, own in self._values.items() if DELETED in own}
        self._deleted_patterns = [
            (names_of(subject.name), own)
            for subject, own in self._deleted.items()
            if subject.kind is SubjectKind.PATTERN
        ]
        signed = [
            SignedCutOff.from_json(each)
            for own in self._values.values()
            for each in own.get(CUT_OFFS, ())
        ]
        self._of_patterns = [each for each in signed if looks_like_pattern(each.topics)]
        self._of_topics: dict[str, list[SignedCutOff]] = {}
        for each in signed:
            if not looks_like_pattern(each.topics):
                self._of_topics.setdefault(each.topics, []).append(each)
        times = [*(x.until_ms for x in signed), *(x[DELETED] for x in self._deleted.values())]
        self.latest_cut_off_ms: int = max(times, default=0)
        self.has_deleted = bool(times) or any(x.get(SHORTENED) for x in self._values.values())
        """Whether `ended_ms` gives any topic a date."""
        names = [*self._of_topics, *(x.name for x in self._values if x.kind is SubjectKind.TOPIC)]
        self.names = {topic_namespace(name): name for name in names}
        """The topics that the changes name, which the relay may no longer know otherwise."""
        self._cached = lru_cache(_CACHED)(self._cut_off)

    def settings(self, name: str, topic: NamespaceId | None = None) -> TopicSettings:
        """Return a topic's settings; give its id if the name may be unknown."""
        return self.store.settings_of(topic or topic_namespace(name), name)

    def is_carried(self, name: str) -> bool:
        """Return whether the relay takes a topic's messages."""
        topic = topic_namespace(name)
        is_ruled = bool(self.config.topic_rules.sources(topic, name))
        return is_ruled or self._is_followed(topic) or self.config.following.carry == "open"

    def is_gone(self, name: str) -> bool:
        """Return whether a topic is deleted and nothing carries it, so that it keeps no message."""
        if not (name and self._deleted) or self.is_carried(name):
            return False
        own = self._deleted.get(ChangeSubject(SubjectKind.TOPIC, name))
        return own is not None or any(
            pattern.matches(name) and self.cut_off(name).table_ms >= values[DELETED]
            for pattern, values in self._deleted_patterns
        )

    def cut_off(self, name: str) -> CutOff:
        """Return the dates up to which a topic's messages are deleted."""
        if not (name and self.latest_cut_off_ms):
            return CutOff()
        return self._cached(name, self._is_followed(topic_namespace(name)))

    def ended_ms(self, name: str, now_ms: int) -> int:
        """Return the date up to which a topic's log must have nothing; 0 for none.

        A shortened retention needs no cut-off while it is in force, since the store applies it to
        whatever arrives. Only an import brings older messages in, with an expiry of their own.
        """
        settings, log_ms = self.settings(name), self.cut_off(name).log_ms
        giver = settings.sources.get("ttl_ms")
        if giver is None or not giver.rule.shortened_ms:
            return log_ms
        # The operator's clock has dated the change, and may have been ahead.
        return max(log_ms, min(giver.rule.shortened_ms, now_ms) - settings.ttl_ms)

    def _cut_off(self, name: str, is_followed: bool) -> CutOff:
        subject = ChangeSubject(SubjectKind.TOPIC, name)
        deleted_ms = self._deleted.get(subject, {}).get(DELETED, 0)
        if is_followed:  # no pattern has carried it, and other relays may not have known of it
            return CutOff(deleted_ms, deleted_ms)
        signed = [*self._of_topics.get(name, ())]
        # For the same reason, the cut-off of a pattern spares what this relay's file has kept.
        written = None if self._is_deleted(name) else self._written.get(subject)
        signed += (
            each
            for each in self._of_patterns
            if each.applies_to(name) and not (written and (each.with_tables or written.ttl_ms))
        )
        of_tables = [each.until_ms for each in signed if each.with_tables]
        table_ms = max([deleted_ms, *of_tables, *self._unsigned_deletions(name)])
        return CutOff(max([table_ms, *(each.until_ms for each in signed)]), table_ms)

    def _unsigned_deletions(self, name: str) -> Iterator[int]:
        """Yield the deletions of patterns that do not say what they spare, as those of 0.9.0.

        Such a deletion covers the topics that nothing else carries.
        """
        for pattern, values in self._deleted_patterns:
            if CUT_OFFS not in values and pattern.matches(name):
                carriers = {each.text for each in self.config.topic_rules.matches(name)}
                if carriers <= {pattern.text} and not self._has_own_place(name):
                    yield values[DELETED]

    def _is_deleted(self, name: str) -> bool:
        own = self._deleted.get(ChangeSubject(SubjectKind.TOPIC, name))
        return own is not None and not own[CARRIED]

    def _has_own_place(self, name: str) -> bool:
        """Return whether a topic is carried by its name; a deleted one only keeps its policy."""
        return topic_namespace(name) in self.config.topic_rules.own and not self._is_deleted(name)

    # The cut-offs that a change must carry.

    def cut_offs_for(
        self, change: Change, after: EffectiveTopics, followed: Sequence[str], now_ms: int
    ) -> list[SignedCutOff]:
        """Return what is excluded now, and would no longer be with a change in force.

        The deletion of a pattern also gets its own cut-off, which names what it spares.
        """
        subject = names_of(change.subject.name)
        is_pattern = change.subject.kind is SubjectKind.PATTERN
        others = [names_of(each) for each in (*self._subjects(), *followed)] if is_pattern else []
        found: list[SignedCutOff] = []
        parts = [subject, *filter(None, map(subject.common, others)), *_with_letters(subject)]
        excluded = partial(self._excluded, now_ms=now_ms, other=after)
        for part in parts:
            was, stays = excluded(part.text), after._excluded(part.text, now_ms, self)
            for with_tables, old_ms, new_ms in zip((False, True), was, stays, strict=True):
                is_known = any(
                    x.with_tables >= with_tables
                    and x.until_ms >= old_ms
                    and x.applies_to(part.text)
                    for x in found
                )
                is_part_of_the_next = not with_tables and old_ms == was.table_ms
                if new_ms < old_ms and not (is_known or is_part_of_the_next):
                    found.append(self._pinned(part, with_tables, others, excluded))
        is_new = change.values.get(DELETED) != self._deleted.get(change.subject, {}).get(DELETED)
        if is_pattern and is_new and not change.values[CARRIED]:
            carriers = [*after.config.patterns, *filter(after._has_own_place, after._subjects())]
            spared = {x for x in (*carriers, *followed) if names_of(x).overlaps(subject)}
            until_ms = change.values[DELETED]
            found.append(SignedCutOff(subject.text, until_ms, True, tuple(sorted(spared))))
        return found

    def _excluded(self, name: str, now_ms: int, other: EffectiveTopics) -> CutOff:
        """Return a topic's cut-off, with what its deletion or signed retention excludes now.

        A partner may keep a shared topic longer, and a longer retention then fetches those
        messages. That is left open unless the retention has deleted some, or the topic has a table
        here or in the ``other`` topics: an expired value would return to it, and its deletion not.
        """
        if self.is_gone(name):
            return CutOff(now_ms, now_ms)
        log_ms, table_ms = self.cut_off(name)
        settings = self.settings(name)
        giver = settings.sources.get("ttl_ms")
        if giver is None:
            return CutOff(log_ms, table_ms)
        is_signed = "ttl_ms" in self._values.get(ChangeSubject.of_topics(giver.rule.text), {})
        has_table = settings.keep_latest or other.settings(name).keep_latest
        if giver.rule.shortened_ms or (is_signed and (has_table or not self._is_shared(name))):
            log_ms = max(log_ms, now_ms - settings.ttl_ms)
        return CutOff(log_ms, table_ms)

    def _is_shared(self, name: str) -> bool:
        return any(names_of(each).matches(name) for each in self.config.consortium.share)

    def _pinned(
        self,
        part: TopicPattern,
        with_tables: bool,
        others: Sequence[TopicPattern],
        excluded: Callable[[str], CutOff],
    ) -> SignedCutOff:
        until_ms = excluded(part.text)[with_tables]
        if not looks_like_pattern(part.text):
            return SignedCutOff(part.text, until_ms, with_tables)
        spared = {
            narrower.text
            for other in (*others, *(x for each in others for x in _with_letters(each)))
            if (narrower := part.common(other)) is not None
            and excluded(narrower.text)[with_tables] < until_ms
        }
        # A prefix has no name that stands for it, so any whose retention may count is spared.
        for rule in () if with_tables else self.config.topic_rules.prefixes:
            narrower = part.under(rule.text)
            if narrower is not None and rule.ttl_ms and len(rule.text) > len(part.beginning):
                spared.add(narrower.text)
        return SignedCutOff(part.text, until_ms, with_tables, tuple(sorted(spared)))

    def _subjects(self) -> list[str]:
        """Return every topic and pattern that a table, a change or a cut-off names."""
        spared = (name for each in self._of_patterns for name in each.spared)
        named = (each.name for each in (*self._written, *self._values))
        return list(dict.fromkeys((*named, *spared, *self.config.consortium.share)))


def _with_letters(topics: TopicPattern) -> list[TopicPattern]:
    """Return the dead letters of some topics, unless these match them already."""
    text = topics.text + DEAD_LETTERS
    return [] if topics.matches(text) or not is_name(text) else [names_of(text)]
