"""`PackOffer`: how a relay lets the senders of a topic pack their records."""

from typing import NamedTuple


class PackOffer(NamedTuple):
    """A part of the answer about the topic's policy."""

    unasked: bool = False
    """Senders may pack without being told to by their program."""
    within_burst: bool = False
    """Senders may pack unasked if they keep each pack within the bursts of their rates."""
    format: int = 1
    compress: bool = False
    obstacle: str = ""
    """Why they may not, or else why the format is not the newest; a sender logs it."""
