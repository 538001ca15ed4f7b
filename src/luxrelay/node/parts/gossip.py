"""Builds the driver of gossip, and its way into `Ingest`."""

from functools import partial

import trio

from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.receipts import ReceiptIssuer
from luxrelay.node.core.limits.threads import in_thread
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.mesh.catch_up.state import CatchUpState
from luxrelay.node.mesh.gossip.envelopes import GossipIngest
from luxrelay.node.mesh.gossip.global_topics import GlobalTopics
from luxrelay.node.net.driver import GossipDriver
from luxrelay.node.parts.catch_up import may_replace_gossip
from luxrelay.node.parts.foundation import BaseParts


def gossip_ingest_of(base: BaseParts, ingest: Ingest, globals_: GlobalTopics) -> GossipIngest:
    """Return what judges and stores the envelopes of peers."""
    return GossipIngest(
        ingest,
        globals_,
        base.identity,
        inline_blob_max=base.host.config.inline_blob_max,
        peers_max=2 * base.config.connections_max,  # those that left lately are still of interest
        clock_ms=base.clock.now_ms,
    )


def driver_of(
    base: BaseParts,
    ingest: GossipIngest,
    receipts: ReceiptIssuer,
    catch_up: CatchUpState,
    catch_up_due: LoopWakeup,
) -> GossipDriver:
    """Return the driver; on a slow link it leaves the meshes to catching up, if that can."""
    config, is_named = base.config, base.meters.peers.is_named
    # Configured peers are exempt from the default byte budget; one that the file sets is for all.
    budget_set = any(each.startswith("topic_bytes_per_s=") for each in config.peering.tuning.mesh)
    driver = GossipDriver(
        base.router,
        base.host,
        validate=lambda items: in_thread(partial(ingest.read, items)),
        config=base.host.config,
        rng=base.rng,
        echoed=lambda echo: receipts.cache.shown(echo.peer, echo.message_ids),
        clocks=base.peer_clocks,
        state=base.gossip,
        level=catch_up.level if may_replace_gossip(config) else None,
        on_pull=catch_up_due.tell,
        unmetered=lambda peer: not budget_set and is_named(peer),
    )
    # Configured peers have their own addresses, and a copied data folder may name this relay.
    skipped = {*listed_peers(config), base.host.peer_id}
    saved = {peer: each for peer, each in base.known.addresses.items() if peer not in skipped}
    driver.book.restore(saved, trio.current_time())
    return driver
