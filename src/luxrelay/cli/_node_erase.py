"""node erase: sign an erasure order, give it to a relay, and say which relays have obeyed it."""

from __future__ import annotations

import argparse
import os
import shlex
import sys
from collections.abc import Collection, Sequence
from datetime import UTC, datetime
from typing import Any, Final, NamedTuple

from luxrelay._cluster.erasure.book import OrderAuthority
from luxrelay._cluster.erasure.order_file import ERASE_KEY_FILE, ORDERS_FILE, OrderFile
from luxrelay._relay.clock import wall_ms
from luxrelay.bus import MsgHeader, SigningKey, VerifyKey, sender_address, topic_namespace
from luxrelay.bus._erasure import ORDERS_MAX, UNTIL_MAX_MS, Order, OrderScope, targets_of
from luxrelay.bus._pack import PACK_BYTES_MAX, rows_of
from luxrelay.bus.constants import ADDRESS_BYTES, HASH_BYTES, LIVE_TOLERANCE_MS
from luxrelay.cli._deadline import Deadline
from luxrelay.cli._node_repair import require_owner
from luxrelay.cli._running_relay import status_of
from luxrelay.cli.arguments import SubParsers, add_command, hex_bytes, local_path, whole_number
from luxrelay.cli.output import print_json, printable, table
from luxrelay.cli.passphrase import add_passphrase_file, open_key
from luxrelay.errors import BusArgumentError, KeyFormatError, UsageError
from luxrelay.keyfile import decode_pem
from luxrelay.node._parts.store import store_config_of
from luxrelay.node.config import NodeConfig, load_config
from luxrelay.node.folder import STORE_FOLDER, DataFolder, topic_names
from luxrelay.store import RelayStore
from luxrelay.store.durability.folder import MARKER
from luxrelay.store.erasure.search import ErasedMessage

_SHOWN_MAX: Final = 10
_LOOK_S: Final = 0.2
_KEY_BYTES_MAX: Final = 65_536


class _Preview(NamedTuple):
    """The orders for a request, and what they delete at this relay."""

    orders: list[Order]
    messages: int
    dead_letters: int
    records: int
    """In those of the messages that are packs."""
    first: list[tuple[object, ...]]
    """The rows of a table."""
    unmatched: list[bytes]
    """The targets of which this relay has no message."""


def register(actions: SubParsers) -> None:
    """Add the action."""
    parser = add_command(
        actions,
        "erase",
        "permanently delete a message, a sender's or a topic's messages at a relay and its peers; "
        "without one of these, show which relays have erased all that was ordered",
        "luxrelay node erase --config relay.toml --key erase.key --message ID",
        _run,
    )
    parser.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the TOML file"
    )
    what = parser.add_mutually_exclusive_group()
    for option, name, text in (
        ("--message", "ID", "a content id or a message id, in hex"),
        ("--sender", "ADDRESS", "an address or a key field, in hex"),
        ("--topic", "TOPIC", "a content topic"),
    ):
        what.add_argument(option, action="append", metavar=name, help=f"{text}; repeatable")
    parser.add_argument(
        "--key",
        type=local_path,
        metavar="FILE",
        help=f"a key that node.erase_keys lists; - reads it from standard input (default: "
        f"{ERASE_KEY_FILE} beside the TOML file)",
    )
    add_passphrase_file(parser)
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
    file, result = OrderFile(config.data_dir / ORDERS_FILE), dict[str, object]()
    scope, targets = _targets(arguments)
    unmatched: list[str] = []
    if targets:
        preview = _preview(config, scope, targets)
        unmatched = [targets[each] for each in preview.unmatched]
        result = {"messages": preview.messages, "deadLetters": preview.dead_letters}
        result |= {"packedRecords": preview.records, "unmatched": unmatched}
        result |= {"untilMs": preview.orders[0].until_ms, "dryRun": arguments.dry_run}
        print(_described(preview), file=sys.stderr if arguments.json else sys.stdout)
        if arguments.dry_run:
            if arguments.json:
                print_json(result)
            _warn_of(unmatched)
            return 0
        require_owner(config)
        orders = _signed(config, preview.orders, _key(arguments))
        _confirm(arguments)
        _give(config, file, orders)
        command = f"luxrelay archive erase --orders {shlex.quote(str(file.path))}"
        advice = f"for an archive: {command} --signer {orders[0].key.hex()} --out FOLDER --yes"
        print(printable(advice), file=sys.stderr)
    relays = _wait(config, len(file.read()), arguments.wait_s, also_new=not targets)
    confirmed = all(each["confirmed"] for each in relays)
    if arguments.json:
        print_json({**result, "confirmed": confirmed, "relays": relays})
    else:
        print(_confirmations(relays, config, shlex.quote(str(arguments.config))), flush=True)
    _warn_of(unmatched)
    return 0 if confirmed else 1


def _warn_of(unmatched: Sequence[str]) -> None:
    """No error, because the messages may be at a peer or in an archive alone."""
    for each in unmatched:
        what = f"this relay had no message for {each}; check the spelling"
        print(printable(f"luxrelay: warning: {what}"), file=sys.stderr)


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


def _preview(config: NodeConfig, scope: OrderScope, targets: Collection[bytes]) -> _Preview:
    folder = config.data_dir / STORE_FOLDER
    if not (folder / MARKER).exists():
        return _Preview([Order(scope, x, wall_ms()) for x in targets], 0, 0, 0, [], [*targets])
    with RelayStore.open_read_only(folder, store_config_of(config), now_ms=wall_ms()) as store:
        now_ms, count, letters, first = wall_ms(), 0, 0, list[ErasedMessage]()
        names, records = store.topic_rows.read(), 0
        until_ms, slots = {(scope, target): now_ms for target in targets}, dict[bytes, bytes]()
        for each in store.eraser.find(Order(scope, target, UNTIL_MAX_MS) for target in targets):
            count, letters = count + 1, letters + (each.named is not each.header)
            if each.header.blob_len <= PACK_BYTES_MAX:
                records += len(rows_of(store.get_blob(each.header.blob_commitment) or b"") or ())
            first += [each][: _SHOWN_MAX - len(first)]
            header = each.named
            for target in filter(targets.__contains__, targets_of(header, each.named_parent)):
                slots[target] = header.message_id if scope is OrderScope.MESSAGE else b""
                # A fast clock must not save a message, nor make the order refuse other senders'.
                if now_ms < header.timestamp <= now_ms + LIVE_TOLERANCE_MS:
                    lane = OrderScope.LANE, header.namespace_id
                    named = lane if scope is OrderScope.TOPIC else (scope, target)
                    until_ms[named] = max(until_ms.get(named, 0), header.timestamp)
    orders = [Order(*x, time_ms, slot=slots.get(x[1], b"")) for x, time_ms in until_ms.items()]
    configured = topic_names(config.data_dir)
    rows: list[tuple[object, ...]] = [
        (names.get(topic) or configured.of(topic) or topic.hex(), *_columns(header))
        for header, topic, *_ in first
    ]
    unmatched = [each for each in targets if each not in slots]
    return _Preview(orders, count - letters, letters, records, rows, unmatched)


def _columns(header: MsgHeader) -> tuple[object, ...]:
    return header.sender_address.hex(), header.seq, _time(header.timestamp), header.blob_len


def _described(preview: _Preview) -> str:
    rows = preview.first
    lines = [table(("topic", "sender", "sequence", "signed at", "bytes"), rows)] if rows else []
    if more := preview.messages + preview.dead_letters - len(rows):
        lines.append(f"and {more:,} more")
    lines.append(
        f"at this relay the order deletes messages: {preview.messages:,}, "
        f"dead letters: {preview.dead_letters:,}; it covers what was signed up to "
        f"{_time(preview.orders[0].until_ms)}, also at the peers"
    )
    if preview.records:
        lines.append(f"packs are deleted whole: {preview.records:,} records go with these messages")
    return "\n".join(lines)


def _time(time_ms: int) -> str:
    return f"{datetime.fromtimestamp(min(time_ms // 1000, 2**37), UTC):%Y-%m-%d %H:%M:%S} UTC"


def _key(arguments: argparse.Namespace) -> SigningKey:
    if str(arguments.key) == "-":
        return decode_pem(sys.stdin.buffer.read(_KEY_BYTES_MAX), "standard input")
    beside = arguments.config.with_name(ERASE_KEY_FILE)
    if arguments.key is None and not beside.exists():
        hint = f"`luxrelay cluster init` wrote {ERASE_KEY_FILE} into the cluster's folder"
        raise UsageError("an order needs --key", hint=hint)
    return open_key(arguments.key or beside, arguments.passphrase_file)


def _signed(config: NodeConfig, orders: Sequence[Order], key: SigningKey) -> list[Order]:
    """Return orders that the relay obeys, as it runs now or else as its file says."""
    authority, now_ms = OrderAuthority.of(config), wall_ms()
    if (status := status_of(config.data_dir)) is not None:
        if "erasure" not in status:
            what = "the running relay is of a release that cannot erase"
            raise UsageError(what, where=str(config.data_dir), hint="restart it with this one")
        keys, network = status["erasure"]["keys"], status["erasure"]["network"]
        authority, now_ms = OrderAuthority([*map(bytes.fromhex, keys)], network), status["time_ms"]
    signed = [order._replace(network=authority.network).signed(key) for order in orders]
    if objection := max(authority.objection(order, now_ms) for order in signed):
        listing = f'set node.erase_keys = ["{key.public_field.hex()}"] and restart each relay'
        hint = "correct this machine's clock" if key.public_field in authority.keys else listing
        raise UsageError(f"the relay would refuse it: {objection}", where="--key", hint=hint)
    return signed


def _confirm(arguments: argparse.Namespace) -> None:
    if arguments.yes:
        return
    if sys.stdin.isatty():
        print("This cannot be undone. Erase? [y/N] ", end="", file=sys.stderr, flush=True)
        if sys.stdin.readline().strip().lower() in {"y", "yes"}:
            return
    raise UsageError("nothing was erased", hint="confirm with --yes")


def _give(config: NodeConfig, file: OrderFile, orders: Sequence[Order]) -> None:
    DataFolder(config.data_dir, config.keys_dir).identity()
    with file.locked():
        if len(file.read()) + len(orders) > ORDERS_MAX:
            raise UsageError(f"the relay has {ORDERS_MAX:,} orders, the most", where=str(file.path))
        file.append([order.encode() for order in orders])


def _wait(config: NodeConfig, length: int, wait_s: int, *, also_new: bool) -> list[dict[str, Any]]:
    """Return the relay and its peers, each with whether it has confirmed so many orders."""
    deadline = Deadline(wait_s)
    if wait_s and sys.stderr.isatty():
        print(f"waiting up to {wait_s} s for the relays", file=sys.stderr)
    while (view := (status_of(config.data_dir) or {}).get("erasure")) is not None:
        length = max(length, view["orders"] * also_new)
        relays = [
            {
                "peerId": peer,
                "confirmed": each["confirmed"] >= length,
                "obstacle": "" if each["confirmed"] >= length else each["obstacle"],
            }
            for peer, each in view["relays"].items()
        ]
        if all(each["confirmed"] for each in relays) or not deadline.pause(_LOOK_S):
            return relays
    obstacle = "it does not run; it erases, and tells its peers, when it starts"
    return [{"peerId": "", "confirmed": False, "obstacle": obstacle}]


def _confirmations(relays: Sequence[dict[str, Any]], config: NodeConfig, path: str) -> str:
    lines, addresses = [], {each.rpartition("/")[2]: each for each in config.gossip_peers}
    for each in relays:
        name = "this relay" if each is relays[0] else addresses.get(each["peerId"], each["peerId"])
        why = each["obstacle"] or "it is still erasing"
        lines.append(f"{name}: {'confirmed' if each['confirmed'] else f'not confirmed: {why}'}")
    if all(each["confirmed"] for each in relays):
        lines.append("all relays have confirmed")
    else:
        lines.append("the erasure does not hold until all have confirmed; the order is kept")
        lines.append(f"to look again: luxrelay node erase --config {path}")
    return "\n".join(map(printable, lines))
