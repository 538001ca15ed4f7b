"""token new: a token for every relay of a cluster. Its text never leaves this machine."""

import argparse
import time
from dataclasses import replace
from http import HTTPStatus
from typing import Final

from luxrelay.base.os.files import read_bounded
from luxrelay.bus.changes.change import RECORD, Change, ChangeSubject, SubjectKind
from luxrelay.cli.node.token import add_token_options, print_token, save_token, token_options
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.gateway import add_gateway, chosen_relays
from luxrelay.cli.token_revoking import register_revoking
from luxrelay.cli.topic.changing import ClusterSession, Outcome, add_signing, cluster_session
from luxrelay.errors import ClientRefusedError
from luxrelay.node.core.access.tokens import Token, entry_of, new_token, with_text

_FILE_BYTES_MAX: Final = 1_024


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = commands.add_parser("token", help="create, list and revoke the tokens of a cluster")
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    new = add_command(
        actions,
        "new",
        "create a token for every relay and print it",
        "luxrelay token new --scope read --scope publish --out alice.token alice",
        _new,
    )
    add_token_options(new)
    add_signing(new, may_delete=False)
    add_gateway(new)
    new.add_argument("--json", action="store_true", help="print JSON")
    register_revoking(actions)


def _new(arguments: argparse.Namespace) -> int:
    now_ms = time.time_ns() // 1_000_000
    text, token = new_token(arguments.name, arguments.scope, now_ms, **token_options(arguments))
    with cluster_session(arguments) as session:
        session.key()
        if earlier := _earlier(arguments, session, token):
            text, token, ids = earlier
            outcome = session.await_earlier(ids)
        else:
            outcome = _make(arguments, session, text, token)
    print_token(arguments, text, token)
    return outcome.report()


def _change_of(session: ClusterSession, token: Token) -> Change:
    return session.change(ChangeSubject(SubjectKind.TOKEN, token.id), {RECORD: entry_of(token)})


def _make(
    arguments: argparse.Namespace, session: ClusterSession, text: str, token: Token
) -> Outcome:
    if arguments.out is not None:  # first, since only a revocation takes a change back
        save_token(text, arguments.out)
    try:
        return session.make([_change_of(session, token)])
    except ClientRefusedError:
        if arguments.out is not None:
            arguments.out.unlink()
        raise


def _earlier(
    arguments: argparse.Namespace, session: ClusterSession, wanted: Token
) -> tuple[str, Token, list[str]] | None:
    """Return the token that the same command has written to ``--out``, with its changes' ids."""
    if arguments.out is None:
        return None
    try:
        text = read_bounded(arguments.out, _FILE_BYTES_MAX).decode().strip()
    except OSError, ValueError:  # `save_token` reports a file that is in the way
        return None
    token = with_text(wanted, text)
    if token is None or not (ids := session.twins_of(_change_of(session, token))):
        return None
    return None if _has_ended(arguments, text) else (text, token, ids)


def _has_ended(arguments: argparse.Namespace, text: str) -> bool:
    """Return whether the relay refuses a token, because it is revoked or has expired."""
    relays = replace(chosen_relays(arguments), token=text, tokens={})
    try:
        with relays.client() as client:
            client.described("/v1/limits")
    except ClientRefusedError as error:
        return error.status == HTTPStatus.UNAUTHORIZED
    return False
