"""Who gets the last of a limit that refuses, in a closed network. Pure.

Whoever holds more than a multiple of what is still free gets no more. So the largest is refused
first, each leaves a part to the next, and many small ones can use all of it. The rule needs no list
of senders, and no share that is fixed in advance.

Peers' copies are not refused for a quota, since their publishers have a receipt. They may exceed
the store's limit by half.

Dead letters have room on top of that limit. A failing backlog is far smaller than its letters, so
they would fill a store that they shared; and a full queue could not get rid of its failed jobs.

Source: Choudhury and Hahne, "Dynamic queue length thresholds for shared-memory packet switches".
"""

from enum import Enum, auto
from typing import Final

_BYTES_PER_FREE: Final = 19
"""A sender alone fills 95 %. That is above the low-water mark, to which a queue makes room."""
_LANES_PER_FREE: Final = 7
"""A topic alone, or the new topics of a family, take seven eighths of the lanes. End users stop at
three quarters, so they do not lock the operator out of a pattern."""
_FAMILY_LANES_PER_FREE: Final = 19
"""The family's topics that have messages can take new senders up to 95 %."""


class RoomPriority(Enum):
    """A message's priority when room is short."""

    CLIENT = auto()
    """It leaves a part to smaller senders."""
    PLAIN = auto()
    """The write may use a limit up."""
    ACKNOWLEDGED = auto()
    """The write may exceed a limit."""


def crowds_bytes(held_bytes: int, free_bytes: int) -> bool:
    """Return whether a lane must leave the rest of a limit to smaller ones."""
    return held_bytes > _BYTES_PER_FREE * free_bytes


def crowds_lanes(of_account: int, of_family: int, free: int) -> bool:
    """Return whether a topic must leave the remaining lanes to others."""
    per_free = _FAMILY_LANES_PER_FREE if of_account else _LANES_PER_FREE
    return of_account > _LANES_PER_FREE * free or of_family > per_free * free


def overflow_bytes(limit_bytes: int) -> int:
    """Return by how much acknowledged messages may exceed the limit of a store that refuses."""
    return limit_bytes // 2


def letters_limit(limit_bytes: int) -> int:
    """Return the room of all dead letters together, given the limit of the store."""
    return limit_bytes // 4
