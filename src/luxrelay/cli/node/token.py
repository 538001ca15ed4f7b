"""node token new, list, revoke, revoke-user, bans: tokens of a node's gateway.

The commands change the token file in the node's data folder; a running node knows a new token at
once and forgets a revoked one within a second. A revocation succeeds once the relay's peers have
saved it.
"""

import argparse
import os
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.base.times import iso_text, time_text
from luxrelay.cli.node.revocation_confirmations import unconfirmed
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.errors import UsageError
from luxrelay.node.changes.book import cluster_tokens
from luxrelay.node.changes.file import read_changes
from luxrelay.node.changes.revoking import BAN_DAYS_MAX, Revoker, bans_of, user_ids
from luxrelay.node.config.loading import NodeConfig, load_config
from luxrelay.node.core.access.revocations import Revocations
from luxrelay.node.core.access.revoked_tokens import RevokedTokens
from luxrelay.node.core.access.tokens import Token, TokenFile
from luxrelay.node.folder import DataFolder

_AGAIN: Final = "the revocation is kept and passed on; repeat this command until it succeeds"


def register(actions: SubParsers) -> None:
    """Add the commands below ``luxrelay node``."""
    parser = actions.add_parser("token", help="create, list and revoke gateway tokens")
    commands = parser.add_subparsers(dest="token_action", metavar="ACTION", required=True)
    new = add_command(
        commands,
        "new",
        "create a token for this relay and print it; it cannot be shown again",
        "luxrelay node token new --config relay.toml --scope read --scope publish phone",
        _new,
    )
    add_token_options(new)
    shown = add_command(
        commands, "list", "list the tokens", "luxrelay node token list --config relay.toml", _list
    )
    revoke = add_command(
        commands,
        "revoke",
        "revoke a token, at this relay and its peers",
        "luxrelay node token revoke --config relay.toml 5f3a90c1",
        _revoke,
    )
    add_revoked_token(revoke)
    revoke_user = add_command(
        commands,
        "revoke-user",
        "end the tokens and connections of one end user, at this relay and its peers",
        "luxrelay node token revoke-user --config relay.toml alice",
        _revoke_user,
    )
    add_revoked_user(revoke_user)
    bans = add_command(
        commands,
        "bans",
        "list the end users that `revoke-user --days` has banned, by the hashes of their names",
        "luxrelay node token bans --config relay.toml alice",
        _bans,
    )
    bans.add_argument("user", nargs="?", metavar="USER", help="only this user")
    for command in (new, shown, revoke, revoke_user, bans):
        command.add_argument(
            "--config",
            type=local_path,
            required=True,
            metavar="FILE",
            help="the relay's configuration file",
        )
        command.add_argument("--json", action="store_true", help="print JSON")


def add_revoked_token(revoke: argparse.ArgumentParser) -> None:
    """Add what names a token to revoke."""
    revoke.add_argument(
        "id", metavar="ID", help="the token's id, 8 hex digits, or its name if no other has it"
    )
    _add_wait(revoke)


def add_revoked_user(revoke_user: argparse.ArgumentParser) -> None:
    """Add what names a user to revoke."""
    revoke_user.add_argument(
        "user",
        metavar="USER",
        help="the subject of JWTs, the name of limited tokens, or a group's owner as user:ID",
    )
    revoke_user.add_argument(
        "--days",
        type=whole_number(1, BAN_DAYS_MAX),
        default=0,
        metavar="N",
        help="also refuse the tokens that are issued in the next N days; the command without "
        "this option lifts that",
    )
    _add_wait(revoke_user)


def _add_wait(command: argparse.ArgumentParser) -> None:
    command.add_argument(
        "--wait-s",
        type=whole_number(0, 86_400),
        default=15,
        metavar="N",
        help="seconds to wait for the peers to confirm, before it exits with 1 (default: 15)",
    )


def add_token_options(new: argparse.ArgumentParser) -> None:
    """Add what describes a new token."""
    new.add_argument(
        "--out",
        type=local_path,
        metavar="FILE",
        help="write the token to a new file of mode 0600 instead of printing it",
    )
    new.add_argument("name", metavar="NAME", help="a label for the token")
    new.add_argument(
        "--scope",
        action="append",
        required=True,
        choices=("read", "publish", "admin"),
        help="a scope that it allows; repeatable",
    )
    new.add_argument(
        "--topic",
        action="append",
        default=[],
        metavar="TEXT",
        help="limit it to this topic, and to an end user's rates; repeatable (default: all topics)",
    )
    new.add_argument(
        "--topic-prefix",
        action="append",
        default=[],
        metavar="TEXT",
        help="limit it to the topics that begin with this text, such as /chat/1/; repeatable",
    )
    new.add_argument(
        "--read-topic",
        action="append",
        default=[],
        metavar="TEXT",
        help="like --topic, for a topic that it may only read; repeatable",
    )
    new.add_argument(
        "--read-topic-prefix",
        action="append",
        default=[],
        metavar="TEXT",
        help="like --topic-prefix, for topics that it may only read; repeatable",
    )
    new.add_argument(
        "--days",
        type=whole_number(1, 3650),
        default=0,
        metavar="N",
        help="days until it expires (default: never)",
    )
    new.add_argument(
        "--requests-per-s",
        type=whole_number(1, 1_000_000),
        default=0,
        metavar="N",
        help="rate limit of this token (default: the gateway's)",
    )
    new.add_argument(
        "--publish-bytes-per-s",
        type=whole_number(1024, 2**40),
        default=0,
        metavar="N",
        help="rate limit of this token (default: the gateway's)",
    )


def token_options(arguments: argparse.Namespace) -> dict[str, Any]:
    """Return the keyword arguments of `new_token`."""
    return {
        "days": arguments.days,
        "requests_per_s": arguments.requests_per_s,
        "publish_bytes_per_s": arguments.publish_bytes_per_s,
        "topics": arguments.topic,
        "topic_prefixes": arguments.topic_prefix,
        "read_topics": arguments.read_topic,
        "read_topic_prefixes": arguments.read_topic_prefix,
    }


def _revoker(config: NodeConfig, file: TokenFile) -> Revoker:
    signed = cluster_tokens(config, read_changes(config.data_dir).changes)
    has_peers = bool(config.gossip_peers)
    tokens = RevokedTokens(config.data_dir, file, has_peers=has_peers, signed=lambda: signed)
    users = Revocations(config.data_dir, lock_wait_s=config.gateway.token_lock_ms / 1000)
    return Revoker(users, tokens, file, config.gateway)


def _file(arguments: argparse.Namespace) -> TokenFile:
    config = load_config(arguments.config)
    if not config.gateway.listen:
        words = (
            "the file has no [gateway] listen: tokens are not used unless the relay was started "
            "with LUXRELAY_GATEWAY_LISTEN"
        )
        print(f"luxrelay: {words}", file=sys.stderr)
    # A data folder begins with the node's identity; without it, it would be a stranger's.
    if config.keys_dir is None:
        DataFolder(config.data_dir).identity()
    gateway = config.gateway
    return TokenFile(
        config.tokens_dir,
        gateway.tokens_max,
        lock_wait_s=gateway.token_lock_ms / 1000,
    )


def _new(arguments: argparse.Namespace) -> int:
    tokens = _file(arguments)
    if arguments.out is not None and fs.exists(arguments.out):
        raise _exists(arguments.out)
    text, token = tokens.new(arguments.name, arguments.scope, _now_ms(), **token_options(arguments))
    if arguments.out is not None:
        try:
            save_token(text, arguments.out)
        except UsageError:
            tokens.revoke(token.id)
            raise
    print_token(arguments, text, token)
    if load_config(arguments.config).in_cluster:
        words = "the token is in this relay's file only; `luxrelay token new` makes one for all"
        print(f"luxrelay: {words}", file=sys.stderr)
    return 0


def save_token(text: str, out: Path) -> None:
    """Write a token to a new file; raises `UsageError`."""
    try:
        write_whole(out, text.encode() + b"\n", fresh=True)
    except FileExistsError as error:
        raise _exists(out) from error
    except OSError as error:
        raise UsageError(
            f"cannot write the token: {error.strerror}", where=str(out), hint="no token was created"
        ) from error


def print_token(arguments: argparse.Namespace, text: str, token: Token) -> None:
    """Print a new token, or the name of its file."""
    if arguments.json:
        print_json(token.view() if arguments.out else {**token.view(), "token": text})
    else:
        print(arguments.out or text)


def _exists(out: Path) -> UsageError:
    return UsageError(
        "the file already exists",
        where=str(out),
        hint="give another with --out; no token was created",
    )


def _list(arguments: argparse.Namespace) -> int:
    config = load_config(arguments.config, os.environ)
    print_tokens(arguments, _revoker(config, _file(arguments)).valid())
    return 0


def print_tokens(arguments: argparse.Namespace, tokens: Sequence[Mapping[str, Any]]) -> None:
    """Print the views of some tokens."""
    if arguments.json:
        print_json(tokens)
    else:
        headings = ("id", "name", "scopes", "made", "expires", "topics")
        print(table(headings, [_row(token) for token in tokens]))


def _revoke(arguments: argparse.Namespace) -> int:
    tokens, config = _file(arguments), load_config(arguments.config, os.environ)
    if config.gossip_peers:
        DataFolder(config.data_dir, config.keys_dir).identity()
    revoker = _revoker(config, tokens)
    revoked = revoker.end_token(arguments.id, _now_ms())
    failures = unconfirmed(config, revoker.tokens, arguments.wait_s)
    return print_revoked_token(arguments, revoked, failures)


def print_revoked_token(
    arguments: argparse.Namespace, token: Mapping[str, Any], unconfirming: list[str]
) -> int:
    """Say that a token is revoked, and where it may not be yet; return the exit code."""
    if arguments.json:
        print_json(token)
    else:
        named = f"{token['id']} ({token['name']})" if "name" in token else token["id"]
        print(printable(f"{named} is revoked") + (" at this relay" if unconfirming else ""))
    return _report(unconfirming + [_AGAIN] * bool(unconfirming))


def _report(failures: list[str]) -> int:
    sys.stderr.writelines(f"luxrelay: {printable(line)}\n" for line in failures)
    return 1 if failures else 0


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _revoke_user(arguments: argparse.Namespace) -> int:
    config = load_config(arguments.config, os.environ)
    user_ids(arguments.user)  # a bad name must create no folder
    DataFolder(config.data_dir, config.keys_dir).identity()
    wait_s = config.gateway.token_lock_ms / 1000
    file = TokenFile(config.tokens_dir, config.gateway.tokens_max, lock_wait_s=wait_s)
    revoker = _revoker(config, file)
    revoked, kinds = revoker.end_user(arguments.user, arguments.days, _now_ms())
    failures = unconfirmed(config, revoker.users, arguments.wait_s)
    return print_revoked_user(arguments, revoked, kinds, failures)


def print_revoked_user(
    arguments: argparse.Namespace,
    revoked: Mapping[str, Any],
    kinds: Sequence[str],
    unconfirming: list[str],
) -> int:
    """Say which of a user's tokens are revoked, and which may still work; return the exit code."""
    name, lines = arguments.user, []
    if kinds:
        until = iso_text(revoked["untilMs"])
        lines.append(f"the {' and '.join(kinds)} of {name} issued up to {until} are revoked")
    if lifted_ms := revoked["liftedBanUntilMs"]:
        lines.append(f"the ban of {name} until {iso_text(lifted_ms)} is lifted")
    if not lines:  # no failure, because a peer may have such a token
        lines.append(
            f"nothing is revoked here: this relay takes no JWTs and has no limited token named "
            f"{name}; its peers revoke any that they have"
        )
    if arguments.json:
        print_json(revoked)
    else:
        sys.stdout.writelines(f"{printable(line)}\n" for line in lines)
    command = "luxrelay node token" if "config" in arguments else "luxrelay token"
    spared = [
        f"the token {each} has that name and still works, because it is not limited to topics; "
        f"end it with `{command} revoke {each}`"
        for each in revoked["unlimitedTokens"]
    ]
    return _report(spared + unconfirming + [_AGAIN] * bool(unconfirming))


def _bans(arguments: argparse.Namespace) -> int:
    revocations = Revocations(load_config(arguments.config, os.environ).data_dir)
    users = None if arguments.user is None else user_ids(arguments.user)
    bans = bans_of(revocations, users, time.time_ns() // 10**6).items()
    if arguments.json:
        print_json([{"user": f"user:{user}", "untilMs": until_ms} for user, until_ms in bans])
    else:
        print(table(("user", "banned until"), [(f"user:{x}", iso_text(y)) for x, y in bans]))
    return 0


def _row(token: Mapping[str, Any]) -> tuple[str, ...]:
    expires = time_text(token["expiresMs"], "%F") if token["expiresMs"] else "never"
    read_only = [*token["readTopics"], *(f"{each}..." for each in token["readTopicPrefixes"])]
    writable = [*token["topics"], *(f"{each}..." for each in token["topicPrefixes"])]
    topics = " ".join([*writable, *(f"{each} (read)" for each in read_only)])
    scopes, made = " ".join(token["scopes"]), time_text(token["createdMs"], "%F")
    return (token["id"], token["name"], scopes, made, expires, printable(topics) or "all")
