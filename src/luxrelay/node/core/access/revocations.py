"""`Revocations`: the end users whose tokens an operator has ended.

A revocation ends every JWT of a subject, and every limited token of that name, that was issued up
to some time. Of two revocations of one user the later counts, so relays can merge theirs in any
order. Users are listed by a hash of their name, the one by which a group records its owner.

A running relay forgets no revocation because its file has lost it. One that starts may have missed
some, or lost its file, so it takes no token before it has asked its peers. One with a new
or restored store may lack any of them, and waits for as long as its *pending file* exists.
"""

import json
import logging
import re
import threading
import time
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from enum import Enum
from hashlib import sha3_256
from pathlib import Path
from typing import Final, NamedTuple

import trio

from luxrelay.base.os import fs
from luxrelay.base.os.files import LOCK_WAIT_S, locked, read_bounded, write_whole
from luxrelay.base.os.formats import check_version
from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.bus.model.tokens import REVOKED_USER
from luxrelay.errors import GatewayError, TokenFileError
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.access.tokens import RELOAD_S
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.gateway"))

REVOKED_FILE: Final = "revoked-users.json"
USERS_MAX: Final = 10_000
"""Revocations that are kept; the one that ends the oldest tokens is dropped first."""
USER_ID: Final = re.compile(r"[0-9a-f]{32}", re.ASCII)
HOLD_S: Final = 5.0
"""How long a request may wait for the peers' revocations before it is refused."""
_SHORT_HOLD_S: Final = 1.0
_VERSION: Final = 1
_FILE_BYTES_MAX: Final = 4 * 1024 * 1024
_TIME_MAX_MS: Final = 2**53


class Pending(Enum):
    """Why a relay waits for a peer; the value is the content of its pending file."""

    NEW_STORE = b""
    FIRST_START = b"first start"
    RESTORED = b"restored"


class Revocation(NamedTuple):
    """When a user's tokens were revoked, and up to which time; both are Unix milliseconds."""

    made_ms: int
    until_ms: int
    """Tokens that were issued up to this time are invalid; it may lie ahead."""


RevokedUsers = Mapping[str, Revocation]
"""Maps the `user_id` of each revoked user to its revocation."""


def user_id(name: str) -> str:
    """Return the hash of a JWT's subject or a token's name."""
    return sha3_256(name.encode()).hexdigest()[:32]


def digest_of(users: RevokedUsers) -> str:
    """Return what tells one list of revocations from another."""
    return sha3_256(json.dumps(users, sort_keys=True).encode()).hexdigest()[:32]


def files_of(name: str) -> tuple[str, str, str]:
    """Return the names of a list's file, its lock and its pending file."""
    return name, f".{name}.lock", f"{name}.pending"


def revoked_users_of(value: object) -> RevokedUsers:
    """Return the revocations of a JSON value; raises `ValueError`."""
    if not isinstance(value, dict):
        raise ValueError("the users are no object")  # noqa: TRY004  a fault of the input
    return dict(map(_entry_of, value.items()))


def _entry_of(item: tuple[str, object]) -> tuple[str, Revocation]:
    match item:
        case user, [int(made_ms), int(until_ms)] if (
            USER_ID.fullmatch(user) and 0 <= made_ms <= until_ms < _TIME_MAX_MS
        ):
            return user, Revocation(made_ms, until_ms)
    raise ValueError("expected an id of 32 hex digits with two times")


class RevocationsPendingError(GatewayError):
    """A caller is refused at the start; the transport may wait for ``hold`` and try again."""

    hold: Callable[[], Awaitable[None]]


class Revocations:
    """The file in a data folder; any thread, and a command beside the relay, may use it."""

    file_name = REVOKED_FILE
    subjects = "users"

    def __init__(
        self,
        data_dir: Path,
        clock: Callable[[], float] = time.monotonic,
        *,
        lock_wait_s: float = LOCK_WAIT_S,
        has_peers: bool = False,
    ) -> None:
        self._path, self._lock_path, self._pending_path = (
            data_dir / each for each in files_of(self.file_name)
        )
        self._clock = clock
        self._lock_wait_s = lock_wait_s
        self._users: RevokedUsers = {}
        self._merging = threading.Lock()
        self._looked = float("-inf")
        self._stamp: tuple[int, ...] = ()
        self.fetched = trio.Event()
        """Set on the loop once the peers have sent theirs, or are no longer waited for."""
        self.lacks_peers = False
        """A new store waits for peers that are not connected, which may take any time."""
        if not has_peers:
            self.fetched.set()

    def check(self) -> None:
        """Read the file, as a relay does when it starts; raises `TokenFileError`."""
        self._learn(self._read())

    def is_pending(self) -> bool:
        """Return whether the relay has to hear a peer before it admits anybody. Blocks."""
        return fs.exists(self._pending_path)

    def pending(self) -> Pending | None:
        """Return why it has to, if it does. Blocks."""
        try:
            return Pending(read_bounded(self._pending_path, _FILE_BYTES_MAX))
        except FileNotFoundError:
            return None
        except OSError, ValueError:
            return Pending.NEW_STORE

    def await_a_peer(self, why: Pending) -> None:
        """Write the pending file; raises `TokenFileError`."""
        with self._locked():
            write_whole(self._pending_path, why.value)

    def heard_a_peer(self) -> None:
        """Delete the pending file; raises `TokenFileError`."""
        with self._locked():
            self._pending_path.unlink(missing_ok=True)

    def current(self, age_max_s: float = RELOAD_S) -> RevokedUsers:
        """Return the revocations in force; the same object as long as they do not change."""
        if (now := self._clock()) - self._looked >= age_max_s:
            self._looked = now
            if (stamp := self._look()) != self._stamp:
                self._stamp = stamp
                try:
                    self.check()
                except TokenFileError as error:
                    log(logging.ERROR, "a file of revocations is ignored", error=str(error))
        return self._users

    def applied_to(self, user: Caller) -> Caller:
        """Return an end user whose ``is_valid`` also ends with a later revocation.

        Raises:
            GatewayError: its token is revoked (``gateway.token``).

        """
        if self._ends(user):
            raise self._refusal(user)
        return replace(
            user,
            is_valid=lambda: user.is_valid() and not self._ends(user),
            is_revoked=lambda: user.is_revoked() or self._ends(user),
        )

    def _key(self, caller: Caller) -> str:
        return user_id(caller.name)

    def _refusal(self, caller: Caller) -> GatewayError:  # noqa: ARG002  for tokens
        return GatewayError(
            "the operator has revoked this user's tokens",
            where=REVOKED_USER,
            hint="a token that is issued later works, unless the user is banned for some days",
            code="gateway.token",
        )

    def require_fetched(self) -> None:
        """Raise `RevocationsPendingError` while a peer may know of further revocations."""
        if not self.fetched.is_set():
            error = RevocationsPendingError(
                f"the relay has just started, and asks its peers which {self.subjects} are revoked",
                where=f"revoked {self.subjects}",
                hint="try again shortly, or at another relay; a new or restored store needs peers",
                code="gateway.busy",
            )
            error.hold = self.hold
            raise error

    async def hold(self) -> None:
        """Wait until `require_fetched` passes, for `HOLD_S` at most.

        While no peer is about to answer, the wait is short, so that the caller learns the reason.
        """
        with trio.move_on_after(HOLD_S):
            while True:
                with trio.move_on_after(_SHORT_HOLD_S):
                    await self.fetched.wait()
                if self.fetched.is_set() or self.lacks_peers:
                    return

    def _ends(self, user: Caller) -> bool:
        users = self.current()
        found = users.get(self._key(user)) if users else None
        return found is not None and user.issued_ms <= found.until_ms

    def revoke(self, user: str, now_ms: int, ahead_ms: int, lifetime_ms: int) -> Revocation:
        """End a user's tokens durably, also those that are issued in the next ``ahead_ms``.

        Raises:
            GatewayError: the list is full of users whose tokens of ``lifetime_ms`` may be valid.
            TokenFileError: the file cannot be read or written.

        """
        with self._locked():
            self._learn(saved := self._read())
            users = self._users
            full = user not in users and len(users) >= USERS_MAX
            if full and min(each.until_ms for each in users.values()) + lifetime_ms > now_ms:
                raise GatewayError(
                    f"{len(users):,} users are revoked whose tokens may not have expired",
                    where=str(self._path),
                    hint="to end all JWTs, replace the key in gateway.jwt_key_file",
                )
            made_ms = max(now_ms, users[user].made_ms + 1) if user in users else now_ms
            self._learn({user: (made := Revocation(made_ms, made_ms + ahead_ms))})
            self._save(saved)
        return made

    def merge(self, others: RevokedUsers) -> None:
        """Take a peer's revocations; they apply even if this raises `TokenFileError`. Blocks."""
        self._learn(others)
        with self._locked():
            self._learn(saved := self._read())
            self._save(saved)

    def _learn(self, others: RevokedUsers) -> None:
        with self._merging:
            users = self._users
            later = {k: v for k, v in others.items() if k not in users or v > users[k]}
            if later:
                kept = sorted({**users, **later}.items(), key=lambda x: (x[1].until_ms, x[0]))
                lasting = self._lasting() if len(kept) > USERS_MAX else ()
                older = [each for each in kept[:-USERS_MAX] if each[0] in lasting]
                self._users = dict(older + kept[-USERS_MAX:])

    def _lasting(self) -> Container[str]:
        """Return the keys that are never dropped."""
        return ()

    def _save(self, saved: RevokedUsers) -> None:
        if (users := self._users) != saved:
            write_whole(self._path, json.dumps({"version": _VERSION, "users": users}).encode())

    @contextmanager
    def _locked(self) -> Iterator[None]:
        """Keep other writers out, in this process and others."""
        try:
            with locked(self._lock_path, wait_s=self._lock_wait_s):
                yield
        except OSError as error:
            raise self._fault(str(error.strerror), "check the disk and the permissions") from error

    def _look(self) -> tuple[int, ...]:
        try:
            found = self._path.stat()
        except OSError:
            return ()
        return found.st_ino, found.st_mtime_ns, found.st_ctime_ns, found.st_size

    def _read(self) -> RevokedUsers:
        try:
            loaded = parse_json(read_bounded(self._path, _FILE_BYTES_MAX))
            if not isinstance(loaded, dict):
                raise self._fault("it holds no JSON object")
            check_version(
                loaded.get("version"),
                supported=_VERSION,
                name=f"the file of revoked {self.subjects}",
                where=self._path,
                error=TokenFileError,
            )
            return revoked_users_of(loaded.get("users"))
        except FileNotFoundError:
            return {}
        except OSError as error:
            raise self._fault(str(error.strerror), "check the disk and the permissions") from error
        except ValueError as error:
            raise self._fault(clean(str(error), 200)) from error

    def _fault(self, why: str, hint: str = "") -> TokenFileError:
        return TokenFileError(
            f"cannot use the file of revoked {self.subjects}: {why}",
            where=str(self._path),
            hint=hint or "remove it; the relay's peers then send theirs",
        )
