"""Decides in which topics senders pack records unasked, and in which format."""

import math
from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.constants import MAX_U32
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.bus.records.pack import NEWEST_FORMAT
from luxrelay.bus.rules.limits import Layer, LimitConfig
from luxrelay.gossip import PeerId
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.topics.pack_offer import PackOffer
from luxrelay.node.mesh.catch_up.listed_peers import listed_peers
from luxrelay.node.parts.foundation import BaseParts
from luxrelay.node.parts.peering import takes_new_packs

_OLD_FORMAT: Final = f"node.pack_format is not {NEWEST_FORMAT} at the relay"
_PEER_FORMAT: Final = f"a peer of the relay is away, or its node.pack_format is not {NEWEST_FORMAT}"
_PARTNER_FORMAT: Final = f"a partner is away, or its node.pack_format is not {NEWEST_FORMAT}"


def pack_offer_of(
    base: BaseParts, ingest: Ingest, rates: NodeRates
) -> Callable[[NamespaceId], PackOffer]:
    """Return what the relay offers the senders of a topic; any thread may ask."""
    is_taken_by_peers = _peers_take_new_packs(base)

    def offer(topic: NamespaceId) -> PackOffer:
        name = base.names.get(topic)
        settings = base.topics.configured(topic, name)
        is_chosen = settings.packs is True
        obstacle = _own_obstacle(base, topic, name)
        sharing = _sharing_obstacle(base, name) if _may_be_shared(base, name) else ""
        if not is_chosen:
            obstacle = obstacle or sharing
        old_format = ""
        if not takes_new_packs(base.config):
            old_format = _OLD_FORMAT
        elif not is_taken_by_peers():
            old_format = _PEER_FORMAT
        elif sharing and not _partners_take_new_packs(base):
            old_format = _PARTNER_FORMAT
        policy = next(iter(ingest.validator.policies(topic).values()), None)
        return PackOffer(
            unasked=not obstacle and (is_chosen or not _limits_messages(rates.config, policy)),
            within_burst=not obstacle,
            format=1 if old_format else NEWEST_FORMAT,
            compress=not old_format and settings.compress is not False,
            obstacle=obstacle or old_format,
        )

    return offer


def allows_shared_packs(base: BaseParts, name: str) -> bool:
    """Return whether this relay's files let the senders of every firm pack in a topic."""
    return takes_new_packs(base.config) and not _own_obstacle(base, topic_namespace(name), name)


def _own_obstacle(base: BaseParts, topic: NamespaceId, name: str) -> str:
    """Return why this relay's settings allow no packs in a topic; empty if they do."""
    config = base.config
    if (chosen := base.topics.configured(topic, name).packs) is not None:
        return "" if chosen else "the topic has packs = false"
    # A fee for each message would cover hundreds of records; thinning would keep every Nth pack.
    charges = bool(config.prepaid_issuers or config.provider.entry_point) or not config.free_tier
    obstacles = {
        "node.packs is not set at the relay": not config.packs,
        "the relay is on the open network": config.peering.on_open_network,
        "the relay charges a fee for each message": charges,
        "the topic is thinned": topic in base.store.config.thin_ratios,
    }
    return next((text for text, applies in obstacles.items() if applies), "")


def _sharing_obstacle(base: BaseParts, name: str) -> str:
    """Return why the firms that may get a topic do not all allow packs; empty if they do.

    It names no member, because end users get the text too.
    """
    membership, links = base.membership, base.links
    if not name:
        return "the topic may be shared, and the relay does not know its name"
    if not takes_new_packs(base.config):
        return f"the topic is shared, and {_OLD_FORMAT}"
    for firm in membership.members:
        if firm.name == membership.own_firm or not membership.shares_with(firm.name, name):
            continue
        if not membership.partners:
            return "the topic is shared, and the roster does not list this relay"
        peers = list(map(PeerId, firm.peers))
        selections = [x.selection for x in map(links.backlogs.get, peers) if x is not None]
        if selections and not any(each.matches(name) for each in selections):
            continue  # its operator does not share the topic
        # A relay that is away or spare must not slow all firms, so those that were heard decide.
        if not (consents := [x for x in map(links.consents.get, peers) if x is not None]):
            return "the topic is shared with a firm that the relay has not heard since its start"
        if not all(each.allows(name) for each in consents):
            return (
                "the topic is shared with a firm that has not allowed packs: each relay needs "
                f"0.10.0 or later, node.packs = true and node.pack_format = {NEWEST_FORMAT}"
            )
    return ""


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


def _limits_messages(limits: LimitConfig, policy: NamespacePolicy | None) -> bool:
    """Return whether the operator or the owner has set a rate, which a large pack exceeds."""
    layers = {Layer.SENDER: limits.sender, Layer.NAMESPACE: limits.namespace}
    # Trusted sources skip a rate that is not set, which only limits untrusted senders.
    chosen = (rate for layer, rate in layers.items() if layer not in limits.trusted_skip)
    if any(math.isfinite(rate.messages_per_s) for rate in chosen):
        return True
    return policy is not None and policy.messages_per_second < MAX_U32


def _may_be_shared(base: BaseParts, name: str) -> bool:
    return base.membership.shares(name) if name else bool(base.config.consortium.share)
