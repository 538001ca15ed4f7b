"""Builds the parts of a relay that carry the topics of patterns."""

from __future__ import annotations

from luxrelay._relay.ingest.pipeline import Ingest
from luxrelay._relay.ingest.startup import StartupBarrier
from luxrelay.node._catch_up.listed_peers import listed_peers
from luxrelay.node._link.links import TopicStreams
from luxrelay.node._link.parts import StreamParts
from luxrelay.node._parts.foundation import BaseParts
from luxrelay.node._parts.subscription_config import headers_only_of


def topic_streams_of(base: BaseParts, ingest: Ingest, barrier: StartupBarrier) -> TopicStreams:
    """Return both sides of the stream; the host answers it from now on."""
    parts = StreamParts(
        store=base.store,
        names=base.names,
        hosted=base.hosted,
        policies=base.policies.store,
        ingest=ingest,
        headers_only=headers_only_of(base.config),
        clock_ms=base.clock.now_ms,
    )
    return TopicStreams(parts, base.host, listed_peers(base.config), barrier)
