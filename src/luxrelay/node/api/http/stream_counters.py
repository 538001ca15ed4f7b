"""The counters of WebSockets and event streams."""

from dataclasses import dataclass

from luxrelay.base.metrics import counter, gauge


@dataclass(slots=True, kw_only=True)
class StreamCounters:
    """What the sessions did since the start."""

    open: int = gauge("luxrelay_gateway_websockets", "Open WebSockets and event streams.")
    streams: int = gauge("luxrelay_gateway_streams", "Open streams of multiplexed WebSockets.")
    subscriptions: int = counter("luxrelay_gateway_subscriptions", "Subscriptions started.")
    messages: int = counter(
        "luxrelay_gateway_messages_told", "Records delivered to subscribers and workers."
    )
    from_memory: int = counter(
        "luxrelay_gateway_messages_from_memory",
        "Signed messages read for subscribers from memory instead of disk.",
    )
    at_once: int = counter(
        "luxrelay_gateway_messages_at_once",
        "Signed messages written to subscribers directly, without waking their task.",
    )
    gaps: int = counter("luxrelay_gateway_gaps_told", "Gaps reported to subscribers.")
    late: int = counter(
        "luxrelay_gateway_messages_late", "Signed messages delivered to subscribers out of order."
    )
    slow: int = counter(
        "luxrelay_gateway_subscribers_slow", "Streams closed because the client stopped reading."
    )
    faults: int = counter(
        "luxrelay_gateway_subscribers_failed", "Streams closed by an unexpected error in the relay."
    )
    crowded: int = counter(
        "luxrelay_gateway_subscribers_crowded",
        "Streams without a token that were evicted for a new one.",
    )
    published: int = counter(
        "luxrelay_gateway_messages_published", "Signed messages published over WebSockets."
    )
