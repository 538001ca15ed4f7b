"""Refusals for a limit, a token or a web origin, named to the client and in the relay's log."""

import logging
import time
from collections import defaultdict
from collections.abc import Callable
from typing import Final

from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.gateway"))

_LIMITS: Final = frozenset({"gateway.busy", "gateway.rate"})
_LOGGED: Final = _LIMITS | {"gateway.token", "gateway.origin"}
_PERIOD_S: Final = 60.0
_LINES_MAX: Final = 32
"""Lines of one code in a period; clients choose token ids and origins, so these have no end."""


def busy_refusal(key: str, what: str, hint: str = "") -> GatewayError:
    """Return the refusal for a full table; ``key`` is its limit in ``[gateway]``."""
    return GatewayError(
        f"{what}, the most that gateway.{key} allows",
        where=f"gateway.{key}",
        hint=hint or "try again later, or raise that limit in the relay's configuration",
        code="gateway.busy",
    )


class RefusalLog:
    """Logs each limit, each bad token and each refused origin once a minute."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._until = float("-inf")
        self._logged: defaultdict[str, set[str]] = defaultdict(set)

    def note(self, error: LuxRelayError, client: str) -> None:
        """Log a refusal, unless it is a mere mistake in a request or was logged lately."""
        if error.code not in _LOGGED:
            return
        if (now := self._clock()) >= self._until:
            self._until = now + _PERIOD_S
            self._logged.clear()
        # A path is the client's choice, and would let it use up the lines.
        kind = "" if error.where.startswith("/") else error.where
        fields = {"code": error.code, "why": error.what, "where": error.where}
        if error.code == "gateway.origin":  # a browser hides the response, and so the remedy
            kind, fields["hint"] = error.what, error.hint
        logged = self._logged[error.code]
        # Limits are few and fixed, so they are logged however many tokens were guessed.
        full = error.code not in _LIMITS and len(logged) >= _LINES_MAX
        if kind not in logged and not full:
            logged.add(kind)
            log(logging.WARNING, "a client was refused", client=client, **fields)
