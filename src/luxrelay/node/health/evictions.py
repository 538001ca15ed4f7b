"""The health check for messages that are evicted before their time to live has passed."""

import threading
import time
from collections.abc import Callable
from typing import Final

from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.health.problems import Problem
from luxrelay.node.store import Lack, RelayStore

OVER_S: Final = 600.0
"""How long after the last eviction the warning ends; a quota is emptied in steps, minutes apart."""


class Evictions:
    """Warns of recent evictions. Any sender can cause them, so the relay stays healthy."""

    def __init__(
        self,
        store: RelayStore,
        hosted: HostedNamespaces,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._store = store
        self._hosted = hosted
        self._clock = clock
        self._lock = threading.Lock()
        self._before = 0
        """Evictions before the current warning began."""
        self._seen = 0
        self._seen_at = 0.0

    def problems(self) -> list[Problem]:
        """Return the warning, which names the limit and the topic of the latest eviction."""
        with self._lock:
            total, last = self._store.evictions
            now = self._clock()
            if total > self._seen:
                self._seen, self._seen_at = total, now
            elif now - self._seen_at >= OVER_S:
                self._before = total
            count = total - self._before
        if not count or last is None:
            return []
        lack, namespace = last
        config = self._store.config
        if config.topic_choices.get(self._store.account_of(namespace, namespace)):
            return []  # the topic has chosen this
        topic = (
            repr(name)
            if (name := self._hosted.name_of(namespace))
            else f"namespace {namespace.hex()}"
        )
        if lack is Lack.STORE:
            cause, keys = f"the store is full (last: {topic})", "store.max_storage_bytes"
            if self._store._has_partners:  # noqa: SLF001  no user needs it
                cause = f"the store or the partners' half of it is full (last: {topic})"
        else:
            account, _ = config.topic_accounts.get(namespace, (namespace, 0))
            owner = topic if account == namespace else f"the pattern that carries {topic}"
            cause = f"the quota of {owner} is full"
            keys = "store.max_storage_bytes, store.namespace_quota_bytes or the topic's quota_bytes"
        text = f"{count:,} messages were evicted before store.ttl_ms had passed: {cause}"
        remedy = f'raise {keys}; or set store.when_full = "refuse" to refuse new messages instead'
        return [Problem("evicting", text, remedy, failing=False)]
