"""The lanes of some topics that have changed lately, within a caller's token.

A reader compares them with what its own relay has delivered. The store's log of changes is read
from its end, in memory, so idle lanes cost nothing and a backlog does not hide the newest change.
"""

from collections.abc import Callable, Collection
from functools import cache
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.topics import ChangedLanes
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import SyncArgumentError
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.access.visibility import EncryptedCursors
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.store import RelayStore
from luxrelay.sync.cursors import CursorSeal

SCANNED_MAX: Final = 4096
"""Most changes, of any topic, that one request scans."""

Wanted = TopicPattern | Collection[NamespaceId]


class ChangeCursors:
    """Encrypts positions in the log, which would count the changes of other users' topics."""

    def __init__(self, store: RelayStore) -> None:
        # The log counts from 0 at each start, so an earlier cursor would hide changes.
        purpose = b"changes%d" % store.losers.opened_ms
        self._seal = EncryptedCursors(CursorSeal(store.cursor_key, purpose))

    def open(self, cursor: bytes) -> bytes:
        """Return the position; empty for a cursor of another relay, which is as good as none."""
        try:
            return self._seal.open(cursor)
        except SyncArgumentError:
            return b""

    def seal(self, position: bytes) -> str:
        """Return the cursor that a client gets."""
        return self._seal.seal(position).hex()


def changed_lanes(
    parts: RelayParts, caller: Caller, wanted: Wanted, cursor: bytes, limit: int
) -> ChangedLanes:
    """Return up to ``limit`` lanes that have changed after a cursor; blocks.

    Raises:
        GatewayError: the caller may not read, or its token allows no name of the pattern.

    """
    selects = _selector(parts, caller, wanted)
    cursors = ChangeCursors(parts.store)
    position = cursors.open(cursor)
    lanes, following, complete = parts.store._newest_changes(position, SCANNED_MAX)  # noqa: SLF001
    found = [(lane, (seq, time_ms)) for lane, topic, seq, time_ms in lanes if selects(lane, topic)]
    complete &= len(found) <= limit
    return ChangedLanes(dict(found[:limit]), cursors.seal(following), complete)


def _selector(
    parts: RelayParts, caller: Caller, wanted: Wanted
) -> Callable[[NamespaceId, NamespaceId], bool]:
    """Return the test of a lane and its topic."""
    if isinstance(wanted, TopicPattern):
        selection = TopicSelection.of(caller, [wanted])
        includes = cache(lambda topic: selection.includes(parts.names.name_of(topic)))
        return lambda _, topic: includes(topic)
    authorize(caller, Scope.READ, topics=())
    ids, limit = frozenset(wanted), caller.topics
    return lambda lane, topic: (topic in ids or lane in ids) and (not limit or limit.covers(topic))
