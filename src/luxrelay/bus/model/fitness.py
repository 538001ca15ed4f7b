"""The services of a relay, as it names them to its clients and peers when some are impaired."""

from enum import StrEnum


class Service(StrEnum):
    """A service that a relay can suspend while it continues the others."""

    PUBLISH = "publish"
    RECEIPTS = "receipts"
    """Storage receipts."""
    GROUPS = "groups"
    SUBSCRIBE = "subscribe"
    HISTORY = "history"
    """Pages of a topic's history, and a start at its last messages."""
    TIME = "time"
