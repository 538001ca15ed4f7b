"""policy replace-key: list a writer's new key, and retire the old one without voiding its past.

A reader that names the owner counts a message if the newest version admits its sender, or a closure
lists it. So the old key's messages are listed while a version still admits it, and only then is it
removed. A second closure keeps it from backdating. Relays take a closure only when the grace of
the version before has ended, so each step takes a minute.
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final

from luxrelay.bus import NamespaceId, SigningKey, sender_address
from luxrelay.bus._closure import PARTS_MAX, Closure
from luxrelay.bus._owner_policy import OwnerPolicy
from luxrelay.bus._policy_chain import VERSIONS_MAX
from luxrelay.bus.authorization import identity_access, key_address
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy, WritersMode
from luxrelay.bus.registry import RegistryConfig
from luxrelay.bus.signed_policy import SignedPolicy
from luxrelay.cli._deadline import Deadline
from luxrelay.cli._policy_close import each_relay, parts_used, publish_closure, require_room, survey
from luxrelay.cli._policy_relay import print_versions
from luxrelay.cli.arguments import (
    SubParsers,
    add_command,
    add_namespace,
    chosen_namespace,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.gateway import add_gateway
from luxrelay.cli.passphrase import add_passphrase_file, open_key
from luxrelay.client import RelayClient
from luxrelay.client._wire.lanes import policy_page
from luxrelay.errors import BusArgumentError, PolicyError, UsageError

_PAGES_MAX: Final = VERSIONS_MAX + PARTS_MAX
_CLOCK_MARGIN_MS: Final = 5_000
"""For a relay whose clock is behind ours."""
_RESERVED_PARTS: Final = 32
"""Closure parts that a routine replacement leaves for `policy close` after a theft."""
Relays = Mapping[str, RelayClient]


def register(actions: SubParsers) -> None:
    """Add the action."""
    parser = add_command(
        actions,
        "replace-key",
        "list a writer's new key, and retire the old one, whose messages stay valid; name every "
        "relay",
        "luxrelay policy replace-key --topic /chat/1/room --key owner.pem --old HEX --new HEX",
        _run,
    )
    add_namespace(parser)
    parser.add_argument(
        "--key", type=local_path, required=True, metavar="FILE", help="key file of the owner"
    )
    add_passphrase_file(parser)
    for name in ("old", "new"):
        words = f"address or senderPubKey of the {name} key"
        parser.add_argument(f"--{name}", required=True, metavar="HEX", help=words)
    parser.add_argument(
        "--quiet-s",
        type=whole_number(1, 86_400),
        default=10,
        metavar="N",
        help="retire the old key once it has published nothing for so long (default %(default)s)",
    )
    parser.add_argument(
        "--wait-s",
        type=whole_number(1, 7 * 86_400),
        default=600,
        metavar="N",
        help="give up after so long, and leave both keys listed (default %(default)s)",
    )
    parser.add_argument(
        "--allow-unused",
        action="store_true",
        help="retire the old key even if the relays have no message of the new one",
    )
    parser.add_argument(
        "--close-others",
        action="store_true",
        help="accept that the messages of other removed writers become invalid at the relays",
    )
    add_gateway(parser)
    parser.add_argument("--json", action="store_true", help="print JSON, with the rules")


def _run(arguments: argparse.Namespace) -> int:
    name = chosen_namespace(arguments)
    old = _identity(arguments.old, "--old")
    new = _identity(arguments.new, "--new")
    key = open_key(arguments.key, arguments.passphrase_file)
    with ExitStack() as stack:
        relays = each_relay(arguments, stack)
        known = _verified_policy(relays, name, key)
        assert known.newest is not None
        document = known.newest.document
        _check(document, old, new, key)
        free = PARTS_MAX - max(len(known.closures), parts_used(relays, name))
        if not _lists(document.policy, old):
            closure = _left_to_close(relays, known, document, old)
            _check_others(arguments, relays, known, document.policy)
            answer = publish_closure(relays, closure._replace(listed=frozenset()), key, name)
        else:
            _check_others(arguments, relays, known, document.policy)
            available = free - _RESERVED_PARTS
            both = document.policy
            if not _lists(both, new):
                both = _listing(both, new)
            # One part more, for the last closure.
            require_room(_messages_of(relays, name, both, old).part_count + 1, available)
            if both is not document.policy:
                document = _publish(relays, document, both, key)
            words = "the new key may publish; waiting until it does, and the old one has stopped"
            print(f"luxrelay: {words}", file=sys.stderr)
            _await_end_of_grace(document)
            of_key = partial(_messages_of, relays, name, document.policy)
            closure = _when_replaced(arguments, partial(of_key, old), partial(of_key, new))
            require_room(closure.part_count + 1, available)
            answer = _retire(relays, document, old, closure, key)
    print(f"retired the old key; its {len(closure.listed):,} messages stay valid", file=sys.stderr)
    print_versions(arguments, answer)
    return 0


def _check_others(
    arguments: argparse.Namespace, relays: Relays, known: OwnerPolicy, policy: NamespacePolicy
) -> None:
    """Refuse to void messages unasked: a closure closes the lanes of all unlisted senders."""
    others = survey(relays, known.topic, policy).listed
    if (count := sum(not known.lists(each) for each in others)) and not arguments.close_others:
        raise UsageError(
            f"the topic has {count:,} messages of other senders that the policy does not list",
            hint="keep them valid with `luxrelay policy close`, or add --close-others",
        )


def _retire(
    relays: Relays, document: SignedPolicy, old: Identity, closure: Closure, key: SigningKey
) -> dict[str, Any]:
    """List the old key's messages, remove it and close its lane; return the last relay's answer."""
    name, policy = document.namespace_id, document.policy
    if closure.listed:
        publish_closure(relays, closure._replace(policy_hash=policy.policy_hash), key, name)
    document = _publish(relays, document, _without(policy, old), key)
    print("luxrelay: the old key is removed; closing its lane in a minute", file=sys.stderr)
    _await_end_of_grace(document)
    final = _messages_of(relays, name, policy, old)
    late = final.listed - closure.listed
    answer = publish_closure(relays, final._replace(listed=late), key, name)
    if late:
        raise PolicyError(
            f"the key is retired, but published {len(late):,} messages after its removal; "
            "they are valid now, and a reader may have refused them before",
            hint="look for them among the dead letters",
        )
    return answer


def _left_to_close(
    relays: Relays, known: OwnerPolicy, document: SignedPolicy, old: Identity
) -> Closure:
    """Return the messages of a key that an interrupted run has listed and removed.

    Anything else may be a mistyped or a revoked key, whose messages must not become valid unasked.
    """
    policy = document.policy
    _await_end_of_grace(document)
    closure = _removed_by(relays, known.topic, _listing(policy, old), policy)
    if not (closure.listed and all(map(known.lists, closure.listed))):
        raise UsageError(
            f"version {policy.version} does not list this key",
            where="--old",
            hint="if an interrupted run has removed it, finish with `luxrelay policy close`, "
            "which makes all stored messages of unlisted senders valid",
        )
    return closure


def _identity(text: str, option: str) -> Identity:
    value = hex_bytes(text, None, option)
    kind = IdentityType.WALLET if len(value) == ADDRESS_BYTES else IdentityType.RAW_KEY
    try:
        return Identity(kind, value)
    except BusArgumentError as error:
        raise UsageError("an address or a senderPubKey is expected", where=option) from error


def _address(writer: Identity) -> bytes | None:
    return key_address(writer.value) if writer.type is IdentityType.RAW_KEY else writer.value


def _lists(policy: NamespacePolicy, writer: Identity) -> bool:
    return _address(writer) in map(_address, policy.writers)


def _verified_policy(relays: Relays, name: NamespaceId, key: SigningKey) -> OwnerPolicy:
    """Return what the owner has signed: a relay must not choose the writers of the next version."""
    known = OwnerPolicy(name, sender_address(key.public_field))
    for client in relays.values():
        network = str(client.described("/v1/limits")["network"])
        cursor = b""
        for _ in range(_PAGES_MAX):
            page = client.call(policy_page(name, cursor))
            known = known.merged(page.documents, network)
            cursor = page.cursor
            if not page.has_more:
                break
    if known.newest is None:
        raise UsageError("no relay has a policy of the topic that this key signed", where="--key")
    return known


def _check(document: SignedPolicy, old: Identity, new: Identity, key: SigningKey) -> None:
    policy = document.policy
    if not identity_access(policy.owner, key.public_field):
        raise UsageError("the key is not the policy's owner", where="--key")
    if policy.writers_mode is not WritersMode.ALLOWLIST:
        raise UsageError("the policy has no list of writers")
    if _address(old) == _address(new):
        raise UsageError("the two keys are the same", where="--new")
    if not (_lists(policy, old) or _lists(policy, new)):
        raise UsageError(f"version {policy.version} does not list this key", where="--old")
    if document.activation_ms > _now_ms() or document.activation_seq:
        what = f"version {policy.version} starts at a later time, or at a sequence"
        raise UsageError(what, hint="see `luxrelay policy show`")


def _listing(policy: NamespacePolicy, new: Identity) -> NamespacePolicy:
    writers = sorted((*policy.writers, new), key=Identity.encode)
    return replace(policy, version=policy.version + 1, writers=tuple(writers))


def _without(policy: NamespacePolicy, old: Identity) -> NamespacePolicy:
    writers = (each for each in policy.writers if _address(each) != _address(old))
    return replace(policy, version=policy.version + 1, writers=tuple(writers))


def _publish(
    relays: Relays, previous: SignedPolicy, policy: NamespacePolicy, key: SigningKey
) -> SignedPolicy:
    document = SignedPolicy(
        network=previous.network,
        namespace_id=previous.namespace_id,
        policy=policy,
        activation_ms=max(_now_ms(), previous.activation_ms),
    ).signed_by(key)
    for client in relays.values():
        client.publish_policy(document.namespace_id, [document.encode()])
    return document


def _messages_of(
    relays: Relays, name: NamespaceId, policy: NamespacePolicy, writer: Identity
) -> Closure:
    """Return the closure of a writer's messages, under the version that would remove it."""
    return _removed_by(relays, name, policy, _without(policy, writer))


def _removed_by(
    relays: Relays, name: NamespaceId, current: NamespacePolicy, following: NamespacePolicy
) -> Closure:
    """Return a closure under the following version, of only what the current one still admits."""
    closure = survey(relays, name, following)
    # Afterwards, so that nothing is listed that a revoked key has added meanwhile.
    others = survey(relays, name, current).listed
    return closure._replace(listed=closure.listed - others)


def _when_replaced(
    arguments: argparse.Namespace, of_old: Callable[[], Closure], of_new: Callable[[], Closure]
) -> Closure:
    """Return the closure of the old key's messages once only the new key publishes."""
    deadline = Deadline(arguments.wait_s)
    # Silence alone proves nothing: a service may publish rarely, and not be redeployed yet.
    while not (arguments.allow_unused or of_new().listed):
        if not deadline.pause(0):
            raise UsageError(
                "the new key has published nothing, so both keys stay listed",
                hint="deploy it and give this command again, or add --allow-unused",
            )
        time.sleep(arguments.quiet_s)
    closure = of_old()
    while True:
        time.sleep(arguments.quiet_s)
        before = closure
        closure = of_old()
        if closure.listed <= before.listed:
            return closure
        if not deadline.pause(0):
            raise UsageError(
                "the old key is still publishing, so both keys stay listed",
                hint="stop it, and give this command again",
            )


def _await_end_of_grace(document: SignedPolicy) -> None:
    end_ms = document.activation_ms + RegistryConfig().grace_ms + _CLOCK_MARGIN_MS
    if (left_ms := end_ms - _now_ms()) > 0:
        time.sleep(left_ms / 1000)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
