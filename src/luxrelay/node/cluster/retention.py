"""Which topics a relay carries, and how long and how much it keeps of each, as peers compare it.

A relay that keeps less loses messages that its peers have, and nothing else would show the cause.
"""

import json
from collections.abc import Iterable, Mapping
from contextlib import suppress
from hashlib import sha3_256
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from luxrelay.base.parsing.text import clean
from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import BusArgumentError
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.store import RelayStoreConfig

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NodeConfig

_PATTERN: Final = "pattern "
_PREFIX: Final = "prefix "
_ANY: Final = "any topic"
_SHOWN_CHARS: Final = 120


class KeptTopics(NamedTuple):
    """The topics that one relay carries, with the retention of each."""

    retention: Mapping[str, tuple[int, int]]
    """The time to live and the quota, by a topic's id, or by a pattern or a prefix behind its kind.
    A quota of 0 is the default."""
    names: Mapping[str, str]
    """The names of the relay's topics, by their ids in hex."""
    is_whole: bool
    """It is in a cluster, and carries nothing else."""
    version: str
    """It changes whenever one of the other fields does."""

    def to_json(self) -> dict[str, Any]:
        """Return the fields of an answer to a peer."""
        return {"retention": self.retention, "names": self.names, "whole": self.is_whole}

    def lacks(self, topic: NamespaceId, name: str) -> bool:
        """Return whether it is known not to carry a topic."""
        if not self.is_whole or topic.hex() in self.retention:
            return False
        texts = [x.removeprefix(_PATTERN) for x in self.retention if x.startswith(_PATTERN)]
        with suppress(BusArgumentError):
            return not any(not name or TopicPattern.parse(each).matches(name) for each in texts)
        return False


class OwnTopics(NamedTuple):
    """What this relay tells its peers."""

    digest: str
    """This digest is equal at relays that are configured with the same topics."""
    kept: KeptTopics


def own_topics(
    config: NodeConfig, store: RelayStoreConfig, followed: Iterable[HostedNamespace]
) -> OwnTopics:
    """Return a relay's, with the topics that its operator has it follow."""
    ids = sorted(each.namespace_id.hex() for each in config.namespaces)
    digest = _digest([config.following.carry, sorted(config.patterns), ids])
    ttl_ms, quota_bytes = store.cold_store_ttl_ms, store.namespace_quota_bytes or 0
    topics = {x.namespace_id: x.content_topic for x in config.namespaces}
    topics |= {x.namespace_id: x.content_topic for x in followed}
    found = {
        x.hex(): (store.ttl_ms_of(x), store.namespace_quotas.get(x) or quota_bytes) for x in topics
    }
    found |= {_PATTERN + each: (ttl_ms, quota_bytes) for each in config.patterns}
    for kind, rules in (
        (_PATTERN, store.topic_rules.patterns),
        (_PREFIX, store.topic_rules.prefixes),
    ):
        found |= {kind + x.text: (x.ttl_ms or ttl_ms, x.quota_bytes or quota_bytes) for x in rules}
    found = found or {_ANY: (ttl_ms, quota_bytes)}
    names = {x.hex(): name[:_SHOWN_CHARS] for x, name in topics.items()}
    is_whole = config.in_cluster and config.following.carry != "open"
    return OwnTopics(digest, KeptTopics(found, names, is_whole, _digest(found)))


def _digest(value: object) -> str:
    return sha3_256(json.dumps(value).encode()).hexdigest()[:32]


def kept_in(fields: Mapping[str, Any]) -> KeptTopics | None:
    """Return what a peer's answer has; None if that is something else."""
    with suppress(ValueError, TypeError, ArithmeticError, KeyError, AttributeError):
        return KeptTopics(
            {str(key): (int(ms), int(size)) for key, (ms, size) in fields["retention"].items()},
            {str(key): str(name) for key, name in fields.get("names", {}).items()},
            fields.get("whole") is True,
            str(fields.get("version", "")),
        )
    return None


def difference(ours: KeptTopics, theirs: KeptTopics) -> str:
    """Return the first way in which a peer differs."""
    for key in sorted(ours.retention.keys() | theirs.retention.keys()):
        name = ours.names.get(key) or theirs.names.get(key, "")
        shown = clean(name or key, _SHOWN_CHARS)
        own, other = ours.retention.get(key), theirs.retention.get(key)
        if own is None or other is None:
            verb = "has" if own is None else "lacks"
            if key.startswith(_PATTERN):
                return f"{verb} the {shown}"
            if (
                ours.is_whole
                and theirs.is_whole
                and _is_missing(key, name, theirs if own else ours)
            ):
                return f"{verb} the topic {shown}" + ", which this relay lacks" * (own is None)
        elif own[0] != other[0]:
            return f"has ttl_ms {other[0]} for {shown}, and this relay {own[0]}"
        elif own != other:
            sizes = (size or "the default" for _, size in (other, own))
            return "has the quota {} for {}, and this relay {}".format(next(sizes), shown, *sizes)
    return ""


def _is_missing(key: str, name: str, kept: KeptTopics) -> bool:
    with suppress(ValueError):  # a prefix is no topic
        return kept.lacks(NamespaceId(bytes.fromhex(key)), name)
    return False
