"""`RecentPacks`: the packs that came last on a member's connection, as both of its ends count."""

from collections import OrderedDict
from typing import Final

from luxrelay.bus import ContentId, MsgHeader
from luxrelay.bus.model.groups import WINDOW_MAX

_LEAST_BYTES: Final = 48 * 1024
"""A smaller pack counts as this much, which bounds their number."""
PACKS_KEPT_BYTES: Final = WINDOW_MAX * _LEAST_BYTES
"""What a member is expected to keep. In an ordered group each of its jobs is of another pack."""


class RecentPacks[Value]:
    """A value for each pack; beyond ``bytes_max`` of blobs, the first that was put goes."""

    def __init__(self, bytes_max: int = PACKS_KEPT_BYTES) -> None:
        self._room_bytes = bytes_max
        self._packs: OrderedDict[ContentId, tuple[Value, int]] = OrderedDict()

    def get(self, header: MsgHeader) -> Value | None:
        """Return the value of a pack, if it is kept."""
        found = self._packs.get(header.content_id)
        return None if found is None else found[0]

    def put(self, header: MsgHeader, value: Value) -> None:
        """Keep a pack as the newest."""
        size_bytes = max(header.blob_len, _LEAST_BYTES)
        if self._packs.pop(header.content_id, None) is None:
            self._room_bytes -= size_bytes
        self._packs[header.content_id] = value, size_bytes
        while self._room_bytes < 0:
            _, (_, freed_bytes) = self._packs.popitem(last=False)
            self._room_bytes += freed_bytes
