"""What a relay and its clients both know of a refused token."""

from typing import Final

REVOKED_USER: Final = "revoked user"
"""The ``where`` of a refusal that holds at every relay, so that a client tries no other."""
