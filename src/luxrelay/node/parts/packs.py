"""Decides in which topics a relay lets senders pack records unasked."""

import math
from collections.abc import Callable

from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import MAX_U32
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.bus.rules.limits import Layer, LimitConfig
from luxrelay.node.core.commit.pipeline import Ingest
from luxrelay.node.core.commit.rates import NodeRates
from luxrelay.node.parts.foundation import BaseParts


def allows_packs_of(
    base: BaseParts, ingest: Ingest, rates: NodeRates
) -> Callable[[NamespaceId], bool]:
    """Return whether the relay announces ``packs`` for a topic; any thread may ask."""
    config = base.config
    tables = {each.namespace_id: each for each in config.namespaces}
    # A fee for each message would cover hundreds of records.
    charges = bool(config.prepaid_issuers or config.provider.entry_point) or not config.free_tier
    by_default = config.packs and not (config.peering.on_open_network or charges)

    def allows_packs(topic: NamespaceId) -> bool:
        table, name = tables.get(topic), base.names.get(topic)
        choices = [each.packs for each in config.topic_rules.matches(name)] if name else []
        for choice in [table.packs, *choices] if table else choices:
            if choice is not None:
                return choice
        policy = next(iter(ingest.validator.policies(topic).values()), None)
        if _limits_messages(rates.config, policy):
            return False
        # Thinning would keep every Nth pack, and the readers of a partner may know no records.
        is_thinned = table is not None and table.thin_ratio > 0
        return by_default and not is_thinned and not _may_be_shared(base, name)

    return allows_packs


def _limits_messages(limits: LimitConfig, policy: NamespacePolicy | None) -> bool:
    """Return whether the operator or the owner has set a rate that would count a pack as one."""
    layers = {Layer.SENDER: limits.sender, Layer.NAMESPACE: limits.namespace}
    # Trusted sources skip a rate that is not set, which only limits untrusted senders.
    chosen = (rate for layer, rate in layers.items() if layer not in limits.trusted_skip)
    if any(math.isfinite(rate.messages_per_s) for rate in chosen):
        return True
    return policy is not None and policy.messages_per_second < MAX_U32


def _may_be_shared(base: BaseParts, name: str) -> bool:
    return base.membership.shares(name) if name else bool(base.config.consortium.share)
