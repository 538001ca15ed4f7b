"""Builds what follows the messages that only this node has, on an open network."""

from collections.abc import Awaitable, Callable
from functools import partial

import trio

from luxrelay.bus import NamespaceId
from luxrelay.gossip import PeerId, topic_for_namespace
from luxrelay.gossip.roles import NodeRole
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.health.network import ALONE_S
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.mesh.only_copies.confirmations import PeerConfirmations
from luxrelay.node.mesh.only_copies.keeper import NodeStanding, OnlyCopyKeeper
from luxrelay.node.mesh.only_copies.peers import Confirmers
from luxrelay.node.net.addresses import parse_peer_address
from luxrelay.node.net.driver import GossipDriver
from luxrelay.node.parts.foundation import BaseParts


def only_copies_of(base: BaseParts, ingest: Ingest, driver: GossipDriver) -> OnlyCopyKeeper | None:
    """Return the keeper; None in a cluster or a consortium, and for a relay that is to run alone.

    Those have replicas and their own health checks. A light node is never a member of a cluster.
    """
    config, host, gossip = base.config, base.host, base.gossip
    is_light, silence_max_s = config.peering.role == NodeRole.LIGHT, host.config.silence_max_s
    lists_peers = bool(config.gossip_peers or config.sync_peers)
    if config.consortium.roster or not silence_max_s or (lists_peers and not is_light):
        return None
    # If all nodes share one setting, the first relay finds its own address there.
    seeds = {parse_peer_address(each)[1] for each in config.peering.bootstrap} - {host.peer_id}
    names_peers, listed = lists_peers or bool(seeds), listed_peers(config)

    def silent_s() -> float:
        return (host.steady_ms() - host.heard_ms) / 1000

    def is_cut_off() -> bool:
        hellos = [link.hello for link in gossip.links.copy().values()]
        if names_peers:  # light nodes are no way to the relay that it names
            hellos = [each for each in hellos if each is None or each.role != NodeRole.LIGHT]
        return not hellos or silent_s() > silence_max_s

    def subscribers(topic: NamespaceId) -> list[PeerId]:
        return base.router._subscribers(topic_for_namespace(config.network, topic))  # noqa: SLF001

    standing = NodeStanding(
        # The first relay of a network names nobody; it knows of the network by its former peers.
        is_open=lambda: names_peers or (bool(driver.book.remembered) and silent_s() < ALONE_S),
        is_cut_off=is_cut_off,
        names_peers=names_peers,
        is_light=is_light,
    )
    confirmers = Confirmers(
        gossip,
        subscribers,
        lambda x: x in listed or driver.book.was_dialled(x),
        lambda: is_light or is_cut_off(),
    )
    keeper = OnlyCopyKeeper(
        base.store,
        base.hosted,
        standing,
        confirmers,
        folder=config.data_dir,
        clock_ms=base.clock.now_ms,
        rng=base.rng,
    )
    gossip.met.subscribe(lambda _peer, _dialled: confirmers.met())
    ingest.commits.subscribe(keeper.committed)
    return keeper


def confirming_of(base: BaseParts, keeper: OnlyCopyKeeper | None) -> Callable[[], Awaitable[None]]:
    """Return the keeper's background task. Every relay answers its peers' questions from now on."""
    confirmations = PeerConfirmations(
        base.host,
        lambda each: base.store.is_whole(each, base.clock.now_ms()),
        bool if keeper is None else keeper.is_cut_off,
    )
    if keeper is None:
        return trio.sleep_forever
    return partial(keeper.keep, confirmations)
