"""token list, revoke, revoke-user: what `node token` does, from any machine, by a signing key."""

import argparse
from contextlib import suppress
from typing import Any, Final

from luxrelay.cli.node.token import (
    add_revoked_token,
    add_revoked_user,
    print_revoked_token,
    print_revoked_user,
    print_tokens,
)
from luxrelay.cli.options.arguments import SubParsers, add_command
from luxrelay.cli.options.gateway import add_gateway
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.topic.changing import ClusterSession, add_signing_key, cluster_session
from luxrelay.errors import LuxRelayError

_LOOK_S: Final = 0.2


def register_revoking(actions: SubParsers) -> None:
    """Add the actions below ``luxrelay token``."""
    shown = add_command(actions, "list", "list the valid tokens", "luxrelay token list", _list)
    revoke = add_command(
        actions, "revoke", "revoke a token at all relays", "luxrelay token revoke 5f3a90c1", _revoke
    )
    add_revoked_token(revoke)
    revoke_user = add_command(
        actions,
        "revoke-user",
        "end the tokens and connections of one end user at all relays",
        "luxrelay token revoke-user alice",
        _revoke_user,
    )
    add_revoked_user(revoke_user)
    for command in (shown, revoke, revoke_user):
        add_signing_key(command)
        add_gateway(command)
        command.add_argument("--json", action="store_true", help="print JSON")


def _list(arguments: argparse.Namespace) -> int:
    with cluster_session(arguments) as session:
        print_tokens(arguments, session.ask_about_tokens({"list": True})["tokens"])
    return 0


def _revoke(arguments: argparse.Namespace) -> int:
    with cluster_session(arguments) as session:
        answer = session.ask_about_tokens({"token": arguments.id})
        failures = _unconfirmed(session, answer, "tokens", arguments.wait_s)
        return print_revoked_token(arguments, answer["revoked"], failures)


def _revoke_user(arguments: argparse.Namespace) -> int:
    with cluster_session(arguments) as session:
        answer = session.ask_about_tokens({"user": arguments.user, "days": arguments.days})
        failures = _unconfirmed(session, answer, "users", arguments.wait_s)
        return print_revoked_user(arguments, answer["revoked"], answer["kinds"], failures)


def _unconfirmed(
    session: ClusterSession, answer: dict[str, Any], subjects: str, wait_s: int
) -> list[str]:
    """Wait for the peers of the relay that has saved the revocation."""
    deadline, lines = Deadline(wait_s), answer["unconfirmed"]
    while lines and deadline.pause(_LOOK_S):
        with suppress(LuxRelayError):  # it is saved, and may have ended the caller's own token
            later = session.ask_about_tokens({"confirm": subjects})
            # Another relay could agree with its peers on a list that lacks this revocation.
            if later["relay"] == answer["relay"]:
                lines = later["unconfirmed"]
    return list(lines)
