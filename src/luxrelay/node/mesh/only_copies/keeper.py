"""`OnlyCopyKeeper`: on an open network, a node forgets nothing in silence that only it has.

Each message that a client publishes here is an *only copy* until some peer confirms that it has
stored it with its payload. Retention is not affected. Three things follow from the only copies:

*Publishers are warned*, by the ``reason`` of an accepted receipt, while the node is cut off or a
topic's messages have waited for `OVERDUE_MS`.

*Publishers are slowed* while a topic's only copies take a quarter of their room, or have waited for
a quarter of their time to live. An answer is then delayed by the request's size, to the rate at
which the room lasts for the time to live. The delay ends with the backlog, or after `DELAY_MAX_S`.
A topic that no chosen relay follows is taken for a local one, and is slowed only at a light node.

*Health warns* of only copies that are overdue, and of those that the store has deleted.
"""

import logging
import math
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Final

import trio

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.errors import StoreError
from luxrelay.gossip import PeerId
from luxrelay.node.core.commit.batch import Commit, Origin
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.log import field_log
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.mesh.only_copies import saved
from luxrelay.node.mesh.only_copies.confirmations import IDS_MAX, PeerConfirmations
from luxrelay.node.mesh.only_copies.peers import HURRIED_S, Confirmers
from luxrelay.node.mesh.only_copies.table import SETTLE_MS, OnlyCopies, OnlyCopy, Presence
from luxrelay.node.store import RelayStore
from luxrelay.node.store.messages import Fate, MessageTrace

if TYPE_CHECKING:
    from random import Random

log = field_log(logging.getLogger("luxrelay.node._health"))

OVERDUE_MS: Final = 20_000
DELAY_MAX_S: Final = 5.0
RATE_MIN_BYTES_PER_S: Final = 128 * 1024
"""Publishers are never slowed below this, so a small request hardly waits."""
_PART: Final = 4
_REVIEW_S: Final = 1.0
_IDLE_S: Final = 60.0
_REVIEWED_MAX: Final = 8_192
CUT_OFF: Final = (
    "stored, but this relay is cut off: no peer has the message, and it is lost if it expires "
    "before a peer is back"
)
UNCONFIRMED: Final = (
    "stored, but no peer has confirmed this topic's latest messages: they are lost if they expire "
    "before a peer has them"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeStanding:
    """A node's place in the network; any thread may call each."""

    is_open: Callable[[], bool]
    """Whether it is part of an open network now, and so expects peers to take its messages."""
    is_cut_off: Callable[[], bool]
    is_light: bool
    names_peers: bool


class OnlyCopyKeeper:
    """The relay's `OnlyCopyGuard`; create it on the loop.

    Args:
        store: Has the messages.
        hosted: Has the names of the topics, and knows which do not travel.
        standing: The node's place in the network.
        confirmers: Chooses the peers to ask.
        folder: The data folder.
        clock_ms: The wall clock, Unix milliseconds.
        rng: Chooses the messages to ask about.

    """

    def __init__(
        self,
        store: RelayStore,
        hosted: HostedNamespaces,
        standing: NodeStanding,
        confirmers: Confirmers,
        *,
        folder: Path,
        clock_ms: Callable[[], int],
        rng: Random,
    ) -> None:
        self._store, self._hosted, self._standing = store, hosted, standing
        self._confirmers, self._clock_ms, self._rng = confirmers, clock_ms, rng
        self._path = folder / saved.ONLY_COPIES_FILE
        self._saved = self._earlier = saved.load(self._path)
        self._started_ms = self._received_ms = clock_ms()
        self._lock = threading.Lock()
        self._table = OnlyCopies(*(self._earlier or saved.SavedCopies(0))[1:3])
        self._waiting_ms: dict[NamespaceId, int] = {}
        """`TopicCopies.waiting_ms` as of the last review or confirmation."""
        self._added, self._confirmed = LoopWakeup(), trio.Event()

    # What the commit path calls.

    def committed(self, commit: Commit) -> None:
        """Add what clients have published; any thread."""
        if commit.origin is Origin.GOSSIP or not self._standing.is_open():
            return
        by_topic: dict[NamespaceId, list[OnlyCopy]] = {}
        if commit.origin is Origin.CLIENT:
            for header, topic in zip(commit.stored.headers, commit.stored.parents, strict=True):
                by_topic.setdefault(topic, []).append(OnlyCopy.of(header, commit.at_ms))
        with self._lock:
            self._received_ms = max(self._received_ms, commit.at_ms)
            for topic, entries in by_topic.items():
                if not self._hosted.by_pattern(topic):
                    self._table.add(topic, entries, commit.at_ms)
        self._added.tell()

    def warning(self, topic: NamespaceId) -> str:
        """Return the warning that goes with a receipt, if there is one; any thread."""
        if topic not in self._table.topics or not self._standing.is_open():
            return ""
        if self._standing.is_cut_off():
            return CUT_OFF
        overdue = self._waiting_ms.get(topic, 0) > OVERDUE_MS
        is_wanted = overdue and (self._should_leave(topic) or self._confirmers.is_followed(topic))
        return UNCONFIRMED if is_wanted else ""

    def is_cut_off(self) -> bool:
        """Return whether the node has lost the network; any thread."""
        return self._standing.is_cut_off()

    def delay_s(self, topics: Collection[NamespaceId], size_bytes: int) -> float:
        """Return for how long at most the answer to a request waits for peers."""
        if not self._table.topics:
            return 0.0
        rates = [1000 * self._room(x) / self._ttl_ms(x) for x in topics if self._is_backed_up(x)]
        if not rates:
            return 0.0
        return min(size_bytes / max(min(rates), RATE_MIN_BYTES_PER_S), DELAY_MAX_S)

    async def drained(self, topics: Collection[NamespaceId]) -> None:
        """Wait until peers have caught up with some topics; the caller sets the deadline."""
        while any(map(self._is_backed_up, topics)):
            await self._confirmed.wait()

    def _is_backed_up(self, topic: NamespaceId, part: int = _PART) -> bool:
        if (copies := self._table.topics.get(topic)) is None or not copies.held:
            return False
        crowded = part * self._table.held_bytes > self._store.config.max_storage_bytes
        return (
            part * copies.held_bytes > self._room(topic) // (_PART if crowded else 1)
            or part * self._waiting_ms.get(topic, 0) > self._ttl_ms(topic)
        ) and self._should_leave(topic)

    def _should_leave(self, topic: NamespaceId) -> bool:
        standing = self._standing
        # Anybody can visit a relay that names no peer, and leave again.
        is_cut_off = standing.names_peers and standing.is_cut_off()
        return standing.is_open() and (
            standing.is_light or is_cut_off or self._confirmers.expects(topic)
        )

    def _room(self, topic: NamespaceId) -> int:
        config = self._store.config
        room = min(self._store.quota_of(topic), config.max_storage_bytes)
        return min(room, config.blob_cache_bytes or room)

    def _ttl_ms(self, topic: NamespaceId) -> int:
        config = self._store.config
        ttl_ms = config.ttl_ms_of(topic, self._hosted.name_of(topic))
        return min(ttl_ms, config.blob_ttl_ms or ttl_ms)

    # Health.

    def problems(self) -> Iterator[Problem]:
        """Report the only copies that were deleted, and those that are overdue."""
        with self._lock:
            losses, _ = self._table.losses(self._clock_ms() - SETTLE_MS)
            overdue: dict[NamespaceId | None, int] = {
                topic: len(copies.held)
                for topic, copies in self._table.topics.items()
                if copies.held and self._waiting_ms.get(topic, 0) > OVERDUE_MS
            }
            longest_s = max(self._waiting_ms.values(), default=0) // 1000
        remedy = (
            "connect a relay or DA operator that carries the topic, or raise store.ttl_ms and the "
            "topic's quota; if this relay is to run alone, set gossip.silence_max_ms = 0"
        )
        if losses:
            text = "messages that expired or were evicted here before any peer had confirmed them"
            yield Problem("only-copy-lost", self._text(losses, text), remedy, failing=False)
        if overdue:
            text = f"messages that no peer has confirmed for up to {longest_s:,} s"
            yield Problem("only-copy", self._text(overdue, text), remedy, failing=False)
        elif count := self._table.unfollowed:
            text = (
                f"unconfirmed messages that were too many to follow; peers may have them: {count:,}"
            )
            yield Problem("only-copy", text, "compare the topics with a peer's", failing=False)

    def _text(self, counts: Mapping[NamespaceId | None, int], what: str) -> str:
        text = f"{what}: {sum(counts.values()):,}"
        if (topic := max(counts, key=counts.__getitem__)) is None:
            return text
        name = self._hosted.name_of(topic)
        where = repr(name) if name else f"namespace {topic.hex()}"
        return f"{text} ({'most ' * (len(counts) > 1)}in {where})"

    # Background work.

    async def keep(self, confirmations: PeerConfirmations) -> None:
        """Ask peers, follow the store, and save the state, until cancelled."""
        await trio.to_thread.run_sync(self._recover)
        reviewed_at = -math.inf
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    for peer, topics in self._due_questions().items():
                        nursery.start_soon(self._ask, confirmations, peer, topics)
                    if trio.current_time() >= reviewed_at + _REVIEW_S:
                        await trio.to_thread.run_sync(self._review)
                        reviewed_at = trio.current_time()
                        if not self._table.topics:
                            await self._added.wait(_IDLE_S)
                    await trio.sleep(HURRIED_S)
        finally:
            self._confirmers.busy.clear()
            with trio.move_on_after(_REVIEW_S) as last:
                last.shield = True
                await abandoned_on_cancel(self._save)

    def _due_questions(self) -> dict[PeerId, dict[NamespaceId, list[OnlyCopy]]]:
        questions: dict[PeerId, dict[NamespaceId, list[OnlyCopy]]] = {}
        confirmers, now = self._confirmers, trio.current_time()
        with self._lock:
            topics = list(self._table.topics.items())
        confirmers.keep_only([topic for topic, _ in topics])
        self._rng.shuffle(topics)  # not all may fit into one question
        for topic, copies in topics:
            is_long = len(copies.held) > IDS_MAX // 2 and self._should_leave(topic)
            hurried = is_long or self._is_backed_up(topic, 2 * _PART)
            if not copies or (peer := confirmers.next_peer(topic, now, hurried=hurried)) is None:
                continue
            question = questions.setdefault(peer, {})
            if (room := IDS_MAX - sum(map(len, question.values()))) > 0:
                confirmers.asked(peer, topic, now)
                with self._lock:
                    question[topic] = copies.sample(room, self._rng)
        confirmers.busy.update(questions)
        return questions

    async def _ask(
        self,
        confirmations: PeerConfirmations,
        peer: PeerId,
        topics: Mapping[NamespaceId, Sequence[OnlyCopy]],
    ) -> None:
        ids = [each.content_id for entries in topics.values() for each in entries]
        try:
            confirmed = await confirmations.ask(peer, ids[:IDS_MAX]) if ids else set()
            self._confirm(peer, topics, confirmed)
        finally:
            self._confirmers.busy.discard(peer)

    def _confirm(
        self,
        peer: PeerId,
        topics: Mapping[NamespaceId, Sequence[OnlyCopy]],
        confirmed: set[ContentId],
    ) -> None:
        for topic, entries in topics.items():
            if own := [each.content_id for each in entries if each.content_id in confirmed]:
                self._confirmers.confirmed(peer, topic)
                with self._lock:
                    self._table.confirm(topic, own)
                    if (copies := self._table.topics.get(topic)) is not None:
                        self._waiting_ms[topic] = copies.waiting_ms(self._clock_ms())
        self._confirmed.set()
        self._confirmed = trio.Event()

    def _review(self) -> None:
        """Find the only copies that the store has deleted, and save the state; blocks."""
        now_ms = self._clock_ms()
        for topic, copies in list(self._table.topics.items()):
            # The store deletes the oldest first, so the first stored message ends the search.
            for _ in range(_REVIEWED_MAX):
                with self._lock:
                    oldest = next(iter(copies.held.values()), None)
                if oldest is None or (found := self._presence(oldest, now_ms)) is Presence.STORED:
                    break
                with self._lock:
                    self._table.gone(topic, oldest, found, now_ms)
        with self._lock:
            self._table.forget(now_ms)
            self._waiting_ms = {x: y.waiting_ms(now_ms) for x, y in self._table.topics.items()}
        self._save()

    def _presence(self, entry: OnlyCopy, now_ms: int) -> Presence:
        content_id, lane, seq, timestamp = entry[:4]
        trace = MessageTrace(lane, seq, content_id, b"", timestamp, entry.received_ms)
        try:
            if self._store.is_whole(content_id, now_ms):
                return Presence.STORED
            withdrawn = self._store.fate(trace, now_ms)[0] in {Fate.ERASED, Fate.SUPERSEDED}
            withdrawn = withdrawn or self._store.is_released(lane, seq, timestamp)
        except StoreError:
            return Presence.STORED  # other checks report the store; the next review tries again
        return Presence.WITHDRAWN if withdrawn else Presence.DELETED

    def _recover(self) -> None:
        """Take over what an earlier run has left unconfirmed; blocks."""
        if (earlier := self._earlier) is None:
            return
        if self._standing.is_open():
            now_ms = self._started_ms
            from_ms = min([earlier.since_ms, *(x.first_ms for x in earlier.topics.values())])
            rows, vanished = saved.recover(
                earlier,
                saved.received_since(self._store, from_ms, now_ms),
                lambda entry: self._presence(entry, now_ms) is Presence.STORED,
            )
            for topic, entry in rows:
                if not self._hosted.by_pattern(topic):
                    with self._lock:
                        self._table.add(topic, [entry], now_ms)
            with self._lock:
                self._table.write_off(vanished, now_ms)
        self._earlier = None

    def _save(self) -> None:
        if self._earlier is not None or not (self._saved or self._standing.is_open()):
            return
        with self._lock:
            times = {
                topic: [each.received_ms for each in copies.held.values()]
                for topic, copies in self._table.topics.items()
            }
            losses, lost_ms = self._table.losses(self._clock_ms())
            since_ms = self._received_ms + 1
        topics = {x: saved.Unconfirmed(len(y), min(y), max(y)) for x, y in times.items() if y}
        state = saved.SavedCopies(since_ms, sum(losses.values()), lost_ms, topics)
        if state != self._saved:
            self._saved = state
            try:
                saved.save(self._path, state)
            except OSError as error:
                log(logging.DEBUG, "the file of only copies cannot be written", error=str(error))
