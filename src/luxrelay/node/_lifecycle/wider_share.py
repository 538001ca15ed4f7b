"""Refuses a start at which a wider ``consortium.share`` would evict stored messages.

The rule with the longest literal beginning gives a topic its quota. So a shared pattern can hide a
rule with a low quota, which comes into force when a wider pattern replaces that one.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

from luxrelay._cluster.consortium.files import RosterFiles
from luxrelay._cluster.consortium.roster import uncovered
from luxrelay.bus._patterns import looks_like_pattern
from luxrelay.errors import ConfigError, StoreError
from luxrelay.node._parts.store import store_config_of
from luxrelay.node.config import NodeConfig
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.store._topic_rules import TopicRule
from luxrelay.store.maintenance._forecast import above_quota


def require_no_eviction(config: NodeConfig) -> None:
    """Raise `ConfigError` if messages would be evicted that the replaced patterns would keep."""
    if not (replaced := _replaced(config)):
        return
    rules, path = config.topic_rules, config.data_dir / STORE_FOLDER
    with_them = replace(
        config,
        consortium=replace(config.consortium, share=(*config.consortium.share, *replaced)),
        topic_rules=replace(rules, patterns=(*rules.patterns, *map(TopicRule, replaced))),
    )
    with suppress(StoreError, OSError):  # the start makes, repairs or reports such a store
        after, before = (above_quota(path, store_config_of(x)) for x in (config, with_them))
        if harmed := after - before:
            raise ConfigError(
                f"the wider pattern puts {min(harmed)} under a quota_bytes that would evict its "
                "stored messages",
                where="consortium.share",
                hint=f"raise that quota, or keep {', '.join(replaced)} beside the wider pattern",
            )


def _replaced(config: NodeConfig) -> list[str]:
    """Return the last run's patterns that are now shared only as a part of a wider one."""
    share, last = config.consortium.share, None
    if config.consortium.roster is not None:
        with suppress(ConfigError):  # the start reports it
            last = RosterFiles(config.consortium.roster, config.data_dir).last_share()
    dropped = (x for x in last or () if looks_like_pattern(x) and x not in share)
    return [x for x in dropped if not uncovered([x], share)]
