"""Builds a relay's `Repairer`, and subscribes it to the events that call for a repair."""

from itertools import filterfalse

from luxrelay.gossip import PeerId
from luxrelay.node.cluster.policies import PolicyStreams
from luxrelay.node.core.commit.batch import Commit, Origin
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.mesh.catch_up.side import CatchUpSide
from luxrelay.node.mesh.gossip.envelopes import GossipIngest
from luxrelay.node.mesh.repair.driver import Repairer
from luxrelay.node.mesh.repair.notices import RepairNotices
from luxrelay.node.net.addresses import parse_peer_address
from luxrelay.node.net.reconcile import ReconcileStreams
from luxrelay.node.parts.foundation import BaseParts


def repair_notices_of(base: BaseParts, ingest: Ingest) -> RepairNotices:
    """Return the notices to the peers that have neither a link nor live by catching up."""
    gossip = base.gossip

    def recipients() -> list[PeerId]:
        relays = (peer for peer, link in gossip.links.items() if link.hello and not link.pulls)
        return [peer for peer in relays if peer not in gossip.direct]

    def missed(peer: PeerId) -> None:
        if peer in recipients():
            notices.tell(peer)

    def committed(commit: Commit) -> None:
        """Pass on what a link has brought too late for `OnwardGossip`."""
        stored = commit.stored
        if commit.origin is Origin.SYNC and not stored.fresh and any(stored.sources):
            for topic in filterfalse(base.hosted.by_pattern, set(stored.parents)):
                notices.tell_all(topic)

    notices = RepairNotices(base.host, recipients, gossip.pulls)
    gossip.peer_missed.subscribe(missed)
    ingest.commits.subscribe(committed)
    return notices


def repairer_of(
    base: BaseParts,
    catch_up: CatchUpSide,
    catch_up_due: LoopWakeup,
    notices: RepairNotices,
    *,
    streams: ReconcileStreams,
    policies: PolicyStreams,
    gossip_ingest: GossipIngest,
) -> Repairer:
    """Return the repairer; with comparisons turned off it only sends notices."""
    config, gossip, listed = base.config, base.gossip, listed_peers(base.config)
    bootstrap = {parse_peer_address(each)[1] for each in config.peering.bootstrap}

    def waits() -> bool:
        others = catch_up.context.state.refills() or catch_up.reconciler.has_just_begun()
        return others or gossip.pulls() or base.links.is_bringing()

    repairer = Repairer(
        base.repair,
        catch_up,
        notices,
        host=base.host,
        streams=streams,
        hosted=base.hosted,
        listed=listed,
        waits=waits,
        exchange_policies=policies.before_messages,
    )

    def met(peer: PeerId, dialled: bool) -> None:
        if (hello := gossip.hello_of(peer)) is None:
            return  # another implementation of gossipsub has no history
        # Relays that list each other have a link, and those of one cluster catch up by heads.
        naming = (peer in listed, hello.names_you)
        if all(naming) or (config.sync_peers and any(naming)):
            return
        if dialled:
            catch_up_due.tell()  # it may be a sync peer, and is then read by heads first
        repairer.connected(peer, dialled=dialled or peer in bootstrap)

    catch_up.context.sink.stored.subscribe(repairer.stored)
    catch_up.context.sink.declined.subscribe(repairer.declined)
    if config.sync_limits.reconcile_interval_ms:
        gossip.met.subscribe(met)
        gossip.left.subscribe(repairer.disconnected)
        gossip.throttled.subscribe(repairer.dropped)
        gossip_ingest.dropped.subscribe(repairer.dropped)
        notices.received.subscribe(repairer.noticed)
        base.hosted.changed.subscribe(repairer.followed)
    return repairer
