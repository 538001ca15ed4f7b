"""What a sender believes of a relay: `may_renumber` for a slot, and `believed_end` for a head.

Theory of operation
-------------------
A relay keeps what it is sent, whatever it answers. If its word made a sender sign a payload with a
second sequence, readers would get two valid messages. *Proof* is a header that the sender's own key
has signed: no relay can make one.

An honest relay sometimes has none: the message has expired, the token may not read, or another
process with the key has signed the very same bytes. The two functions decide those cases so that no
message is lost. There is no I/O here.

After a refusal without proof, a sender offers the same bytes to its other relays. It believes a
head beyond what it remembers only with a signed header. After a move, a sender reuses a sequence
number only when every relay that may have the message reports that it does not.

Source: docs/reference/publishing.md, docs/reference/known-issues.md.
"""

from collections.abc import Collection
from enum import Enum, auto
from typing import Final

from luxrelay.bus.answers import Head
from luxrelay.bus.seq_ranges import inside

TWINS_MAX: Final = 32
"""Beyond this many duplicates of one message, the likelier cause is a proxy that repeats
requests."""
_LEAD_MAX: Final = 65_536
"""How far one relay's head may be ahead of the others, when none has proof."""


class ShownSlot(Enum):
    """What a relay that has not accepted a message shows of its slot."""

    FREE = auto()
    OTHER = auto()
    """A message of this key that was not signed here for this payload."""
    OWN = auto()
    """A header that was signed here for this payload."""
    TWIN = auto()
    """It had these bytes before it got them from here, it says."""
    UNREADABLE = auto()
    """Taken, it says, and it refuses to be read."""
    DELETED = auto()
    """Taken, it says, by a message that it no longer has."""
    UNSHOWN = auto()
    """Taken, it says, and it has no reason to show nothing."""


EXCUSED: Final = frozenset({ShownSlot.UNREADABLE, ShownSlot.DELETED})
"""What an honest relay may say of a slot that is taken."""


def may_renumber(slot: ShownSlot, *, unanimous: bool, unproven: int, shared: bool | None) -> bool:
    """Return whether a payload that a relay has got may be signed with another sequence.

    Args:
        slot: What the relay shows.
        unanimous: All relays that answer have refused the same bytes; none found the slot free.
        unproven: Times that the payload was renumbered without proof.
        shared: Whether another process signs in the lane; None if that is not known.
    """
    if slot is ShownSlot.OTHER:
        return True
    if shared is False:
        return False
    # The other relays have the bytes by now, whoever sent them first. If there are any, the sender
    # goes on at one of them after the second time.
    if slot is ShownSlot.TWIN:
        return unproven < (TWINS_MAX if shared else 1 if unanimous else 2)
    if slot is ShownSlot.DELETED:  # the slot after a head has not had the time to expire
        return unanimous and (bool(shared) or not unproven)
    return slot is ShownSlot.UNREADABLE and unanimous


def believed_end(proven: int, claims: Collection[int]) -> int:
    """Return the sequence after which to continue.

    Args:
        proven: The highest that the sender knows itself, or has seen a signed header of.
        claims: The heads of the ready relays that have answered, proven or not.
    """
    highest, second, *_ = *sorted(claims, reverse=True), 0, 0
    if len(claims) < 2:
        return max(proven, highest)
    # Two relays are beyond all proof, or one stands against one: so there is none to be had. The
    # highest is then the safe choice, because a gap loses no message.
    lacks_proof = second > proven or (not proven and len(claims) == 2)
    return highest if lacks_proof and highest - second <= _LEAD_MAX else max(proven, second)


def has_deleted(head: Head, seq: int) -> bool:
    """Return whether a relay's head says that it no longer serves a sequence."""
    expired = not head.messages or head.latest_timestamp < head.window_start_ms
    return expired or seq <= head.floor_seq or seq < head.earliest_seq or inside(head.erased, seq)
