"""Times for people to read; needs none of the archive's libraries.

Does no I/O.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Final

_LAST_S: Final = 253_402_300_799
"""The end of the year 9999; a relay may claim any time."""


def period_text(since_ms: int, until_ms: int) -> str:
    """Return a period in ISO 8601, to the second; one whose beginning is unknown has 0 there."""
    since, until = (
        datetime.fromtimestamp(min(each // 1000, _LAST_S), UTC).isoformat()
        for each in (since_ms, until_ms)
    )
    return f"from {since} to {until}" if since_ms else f"before {until}"
