"""`PackOffer`: how a relay lets the senders of a topic pack their records."""

from typing import NamedTuple


class PackOffer(NamedTuple):
    """A part of the answer about the topic's policy."""

    unasked: bool = False
    """Senders may pack without being told to by their program."""
    format: int = 1
    compress: bool = False
