"""`connect`: which relays a program speaks to, and the user's file of named relays (contexts).

A context's token is sent to that context's addresses only, and no other token goes there unless the
caller names that relay. Relays of several operators each have their own token, because a relay
could use any token that it is sent.

Source: docs/tutorial/get-started.md.
"""

import json
import math
import os
import re
import ssl
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Final

from luxrelay.base.os.files import locked, make_folder, write_whole
from luxrelay.base.parsing.text import parse_json
from luxrelay.base.parsing.textfile import read_text
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.firms import ListedFirms
from luxrelay.client.core.network import ChosenChecks
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.http import TIMEOUT_S, AsyncRelayClient, RelayClient
from luxrelay.client.io.credentials import RenewedToken, TokenCallback, checked_endpoint
from luxrelay.client.io.failover import AsyncFailoverClient, FailoverClient, described_limits
from luxrelay.client.io.waiting import StallLimit
from luxrelay.client.state.known_relays import KnownRelays
from luxrelay.client.state.used_topics import UsedTopics
from luxrelay.errors import ClientArgumentError, ClientFileError, ClientRefusedError, LuxRelayError

DEFAULT_GATEWAY: Final = "127.0.0.1:9643"
"""Where docs and examples let a gateway listen."""
TOKEN_VARIABLE: Final = "LUXRELAY_TOKEN"  # noqa: S105  the name of a variable
CONNECT_S: Final = 5.0
"""Seconds for which a relay that has never answered is tried."""
FAILOVER_S: Final = 5.0
"""Seconds after which one of several relays is left if it is silent or behind."""
RELAYS_MAX: Final = 16
"""Addresses of one connection."""
OWN_TOKENS_SENT: Final = "each relay was sent its own token"
_FILE_BYTES_MAX: Final = 1024 * 1024
_SEPARATOR: Final = re.compile(r",\s*(?=https?://|[^/,]+:[0-9]+(?:[/,]|$))")
"""A comma before an address; any other may be part of a URL's path."""

type Tokens = Mapping[str, str | TokenCallback]
"""The token of each address."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Connection:
    """Addresses of relays and credentials, from `connect`. Each client opens its own sockets."""

    url: str
    """The first relay."""
    fallbacks: tuple[str, ...] = ()
    """The relays to use when it fails, in order."""
    token: str | TokenCallback = field(default="", repr=False)
    tls: ssl.SSLContext | None = None
    token_in_clear: bool = False
    timeout_s: float = TIMEOUT_S
    connect_s: float = CONNECT_S
    failover_s: float = FAILOVER_S
    withhold_topics: bool = False
    token_source: str = field(default="", compare=False)
    """Where the token came from, for error messages."""
    tokens: Tokens = field(default_factory=dict, repr=False, hash=False)
    """Each relay's own token, by its address; ``token`` is then empty."""
    _refusing: set[str] = field(default_factory=set, repr=False, compare=False)
    """The relays whose refusal of the token has been logged."""
    _stalls: dict[tuple[str, float], StallLimit] = field(
        default_factory=dict, repr=False, compare=False
    )
    """Shared by its clients, so that only one of them waits for a frozen relay."""
    bound_network: str | None = None
    _saved: Mapping[tuple[str, str], RenewedToken] = field(
        default_factory=dict, repr=False, compare=False
    )
    """The tokens that can be read again, by address and first value: a copy with another address
    or token does not use them."""
    owners: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The address of the owner of each of some topics, as its context names them."""

    @property
    def urls(self) -> tuple[str, ...]:
        """All addresses, in order."""
        return (self.url, *self.fallbacks)

    def client(self) -> RelayClient:
        """Return a blocking client for single calls: queries, heads, receipts.

        With several relays, a call that fails at one is made at the next.
        """
        if self.fallbacks:
            return FailoverClient(self._choice(RelayClient))
        return self._client(RelayClient, self.url, self.timeout_s)

    def async_client(self) -> AsyncRelayClient:
        """Return a client for single calls on asyncio or trio."""
        if self.fallbacks:
            return AsyncFailoverClient(self._choice(AsyncRelayClient))
        return self._client(AsyncRelayClient, self.url, self.timeout_s)

    def _client[Client: RelayClient | AsyncRelayClient](
        self, kind: type[Client], url: str, timeout_s: float
    ) -> Client:
        token = self.tokens.get(url, self.token)
        client = kind(
            url,
            token=token if callable(token) else self._saved.get((url, token), token),
            timeout_s=timeout_s,
            tls=self.tls,
            token_in_clear=self.token_in_clear,
        )
        client._credentials.withholds = self.withhold_topics  # noqa: SLF001
        if self.bound_network is not None:
            client.checks = ChosenChecks(bound_network=self.bound_network)
        return client

    def _choice[Client: RelayClient | AsyncRelayClient](
        self, kind: type[Client]
    ) -> RelayChoice[Client]:
        clients = [self._client(kind, url, self.timeout_s) for url in self.urls]
        probes = [self._client(kind, url, self.failover_s) for url in self.urls]
        stalls = [
            self._stalls.setdefault((url, self.failover_s), StallLimit(self.failover_s))
            for url in self.urls
        ]
        # Behind a reverse proxy, only their paths may tell the relays apart.
        places = [each.endpoint.place + each.endpoint.prefix for each in clients]
        tokens = [self.tokens.get(url, self.token) for url in self.urls]
        fetch = partial(described_limits, clients)
        memory, topics = KnownRelays("firm"), UsedTopics(places[0])
        firms = ListedFirms(places, tokens, fetch, time.monotonic, memory, used=topics)
        for index, (client, probe, place) in enumerate(zip(clients, probes, places, strict=True)):
            client._stall = probe._stall = stalls[index]  # noqa: SLF001
            client._listed = probe._listed = firms, index  # noqa: SLF001
            probe._credentials.on_refusal = partial(self._log_refusal, place)  # noqa: SLF001
        return RelayChoice(
            clients,
            places,
            probes,
            self.failover_s,
            stalls,
            clock=time.monotonic,
            shares_token=not self.tokens,
        )

    def _log_refusal(self, place: str, error: ClientRefusedError) -> None:
        """Warn once, since the application never sees the errors of questions to other relays."""
        # A shared token lacks the same scopes at the current relay, which reports that.
        if (error.status == 401 or self.tokens) and place not in self._refusing:
            self._refusing.add(place)
            words = "relay %s refuses the token, so it can neither check nor replace another: %s"
            LOG.warning(words, place, error.what)


def connect(
    url: str | Sequence[str] | Tokens | None = None,
    token: str | TokenCallback | None = None,
    *,
    context: str | None = None,
    tls: ssl.SSLContext | None = None,
    token_in_clear: bool = False,
    timeout_s: float = TIMEOUT_S,
    connect_s: float = CONNECT_S,
    failover_s: float = FAILOVER_S,
    withhold_topics: bool = False,
    bound_network: str | None = None,
) -> Connection:
    """Describe the relays that publishers, subscribers and channels should use.

    Nothing is sent until one of them is opened, and there is nothing to close.

    Args:
        url: ``host:port`` of the gateway, or its http or https URL. Several relays of one network
            are a list, or are separated by commas: the first is used until it fails, then the next.
            A mapping from addresses to tokens sends each relay its own token and no other.
            By default the current context, or ``127.0.0.1:9643`` if there is none.
        token: Bearer token, sent to each of the relays. By default the context's token if a context
            is used, otherwise ``LUXRELAY_TOKEN``. A function that returns one, which may be
            ``async``, is called before the first request and again when a relay refuses the token
            or its scope. It returns None if the user has logged out. A context is read again
            likewise. With either, an expired or revoked token is waited for like an absent relay.
        context: Name of a context to use instead of the current one.
        tls: SSL context for https; by default the system's authorities and those in the file
            ``LUXRELAY_CA_FILE`` are trusted.
        token_in_clear: Allow sending the token to another machine without TLS.
        timeout_s: Timeout for connecting and for each response, seconds.
        connect_s: Seconds to keep retrying a relay that has not answered yet.
        failover_s: Seconds after which one of several relays is left if it is silent or behind.
        withhold_topics: Send only the hashes of topics' names, except to join a group. Such a
            topic is not listed, and matches no pattern and no prefix in a token.
        bound_network: The network's name if its signatures are bound, or ``""`` if they are not.
            By default, what most of the relays that answer say.

    Raises:
        ClientArgumentError: the address or token is invalid, the context does not exist, or a token
            was given without naming its relay while a context is current.
        ClientFileError: the contexts file cannot be read.
    """
    if url is not None and context is not None:
        raise ClientArgumentError("give either an address or a context, not both", hint="give one")
    if not 0 < failover_s < math.inf:
        raise ClientArgumentError("a number of seconds above zero is expected", where="failover_s")
    if token is not None and any(isinstance(each, Mapping) for each in (url, token)):
        raise ClientArgumentError(
            "tokens for single relays belong to their addresses",
            where="token",
            hint='give only {"https://relay-1": token_1, "https://relay-2": token_2}',
        )
    contexts = Contexts.read() if url is None else Contexts()
    chosen = contexts.chosen(context, own_token=bool(token))
    name = (context or contexts.current) if chosen else ""
    if chosen is None:
        variable = os.environ.get(TOKEN_VARIABLE, "").strip()
        listed = list(url) if isinstance(url, Mapping) else url
        chosen = RelayContext.of(DEFAULT_GATEWAY if listed is None else listed, variable)
    is_of_context = bool(name) and token is None
    tokens = url if isinstance(url, Mapping) else chosen.own_tokens if token is None else {}
    source = "the token given to connect() was sent" if token else "no token was sent"
    if tokens:
        token, source = "", OWN_TOKENS_SENT
    elif token is None:
        token, source = chosen.token, token_source(chosen.token, name)
    in_clear = token_in_clear or chosen.token_in_clear
    _check_addresses(chosen.urls, token, tokens, token_in_clear=in_clear)
    # Relays with the same callback share its calls.
    renewed = {id(own): RenewedToken.of(own) for own in tokens.values() if callable(own)}
    connection = Connection(
        url=chosen.url,
        fallbacks=chosen.fallbacks,
        token=RenewedToken.of(token) if callable(token) else token,
        tls=tls,
        token_in_clear=in_clear,
        timeout_s=timeout_s,
        connect_s=connect_s,
        failover_s=failover_s,
        withhold_topics=withhold_topics,
        bound_network=bound_network,
        token_source=source,
        owners=chosen.owners,
        tokens={address: renewed.get(id(own), own) for address, own in tokens.items()},
    )
    return rereading(connection, partial(context_token, name)) if is_of_context else connection


def rereading(connection: Connection, read: Callable[[str], str]) -> Connection:
    """Return a connection that calls ``read`` with a relay's address after its token is refused."""
    saved = {
        (url, token): RenewedToken.saved(token, partial(read, url))
        for url in connection.urls
        if (token := connection.tokens.get(url, connection.token)) and isinstance(token, str)
    }
    return replace(connection, _saved=saved)


def context_token(name: str, url: str) -> str:
    """Return the token that a context has now for an address; empty if it no longer lists that."""
    if (context := Contexts.read().named.get(name)) is None:
        return ""
    if url in context.urls:
        return context.own_tokens.get(url, context.token)
    return context.first_token if url == context.admin else ""


def _check_addresses(
    urls: Sequence[str], token: str | TokenCallback, tokens: Tokens, *, token_in_clear: bool
) -> None:
    given: Mapping[str, object] = tokens
    if wrong := [url for url, own in given.items() if not (isinstance(own, str) or callable(own))]:
        hint = 'give a str or a function; "" sends none'
        raise ClientArgumentError("the relay's token is missing", where=wrong[0][:100], hint=hint)
    check = partial(checked_endpoint, token_in_clear=token_in_clear)
    endpoints = [replace(check(url, tokens.get(url, token)), token="") for url in urls]
    for index, endpoint in enumerate(endpoints):
        if endpoint in endpoints[:index]:
            raise ClientArgumentError(
                "a relay is listed twice", where=urls[index][:100], hint="list each relay once"
            )


def token_source(token: str, context: str) -> str:
    """Return in words which token is sent: that of a context, or without one the variable's."""
    if context:
        ignored = f" (a context ignores {TOKEN_VARIABLE})" if os.environ.get(TOKEN_VARIABLE) else ""
        if token:
            return f"the token of context {context} was sent{ignored}"
        return f"no token was sent: context {context} has none{ignored}"
    if token:
        return f"the token in {TOKEN_VARIABLE} was sent"
    return (
        f"no token was sent: {TOKEN_VARIABLE} is not set, and no context is used (--gateway or an "
        "address bypasses contexts)"
    )


def explain_token(error: BaseException, source: str) -> None:
    """Make the hint of a refused token say which one was sent; other errors stay as they are."""
    if not isinstance(error, ClientRefusedError) or not source:
        return
    if error.problem.get("code") in ("gateway.token", "gateway.scope"):
        error.hint = (
            f"{source}; give one that allows the call with --token-file, connect(url, token) or "
            "`luxrelay context add`; `luxrelay node token new` makes one"
        )


def config_folder() -> Path:
    """Return the user's folder for contexts and the default key; it may not exist.

    Raises:
        ClientFileError: the user has no home, and ``XDG_CONFIG_HOME`` is not set.

    """
    return _user_folder("XDG_CONFIG_HOME", "~/.config")


def _user_folder(variable: str, default: str) -> Path:
    try:
        return Path(os.environ.get(variable) or default).expanduser() / "luxrelay"
    except RuntimeError:  # HOME is not set, and the user id is not in the password file
        raise ClientFileError(
            "this user has no home folder",
            where=f"{default}/luxrelay",
            hint=f"set HOME or {variable} to a writable folder",
        ) from None


@dataclass(frozen=True, slots=True)
class RelayContext:
    """One or more relays that the user has given a name."""

    url: str
    token: str = field(default="", repr=False)
    token_in_clear: bool = False
    fallbacks: tuple[str, ...] = ()
    """The relays after the first."""
    admin: str = ""
    """The admin listener of the first relay, for commands; empty if it is not known."""
    sync: str = ""
    """Its sync port, likewise."""
    tokens: tuple[str, ...] = field(default=(), repr=False)
    """One for each relay, if they share none; ``token`` is then empty."""
    key_file: str = ""
    """The signing key for changes and erasures; only `luxrelay dev` names one."""
    owners: Mapping[str, str] = field(default_factory=dict, hash=False)
    """The address of the owner of each of some topics, in hex."""

    @classmethod
    def of(
        cls, urls: str | Sequence[str], token: str = "", *, token_in_clear: bool = False
    ) -> RelayContext:
        """Return the context of a list of addresses, or of addresses separated by commas.

        Raises:
            ClientArgumentError: there is no address, or there are more than `RELAYS_MAX`.
        """
        listed: object = _SEPARATOR.split(urls, RELAYS_MAX) if isinstance(urls, str) else urls
        if not (
            isinstance(listed, Sequence)
            and 0 < len(listed) <= RELAYS_MAX
            and all(isinstance(each, str) for each in listed)
        ):
            raise ClientArgumentError(
                f"1 to {RELAYS_MAX} addresses are expected",
                where="url",
                hint='give "host:port", or a list such as ["relay-1:9643", "relay-2:9643"]',
            )
        return cls(listed[0], token, token_in_clear, tuple(listed[1:]))

    @property
    def urls(self) -> tuple[str, ...]:
        """All addresses, in order."""
        return (self.url, *self.fallbacks)

    @property
    def own_tokens(self) -> dict[str, str]:
        """``tokens`` by address."""
        return dict(zip(self.urls, self.tokens, strict=False))

    @property
    def first_token(self) -> str:
        """The token of the first relay."""
        return self.tokens[0] if self.tokens else self.token


@dataclass(slots=True)
class Contexts:
    """The user's named relays and the current choice, as stored in ``contexts.json``."""

    current: str = ""
    named: dict[str, RelayContext] = field(default_factory=dict)

    @staticmethod
    def path() -> Path:
        """Return where the file is."""
        return config_folder() / "contexts.json"

    @classmethod
    def read(cls) -> Contexts:
        """Return the user's contexts; none without a file.

        Raises:
            ClientFileError: the file is damaged, or others may open it.

        """
        try:
            path = cls.path()
        except ClientFileError:  # a user without a home has no contexts
            return cls()
        with file_errors(path, "contexts"):
            if not os.access(path, os.F_OK):
                return cls()
            parsed = parse_json(read_text(path, _FILE_BYTES_MAX, private=True))
            named = {
                name: RelayContext(
                    str(each["url"]),
                    str(each["token"]),
                    each["token_in_clear"] is True,
                    tuple(map(str, each.get("fallbacks", ()))),
                    str(each.get("admin", "")),
                    str(each.get("sync", "")),
                    tuple(map(str, each.get("tokens", ()))),
                    str(each.get("key_file", "")),
                    {topic: str(owner) for topic, owner in each.get("owners", {}).items()},
                )
                for name, each in parsed["named"].items()
            }
            return cls(str(parsed["current"]), named)

    @classmethod
    @contextmanager
    def changed(cls) -> Iterator[Contexts]:
        """Yield the contexts under a lock, then write them; errors are those of `read`."""
        path = cls.path()
        with file_errors(path, "contexts"):
            make_folder(path.parent)
            with locked(path.with_suffix(".lock")):
                contexts = cls.read()
                yield contexts
                write_whole(path, json.dumps(asdict(contexts), indent=1).encode() + b"\n")

    def chosen(self, name: str | None, *, own_token: bool = False) -> RelayContext | None:
        """Return the context of a name, or the current one if there is one.

        Raises:
            ClientArgumentError: no context has the name; or the caller has its ``own_token`` and
                names no relay, while the current one is not at the default address; or has one
                token for relays that share none.

        """
        if name is not None and name not in self.named:
            raise ClientArgumentError(
                f"there is no context {name!r}",
                where=f"known: {', '.join(sorted(self.named)) or 'none'}",
                hint="add it with `luxrelay context add`",
            )
        found = self.named.get(name or self.current)
        if own_token and name is None and found is not None and found.urls != (DEFAULT_GATEWAY,):
            raise ClientArgumentError(
                "a token was given without a relay",
                where=f"the current context is {self.current}, at {found.url}",
                hint=(
                    "name the address (--gateway) or the context (--context) that the token "
                    "belongs to"
                ),
            )
        if own_token and found is not None and found.tokens:
            raise ClientArgumentError(
                "the context has a token for each relay, which one token cannot replace",
                where=f"context {name}",
                hint="leave the token out, or name the relays with their tokens",
            )
        return found

    def put(self, name: str, context: RelayContext) -> None:
        """Add or replace a context.

        Raises:
            ClientArgumentError: name, address or token cannot be used.

        """
        if not re.fullmatch(r"\w[\w.-]{0,63}", name):
            raise ClientArgumentError(
                f"{name[:80]!r} is not a valid context name",
                hint="use 1 to 64 letters, digits, _ . or -",
            )
        in_clear = context.token_in_clear
        _check_addresses(context.urls, context.token, context.own_tokens, token_in_clear=in_clear)
        if context.admin:
            checked_endpoint(context.admin, context.first_token, token_in_clear=in_clear)
        self.named[name] = context


@contextmanager
def file_errors(path: Path, what: str) -> Iterator[None]:
    """Turn what reading, parsing or writing a file of ``what`` raises into `ClientFileError`."""
    try:
        yield
    except LuxRelayError:
        raise
    except OSError as error:
        raise ClientFileError(
            f"the file of {what} cannot be used: {error.strerror}", where=str(path)
        ) from error
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise ClientFileError(f"the file of {what} is damaged", where=str(path)) from error
