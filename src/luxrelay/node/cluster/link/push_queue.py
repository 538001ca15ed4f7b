"""`PushQueue`: the commits that wait for one peer, in the order of each lane; no I/O, no lock.

A commit that cannot be pushed in time becomes *late*: its messages are offered, because another
peer may have brought them. A subscriber gets a lane in order, so a newer commit that overtook them
would use a slow link for messages that nobody can read yet, and would open a gap. So it is held
while its lane has late messages. If those take long, it becomes late too and joins the next offer.
Once the link has capacity to spare, the offers shrink and the held commits are pushed.

One commit at a time has its large payloads sent ahead of it. The other lanes' commits pass it, and
those of its own lanes stay behind it.

Only a commit whose receipts a request is waiting for overtakes.
"""

from collections import deque
from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.node.cluster.link.pushes import Push
from luxrelay.node.cluster.link.wire import ENTRIES_MAX, Entry

PAYLOAD_BYTES_MAX: Final = 8 * 1024 * 1024
"""The size limit of the queued frames, and separately of the large payloads. The peer fetches
further ones."""
QUEUED_MAX: Final = 32_768
"""Messages in each queue."""
STALE_S: Final = 2.0
"""A commit that has waited this long is late."""


class PushQueue:
    """Queues the commits that wait for one peer, in the order of each lane.

    ``overflow`` is called with each late message that finds no room, and with the time.
    """

    def __init__(self, overflow: Callable[[Entry, float], None]) -> None:
        self._overflow = overflow
        self._ready: deque[Push] = deque()
        self._held: deque[Push] = deque()
        self._behind: list[Push] = []
        """The pushes that wait for `payloads_sent`."""
        self._size_bytes = self._payload_bytes = self._count = 0
        """The frame bytes, payload bytes and count of the commits in the three queues above."""
        self._sending: set[NamespaceId] = set()
        """The lanes of the commit whose payloads are being sent, and of those behind it."""
        self._late: list[Entry] = []
        self._blocked: set[NamespaceId] = set()
        """The lanes with messages that are late, being offered or held."""

    def __len__(self) -> int:
        return self._count + len(self._late)

    @property
    def has_ready(self) -> bool:
        """Whether `take` has a commit to look at."""
        return bool(self._ready)

    @property
    def late_count(self) -> int:
        """The messages that wait for `take_late`."""
        return len(self._late)

    @property
    def has_room(self) -> bool:
        """Whether a further commit may be kept with its payloads."""
        return self._size_bytes < PAYLOAD_BYTES_MAX and self._count < QUEUED_MAX

    def add(self, push: Push) -> None:
        """Queue a commit."""
        if self._payload_bytes >= PAYLOAD_BYTES_MAX:
            push = push._replace(payloads=())
        self._ready.append(push)
        self._payload_bytes += push.payload_bytes
        self._size_bytes += len(push.messages)
        self._count += len(push.entries)

    def add_late(self, entries: Iterable[Entry], now: float) -> None:
        """Queue messages to be offered before any newer commit of their lanes is pushed."""
        for entry in entries:
            if len(self._late) < QUEUED_MAX:
                self._late.append(entry)
                self._blocked.add(entry.lane)
            else:
                self._overflow(entry, now)

    def take(self, size_bytes: int, now: float) -> list[Push]:
        """Remove the oldest commits that may be pushed, until their frames have so many bytes.

        After one with payloads, no other with payloads follows before `payloads_sent`.
        """
        taken: list[Push] = []
        while self._ready and size_bytes > 0:
            push = self._ready.popleft()
            if self._must_wait(push, now):
                self._held.append(push)
                self._blocked.update(each.lane for each in push.entries)
            elif self._sending and self._stays_behind(push):
                self._behind.append(push)
                self._sending.update(each.lane for each in push.entries)
            else:
                taken.append(self._removed(push))
                size_bytes -= len(push.messages)
                if push.payloads:
                    self._sending.update(each.lane for each in push.entries)
        while self._held and now - self._held[0].at >= STALE_S:
            self.add_late(self._removed(self._held.popleft()).entries, now)
        return taken

    def payloads_sent(self) -> None:
        """Release the commits that wait behind the one with payloads."""
        self._ready.extendleft(reversed(self._behind))
        self._behind, self._sending = [], set()

    def take_late(self, now: float) -> list[Entry]:
        """Remove the oldest late messages; those of the last call must have reached the peer."""
        self._blocked = {each.lane for each in self._late}
        for push in self.take_all():
            # Also the fresh ones, or they would be stale after this offer, and so on for ever.
            if self._must_wait(push, now):
                self.add_late(push.entries, now)
            else:
                self.add(push)
        self._late.sort(key=attrgetter("timestamp", "seq"))
        taken, self._late = self._late[:ENTRIES_MAX], self._late[ENTRIES_MAX:]
        return taken

    def take_all(self) -> list[Push]:
        """Remove all commits."""
        waiting = [*self._behind, *self._held, *self._ready]
        self._behind.clear()
        self._held.clear()
        self._ready.clear()
        self._size_bytes = self._payload_bytes = self._count = 0
        return waiting

    def _stays_behind(self, push: Push) -> bool:
        if push.payloads:
            return True
        return not push.is_awaited and any(each.lane in self._sending for each in push.entries)

    def _must_wait(self, push: Push, now: float) -> bool:
        if push.is_awaited:
            return False
        if now - push.at >= STALE_S:
            return True
        return bool(self._blocked) and any(each.lane in self._blocked for each in push.entries)

    def _removed(self, push: Push) -> Push:
        self._size_bytes -= len(push.messages)
        self._payload_bytes -= push.payload_bytes
        self._count -= len(push.entries)
        return push
