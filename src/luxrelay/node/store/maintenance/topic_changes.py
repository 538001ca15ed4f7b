"""`TopicChanges`: gives an open store other settings of topics, and says what those would delete.

The settings apply at once. Stored messages then get their new expiry in steps, each of which has
the store to itself, because a reader could miss a row that moves between two slices.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from itertools import islice
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig, take_cut_offs, take_topics, with_names
from luxrelay.node.store.cut_offs import CutOffs
from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.maintenance import ttl
from luxrelay.node.store.quotas import WARN_BYTES_PERCENT
from luxrelay.node.store.rocks import Database
from luxrelay.node.store.topic_rows import read_names
from luxrelay.node.store.topic_settings import RuledTopics
from luxrelay.node.store.writing.batch import PendingWrite

COUNTED_MAX: Final = 1_000_000
"""Index rows that `TopicChanges.older_than` reads."""


class TopicChanges:
    """Applies new settings of topics to an open store, and says what they would delete.

    Any thread may call it; its methods block, and raise `StoreError`.
    """

    def __init__(
        self,
        database: Database,
        gate: CallBarrier,
        config: RelayStoreConfig,
        ruled: RuledTopics,
        ledger: Callable[[], Ledger],
    ) -> None:
        self._database = database
        self._gate = gate
        self._config = config
        self._ledger = ledger
        self.ruled = ruled
        self._turn = threading.Lock()
        self._change: ttl.TtlChange | None = None
        self._moving: tuple[Ledger, Iterator[None]] | None = None

    @property
    def is_moving(self) -> bool:
        """Whether stored messages may still have the expiry of earlier settings."""
        return self._change is not None

    def take(self, config: RelayStoreConfig) -> bool:
        """Put the settings of topics in force; return whether a time to live may have grown.

        `move_some` must follow while `is_moving`.
        """
        with self._turn, self._gate.alone_in_service():
            named, ruled = with_names(config, lambda: read_names(self._database))
            self._change = ttl.begin_change(self._database, named)
            old = self._config
            own = {*old.namespace_ttls, *named.namespace_ttls}
            is_longer = any(named.ttl_ms_of(each) > old.ttl_ms_of(each) for each in own)
            is_longer |= old.topic_rules.ttls_ms != named.topic_rules.ttls_ms
            self._moving = None
            self.ruled = ruled
            ledger = self._ledger()
            with ledger.lock, ledger.quotas.recharged(lambda lane: ledger.states[lane].parent):
                take_topics(self._config, named)
            ledger.horizons.note_configured()
            ledger.horizons.survey(ledger.states.values())
        return is_longer

    def move_some(self, now_ms: int) -> None:
        """Give one batch of messages its new expiry."""
        with self._turn, self._gate.alone_in_service():
            if self._change is None:
                return
            ledger = self._ledger()
            if self._moving is None or self._moving[0] is not ledger:  # after a failed write
                self._moving = ledger, self._steps(self._change, ledger, now_ms)
            moving, self._moving = self._moving, None
            if self._step(moving[1]):
                self._moving = moving
            else:
                ttl.finish_change(self._database, self._config)
                self._change = None

    def _steps(self, change: ttl.TtlChange, ledger: Ledger, now_ms: int) -> Iterator[None]:
        config, before = self._config, change.before

        def concerns(topic: NamespaceId) -> bool:
            return not before.finished or before.ttl_ms_of(topic) != config.ttl_ms_of(topic)

        longest_ms = change.longest.ttl_ms_of
        mover = ttl.Mover(self._database, config, ledger, now_ms, longest_ms=longest_ms)
        for source in ledger.slices.live:
            yield from mover.steps(source, concerns)

    def _step(self, steps: Iterator[None]) -> bool:
        """Take a step; return False if it was the last."""
        has_more = any(True for _ in islice(steps, 1))
        self._database.sync()  # or a high-water mark would record rows that a power cut loses
        return has_more

    def cut(self, cut_offs: CutOffs) -> None:
        """Refuse from now on what cut-offs cover; `expire_before` ends what is stored already."""
        with self._gate.alone_in_service():
            take_cut_offs(self._config, cut_offs)

    def has_before(self, topic: NamespaceId, time_ms: int) -> bool:
        """Return whether a topic has a message before a timestamp, expired or displaced too."""
        with self._gate.passage():
            ledger = self._ledger()
            keys = ledger.slices.keys(layout.TOPICS, topic, topic + layout.u64(time_ms))
            displaced = (each.timestamp < time_ms for each in ledger.displaced.messages(topic))
            return next(keys, None) is not None or any(displaced)

    def expire_before(self, topics: Mapping[NamespaceId, int], now_ms: int) -> None:
        """Let the stored messages of some topics expire now, each topic's before a timestamp."""
        if not topics:
            return
        with self._turn:
            self._discard_displaced(topics)
            ledger = self._ledger()
            mover = ttl.Mover(self._database, self._config, ledger, now_ms, doomed=topics)
            sources = ledger.slices.live
            steps = (x for source in sources for x in mover.steps(source, topics.__contains__))
            has_more = True
            while has_more:
                with self._gate.alone_in_service():
                    if ledger is not self._ledger():
                        raise StoreError("the store was opened again", hint="check the disk")
                    has_more = self._step(steps)

    def _discard_displaced(self, topics: Mapping[NamespaceId, int]) -> None:
        entries = self._ledger().displaced.messages()
        if doomed := [x for x in entries if x.timestamp < topics.get(x.parent, 0)]:
            with self._gate.alone_in_service():
                pending = PendingWrite(self._database, self._ledger(), self._config)
                pending.displaced.discard(doomed)
                pending.commit()
                self._database.sync()

    # What other settings would delete.

    def names(self) -> Mapping[NamespaceId, str]:
        """Return the stored names of topics."""
        with self._gate.passage():
            return read_names(self._database)

    def sizes(self) -> Mapping[NamespaceId, int]:
        """Return the bytes of each topic that has messages."""
        sizes = Counter[NamespaceId]()
        for state in [*self._ledger().states.values()]:
            if state.messages:
                sizes[state.parent] += state.size_bytes
        return sizes

    def older_than(self, topic: NamespaceId, time_ms: int, now_ms: int) -> int:
        """Count a topic's unexpired messages up to a timestamp; a pack is one."""
        stop = topic + layout.u64(max(0, time_ms) + 1)
        with self._gate.passage():
            rows = islice(self._ledger().slices.scan(layout.TOPICS, topic, stop), COUNTED_MAX)
            return sum(layout.read_u64(expiry) > now_ms for _, expiry in rows)

    def crowded(self) -> list[NamespaceId]:
        """Return the topics whose quota is getting full, and will then refuse messages."""
        ledger, queues = self._ledger(), self._config.queues
        quotas = ledger.quotas
        full = (
            x
            for x in queues
            if 100 * quotas.counted_bytes(x) > WARN_BYTES_PERCENT * quotas.quota(x)
        )
        lanes = (lane for x in {*quotas.filling.copy(), *full} for lane in quotas.namespaces(x))
        return sorted({state.parent for lane in lanes if (state := ledger.states.get(lane))})

    def used_bytes(self, account: NamespaceId, name: str) -> int:
        """Return what counts against the quota of a topic with an account; it does not block."""
        quotas = self._ledger().quotas
        has_letters = name.endswith(DEAD_LETTERS)
        return quotas.counted_bytes(quotas.letters_account(account) if has_letters else account)
