"""What a relay says of its topics' settings and of changes, as JSON; the functions block."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import (
    ADDED,
    CARRIED,
    CUT_OFFS,
    DELETED,
    ORIGIN,
    POLICY,
    SHORTENED,
    TOPIC_SETTINGS,
    Change,
    ChangeSubject,
    Origin,
    SubjectKind,
    by_subject,
    latest,
)
from luxrelay.node.changes.keeper import ChangeKeeper
from luxrelay.node.changes.reductions import Reduction
from luxrelay.node.changes.topics import Decided, decided, depends_on_unlisted, tables_of
from luxrelay.node.config.namespaces import NamespaceTable
from luxrelay.node.store.maintenance.topic_changes import COUNTED_MAX
from luxrelay.node.store.topic_rules import RuleKind, RuleSource
from luxrelay.node.store.topic_settings import TopicSettings


class Descriptions:
    """Describes the topics and patterns as they were when it was created."""

    def __init__(self, keeper: ChangeKeeper) -> None:
        self._parts = keeper.parts
        self._file = keeper.file
        self._in_force = keeper.in_force
        self._written = tables_of(keeper.file)
        self._saved = keeper.book.state.saved
        self._changes = by_subject(self._saved.changes)
        self._keys = keeper.book.keys

    def all(self) -> Iterator[dict[str, Any]]:
        """Yield every topic and pattern that has a table or a change, or is followed."""
        followed = (x.content_topic for x in self._parts.hosted.entries() if x.origin == "call")
        subjects = {*self._written, *self._changes}
        subjects.update(ChangeSubject(SubjectKind.TOPIC, name) for name in followed if name)
        for each in sorted(subjects, key=lambda each: each.name):
            if each.kind is not SubjectKind.TOKEN:
                yield self.one(each, with_history=False)

    def one(self, subject: ChangeSubject, *, with_history: bool = True) -> dict[str, Any]:
        """Return a topic or a pattern, also one that is not carried."""
        own, waiting = self._changes.get(subject, []), self._saved.waiting
        in_force = [each for each in own if each.digest not in waiting]
        settings = decided(self._file, in_force)
        # A new relay lacks the changes of unlisted keys, and another may hold back those that wait.
        views = own, in_force, [each for each in own if each.key in self._keys]
        newest = (x for each in map(latest, views) for y in each.values() for x in y)
        rivals = ((name, x) for name, setting in settings.items() for x in setting.rivals)
        entry = self._parts.hosted.entry(topic_namespace(subject.name))
        documents = entry.documents if entry and entry.origin == "call" else ()
        topic, effective = topic_namespace(subject.name), self._in_force.settings(subject.name)
        account, wanted = effective.shared_account or topic, decided(self._file, own)
        heads = self._parts.names.heads(topic) if with_history else ()
        return {
            "name": subject.name,
            "kind": subject.kind,
            "carriedBy": self._carried_by(subject, settings),
            "settings": self._settings(subject, settings, effective),
            "usedBytes": self._parts.store._topics.used_bytes(account, subject.name),  # noqa: SLF001
            "latest": sorted({each.digest.hex() for each in newest}),
            "set": {name: x.value for name, x in wanted.items() if name not in ADDED},
            "origin": wanted[ORIGIN].value if ORIGIN in wanted else "",
            "isShortened": SHORTENED in wanted and bool(wanted[SHORTENED].value),
            "cutOffs": settings[CUT_OFFS].value if CUT_OFFS in settings else [],
            "newestMs": max((each.newest_ms for each in heads if each.messages), default=0),
            "hasUnlistedKey": depends_on_unlisted(own, self._keys),
            "deletedMs": settings[DELETED].value if DELETED in settings else 0,
            "followedPolicy": [each.encode().hex() for each in documents],
            "conflicts": [{"setting": name, **self._change(x)} for name, x in rivals],
            "changes": [self._change(x) for x in own if with_history or x.digest in waiting],
        }

    def _change(self, change: Change) -> dict[str, Any]:
        shown = {k: v for k, v in change.values.items() if k not in {DELETED, *ADDED}}
        if change.values.get(ORIGIN) == Origin.PATTERN:  # its nulls only clear a deleted topic's
            shown = {k: v for k, v in shown.items() if v is not None}
        values = {k: bool(v) if k == POLICY else v for k, v in shown.items()}
        return {
            "id": change.digest.hex(),
            "author": change.author,
            "timeMs": change.time_ms,
            "key": change.key.hex(),
            "values": values,
            "waits": change.digest in self._saved.waiting,
        }

    def _carried_by(self, subject: ChangeSubject, settings: Mapping[str, Decided]) -> str:
        if CARRIED in settings and settings[CARRIED].value:
            return "cluster"
        if CARRIED not in settings and subject in self._written:
            return "file"
        hosted = self._parts.hosted
        if subject.kind is SubjectKind.PATTERN:
            return ""
        entry = hosted.entry(topic_namespace(subject.name))
        if entry is not None and entry.origin == "call":
            return "follow"
        # The entry of a deleted topic only keeps its policy.
        if entry is not None and entry.origin != "demand" and CARRIED not in settings:
            return "file"
        if hosted.matches(subject.name):
            return f"pattern {self._parts.topics.config.topic_rules.pattern_of(subject.name)}"
        return "open" if hosted.everything else ""

    def _settings(
        self, subject: ChangeSubject, changed: Mapping[str, Decided], effective: TopicSettings
    ) -> dict[str, Any]:
        written, unset = self._written.get(subject, NamespaceTable()), NamespaceTable()
        defaults = {"keep_latest": False, "packs": self._file.packs, "compress": True}
        found = {}
        for key in TOPIC_SETTINGS:
            value, own = getattr(effective, key), getattr(written, key)
            in_file = None if own is not False and own == getattr(unset, key) else own
            giver = effective.sources.get(key)
            is_own = giver is None or _is_of(giver, subject)
            is_set = key in changed and changed[key].value is not None and changed[CARRIED].value
            if is_own and is_set:
                source = "cluster"
            elif giver is None or giver.kind is RuleKind.NAME:
                source = "default"
            else:
                source = "file" if is_own else f"{giver.kind} {giver.rule.text}"
            value = defaults[key] if value is None else value
            found[key] = {"value": value, "source": source, "fileValue": in_file}
        return found


def _is_of(source: RuleSource, subject: ChangeSubject) -> bool:
    return source.kind.value == subject.kind.value and source.rule.text in {subject.name, ""}


def reductions_json(
    keeper: ChangeKeeper,
    reductions: Sequence[Reduction],
    named: Mapping[NamespaceId, str],
    now_ms: int,
) -> list[dict[str, Any]]:
    """Return each reduction with the records that it concerns, and those that would go at once."""
    store, names = keeper.parts.store, keeper.parts.names
    found, room = [], COUNTED_MAX
    for each in reductions:
        heads = list(names.heads(each.topic))
        records = store._records_in(heads)  # noqa: SLF001  no user needs it
        messages, older = sum(head.messages for head in heads), 0
        is_all = each.until_ms >= max((head.newest_ms for head in heads), default=0)
        if each.until_ms and not is_all and room > 0:
            older = store._topics.older_than(each.topic, each.until_ms, now_ms)  # noqa: SLF001
            room -= older
        share = 1.0 if is_all else max(older / max(messages, 1), each.evicted_share)
        is_counted = records == messages and not each.evicted_share and room > 0
        found.append(
            {
                "topic": named.get(each.topic) or names.name_of(each.topic) or each.topic.hex(),
                "how": each.how,
                "messages": records,
                "atOnce": round(records * min(share, 1.0)),
                "isExact": is_counted or share >= 1 or (not share and room > 0),
                "mayBeMore": not keeper.knows_what_is_stored(),
            }
        )
    return found
