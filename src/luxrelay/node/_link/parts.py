"""What both ends of the topic stream work with, and what they count."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field

from luxrelay._metrics import counter, gauge
from luxrelay._relay.ingest.pipeline import Ingest
from luxrelay._relay.topics.directory import TopicDirectory
from luxrelay._relay.topics.hosted import HostedNamespaces
from luxrelay._relay.topics.policy_store import PolicyStore
from luxrelay.bus import NamespaceId
from luxrelay.store import RelayStore


@dataclass(slots=True, kw_only=True)
class StreamMetrics:
    """The traffic of the topic streams with all peers."""

    frames: int = counter(
        "luxrelay_topic_stream_frames", "Frames sent to peers on the topic stream; none when idle."
    )
    sent: int = counter(
        "luxrelay_topic_stream_messages",
        "Messages on the topic stream: sent, received, and of those stored as new.",
        series=("what", "sent"),
    )
    received: int = counter("luxrelay_topic_stream_messages", series=("what", "received"))
    stored: int = counter("luxrelay_topic_stream_messages", series=("what", "stored"))
    comparisons: int = counter(
        "luxrelay_topic_stream_comparisons",
        "Comparisons of the topics of a peer's patterns: one for each connection, and one after "
        "the peer fell behind or could not store a message.",
    )
    backlog: int = gauge(
        "luxrelay_topic_stream_backlog", "Messages that wait to be sent or offered to peers."
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamParts:
    """The parts of a relay that the stream reads and writes."""

    store: RelayStore
    names: TopicDirectory
    hosted: HostedNamespaces
    policies: PolicyStore
    ingest: Ingest
    headers_only: frozenset[NamespaceId]
    """Topics whose payloads the relay fetches only for readers, whatever its patterns."""
    clock_ms: Callable[[], int]
    metrics: StreamMetrics = field(default_factory=StreamMetrics)
