"""blocks: the commands for block announcements."""

import argparse
import sys
from contextlib import closing
from itertools import islice

from luxrelay.bus.constants import HASH_BYTES, MAX_U64
from luxrelay.bus.model.blocks import STATES
from luxrelay.cli.options.arguments import SubParsers, add_command, hex_bytes, whole_number
from luxrelay.cli.options.gateway import (
    DEFAULT_ADMIN,
    add_first_contact,
    add_gateway,
    chosen_relays,
)
from luxrelay.cli.process.output import print_json, printable
from luxrelay.cli.process.stopping import while_read
from luxrelay.client import BlockFilter, Retry, subscribe_blocks
from luxrelay.errors import UsageError


def register(commands: SubParsers) -> None:
    """Add the commands."""
    blocks = commands.add_parser("blocks", help="announce blocks at a validator, and follow them")
    actions = blocks.add_subparsers(dest="action", metavar="ACTION", required=True)
    announce = add_command(
        actions,
        "announce",
        "have a validator sign and gossip a proposed or finalized block",
        f"luxrelay blocks announce finalized 7 {'ab' * HASH_BYTES}",
        _announce,
    )
    height = whole_number(0, MAX_U64)
    announce.add_argument("state", choices=STATES, help="what the validator says of the block")
    announce.add_argument("height", type=height, metavar="HEIGHT", help="its height")
    announce.add_argument("hash", metavar="HASH", help="its hash, 64 hex digits")
    add_gateway(announce, default=DEFAULT_ADMIN)
    announce.add_argument("--json", action="store_true", help="print JSON")
    follow = add_command(
        actions,
        "follow",
        "print a relay's recent block announcements, then new ones",
        "luxrelay blocks follow --from-height 7 --count 1",
        _follow,
    )
    follow.add_argument(
        "--state",
        choices=(*STATES, "all"),
        default="finalized",
        help="which announcements to print (default %(default)s)",
    )
    follow.add_argument(
        "--from-height", type=height, default=0, metavar="N", help="skip lower blocks"
    )
    follow.add_argument(
        "--proposer",
        action="append",
        metavar="PEER_ID",
        help="trust only this validator; may be repeated (default: all that the relay accepts)",
    )
    follow.add_argument(
        "--count", type=whole_number(1, 2**31), metavar="N", help="exit after this many"
    )
    follow.add_argument("--no-follow", action="store_true", help="exit after the recent ones")
    add_gateway(follow)
    add_first_contact(follow, 10)
    follow.add_argument("--json", action="store_true", help="print one JSON object a line")


def _announce(arguments: argparse.Namespace) -> int:
    block_hash = hex_bytes(arguments.hash, HASH_BYTES, "HASH")
    if (relay := chosen_relays(arguments)).fallbacks:
        raise UsageError("give one relay", where="--gateway", hint="each signs with its own key")
    with relay.client() as client:
        peers = client.announce_block(arguments.state, arguments.height, block_hash)
    if arguments.json:
        print_json({"state": arguments.state, "height": arguments.height, "peersSent": peers})
    else:
        print(f"announced {arguments.state} block {arguments.height}; peers reached: {peers}")
    if not peers:
        _warn(f"it went to no peer; check that one follows blocks/{arguments.state}")
    return 0


def _follow(arguments: argparse.Namespace) -> int:
    wanted = BlockFilter(
        state=arguments.state,
        from_height=arguments.from_height,
        proposers=arguments.proposer or (),
        follow=not arguments.no_follow,
    )
    retry = Retry(first_contact_s=arguments.connect_s)
    with (
        chosen_relays(arguments).client() as client,
        closing(
            subscribe_blocks(
                client, wanted, retry=retry, lost=lambda x: _warn(f"{x.what}; retrying")
            )
        ) as blocks,
    ):
        for block in while_read(islice(blocks, arguments.count)):
            if arguments.json:
                print_json(block.to_json(), indent=None)
            else:
                print(printable(block.state), block.height, f"0x{block.hash.hex()}", block.proposer)
            sys.stdout.flush()
    return 0


def _warn(text: str) -> None:
    print(f"luxrelay: warning: {printable(text)}", file=sys.stderr)
