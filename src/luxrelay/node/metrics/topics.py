"""The metrics of global topics, blobs, hosted namespaces and channels."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from luxrelay.node.cluster.consortium.table import ConsortiumMetrics
from luxrelay.node.cluster.link.parts import StreamMetrics
from luxrelay.node.core.latency import LatencyHistogram
from luxrelay.node.core.resolved.report import ResolvedMetrics
from luxrelay.node.core.topics.policy_store import PolicyMetrics
from luxrelay.node.metrics.families import (
    Families,
    counter_family,
    declared,
    gauge_family,
    histogram_family,
)
from luxrelay.node.net.stats import BlobCounters


def _no_blocks() -> dict[str, int]:
    return {"proposed": 0, "finalized": 0, "conflicts": 0, "height": 0}


@dataclass(frozen=True, slots=True, kw_only=True)
class TopicSources:
    """Where the numbers come from; each is called at every scrape, from the scraping thread."""

    blocks: Callable[[], dict[str, int]] = _no_blocks
    """Totals of a `RecentBlocks`."""
    hints: Callable[[], int] = int
    """Blob hints taken."""
    wanted: Callable[[], Mapping[str, int]] = lambda: {"blobs": 0, "sidecars": 0}
    """Headers stored without their blob, which is asked for."""
    blobs: BlobCounters | None = None
    """The counters of the blob stream; None when it is off."""
    put_off: Callable[[], int] = int
    """Blobs that a peer was asked to come again for, at every port that peers fetch from."""
    fetch_latency: Callable[[], tuple[list[tuple[str, int]], int]] = LatencyHistogram().snapshot
    """How long blobs took that were fetched from others."""
    hosted: Callable[[], dict[str, int]] = dict
    """Numbers of `HostedNamespaces`."""
    names: Callable[[], dict[str, int]] = dict
    """Numbers of `TopicDirectory`."""
    channels: Callable[[], Mapping[str, int]] = dict
    """Totals of `MessagingPool`; nothing when no channel was opened."""
    policies: PolicyMetrics | None = None
    streams: Callable[[], StreamMetrics] = StreamMetrics
    consortium: Callable[[], ConsortiumMetrics] = ConsortiumMetrics
    resolved: Callable[[], ResolvedMetrics] = ResolvedMetrics


def topic_metrics(sources: TopicSources) -> Families:
    """Yield the current metrics of global topics, blobs, hosted namespaces and channels."""
    blocks, wanted = sources.blocks(), sources.wanted()
    hosted, channels = sources.hosted(), sources.channels()
    yield counter_family(
        "luxrelay_blocks_announced",
        "Block announcements accepted, by kind.",
        {kind: blocks[kind] for kind in ("proposed", "finalized")},
        "kind",
    )
    yield counter_family(
        "luxrelay_block_conflicts",
        "Finalized blocks announced for a height that already had a different one.",
        blocks["conflicts"],
    )
    yield gauge_family(
        "luxrelay_block_height", "Highest finalized height announced.", blocks["height"]
    )
    yield from declared(
        sources.policies or PolicyMetrics(),
        sources.streams(),
        sources.consortium(),
        sources.resolved(),
    )
    yield from declared(sources.blobs or BlobCounters())
    yield counter_family(
        "luxrelay_blob_hints", "Blob availability hints accepted.", sources.hints()
    )
    yield counter_family(
        "luxrelay_blob_put_off",
        "Blob requests of peers deferred because of a slow uplink, over libp2p and gRPC.",
        sources.put_off(),
    )
    yield gauge_family(
        "luxrelay_blobs_wanted", "Stored headers whose blob is missing.", wanted["blobs"]
    )
    yield gauge_family(
        "luxrelay_sidecars_wanted",
        "Stored headers whose TFHE sidecar is missing.",
        wanted["sidecars"],
    )
    yield histogram_family(
        "luxda_da_retrieval_latency_ms",
        "Time to fetch a blob from other relays, in milliseconds.",
        sources.fetch_latency(),
    )
    names = sources.names()
    yield gauge_family(
        "luxrelay_topics_named", "Topics whose names the relay knows.", names.get("named", 0)
    )
    yield gauge_family(
        "luxrelay_topics_unnamed",
        "Topics that have messages and no known name, and so match no pattern.",
        names.get("unnamed", 0),
    )
    yield gauge_family(
        "luxrelay_followed_namespaces",
        "Namespaces that the relay hosts, configured or added at run time.",
        hosted.get("followed", 0),
    )
    yield counter_family(
        "luxrelay_followed_given_way",
        "Namespaces that the relay stopped hosting because applications requested others.",
        hosted.get("given_way", 0),
    )
    yield counter_family(
        "luxrelay_follow_demands_refused",
        "Refused requests of applications to host a namespace.",
        hosted.get("refused", 0),
    )
    yield counter_family(
        "luxrelay_channel_payloads",
        "Payloads of channels in this process: sent, received, or dropped because a channel's "
        "queue was full (senders retransmit those).",
        {what: channels.get(what, 0) for what in ("sent", "received", "dropped")},
        "what",
    )
