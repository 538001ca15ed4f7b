"""What a relay says of its topics' settings and of changes, as JSON; the functions block."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import (
    CARRIED,
    DELETED,
    POLICY,
    Change,
    ChangeSubject,
    SubjectKind,
    by_subject,
    latest,
)
from luxrelay.node.changes.keeper import ChangeKeeper
from luxrelay.node.changes.reductions import Reduction
from luxrelay.node.changes.topics import Decided, decided, depends_on_unlisted, tables_of
from luxrelay.node.config.namespaces import NamespaceTable
from luxrelay.node.store.maintenance.topic_changes import COUNTED_MAX


class Descriptions:
    """Of the moment of its creation."""

    def __init__(self, keeper: ChangeKeeper) -> None:
        self._parts = keeper.parts
        self._file = keeper.file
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
        account = self._account(subject)
        return {
            "name": subject.name,
            "kind": subject.kind,
            "carriedBy": self._carried_by(subject, settings),
            "settings": self._settings(subject, settings, account),
            "usedBytes": self._parts.store._topics.used_bytes(account),  # noqa: SLF001
            "latest": sorted({each.digest.hex() for each in newest}),
            "set": {name: x.value for name, x in decided(self._file, own).items()},
            "hasUnlistedKey": depends_on_unlisted(own, self._keys),
            "deletedMs": settings[DELETED].value if DELETED in settings else 0,
            "followedPolicy": [each.encode().hex() for each in documents],
            "conflicts": [{"setting": name, **self._change(x)} for name, x in rivals],
            "changes": [self._change(x) for x in own if with_history or x.digest in waiting],
        }

    def _change(self, change: Change) -> dict[str, Any]:
        values = {
            k: bool(v) if k == POLICY else v for k, v in change.values.items() if k != DELETED
        }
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
        if (entry := hosted.entry(topic_namespace(subject.name))) and entry.origin != "demand":
            return "follow" if entry.origin == "call" else "file"
        if hosted.matches(subject.name):
            return f"pattern {self._parts.topics.config.topic_rules.pattern_of(subject.name)}"
        return "open" if hosted.everything else ""

    def _account(self, subject: ChangeSubject) -> NamespaceId:
        rules, topic = self._parts.store.config.topic_rules, topic_namespace(subject.name)
        if subject.kind is SubjectKind.PATTERN:  # as a name, a wildcard matches no narrower one
            return rules.resolve(topic, subject.name)[1]
        account = self._parts.store.account_of(topic, topic)
        return rules.resolve(topic, subject.name)[1] if account == topic else account

    def _settings(
        self, subject: ChangeSubject, changed: Mapping[str, Decided], account: NamespaceId
    ) -> dict[str, Any]:
        store, config, name = self._parts.store, self._parts.topics.config, subject.name
        topic, rules = topic_namespace(name), store.config.topic_rules
        entry, matches = self._parts.topics.entries.get(topic), rules.matches(name)
        tables = [entry, *matches] if entry else matches
        ruled_bytes = rules.resolve(topic, name)[2]
        choice = None if entry else next((x.when_full for x in matches if x.when_full), None)
        evicts = choice == "evict" if choice and account == topic else store.evicts(account)
        values = {
            "ttl_ms": store.config.ttl_ms_of(topic, name),
            "quota_bytes": ruled_bytes or store.quota_of(account),
            "when_full": "evict" if evicts else "refuse",
            "queue_groups": list(entry.queue_groups) if entry else [],
        }
        for key, default in ("keep_latest", False), ("packs", config.packs), ("compress", True):
            chosen = (getattr(each, key) for each in tables)
            values[key] = next((each for each in chosen if each is not None), default)
        written, unset = self._written.get(subject, NamespaceTable()), NamespaceTable()
        found = {}
        for key, value in values.items():
            own = getattr(written, key)
            in_file = None if own is not False and own == getattr(unset, key) else own
            if key in changed and changed[key].value is not None:
                source = "cluster"
            elif in_file is not None:
                source = "file"
            else:
                source = self._inherited_from(name, key, value)
            found[key] = {"value": value, "source": source, "fileValue": in_file}
        return found

    def _inherited_from(self, name: str, key: str, value: object) -> str:
        config = self._parts.topics.config
        prefixes = [x for x in config.retention if name.startswith(x.prefix)]
        givers: list[tuple[str, object]] = [
            *((f"pattern {x.text}", x) for x in config.topic_rules.matches(name)),
            *((f"prefix {x.prefix}", x) for x in prefixes),
        ]
        return next((text for text, x in givers if getattr(x, key, None) == value), "default")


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
        if each.ttl_ms and room > 0:
            older = store._topics.older_than(each.topic, now_ms - each.ttl_ms, now_ms)  # noqa: SLF001
            room -= older
        share = 1.0 if each.is_deleted else max(older / max(messages, 1), each.evicted_share)
        is_counted = records == messages and not each.evicted_share and room > 0
        found.append(
            {
                "topic": named.get(each.topic) or names.name_of(each.topic) or each.topic.hex(),
                "how": each.how + f", with its table of {each.keys:,} keys" * bool(each.keys),
                "messages": records,
                "atOnce": round(records * min(share, 1.0)),
                "isExact": is_counted or share >= 1 or (not share and room > 0),
                "mayBeMore": not keeper.knows_what_is_stored(),
            }
        )
    return found
