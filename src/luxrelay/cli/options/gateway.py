"""Arguments of commands that speak to a node's gateway."""

import argparse
import math
import os
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.system import exposes_secret
from luxrelay.base.parsing.textfile import read_text
from luxrelay.cli.options.arguments import add_context_name, local_path, whole_number
from luxrelay.cli.process.output import printable
from luxrelay.client.connection import (
    CONNECT_S,
    DEFAULT_GATEWAY,
    FAILOVER_S,
    OWN_TOKENS_SENT,
    TOKEN_VARIABLE,
    Connection,
    Contexts,
    RelayContext,
    connect,
    context_token,
    explain_token,
    rereading,
    token_source,
)
from luxrelay.client.http import TIMEOUT_S
from luxrelay.errors import InputError, UsageError

DEFAULT_ADMIN: Final = "127.0.0.1:9644"
"""Where docs and examples let the admin listener listen."""
_TOKEN_BYTES_MAX: Final = 64 * 1024
"""Room for the longest JWT that a relay accepts, in a file of any encoding."""


def add_gateway(parser: argparse.ArgumentParser, *, default: str | None = DEFAULT_GATEWAY) -> None:
    """Add --gateway, --timeout-s, --token-file and --token-in-clear; None asks no node."""
    if default == DEFAULT_GATEWAY:
        add_context(parser)
        parser.set_defaults(prepare=use_context)
    elif default == DEFAULT_ADMIN:
        add_context(parser, "admin listener of a relay: host:port or a URL", DEFAULT_ADMIN)
        parser.set_defaults(prepare=_use_admin_of_context)
    else:
        words = "gateway of a relay: host:port or a URL (default: no relay is contacted)"
        parser.add_argument("--gateway", metavar="ADDRESS", help=words)
        add_context_name(parser, "--gateway")
        parser.set_defaults(prepare=_use_named_context)
    parser.add_argument(
        "--timeout-s",
        type=whole_number(1, 3_600),
        default=int(TIMEOUT_S),
        metavar="N",
        help=(
            "connect and response timeout in seconds; extended while data arrives (default "
            "%(default)s)"
        ),
    )
    add_token(parser)


def add_context(
    parser: argparse.ArgumentParser,
    what: str = "gateway of a relay: host:port or a URL, or several separated by commas",
    default: str = DEFAULT_GATEWAY,
) -> None:
    """Add --gateway and --context, for `use_context`."""
    group = parser.add_mutually_exclusive_group()
    group.add_argument(
        "--gateway",
        metavar="ADDRESS",
        help=f"{what} (default: the current context with its token, else {default})",
    )
    group.add_argument(
        "--context", metavar="NAME", help="use this context instead of the current one"
    )


def use_context(arguments: argparse.Namespace) -> bool:
    """Take address and token from a context unless --gateway is given; False for neither.

    Raises:
        ClientArgumentError: there is no context of the name, or --token-file lacks its relay.
        ClientFileError: the file of contexts cannot be read.

    """
    if arguments.gateway is not None:
        return True
    contexts = Contexts.read()
    context = contexts.chosen(arguments.context, own_token=arguments.token_file is not None)
    if context is None:
        arguments.gateway = DEFAULT_GATEWAY
        return False
    _adopt(arguments, contexts, context, context.urls)
    return True


def context_key(arguments: argparse.Namespace) -> Path | None:
    """Return the signing key that the command's context names, as that of `luxrelay dev` does."""
    return getattr(arguments, "context_key", None)


def _use_named_context(arguments: argparse.Namespace) -> None:
    """Use only a context named by --context, for a command that also works without a relay."""
    if arguments.context:
        use_context(arguments)


def _use_admin_of_context(arguments: argparse.Namespace) -> None:
    """Take the admin listener and the token from a context; raises as `use_context` does."""
    if arguments.gateway is not None:
        return
    contexts, arguments.gateway = Contexts.read(), DEFAULT_ADMIN
    context = contexts.chosen(arguments.context)
    # Without --context, a token of the caller's own has always gone to the default address.
    if context is None or (arguments.token_file is not None and not arguments.context):
        return
    if context.admin:
        _adopt(arguments, contexts, context, [context.admin])
    elif arguments.context or not chosen_token(arguments):
        raise UsageError(
            f"the context {arguments.context or contexts.current} names no admin listener",
            hint="give --gateway, or add the context again with `luxrelay context add --admin`",
        )


def _adopt(
    arguments: argparse.Namespace, contexts: Contexts, context: RelayContext, urls: Sequence[str]
) -> None:
    arguments.gateway, arguments.context_token = ",".join(urls), context.first_token
    arguments.context_key = Path(context.key_file) if context.key_file else None
    arguments.context_urls, arguments.context_owners = urls, context.owners
    arguments.context_tokens = context.own_tokens if urls == context.urls else {}
    arguments.context_name = arguments.context or contexts.current
    arguments.token_in_clear |= context.token_in_clear


def add_token(
    parser: argparse.ArgumentParser,
    default: str = f"the context's token; with --gateway or no context, {TOKEN_VARIABLE}",
) -> None:
    """Add --token-file and --token-in-clear."""
    parser.add_argument(
        "--token-file",
        type=local_path,
        metavar="FILE",
        help=(
            "file that contains the token, or one for each gateway, separated by commas (default: "
            f"{default}; a token is never an argument, which other users could see)"
        ),
    )
    add_token_in_clear(parser)
    parser.set_defaults(
        explain_error=lambda error, given: explain_token(error, chosen_source(given))
    )


def add_token_in_clear(parser: argparse.ArgumentParser) -> None:
    """Add --token-in-clear."""
    parser.add_argument(
        "--token-in-clear",
        action="store_true",
        help=(
            "allow sending the token without TLS to another machine, over an otherwise protected "
            "connection"
        ),
    )


def add_first_contact(parser: argparse.ArgumentParser, default_s: int = 60) -> None:
    """Add --connect-s and --failover-s."""
    parser.add_argument(
        "--connect-s",
        type=whole_number(0, 86_400),
        default=default_s,
        metavar="N",
        help=(
            "seconds to wait for the relay's first response, 0 for no limit; later outages are "
            "waited out (default %(default)s)"
        ),
    )
    parser.add_argument(
        "--failover-s",
        type=whole_number(1, 3_600),
        default=int(FAILOVER_S),
        metavar="N",
        help=(
            "with several relays, seconds before moving on from one that is silent or behind "
            "(default %(default)s)"
        ),
    )


def add_withholding(parser: argparse.ArgumentParser) -> None:
    """Add --withhold-topics, which `chosen_relays` reads."""
    parser.add_argument(
        "--withhold-topics",
        action="store_true",
        help="send only the hash of a topic's name; no pattern matches it, nor a token's prefix",
    )


def chosen_relays(arguments: argparse.Namespace) -> Connection:
    """Return the relays, token and timeouts that the options name."""
    urls = getattr(arguments, "context_urls", arguments.gateway)
    own = own_tokens(arguments, RelayContext.of(urls).urls) if urls else {}
    relays = connect(
        own or urls,
        None if own else chosen_token(arguments),
        token_in_clear=arguments.token_in_clear,
        timeout_s=arguments.timeout_s or TIMEOUT_S,
        connect_s=getattr(arguments, "connect_s", CONNECT_S) or math.inf,
        failover_s=getattr(arguments, "failover_s", FAILOVER_S),
        withhold_topics=getattr(arguments, "withhold_topics", False),
        bound_network=getattr(arguments, "bound_network", None),
    )
    if files := _token_files(arguments):
        by_url = dict(zip(relays.urls, files if own else files * len(relays.urls), strict=False))
        relays = rereading(relays, lambda url: _read_token(arguments, by_url[url]))
    elif name := getattr(arguments, "context_name", ""):
        relays = rereading(relays, partial(context_token, name))
    owners = getattr(arguments, "context_owners", {})
    return replace(relays, token_source=chosen_source(arguments), owners=owners)


def own_tokens(arguments: argparse.Namespace, urls: Sequence[str]) -> dict[str, str]:
    """Return the token of each relay; empty if they share `chosen_token`."""
    if len(files := _token_files(arguments)) < 2:
        return getattr(arguments, "context_tokens", {})
    if not len(files) == len(urls) == len(set(urls)):
        raise UsageError(
            f"{len(files)} token files were given for {len(set(urls))} different relays",
            hint="give one file, or one for each relay in their order",
        )
    return {url: _read_token(arguments, file) for url, file in zip(urls, files, strict=True)}


def _token_files(arguments: argparse.Namespace) -> list[Path]:
    """Return the files that --token-file lists; a file may also have commas in its name."""
    if (given := arguments.token_file) is None:
        return []
    return [given] if os.path.lexists(given) else [Path(each) for each in str(given).split(",")]


def chosen_token(arguments: argparse.Namespace) -> str:
    """Return the token to send; empty without one.

    Raises:
        InputError: the file cannot be read.

    """
    if arguments.token_file is None:
        return getattr(arguments, "context_token", os.environ.get(TOKEN_VARIABLE, "").strip())
    return _read_token(arguments, arguments.token_file)


def _read_token(arguments: argparse.Namespace, file: Path) -> str:
    try:
        token = read_text(file, _TOKEN_BYTES_MAX).strip()
        exposed = exposes_secret(file.stat())
    except OSError as error:
        raise InputError(f"the token cannot be read: {error.strerror}", where=str(file)) from error
    if not (token.isascii() and token.isprintable()):
        raise InputError("the token cannot be read: it is not one line of ASCII", where=str(file))
    # Only a warning: `luxrelay node token new > FILE` makes such a file under the usual umask.
    if exposed and file not in (warned := getattr(arguments, "token_files_warned", ())):
        arguments.token_files_warned = (*warned, file)
        name = printable(str(file))
        print(f"luxrelay: warning: other users can open {name}; chmod 600 it", file=sys.stderr)
    return token


def chosen_source(arguments: argparse.Namespace) -> str:
    """Return in words where `chosen_token` takes the token from."""
    if getattr(arguments, "context_tokens", None) or len(_token_files(arguments)) > 1:
        return OWN_TOKENS_SENT
    if arguments.token_file is not None:
        if not chosen_token(arguments):
            return f"no token was sent: {arguments.token_file} is empty"
        return f"the token in {arguments.token_file} was sent"
    return token_source(chosen_token(arguments), getattr(arguments, "context_name", ""))


def clock_text(clock: Mapping[str, Any]) -> str:
    """Return for people what the peers' clocks say of a node's, as ``/v1/peers`` has it."""
    if not clock["peers"]:
        return "no peer has reported its clock"
    side = "ahead of" if clock["offsetMs"] >= 0 else "behind"
    few = "" if clock["known"] else "; too few peers to be reliable"
    return (
        f"{abs(clock['offsetMs']) / 1000:,.1f} s {side} the median of {clock['peers']}, "
        f"spread {clock['spreadMs'] / 1000:,.1f} s{few}"
    )
