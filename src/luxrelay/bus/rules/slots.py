"""Which of several competing contents a slot keeps.

A slot is a (namespace, sequence). Each sender keeps its content with the lowest content id, and the
four senders with the lowest content ids stay. Both choices use the same order, so a dropped
candidate can never win later: whatever beat it is replaced only by something lower still. The kept
set is therefore the same in every order of arrival, and a store remembers only those four.

With two orders (headerHash within a sender, content id between senders) the outcome would depend on
arrival: a sender whose later content has a lower hash but a higher id could fall behind a fifth
sender that was already dropped.

Source: decisions P1, H17.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from luxrelay.bus.header import ContentId

CANDIDATES_MAX: Final = 4
"""Senders a slot keeps."""


class SlotCandidate(NamedTuple):
    """One content competing for a slot; ordered by content id."""

    content_id: ContentId
    """The hash of the signed content and its signer."""
    sender: bytes
    """The senderPubKey field."""


class Equivocation(NamedTuple):
    """Two contents that one sender signed for one slot; each proves the other wrong."""

    held: bytes
    """The encoded header that was in the store."""
    came: bytes
    """The encoded header that arrived."""


def settle(candidates: Iterable[SlotCandidate]) -> list[SlotCandidate]:
    """Return the candidates that stay, lowest content id first.

    ``settle(settle(a) + b) == settle(a + b)`` for all ``a`` and ``b``.
    """
    kept: list[SlotCandidate] = []
    senders: set[bytes] = set()
    for candidate in sorted(candidates):
        if candidate.sender not in senders:
            senders.add(candidate.sender)
            kept.append(candidate)
    return kept[:CANDIDATES_MAX]
