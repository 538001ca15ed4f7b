"""readers add, remove, list: who may read an encrypted topic."""

import argparse
import sys
from collections.abc import Callable
from contextlib import ExitStack
from copy import copy
from dataclasses import replace
from functools import reduce
from pathlib import Path
from typing import Final

from luxrelay.base.os.files import write_whole
from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.bus.encryption.keyring import Keyring
from luxrelay.bus.encryption.keys import reader_public_key
from luxrelay.bus.policies.authorization import identity_access
from luxrelay.bus.policies.owner_policy import OwnerPolicy
from luxrelay.bus.policies.policy_chain import CHAIN_BYTES_MAX, Version
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy, WritersMode
from luxrelay.bus.topics.patterns import looks_like_pattern
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.policy.close import each_relay
from luxrelay.cli.policy.relay import give_first
from luxrelay.cli.process.input import read_input
from luxrelay.cli.process.output import print_json
from luxrelay.cli.readers.change import ReaderChange
from luxrelay.cli.readers.display import readers_json, readers_text, stated_readers
from luxrelay.cli.readers.relays import TopicRelays
from luxrelay.cli.topic.changing import has_key, well_formed
from luxrelay.client.connection import file_errors
from luxrelay.client.core.topics import checked_topic
from luxrelay.errors import BusArgumentError, UsageError

_KEY_CHARS_MAX: Final = 16 * 1024
_SLOW_CLOCK_MS: Final = 5000
"""A version starts so much earlier, since a header cannot name one that starts after its date."""


def register(commands: SubParsers) -> None:
    """Add the command."""
    readers = commands.add_parser("readers", help="encrypt a topic, and choose who may read it")
    actions = readers.add_subparsers(dest="action", metavar="ACTION", required=True)
    add = add_command(
        actions,
        "add",
        "let signing keys read a topic from now on; the first use makes a new topic encrypted",
        "luxrelay readers add /trade/1/orders carrier.pub --key owner.pem",
        _add,
    )
    remove = add_command(
        actions,
        "remove",
        "replace the topic's key, so that these readers cannot read later records",
        "luxrelay readers remove /trade/1/orders carrier.pub --key owner.pem",
        _remove,
    )
    listing = add_command(
        actions,
        "list",
        "list the readers of a topic, as a relay has them",
        "luxrelay readers list /trade/1/orders",
        _list,
    )
    for parser in (add, remove, listing):
        parser.add_argument("topic", metavar="TOPIC", help="content topic")
        add_gateway(parser)
        parser.add_argument("--json", action="store_true", help="print the readers as JSON")
    for parser, more in ((add, ""), (remove, ", or its address")):
        parser.add_argument(
            "readers",
            nargs="+",
            metavar="READER",
            help=f"a file from `luxrelay keys export-public`, or the senderPubKey in it{more}",
        )
        _add_signing(parser)
    add.add_argument("--past", action="store_true", help="they may also read all earlier records")
    add.add_argument(
        "--writer",
        action="append",
        default=[],
        metavar="WRITER",
        help="also list this writer, given like a reader or by its address; repeatable. Until one "
        "is listed, anybody may write",
    )
    add.add_argument(
        "--save",
        type=local_path,
        metavar="FILE",
        help="write the policy's first version to FILE, which a partner's operator needs",
    )
    add.add_argument(
        "--operator-key",
        type=local_path,
        metavar="FILE",
        help="for a new topic: the operator's key, by default as for `luxrelay topic create`",
    )


def _add_signing(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--key", type=local_path, required=True, metavar="FILE", help="key file of the owner"
    )
    add_passphrase_file(parser)
    parser.add_argument(
        "--wait-s",
        type=whole_number(1, 86_400),
        default=15,
        metavar="N",
        help="seconds to wait for the listed relays; it exits with 1 unless all have the change "
        "in force (default %(default)s)",
    )


def _public_key(given: str) -> bytes:
    """Return the key field or the address that an argument gives, in a file or as hex."""
    digits = given.removeprefix("0x")
    is_hex = len(digits) >= 2 * ADDRESS_BYTES and digits.isalnum() and "." not in digits
    text = given if is_hex else read_input(given, _KEY_CHARS_MAX).strip()
    if text.startswith(("-----", "{")):
        hint = "its holder makes the file to give with `luxrelay keys export-public`"
        raise UsageError("this is a secret key file", where=given, hint=hint)
    return hex_bytes(text, None, given[:80])


def _address(given: str) -> bytes:
    value = _public_key(given)
    try:
        return value if len(value) == ADDRESS_BYTES else sender_address(value)
    except BusArgumentError as error:
        raise UsageError("an address or a senderPubKey is expected", where=given[:80]) from error


def _reader(key_field: bytes, where: str) -> bytes:
    try:
        reader_public_key(key_field)
    except BusArgumentError as error:
        hint = "an address is not enough; `luxrelay keys export-public` gives the public key"
        is_address = len(key_field) == ADDRESS_BYTES
        raise UsageError(error.what, where=where, hint=hint if is_address else error.hint) from None
    return key_field


def _add(arguments: argparse.Namespace) -> int:
    readers = [_reader(_public_key(each), each[:80]) for each in arguments.readers]
    writers = [Identity(IdentityType.WALLET, _address(each)) for each in arguments.writer]

    def edit(change: ReaderChange, policy: NamespacePolicy) -> NamespacePolicy:
        for each in readers:
            change.add(each, past=arguments.past)
        # Each version counts at no more than this size, which leaves the rest for removals.
        if change.has_changed and policy.version * len(policy.custom) > CHAIN_BYTES_MAX * 3 // 4:
            what = "the topic's policy has room only for removals"
            raise UsageError(what, where=arguments.topic, hint="continue in a new topic")
        if not writers:
            return policy
        listed = tuple(sorted({*policy.writers, *writers}, key=Identity.encode))
        return replace(policy, writers_mode=WritersMode.ALLOWLIST, writers=listed, token_gate=None)

    return _change(arguments, edit)


def _remove(arguments: argparse.Namespace) -> int:
    addresses = list(map(_address, arguments.readers))

    def edit(change: ReaderChange, policy: NamespacePolicy) -> NamespacePolicy:
        for each in addresses:
            change.remove(each)
        return policy

    return _change(arguments, edit)


def _change(
    arguments: argparse.Namespace, edit: Callable[[ReaderChange, NamespacePolicy], NamespacePolicy]
) -> int:
    """Sign the next version if anything changes, and see that the relays have it in force."""
    if looks_like_pattern(arguments.topic):
        raise UsageError("a pattern has no readers", where=arguments.topic, hint="name one topic")
    topic = topic_namespace(checked_topic(arguments.topic))
    owner = open_key(arguments.key, arguments.passphrase_file)
    _reader(owner.public_field, str(arguments.key))
    with ExitStack() as stack:
        relays = TopicRelays(each_relay(arguments, stack), arguments.topic, owner)
        newest = _newest(arguments, relays, owner)
        wallet = Identity(IdentityType.WALLET, sender_address(owner.public_field))
        before = NamespacePolicy(owner=wallet) if newest is None else newest.policy
        change = ReaderChange(topic, owner, Keyring.of(before))
        change.keep_lost(filter(None, (Keyring.of(x.record.policy) for x in relays.versions)))
        policy = edit(change, before)
        if relays.has_messages and policy.writers_mode is not before.writers_mode:
            raise UsageError(
                "with a first list of writers, readers would refuse the stored records of others",
                where="--writer",
                hint="sign that version with `luxrelay policy sign`, and keep those records with "
                "`luxrelay policy close`",
            )
        documents = [] if newest is None else [newest]
        if change.has_changed or policy != before:
            document = SignedPolicy(
                network=relays.network if newest is None else newest.network,
                namespace_id=topic,
                policy=_with_keyring(policy, change, before.version + len(documents)),
                activation_ms=max(
                    [relays.time_ms - _SLOW_CLOCK_MS, *(each.activation_ms for each in documents)]
                ),
                activation_seq=0 if newest is None else newest.activation_seq,
            )
            documents.append(document.signed_by(owner))
        if (path := getattr(arguments, "save", None)) is not None:
            _save_first(path, documents[0] if newest is None else relays.first)
        is_spread = True
        if newest is None:
            is_spread = _give_first(arguments, relays, documents[0])
        else:
            relays.give(documents)
        is_in_force = relays.await_in_force(documents[-1], arguments.wait_s)
    _print(arguments, documents[-1].policy)
    return 0 if is_in_force and is_spread else 1


def _save_first(path: Path, first: SignedPolicy | Version | None) -> None:
    """Write the first version: a partner that began with a later one would refuse older records."""
    if first is None:
        what = "no relay shows a first version that this key has signed"
        raise UsageError(what, where="--save", hint="ask the topic's first owner for it")
    with file_errors(path, "the policy"):
        write_whole(path, f"0x{first.encode().hex()}\n".encode())


def _with_keyring(policy: NamespacePolicy, change: ReaderChange, version: int) -> NamespacePolicy:
    try:
        return change.keyring().put_into(replace(policy, version=version))
    except BusArgumentError as error:
        hint = "let the processes of one service share a signing key, or use several topics"
        raise UsageError("the topic's policy has no room for more readers", hint=hint) from error


def _newest(
    arguments: argparse.Namespace, relays: TopicRelays, owner: SigningKey
) -> SignedPolicy | None:
    """Return the version to follow; None for a topic that may be made an encrypted one."""
    unknown = OwnerPolicy(topic_namespace(arguments.topic), sender_address(owner.public_field))
    newest = reduce(OwnerPolicy.with_newest, relays.versions, unknown).newest
    where, new_topic = arguments.topic, "a topic is encrypted from its start; use a new one"
    if newest is None and not relays.has_policy:
        if arguments.action != "add":
            raise UsageError("the topic is not encrypted", where=where, hint="check its name")
        if relays.has_messages:
            raise UsageError("the topic has messages in clear text", where=where, hint=new_topic)
        return None
    if newest is None or not identity_access(newest.record.policy.owner, owner.public_field):
        hint = "give the owner's key; after a hand-over, it first has to publish a version"
        raise UsageError("the topic's policy has another owner", where="--key", hint=hint)
    if Keyring.of(newest.record.policy) is None:
        raise UsageError("the topic has a policy without readers", where=where, hint=new_topic)
    if newest.record.activation_ms > relays.time_ms + _SLOW_CLOCK_MS:
        what = f"version {newest.number} of the policy has not started, and no later one can"
        hint = "sign that version again with `--activation-ms now`, and publish it"
        raise UsageError(what, where=where, hint=hint)
    return newest.document


def _give_first(arguments: argparse.Namespace, relays: TopicRelays, first: SignedPolicy) -> bool:
    """Have the operator's key say whom the cluster trusts; return whether two relays have that."""
    as_operator = copy(arguments)
    as_operator.key, as_operator.yes = arguments.operator_key, False
    if not has_key(as_operator):
        what = "the relays trust a new topic's owner only on the operator's word"
        raise UsageError(what, where=arguments.topic, hint="give --operator-key")
    client = next(iter(relays.answering.values()))
    return not give_first(as_operator, client, first.namespace_id, [first.encode()]).report()


def _print(arguments: argparse.Namespace, policy: NamespacePolicy) -> None:
    readers = readers_json(policy)
    if arguments.json:
        print_json(readers)
    else:
        print(readers_text(readers))


def _list(arguments: argparse.Namespace) -> int:
    with chosen_relays(arguments).client() as client, well_formed(arguments.gateway):
        readers = stated_readers(client, checked_topic(arguments.topic))
    if arguments.json:
        print_json(readers)
    elif readers:
        print(readers_text(readers))
    else:
        print("luxrelay: the topic is not encrypted", file=sys.stderr)
    return 0 if readers else 1
