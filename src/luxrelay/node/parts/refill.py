"""Builds a relay's `StartupRefill` with the steps that its peers call for."""

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from typing import Final

import trio

from luxrelay.node.cluster.link.links import PeerLinks
from luxrelay.node.cluster.policies import PolicyStreams
from luxrelay.node.cluster.refill import StartupRefill
from luxrelay.node.cluster.refill_steps import (
    ContentsStep,
    FirstRepair,
    Payloads,
    Sequences,
    newest_timestamp,
)
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.rounds import Rounds
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.lifecycle.first_catch_up import FirstCatchUp, configured_peers
from luxrelay.node.mesh.catch_up.side import CatchUpSide
from luxrelay.node.mesh.catch_up.state import PAUSE_MIN_S
from luxrelay.node.mesh.repair.driver import Repairer
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.reconcile import ReconcileStreams
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.rpc.stream_kinds import PREFIX

UNLISTED_REFILL_S: Final = 60.0
"""The longest pass of a relay that lists no peer: any peer could feed it messages for ever."""


def refill_of(
    base: BaseParts,
    first: FirstCatchUp,
    catch_up: CatchUpSide,
    catch_up_due: LoopWakeup,
    *,
    streams: ReconcileStreams,
    policies: PolicyStreams,
    links: PeerLinks,
    wanted: WantedBlobs,
    rounds: Rounds,
    repairer: Repairer,
) -> StartupRefill:
    """Return the pass of this start; call it before the store takes a message."""
    config, store, known, host = base.config, base.store, base.known, base.host
    barrier, clock_ms = catch_up.loop.barrier, base.clock.now_ms
    compares = bool(config.sync_limits.reconcile_interval_ms)
    named = configured_peers(config) - {host.peer_text}
    # Any host can have been a peer, so those count only for a relay that has lost its store.
    gossip_peers = named | (known.earlier if known.store_replaced else frozenset())
    has_peers = bool(config.sync_peers or (compares and gossip_peers) or links.awaited)
    # All relays may be given the same address, also the one that has it.
    bootstraps = any(not each.endswith(host.peer_text) for each in config.peering.bootstrap)
    joins = compares and bootstraps and not has_peers
    refill = StartupRefill(
        needed=has_peers or joins or bool(base.membership.partners),
        longest_s=UNLISTED_REFILL_S if joins else math.inf,
        patience_s=config.sync_limits.refill_wait_ms / 1000,
        ttl_s=config.longest_ttl_ms / 1000,
        unheard=lambda: first.unheard() or base.links.is_refilling(),
    )

    async def clients(stack: ExitStack) -> Sequence[RelaySyncClient]:
        while barrier.left_ms():  # noqa: ASYNC110  the first comparison would bring the same
            await trio.sleep(PAUSE_MIN_S)
        await links.first_comparisons()
        peers = [peer for peer in host.connected() if peer_text(peer) in gossip_peers]
        others = [stack.enter_context(streams.client(peer)) for peer in peers]
        await policies.before_comparison(others)
        return [*catch_up.context.peers.serving(), *others]

    async def supervised(work: Callable[[], None], client: RelaySyncClient) -> None:
        cut = client.close if client.address.startswith(PREFIX) else catch_up.close
        await rounds.run("reconcile", work, progress=catch_up.moved, cut=cut)

    if config.sync_peers:
        empty = not newest_timestamp(store, clock_ms())
        sequences = Sequences(catch_up, config.sync_peers, catch_up_due.tell, empty=empty)
        refill.add("messages", lambda: sequences.attempt(hurried=not refill.done))
    if links.awaited:
        refill.add("the topics of patterns", links.attempt)
    if base.membership.partners:
        refill.add("the partners' messages", links.partners.attempt, passive=True)
    if joins:
        refill.add("messages", FirstRepair(repairer, lambda: not refill.done).attempt)
    elif compares and has_peers:
        lost_some = known.store_replaced or store.loss is not None
        contents = ContentsStep(
            catch_up,
            newest_ms=0 if lost_some else newest_timestamp(store, clock_ms()),
            clock_ms=clock_ms,
            awaited=() if config.sync_peers else [PREFIX + each for each in named],
            any_peer=known.store_replaced and not config.sync_peers,
            clients=clients,
            supervised=supervised,
        )
        refill.add("differing messages", contents.attempt)
    payloads = Payloads(
        store,
        wanted,
        clock_ms,
        is_shared=lambda topic: base.membership.shares(base.names.name_of(topic)),
        ask_partners=links.partners.compare_again,
        only_partners=base.membership.closed and not (named or config.sync_peers),
    )
    refill.add("payloads", payloads.attempt)
    return refill
