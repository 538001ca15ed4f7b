"""Arguments that several commands share, with their checks."""

import argparse
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from luxrelay.base.os.files import read_bounded, uri_fault
from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus import CiphertextType, NamespaceId, TFHECiphertext, topic_namespace
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.sidecar import MAX_CIPHERTEXT_BYTES
from luxrelay.errors import UsageError

if TYPE_CHECKING:
    from luxrelay.sync import RelaySyncClient

SubParsers = Any
"""What argparse's add_subparsers returns; its class is private."""

DEFAULT_RELAY: Final = "127.0.0.1:9641"
"""The sync port of a node with the default configuration."""


def add_command(
    commands: SubParsers,
    name: str,
    summary: str,
    example: str,
    run: Callable[[argparse.Namespace], int],
) -> argparse.ArgumentParser:
    """Return the parser of a new subcommand with its example."""
    parser: argparse.ArgumentParser = commands.add_parser(
        name,
        help=summary,
        description=summary,
        epilog=f"example: {example}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(run=run)
    return parser


def local_path(text: str) -> Path:
    """Return the path of an argument; a URI is wrong usage."""
    if fault := uri_fault(text):
        raise argparse.ArgumentTypeError(fault)
    return Path(text)


def add_relay(parser: argparse.ArgumentParser, otherwise: str = "") -> None:
    """Add --relay, --timeout-s and the files of TLS; ``otherwise`` replaces the default port."""
    default = f"default: the current context's, else {DEFAULT_RELAY}"
    parser.add_argument(
        "--relay",
        metavar="HOST:PORT",
        help=f"sync port of the relay ({otherwise or default})",
    )
    add_timeout(parser)
    for name, words in (
        ("--tls-ca", "the relay's CA certificates, PEM; enables TLS"),
        ("--tls-certificate", "client certificate, PEM"),
        ("--tls-key", "private key of the client certificate, PEM"),
    ):
        parser.add_argument(name, type=local_path, default=None, metavar="FILE", help=words)


def add_timeout(parser: argparse.ArgumentParser) -> None:
    """Add --timeout-s for commands that ask relays."""
    parser.add_argument(
        "--timeout-s",
        type=whole_number(1, 3_600),
        default=None,
        metavar="N",
        help=(
            "timeout per call in seconds (default 10; 30 for a page of messages, 60 for publishing)"
        ),
    )


def open_relay(arguments: argparse.Namespace, token: str = "") -> RelaySyncClient:
    """Return a client of the relay that --relay names, over TLS when a --tls option is given.

    ``token`` is for the gRPC port of a gateway; a sync port asks for none.

    Raises:
        SyncArgumentError: the address is none, or a file is not what it should be.

    """
    from luxrelay.sync import (  # noqa: PLC0415  gRPC, for those who ask
        ClientTls,
        RelaySyncClient,
        SyncClientConfig,
    )

    files = (arguments.tls_ca, arguments.tls_certificate, arguments.tls_key)
    tls = ClientTls.from_files(*files) if any(files) else None
    config = SyncClientConfig.waiting(arguments.timeout_s)
    in_clear = bool(token) and arguments.token_in_clear
    return RelaySyncClient(
        arguments.relay or sync_addresses(getattr(arguments, "context", None))[0],
        config=config,
        tls=tls,
        token=token,
        token_in_clear=in_clear,
    )


def add_context_name(parser: argparse.ArgumentParser, flag: str) -> None:
    """Add --context, which supplies the address where ``flag`` is not given."""
    words = f"without {flag}, take the address from this context"
    parser.add_argument("--context", metavar="NAME", help=words)


def sync_addresses(name: str | None) -> list[str]:
    """Return the sync ports of the named context, else of the current one, else the default.

    Raises:
        UsageError: the named context has none.
        ClientArgumentError: there is no context of the name.

    """
    from luxrelay.client.connection import Contexts  # noqa: PLC0415  a relay loads no client

    context = Contexts.read().chosen(name)
    listed = context.sync.split(",") if context else []
    found = [address for each in listed if (address := each.strip())]
    if name and not found:
        raise UsageError(
            f"the context {name} names no sync port",
            hint="give --relay, or add the context again with `luxrelay context add --sync`",
        )
    return found or [DEFAULT_RELAY]


def add_namespace(parser: argparse.ArgumentParser) -> None:
    """Add --topic and --namespace, of which one is given."""
    group = parser.add_mutually_exclusive_group(required=True)
    group.add_argument("--topic", metavar="TEXT", help="content topic, such as /chat/1/room")
    group.add_argument("--namespace", metavar="HEX", help="namespace id, 40 hex digits")


def chosen_namespace(arguments: argparse.Namespace) -> NamespaceId:
    """Return the namespace that --topic or --namespace names.

    Raises:
        UsageError: the id is not 40 hex digits, or the topic is not UTF-8.

    """
    if arguments.topic is not None:
        try:
            return topic_namespace(arguments.topic)
        except UnicodeEncodeError as error:
            raise UsageError("the topic is not UTF-8", where="--topic") from error
    return NamespaceId(hex_bytes(arguments.namespace, 20, "--namespace"))


def hex_bytes(text: str, length: int | None, name: str) -> bytes:
    """Return the bytes of hex digits, with or without 0x.

    Raises:
        UsageError: the text is not hex or has another length.

    """
    try:
        return from_hex(text.strip(), length)
    except ValueError as error:
        raise UsageError(str(error), where=name) from error


def whole_number(minimum: int, maximum: int) -> Callable[[str], int]:
    """Return an argparse type: a whole number within bounds."""

    def parse(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            value = minimum - 1
        if not minimum <= value <= maximum:
            raise argparse.ArgumentTypeError(
                f"{text!r} is not a whole number from {minimum:,} to {maximum:,}"
            )
        return value

    return parse


def add_sidecar(parser: argparse.ArgumentParser) -> None:
    """Add --sidecar and the options that describe the sidecar."""
    parser.add_argument(
        "--sidecar",
        type=local_path,
        metavar="FILE",
        help=(
            "attach the TFHE ciphertext in FILE as a sidecar; relays accept it in networks with "
            'signing = "bound"'
        ),
    )
    parser.add_argument(
        "--sidecar-type",
        choices=[each.name.lower() for each in CiphertextType],
        default="bytes",
        help="type of the encrypted value (default %(default)s)",
    )
    parser.add_argument(
        "--sidecar-epoch",
        type=whole_number(0, MAX_U64),
        metavar="N",
        help="epoch of the TFHE keys (default: the hour of the message since 1970)",
    )


def chosen_ciphertext(arguments: argparse.Namespace) -> TFHECiphertext | None:
    """Return what --sidecar names; None without it.

    Raises:
        OSError: the file cannot be read or is too large.
        UsageError: it is empty.

    """
    if arguments.sidecar is None:
        return None
    data = read_bounded(arguments.sidecar, MAX_CIPHERTEXT_BYTES)
    if not data:
        raise UsageError("the ciphertext is empty", where="--sidecar")
    kind = CiphertextType[arguments.sidecar_type.upper()]
    return TFHECiphertext(type=kind, data=data, epoch=arguments.sidecar_epoch)
