"""token new: a token for every relay of a cluster. Its text never leaves this machine."""

import argparse
import time

from luxrelay.bus.changes.change import RECORD, ChangeSubject, SubjectKind
from luxrelay.cli.node.token import add_token_options, print_token, save_token, token_options
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.gateway import add_gateway
from luxrelay.cli.topic.changing import add_signing, cluster_session
from luxrelay.errors import ClientRefusedError
from luxrelay.node.core.access.tokens import entry_of, new_token


def register(commands: SubParsers) -> None:
    """Add the command."""
    parser = commands.add_parser(
        "token", help="create a token that works at every relay of a cluster"
    )
    actions = parser.add_subparsers(dest="action", metavar="ACTION", required=True)
    new = add_command(
        actions,
        "new",
        "create a token for every relay and print it; `luxrelay node token` lists and revokes",
        "luxrelay token new --scope read --scope publish --out alice.token alice",
        _new,
    )
    add_token_options(new)
    add_signing(new, may_delete=False)
    add_gateway(new)
    new.add_argument("--json", action="store_true", help="print JSON")


def _new(arguments: argparse.Namespace) -> int:
    now_ms = time.time_ns() // 1_000_000
    text, token = new_token(arguments.name, arguments.scope, now_ms, **token_options(arguments))
    with cluster_session(arguments) as session:
        session.key()
        if arguments.out is not None:  # first, since only a revocation takes a change back
            save_token(text, arguments.out)
        subject = ChangeSubject(SubjectKind.TOKEN, token.id)
        try:
            outcome = session.make([session.change(subject, {RECORD: entry_of(token)})])
        except ClientRefusedError:
            if arguments.out is not None:
                arguments.out.unlink()
            raise
    print_token(arguments, text, token)
    return outcome.report()
