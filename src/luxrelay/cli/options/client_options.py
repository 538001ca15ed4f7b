"""What the commands that open a `Client` share: its relays, its key and its warnings."""

import argparse
import logging
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from luxrelay.base.os.files import make_folder, read_bounded
from luxrelay.bus import SigningKey
from luxrelay.bus.constants import MAX_BLOB_BYTES, NAMESPACE_BYTES
from luxrelay.cli.options.arguments import (
    hex_bytes,
    local_path,
)
from luxrelay.cli.options.gateway import add_first_contact, add_gateway, chosen_relays
from luxrelay.cli.options.passphrase import add_passphrase_file, open_key
from luxrelay.cli.process.output import printable
from luxrelay.client.connection import CONNECT_S, Connection, config_folder, file_errors
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.lanes.lane import KEPT_IN_OUTBOX
from luxrelay.client.core.topics import UnnamedTopic
from luxrelay.client.sender import sender_key
from luxrelay.errors import ClientUnreachableError, PublishError, UsageError


def add_client(parser: argparse.ArgumentParser) -> None:
    """Add the options that `relay_with_warnings` reads."""
    add_gateway(parser)
    add_first_contact(parser, int(CONNECT_S))
    parser.add_argument(
        "--bound",
        dest="bound_network",
        metavar="NETWORK",
        help='require this network, with signing = "bound" (default: what the relays say)',
    )


def add_unnamed_topic(parser: argparse.ArgumentParser) -> None:
    """Add --namespace, which `unnamed_topic` reads."""
    parser.add_argument(
        "--namespace", metavar="HEX", help="in place of TOPIC: a namespace id, 40 hex digits"
    )


def unnamed_topic(arguments: argparse.Namespace) -> UnnamedTopic:
    """Return the topic that --namespace gives."""
    return UnnamedTopic(hex_bytes(arguments.namespace, NAMESPACE_BYTES, "--namespace").hex())


def add_encrypted(parser: argparse.ArgumentParser) -> None:
    """Add --encrypted."""
    parser.add_argument(
        "--encrypted",
        action="store_true",
        help="the payloads are encrypted already; needed if the topic's policy declares that",
    )


def add_key(parser: argparse.ArgumentParser) -> None:
    """Add the options that `chosen_key` reads."""
    parser.add_argument(
        "--key",
        type=local_path,
        metavar="FILE",
        help="key file of the sender (default: sender.pem next to the contexts file)",
    )
    add_passphrase_file(parser)


def add_reader_key(parser: argparse.ArgumentParser) -> None:
    """Add the options that `reader_key` reads."""
    parser.add_argument(
        "--key",
        dest="reader_key",
        type=local_path,
        metavar="FILE",
        help="key file of a reader of an encrypted topic; it also needs the topic's owner",
    )
    add_passphrase_file(parser)


def reader_key(arguments: argparse.Namespace) -> SigningKey | None:
    """Return the key that --key names, if it is given."""
    path = arguments.reader_key
    return None if path is None else open_key(path, arguments.passphrase_file)


def chosen_key(arguments: argparse.Namespace) -> SigningKey:
    """Return the key that --key names, else the user's default one."""
    if arguments.key is not None:
        return open_key(arguments.key, arguments.passphrase_file)
    with file_errors(config_folder(), "the default signing key"):
        make_folder(config_folder())
    return sender_key(config_folder() / "sender.pem")


def read_message(path: Path) -> bytes:
    """Return the bytes of a file that is to be one message."""
    with file_errors(path, "the message"):
        if (size := path.stat().st_size) > MAX_BLOB_BYTES:
            raise UsageError(
                f"the file has {size:,} bytes, the limit of a message is {MAX_BLOB_BYTES:,}",
                where=str(path),
                hint="a channel carries more, in segments: see `luxrelay channel send --help`",
            )
        return read_bounded(path, MAX_BLOB_BYTES)


class _Remarks(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        print(f"luxrelay: {printable(record.getMessage())}", file=sys.stderr)


@contextmanager
def relay_with_warnings(arguments: argparse.Namespace) -> Iterator[Connection]:
    """Yield the chosen relay; the client's warnings go to standard error meanwhile."""
    remarks = _Remarks()
    LOG.addHandler(remarks)
    try:
        yield chosen_relays(arguments)
    except PublishError as error:
        error.where = at_exit(error.where)
        if "queue" in error.hint:  # the advice is for a program that goes on
            kept = f"; {KEPT_IN_OUTBOX}" if KEPT_IN_OUTBOX in error.hint else ""
            error.hint = f"unanswered messages may have been stored{kept}"
        raise
    except ClientUnreachableError as error:
        more = "`luxrelay dev` starts a relay, `luxrelay context` shows which one is used"
        error.hint = f"{error.hint.rstrip('.')}; {more}"
        raise
    finally:
        LOG.removeHandler(remarks)


def at_exit(counts: str) -> str:
    """Return a publisher's counts for a command that ends, and its queue with it."""
    return re.sub(r" queued$", " not stored", counts)
