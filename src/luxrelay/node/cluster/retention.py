"""How long and how much a relay keeps of each topic, as peers compare it.

A relay that keeps less loses messages that its peers have, and nothing else would show the cause.
"""

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from luxrelay.base.parsing.text import clean
from luxrelay.node.store import RelayStoreConfig

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NodeConfig

Retention = Mapping[str, tuple[int, int]]
"""The time to live and the quota, by a topic's id, or by a pattern or a prefix behind its kind."""

_PATTERN: Final = "pattern "
_PREFIX: Final = "prefix "
_SHOWN_CHARS: Final = 120


def retention_of(config: NodeConfig, store: RelayStoreConfig) -> Retention:
    """Return a relay's; a quota of 0 is the default."""
    ttl_ms, quota_bytes = store.cold_store_ttl_ms, store.namespace_quota_bytes or 0
    topics = (each.namespace_id for each in config.namespaces)
    found = {
        x.hex(): (store.ttl_ms_of(x), store.namespace_quotas.get(x) or quota_bytes) for x in topics
    }
    found |= {_PATTERN + each: (ttl_ms, quota_bytes) for each in config.patterns}
    for kind, rules in (
        (_PATTERN, store.topic_rules.patterns),
        (_PREFIX, store.topic_rules.prefixes),
    ):
        found |= {kind + x.text: (x.ttl_ms or ttl_ms, x.quota_bytes or quota_bytes) for x in rules}
    return found or {"any topic": (ttl_ms, quota_bytes)}


def retention_in(value: object) -> Retention | None:
    """Return what a peer has sent; None if that is something else."""
    with suppress(ValueError, TypeError, ArithmeticError):
        if isinstance(value, dict):
            return {str(key): (int(ttl_ms), int(size)) for key, (ttl_ms, size) in value.items()}
    return None


def difference(ours: Retention, theirs: Retention, names: Mapping[str, str]) -> str:
    """Return the first way in which a peer differs; a topic that only one carries is none."""
    for key in sorted(ours.keys() | theirs.keys()):
        shown = clean(names.get(key) or key, _SHOWN_CHARS)
        if key not in ours or key not in theirs:
            if key.startswith(_PATTERN):
                return f"{'lacks' if key in ours else 'has'} the {shown}"
        elif (own := ours[key])[0] != (other := theirs[key])[0]:
            return f"has ttl_ms {other[0]} for {shown}, and this relay {own[0]}"
        elif own != other:
            sizes = (size or "the default" for _, size in (other, own))
            return "has the quota {} for {}, and this relay {}".format(next(sizes), shown, *sizes)
    return ""
