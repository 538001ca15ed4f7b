"""Warnings for a topic or pattern that is valid, but probably a mistake."""

import json
import unicodedata
from collections.abc import Sequence
from typing import Final

_WILDCARD_LEVELS: Final = frozenset({"#", "+", ">"})
"""Whole levels that MQTT, AMQP and NATS take for wildcards; ``*`` is one anywhere."""
_INVISIBLE: Final = frozenset("\u200b\u200e\u200f\u2060\ufeff\u00ad")
"""Invisible characters in copied text. Joiners are left out: words and emoji contain them."""
_SHOWN_MAX: Final = 5


def topic_warning(topic: str, *, takes_patterns: bool = False) -> str:
    """Return what is suspicious about a topic, or an empty string.

    A topic is hashed as it is written, so every variant is another, usually empty, topic.
    ``takes_patterns`` says that the caller could have given a pattern in its place.
    """
    levels = topic.split("/")
    if "*" in topic or _has_foreign_wildcard(topic):
        what = f"there are no wildcards in a topic: only the one named {topic!r} matches"
        if takes_patterns:
            return (
                f"{what}; for several, ask for a pattern such as /fleet/1/* (pattern=, --pattern)"
            )
        return f"{what}; name one topic in full"
    if any(level != level.strip() for level in levels):
        return f"the topic {topic!r} has a stray space, which is part of its name"
    if any(each in _INVISIBLE or (each != " " and _is_blank(each)) for each in topic):
        return f"the topic {topic!r} has an invisible character, which is part of its name"
    return ""


def pattern_warning(pattern: str) -> str:
    """Return a warning if a pattern has the wildcard of another system, or an empty string."""
    if not _has_foreign_wildcard(pattern):
        return ""
    return (
        f"in the pattern {pattern!r}, >, # and + match only themselves: the wildcards are * for "
        "one part between slashes, and a last ** for one or more"
    )


def _has_foreign_wildcard(text: str) -> bool:
    return not _WILDCARD_LEVELS.isdisjoint({*text.split("/"), text.rpartition(".")[2]})


def _is_blank(character: str) -> bool:
    return character.isspace() or unicodedata.category(character) == "Cc"


def carried_summary(carried: Sequence[str]) -> str:
    """Return how many patterns and topics a relay carries, and the first ones."""
    shown = ", ".join(carried[:_SHOWN_MAX])[:400] + ", ..." * (len(carried) > _SHOWN_MAX)
    return f"carries {len(carried):,}: {shown}" if carried else "carries none"


def carry_hint(topic: str) -> str:
    """Return what makes a relay carry a topic, with a pattern for the topics beside it."""
    parent, slash, _ = topic.rpartition("/")
    pattern = f"{parent}/*" if slash and "*" not in parent and len(parent) < 200 else "**"
    return (
        "check the spelling, or have its operator add a [[namespace]] with this content_topic, "
        f"or with pattern = {json.dumps(pattern)} for all such topics; in a cluster, "
        "`luxrelay topic create` does that"
    )
