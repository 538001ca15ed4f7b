"""Builds the parts of a relay that announce, serve and fetch blobs.

Source: LP-6420 §2.2, §3.2, §4.2; decisions G11, G12, P28.
"""

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

import trio

from luxrelay.base.settings.field import arguments_for, values_in
from luxrelay.base.token_bucket import TokenBucket
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.blobs.fetching import FETCHING
from luxrelay.node.mesh.blobs.peers import BlobPeers
from luxrelay.node.mesh.gossip.global_topics import GlobalTopics
from luxrelay.node.net.addresses import peer_id_from_text
from luxrelay.node.net.blobs.exchange import BlobExchange
from luxrelay.node.net.config import BlobConfig
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.parts.proposers import Proposers
from luxrelay.node.parts.subscription_config import announced_topics_of, headers_only_of
from luxrelay.sync.fetch import FetchConfig
from luxrelay.sync.rpc.uplink import BlobUplink

_HINTS_PER_S: Final = 50
_HINTS_BURST: Final = 1_000
"""Hints for fetched blobs. Every relay verifies each, and counts it against its sender's rate."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlobSide:
    """What a node has for blobs and for the global topics."""

    wanted: WantedBlobs
    """Blobs that stored headers lack."""
    news: LoopWakeup
    """Signalled when one of them is to be asked for at once."""
    topics: GlobalTopics
    """Claims, and what is announced on global topics."""
    exchange: BlobExchange | None
    """Serves our blobs and asks peers; None when streams are off."""
    peers: BlobPeers | None
    """The gossip peers as sources; None when streams are off."""
    uplink: BlobUplink
    """What is sent of blobs, on all ports that peers fetch from."""
    fetching: FetchConfig
    """Bounds of fetching."""
    hints_at_fetched: bool
    """Whether a fetched blob is hinted at: the part of a DA operator."""
    clock_ms: Callable[[], int]
    """Unix milliseconds."""
    _hints: TokenBucket = field(
        default_factory=lambda: TokenBucket.full(_HINTS_PER_S, _HINTS_BURST)
    )

    def hint_at(
        self,
        commitment: bytes,
        length: int,
        spread: Callable[[Sequence[tuple[str, bytes]]], object],
    ) -> None:
        """Say to others, as a DA operator, that we have a blob that was fetched."""
        if self.hints_at_fetched and self._hints.refill(now := time.monotonic()) >= 1:
            self._hints.take(1, now)
            spread(self.topics.own_hint(commitment, length, self.clock_ms()))


def _notify_peers(
    token: trio.lowlevel.TrioToken, exchange: BlobExchange, commitment: bytes
) -> None:
    """Notify peers, from any thread, of a blob that has come."""
    with suppress(trio.RunFinishedError):
        token.run_sync_soon(exchange.arrived, commitment)


def blob_side_of(base: BaseParts) -> BlobSide:
    """Return the parts on a host and an open store; called on the trio loop.

    Raises:
        AddressError: a peer id in the configuration is none.

    """
    config, following, clock_ms = base.config, base.config.following, base.clock.now_ms
    news, uplink = LoopWakeup(), BlobUplink(time.monotonic)
    wanted = _wanted(config, base.hosted, news)
    topics = GlobalTopics(
        network=config.network,
        identity=base.identity,
        hosted=base.hosted,
        announced=announced_topics_of(config),
        needed=base.router.needs_global,
        trusts=Proposers(config, base.gossip.hello_of).trusts,
        operators=tuple(map(peer_id_from_text, following.hint_operators)),
        hinted=wanted.hinted,
    )
    exchange = peers = None
    if following.blob_streams:
        exchange = _exchange(base, wanted, uplink)
        peers = BlobPeers(
            base.host,
            exchange,
            wanted=wanted,
            hints=topics.hints,
            gossip=base.gossip,
            clock_ms=clock_ms,
            rng=base.rng,
        )
    return BlobSide(
        wanted=wanted,
        news=news,
        topics=topics,
        exchange=exchange,
        peers=peers,
        uplink=uplink,
        fetching=replace(
            FETCHING,
            silence_s=following.blob_silence_ms / 1000,
            partial_bytes_max=following.blob_partial_bytes_max,
        ),
        hints_at_fetched=config.peering.role == NodeRole.DA_OPERATOR,
        clock_ms=clock_ms,
    )


def _wanted(config: NodeConfig, hosted: HostedNamespaces, news: LoopWakeup) -> WantedBlobs:
    """Return the list of missing payloads.

    A validator that takes every header asks for payloads of the namespaces that it follows; of the
    others, and of those with ``headers_only``, a reader has to ask for one.
    """
    limits = config.store_limits
    headers_alone = hosted.everything and config.peering.role == NodeRole.VALIDATOR
    unheard = headers_only_of(config)
    return WantedBlobs(
        ttl_ms=blob_ttl_ms_of(config),
        largest=limits.largest_blob,
        news=news.tell,
        unasked=lambda parent: parent not in unheard and (not headers_alone or parent in hosted),
    )


def _exchange(base: BaseParts, wanted: WantedBlobs, uplink: BlobUplink) -> BlobExchange:
    following, is_named = base.config.following, base.meters.peers.is_named
    exchange = BlobExchange(
        base.host,
        lambda commitment, _length: base.store.get_blob(commitment, base.clock.now_ms()),
        coming=lambda commitment: wanted.find(commitment) is not None,
        heard=lambda peer, commitment: wanted.hear(commitment, peer),
        uplink=uplink,
        config=BlobConfig(**arguments_for(BlobConfig, values_in(following))),
        unmetered=lambda peer: not following.blob_limit_known and is_named(peer),
    )
    token = trio.lowlevel.current_trio_token()
    wanted.arrivals.subscribe(partial(_notify_peers, token, exchange))
    return exchange


def blob_ttl_ms_of(config: NodeConfig) -> int:
    """Return the longest time for which a relay keeps a blob."""
    return min(config.longest_ttl_ms, config.store_limits.blob_ttl_ms or config.longest_ttl_ms)
