"""erase: sign an erasure order, give it to a relay, and say which have obeyed it."""

import argparse
import shlex
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.bus import SigningKey, VerifyKey, sender_address, topic_namespace
from luxrelay.bus.constants import ADDRESS_BYTES, HASH_BYTES, LIVE_TOLERANCE_MS
from luxrelay.bus.erasure.erase_keys import NOT_KEPT, UNLISTED, Statement, retirements
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.bus.tables.keyed import key_hash
from luxrelay.cli.erase.confirmations import wait_for_confirmations
from luxrelay.cli.erase.description import json_of, refusal_of, text_of
from luxrelay.cli.erase.relays import ErasingRelay, RelayTerms, remote_relay
from luxrelay.cli.erase.retire import keys_in, review_of
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.options.gateway import add_gateway
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.process.input import confirmed
from luxrelay.cli.process.output import print_json, printable
from luxrelay.errors import BusArgumentError, ClientRemoteError, KeyFormatError, UsageError
from luxrelay.keyfile import decode_pem
from luxrelay.node.cluster.erasure.order_file import ERASE_KEY_FILE, ORDERS_FILE
from luxrelay.node.erasure.findings import UPGRADE_FIRST, EraseRequest

_KEY_BYTES_MAX: Final = 65_536
_PEERS_WAIT_S: Final = 5
"""A relay that has just started needs a moment to learn its peers' releases."""
_LOOK_S: Final = 0.2


class _Request(NamedTuple):
    """The erasure that the command's arguments ask for."""

    statements: Sequence[Statement] = ()
    """The statements of the orders, which are not yet signed."""
    description: str = ""
    result: dict[str, object] = {}  # noqa: RUF012  never changed
    refusal: UsageError | None = None
    """Why the orders are not to be given: they would not do what was asked for."""
    stays: str = ""
    """Why the orders do not reach all that was asked for."""


def register(commands: SubParsers) -> None:
    """Add ``luxrelay erase``."""
    parser = add_command(
        commands,
        "erase",
        "permanently delete a message, or the messages of a sender, a topic or a record key, at "
        "all relays; without one of these, show which relays have erased all that was ordered",
        "luxrelay erase --key erase.key --topic /shop/1/customers --record-key alice",
        _run_remote,
    )
    add_options(parser, "here or in ./cluster")
    parser.add_argument(
        "--out",
        type=local_path,
        metavar="FILE",
        help="afterwards write all of the relay's orders to this file, for `archive erase`",
    )
    add_gateway(parser)


def add_options(parser: argparse.ArgumentParser, key_place: str) -> None:
    """Add the options that both commands have; ``key_place`` says where the key is looked for."""
    what = parser.add_mutually_exclusive_group()
    for option, name, text in (
        ("--message", "ID", "the id of a message or of a record, in hex"),
        ("--sender", "ADDRESS", "an address or a key field, in hex"),
        ("--topic", "TOPIC", "a content topic"),
    ):
        what.add_argument(option, action="append", metavar=name, help=f"{text}; repeatable")
    what.add_argument(
        "--retire",
        metavar="HEX",
        help="a key field that node.erase_keys no longer lists: keep the orders that it has "
        "signed so far, and no others",
    )
    parser.add_argument(
        "--record-key",
        action="append",
        default=[],
        metavar="KEY",
        help="with one --topic: only the records with this record key; repeatable",
    )
    parser.add_argument(
        "--drop",
        action="append",
        default=[],
        metavar="HASH",
        help="with --retire: an order that is not to be kept; repeatable",
    )
    parser.add_argument(
        "--key",
        type=local_path,
        metavar="FILE",
        help=f"a signing key that node.erase_keys lists; - reads it from standard input (default: "
        f"{ERASE_KEY_FILE} {key_place})",
    )
    add_passphrase_file(parser)
    parser.add_argument(
        "--allow-unmatched",
        action="store_true",
        help="accept a target of which this relay has no message; an archive may have some",
    )
    parser.add_argument(
        "--keep-copies",
        action="store_true",
        help="accept that the job of a named dead letter or retry stays, or a message with the "
        "payload of an erased dead letter",
    )
    parser.add_argument(
        "--whole-pack",
        action="store_true",
        help="with a single --message that this relay has: erase all records of its pack",
    )
    parser.add_argument("--dry-run", action="store_true", help="only show what would be deleted")
    parser.add_argument("--yes", action="store_true", help="do not ask before deleting")
    parser.add_argument(
        "--wait-s",
        type=whole_number(0, 86_400),
        default=60,
        metavar="N",
        help="seconds to wait until all relays have confirmed (default %(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _run_remote(arguments: argparse.Namespace) -> int:
    with remote_relay(arguments) as relay:
        exit_code = run_at(arguments, relay, str(arguments.out or ORDERS_FILE))
        if arguments.out is not None and not arguments.dry_run:
            _save(relay.lines(), arguments.out)
        return exit_code


def _save(lines: Sequence[bytes], out: Path) -> None:
    try:
        write_whole(out, (line + b"\n" for line in lines))
    except OSError as error:
        what = f"cannot write the orders: {error.strerror}"
        raise UsageError(what, where=str(out), hint="the relays keep them") from error


def run_at(arguments: argparse.Namespace, relay: ErasingRelay, archive_orders: str) -> int:
    """Run either command; ``archive_orders`` is the file that it proposes for an archive."""
    terms = relay.terms()
    if arguments.retire is not None:
        request = _retiring(arguments, relay, terms)
    elif arguments.drop:
        raise UsageError("--drop belongs to --retire", where="--drop")
    else:
        request = _erasing(arguments, relay, terms)
    result = request.result
    if request.statements:
        result = result | {"dryRun": arguments.dry_run}
        print(request.description, file=sys.stderr if arguments.json else sys.stdout)
        if request.refusal is not None:
            if arguments.json:
                print_json(result | {"confirmed": False})
            raise request.refusal
        if arguments.dry_run:
            if arguments.json:
                print_json(result)
            _warn([request.stays] if request.stays else [])
            return 0
        relay.require_access()
        signed = _signed(request.statements, _key(arguments, relay), relay, terms)
        _confirm(arguments)
        relay.give(signed)
        command = f"luxrelay archive erase --orders {shlex.quote(archive_orders)}"
        signers = " ".join(f"--signer {each.hex()}" for each in terms.authority.keys)
        print(printable(f"for an archive: {command} {signers} --out FOLDER --yes"), file=sys.stderr)
    found = wait_for_confirmations(relay, arguments.wait_s, also_new=not request.statements)
    if request.stays:
        found.relays[0] |= {"confirmed": False, "checked": False, "obstacle": request.stays}
    if arguments.json:
        relays = {"relays": found.relays, "notAsked": found.not_asked}
        print_json({**result, "confirmed": found.are_complete, **relays})
    else:
        print(found.text(relay), flush=True)
    _warn(found.refused)
    return 0 if found.are_complete else 1


def _warn(warnings: Sequence[str]) -> None:
    for each in warnings:
        print(printable(f"luxrelay: warning: {each}"), file=sys.stderr)


def _erasing(arguments: argparse.Namespace, relay: ErasingRelay, terms: RelayTerms) -> _Request:
    scope, targets = _targets(arguments)
    if arguments.whole_pack:
        _require_one_pack(arguments, scope, targets)
    request = EraseRequest(scope, list(targets), whole_pack=arguments.whole_pack)
    if keys := _record_keys(arguments, request):
        request = request._replace(scope=OrderScope.KEY, record_keys=keys)
        targets = {key_hash(request.targets[0], each): each for each in keys}
        if not arguments.dry_run:
            _require_key_orders(relay)
    if not targets:
        return _Request()
    found = relay.find(request, terms)
    orders = _orders_in(found.orders, request.scope, targets)
    names, until_ms = {x.hex(): text for x, text in targets.items()}, orders[0].until_ms
    stays = ""
    if terms.behind_ms > LIVE_TOLERANCE_MS and scope is not OrderScope.MESSAGE:
        stays = f"its clock is {terms.behind_ms // 1000:,} s behind that of its peers, whose later "
        stays += "messages stay; correct the clock, and give the order again"
    shown = text_of(found, until_ms), json_of(found, names, until_ms)
    return _Request(orders, *shown, refusal_of(arguments, found, names), stays)


def _record_keys(arguments: argparse.Namespace, request: EraseRequest) -> list[str]:
    if arguments.record_key and (request.scope is not OrderScope.TOPIC or len(request.targets) > 1):
        raise UsageError("--record-key needs exactly one --topic", where="--record-key")
    try:
        for each in arguments.record_key:
            MessageEnvelope(key=each).encode()
    except BusArgumentError as error:
        raise UsageError(error.what, where="--record-key") from error
    return list(dict.fromkeys(arguments.record_key))


def _require_key_orders(relay: ErasingRelay) -> None:
    """Refuse an order that a relay of an earlier release would not obey."""
    deadline = Deadline(_PEERS_WAIT_S)
    while obstacle := relay.key_order_obstacle():
        if not deadline.pause(_LOOK_S):
            raise UsageError(f"nothing was erased: {obstacle}", hint=UPGRADE_FIRST)


def _orders_in(
    lines: Sequence[str], scope: OrderScope, targets: Mapping[bytes, str]
) -> list[Order]:
    """Return the orders that a relay proposes, unless they reach beyond the request.

    Only the relay knows which single messages and lanes belong to it.
    """
    narrow = {OrderScope.MESSAGE, OrderScope.LANE if scope is OrderScope.TOPIC else None}
    try:
        orders = [Order.decode(each.encode()) for each in lines]
    except ValueError:
        orders = []
    if not orders or not all(
        x.scope in narrow or (x.scope is scope and x.target in targets) for x in orders
    ):
        raise ClientRemoteError("nothing was erased: the relay proposes other orders than asked")
    return orders


def _require_one_pack(
    arguments: argparse.Namespace, scope: OrderScope, targets: Mapping[bytes, str]
) -> None:
    """Refuse an option that was meant for one id, and would widen others."""
    if scope is not OrderScope.MESSAGE or len(targets) != 1 or arguments.allow_unmatched:
        raise UsageError(
            "nothing was erased: a pack is erased whole only with a single --message, and without "
            "--allow-unmatched",
            where="--whole-pack",
            hint="leave it out to erase only the named records",
        )


def _retiring(arguments: argparse.Namespace, relay: ErasingRelay, terms: RelayTerms) -> _Request:
    try:
        key = VerifyKey(hex_bytes(arguments.retire, None, "--retire")).field
    except KeyFormatError as error:
        hint = "give the former entry of node.erase_keys"
        raise UsageError(error.what, where="--retire", hint=hint) from error
    drop = {hex_bytes(each, HASH_BYTES, "--drop") for each in arguments.drop}
    review = review_of(relay.lines(), key, drop, terms.authority, terms.now_ms())
    kept, dropped = ([each.digest for each in part] for part in review)
    result: dict[str, object] = {"kept": [*map(bytes.hex, kept)]}
    result["dropped"] = [*map(bytes.hex, dropped)]
    return _Request(retirements(key, kept, dropped), str(review), result)


def _targets(arguments: argparse.Namespace) -> tuple[OrderScope, dict[bytes, str]]:
    """Return the scope, and its targets with their texts."""
    try:
        if arguments.topic:
            if any("*" in each for each in arguments.topic):
                raise UsageError("an order names one topic, and no pattern", where="--topic")
            return OrderScope.TOPIC, {topic_namespace(each): each for each in arguments.topic}
        if arguments.sender:
            return OrderScope.SENDER, {_address(each): each for each in arguments.sender}
    except (BusArgumentError, KeyFormatError) as error:
        raise UsageError(error.what, where="--topic" if arguments.topic else "--sender") from error
    try:
        ids = {hex_bytes(each, HASH_BYTES, "--message"): each for each in arguments.message or ()}
    except UsageError as error:
        hint = "`luxrelay sub` and `luxrelay group dead-letters` print whole ids with --json"
        raise UsageError(error.what, where=error.where, hint=hint) from None
    return OrderScope.MESSAGE, ids


def _address(text: str) -> bytes:
    given = hex_bytes(text, None, "--sender")
    return given if len(given) == ADDRESS_BYTES else sender_address(VerifyKey(given).field)


def _key(arguments: argparse.Namespace, relay: ErasingRelay) -> SigningKey:
    if str(arguments.key) == "-":
        return decode_pem(sys.stdin.buffer.read(_KEY_BYTES_MAX), "standard input")
    if (path := arguments.key or next(filter(fs.exists, relay.key_files), None)) is None:
        hint = f"`luxrelay cluster init` wrote {ERASE_KEY_FILE} into the cluster's folder"
        raise UsageError("an order needs --key", hint=hint)
    return open_key(path, arguments.passphrase_file)


def _signed(
    statements: Sequence[Statement], key: SigningKey, relay: ErasingRelay, terms: RelayTerms
) -> list[Statement]:
    """Return lines that the relay obeys."""
    authority = terms.authority
    signed = [each._replace(network=authority.network).signed(key) for each in statements]
    # Only for a key that is not listed does it matter whether it was retired.
    keys = keys_in([] if key.public_field in authority.keys else relay.lines(), authority)
    if objection := max(authority.objection(each, keys, terms.now_ms()) for each in signed):
        hint = {
            UNLISTED: f'add "{key.public_field.hex()}" to node.erase_keys and restart each relay',
            NOT_KEPT: "sign with a key that node.erase_keys lists",
        }.get(objection)
        raise UsageError(f"the relay would refuse it: {objection}", where="--key", hint=hint)
    return signed


def _confirm(arguments: argparse.Namespace) -> None:
    verb = "Erase" if arguments.retire is None else "Retire"
    if arguments.yes or confirmed(f"This cannot be undone. {verb}?"):
        return
    what = "nothing was erased" if arguments.retire is None else "the erase key was not retired"
    raise UsageError(what, hint="confirm with --yes")
