"""node erase: sign an erasure order, give it to a relay, and say which relays have obeyed it."""

import argparse
import os
import shlex
import sys
from collections.abc import Iterable, Mapping, Sequence
from typing import Final, NamedTuple

from luxrelay.base.os import fs
from luxrelay.bus import NamespaceId, SigningKey, VerifyKey, sender_address, topic_namespace
from luxrelay.bus.constants import ADDRESS_BYTES, HASH_BYTES, LIVE_TOLERANCE_MS
from luxrelay.bus.erasure.erase_keys import (
    NOT_KEPT,
    UNLISTED,
    RetiredKey,
    Statement,
    retirements,
    statement_of,
)
from luxrelay.bus.erasure.orders import ORDERS_MAX, Order, OrderScope
from luxrelay.cli.erase.confirmations import wait_for_confirmations
from luxrelay.cli.erase.preview import ErasePreview, preview_of
from luxrelay.cli.erase.record_keys import preview_of_keys
from luxrelay.cli.erase.retire import keys_in, review_of
from luxrelay.cli.node.repair import require_owner
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.options.running_relay import status_of
from luxrelay.cli.process.input import confirmed
from luxrelay.cli.process.output import print_json, printable
from luxrelay.errors import BusArgumentError, KeyFormatError, UsageError
from luxrelay.keyfile import decode_pem
from luxrelay.node.cluster.erasure.book import OrderAuthority
from luxrelay.node.cluster.erasure.order_file import ERASE_KEY_FILE, ORDERS_FILE, OrderFile
from luxrelay.node.config.loading import NodeConfig, load_config
from luxrelay.node.core.clock import wall_ms
from luxrelay.node.folder import DataFolder

_KEY_BYTES_MAX: Final = 65_536


class _Relay(NamedTuple):
    """The relay as it runs now, or else as its file says."""

    authority: OrderAuthority
    offset_ms: int = 0
    """Of its time from this process's. Its peers correct it if the machine's clock is wrong."""
    behind_ms: int = 0
    """How far its time is behind that of peers that are too few to correct it."""

    def now_ms(self) -> int:
        """Return its time."""
        return wall_ms() + self.offset_ms


class _Request(NamedTuple):
    """What the arguments ask for."""

    statements: Sequence[Statement] = ()
    """Not yet signed."""
    description: str = ""
    result: dict[str, object] = {}  # noqa: RUF012  never changed
    refusal: UsageError | None = None
    """Why the orders are not to be given: they would not do what was asked for."""
    stays: str = ""
    """Why the orders do not reach all that was asked for."""


def register(actions: SubParsers) -> None:
    """Add the action."""
    parser = add_command(
        actions,
        "erase",
        "permanently delete a message, or the messages of a sender, a topic or a key, at a relay "
        "and its peers; without one of these, show which relays have erased all that was ordered",
        "luxrelay node erase --config relay.toml --key erase.key --message ID",
        _run,
    )
    parser.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the TOML file"
    )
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
        help="with one --topic: only the records with this key, also in its table; repeatable",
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
        help=f"a key that node.erase_keys lists; - reads it from standard input (default: "
        f"{ERASE_KEY_FILE} beside the TOML file)",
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


def _run(arguments: argparse.Namespace) -> int:
    config = load_config(arguments.config, os.environ)
    file, relay = OrderFile(config.data_dir / ORDERS_FILE), _relay_of(config)
    if arguments.retire is not None:
        request = _retiring(arguments, file, relay)
    elif arguments.drop:
        raise UsageError("--drop belongs to --retire", where="--drop")
    else:
        request = _erasing(arguments, config, file, relay)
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
        require_owner(config)
        signed = _signed(request.statements, _key(arguments), file, relay)
        _confirm(arguments)
        _give(config, file, signed)
        command = f"luxrelay archive erase --orders {shlex.quote(str(file.path))}"
        signers = " ".join(f"--signer {each.hex()}" for each in relay.authority.keys)
        print(printable(f"for an archive: {command} {signers} --out FOLDER --yes"), file=sys.stderr)
    found = wait_for_confirmations(config, file, arguments.wait_s, also_new=not request.statements)
    if request.stays:
        found.relays[0] |= {"confirmed": False, "checked": False, "obstacle": request.stays}
    if arguments.json:
        relays = {"relays": found.relays, "notAsked": found.not_asked}
        print_json({**result, "confirmed": found.are_complete, **relays})
    else:
        print(found.text(config, shlex.quote(str(arguments.config))), flush=True)
    _warn(found.refused)
    return 0 if found.are_complete else 1


def _warn(warnings: Sequence[str]) -> None:
    for each in warnings:
        print(printable(f"luxrelay: warning: {each}"), file=sys.stderr)


def _relay_of(config: NodeConfig) -> _Relay:
    asked_ms, status = wall_ms(), status_of(config.data_dir)
    if status is None:
        return _Relay(OrderAuthority.of(config))
    view = status["erasure"]
    authority = OrderAuthority([*map(bytes.fromhex, view["keys"])], view["network"])
    # The time that the answer took is no difference between the clocks.
    offset_ms = status["time_ms"] - min(max(asked_ms, status["time_ms"]), wall_ms())
    clock = status["network_health"]["clock"]
    behind_ms = -clock["offset_ms"] if clock["state"] == "off" else 0
    return _Relay(authority, offset_ms, behind_ms)


def _erasing(
    arguments: argparse.Namespace, config: NodeConfig, file: OrderFile, relay: _Relay
) -> _Request:
    scope, targets = _targets(arguments)
    if arguments.whole_pack:
        _require_one_pack(arguments, scope, targets)
    if arguments.record_key:
        if scope is not OrderScope.TOPIC or len(targets) != 1:
            raise UsageError("--record-key needs exactly one --topic", where="--record-key")
        scope, topic = OrderScope.MESSAGE, NamespaceId(next(iter(targets)))
        preview, targets = preview_of_keys(config, topic, set(arguments.record_key), relay.now_ms)
    elif targets:
        preview = preview_of(config, scope, targets, relay.now_ms)
    else:
        return _Request()
    if arguments.whole_pack and preview.packs:
        targets = {preview.packs.get(each, each): text for each, text in targets.items()}
        preview = preview_of(config, scope, targets, relay.now_ms)
    unmatched = [targets[each] for each in preview.unmatched]
    lookalikes = [each.hex() for each in preview.lookalikes]
    originals = [each.hex() for each in preview.originals]
    result = {
        "messages": preview.messages,
        "records": len(preview.single),
        "deadLetters": preview.dead_letters,
        "retries": preview.retries,
        "packedRecords": preview.records,
        "unmatched": unmatched,
        "samePayload": lookalikes,
        "originals": originals,
        "untilMs": preview.orders[0].until_ms,
    }
    unknown = _never_ordered(file, scope, preview.unmatched, targets)
    refusal = _refusal(arguments, preview, unknown)
    if not arguments.whole_pack:
        refusal = _pack_refusal(preview) or refusal
    elif unknown:
        what = f"nothing was erased: this relay has no message for {unknown[0]}"
        refusal = UsageError(what, hint="check the spelling, or give the order where the pack is")
    stays = ""
    if relay.behind_ms > LIVE_TOLERANCE_MS and scope is not OrderScope.MESSAGE:
        stays = f"its clock is {relay.behind_ms // 1000:,} s behind that of its peers, whose later "
        stays += "messages stay; correct the clock, and give the order again"
    return _Request(preview.orders, str(preview), result, refusal, stays)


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


def _never_ordered(
    file: OrderFile, scope: OrderScope, unmatched: Sequence[bytes], names: Mapping[bytes, str]
) -> list[str]:
    """Return the targets for which no earlier order explains that nothing is left of them."""
    lines = file.read().lines if unmatched else ()
    orders = (each for each in map(statement_of, lines) if isinstance(each, Order))
    ordered = {name for x in orders if x.scope is scope for name in (x.target, x.slot)}
    return [names[each] for each in unmatched if each not in ordered]


def _refusal(
    arguments: argparse.Namespace, preview: ErasePreview, unmatched: Sequence[str]
) -> UsageError | None:
    """Refuse before an order is given: relays would confirm it, and it cannot be taken back."""
    if unmatched and not arguments.allow_unmatched:
        return UsageError(
            f"nothing was erased: this relay has no message for {', '.join(unmatched)}",
            hint="check the spelling; if only a peer or an archive has them, add --allow-unmatched",
        )
    if arguments.keep_copies:
        return None
    if preview.originals:
        jobs = _message_options(preview.originals)
        return UsageError(
            "nothing was erased: a dead letter or a retry was named, and its job would stay",
            hint=f"{'give' if arguments.whole_pack else 'add'} {jobs}, or --keep-copies",
        )
    if preview.lookalikes:
        return UsageError(
            "nothing was erased: messages with the payload of a dead letter would stay, and may be "
            "retries that name no original",
            hint=f"first erase them with {_message_options(preview.lookalikes)}, or add "
            "--keep-copies",
        )
    return None


def _pack_refusal(preview: ErasePreview) -> UsageError | None:
    """Refuse an order that would take other records along, or would leave a named one."""
    if preview.named_packs:
        name = preview.named_packs[0].hex()
        why = f"{name} is the id of a pack"
        instead = "give the id of a record, as `luxrelay sub --json` prints it"
    elif preview.inseparable:
        name = next(iter(preview.inseparable)).hex()
        why = f"the pack of {name} has no valid second signature, so it can only be erased whole"
        instead = "leave this id out"
    else:
        return None
    hint = f"{instead}. If all records of that pack may go, erase it in a command of its own: "
    return UsageError(f"nothing was erased: {why}", hint=f"{hint}--message {name} --whole-pack")


def _message_options(ids: Iterable[bytes]) -> str:
    return " ".join(f"--message {each.hex()}" for each in ids)


def _retiring(arguments: argparse.Namespace, file: OrderFile, relay: _Relay) -> _Request:
    try:
        key = VerifyKey(hex_bytes(arguments.retire, None, "--retire")).field
    except KeyFormatError as error:
        hint = "give the former entry of node.erase_keys"
        raise UsageError(error.what, where="--retire", hint=hint) from error
    drop = {hex_bytes(each, HASH_BYTES, "--drop") for each in arguments.drop}
    review = review_of(file.read().lines, key, drop, relay.authority, relay.now_ms())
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


def _key(arguments: argparse.Namespace) -> SigningKey:
    if str(arguments.key) == "-":
        return decode_pem(sys.stdin.buffer.read(_KEY_BYTES_MAX), "standard input")
    beside = arguments.config.with_name(ERASE_KEY_FILE)
    if arguments.key is None and not fs.exists(beside):
        hint = f"`luxrelay cluster init` wrote {ERASE_KEY_FILE} into the cluster's folder"
        raise UsageError("an order needs --key", hint=hint)
    return open_key(arguments.key or beside, arguments.passphrase_file)


def _signed(
    statements: Sequence[Statement], key: SigningKey, file: OrderFile, relay: _Relay
) -> list[Statement]:
    """Return lines that the relay obeys."""
    authority = relay.authority
    signed = [each._replace(network=authority.network).signed(key) for each in statements]
    keys = keys_in(file.read().lines, authority)
    if objection := max(authority.objection(each, keys, relay.now_ms()) for each in signed):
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
    what = "nothing was erased" if arguments.retire is None else "the key was not retired"
    raise UsageError(what, hint="confirm with --yes")


def _give(config: NodeConfig, file: OrderFile, statements: Sequence[Statement]) -> None:
    DataFolder(config.data_dir, config.keys_dir).identity()
    with file.locked():
        present = file.read()
        if not isinstance(statements[0], RetiredKey) and _is_full(present.lines, len(statements)):
            raise UsageError(f"the relay has {ORDERS_MAX:,} orders, the most", where=str(file.path))
        file.append(present, [each.encode() for each in statements])
    if present.is_torn:
        _warn([f"the last line of {file.path} was cut off, and is dropped; give its order again"])


def _is_full(lines: Sequence[bytes], more: int) -> bool:
    if (excess := len(lines) + more - ORDERS_MAX) <= 0:
        return False
    # A stolen key may have filled the file.
    return excess > sum(
        len(x.dropped) for x in map(statement_of, lines) if isinstance(x, RetiredKey)
    )
