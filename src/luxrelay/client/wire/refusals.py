"""Reads why a relay has refused a request."""

from luxrelay.bus.model.rates import Exceeded
from luxrelay.errors import ClientRefusedError


def exceeded(error: ClientRefusedError) -> Exceeded | None:
    """Return what a request has exceeded; None if that is not stated, or is new to this client."""
    if error.status != 429:
        return None
    return next((each for each in Exceeded if each == error.problem.get("exceeded")), None)
