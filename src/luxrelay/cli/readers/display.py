"""How the commands show the readers of a topic."""

from typing import Any

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import topic_namespace
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.policies.authorization import identity_access
from luxrelay.bus.policies.policy_json import policy_from_json
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.cli.process.output import table
from luxrelay.client import RelayClient


def readers_json(policy: NamespacePolicy) -> list[dict[str, Any]]:
    """Return the readers of a policy; none unless it has a keyring."""
    keyring = Keyring.of(policy)
    return [
        {
            "address": to_hex(each.address),
            "senderPubKey": to_hex(each.key_field),
            "owner": bool(identity_access(policy.owner, each.key_field)),
            "past": each.first == 0,
        }
        for each in (keyring.readers if keyring else ())
    ]


def stated_readers(client: RelayClient, topic: str) -> list[dict[str, Any]]:
    """Return the readers in the policy that a relay has in force."""
    policies = client.policy(topic_namespace(topic))["policies"]
    return readers_json(policy_from_json(policies[0])) if policies else []


def readers_text(readers: list[dict[str, Any]]) -> str:
    """Return a line for each reader."""
    rows = [
        (
            each["address"],
            "owner" if each["owner"] else "reader",
            "all records" if each["past"] else "records since it was added",
        )
        for each in readers
    ]
    return table(("address", "role", "reads"), rows)
