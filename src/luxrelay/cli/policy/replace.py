"""policy replace-key: list a writer's new key, and retire the old one without voiding its past.

A reader that names the owner counts a message if the newest version admits its sender, or the owner
has listed it. So the old key's messages are listed while a version still admits it, and only then
is it removed. A relay refuses the key from the arrival of the first retirement, and answers once it
has stored what it had admitted. So a second one can list whatever came in between, and nothing
comes after that.
"""

import argparse
import sys
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import ExitStack
from dataclasses import replace
from itertools import chain
from typing import Final

from luxrelay.bus import NamespaceId, SigningKey
from luxrelay.bus.constants import ADDRESS_BYTES, MAX_U64
from luxrelay.bus.policies.authorization import identity_access, key_address
from luxrelay.bus.policies.closure import PARTS_MAX
from luxrelay.bus.policies.owner_policy import OwnerPolicy
from luxrelay.bus.policies.policy_pages import node_cursor
from luxrelay.bus.policies.retirement import Retirement
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy, WritersMode
from luxrelay.bus.proofs.id_list import SignedNode, build
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_namespace,
    chosen_namespace,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.options.gateway import add_gateway
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.policy.close import each_relay, parts_used, require_room, verified_policy
from luxrelay.cli.policy.key_messages import KeyMessages
from luxrelay.cli.policy.relay import print_versions
from luxrelay.cli.process.deadline import Deadline
from luxrelay.client import RelayClient
from luxrelay.client.wire.lanes import policy_page
from luxrelay.errors import BusArgumentError, ClientRemoteError, ClientUnreachableError, UsageError

_RESERVED_PARTS: Final = 32
"""Closure parts that a routine replacement leaves for `policy close` after a theft."""
_POLL_S: Final = 1.0
_NODES_AT_ONCE: Final = 8
"""This many nodes of a list fit into one request."""
Relays = Mapping[str, RelayClient]


def register(actions: SubParsers) -> None:
    """Add the action."""
    parser = add_command(
        actions,
        "replace-key",
        "list a writer's new signing key, and retire the old one, whose messages stay valid; "
        "name every relay",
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
    add_gateway(parser)
    parser.add_argument("--json", action="store_true", help="print JSON, with the rules")


def _run(arguments: argparse.Namespace) -> int:
    try:
        return _replace(arguments)
    except ClientUnreachableError as error:
        # Every step first looks at what the relays have, so none is done twice.
        again = "every relay must answer; give this command again when it does, and it continues"
        hint = "; ".join(filter(None, (error.hint, again)))
        raise ClientUnreachableError(
            error.what, where=error.where, hint=hint, code=error.code
        ) from error


def _replace(arguments: argparse.Namespace) -> int:
    name = chosen_namespace(arguments)
    old = _identity(arguments.old, "--old")
    new = _identity(arguments.new, "--new")
    key = open_key(arguments.key, arguments.passphrase_file)
    with ExitStack() as stack:
        relays = each_relay(arguments, stack)
        known = verified_policy(relays, name, key)
        if known.newest is None:
            what = "no relay has a policy of the topic that this key signed"
            raise UsageError(what, where="--key")
        document = known.newest.document
        _check(document, old, new, key)
        if _lists(document.policy, old):
            _check_relays(relays, known)
            if not _lists(document.policy, new):
                document = _publish(relays, document, _listing(document.policy, new), key)
            words = "the new key may publish; waiting until it does, and the old one has stopped"
            print(f"luxrelay: {words}", file=sys.stderr)
            of_old, of_new = (KeyMessages(relays, name, _address(each)) for each in (old, new))
            _await_replacement(arguments, of_old, of_new)
            known = _retire(relays, known, document, of_old, key)
            _publish(relays, document, _without(document.policy, old), key)
        elif _address(old) not in known.retirements:
            # A mistyped or a revoked key, whose messages must not become valid unasked.
            what = f"version {document.policy.version} does not list this key"
            raise UsageError(what, where="--old")
        answer = next(iter(relays.values())).policy(name)
    count = sum(each.messages for each in known.retirements[_address(old)])
    print(f"retired the old key; its {count:,} signed messages stay valid", file=sys.stderr)
    print_versions(arguments, answer)
    return 0


def _check_relays(relays: Relays, known: OwnerPolicy) -> None:
    """Refuse to begin what a relay would not let us finish."""
    for url, client in relays.items():
        if "retirements" not in client.policy(known.topic):
            raise UsageError("the relay cannot retire a key", where=url, hint="upgrade it")
    used = max(len(known.closures), parts_used(relays, known.topic))
    require_room(2, PARTS_MAX - _RESERVED_PARTS - used)


def _await_replacement(arguments: argparse.Namespace, old: KeyMessages, new: KeyMessages) -> None:
    """Return once only the new key publishes."""
    deadline = Deadline(arguments.wait_s, clock=time.monotonic, sleep=time.sleep)
    # Silence alone proves nothing: a service may publish rarely, and not be redeployed yet.
    while not (arguments.allow_unused or any(new.last_seqs())):
        if not deadline.pause(_POLL_S):
            raise UsageError(
                "the new key has published nothing, so both keys stay listed",
                hint="deploy it and give this command again, or add --allow-unused",
            )
    seqs, quiet_at = old.last_seqs(), time.monotonic() + arguments.quiet_s
    while (left_s := quiet_at - time.monotonic()) > 0:
        time.sleep(min(left_s, _POLL_S))
        if (latest := old.last_seqs()) == seqs:
            continue
        if not deadline.pause(0):
            raise UsageError(
                "the old key is still publishing, so both keys stay listed",
                hint="stop it, and give this command again",
            )
        seqs, quiet_at = latest, time.monotonic() + arguments.quiet_s


def _retire(
    relays: Relays, known: OwnerPolicy, version: SignedPolicy, old: KeyMessages, key: SigningKey
) -> OwnerPolicy:
    """Sign what the relays have of a key, until they have nothing else."""
    is_refused = False
    while True:
        old.last_seqs()
        unlisted = _unlisted(relays, known, old)
        if (first := next(unlisted, None)) is None and is_refused:
            return known
        root, count = _publish_list(
            relays, known.topic, chain(filter(None, [first]), unlisted), key
        )
        retirement = Retirement(
            network=version.network,
            namespace_id=known.topic,
            policy_hash=version.policy.policy_hash,
            address=old.address,
            # Without a message its lane is not known, and an archive may have any part of it.
            last_seq=max(old.last_seqs()) if old.key_field else MAX_U64,
            messages=count,
            root=root,
        ).signed_by(key)
        _give(relays, known.topic, [retirement.encode()])
        known = known.merged([retirement.encode()], version.network)
        if is_refused:  # so a relay that goes on adding messages gets no more of them listed
            return known
        is_refused = True


def _unlisted(relays: Relays, known: OwnerPolicy, old: KeyMessages) -> Iterator[bytes]:
    for entry in old.entries():
        message = old.key_field, int.from_bytes(entry[:8]), entry[8:]
        while isinstance(found := known.look_up(*message), bytes):
            pages = (x.call(policy_page(known.topic, node_cursor(found))) for x in relays.values())
            if not any(known.nodes.take(found, each.documents) for each in pages):
                raise ClientRemoteError("no relay gives the list of the key's messages")
        if not found:
            yield entry


def _publish_list(
    relays: Relays, name: NamespaceId, entries: Iterable[bytes], key: SigningKey
) -> tuple[bytes, int]:
    """Give the relays a list as it is made; return its root and its length."""
    waiting: list[bytes] = []

    def keep(node: bytes) -> None:
        if len(waiting) == _NODES_AT_ONCE:
            _give(relays, name, waiting)
            waiting.clear()
        waiting.append(SignedNode.of(node, key).encode())

    made = build(entries, keep)
    _give(relays, name, waiting)
    return made


def _give(relays: Relays, name: NamespaceId, documents: list[bytes]) -> None:
    for client in relays.values():
        client.publish_policy(name, documents)


def _identity(text: str, option: str) -> Identity:
    value = hex_bytes(text, None, option)
    kind = IdentityType.WALLET if len(value) == ADDRESS_BYTES else IdentityType.RAW_KEY
    try:
        return Identity(kind, value)
    except BusArgumentError as error:
        raise UsageError("an address or a senderPubKey is expected", where=option) from error


def _address(writer: Identity) -> bytes:
    is_key = writer.type is IdentityType.RAW_KEY
    return (is_key and key_address(writer.value)) or writer.value


def _lists(policy: NamespacePolicy, writer: Identity) -> bool:
    return _address(writer) in map(_address, policy.writers)


def _check(document: SignedPolicy, old: Identity, new: Identity, key: SigningKey) -> None:
    policy = document.policy
    if not identity_access(policy.owner, key.public_field):
        raise UsageError("the signing key is not the policy's owner", where="--key")
    if policy.writers_mode is not WritersMode.ALLOWLIST:
        raise UsageError("the policy has no list of writers")
    if _address(old) == _address(new):
        raise UsageError("the two keys are the same", where="--new")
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
    _give(relays, document.namespace_id, [document.encode()])
    return document


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
