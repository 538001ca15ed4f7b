"""Notifies the subscribers of a namespace of each commit.

A notice only says where to look; a `Listener` reads the message from the store. So a slow listener
delays nobody, and nothing is lost between replay and live delivery. Any thread may report a commit;
listeners are called on the loop. When more than ``pending_max`` notices wait, they are dropped and
every listener checks all of its lanes.

Source: LP-6421 §2.3.
"""

import threading
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from functools import partial
from typing import Final, NamedTuple, Protocol

from luxrelay.bus import ContentId, MsgHeader, NamespaceId
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.records.pack import PACK_BYTES_MAX, stated_count
from luxrelay.node.core.commit.batch import Batch, Commit, Origin
from luxrelay.sync.report import ClaimedTail

PENDING_MAX: Final = 16_384
"""Notices that wait for the loop."""
EVERY_TOPIC: Final = NamespaceId(b"")
"""A listener that follows this is notified of all namespaces."""
RECENT_MAX: Final = 64
"""Messages remembered for the dashboard."""
_KEPT_BYTES: Final = PACK_BYTES_MAX
"""A whole pack, or any envelope with the start of its payload."""


class Overtaking(IntEnum):
    """Whether earlier messages of a lane may be missing without a gap, since a peer is awaited."""

    NO = 0
    POSSIBLE = 1
    """The message has come from this side of a partition, to which its sender may have moved."""
    LIKELY = 2
    """It has come from the other side, or its sequence was signed twice."""


@dataclass(slots=True, kw_only=True)
class CommitNotice:
    """A message was stored; a value, not frozen for its cost."""

    namespace_id: NamespaceId
    parent: NamespaceId
    seq: int
    content_id: ContentId
    timestamp: int = 0
    blob: bool = False
    """The message was stored earlier, and now its blob has arrived."""
    displaced: bool = False
    """Whether this is news of the displaced messages; ``blob`` is then set, so that no head
    moves."""
    size_bytes: int = 0
    """Payload bytes that came; what a header only announces does not count."""
    records: int = 1
    """What the payload that came says of their number."""
    lacking: int = 0
    """If not 0, nothing arrived: peers report this many sequences up to ``seq`` that we lack."""
    overtaking: Overtaking = Overtaking.NO


class AwaitedPeers(NamedTuple):
    """The peers that may yet bring what this relay has missed."""

    peers: frozenset[bytes] = frozenset()
    has_live_link: bool = False
    """Whether another peer has brought all that it had."""
    is_returning: bool = False
    """Whether one of them is known to be reachable again."""
    is_comparing: bool = False
    """Whether the link of one is open, and has lately carried a frame."""
    is_bringing: bool = False
    """Whether such a link has lately brought messages from before its opening."""
    live: frozenset[bytes] = frozenset()
    """The other peers whose links have brought all that they had."""
    is_behind: bool = False
    """Whether any link has lately brought messages long after their commit."""


class Preview(NamedTuple):
    """A stored message as the dashboard shows it."""

    header: MsgHeader
    parent: NamespaceId
    stored_at: int
    """Unix milliseconds."""
    preview: bytes | None
    """The first bytes of the blob; None when it is not here."""
    origin: Origin


class Listener(Protocol):
    """Whoever follows a namespace, as the feed sees it."""

    def note(self, notes: Sequence[CommitNotice]) -> None:
        """Learn of consecutive sequences of one lane, or of one other thing; called on the loop."""

    def look_everywhere(self) -> None:
        """Record that notes were dropped; called on the loop."""


class CommitFeed:
    """Passes commits from worker threads to listeners on the loop."""

    def __init__(
        self,
        soon: Callable[[Callable[[], None]], None],
        *,
        expects: Callable[[NamespaceId], bool],
        credit: Callable[[int, int], None],
        awaited_peers: Callable[[], AwaitedPeers] = AwaitedPeers,
        pending_max: int = PENDING_MAX,
    ) -> None:
        """Start without listeners.

        Args:
            soon: Runs a function on the loop, from any thread.
            expects: Whether a catch-up is under way or due that may bring what a topic lacks.
            credit: Called with the number of new messages and payload bytes, before any listener.
            awaited_peers: Returns the configured peers that may yet bring what was missed.
            pending_max: Notices that wait for the loop.

        """
        self.soon = soon
        self._pending_max = pending_max
        self._lock = threading.Lock()
        self._pending: list[CommitNotice] = []
        self._overflow = False
        self._overtaking = Overtaking.NO
        self._asked = False
        self._listeners: dict[NamespaceId, dict[Listener, None]] = {}
        self._lacking: dict[NamespaceId, CommitNotice] = {}
        self.expects = expects
        self.awaited_peers = awaited_peers
        self._credit = credit
        self._recent = deque[tuple[MsgHeader, NamespaceId, int, bytes | None, Origin]](
            maxlen=RECENT_MAX
        )
        """The newest stored messages, oldest first; `since` makes their previews."""
        self.stored_total = 0
        """Messages stored since the start."""
        self.turns = 0
        """Grows when listeners join or are notified; a read in this turn has all they know of."""
        self.overflows = 0
        """Times that notices were dropped."""
        self.dropped_overtaking = Overtaking.NO
        """The highest value among the notices that were dropped just now, for `look_everywhere`."""

    def committed(self, commit: Commit) -> None:
        """Notify listeners of what a commit has displaced, completed and stored; any thread."""
        losers: list[CommitNotice] = []
        overtaking = self._overtaking_of(commit)
        if commit.displaced.headers:
            likely = Overtaking.LIKELY if overtaking else overtaking
            notices = _notices(commit.displaced, blob=True, overtaking=likely)
            losers = [replace(each, displaced=True) for each in notices]
        if commit.completed.headers:
            self._arrived(commit.completed, blob=True)
        if count := len((stored := commit.stored).headers):
            with self._lock:
                self.stored_total += count
                for row in range(max(0, count - RECENT_MAX), count):
                    start = (blob := stored.blobs[row]) and blob[:_KEPT_BYTES]
                    self._recent.append(
                        (
                            stored.headers[row],
                            stored.parents[row],
                            commit.at_ms,
                            start,
                            commit.origin,
                        )
                    )
            # Together, or a group could give out a loser ahead of its process's earlier winner.
            self._arrived(stored, ahead=losers, overtaking=overtaking)
        elif losers:
            self._enqueue(losers)

    def _overtaking_of(self, commit: Commit) -> Overtaking:
        awaited, batch = self.awaited_peers(), commit.batch
        if not awaited.peers or batch.unlisted:
            return Overtaking.NO
        is_catch_up = commit.origin is Origin.SYNC and not any(batch.sources)
        if is_catch_up or not awaited.peers.isdisjoint(batch.sources):
            return Overtaking.LIKELY
        # A relay that is still cut off serves its clients at once.
        is_possible = awaited.is_returning or commit.origin is Origin.SYNC
        return Overtaking.POSSIBLE if is_possible else Overtaking.NO

    def lost(self, losses: Sequence[DisplacedLoss]) -> None:
        """Wake the listeners of lanes whose displaced messages a peer has dropped; any thread."""
        none = partial(CommitNotice, seq=0, content_id=ContentId(b""), blob=True, displaced=True)
        self._enqueue([none(namespace_id=x.namespace_id, parent=x.parent) for x in losses])

    def _arrived(
        self,
        batch: Batch,
        *,
        blob: bool = False,
        ahead: Sequence[CommitNotice] = (),
        overtaking: Overtaking = Overtaking.NO,
    ) -> None:
        self._credit(len(batch.headers), sum(map(len, filter(None, batch.blobs))))
        # Whoever begins to follow after this look reads the store, which has the messages.
        if self._listeners:
            self._enqueue([*ahead, *_notices(batch, blob=blob, overtaking=overtaking)])

    def lacking(self, ends: Sequence[ClaimedTail]) -> None:
        """Report the ends of lanes that catch-up could not fetch, each once; any thread.

        They replace those of the call before.
        """
        notes = {
            end.namespace_id: CommitNotice(
                namespace_id=end.namespace_id,
                parent=end.parent,
                seq=end.last,
                content_id=ContentId(b""),
                lacking=end.last - end.first + 1,
            )
            for end in ends
        }
        with self._lock:
            before, self._lacking = self._lacking, notes
        self._enqueue([note for lane, note in notes.items() if before.get(lane) != note])

    def lacking_in(self, namespaces: Collection[NamespaceId], *, lanes: bool) -> list[CommitNotice]:
        """Return those of some namespaces, for a follower that begins or has missed notes."""
        followed = set(namespaces)
        with self._lock:
            notes = self._lacking.values()
        return [n for n in notes if n.namespace_id in followed or (lanes and n.parent in followed)]

    def all_lacking(self) -> Collection[CommitNotice]:
        """Return those of all namespaces."""
        return self._lacking.values()

    def store_reopened(self) -> None:
        """Have every listener check its lanes; any thread.

        A write that failed may have stored messages. No commit reports them, because a copy that
        comes later is a duplicate.
        """
        self._enqueue((), everywhere=True)

    def _enqueue(self, notes: Sequence[CommitNotice], *, everywhere: bool = False) -> None:
        with self._lock:
            if not self._listeners or not (notes or everywhere):
                return
            if notes:  # no later notice of a commit has a higher value
                self._overtaking = max(self._overtaking, notes[0].overtaking)
            if everywhere or len(self._pending) + len(notes) > self._pending_max:
                self._pending.clear()
                self._overflow = True
                self.overflows += 1
            elif not self._overflow:
                self._pending += notes
            if self._asked:
                return
            self._asked = True
        self.soon(self._notify)

    def follow(self, namespaces: Sequence[NamespaceId], listener: Listener) -> None:
        """Notify ``listener`` of these namespaces and their lanes from now on."""
        with self._lock:
            self.turns += 1  # it has no note of what was stored since an earlier read
            for each in namespaces:
                self._listeners.setdefault(each, {})[listener] = None

    def leave(self, namespaces: Sequence[NamespaceId], listener: Listener) -> None:
        """Stop notifying a listener of the commits in some namespaces."""
        with self._lock:
            for each in namespaces:
                found = self._listeners.get(each, {})
                found.pop(listener, None)
                if not found:
                    self._listeners.pop(each, None)

    def forget_previews(self) -> None:
        """Drop the remembered payloads, because one of them may be erased."""
        with self._lock:
            self._recent.clear()

    def since(self, seen: int) -> tuple[int, list[Preview]]:
        """Return the number of stored messages, and the newest ones after the first ``seen``."""
        with self._lock:
            fresh = min(self.stored_total - seen, len(self._recent))
            total, newest = self.stored_total, list(self._recent)[len(self._recent) - fresh :]
        return total, [
            Preview(header, parent, at_ms, blob and blob[: header.blob_len], origin)
            for header, parent, at_ms, blob, origin in newest
        ]

    @property
    def has_pending(self) -> bool:
        """Whether notices wait for the loop."""
        return self._asked

    @property
    def followers(self) -> int:
        """How many follow something."""
        with self._lock:
            return len({id(f) for found in self._listeners.values() for f in found})

    def _notify(self) -> None:
        with self._lock:
            pending, self._pending = self._pending, []
            overflow, self._overflow = self._overflow, False
            self.dropped_overtaking = self._overtaking if overflow else Overtaking.NO
            self._overtaking = Overtaking.NO
            self._asked = False
            self.turns += 1
            named = {name for note in pending for name in (note.namespace_id, note.parent)}
            named.add(EVERY_TOPIC)
            known = self._listeners.keys() if overflow else self._listeners.keys() & named
            followers = {name: tuple(self._listeners[name]) for name in known}
        if overflow:
            for listener in {id(f): f for found in followers.values() for f in found}.values():
                listener.look_everywhere()
        for notes in consecutive(pending):
            lane, parent = notes[0].namespace_id, notes[0].parent
            of_lane = followers.get(lane, ())
            for listener in (*of_lane, *followers.get(EVERY_TOPIC, ())):
                listener.note(notes)
            if parent != lane:
                for listener in followers.get(parent, ()):
                    if listener not in of_lane:
                        listener.note(notes)


def volume(notes: Sequence[CommitNotice]) -> tuple[int, int]:
    """Return how many messages and payload bytes some notes stand for."""
    return len(notes), sum([note.size_bytes for note in notes])


def consecutive(notes: Sequence[CommitNotice]) -> list[list[CommitNotice]]:
    """Return the notes with consecutive messages of a lane together; each lane keeps its order."""
    runs: list[list[CommitNotice]] = []
    growing: dict[NamespaceId, list[CommitNotice]] = {}
    for note in notes:
        run, plain = growing.pop(note.namespace_id, None), not (note.blob or note.lacking)
        if not (plain and run and run[-1].seq + 1 == note.seq and run[-1].parent == note.parent):
            runs.append(run := [])
        run.append(note)
        if plain:
            growing[note.namespace_id] = run
    return runs


def _notices(batch: Batch, *, blob: bool, overtaking: Overtaking) -> list[CommitNotice]:
    return [
        CommitNotice(
            namespace_id=header.namespace_id,
            parent=parent,
            seq=header.seq,
            content_id=header.content_id,
            timestamp=header.timestamp,
            blob=blob,
            size_bytes=len(payload or b""),
            records=stated_count(payload, header.blob_len)
            if payload and payload.startswith(MARKER)
            else 1,
            overtaking=overtaking,
        )
        for header, parent, payload in zip(batch.headers, batch.parents, batch.blobs, strict=True)
    ]
