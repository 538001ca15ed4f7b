"""What a relay names as exceeded when it refuses a request with ``gateway.rate``."""

from enum import StrEnum


class Exceeded(StrEnum):
    """The problem's member ``exceeded``, by which a client decides whether to wait or to split."""

    REQUESTS = "requests"
    """The rate of requests. Smaller requests would only be more of them."""
    BYTES = "bytes"
    """The rate of published bytes."""
    BURST = "burst"
    """The request is larger than the burst of that rate, so waiting does not help."""
    CPU = "cpu"
    """The caller's CPU budget."""
