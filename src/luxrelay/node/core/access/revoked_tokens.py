"""`RevokedTokens`: the stored tokens that an operator has ended for a whole cluster.

Each relay has its own token file, and an old copy of that file may return. So the ids of revoked
tokens travel between peers as revoked users do, and count whatever the token file says.
"""

from collections.abc import Callable, Container, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.errors import GatewayError, TokenFileError
from luxrelay.node.core.access.auth import Caller, revoked
from luxrelay.node.core.access.revocations import Revocations, RevokedUsers
from luxrelay.node.core.access.tokens import Token, TokenFile

REVOKED_TOKENS_FILE: Final = "revoked-tokens.json"
_KEY_DIGITS: Final = 32


def _key_of(token_id: str) -> str:
    return token_id.rjust(_KEY_DIGITS, "0")


class RevokedTokens(Revocations):
    """Records the revoked tokens, and removes them from the relay's token file.

    Beyond `USERS_MAX` the oldest revocation is dropped; its token has left the files by then.
    A token of the cluster is in no token file and never leaves, so its revocation always stays.
    """

    file_name = REVOKED_TOKENS_FILE
    subjects = "tokens"

    def __init__(
        self,
        data_dir: Path,
        tokens: TokenFile,
        *,
        has_peers: bool = False,
        signed: Callable[[], Mapping[str, Token]] = dict,
    ) -> None:
        super().__init__(data_dir, has_peers=has_peers)
        self._tokens, self._has_peers = tokens, has_peers
        self._signed = signed

    def valid(self) -> list[Token]:
        """Return the tokens of the relay's file and of the cluster that are not revoked. Blocks."""
        self.check()
        tokens = {each.id: each for each in self._tokens.list()} | dict(self._signed())
        valid = (each for each in tokens.values() if not self.has(each.id))
        return sorted(valid, key=lambda each: each.created_ms)

    def _lasting(self) -> Container[str]:
        return set(map(_key_of, self._signed()))

    def revoke_token(self, token_id: str, now_ms: int) -> Token:
        """End a token durably, and return its record. Blocks.

        Raises:
            GatewayError: there is none (``gateway.absent``).
            TokenFileError: a file cannot be read or written.

        """
        token = next((each for each in self._tokens.list() if each.id == token_id), None)
        token = self._signed().get(token_id, token)
        if token is None or not (self._has_peers or token_id in self._signed()):
            return self._tokens.revoke(token_id)
        # The machine that has made the token may have another time.
        self.revoke(_key_of(token_id), now_ms, max(0, token.created_ms - now_ms), 0)
        self._remove_from_token_file()
        return token

    def has(self, token_id: str) -> bool:
        """Return whether a token is recorded as revoked."""
        return _key_of(token_id) in self.current()

    def merge(self, others: RevokedUsers) -> None:
        """See `Revocations.merge`."""
        super().merge(others)
        self._remove_from_token_file()

    def _remove_from_token_file(self) -> None:
        """That file outlasts the data folder in ``node.keys_dir``, but may be read-only."""
        with suppress(TokenFileError):
            for token in self._tokens.list():
                if self.has(token.id):
                    with suppress(GatewayError):  # another process was faster
                        self._tokens.revoke(token.id)

    def _key(self, caller: Caller) -> str:
        return _key_of(caller.key.decode())

    def _refusal(self, caller: Caller) -> GatewayError:
        return revoked(caller.key)
