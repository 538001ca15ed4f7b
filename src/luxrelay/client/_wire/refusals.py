"""Reads why a relay has refused a request.

An error's text is for people. Only this file reads it, for what earlier releases say nowhere else.
"""

from __future__ import annotations

from luxrelay.bus._model.rates import Exceeded
from luxrelay.errors import ClientRefusedError


def exceeded(error: ClientRefusedError) -> Exceeded | None:
    """Return what a request has exceeded; None if that is not stated, or is new to this client."""
    if error.status != 429:
        return None
    problem = error.problem
    if "exceeded" in problem:
        return next((each for each in Exceeded if each == problem["exceeded"]), None)
    # Relays before 0.3.0 lack the member.
    if "never fit" in str(problem.get("detail")):
        return Exceeded.BURST
    if "requests_per_s" in f"{problem.get('where')} {problem.get('detail')}":
        return Exceeded.REQUESTS
    return None


def lacks_stored_start(error: ClientRefusedError) -> bool:
    """Return whether the relay is too old to start at the last messages or at a time."""
    # Later releases name the same members when their values are out of range.
    named = error.where.endswith(("subscribe.last", "subscribe.since"))
    return named and "unknown" in error.what
