"""State of the dashboard as JSON: samples of the last minutes, and the present.

Theory of operation
-------------------
*Decides* which numbers a person sees. *Does not know* sockets; `live.py` sends what this makes.
*Samples*: one a second, of counters that are cheap to read; the page draws rates from their
differences. *State*: read in a worker thread, once a sample, however many watch.
*Bounds*: ``SAMPLES_MAX``, ``GROUPS_MAX``, ``TOPICS_MAX`` and ``PEERS_MAX``.

Source: docs/how-to/monitor.md; LP-6491.
"""

import heapq
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.base.parsing.wire import from_hex, to_hex
from luxrelay.bus import NamespaceId, VerdictKind, topic_namespace
from luxrelay.bus.model.topics import TopicInfo
from luxrelay.gossip import PeerId
from luxrelay.node.api.http.dashboard.letters import OpenLetters
from luxrelay.node.api.http.dashboard.troubles import troubles
from luxrelay.node.api.http.group_routes import group_json
from luxrelay.node.core.commit.verdict_counts import VerdictCounts
from luxrelay.node.core.groups.keys.parked_jobs import GroupParks
from luxrelay.node.core.groups.values import GroupKey, GroupStatus, RetriedRange, is_visitor
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.reports import peer_rows
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespace
from luxrelay.node.net.stats import NetStats
from luxrelay.node.store import RelayStore

SAMPLES_MAX: Final = 180
"""Samples kept: three minutes."""
SAMPLE_MS: Final = 1000
"""Milliseconds between two samples."""
GROUPS_MAX: Final = 100
TOPICS_MAX: Final = 20
"""Topics shown without a search: those that lack messages, then the latest written."""
TOPIC_CHARS_MAX: Final = 200
"""Longer names are cut, since each watcher gets them every second; the page then uses the id."""
LANES_READ_MAX: Final = 1000
"""Lanes looked at of one namespace."""
PEERS_MAX: Final = 200
"""Peers shown."""
GAPS_MAX: Final = 1000
"""Gaps counted of one namespace."""
ORIGINS: Final = ("gossip", "publish", "sync")


@dataclass(frozen=True, slots=True, kw_only=True)
class DashboardSources:
    """Where the numbers come from."""

    store: RelayStore
    counts: VerdictCounts
    latency: LatencyHistogram
    net: Callable[[], NetStats]
    """Called on the loop."""
    explain: Callable[[PeerId], Mapping[str, Any] | None]
    """Called on the loop."""
    status: Callable[[], dict[str, Any]]
    """Called in a worker thread."""
    healthy: Callable[[], tuple[bool, dict[str, Any]]]
    """Called in a worker thread."""
    namespaces: Callable[[], Sequence[HostedNamespace]]
    clock_ms: Callable[[], int]
    info: Mapping[str, Any]
    listed_peers: Sequence[str] = ()
    """The multiaddresses of ``gossip.peers``."""
    peer_names: Callable[[], Mapping[str, str]] = dict
    """What those call themselves, by their ids."""
    unreached: Callable[[], Sequence[str]] = tuple
    """The ids of those that the health checks report as unreachable."""


class Samples:
    """The counters of the last minutes."""

    def __init__(self, sources: DashboardSources) -> None:
        """Start empty."""
        self._sources = sources
        self.kept: deque[dict[str, Any]] = deque(maxlen=SAMPLES_MAX)
        """Oldest first."""

    def take(self) -> dict[str, Any]:
        """Take one more sample and return it; called on the loop."""
        sources = self._sources
        net = sources.net()
        counts = sources.counts.snapshot()
        accepted = dict.fromkeys(ORIGINS, 0)
        for (origin, kind, _), count in counts.items():
            if kind is VerdictKind.ACCEPT and origin in accepted:
                accepted[origin] += count
        buckets, _ = sources.latency.snapshot()
        sample = {
            "ms": sources.clock_ms(),
            "accepted": accepted,
            "received": net.router.received,
            "duplicates": net.router.duplicates,
            "rejected": net.router.rejected,
            "ignored": net.router.ignored,
            "bytesIn": net.host.bytes_in,
            "bytesOut": net.host.bytes_out,
            "latency": [count for _, count in buckets],
        }
        self.kept.append(sample)
        return sample


def network_state(sources: DashboardSources) -> dict[str, Any]:
    """Return peers and meshes; called on the loop."""
    net = sources.net()
    rows = peer_rows(net, sources.explain)
    return {
        "peers": rows[:PEERS_MAX],
        "peersTotal": len(rows),
        "listed": _listed_peers(sources),
        "unreached": list(sources.unreached()),
        "connected": net.host.peers,
        "mesh": dict(net.router.mesh),
        "pending": net.router.pending,
    }


def _listed_peers(sources: DashboardSources) -> dict[str, str]:
    """Return host and port of each configured peer, by its id, after its name if it gave one."""
    found = {}
    names = sources.peer_names()
    for address in sources.listed_peers[:PEERS_MAX]:
        place, _, peer_id = address.rpartition("/p2p/")
        if peer_id != sources.info.get("peerId"):
            where = ":".join(place.split("/")[2:5:2])
            found[peer_id] = f"{names[peer_id]} at {where}" if peer_id in names else where
    return found


def stored_state(
    sources: DashboardSources, net: Mapping[str, Any], names: TopicDirectory
) -> dict[str, Any]:
    """Return the state, given the result of `network_state`; called in a worker thread."""
    now_ms = sources.clock_ms()
    store = sources.store.stats()
    status = sources.status()
    healthy, health = sources.healthy()
    topics = [_topic(sources.store, each) for each in sources.namespaces()]
    topics.sort(key=lambda each: (not each["missing"], -each["lastTimestamp"]))
    state = {
        "ms": now_ms,
        "info": dict(sources.info),
        "uptimeS": status.get("uptime_s", 0),
        "healthy": healthy,
        "net": net,
        "clock": dict(health.get("clock", {})),
        "store": {
            "messages": store.messages,
            "namespaces": store.namespaces,
            "sizeBytes": store.size_bytes,
            "maxBytes": store.max_storage_bytes,
            "windowS": max(0, now_ms - store.oldest_timestamp) // 1000
            if store.oldest_timestamp
            else 0,
            "hitRate": round(store.hit_rate, 4),
            "syncs": store.syncs,
            "batches": store.batches,
            "evicted": sum(store.evicted.values()),
            "refused": sum(store.refused.values()),
            "equivocations": store.equivocations,
        },
        "gc": {
            "running": store.gc.running,
            "cycles": store.gc.cycles,
            "deleted": store.gc.messages_deleted,
            "clockMovedMs": store.gc.clock_moved_ms,
        },
        "archive": {"handoffs": store.handoffs, "held": store.held, "lost": store.unread_evicted},
        "catchUp": status.get("catch_up", {}),
        "consortium": status.get("consortium"),
        "resolved": status.get("resolved"),
        "missing": sum(each["missing"] for each in topics),
        "topics": topics,
    }
    listed = [each._asdict() for each in troubles(health, state)]
    total = max(len(topics), status.get("topics", {}).get("named", 0))
    shown = [each | _bounds(names, each["id"]) for each in topics[:TOPICS_MAX]]
    return state | {"troubles": listed, "topics": shown, "topicsTotal": total}


def _bounds(names: TopicDirectory, topic_id: str) -> dict[str, int]:
    if not (name := names.name_of(NamespaceId(from_hex(topic_id)))):
        return {}
    topic = names.with_bounds(TopicInfo(name))
    return {"ttlMs": topic.ttl_ms, "quotaBytes": topic.quota_bytes, "usedBytes": topic.used_bytes}


def _topic(store: RelayStore, hosted: HostedNamespace) -> dict[str, Any]:
    heads, cursor = store.heads(hosted.namespace_id, b"", LANES_READ_MAX)
    incomplete = (each for each in heads if each.latest_seq > each.contiguous_seq)
    gaps = (gap for each in incomplete for gap in store.expected(each.namespace_id, GAPS_MAX))
    return {
        "id": to_hex(hosted.namespace_id),
        "topic": hosted.content_topic[:TOPIC_CHARS_MAX],
        "messages": store._records_in(heads),  # noqa: SLF001  no user needs it
        "more": bool(cursor),
        "lastTimestamp": max((each.latest_timestamp for each in heads), default=0),
        "missing": sum(last - first + 1 for first, last in gaps),
    }


def groups_state(
    statuses: Sequence[GroupStatus],
    parks: Mapping[GroupKey, GroupParks],
    letters: OpenLetters,
    retried: Collection[RetriedRange],
    now_ms: int,
) -> dict[str, Any]:
    """Return the consumer groups; of many, those in trouble and those furthest behind."""

    def urgency(group: GroupStatus) -> tuple[bool, bool, int]:
        age_ms = group.oldest.age_ms if group.oldest else 0
        is_stuck = bool(group.overdue or group.blocked or group.parked_keys)
        return not is_visitor(group.owner), is_stuck, age_ms

    shown = heapq.nlargest(GROUPS_MAX, statuses, key=urgency)
    topics = {each.dead_letters for each in shown if each.totals.dead_lettered} - {""}
    counts = letters.count(topics, {(x.topic, x.name) for x in statuses}, retried, now_ms)

    def shown_json(group: GroupStatus) -> dict[str, Any]:
        found = counts.get(group.dead_letters)
        open_letters = found.by_group[group.topic, group.name] + found.unread if found else 0
        return group_json(group, parks[group.topic, group.name]) | {
            "topic": group.topic[:TOPIC_CHARS_MAX],
            "topicId": to_hex(topic_namespace(group.topic)),
            "deadLetters": group.dead_letters[:TOPIC_CHARS_MAX],
            "deadLettersId": group.dead_letters and to_hex(topic_namespace(group.dead_letters)),
            "openLetters": min(group.totals.dead_lettered, open_letters),
            "hasUnreadLetters": bool(found and found.unread),
        }

    return {"groups": list(map(shown_json, shown)), "groupsTotal": len(statuses)}
