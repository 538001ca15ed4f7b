"""Revokes tokens and end users, for a command beside the relay or for a signed request.

The request has the form of a change, but no relay keeps it: revocations travel in lists of their
own. So it counts only for a minute.
"""

import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.text import is_text
from luxrelay.bus.changes.change import REQUEST_SUBJECT, Change
from luxrelay.errors import GatewayError, TokenFileError, UsageError
from luxrelay.node.changes.book import ChangeBook
from luxrelay.node.core.access.revocations import USER_ID, Revocations, digest_of, user_id
from luxrelay.node.core.access.revoked_tokens import RevokedTokens
from luxrelay.node.core.access.tokens import Token, TokenFile
from luxrelay.node.core.config import GatewayConfig

BAN_DAYS_MAX: Final = 3650
_FRESH_MS: Final = 60_000
_LOOK_S: Final = 0.1
_LOOKS: Final = 20


class Revoker(NamedTuple):
    """The lists of one relay. Its methods block, and return what ``--json`` prints."""

    users: Revocations
    tokens: RevokedTokens
    file: TokenFile
    gateway: GatewayConfig

    def valid(self) -> list[dict[str, Any]]:
        """Return the tokens that are not revoked, by their ids or with their users."""
        self.users.check()
        users = self.users.current()

        def has_ended(token: Token) -> bool:  # no token can be removed from a signed change
            ended = users.get(user_id(token.name)) if token.limit else None
            return ended is not None and token.created_ms <= ended.until_ms

        return [each.view() for each in self.tokens.valid() if not has_ended(each)]

    def end_token(self, given: str, now_ms: int) -> dict[str, Any]:
        """Revoke the token with an id or a name; one that is revoked already has only its id."""
        token_id = self._id_of(given)
        if self.tokens.has(token_id):
            return {"id": token_id}
        return self.tokens.revoke_token(token_id, now_ms).view()

    def _id_of(self, given: str) -> str:
        """Return the id of the token with a name; any other text is returned as it is."""
        tokens = self.tokens.valid()
        if self.tokens.has(given) or any(each.id == given for each in tokens):
            return given
        named = [each.id for each in tokens if each.name == given]
        if len(named) > 1:
            hint = f"give one of their ids: {', '.join(named)}"
            raise UsageError(f"{len(named)} tokens have this name", where=given, hint=hint)
        return named[0] if named else given

    def end_user(self, name: str, days: int, now_ms: int) -> tuple[dict[str, Any], list[str]]:
        """Revoke a user's tokens; also return which kinds of token that has ended."""
        ids = user_ids(name)
        banned_ms = max(bans_of(self.users, ids, now_ms).values(), default=0)
        named = [token for token in self.tokens.valid() if user_id(token.name) in ids]
        for each in ids:
            lifetime_ms = self.gateway.jwt_lifetime_max_ms
            made = self.users.revoke(each, now_ms, days * 86_400_000, lifetime_ms)
        # Also from the token file, which may outlast the data folder.
        limited, removed = [each.id for each in named if each.limit], []
        for token_id in limited:
            # In a container the file is read-only, and a token of the cluster is in none.
            with suppress(TokenFileError, GatewayError):
                removed.append(self.file.revoke(token_id).id)
        kinds = ["JWTs"] * bool(self.gateway.jwt_issuer)
        kinds += ["limited tokens"] * bool(limited or days)
        return {
            "user": name,
            "untilMs": made.until_ms,
            "removedTokens": removed,
            "unlimitedTokens": [each.id for each in named if not each.limit],
            "liftedBanUntilMs": banned_ms if banned_ms > made.until_ms else None,
        }, kinds


def user_ids(name: str) -> list[str]:
    """Return the ids that a name may mean: a subject can look like a group's owner."""
    if not name or not is_text(name):
        raise UsageError("expected a subject or a token's name", where="USER")
    kind, _, owner = name.partition(":")
    return [user_id(name), *([owner] if kind == "user" and USER_ID.fullmatch(owner) else [])]


def bans_of(revocations: Revocations, users: list[str] | None, now_ms: int) -> dict[str, int]:
    """Return the ends of the bans in force, of some users or of all."""
    revocations.check()
    return {
        user: each.until_ms
        for user, each in revocations.current().items()
        if each.until_ms > max(now_ms, each.made_ms) and (users is None or user in users)
    }


def unconfirming(view: Mapping[str, Any], revocations: Revocations) -> list[str]:
    """Return a line for each peer that may lack some of a list; ``view`` is from the status."""
    revocations.check()  # the relay adds what its peers send
    digest = digest_of(revocations.current())
    return [
        f"{peer} has not confirmed: {each['obstacle'] or 'it has not answered yet'}"
        for peer, each in view[revocations.subjects].items()
        if each["confirmed"] != digest
    ]


class RevocationCalls:
    """Answers signed requests that revoke tokens and end users.

    Any thread may call it; it blocks, and its refusals are `GatewayError`.

    Args:
        revoker: Has the lists.
        book: Knows the operator's keys.
        view: Returns how far the peers have confirmed each list.
        own_id: The relay's peer id.
        clock_ms: The relay's time.
    """

    def __init__(
        self,
        revoker: Revoker,
        book: ChangeBook,
        view: Callable[[], Mapping[str, Any]],
        own_id: str,
        clock_ms: Callable[[], int],
    ) -> None:
        self._revoker = revoker
        self._book = book
        self._view = view
        self._own_id = own_id
        self._clock_ms = clock_ms

    def answer(self, line: str) -> dict[str, Any]:
        """Do what a signed request asks."""
        try:
            return self._answer(self._values_of(line)) | {"relay": self._own_id}
        except UsageError as error:
            raise GatewayError(error.what, where=error.where, hint=error.hint) from None
        except TokenFileError as error:
            raise GatewayError(error.what, hint=error.hint, code="gateway.fault") from error

    def _values_of(self, line: str) -> Mapping[str, Any]:
        try:
            request = Change.parse(line)
        except ValueError as error:
            raise GatewayError(str(error)[:200], where="request") from None
        if why := self._book.objection_to_signer(request):
            raise GatewayError(why, where="request", code="gateway.scope")
        if abs(request.time_ms - self._clock_ms()) > _FRESH_MS:
            raise GatewayError("the request is not of this minute", hint="repeat the command")
        return request.values if request.subject == REQUEST_SUBJECT else {}

    def _answer(self, values: Mapping[str, Any]) -> dict[str, Any]:
        revoker, now_ms = self._revoker, self._clock_ms()
        match values:
            case {"list": True}:
                return {"tokens": revoker.valid()}
            case {"token": str(given)}:
                revoked = revoker.end_token(given, now_ms)
                return {"revoked": revoked, "unconfirmed": self._unconfirmed(revoker.tokens)}
            case {"user": str(name), "days": int(days)} if 0 <= days <= BAN_DAYS_MAX:
                revoked, kinds = revoker.end_user(name, days, now_ms)
                unconfirmed = self._unconfirmed(revoker.users)
                return {"revoked": revoked, "kinds": kinds, "unconfirmed": unconfirmed}
            case {"confirm": "tokens" | "users" as subjects}:
                which = revoker.tokens if subjects == "tokens" else revoker.users
                return {"unconfirmed": self._unconfirmed(which)}
        raise GatewayError("it is no request about tokens", where="request")

    def _unconfirmed(self, revocations: Revocations) -> list[str]:
        """Wait a moment for the peers: a caller that has revoked its own token cannot ask again."""
        for _ in range(_LOOKS):
            if not (lines := unconfirming(self._view(), revocations)):
                break
            threading.Event().wait(_LOOK_S)
        return lines
