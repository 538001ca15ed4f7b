"""Decides in which topics senders pack records unasked, and in which format."""

import math
from collections.abc import Callable, Iterable, Iterator

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U32
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.bus.records.pack import NEWEST_FORMAT
from luxrelay.bus.rules.limits import Layer, LimitConfig
from luxrelay.gossip import PeerId
from luxrelay.node.config.namespaces import NamespaceEntry
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.topics.pack_offer import PackOffer
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.parts.peering import takes_new_packs
from luxrelay.node.store.topic_rules import TopicRule


def pack_offer_of(
    base: BaseParts, ingest: Ingest, rates: NodeRates
) -> Callable[[NamespaceId], PackOffer]:
    """Return what the relay offers the senders of a topic; any thread may ask."""
    config = base.config
    is_taken_by_peers = _peers_take_new_packs(base)
    # A fee for each message would cover hundreds of records.
    charges = bool(config.prepaid_issuers or config.provider.entry_point) or not config.free_tier
    by_default = config.packs and not (config.peering.on_open_network or charges)

    def packs_by_default(topic: NamespaceId) -> bool:
        policy = next(iter(ingest.validator.policies(topic).values()), None)
        if _limits_messages(rates.config, policy):
            return False
        # Thinning would keep every Nth pack.
        return by_default and topic not in base.store.config.thin_ratios

    def offer(topic: NamespaceId) -> PackOffer:
        name = base.names.get(topic)
        entry = base.topics.entries.get(topic)
        rules: list[NamespaceEntry | TopicRule] = [entry] if entry else []
        rules += base.topics.config.topic_rules.matches(name) if name else []
        chosen = _first(each.packs for each in rules)
        # The readers of a partner may know no records, unless the operator says so.
        is_shared = _may_be_shared(base, name)
        unasked = not is_shared and packs_by_default(topic) if chosen is None else chosen
        is_taken = takes_new_packs(config) and is_taken_by_peers()
        if not is_taken or (is_shared and not _partners_take_new_packs(base)):
            return PackOffer(unasked)
        return PackOffer(unasked, NEWEST_FORMAT, _first(x.compress for x in rules) is not False)

    return offer


def _peers_take_new_packs(base: BaseParts) -> Callable[[], bool]:
    """Return whether the last hello of each listed peer says so; one not yet met has not."""
    formats = dict.fromkeys(listed_peers(base.config) - {base.host.peer_id}, 1)

    def met(peer: PeerId, _dialled: bool) -> None:
        if peer in formats and (hello := base.gossip.hello_of(peer)) is not None:
            formats[peer] = hello.packs

    base.gossip.met.subscribe(met)
    return lambda: all(each >= NEWEST_FORMAT for each in formats.values())


def _partners_take_new_packs(base: BaseParts) -> bool:
    backlogs = (base.links.backlogs.get(PeerId(each)) for each in base.membership.partners)
    return all(each is not None and each.takes_new_packs for each in backlogs)


def withheld_pack_problems(base: BaseParts) -> Iterator[Problem]:
    """Yield a warning for each partner that lacks packs whose format it has not announced."""
    for backlog in base.links.backlogs.values():
        if backlog.withheld_packs and not backlog.takes_new_packs:
            text = f"the partner {backlog.relay} is not sent packs of format {NEWEST_FORMAT}"
            remedy = f"its operator has to upgrade it, and set node.pack_format = {NEWEST_FORMAT}"
            yield Problem("packs", text, remedy, failing=False)


def _first(choices: Iterable[bool | None]) -> bool | None:
    return next((each for each in choices if each is not None), None)


def _limits_messages(limits: LimitConfig, policy: NamespacePolicy | None) -> bool:
    """Return whether the operator or the owner has set a rate; a pack could exceed it for long."""
    layers = {Layer.SENDER: limits.sender, Layer.NAMESPACE: limits.namespace}
    # Trusted sources skip a rate that is not set, which only limits untrusted senders.
    chosen = (rate for layer, rate in layers.items() if layer not in limits.trusted_skip)
    if any(math.isfinite(rate.messages_per_s) for rate in chosen):
        return True
    return policy is not None and policy.messages_per_second < MAX_U32


def _may_be_shared(base: BaseParts, name: str) -> bool:
    return base.membership.shares(name) if name else bool(base.config.consortium.share)
