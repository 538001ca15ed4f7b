"""`RetryDriver`: connects a group's retries to the store, its file and its peers."""

from collections.abc import Callable, Collection, Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache, partial
from typing import Final

import trio

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.constants import HASH_BYTES
from luxrelay.bus.seq_ranges import inside
from luxrelay.errors import GatewayError
from luxrelay.node.core.groups.letters.originals import Original, Refusal, original_in
from luxrelay.node.core.groups.letters.retried import RetriedLetters
from luxrelay.node.core.groups.letters.retries import PENDING_MAX, Retries
from luxrelay.node.core.groups.ports import Peers
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.groups.storage.saved_group import SavedGroup
from luxrelay.node.core.groups.values import GroupRecord, Retry
from luxrelay.node.core.groups.warnings import GroupWarnings
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts

_MISSING_MS: Final = 1000
"""How long a retry waits before the store is asked again for a letter that has not come yet."""
_RECORD_S: Final = 0.2
"""How long the ends of retries are collected, since recording them writes the whole record."""


class RetryDriver:
    """Takes the retries that an operator asks for, loads their jobs, and records their ends.

    It runs on the loop.

    Args:
        parts: The relay's parts.
        work: The relay's worker threads.
        state: The group.
        retried: The relay's record of retried letters.
        record: Returns the group's present record.
        peers: The other relays.
        save: Has the group saved soon.
        warnings: The group's log.
    """

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        state: GroupMachine,
        retried: RetriedLetters,
        *,
        record: Callable[[], GroupRecord],
        peers: Peers,
        save: Callable[[], object],
        warnings: GroupWarnings,
    ) -> None:
        self._parts = parts
        self._work = work
        self._state = state
        self._retried = retried
        self._record = record
        self._peers = peers
        self._save = save
        self._warnings = warnings
        self._saved: tuple[Retries | None, int] = None, 0
        self._told: tuple[Retries, int] = state.retries, 0
        self._deletions = self._present_deletions()
        self._unrecorded: dict[ContentId, Retry] = {}
        self._due = trio.Event()

    @property
    def rows(self) -> Retries:
        """The group's retries; a reset replaces them."""
        return self._state.retries

    def unrecorded(self) -> list[Retry]:
        """Return the retries whose letters are neither dead nor recorded as retried yet."""
        return [*self.rows.pending(), *self.rows.newly_done, *self._unrecorded.values()]

    # The operator.

    async def ask(
        self,
        letters: NamespaceId,
        ids: Sequence[ContentId],
        signers: Container[str],
        *,
        again: bool,
    ) -> dict[ContentId, str]:
        """Add retries, which the caller has to save; return why some letters were refused.

        Without ``again``, a letter that is settled by now is passed over, as a second command may
        have listed it while its retry was running.
        """
        check = partial(original_in, self._parts, self._record(), letters, signers=signers)

        def rows_of() -> list[Retry | Refusal]:
            return [x.retry if isinstance(x, Original) else x for x in map(check, ids)]

        refused = {}
        for letter_id, found in zip(ids, await self._work.run(rows_of), strict=True):
            if isinstance(found, Refusal):
                refused[letter_id] = found.reason
            elif len(self.rows) >= PENDING_MAX and self.rows.of_letter(letter_id) is None:
                refused[letter_id] = f"{PENDING_MAX:,} retries of the group have to run first"
            elif not (is_again := self._is_settled(found)) or again:
                self.rows.ask(found._replace(asked_ms=self._parts.clock_ms(), is_again=is_again))
        return refused

    def cancel(self, letters: NamespaceId, ids: Collection[ContentId]) -> bool:
        """End the retries of some letters of a topic; return whether there were any."""
        own = [x for x in map(self.rows.of_letter, ids) if x is not None and x.letters == letters]
        self.rows.end(own, is_done=False)
        return bool(own)

    async def outlasting(self, start_ms: int) -> list[ContentId]:
        """Return the letters of the retries that a reset to a time neither skips nor replays."""
        asked = [each for each in self.rows.pending() if each.asked_ms >= start_ms]
        now_ms = self._parts.clock_ms()

        @cache
        def is_replayed(place: bytes) -> bool:
            stored, _ = self._parts.store.get_contents([ContentId(place[-HASH_BYTES:])], now_ms)
            return any(each.header.timestamp >= start_ms for each in stored)

        def find() -> list[ContentId]:
            return [each.letter_id for each in asked if not is_replayed(each.place)]

        return await self._work.wait_and_run(find) if asked else []

    @contextmanager
    def kept(self, letter_ids: Collection[ContentId]) -> Iterator[None]:
        """Carry the retries of some letters, and their parked keys, over a reset of the state."""
        state = self._state
        retries = list(filter(None, map(self.rows.of_letter, letter_ids)))
        parks = list(filter(None, (state.parks.of_letter(x.letter_id.hex()) for x in retries)))
        yield
        state.parks.merge(parks)
        state.retries.merge(retries)

    def _is_settled(self, retry: Retry) -> bool:
        """Return whether a letter has been skipped, or retried to the end."""
        if (park := self._state.parks.of_letter(retry.letter_id.hex())) is not None:
            return bool(park.released_ms)
        return retry.letter_id in self._unrecorded or self._retried.has(retry.letter)

    # Each step of the group.

    def _present_deletions(self) -> object:
        store = self._parts.store
        return store.eraser.changes, store.config.cut_offs

    def before_dispatch(self) -> None:
        """Follow deletions, and release the keys whose retries are done."""
        rows = self.rows
        if self._state.retry_jobs.by_id and self._deletions != self._present_deletions():
            self._deletions = self._present_deletions()
            self._state.retry_jobs.doubt()
        for retry in rows.newly_done:
            # As if it were skipped, since the key need not wait for a message that repeats the job.
            self._state.parks.release(
                retry.letters, [retry.letter_id], self._parts.clock_ms(), is_skipped=True
            )
            self._unrecorded[retry.letter_id] = retry
        rows.newly_done.clear()

    def after_dispatch(self) -> None:
        """Have what has changed saved and sent."""
        rows = self.rows
        if self._told != (rows, rows.version):
            self._told = rows, rows.version
            self._save()
            self._due.set()
            self._peers.changed(self._record(), (), ())

    def wake_at(self) -> float | None:
        """Return when `load` will be due, unless it is already."""
        if (wake_ms := self._state.retry_jobs.wake_ms()) is None:
            return None
        wait_ms = wake_ms - self._parts.clock_ms()
        return trio.current_time() + wait_ms / 1000 if wait_ms > 0 else None

    @property
    def is_due(self) -> bool:
        """Whether `load` has something to do."""
        wake_ms = self._state.retry_jobs.wake_ms()
        return wake_ms is not None and wake_ms <= self._parts.clock_ms()

    # The store.

    async def load(self) -> None:
        """Make the jobs of the next retries; call it with the lock on the group's reads."""
        jobs = self._state.retry_jobs
        due = jobs.take_due(self._parts.clock_ms())
        deletions = self._present_deletions()
        found: list[Original | Refusal] = []
        try:
            found = await self._work.wait_and_run(partial(self._read, due, jobs.room_bytes))
        finally:
            if deletions != self._present_deletions():
                found = []
            for retry in due[len(found) :]:
                jobs.put_off(retry)
        for retry, each in zip(due, found, strict=False):
            if (present := self.rows.of_letter(retry.letter_id)) is not None:
                self._take(present, each)

    def _read(self, retries: Sequence[Retry], room_bytes: int) -> list[Original | Refusal]:
        found: list[Original | Refusal] = []
        for retry in retries:
            each = original_in(self._parts, self._record(), retry.letters, retry.letter_id)
            if isinstance(each, Original):
                room_bytes -= len(each.message.blob or each.message.excerpt)
            elif each.is_missing and self._has_gone(retry):
                each = Refusal("its dead letter has been deleted")
            found.append(each)
            if room_bytes <= 0:
                break
        return found

    def _has_gone(self, retry: Retry) -> bool:
        """Return whether a letter that the store lacks will not come from a peer."""
        store = self._parts.store
        head = store.head(retry.lane)
        return (
            retry.first <= max(head.floor, head.evicted_seq)
            or any(inside(head.erased, seq) for seq in (retry.first, retry.last))
            or retry.letter_ms <= store.horizon_ms(retry.letters, self._parts.clock_ms())
        )

    def _take(self, retry: Retry, found: Original | Refusal) -> None:
        state = self._state
        if not retry.is_again and self._is_settled(retry):  # at a relay that did not know this row
            self.rows.end([retry], is_done=True)
        elif isinstance(found, Original):
            settings = state.dispatcher.settings
            late = settings.ordered or bool(settings.by_key and retry.key)
            state.retry_jobs.add(retry, found.message, late=late and not state.is_parked_for(retry))
        elif found.is_missing:
            state.retry_jobs.put_off(retry, self._parts.clock_ms() + _MISSING_MS)
            self._warnings.warn("a retry waits for its dead letter, which only a peer has")
        else:
            self.rows.end([retry], is_done=False)
            self._warnings.warn("a retry cannot run", why=found.reason)

    async def run(self) -> None:
        """Keep the letters of pending retries, and record those that are done, until cancelled."""
        try:
            while True:
                self._due = trio.Event()
                self._retried.keep(self, self.rows.pending())
                await self._record_done()
                await self._due.wait()
                await trio.sleep(_RECORD_S)
        finally:
            self._retried.keep(self, ())

    async def _record_done(self) -> None:
        if not (done := list(self._unrecorded.values())):
            return
        try:
            await self._peers.add_retried([each.letter for each in done])
        except GatewayError:  # the group's own saves report a disk that refuses
            self._due.set()
            return
        for each in done:
            del self._unrecorded[each.letter_id]

    def to_save(self, group: SavedGroup, *, whole: bool) -> SavedGroup:
        """Return a state with what is to be saved of the retries."""
        rows = self.rows
        saved, version = self._saved
        self._saved = rows, rows.version
        return replace(group, retries=rows.since(version if saved is rows and not whole else 0))
