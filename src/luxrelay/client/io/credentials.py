"""A client's credentials for a relay: its token, which a callback may renew, and its topics.

After a refusal the callback is asked again, and the request is repeated once. A token from a file
or a context has a callback that reads it again. If the refusal stays, the error is ``renewable``,
and callers wait as in an outage (`may_retry`). It is final for a fixed token, a logout, a denied
scope, and a revoked user whose new token is refused too.
"""

import inspect
import os
import threading
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from typing import Final
from urllib.parse import quote

import anyio

from luxrelay.base.foreign import describe_at
from luxrelay.bus.model.tokens import REVOKED_USER, is_token
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.topics import NAMES_CHARS_MAX
from luxrelay.client.exchange import Endpoint
from luxrelay.client.io.transport import in_background
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientUnreachableError,
    LuxRelayError,
)

type TokenCallback = Callable[[], str | Awaitable[str | None] | None]


def checked_endpoint(address: str, token: str | TokenCallback, *, token_in_clear: bool) -> Endpoint:
    """Return what `Endpoint.of` does; a callback's tokens need TLS like any other."""
    if not callable(token):
        return Endpoint.of(address, token, token_in_clear=token_in_clear)
    return replace(Endpoint.of(address, "-", token_in_clear=token_in_clear), token="")


_NAMES_MAX: Final = 256
"""A relay reads no more of the header, and would miss the newest."""


class ClientCredentials:
    """The credentials of one client at one relay; requests to `endpoint` carry them."""

    def __init__(
        self, address: str, token: str | TokenCallback, timeout_s: float, *, token_in_clear: bool
    ) -> None:
        endpoint = checked_endpoint(address, token, token_in_clear=token_in_clear)
        self.endpoint = replace(endpoint, changing_headers=self._headers)
        self._renewed = RenewedToken.of(token) if callable(token) else None
        self.withholds = False
        """Whether the names of topics are kept from the relay."""
        self.has_token = bool(token)
        self.on_refusal: Callable[[ClientRefusedError], None] | None = None
        """Called when the relay refuses the token, and a callback has no better one."""
        self._revoked = ""
        """The first token since the last success that was refused as a revoked user's."""
        self._timeout_s = timeout_s
        self._topics: tuple[str, ...] = ()

    def name_topic(self, topic: str) -> None:
        """Name a topic in later requests."""
        if not self.withholds and (name := quote(topic, errors="replace")) not in self._topics[-1:]:
            self._topics = _fitting([*(each for each in self._topics if each != name), name])

    def topics_header(self, topics: Sequence[str]) -> dict[str, str]:
        """Return the header that names topics in one request."""
        names = _fitting([quote(each, errors="replace") for each in topics if not self.withholds])
        return {"Luxrelay-Topic": ",".join(names)} if names else {}

    @property
    def renewed_token(self) -> str:
        """The callback's last token; empty without a callback."""
        return "" if self._renewed is None else self._renewed.current

    async def renew_early(self, timeout_s: float) -> None:
        """Ask the callback for the next token; raises as `RenewedToken.renew` does."""
        if self._renewed is not None:
            await self._renewed.renew_async(self._renewed.current, timeout_s)

    def fall_back(self, refused: str, valid: str) -> None:
        """Return to an earlier token, unless the callback has already replaced the refused one."""
        if self._renewed is not None and self._renewed.current == refused:
            self._renewed.current = valid

    def _headers(self) -> list[tuple[str, str]]:
        found = [("Luxrelay-Topic", ",".join(self._topics))] if self._topics else []
        if self._renewed is not None and self._renewed.current:
            found.append(("Authorization", f"Bearer {self._renewed.current}"))
        return found

    def run[Result](self, request: Callable[[], Result]) -> Result:
        """Make a request, and once more with a new token if the relay refuses the present one."""
        token = self._renewed
        before = token.current if token else ""
        try:
            result = request() if token is None else self._run(token, request)
        except ClientRefusedError as error:
            self._refused(error, before)
            raise
        self._revoked = ""
        return result

    async def run_async[Result](self, request: Callable[[], Awaitable[Result]]) -> Result:
        """Do as `run` does, on asyncio or trio."""
        token = self._renewed
        before = token.current if token else ""
        try:
            result = await (request() if token is None else self._run_async(token, request))
        except ClientRefusedError as error:
            self._refused(error, before)
            raise
        self._revoked = ""
        return result

    def _refused(self, error: ClientRefusedError, before: str) -> None:
        """Judge and report the refusal of a call that began with the token ``before``."""
        token = self.renewed_token
        error.renewable = error.status == 401 and bool(token)
        if error.renewable and error.problem.get("where") == REVOKED_USER:
            self._revoked = self._revoked or before or token
            # A new token fails only for a banned user. ``token`` may be newer than this call.
            error.renewable = before in {self._revoked, ""}
        if self.on_refusal is not None and is_about_token(error) and not error.unsent:
            self.on_refusal(error)

    def _run[Result](self, token: RenewedToken, request: Callable[[], Result]) -> Result:
        refusal = None
        if sent := token.current:
            try:
                return request()
            except ClientRefusedError as error:
                if not is_about_token(refusal := error):
                    raise
        token.renew(sent, self._timeout_s)
        token.require_another(sent, refusal)
        return request()

    async def _run_async[Result](
        self, token: RenewedToken, request: Callable[[], Awaitable[Result]]
    ) -> Result:
        refusal = None
        if sent := token.current:
            try:
                return await request()
            except ClientRefusedError as error:
                if not is_about_token(refusal := error):
                    raise
        await token.renew_async(sent, self._timeout_s)
        token.require_another(sent, refusal)
        return await request()


def _fitting(names: list[str]) -> tuple[str, ...]:
    """Drop the names given longest ago until the header fits."""
    del names[:-_NAMES_MAX]
    while len(",".join(names)) > NAMES_CHARS_MAX:
        del names[0]
    return tuple(names)


def is_about_token(error: ClientRefusedError) -> bool:
    """Return whether another token may be accepted: one that is valid, or that allows more."""
    return error.status == 401 or error.problem.get("code") == "gateway.scope"


_HUNG_S: Final = 20.0
"""Time after which a call of a plain function counts as hung. It cannot be interrupted, so each
one costs a thread. The time doubles until a call returns, which keeps their number small."""
_HUNG_MAX_S: Final = 300.0
"""Where the doubling stops, so that a token comes soon after a long outage of its issuer."""
_HUNG_CALLS_MAX: Final = 256
"""After this many hung calls in a row, about 21 hours, it doubles again to limit the threads."""


@dataclass(slots=True)
class _Calls:
    """Lets one thread at a time call a callback; it is replaced if that call hangs."""

    hung: int = 0
    """How many calls in a row have hung."""
    lock: threading.Lock = field(default_factory=lambda: threading.Lock())  # noqa: PLW0108  gevent
    began: float | None = None
    """When the present call began, by `time.monotonic`."""

    @property
    def hung_after_s(self) -> float:
        """The time after which the present call counts as hung."""
        beyond = max(0, self.hung - _HUNG_CALLS_MAX)
        return min(_HUNG_S * 2.0**self.hung, _HUNG_MAX_S) * 2.0**beyond


class RenewedToken:
    """A callback's token; the clients of one `Connection` share it, and so one call of it."""

    def __init__(self, callback: TokenCallback, current: str = "") -> None:
        self._callback = callback
        self._calls: dict[int, _Calls] = {}
        """Each process has its own calls: a fork may copy a lock that is held, and gevent patches
        workers after it."""
        self.current = current
        """Empty until the callback has returned one, and after it has returned None."""

    @classmethod
    def of(cls, callback: TokenCallback) -> RenewedToken:
        """Return the holder of a callback's token, which it may be already."""
        return callback if isinstance(callback, cls) else cls(callback)

    @classmethod
    def saved(cls, token: str, read: Callable[[], str]) -> RenewedToken:
        """Return the holder of a token that ``read`` has just taken from a file or a context."""
        return cls(_Rereader(read), token)

    def __reduce__(self) -> tuple[object, ...]:
        """Pickle without the locks; a `Connection` may be handed to another process."""
        return type(self), (self._callback, self.current)

    def __call__(self) -> str | Awaitable[str | None] | None:
        """Call the callback; this lets it stand wherever a callback does."""
        return self._callback()

    def read(self) -> str:
        """Return the newest value of a token from `saved`."""
        self.current = _checked(self._callback(), self.current)
        return self.current

    def require_another(self, refused: str, refusal: ClientRefusedError | None) -> None:
        """Raise if the user has logged out, or has only the token whose scope was refused."""
        if not self.current:
            error = ClientRefusedError(
                "the token callback reports that the user has logged out",
                where="token",
                hint="log in, then make the call again",
            )
            error.status, error.unsent = 401, True
            raise error
        if refusal is not None and refusal.status != 401 and self.current == refused:
            raise refusal

    def renew(self, stale: str, timeout_s: float) -> None:
        """Replace the token ``stale``, unless another call has done that meanwhile.

        Raises:
            ClientUnreachableError: the callback has raised; callers retry as after an outage.
            ClientArgumentError: it has returned something that is no token.

        """
        if (found := self._ask(stale, timeout_s)) is not None:
            if inspect.iscoroutine(found):
                found.close()
            raise ClientArgumentError(
                "a blocking client cannot await the token callback",
                where="token",
                hint="give a plain function, or use AsyncRelayClient",
            )

    async def renew_async(self, stale: str, timeout_s: float) -> None:
        """Renew within ``timeout_s``; a plain function runs in a thread, as it may block."""
        with anyio.move_on_after(timeout_s):
            if (found := await in_background(self._ask, stale, timeout_s)) is not None:
                try:
                    token = await found
                except Exception as error:
                    raise _failed(describe_at(error)) from error
                self.current = _checked(token, self.current)
            return
        raise self._late(timeout_s)

    def _late(self, waited_s: float) -> ClientUnreachableError:
        return _failed(
            f"no token within {waited_s:g} s: the function {self._name} has not returned"
        )

    @property
    def _name(self) -> str:
        """The function's name; never its repr, which may show a secret among its arguments."""
        function = getattr(self._callback, "func", self._callback)
        return str(getattr(function, "__qualname__", type(function).__qualname__))

    def _acquire(self, timeout_s: float) -> _Calls:
        """Wait for the right to call the callback, and take it from a call that hangs."""
        pid, until = os.getpid(), time.monotonic() + timeout_s
        while True:
            calls = self._calls.get(pid) or self._calls.setdefault(pid, _Calls())
            began, now = calls.began, time.monotonic()
            hung_at = (now if began is None else began) + calls.hung_after_s
            if calls.lock.acquire(timeout=max(0, min(until, hung_at) - now)):
                if self._calls[pid] is calls:
                    return calls
                calls.lock.release()
            elif began is not None and calls.began == began and time.monotonic() >= hung_at:
                # Made first: with no call between test and assignment, only one thread replaces it.
                following = _Calls(calls.hung + 1)
                if self._calls[pid] is calls:
                    self._calls[pid] = following
                    words = "the token function %s has not returned for %.0f s; calling it again"
                    LOG.warning(words, self._name, time.monotonic() - began)
            elif time.monotonic() >= until:
                raise self._late(timeout_s)

    def _ask(self, stale: str, timeout_s: float) -> Awaitable[str | None] | None:
        """Take the token of a plain callback; return what an asynchronous one has returned."""
        calls = self._acquire(timeout_s)
        try:
            if self.current != stale:
                return None
            calls.began = time.monotonic()
            try:
                found = self._callback()
            except Exception as error:
                raise _failed(describe_at(error)) from error
            calls.hung = 0
            if inspect.isawaitable(found):
                return found
            # A call that was given up must not replace the newer token of a later call.
            if self._calls.get(os.getpid()) is calls or self.current == stale:
                self.current = _checked(found, self.current)
            return None
        finally:
            calls.began = None
            calls.lock.release()


class _Rereader:
    """The callback of a file or a context; it returns "" while that has no token."""

    def __init__(self, read: Callable[[], str]) -> None:
        self._read, self._warned = read, False

    def __call__(self) -> str:
        why = "its file or context has none for this relay, or has other text too"
        try:
            if is_token(token := self._read()):
                self._warned = False
                return token
        except LuxRelayError as error:
            why = error.what
        if not self._warned:
            self._warned = True
            LOG.warning("the last token stays in use: %s", why)
        return ""


def _checked(token: object, last: str) -> str:
    if token is None:
        return ""
    if token == "" and last:  # its file is being rewritten
        return last
    if not (isinstance(token, str) and is_token(token)):
        raise ClientArgumentError(
            "the token callback returned no token",
            where="token",
            hint="return the token as a str of ASCII without spaces, or None after a logout",
        )
    return token


def _failed(why: str) -> ClientUnreachableError:
    return ClientUnreachableError(
        f"the token callback failed: {why}"[:200], where="token", hint="check the token's issuer"
    )
