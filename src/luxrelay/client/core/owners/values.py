"""The argument ``owners``, and the versions in a position file."""

from collections.abc import Mapping
from typing import Any

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import NamespaceId
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.topics.topic_warning import topic_warning
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.owners.watch import SavedPolicies
from luxrelay.client.core.senders import addresses
from luxrelay.client.core.topics import namespace_of
from luxrelay.errors import ClientArgumentError, PolicyError


def checked_owners(given: object) -> dict[str, bytes]:
    """Return the owner of each topic. A key that matches no topic would silently check nothing."""
    if given is None:
        return {}
    if not isinstance(given, Mapping) or not all(isinstance(x, str) for x in given):
        hint = 'give {"/orders/1/new": address}'
        raise ClientArgumentError("a mapping by topic is expected", where="owners", hint=hint)
    found = {}
    for topic, owner in given.items():
        namespace_of(topic)
        where = f"owners[{topic!r}]"
        if "*" in topic:
            hint = "name each topic; a subscriber of a pattern checks those that are named"
            raise ClientArgumentError("a pattern has no owner", where=where, hint=hint)
        if not isinstance(owner, bytes | str):
            raise ClientArgumentError("one address is expected", where=where)
        if warning := topic_warning(topic):
            LOG.warning("owners: %s", warning)
        (found[topic],) = addresses(owner, where)
    return found


def saved_to_json(saved: SavedPolicies) -> dict[str, list[str]]:
    """Return what `saved_of_json` reads."""
    return {x.hex(): [owner.hex(), each.encode().hex()] for x, (owner, each) in saved.items()}


def saved_of_json(value: Any) -> SavedPolicies:
    """Parse saved versions; raises what a wrong form raises."""
    try:
        return {
            NamespaceId(from_hex(topic)): (from_hex(owner), Version.decode(from_hex(document)))
            for topic, (owner, document) in value.items()
        }
    except PolicyError as error:
        raise ValueError(f"a saved policy is damaged: {error.what}") from error
