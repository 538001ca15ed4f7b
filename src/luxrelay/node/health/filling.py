"""The health check for a topic or a store that will refuse publishers when it is full."""

from luxrelay.bus import NamespaceId
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.health.problems import Problem
from luxrelay.node.store import RelayStore
from luxrelay.node.store.quotas import has_letters, without_letters


def filling_problems(store: RelayStore, hosted: HostedNamespaces) -> list[Problem]:
    """Warn if a quota is nearly full. Any sender can fill one, so the relay stays healthy."""
    if not (found := store.fullest()):
        return []
    account, size_bytes, limit_bytes = found[0]
    what, key = "the store", "store.max_storage_bytes"
    if account is not None:
        what, key = _described(store, hosted, account), "its quota_bytes"
    others = f" (and {len(found) - 1:,} more)" * (len(found) > 1)
    text = (
        f"{what}{others} has used {100 * size_bytes // limit_bytes} % of {limit_bytes:,} bytes; "
        "from 95 % on it refuses publishers, the largest first"
    )
    remedy = f'raise {key}, shorten ttl_ms, or let a topic lose messages by when_full = "evict"'
    return [Problem("filling", text, remedy, failing=False)]


def _described(store: RelayStore, hosted: HostedNamespaces, account: NamespaceId) -> str:
    if has_letters(account):
        return f"the room for dead letters in {_described(store, hosted, without_letters(account))}"
    for rule in store.config.topic_rules.patterns:
        if rule.account == account:
            return f"the pattern {rule.text}"
    name = hosted.name_of(account)
    return f"the topic {name!r}" if name else f"the namespace {account.hex()}"
