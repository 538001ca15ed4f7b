"""`TableFollower`: keeps a reader's table current, with a task for each listed relay.

Each task reads its relay's feed from the start, and then waits there for changes. No relay is
preferred, so there is no failover, and one that withholds a record delays nothing.
"""

import math
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final

from luxrelay.bus.tables.page import TablePage
from luxrelay.bus.tables.view import TableMerge
from luxrelay.client.core.activity import LOG, Signal
from luxrelay.client.core.backoff import WAIT_S
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.ports import ReadRelay, Task
from luxrelay.client.core.relay_choice import FAULTS, may_retry
from luxrelay.client.core.tables.entries import EntryReader, VerifiedEntry
from luxrelay.client.core.tables.faults import doubt_of, doubtful_key, telling_fault
from luxrelay.errors import ClientRemoteError, DecryptionError, LuxRelayError

AHEAD_MAX: Final = 1024
"""Entries of one relay that wait for their time. Others of the relays show the rest when due."""
_IDLE_PERIODS: Final = 3
"""Once one relay is current, another that adds no key for this many periods of ``failover_s`` is no
longer awaited."""
_PAUSE_S: Final = 0.025
"""Changes gather meanwhile, and a relay that always answers at once cannot take the processor."""
_LOOK_S: Final = 0.25


@dataclass(slots=True)
class _Feed:
    """What has been read of one relay."""

    place: str
    progressed_at: float
    cursor: str = ""
    policy: object = None
    """The owner's, by which its records were admitted."""
    is_current: bool = False
    has_restarted: bool = False
    incomplete: str = ""
    fault: LuxRelayError | None = None
    failures: int = 0
    ahead: list[VerifiedEntry] = field(default_factory=list)


class TableFollower:
    """Keeps a reader's table current by following the feed of each listed relay.

    It runs on the core; `merge` and `incomplete` may be read by any thread.
    """

    def __init__(self, core: ClientCore[ReadRelay], topic: str, senders: Iterable[bytes]) -> None:
        self._core = core
        self._reader = EntryReader(core, topic, senders)
        self.topic = self._reader.topic
        self._relays = core.relays_for([self.topic])
        self.merge = TableMerge[TopicMessage](self._reader.topic_id, len(self._relays.clients))
        self.news = Signal(core.runtime)
        """Notified after each page and each failure."""
        self._feeds: list[_Feed] = []
        self._tasks: list[Task] = []
        self._policy: object = None
        self._error: Exception | None = None

    @property
    def incomplete(self) -> str:
        """Why it may lack records now; empty if there is no such reason."""
        if isinstance(self._error, DecryptionError):
            return f"it has ended: {self._error.what}"
        said = [each.incomplete for each in self._feeds if each.is_current]
        absent = {
            each.place: "it is still sending" if each.fault is None else each.fault.what
            for each in self._feeds
            if not each.is_current
        }
        doubt = doubt_of(said, absent, needs_all=self._reader.is_selective)
        return doubt or doubtful_key(self.merge)

    async def open(self) -> None:
        """Return when it is current."""
        core = self._core
        await self._reader.open()
        self._feeds = [_Feed(place, core.runtime.now()) for place in self._relays.places]
        self._tasks = [core.runtime.spawn(partial(self._run, x)) for x in range(len(self._feeds))]
        await core.first(self._loaded)
        self.merge.changed = OrderedDict()
        if doubt := self.incomplete:
            core.report_incomplete(doubt, "a table")

    async def stop(self) -> None:
        """End its tasks."""
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            await task.ended()

    def readable(self) -> TableFollower:
        """Return it, unless it has ended for want of a topic key, and any value may be stale."""
        if isinstance(self._error, DecryptionError):
            raise DecryptionError.of(self._error.reason, self.topic)
        return self

    def require_alive(self) -> None:
        """Raise if no relay will send changes any more."""
        if self._error is not None:
            raise self._error
        faults = [each.fault for each in self._feeds if each.fault is not None]
        if len(faults) == len(self._feeds) and not any(may_retry(x, known=True) for x in faults):
            raise telling_fault(faults)

    async def _loaded(self) -> None:
        runtime, feeds = self._core.runtime, self._feeds
        while True:
            self.require_alive()
            loading = [each for each in feeds if not each.is_current and each.fault is None]
            is_current = any(each.is_current for each in feeds)
            if not (loading or is_current):
                raise telling_fault([each.fault for each in feeds if each.fault is not None])
            idle_s = runtime.now() - max((x.progressed_at for x in loading), default=-math.inf)
            if is_current and idle_s > _IDLE_PERIODS * self._core.failover_s:
                return
            if idle_s > WAIT_S:
                raise ClientRemoteError("no relay finishes sending the table", where=self.topic)
            await self.news.wait(_LOOK_S)

    async def _run(self, index: int) -> None:
        core, feed = self._core, self._feeds[index]
        while self._error is None:
            try:
                pause_s = await self._read(index, feed)
            except FAULTS as fault:
                self._failed(index, feed, fault)
                pause_s = core.pause_s(feed.failures)
            except Exception as error:  # noqa: BLE001  the application's next call raises it
                self._error, pause_s = error, 0
            self.news.notify()
            await core.runtime.sleep(pause_s)

    def _failed(self, index: int, feed: _Feed, fault: LuxRelayError) -> None:
        if isinstance(fault, ClientRemoteError) and not feed.failures:
            LOG.warning("the table of %s is not used: %s", feed.place, fault.what)
        was_current = feed.is_current
        feed.fault, feed.is_current = fault, False
        feed.failures += 1
        self.merge.failed(index)
        if was_current and not any(each.is_current for each in self._feeds):
            self._core.report_outage(fault)

    async def _read(self, index: int, feed: _Feed) -> float:
        """Take a relay's next page; return the pause before the one after it."""
        core, reader, relay = self._core, self._reader, self._relays.clients[index]
        if not feed.cursor or feed.fault is not None:
            await core.limits(self._relays, relay)
        policy = self._follow_policy()
        cursor = feed.cursor if feed.policy == policy else ""  # refused records may count now
        page = await relay.table_page(self.topic, cursor, waits=feed.is_current)
        feed.has_restarted |= page.restart
        if cursor != feed.cursor:  # without its cursor the relay cannot say what it has withdrawn
            page = replace(page, restart=True)
        if page.restart and reader.watch is not None:  # a new policy is the usual reason
            await reader.watch.refresh(core.runtime.now())
        self._take(index, feed, page, await reader.verified(page.entries, relay.checks))
        feed.policy = policy
        return 0 if page.more and page.entries else _PAUSE_S

    def _follow_policy(self) -> object:
        """Remove what the owner no longer admits; return what tells that policy from others."""
        if (watch := self._reader.watch) is None:
            return None
        policy = watch.policy
        name = policy.newest and policy.newest.digest, len(policy.closures)
        if name != self._policy:
            self._policy = name
            self.merge.remove(lambda each: not policy.counts(each._source.header))  # noqa: SLF001
        return name

    def _take(self, index: int, feed: _Feed, page: TablePage, new: list[VerifiedEntry]) -> None:
        merge, now = self.merge, self._core.runtime.now()
        if feed.fault is not None and not feed.cursor:
            feed.progressed_at = now
        merge.answered(index, page.firm)
        if page.restart:
            merge.restart(index)
            feed.ahead = []
        entries, feed.ahead = [*feed.ahead, *new], []
        for each in entries:
            if self._reader.is_ahead(each):
                feed.ahead += [each] * (len(feed.ahead) < AHEAD_MAX)
            # A lying relay could begin again and again, but has only so many signed records.
            elif self._reader.add(merge, index, each) and not feed.has_restarted:
                feed.progressed_at = now
        self._reader.add_marks(merge, index, page)
        if not page.more:
            merge.complete(index)
            feed.is_current = True
        feed.cursor, feed.incomplete = page.cursor, page.incomplete
        feed.fault, feed.failures = None, 0
