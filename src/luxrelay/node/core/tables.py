"""`TableService`: answers the readers of the topics' tables, and keeps the tables current.

Source: docs/reference/http.md.
"""

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Final, NamedTuple

import trio

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import GatewayError, StoreError
from luxrelay.node.core.fitness.monitor import FitnessMonitor
from luxrelay.node.core.log import field_log
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.store import RelayStore
from luxrelay.node.store.tables.feed import FeedPage, read_feed, read_key, without_replaced
from luxrelay.node.store.tables.topic_table import TopicTable

log = field_log(logging.getLogger("luxrelay.node.tables"))

_READ_STEPS: Final = 4
"""How many steps of longer work, such as reading the log again, one read performs."""
_ROUND_S: Final = 0.5
"""What arrives meanwhile is folded together, which costs less the more often a key is repeated."""
_CUT_S: Final = 5.0
"""A sparse entry of a busy table is often gone by then."""
_NAMES_LOOKED: Final = 1024
_PROVISIONAL_MS: Final = 5_000
"""How long the readers of a new table wait for a peer to say which older messages may enter."""


class TableSettings(NamedTuple):
    """Which topics have ``keep_latest`` now; any thread calls them."""

    is_kept: Callable[[str], bool]
    """Returns whether the relay carries a topic with a name, and keeps its table."""
    patterns: Callable[[], tuple[str, ...]]
    """Returns the names and patterns that turn it on."""


class TableAnswer(NamedTuple):
    """A page, and what its reader has to know of the relay."""

    topic: NamespaceId
    page: FeedPage
    incomplete: str
    firm: str


def no_table(topic: str) -> GatewayError:
    """Return the refusal for a topic without ``keep_latest``."""
    return GatewayError("the topic has no table", where=topic, code="gateway.no_table")


class TableService:
    """Answers the readers of the topics' tables, and keeps the tables current.

    `keep` and `watching` are for the loop; the reads block, and raise `LuxRelayError`.
    """

    def __init__(
        self,
        store: RelayStore,
        settings: TableSettings,
        *,
        names: TopicDirectory,
        fitness: FitnessMonitor,
        membership: PeerMembership,
        clock_ms: Callable[[], int],
    ) -> None:
        self._store = store
        self._tables = store.tables
        self.settings = settings
        self._names = names
        self._fitness = fitness
        self._membership = membership
        self._clock_ms = clock_ms
        self._looked_to = ""
        """The last name that the search for topics without a table has reached."""

    def page(self, name: str, cursor: bytes) -> TableAnswer:
        """Return what a topic's table has after a cursor."""
        with self._tables.gate.passage():
            if (table := self._table(name)) is None:
                return self._answer(name, FeedPage(restart=bool(cursor)))
            if self._awaits_peers(table):
                return self._answer(name, FeedPage(restart=bool(cursor), more=True))
            is_current = self._advance(table)
            page = self._served(read_feed(table, cursor))
        page.more |= not (is_current and self._tables.is_settled(table, 0))
        return self._answer(name, page)

    def withdrawal(self, name: str) -> TableAnswer | None:
        """Return an empty table if a topic has neither ``keep_latest`` nor a row; never blocks."""
        table = self._tables.find(topic := topic_namespace(name))
        if self.settings.is_kept(name) or not (table is None or table.is_empty):
            return None
        return TableAnswer(topic, FeedPage(restart=True), "", self._membership.own_firm)

    def get(self, name: str, key: str) -> TableAnswer:
        """Return what a topic's table has of one key."""
        with self._tables.gate.passage():
            if (table := self._table(name)) is None:
                return self._answer(name, FeedPage())
            if self._awaits_peers(table) or not self._advance(table):
                raise GatewayError("the table is being built", where=name, code="gateway.busy")
            return self._answer(name, self._served(read_key(table, key)))

    def _awaits_peers(self, table: TopicTable) -> bool:
        is_new = 0 <= self._clock_ms() - table.opened_ms < _PROVISIONAL_MS
        return is_new and table.is_provisional and bool(self._membership.cluster)

    def _served(self, page: FeedPage) -> FeedPage:
        is_logged = partial(self._tables.is_logged, now_ms=self._clock_ms())
        page.entries = without_replaced(page.entries, is_logged)
        return page

    def count_keys(self, name: str) -> int:
        """Return how many keys a topic's table has, deleted and erased ones included."""
        table = self._tables.find(topic_namespace(name))
        return 0 if table is None else table.state.keys

    def _table(self, name: str) -> TopicTable | None:
        """Return None for a topic without messages: a reader must not use up the tables."""
        if not self.settings.is_kept(name):
            raise no_table(name)
        topic = topic_namespace(name)
        if topic in self._tables or self._tables.has_log(topic):
            return self._tables.open(topic, name)
        return None

    def _advance(self, table: TopicTable) -> bool:
        return any(self._tables.advance(table, self._clock_ms()) for _ in range(_READ_STEPS))

    def _answer(self, name: str, page: FeedPage) -> TableAnswer:
        topic = topic_namespace(name)
        impairment = self._fitness.of_topic(topic).impaired.get(Service.HISTORY)
        lacking = next(iter(self._tables.lacking.get(name, {}).copy().values()), "")
        incomplete = lacking if impairment is None else impairment.reason
        return TableAnswer(topic, page, incomplete, self._membership.own_firm)

    @contextmanager
    def watching(self, topic: NamespaceId) -> Iterator[LoopWakeup]:
        """Return what is told of each change of a table."""
        changed = LoopWakeup()
        with self._tables.changed.subscribed(
            lambda each: changed.tell() if each == topic else None
        ):
            yield changed

    async def keep(self) -> None:
        """Fold, cut and open tables until cancelled."""
        cut_at, fault = -math.inf, ""
        while True:
            await trio.sleep(_ROUND_S)
            if self.settings.patterns():
                self._tables.expect()
            if not self._tables.in_use:
                continue
            if cuts := trio.current_time() >= cut_at:
                cut_at = trio.current_time() + _CUT_S
            try:
                await self._round(cuts=cuts)
            except StoreError as error:
                if error.what != fault:
                    log(logging.ERROR, "a table cannot be kept current", error=str(error))
                fault = error.what

    async def _round(self, *, cuts: bool) -> None:
        tables = self._tables
        for name in self._next_names():
            if (topic := topic_namespace(name)) not in tables and tables.has_room_for(topic):
                await abandoned_on_cancel(partial(self._open, name))
        for table in tables:
            if cuts and table.is_empty:
                await abandoned_on_cancel(partial(self._drop_if_unused, table))
            if not table.is_dropped:
                await self._keep_current(table, cuts=cuts)
        self._store.table_intake.count_again()

    async def _keep_current(self, table: TopicTable, *, cuts: bool) -> None:
        tables = self._tables
        if self.settings.is_kept(table.state.name):
            await self._catch_up(table)
        elif cuts:
            await abandoned_on_cancel(partial(self._step, tables.note_off, table))
        while cuts and table.may_cut:
            await abandoned_on_cancel(partial(self._step, tables.cut, table))
        if cuts and table.is_trim_due(self._clock_ms()):
            await abandoned_on_cancel(partial(self._step, tables.trim, table))

    async def _catch_up(self, table: TopicTable) -> None:
        tables = self._tables
        if table.state.off_ms:
            await abandoned_on_cancel(partial(self._open, table.state.name))
        is_idle = table.state.folded == table.last
        if not (is_idle and tables.is_settled(table, self._clock_ms())):
            while not await abandoned_on_cancel(partial(self._step, tables.advance, table)):
                pass

    def _next_names(self) -> list[str]:
        """Return some topics that have ``keep_latest``, which may just have been turned on."""
        patterns = map(TopicPattern.parse, self.settings.patterns())
        names = self._names.matching(patterns, self._looked_to, _NAMES_LOOKED)
        self._looked_to = names[-1] if len(names) == _NAMES_LOOKED else ""
        return list(filter(self.settings.is_kept, names))

    def _drop_if_unused(self, table: TopicTable) -> None:
        with self._tables.gate.passage():
            self._tables.drop_if_unused(table)

    def _open(self, name: str) -> None:
        with self._tables.gate.passage():
            self._table(name)

    def _step[Result](self, step: Callable[[TopicTable, int], Result], table: TopicTable) -> Result:
        with self._tables.gate.passage():
            return step(table, self._clock_ms())
