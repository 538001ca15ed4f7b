"""policy encode, decode, sign: namespace policies from and to JSON, hex and signed documents."""

import argparse
import sys
import time
from typing import Final

from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import NamespacePolicy
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.policies.authorization import Access, identity_access
from luxrelay.bus.policies.policy_json import policy_from_json, policy_to_json
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.cli.options.arguments import (
    SubParsers,
    add_command,
    add_namespace,
    chosen_namespace,
    hex_bytes,
    local_path,
    whole_number,
)
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.policy import close as _policy_close
from luxrelay.cli.policy import relay as _policy_relay
from luxrelay.cli.policy import replace as _policy_replace
from luxrelay.cli.process.input import input_name, read_input
from luxrelay.cli.process.output import print_json
from luxrelay.errors import BusArgumentError, InputError, UsageError

_INPUT_MAX: Final = 512 * 1024
"""Most characters read of one policy's text; the JSON of the largest policy fits."""


def register(commands: SubParsers) -> None:
    """Add the command."""
    policy = commands.add_parser("policy", help="write, sign, publish and show namespace policies")
    actions = policy.add_subparsers(dest="action", metavar="ACTION", required=True)
    encode = add_command(
        actions,
        "encode",
        "print the hex of a policy given as JSON",
        "luxrelay policy encode policy.json",
        _encode,
    )
    decode = add_command(
        actions,
        "decode",
        "print the JSON of a policy given as hex",
        "luxrelay policy decode 0x0001…",
        _decode,
    )
    for parser, what in ((encode, "JSON"), (decode, "HEX")):
        _add_input(parser, what)
        parser.add_argument(
            "--hash",
            action="store_true",
            help="print the policyHash that headers carry, instead of the policy",
        )
    sign = add_command(
        actions,
        "sign",
        "sign a policy given as JSON and print the document, for a policy_file or `policy publish`",
        "luxrelay policy sign policy.json --key owner.pem --network devnet --topic /chat/1/room",
        _sign,
    )
    _add_input(sign, "JSON")
    add_namespace(sign)
    sign.add_argument(
        "--key",
        type=local_path,
        required=True,
        metavar="FILE",
        help="key file of the current owner",
    )
    add_passphrase_file(sign)
    sign.add_argument("--hand-over", action="store_true", help="this version names a new owner")
    sign.add_argument("--network", required=True, metavar="NAME", help="name of the network")
    sign.add_argument(
        "--activation-seq",
        type=whole_number(0, MAX_U64),
        default=0,
        metavar="N",
        help="first sequence number that it applies to (default %(default)s)",
    )
    sign.add_argument(
        "--activation-ms",
        type=_start_ms,
        default="now",
        metavar="N",
        help="first header timestamp that it applies to: Unix milliseconds, or `now` (default "
        "%(default)s)",
    )
    _policy_relay.register(actions)
    _policy_close.register(actions)
    _policy_replace.register(actions)


def _start_ms(text: str) -> int:
    return time.time_ns() // 1_000_000 if text == "now" else whole_number(0, MAX_U64)(text)


def _add_input(parser: argparse.ArgumentParser, what: str) -> None:
    parser.add_argument(
        "input",
        nargs="?",
        default="-",
        metavar=what,
        help=f"the {what}, a file that contains it, or - for standard input",
    )


def _encode(arguments: argparse.Namespace) -> int:
    policy = _from_json(arguments)
    print("0x" + (policy.policy_hash if arguments.hash else policy.encode()).hex())
    return 0


def _decode(arguments: argparse.Namespace) -> int:
    text = _read(arguments.input)
    policy = NamespacePolicy.decode(hex_bytes(text, None, input_name(arguments.input)))
    if arguments.hash:
        print("0x" + policy.policy_hash.hex())
    else:
        print_json(policy_to_json(policy))
    return 0


def _sign(arguments: argparse.Namespace) -> int:
    try:
        document = SignedPolicy(
            network=arguments.network,
            namespace_id=chosen_namespace(arguments),
            policy=_from_json(arguments),
            activation_seq=arguments.activation_seq,
            activation_ms=arguments.activation_ms,
        )
    except BusArgumentError as error:
        raise UsageError(error.what, where="policy sign") from error
    if document.policy.version > 1 and not (document.activation_seq or document.activation_ms):
        raise UsageError(
            "a later version that applies from the beginning would invalidate every message of the "
            "writers that it removes",
            where="policy sign",
            hint="leave --activation-ms out, so that it starts now",
        )
    key = open_key(arguments.key, arguments.passphrase_file)
    _check_owner(document.policy, key.public_field, arguments)
    print("0x" + document.signed_by(key).encode().hex())
    return 0


def _check_owner(policy: NamespacePolicy, signer: bytes, arguments: argparse.Namespace) -> None:
    """Refuse a document that no relay would accept; only a later version may change the owner."""
    access = identity_access(policy.owner, signer, None)
    if access is Access.UNKNOWN:
        print(
            "luxrelay: the owner is neither key nor address; a relay needs a resolver",
            file=sys.stderr,
        )
    elif access is Access.DENIED and not (arguments.hand_over and policy.version > 1):
        later = "; if this key transfers the namespace, add --hand-over" * (policy.version > 1)
        raise UsageError(
            f"the key 0x{signer.hex():.66} is not the policy's owner "
            f"0x{policy.owner.value.hex():.66}",
            where=str(arguments.key),
            hint=f"sign with the owner's key, or name this one as the owner{later}",
        )


def _from_json(arguments: argparse.Namespace) -> NamespacePolicy:
    try:
        form = parse_json(_read(arguments.input))
    except ValueError as error:
        raise InputError(f"not JSON: {error}", where=input_name(arguments.input)) from error
    return policy_from_json(form)


def _read(given: str) -> str:
    """Return the text of an argument that is text, a file's name, or ``-``."""
    return given if given.lstrip().startswith(("{", "0x")) else read_input(given, _INPUT_MAX)
