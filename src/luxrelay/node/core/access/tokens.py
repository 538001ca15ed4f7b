"""Bearer tokens: made once, shown once, kept as hashes, with scopes and rates of their own.

A token is ``lrt_`` + id (8 hex digits) + ``_`` + 32 random bytes in base64url. The file keeps
SHA3-256 over it: 256 random bits need no slow hash. Whoever may write the file may do everything,
so it has mode 0600. The node reads it again when it has changed, so a revoked token ends within
``RELOAD_S``.

A file has the lowest version that its tokens allow: 2 if one is limited to topics, and 3 if one has
read-only topics. A reader refuses a higher version whole, and so never gives a token more rights.

Source: docs/reference/http.md; decisions J10.
"""

import hashlib
import hmac
import json
import re
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os.files import LOCK_WAIT_S, locked, make_folder, read_bounded, write_whole
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.errors import GatewayError, TokenFileError
from luxrelay.node.core.access.auth import Caller, Scope
from luxrelay.node.core.access.topic_limit import TopicLimit

TOKENS_FILE: Final = "tokens.json"
RELOAD_S: Final = 1.0
"""Seconds between two checks of the file for changes."""
_TOKEN: Final = re.compile(r"lrt_([0-9a-f]{8})_[A-Za-z0-9_-]{43}", re.ASCII)
_NAME: Final = re.compile(r"[A-Za-z0-9._@ -]{1,64}", re.ASCII)
_FILE_BYTES_MAX: Final = 64 * 1024 * 1024
_VERSION: Final = 3
_LIMIT_FIELDS: Final = {
    "topics": 2,
    "topic_prefixes": 2,
    "read_topics": 3,
    "read_topic_prefixes": 3,
}
"""Maps the fields, in the order of `TopicLimit.of`, to the version of the file that brought
each."""
_DAY_MS: Final = 86_400_000
_RATE_MAX: Final = 2**40


@dataclass(frozen=True, slots=True, kw_only=True)
class Token:
    """The stored record of a token, which has only the hash of its text."""

    id: str
    """8 hex digits, part of the token itself."""
    name: str
    """Whose it is, for people."""
    scopes: tuple[str, ...]
    """Any of ``read``, ``publish`` and ``admin``."""
    hash: str
    """SHA3-256 of the token, hex."""
    created_ms: int
    """Unix milliseconds."""
    expires_ms: int = 0
    """Unix milliseconds; 0 for never."""
    requests_per_s: int = 0
    """Its own rate; 0 for the gateway's."""
    publish_bytes_per_s: int = 0
    """Its own rate; 0 for the gateway's."""
    topics: tuple[str, ...] = ()
    """The topics that it is limited to, with those of ``topic_prefixes``; neither for all."""
    topic_prefixes: tuple[str, ...] = ()
    read_topics: tuple[str, ...] = ()
    """Further topics that it may only read, with those of ``read_topic_prefixes``."""
    read_topic_prefixes: tuple[str, ...] = ()

    @property
    def limit(self) -> TopicLimit | None:
        """The topics to which the token is limited; None for every topic."""
        lists = self.topics, self.topic_prefixes, self.read_topics, self.read_topic_prefixes
        return _limit_of(*lists) if any(lists) else None

    def __post_init__(self) -> None:
        """Refuse what is no token.

        Raises:
            ValueError: a field does not fit.

        """
        if not re.fullmatch(r"[0-9a-f]{8}", self.id, re.ASCII):
            raise ValueError("an id has 8 hex digits")
        if not re.fullmatch(r"[0-9a-f]{64}", self.hash, re.ASCII):
            raise ValueError("a hash has 64 hex digits")
        if not _NAME.fullmatch(self.name):
            raise ValueError("a name has 1 to 64 of A-Z a-z 0-9 . _ @ space -")
        known = {scope.value for scope in Scope if scope is not Scope.NOTHING}
        if not self.scopes or not set(self.scopes) <= known:
            raise ValueError("scopes are read, publish and admin; one at least")
        for value in (
            self.created_ms,
            self.expires_ms,
            self.requests_per_s,
            self.publish_bytes_per_s,
        ):
            if type(value) is not int or not 0 <= value < _RATE_MAX**2:
                raise ValueError("times and rates are whole numbers from 0")
        if self.limit is not None and Scope.ADMIN.value in self.scopes:
            raise ValueError("a token that is limited to topics cannot have the scope admin")

    def view(self) -> dict[str, Any]:
        """Return what may be shown: everything but the hash."""
        return {
            "id": self.id,
            "name": self.name,
            "scopes": list(self.scopes),
            "createdMs": self.created_ms,
            "expiresMs": self.expires_ms,
            "requestsPerS": self.requests_per_s,
            "publishBytesPerS": self.publish_bytes_per_s,
            "topics": list(self.topics),
            "topicPrefixes": list(self.topic_prefixes),
            "readTopics": list(self.read_topics),
            "readTopicPrefixes": list(self.read_topic_prefixes),
        }


_limit_of: Final = lru_cache(maxsize=1024)(TopicLimit.of)


def _version_of(token: Token) -> int:
    return max((v for name, v in _LIMIT_FIELDS.items() if getattr(token, name)), default=1)


def entry_of(token: Token) -> dict[str, Any]:
    """Return a token as its file and a change have it."""
    version = _version_of(token)
    return {k: v for k, v in asdict(token).items() if _LIMIT_FIELDS.get(k, 1) <= version}


def token_of(entry: dict[str, Any]) -> Token:
    """Undo `entry_of`; raises one of a handful of built-in errors."""
    if not entry.keys().isdisjoint(_LIMIT_FIELDS):  # emptied lists must not mean every topic
        TopicLimit.of(*(entry.get(name, ()) for name in _LIMIT_FIELDS))
        entry = entry | {name: tuple(entry.get(name, ())) for name in _LIMIT_FIELDS}
    return Token(**{**entry, "scopes": tuple(entry["scopes"])})


def _digest(text: str) -> str:
    return hashlib.sha3_256(b"luxrelay.token.v1" + text.encode()).hexdigest()


def new_token(
    name: str,
    scopes: Sequence[str],
    now_ms: int,
    *,
    days: int = 0,
    requests_per_s: int = 0,
    publish_bytes_per_s: int = 0,
    topics: Sequence[str] = (),
    topic_prefixes: Sequence[str] = (),
    read_topics: Sequence[str] = (),
    read_topic_prefixes: Sequence[str] = (),
) -> tuple[str, Token]:
    """Return a new token's text and its entry; raises `GatewayError` if a value does not fit."""
    identity = secrets.token_hex(4)
    random = urlsafe_b64encode(secrets.token_bytes(32)).decode().rstrip("=")
    text = f"lrt_{identity}_{random}"
    try:
        return text, Token(
            id=identity,
            name=name,
            scopes=tuple(dict.fromkeys(scopes)),
            hash=_digest(text),
            created_ms=now_ms,
            expires_ms=now_ms + days * _DAY_MS if days else 0,
            requests_per_s=requests_per_s,
            publish_bytes_per_s=publish_bytes_per_s,
            topics=tuple(dict.fromkeys(topics)),
            topic_prefixes=tuple(dict.fromkeys(topic_prefixes)),
            read_topics=tuple(dict.fromkeys(read_topics)),
            read_topic_prefixes=tuple(dict.fromkeys(read_topic_prefixes)),
        )
    except ValueError as error:
        raise GatewayError(str(error), where="token") from error


def with_text(token: Token, text: str) -> Token | None:
    """Return the entry that a token would have with another text; None if that is no token."""
    found = _TOKEN.fullmatch(text)
    return replace(token, id=found[1], hash=_digest(text)) if found else None


def _tokens_of(data: bytes, path: Path) -> dict[str, Token]:
    """Return the tokens of a file's bytes; raises one of a handful of errors without."""
    loaded = parse_json(data)
    if not isinstance(loaded, dict):
        raise ValueError("expected a JSON object")  # noqa: TRY004  a fault of the file
    check_version(
        loaded["version"],
        supported=_VERSION,
        name="the token file",
        where=path,
        error=TokenFileError,
    )
    if set(loaded) != {"version", "tokens"}:
        raise ValueError("expected an object with version and tokens")
    entries = loaded["tokens"]
    if not isinstance(entries, list) or not all(isinstance(each, dict) for each in entries):
        raise ValueError("tokens is no list of objects")
    tokens = [token_of(entry) for entry in entries]
    known = {token.id: token for token in tokens}
    if len(known) != len(tokens):
        raise ValueError("an id occurs twice")
    return known


class TokenFile:
    """The tokens of one node; any thread, and the command beside a running node, may call it."""

    def __init__(
        self,
        data_dir: Path,
        tokens_max: int,
        *,
        lock_wait_s: float = LOCK_WAIT_S,
        signed: Callable[[], Mapping[str, Token]] = dict,
    ) -> None:
        """Use the file in ``data_dir``; it need not exist.

        Args:
            data_dir: The node's data folder.
            tokens_max: Most tokens of the file.
            lock_wait_s: How long to wait for another writer, seconds.
            signed: Returns the cluster's tokens, which are valid beside those of the file.

        """
        self._lock_wait_s = lock_wait_s
        self._signed = signed
        self.fault = ""
        """Why the file cannot be read since it changed last; empty while it can."""
        self._path = data_dir / TOKENS_FILE
        self._max = tokens_max
        self._known: dict[str, Token] = {}
        self._stamp: tuple[int, int, int] | None = None
        self._looked = float("-inf")
        self._checked = False

    def list(self) -> list[Token]:
        """Return the tokens of the file, oldest first.

        Raises:
            TokenFileError: the file cannot be read or holds something else.

        """
        return list(self._read().values())

    def new(self, name: str, scopes: Sequence[str], now_ms: int, **more: Any) -> tuple[str, Token]:
        """Return a new token's text, which is kept nowhere, and its entry; see `new_token`.

        Raises:
            GatewayError: a value does not fit, or there are ``tokens_max`` tokens.
            TokenFileError: the file cannot be read or written.

        """
        with self._locked():
            tokens = self._read()
            if len(tokens) >= self._max:
                raise GatewayError(
                    f"there are {len(tokens)} tokens", where="tokens", hint="revoke one first"
                )
            text, token = new_token(name, scopes, now_ms, **more)
            while token.id in tokens:
                text, token = new_token(name, scopes, now_ms, **more)
            self._write({**tokens, token.id: token})
        return text, token

    def revoke(self, identity: str) -> Token:
        """Return the token with this id, which is valid no longer.

        Raises:
            GatewayError: there is none (``gateway.absent``).
            TokenFileError: the file cannot be read or written.

        """
        with self._locked():
            tokens = self._read()
            token = tokens.pop(identity, None)
            if token is None:
                raise GatewayError(
                    "there is no such token",
                    where=identity[:20],
                    hint="`luxrelay node token list` and GET /admin/v1/tokens show the ids",
                    code="gateway.absent",
                )
            self._write(tokens)
        return token

    def caller(self, text: str, now_ms: int, now: float) -> Caller:
        """Return who sent a token.

        A token that is not known may have been made a moment ago: for it the file is looked at
        again, for known ones once in ``RELOAD_S`` seconds.

        Raises:
            GatewayError: it is unknown or has expired (``gateway.token``).
            TokenFileError: the file cannot be read.

        """
        found = _TOKEN.fullmatch(text)
        token = self._token(found[1], now) if found else None
        expected = token.hash if token else "0" * 64
        fits = hmac.compare_digest(_digest(text[:128]), expected)
        if token is None or not fits:
            raise GatewayError(
                "this node does not know the token: it was revoked, or is not of this node",
                where=f"token {found[1]}" if found else "",
                code="gateway.token",
            )
        if token.expires_ms and token.expires_ms <= now_ms:
            raise GatewayError(
                "the token has expired", where=f"token {token.id}", code="gateway.token"
            )
        return Caller(
            key=token.id.encode(),
            scopes=frozenset(map(Scope, token.scopes)),
            name=token.name,
            requests_per_s=token.requests_per_s,
            publish_bytes_per_s=token.publish_bytes_per_s,
            topics=token.limit,
            expires_ms=token.expires_ms,
            issued_ms=token.created_ms,
        )

    def holds(self, key: bytes, now_ms: int, now: float) -> bool:
        """Return whether the token of a caller is neither revoked nor expired.

        While the file cannot be read, the tokens that were read last apply.
        """
        try:
            known = self._current(now)
        except TokenFileError:
            known = self._known
        identity = key.decode("ascii", "replace")
        token = self._signed().get(identity) or known.get(identity)
        return token is not None and not 0 < token.expires_ms <= now_ms

    def _token(self, identity: str, now: float) -> Token | None:
        if token := self._signed().get(identity):
            return token
        return self._current(now).get(identity) or self._current(now, 0.0).get(identity)

    def _current(self, now: float, age_s: float = RELOAD_S) -> dict[str, Token]:
        if self.fault:  # a guesser does not have the same broken file read for each guess
            age_s = RELOAD_S
        if now - self._looked >= age_s:
            self._looked = now
            try:
                stamp = self._look()
                if stamp != self._stamp:
                    self._known = self._read()
                    self._stamp = stamp
            except TokenFileError as error:
                self.fault = str(error)
                if not self._checked:
                    raise
            else:
                self.fault, self._checked = "", True
        elif (
            self.fault and not self._checked
        ):  # nothing is known, not even which tokens are invalid
            raise TokenFileError(self.fault, where=str(self._path))
        return self._known

    def look(self, now: float) -> str:
        """Reload the file if it has changed; return why it is unusable, or an empty string."""
        with suppress(TokenFileError):
            self._current(now, 0.0)
        return self.fault

    def check(self) -> None:
        """Read the file, as a node does when it starts.

        A damaged file is an error and does not count as empty. If it is damaged while the node
        runs, the tokens stay as they were and `fault` says why.

        Raises:
            TokenFileError: the file cannot be read or holds something else.

        """
        stamp = self._look()
        self._known = self._read()
        self._stamp, self._checked, self.fault = stamp, True, ""

    def _look(self) -> tuple[int, int, int]:
        try:
            found = self._path.stat()
        except FileNotFoundError:
            return (0, 0, 0)
        except OSError as error:
            raise self._fault(error) from error
        return (found.st_ino, found.st_mtime_ns, found.st_size)

    def _read(self) -> dict[str, Token]:
        try:
            data = read_bounded(self._path, _FILE_BYTES_MAX)
        except FileNotFoundError:
            return {}
        except OSError as error:
            raise self._fault(error) from error
        try:
            return _tokens_of(data, self._path)
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            why = f"it holds no {error}" if isinstance(error, KeyError) else str(error)
            raise TokenFileError(
                f"the token file is broken: {clean(why, 200)}",
                where=str(self._path),
                hint="restore it from a backup, or remove it and create all tokens again",
            ) from error

    def _write(self, tokens: dict[str, Token]) -> None:
        version = max(map(_version_of, tokens.values()), default=1)
        content = {"version": version, "tokens": [entry_of(t) for t in tokens.values()]}
        try:
            write_whole(self._path, json.dumps(content, indent=1).encode() + b"\n")
        except OSError as error:
            raise self._fault(error) from error

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other writers out, in this process and others.

        Raises:
            TokenFileError: another process has the lock for ``lock_wait_s``; says which.

        """
        with ExitStack() as stack:
            try:
                make_folder(self._path.parent)
                lock = self._path.with_name(f".{TOKENS_FILE}.lock")
                stack.enter_context(locked(lock, wait_s=self._lock_wait_s))
            except OSError as error:
                raise self._fault(error) from error
            yield

    def _fault(self, error: OSError) -> TokenFileError:
        return TokenFileError(f"cannot use the token file: {error.strerror}", where=str(self._path))
