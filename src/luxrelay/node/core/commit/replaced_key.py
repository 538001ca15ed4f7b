"""Refuses a new message that is encrypted for a topic key which the owner has replaced.

A replaced policy is otherwise admitted for another minute, in which a removed reader could read on.
A sender encrypts for the key of the policy that its header names, so the header decides.
"""

from contextlib import suppress
from typing import Final

from luxrelay.bus import Code, MsgHeader, ValidationContext, VerdictKind
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.policy import NamespacePolicy
from luxrelay.bus.rules.semantics import ContextRule
from luxrelay.errors import PolicyError


def _topic_key(policy: NamespacePolicy | None) -> bytes:
    with suppress(PolicyError):  # no client sends for a malformed keyring
        if policy is not None and (keyring := Keyring.of(policy)):
            return keyring.public_key
    return b""


def _is_replaced(header: MsgHeader, context: ValidationContext) -> bool:
    if not context.current:
        return False
    present = _topic_key(next(iter(context.current.values())))
    return bool(present) and present != _topic_key(context.policies.get(header.policy_hash))


REPLACED_KEY: Final = ContextRule(
    Code.POLICY_VIOLATION,
    VerdictKind.IGNORE,
    "",
    "the message is not encrypted for the topic's present key",
    _is_replaced,
)
