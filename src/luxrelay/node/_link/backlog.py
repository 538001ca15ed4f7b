"""`PeerBacklog`: what is still to be sent to one peer; no I/O.

What clients have published here is pushed. What came from elsewhere is only offered, and a moment
later, because in a full mesh the peer gets it from its source.

Each bound trades memory for work and loses nothing: payloads beyond `PAYLOAD_BYTES_MAX` are read
from the store again, and messages beyond `QUEUED_MAX` are found by a comparison.
"""

from __future__ import annotations

import math
import threading
from collections import deque
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Final

from luxrelay._relay.batch import Batch
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus._patterns import PatternIndex, TopicPattern
from luxrelay.node._link.wire import ENTRIES_MAX, MESSAGES_MAX, NAMES_MAX, Entry
from luxrelay.pause import doubled
from luxrelay.sync import WireMessage

PAYLOAD_BYTES_MAX: Final = 8 * 1024 * 1024
QUEUED_MAX: Final = 32_768
"""Messages in each of the two queues, and names that wait to be repeated."""
OFFER_DELAY_S: Final = 0.1
REPEAT_NAME_S: Final = 10.0
"""A peer forgets a name when the topic has no messages there, which may be sooner than here. So the
name of a topic whose messages travel without it is repeated this often while messages come."""
AGAIN_S: Final = 1.0
"""The pause before a further comparison; it doubles while each calls for another."""
AGAIN_MAX_S: Final = 300.0

Queued = tuple[Entry, WireMessage | None]


class WorkKind(Enum):
    """The kinds of things that wait in a backlog."""

    NAME = auto()
    PUSH = auto()
    OFFER = auto()
    COMPARE = auto()


class PeerBacklog:
    """The names, messages and comparisons that wait for one peer; thread-safe.

    Args:
        patterns: The peer's.
        name_of: Returns a topic's name; empty if it is not known.
        wake: Called when work of a kind appears where there was none; it must not block.
        unnamed_max: Topics that are remembered as passed over because they have no name.

    """

    def __init__(
        self,
        patterns: Iterable[TopicPattern],
        name_of: Callable[[NamespaceId], str],
        wake: Callable[[WorkKind], None],
        *,
        unnamed_max: int,
    ) -> None:
        self._patterns: PatternIndex[bool] = PatternIndex()
        for each in patterns:
            self._patterns.add(each, True)
        self._name_of = name_of
        self._wake = wake
        self._unnamed_max = unnamed_max
        self._lock = threading.Lock()
        self._own: deque[Queued] = deque()
        self._own_bytes = 0
        self._relayed: deque[tuple[float, Entry]] = deque()
        self._unnamed: set[NamespaceId] = set()
        self._names: set[str] = set()
        self._repeated: set[NamespaceId] = set()
        self._repeated_until = -math.inf
        self._compare_from_ms: int | None = 0
        self._compare_at = -math.inf
        self._repeats = 0

    def __len__(self) -> int:
        return len(self._own) + len(self._relayed)

    @property
    def subscribed(self) -> bool:
        """Whether the peer has any pattern."""
        return bool(self._patterns)

    def matches(self, name: str) -> bool:
        """Return whether the peer wants the messages of a topic."""
        return bool(self._patterns.match(name))

    def wanted(self, topics: Iterable[NamespaceId], now: float) -> set[NamespaceId]:
        """Return those that the peer wants; the unnamed ones are looked at again in `named`."""
        with self._lock:  # or a name could be learnt between the lookup and the note
            names = {each: self._name_of(each) for each in topics}
            self._unnamed.update(each for each, name in names.items() if not name)
            if len(self._unnamed) > self._unnamed_max:  # more than a store holds: some are gone
                self._unnamed.clear()
                self._compare(0, now)
        return {each for each, name in names.items() if name and self.matches(name)}

    def named(self, names: Iterable[str], now: float) -> None:
        """Schedule the earlier messages of topics whose names have become known."""
        with self._lock:
            for name in names if self._unnamed else ():
                if (topic := topic_namespace(name)) in self._unnamed:
                    self._unnamed.remove(topic)
                    if self.matches(name):
                        self._compare(0, now)

    def add(
        self, batch: Batch, peer: bytes, pushed: Callable[[NamespaceId], bool], now: float
    ) -> None:
        """Queue the stored messages that the peer wants and has not sent itself."""
        topics = set(batch.parents)
        wanted = self.wanted(topics, now) if self._patterns else set()
        self._repeat_names(topics - wanted, now)
        if not wanted:
            return
        own = set(filter(pushed, wanted))
        with self._lock:
            had_own, had_relayed = bool(self._own), bool(self._relayed)
            for row, parent in enumerate(batch.parents):
                if parent not in wanted or batch.sources[row] == peer:
                    continue
                entry = Entry.of(parent, batch.headers[row])
                if len(self._own if parent in own else self._relayed) >= QUEUED_MAX:
                    self._compare(entry.timestamp, now, soon=True)
                elif parent not in own:
                    self._relayed.append((now + OFFER_DELAY_S, entry))
                elif self._own_bytes >= PAYLOAD_BYTES_MAX:
                    self._own.append((entry, None))
                else:
                    self._own.append((entry, message := _message(batch, row)))
                    self._own_bytes += _size(message)
            if self._own and not had_own:
                self._wake(WorkKind.PUSH)
            if self._relayed and not had_relayed:
                self._wake(WorkKind.OFFER)

    def _repeat_names(self, topics: set[NamespaceId], now: float) -> None:
        with self._lock:
            if now >= self._repeated_until:
                self._repeated, self._repeated_until = set(), now + REPEAT_NAME_S
            if len(self._names) >= QUEUED_MAX:  # the next message of each topic tries again
                return
            if names := set(filter(None, map(self._name_of, topics - self._repeated))):
                self._repeated |= topics
                self._names |= names
                self._wake(WorkKind.NAME)

    def take_names(self) -> list[str]:
        """Remove names that are to be repeated."""
        with self._lock:
            return [self._names.pop() for _ in range(min(len(self._names), NAMES_MAX))]

    def take_own(self) -> list[Queued]:
        """Remove the oldest messages of clients; either all have their payloads, or none has."""
        taken: list[Queued] = []
        with self._lock:
            while self._own and len(taken) < MESSAGES_MAX:
                message = self._own[0][1]
                if taken and (message is None) != (taken[0][1] is None):
                    break
                taken.append(self._own.popleft())
                self._own_bytes -= 0 if message is None else _size(message)
        return taken

    def take_relayed(self, now: float) -> tuple[list[Entry], float]:
        """Remove the messages that are due to be offered; also return when the next one is."""
        taken: list[Entry] = []
        with self._lock:
            while self._relayed and self._relayed[0][0] <= now and len(taken) < ENTRIES_MAX:
                taken.append(self._relayed.popleft()[1])
            return taken, self._relayed[0][0] if self._relayed else math.inf

    def compare_again(self, from_ms: int, now: float) -> None:
        """Schedule a comparison of the messages from a timestamp on, after a pause."""
        with self._lock:
            self._compare(from_ms, now)

    def _compare(self, from_ms: int, now: float, *, soon: bool = False) -> None:
        if self._compare_from_ms is None:
            self._repeats += 1
            self._compare_at = now + doubled(AGAIN_S, self._repeats, AGAIN_MAX_S)
            self._compare_from_ms = from_ms
            self._wake(WorkKind.COMPARE)
        self._compare_from_ms = min(from_ms, self._compare_from_ms)
        if soon and self._compare_at > now + AGAIN_S:  # they are not what the peer keeps declining
            self._compare_at = now + AGAIN_S
            self._wake(WorkKind.COMPARE)

    def take_comparison(self, now: float) -> tuple[int | None, float]:
        """Return the timestamp at which a due comparison begins, or None and when one is due."""
        with self._lock:
            if self._compare_from_ms is None:
                self._repeats = 0
                return None, math.inf
            if now < self._compare_at:
                return None, self._compare_at
            from_ms, self._compare_from_ms = self._compare_from_ms, None
            if not from_ms:
                self._unnamed.clear()  # the comparison meets those that are still stored
            return from_ms, now


def _message(batch: Batch, row: int) -> WireMessage:
    blob, sidecar = batch.blobs[row] or b"", batch.sidecars[row] or b""
    return WireMessage(header=batch.headers[row].encode(), blob=blob, sidecar=sidecar)


def _size(message: WireMessage) -> int:
    return len(message.header) + len(message.blob) + len(message.sidecar)
