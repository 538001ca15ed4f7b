"""The further changes that a command makes: of a topic's dead letters, and a pattern's topics.

The functions take topics and patterns as the relay describes them.
"""

from collections.abc import Mapping
from typing import Any

from luxrelay.bus.changes.change import CARRIED, SHORTENED, Change, Origin, SubjectKind
from luxrelay.bus.changes.cut_offs import names_of
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.topics.patterns import is_name
from luxrelay.cli.topic.changing import ClusterSession

Described = Mapping[str, Any]


def waiting(topic: Described) -> list[Described]:
    """Return the changes that are neither in force nor replaced."""
    return [each for each in topic["changes"] if each["waits"] and each["id"] in topic["latest"]]


def is_being_deleted(topic: Described) -> bool:
    """Return whether a deletion waits, and nothing has withdrawn it."""
    return not topic["set"].get(CARRIED) and any(not x["values"][CARRIED] for x in waiting(topic))


def _letters_of(session: ClusterSession, topic: Described) -> Described | None:
    name = topic["name"] + DEAD_LETTERS
    if topic["kind"] != SubjectKind.TOPIC or topic["name"].endswith(DEAD_LETTERS):
        return None
    return session.describe(name)[0] if is_name(name) else None


def new_letters(session: ClusterSession, topic: Described) -> list[Change]:
    """Have the relays carry a topic's dead letters, or a group would retry a job for ever."""
    letters = _letters_of(session, topic)
    if letters is None or letters["carriedBy"]:
        return []
    return [session.change_of(letters, {CARRIED: True})]


def kept_letters(session: ClusterSession, topic: Described) -> list[Change]:
    """Give stored dead letters the settings that they have from a topic which is to be deleted."""
    letters = _letters_of(session, topic)
    if letters is None or not letters.get("newestMs"):
        return []
    values = {
        name: setting["value"]
        for name, setting in letters["settings"].items()
        if setting["source"].startswith("jobs of")
    }
    if "ttl_ms" in values:
        values[SHORTENED] = False
    return [session.change_of(letters, {CARRIED: True, **values})] if values else []


def _only_under(session: ClusterSession, pattern: Described) -> list[Described]:
    """Return the topics with a table or changes that one pattern matches, and no other."""
    if pattern["kind"] != SubjectKind.PATTERN:
        return []
    carried = [each for each in session.describe(None) if each["carriedBy"]]
    others = [
        names_of(each["name"])
        for each in carried
        if each["kind"] == SubjectKind.PATTERN and each["name"] != pattern["name"]
    ]
    own = names_of(pattern["name"])
    return [
        each
        for each in carried
        if each["kind"] == SubjectKind.TOPIC
        and own.matches(each["name"])
        and not any(other.matches(each["name"]) for other in others)
    ]


def _goes_with_pattern(topic: Described) -> bool:
    return bool(topic["carriedBy"] == "cluster" and topic.get("origin") == Origin.PATTERN)


def deletions(session: ClusterSession, pattern: Described) -> list[Change]:
    """Delete those of a pattern's topics that were never created, but have some own values."""
    going = filter(_goes_with_pattern, _only_under(session, pattern))
    return [session.change_of(each, {CARRIED: False}) for each in going]


def withdrawals(session: ClusterSession, pattern: Described) -> list[Change]:
    """Undo `deletions` while they wait."""
    going = filter(_goes_with_pattern, _only_under(session, pattern))
    return [session.change_of(each, {CARRIED: True}) for each in going if is_being_deleted(each)]


def staying(session: ClusterSession, pattern: Described) -> list[str]:
    """Return the names of the topics that outlast a pattern which matches them."""
    return [
        each["name"]
        for each in _only_under(session, pattern)
        if each["carriedBy"] in {"cluster", "file", "follow"} and not _goes_with_pattern(each)
    ]
