"""Refuse a subscription by a pattern that nothing at this relay can match."""

from collections.abc import Sequence

from luxrelay.base.parsing.text import clean
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.bus.topics.topic_warning import carried_summary
from luxrelay.errors import GatewayError
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces


def require_carried(
    patterns: Sequence[TopicPattern], hosted: HostedNamespaces, names: TopicDirectory
) -> None:
    """Check that each pattern may match a topic that is carried or stored; blocks.

    Raises:
        GatewayError: one cannot. It names what the relay carries.

    """
    for pattern in patterns:
        if any(map(pattern.overlaps, hosted.patterns)) or names.matching([pattern], "", 1):
            continue
        listed = [hosted.name_of(each.namespace_id) for each in hosted.entries()]
        if not all(listed) or names.unnamed():  # the name may turn out to be any
            return
        if not any(map(pattern.matches, listed)):  # the directory may not have a new one yet
            summary = carried_summary([*(each.text for each in hosted.patterns), *sorted(listed)])
            raise GatewayError(
                f"the relay does not carry any topic of {clean(pattern.text, 80)} (it {summary})",
                where="subscribe.patterns",
                hint="check the spelling, or have its operator add a [[namespace]] for it",
                code="gateway.absent",
            )
