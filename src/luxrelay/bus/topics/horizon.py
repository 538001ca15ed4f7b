"""How far back a topic's horizon lies, on which relays and their readers must agree."""

from typing import Final

_MARGIN_MS_MAX: Final = 3_600_000


def horizon_lag_ms(ttl_ms: int) -> int:
    """Return the time to live and a margin for clocks: half of it, and at most an hour."""
    return ttl_ms + min(ttl_ms // 2, _MARGIN_MS_MAX)
