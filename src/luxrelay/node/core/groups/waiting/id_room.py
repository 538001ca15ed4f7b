"""`IdRoom`: the disk space that the groups of a relay share for their finished ids; no I/O."""

from typing import Final

STORE_PART: Final = 4
"""The room is this part of ``store.max_storage_bytes``, on top of that limit. That is a topic's
default quota, so one group has room for the ids of all plain messages that its topic can hold."""
VISITORS_PART: Final = 64
"""The groups of end users get this part of ``store.max_storage_bytes``, since they must not take
the room of the operator's."""
ROOM_BYTES_MIN: Final = 16 * 1024 * 1024


class IdRoom:
    """A group may take what the others leave; the largest are cut to an equal share."""

    def __init__(self, store_bytes: int, part: int) -> None:
        self._room_bytes = max(store_bytes // part, ROOM_BYTES_MIN)
        self._sizes: dict[object, int] = {}

    def share_of(self, group: object, size_bytes: int) -> int:
        """Learn how much a group has, and return how much it may have."""
        self.leave(group)
        left_bytes, sharing = self._room_bytes, len(self._sizes) + 1
        for other_bytes in sorted(self._sizes.values()):
            if other_bytes * sharing >= left_bytes:
                break
            left_bytes -= other_bytes
            sharing -= 1
        if size_bytes:
            self._sizes[group] = size_bytes
        return left_bytes // sharing

    def leave(self, group: object) -> None:
        """Forget a group."""
        self._sizes.pop(group, None)
