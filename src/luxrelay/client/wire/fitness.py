"""Reads which services a relay calls impaired."""

from collections.abc import Mapping
from typing import Any, Final

from luxrelay.bus.model.fitness import Service

Impairments = Mapping[Service, str]
"""Why each is; empty for a healthy relay."""
_REASON_CHARS_MAX: Final = 200


def impairments_of(parsed: Mapping[str, Any]) -> Impairments:
    """Return the member ``impaired`` of an answer, without services that this release lacks."""
    impaired = parsed.get("impaired")
    if not isinstance(impaired, dict):
        return {}
    return {each: _reason(impaired[each]) for each in Service if each in impaired}


def _reason(entry: object) -> str:
    reason = entry.get("reason") if isinstance(entry, dict) else None
    usable = isinstance(reason, str) and reason.isprintable()  # it is logged
    return (str(reason)[:_REASON_CHARS_MAX] if usable else "") or "it is impaired"
