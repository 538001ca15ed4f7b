"""Refuses a start at which another ``consortium.share`` would delete messages of shared topics.

The rule with the longest literal beginning gives a topic its limits. So a shared name or pattern
can hide a rule with lower ones, which comes into force when a wider pattern replaces it.
"""

from contextlib import suppress

from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ConfigError, StoreError
from luxrelay.node.cluster.consortium.files import RosterFiles
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store.maintenance.forecast import reduced_topics


def require_no_eviction(config: NodeConfig) -> None:
    """Raise `ConfigError` if a start with a changed share would delete shared messages early."""
    if not (replaced := _replaced(config)):
        return
    share = list(map(TopicPattern.parse, config.consortium.share))
    with suppress(StoreError, OSError):  # the start makes, repairs or reports such a store
        reduced = reduced_topics(config.data_dir / STORE_FOLDER, store_config_of(config))
        if harmed := [name for name in reduced if any(x.matches(name) for x in share)]:
            raise ConfigError(
                f"{min(harmed)} comes under a quota_bytes or ttl_ms that would delete its stored "
                "messages",
                where="consortium.share",
                hint=f"if you have widened the share, raise that limit or keep {replaced} beside "
                "the wider pattern; to lower a limit, start once with the old one first",
            )


def _replaced(config: NodeConfig) -> str:
    """Return what the last run may have shared and the configuration no longer lists, in words."""
    if config.consortium.roster is None:
        return ""
    try:
        files = RosterFiles(config.consortium.roster, config.data_dir, spare_dir=config.copies_dir)
    except ConfigError:  # the start reports it
        return ""
    if (last := files.last_share()) is None:  # its record is missing or damaged
        return "the earlier patterns" if files.saved else ""
    return ", ".join(x for x in last if x not in config.consortium.share)
