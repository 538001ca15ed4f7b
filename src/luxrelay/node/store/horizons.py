"""Horizons: the times that the store reports to readers, so that they can forget lanes too.

The *horizon* of a topic is the timestamp at and before which none of its messages is stored here or
expected from a peer. Whoever keeps a row for each lane may drop one whose newest message is not
after the horizon. It lies a margin before the time to live, because a peer's clock may be behind.

The *forgotten mark* of a topic is the latest arrival in a lane that is no longer listed. A reader
that was last up to date before it may have missed messages for which the store can name no gap.
A topic that is configured one by one has its own mark. The others, and the beginnings of their
names, share 65,536 marks each, so that the table needs no rule for when a row goes. Sharing a mark
can cause a needless warning, and never hides one.

So a mark proves no loss. The store therefore also records the lane that last raised a topic's mark
(`ForgottenLane`), under ``marked/`` and the mark's key. A reader that has not read that lane has
certainly lost messages. `ForgottenList` has all such lanes of the recent past, and the marks of a
reader that has taken them from there need to cover only the others.

A relay that was apart from a peer raises its marks to those of the lanes that the peer has deleted
meanwhile. It has never listed these lanes, so it can name no gap of them either.
If it never had the last message of such a lane, its readers were not up to date, whatever it said
to them meanwhile. The mark then rises to the time at which it has learned that (`KnownLoss`).

A store that is new, or had no arrival for a time to live before it opened, cannot know what has
come and gone elsewhere, so its marks begin at what had expired by then. A shorter stop raises none.
All this outlasts a restart, under ``absence/``.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import sha3_256
from itertools import accumulate
from struct import Struct
from typing import Final, NamedTuple

from luxrelay.bus import NamespaceId
from luxrelay.bus.topics.horizon import horizon_lag_ms
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.forgotten_list import ForgottenLane, ForgottenList
from luxrelay.node.store.namespaces import NamespaceState
from luxrelay.node.store.rocks import Database, RowBatch
from luxrelay.node.store.slices import NEVER

_BY_PATTERN: Final = b""
"""The key of the mark of all topics that are not configured one by one."""
_UNNAMED: Final = b"unnamed"
"""The key of the mark of those whose names were not known, and so may match any pattern."""
_LEVELS_MAX: Final = 4
"""How many prefixes of a topic's name have a mark; each ends at a slash."""
_UNREAD: Final = b"unread"
"""The key of the mark of the lanes that went before their archive had read them."""
_LANES_MAX: Final = 8192
"""Deleted lanes that are named to a peer, besides the latest of each topic."""
_NAMES_CACHED: Final = 1_024
_HEARD: Final = b"heard/"
_RETURNED: Final = b"returned"
_SHARED_BYTES: Final = 2
"""Topics whose ids have this many leading bytes in common share a mark."""
_LANE: Final = Struct(">20s20sQQQ")


class DeletedMark(NamedTuple):
    """A mark for a peer, with one of its deleted lanes; that is empty if it is not known."""

    arrived_ms: int
    key: bytes
    namespace_id: bytes = b""
    last_seq: int = 0


class KnownLoss(NamedTuple):
    """A peer has deleted messages that this relay never had; Unix milliseconds, zeros for none."""

    learned_ms: int = 0
    since_ms: int = 0
    """The time from which the two relays were apart."""


class Horizons:
    """Horizons and forgotten marks; any thread may read them, and only the writer changes them."""

    def __init__(
        self, config: RelayStoreConfig, watermark: Callable[[NamespaceState], int | None]
    ) -> None:
        self._watermark = watermark
        self._config = config
        self._oldest: dict[NamespaceId | None, int] = {}
        """Maps each topic to the newest timestamp of its oldest lane that has messages."""
        self._marks: dict[bytes, int] = {}
        self._shared_at_start: dict[NamespaceId, int] = {}
        self.opened_ms = 0
        """When the store was opened, Unix milliseconds."""
        self.last_arrival_ms = 0
        """The latest arrival before that."""
        self._returned_ms = 0
        """When it was last opened after a time to live without an arrival."""
        self._heard: Mapping[bytes, int] = {}
        self._losses: Mapping[bytes, KnownLoss] = {}
        self.forgotten = ForgottenList(config.forgotten_max)

    def load(self, database: Database) -> None:
        """Read the marks."""
        self._marks = _times(database, layout.MARK_PREFIX)
        self._heard = _times(database, layout.ABSENCE_PREFIX + _HEARD)
        self._returned_ms = _times(database, layout.ABSENCE_PREFIX + _RETURNED).get(b"", 0)
        self.note_configured()
        self.forgotten.load(database)

    def note_configured(self) -> None:
        """Keep the shared mark of each topic that is configured one by one from now on."""
        before = self._shared_at_start
        self._shared_at_start = {
            topic: before.get(topic, self._marks.get(topic[:_SHARED_BYTES], 0))
            for topic in self._config.topic_rules.exempt
        }

    def begin_list(self, database: Database, *, has_heads: bool, has_gone_back: bool) -> None:
        """Start `forgotten` where needed, before `unsaved_return` is saved."""
        is_new = not (has_heads or self._marks or self._returned_ms)
        marked_ms = max(self._marks.values(), default=0)
        self.forgotten.begin(database, marked_ms, self.opened_ms, is_fresh=is_new or has_gone_back)

    def unsaved_return(self) -> dict[bytes, int]:
        """Return what to save of this opening, before an arrival hides how long the stop was."""
        return {_RETURNED: self.opened_ms} if self._was_away(min(self._config.ttls_ms())) else {}

    def _was_away(self, ttl_ms: int) -> bool:
        away_ms = self.opened_ms - max(self.last_arrival_ms, self._returned_ms)
        return away_ms >= ttl_ms or not self._returned_ms

    def horizon_ms(self, topic: NamespaceId | None, now_ms: int) -> int:
        """Return the horizon of a topic, or with None of every topic that a pattern carries."""
        # The archive or a restore can keep a message beyond its time to live.
        oldest_ms = self._oldest.get(topic, now_ms)
        return max(0, min(self.expired_everywhere_ms(topic, now_ms), oldest_ms - 1))

    def expired_everywhere_ms(self, topic: NamespaceId | None, now_ms: int) -> int:
        """Return the timestamp up to which messages are past their time to live by the margin."""
        return now_ms - horizon_lag_ms(self._ttl_ms(topic))

    def forgotten_ms(
        self, topic: NamespaceId | None, beginning: str, listed_ms: int = NEVER
    ) -> int:
        """Return the mark of a topic, or with None of the topics of patterns that begin so.

        The caller knows the lanes that this store has forgotten with an arrival after
        ``listed_ms``, unless their topics have no name: `unnamed_ms` covers those.
        """

        def mark_of(key: bytes) -> int:
            return max(min(self._marks.get(key, 0), listed_ms), self._heard.get(key, 0))

        if topic is None:
            # Each of these covers all such topics, so the lowest is the most exact.
            shared = [mark_of(key) for key in (_BY_PATTERN, *_keys_of_name(beginning))]
            mark = max(min(shared), mark_of(_UNNAMED))
        else:
            shared_ms = mark_of(topic[:_SHARED_BYTES])
            if topic in self._config.topic_rules.exempt:
                # A pattern may have carried it before this start.
                shared_ms = min(self._shared_at_start.get(topic, 0), listed_ms)
            mark = max(mark_of(topic), shared_ms)
        ttl_ms = self._ttl_ms(topic)
        returned_ms = self.opened_ms if self._was_away(ttl_ms) else self._returned_ms
        return max(mark, returned_ms - ttl_ms)

    @property
    def unnamed_ms(self) -> int:
        """The mark of the topics whose names were not known."""
        return self._marks.get(_UNNAMED, 0)

    def last_loss(self, topic: NamespaceId | None, beginning: str) -> KnownLoss:
        """Return the latest loss among the topics that `forgotten_ms` covers."""
        if not self._losses:
            return KnownLoss()
        if topic is not None:
            own = topic in self._config.topic_rules.exempt
            return self._loss_of(topic if own else topic[:_SHARED_BYTES])
        shared = map(self._loss_of, (_BY_PATTERN, *_keys_of_name(beginning)))
        return max(min(shared), self._loss_of(_UNNAMED))

    def _loss_of(self, key: bytes) -> KnownLoss:
        return self._losses.get(key, KnownLoss())

    def deleted_since(
        self, database: Database, states: Iterable[NamespaceState], since_ms: int, now_ms: int
    ) -> list[DeletedMark]:
        """Return the marks after a time, and the listed lanes whose last message is gone.

        The latest of each key come first, for a caller that cannot send all.
        """
        times = {k: x for k, x in self._marks.copy().items() if x > since_ms and k != _UNREAD}
        rows = (database.get(layout.META, layout.MARKED_PREFIX + key) for key in times)
        lanes = [ForgottenLane(*_LANE.unpack(x)) for x in rows if x and len(x) == _LANE.size]
        lanes += (
            _lane_of(x)
            for x in states
            if x.arrived_ms > since_ms
            and (not x.messages or x.newest_ms + self._ttl_ms(x.parent) <= now_ms)
        )
        lanes.sort(key=lambda lane: lane.arrived_ms)
        topics = {lane.parent_id: lane for lane in lanes}
        keys = {x: self._keys_of(database, NamespaceId(x)) for x in topics}
        marks = [DeletedMark(time_ms, key) for key, time_ms in times.items()]
        marks += (
            DeletedMark(x.arrived_ms, key, x.namespace_id, x.last_seq)
            for x in {*topics.values(), *lanes[-_LANES_MAX:]}
            for key in keys[x.parent_id]
        )
        latest = {each.key: each for each in sorted(marks)}
        return sorted(marks, key=lambda each: (each is latest[each.key], each), reverse=True)

    def hear(
        self, marks: Mapping[bytes, int], lacked: Mapping[bytes, int], loss: KnownLoss
    ) -> dict[bytes, int]:
        """Take the times of a peer's `deleted_since`, in one thread at a time; return what to save.

        Args:
            marks: Each key's latest time.
            lacked: The same of the lanes whose last message this store never had.
            loss: What to record for these.

        """
        own = self._config.topic_rules.exempt
        # Only keys that a question can name, so that the table is bounded as that of the marks is.
        known = [x for x in marks if len(x) <= _SHARED_BYTES + 1 or x == _UNNAMED or x in own]
        lost = {x: loss for x in known if lacked.get(x, 0) > self._loss_of(x).learned_ms}  # once
        # Also below this store's own mark, which does not count for a reader of `forgotten`.
        raised = {x: marks[x] for x in known if marks[x] > self._heard.get(x, 0)}
        raised |= dict.fromkeys(lost, loss.learned_ms)
        self._heard, self._losses = {**self._heard, **raised}, {**self._losses, **lost}
        return {_HEARD + key: time_ms for key, time_ms in raised.items()}

    def last_forgotten(self, database: Database, topic: NamespaceId) -> ForgottenLane | None:
        """Return the topic's lane that last raised its mark, unless another topic has since."""
        keys = (key for key in (topic, topic[:_SHARED_BYTES]) if key in self._marks)
        rows = (database.get(layout.META, layout.MARKED_PREFIX + key) for key in keys)
        lanes = (ForgottenLane(*_LANE.unpack(x)) for x in rows if x and len(x) == _LANE.size)
        own = (lane for lane in lanes if lane.parent_id == topic)
        return max(own, key=lambda lane: lane.arrived_ms, default=None)

    @property
    def unread_ms(self) -> int:
        """The mark of the lanes that went before their archive had read them."""
        return self._marks.get(_UNREAD, 0)

    def survey(self, states: Iterable[NamespaceState]) -> None:
        """Find the oldest lane of each topic. Later lanes are within their time to live."""
        oldest: dict[NamespaceId | None, int] = {}
        for state in states:
            if state.messages:
                oldest[state.parent] = min(oldest.get(state.parent, NEVER), state.newest_ms)
        own = self._config.topic_rules.exempt
        if others := [time_ms for topic, time_ms in oldest.items() if topic not in own]:
            oldest[None] = min(others)
        self._oldest = oldest

    def stage(
        self, database: Database, batch: RowBatch, forgotten: Sequence[NamespaceState]
    ) -> dict[bytes, int]:
        """Write the marks that these lanes raise; pass the result to `publish` afterwards."""
        raised: dict[bytes, int] = {}
        self.forgotten.stage(database, batch, [_lane_of(x) for x in forgotten if x.arrived_ms])
        for state in forgotten:
            keys = self._keys_of(database, state.parent)
            if (read := self._watermark(state)) is not None and read < state.latest:
                keys.append(_UNREAD)
            for key in keys:
                if state.arrived_ms > raised.get(key, self._marks.get(key, 0)):
                    raised[key] = state.arrived_ms
                    if key == keys[0]:
                        row = _LANE.pack(*_lane_of(state))
                        batch.put(layout.META, layout.MARKED_PREFIX + key, row)
        for key, time_ms in raised.items():
            batch.put(layout.META, layout.MARK_PREFIX + key, layout.u64(time_ms))
        return raised

    def publish(self, raised: Mapping[bytes, int]) -> None:
        """Make the result of `stage` visible."""
        self.forgotten.publish()
        self._marks.update(raised)

    def _keys_of(self, database: Database, topic: NamespaceId) -> list[bytes]:
        """Return the keys of the marks that cover a topic, the one by its id first."""
        if topic in self._config.topic_rules.exempt:
            return [topic]
        name = database.get(layout.META, layout.TOPIC_PREFIX + topic)
        named = [_UNNAMED] if name is None else _keys_of_name(name.decode(errors="replace"))
        return [topic[:_SHARED_BYTES], _BY_PATTERN, *named]

    def _ttl_ms(self, topic: NamespaceId | None) -> int:
        return self._config.unnamed_ttl_ms() if topic is None else self._config.ttl_ms_of(topic)


def _times(database: Database, prefix: bytes) -> dict[bytes, int]:
    rows = database.scan(layout.META, prefix, layout.after(prefix))
    return {key[len(prefix) :]: layout.read_u64(value) for key, value in rows}


def _lane_of(state: NamespaceState) -> ForgottenLane:
    last_seq = max(state.contiguous, state.latest)
    return ForgottenLane(
        state.parent, state.namespace_id, last_seq, state.newest_ms, state.arrived_ms
    )


@lru_cache(_NAMES_CACHED)
def _keys_of_name(name: str) -> Sequence[bytes]:
    levels = accumulate(each + "/" for each in name.split("/")[:-1][:_LEVELS_MAX])
    return [b"/" + sha3_256(each.encode()).digest()[:_SHARED_BYTES] for each in levels]
