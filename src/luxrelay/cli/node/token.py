"""node token new, list, revoke, revoke-user, bans: tokens of a node's gateway.

The commands change the token file in the node's data folder; a running node knows a new token at
once and forgets a revoked one within a second. A revocation succeeds once the relay's peers have
saved it.
"""

import argparse
import os
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.base.parsing.text import is_text
from luxrelay.base.times import iso_text, time_text
from luxrelay.cli.node.revocation_confirmations import unconfirmed
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.process.output import print_json, printable, table
from luxrelay.errors import GatewayError, TokenFileError, UsageError
from luxrelay.node.changes.book import cluster_tokens
from luxrelay.node.changes.file import read_changes
from luxrelay.node.config.loading import NodeConfig, load_config
from luxrelay.node.core.access.revocations import USER_ID, Revocations, RevokedUsers, user_id
from luxrelay.node.core.access.revoked_tokens import RevokedTokens
from luxrelay.node.core.access.tokens import Token, TokenFile
from luxrelay.node.folder import DataFolder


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
    revoke.add_argument(
        "id", metavar="ID", help="the token's id, 8 hex digits, or its name if no other has it"
    )
    revoke_user = add_command(
        commands,
        "revoke-user",
        "end the tokens and connections of one end user, at this relay and its peers",
        "luxrelay node token revoke-user --config relay.toml alice",
        _revoke_user,
    )
    revoke_user.add_argument(
        "user",
        metavar="USER",
        help="the subject of JWTs, the name of limited tokens, or a group's owner as user:ID",
    )
    revoke_user.add_argument(
        "--days",
        type=whole_number(1, 3650),
        default=0,
        metavar="N",
        help="also refuse the tokens that are issued in the next N days; the command without "
        "this option lifts that",
    )
    for command in (revoke, revoke_user):
        command.add_argument(
            "--wait-s",
            type=whole_number(0, 86_400),
            default=15,
            metavar="N",
            help="seconds to wait for the peers to confirm, before it exits with 1 (default: 15)",
        )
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


def _with_revocations(config: NodeConfig, tokens: TokenFile) -> RevokedTokens:
    signed = cluster_tokens(config, read_changes(config.data_dir).changes)
    has_peers = bool(config.gossip_peers)
    return RevokedTokens(config.data_dir, tokens, has_peers=has_peers, signed=lambda: signed)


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
    tokens = _with_revocations(config, _file(arguments)).valid()
    users = Revocations(config.data_dir)
    users.check()
    tokens = [each for each in tokens if not _is_of_a_revoked_user(each, users.current())]
    if arguments.json:
        print_json([token.view() for token in tokens])
        return 0
    headings = ("id", "name", "scopes", "made", "expires", "topics")
    print(table(headings, [_row(token) for token in tokens]))
    return 0


def _is_of_a_revoked_user(token: Token, users: RevokedUsers) -> bool:
    """Return whether `revoke-user` has ended a token; it can remove none from a signed change."""
    revocation = users.get(user_id(token.name))
    return bool(token.limit) and revocation is not None and token.created_ms <= revocation.until_ms


def _revoke(arguments: argparse.Namespace) -> int:
    tokens, config = _file(arguments), load_config(arguments.config, os.environ)
    if config.gossip_peers:
        DataFolder(config.data_dir, config.keys_dir).identity()
    revoked = _with_revocations(config, tokens)
    arguments.id = _id_of(arguments.id, revoked)
    # A repeated command only waits again.
    token = None if revoked.has(arguments.id) else revoked.revoke_token(arguments.id, _now_ms())
    failures = unconfirmed(config, revoked, arguments.wait_s)
    if arguments.json:
        print_json({"id": arguments.id} if token is None else token.view())
    else:
        named = arguments.id if token is None else f"{token.id} ({token.name})"
        print(f"{named} is revoked" + (" at this relay" if failures else ""))
    return _report(failures)


def _id_of(given: str, revoked: RevokedTokens) -> str:
    """Return the id of the token with a name; an id, or an unknown text, is returned as it is."""
    tokens = revoked.valid()
    if revoked.has(given) or any(each.id == given for each in tokens):
        return given
    named = [each.id for each in tokens if each.name == given]
    if len(named) > 1:
        hint = f"give one of their ids: {', '.join(named)}"
        raise UsageError(f"{len(named)} tokens have this name", where=given, hint=hint)
    return named[0] if named else given


def _report(failures: list[str]) -> int:
    sys.stderr.writelines(f"luxrelay: {printable(line)}\n" for line in failures)
    return 1 if failures else 0


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


def _revoke_user(arguments: argparse.Namespace) -> int:
    name, config = arguments.user, load_config(arguments.config, os.environ)
    users = _ids_of(name)
    DataFolder(config.data_dir, config.keys_dir).identity()
    gateway, wait_s = config.gateway, config.gateway.token_lock_ms / 1000
    revocations, now_ms = Revocations(config.data_dir, lock_wait_s=wait_s), time.time_ns() // 10**6
    banned_ms = max(_bans_of(revocations, users, now_ms).values(), default=0)
    for user in users:
        made = revocations.revoke(
            user, now_ms, arguments.days * 86_400_000, gateway.jwt_lifetime_max_ms
        )
    # Also from the token file, which may outlast the data folder.
    tokens, removed = TokenFile(config.tokens_dir, gateway.tokens_max, lock_wait_s=wait_s), []
    named = [
        token for token in _with_revocations(config, tokens).valid() if user_id(token.name) in users
    ]
    limited, spared = [x.id for x in named if x.limit], [x.id for x in named if not x.limit]
    for token_id in limited:
        # In a container the file is read-only, and a token of the cluster is in none.
        with suppress(TokenFileError, GatewayError):
            removed.append(tokens.revoke(token_id).id)
    lifted_ms = banned_ms if banned_ms > made.until_ms else None
    kinds = ["JWTs"] * bool(gateway.jwt_issuer) + ["limited tokens"] * bool(
        limited or arguments.days
    )
    lines = []
    if kinds:
        lines.append(
            f"the {' and '.join(kinds)} of {name} issued up to {iso_text(made.until_ms)} are "
            "revoked"
        )
    if lifted_ms:
        lines.append(f"the ban of {name} until {iso_text(lifted_ms)} is lifted")
    failures = [
        f"the token {each} has that name and still works, because it is not limited to topics; "
        f"end it with `luxrelay node token revoke {each}`"
        for each in spared
    ]
    failures += unconfirmed(config, revocations, arguments.wait_s)
    if not lines:  # no failure, because a peer may have such a token
        lines.append(
            f"nothing is revoked here: this relay takes no JWTs and has no limited token named "
            f"{name}; its peers revoke any that they have"
        )
    if arguments.json:
        said = {"user": name, "untilMs": made.until_ms, "removedTokens": removed}
        print_json(said | {"unlimitedTokens": spared, "liftedBanUntilMs": lifted_ms})
    else:
        sys.stdout.writelines(f"{printable(line)}\n" for line in lines)
    return _report(failures)


def _bans(arguments: argparse.Namespace) -> int:
    revocations = Revocations(load_config(arguments.config, os.environ).data_dir)
    users = None if arguments.user is None else _ids_of(arguments.user)
    bans = _bans_of(revocations, users, time.time_ns() // 10**6).items()
    if arguments.json:
        print_json([{"user": f"user:{user}", "untilMs": until_ms} for user, until_ms in bans])
    else:
        print(table(("user", "banned until"), [(f"user:{x}", iso_text(y)) for x, y in bans]))
    return 0


def _ids_of(name: str) -> list[str]:
    """Return the ids that a name may mean: a subject can look like a group's owner."""
    if not name or not is_text(name):
        raise UsageError("expected a subject or a token's name", where="USER")
    kind, _, owner = name.partition(":")
    return [user_id(name), *([owner] if kind == "user" and USER_ID.fullmatch(owner) else [])]


def _bans_of(revocations: Revocations, users: list[str] | None, now_ms: int) -> dict[str, int]:
    """Return the ends of the bans in force, of some users or of all."""
    revocations.check()
    return {
        user: each.until_ms
        for user, each in revocations.current().items()
        if each.until_ms > max(now_ms, each.made_ms) and (users is None or user in users)
    }


def _row(token: Token) -> tuple[str, ...]:
    expires = time_text(token.expires_ms, "%F") if token.expires_ms else "never"
    read_only = [*token.read_topics, *(f"{each}..." for each in token.read_topic_prefixes)]
    writable = [*token.topics, *(f"{each}..." for each in token.topic_prefixes)]
    topics = " ".join([*writable, *(f"{each} (read)" for each in read_only)])
    scopes, made = " ".join(token.scopes), time_text(token.created_ms, "%F")
    return (token.id, token.name, scopes, made, expires, printable(topics) or "all")
