"""What a relay and its clients both know of a refused token."""

import re
from typing import Final

REVOKED_USER: Final = "revoked user"
"""The ``where`` of a refusal that holds at every relay, so that a client tries no other."""
_TOKEN: Final = re.compile(r"[!-~]+")
_LAPSED: Final = re.compile(
    rf"has expired|JWT (?:nbf|kid)|revoked or|{REVOKED_USER}|\btoken [0-9a-f]{{8}}"
)


def is_token(text: str) -> bool:
    """Return whether a text can be sent as a bearer token."""
    return bool(_TOKEN.fullmatch(text))


def has_lapsed(refusal: str) -> bool:
    """Return whether a relay's words are about a token that has expired or may have been revoked.

    A new JWT that is ahead of the relay's clock or keys counts too.

    Relays give one code for every refused token, and gRPC carries only the text. A relay
    forgets a revoked token, so it names the id of any well-formed token that it does not know.
    """
    return bool(_LAPSED.search(refusal))
