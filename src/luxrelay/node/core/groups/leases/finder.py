"""`LeaseFinder`: looks up the lane or the key of each job that a member has only named.

The group may not read that job for a long time, for example behind a backlog after a reset. So the
store is asked for it by its id.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Container, Iterator
from functools import partial
from typing import Final

import trio

from luxrelay.bus import ContentId, topic_namespace
from luxrelay.bus.model.groups import id_of_job
from luxrelay.bus.records.pack import INDEX_BYTES, RECORDS_MAX, record_index
from luxrelay.node.core.groups.jobs.records import BareLease
from luxrelay.node.core.groups.keys.message_keys import keys_of
from luxrelay.node.core.groups.leases.held_keys import EVERY_KEY, ErasedKeys
from luxrelay.node.core.groups.state import GroupMachine
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.store import RelayStore, StoredMessage

PROBES_MAX: Final = 64 * RECORDS_MAX
"""The most ids that one search asks the store for. An id that it lacks takes `RECORDS_MAX`."""
VISITOR_PROBES_MAX: Final = 2 * RECORDS_MAX
"""The most ids of one search in the group of an end user, who could keep the relay busy with
invented ids."""


class LeaseFinder:
    """Serves one group, on the loop; call `find` with the lock on the group's reads."""

    def __init__(
        self, parts: RelayParts, work: WorkerPool, state: GroupMachine, is_visitor: bool
    ) -> None:
        self._parts = parts
        self._work = work
        self._state = state
        self._topic = topic_namespace(state.topic)
        self._probes_max = VISITOR_PROBES_MAX if is_visitor else PROBES_MAX

    @property
    def is_due(self) -> bool:
        """Whether `find` has something to do."""
        return bool(self._state.dispatcher.bare) and bool(self._due())

    def wake_at(self) -> float | None:
        """Return when it will have."""
        if not self._state.dispatcher.bare:
            return None
        times = (each.find_at for each in self._state.unplaced_leases())
        return min((each for each in times if each > trio.current_time()), default=None)

    def _due(self) -> list[BareLease]:
        now = trio.current_time()
        return [each for each in self._state.unplaced_leases() if each.find_at <= now]

    async def find(self) -> None:
        """Give the leases their keys; a message that is not stored gets one more chance."""
        leases = self._due()
        keys = await self._work.wait_and_run(partial(self._keys, [x.content_id for x in leases]))
        for lease in leases:
            if lease.content_id in keys or lease.find_at:
                lease.key = keys.get(lease.content_id, b"")
                if not lease.key:
                    is_stored = lease.content_id in keys
                    lease.possible_keys = self._keys_if_erased(
                        lease.content_id, is_stored=is_stored
                    )
            else:  # this relay may be behind the coordinator that has handed it out
                lease.find_at = trio.current_time() + self._parts.config.gap_wait_ms / 1000

    def _keys_if_erased(self, job_id: ContentId, *, is_stored: bool) -> Container[object] | None:
        """Return the keys that a job may have had; None if no erasure can have removed its key."""
        store, settings = self._parts.store, self._state.dispatcher.settings
        orders = store.erasures
        # The hash in an order is not that of a group which keeps senders apart.
        if orders.lists(job_id) and settings.by_key and not settings.ids_per_sender:
            return ErasedKeys(orders, self._topic)
        if is_stored:  # the other records of its pack are
            return EVERY_KEY if orders.names_id(job_id) else None
        is_deleted = store.config.cut_offs.of(self._topic).table_ms > 0
        return EVERY_KEY if is_deleted or orders.may_cover(job_id, self._topic) else None

    def _keys(self, ids: Collection[ContentId]) -> dict[ContentId, bytes]:
        store = self._parts.store
        by_ending = defaultdict[bytes, list[ContentId]](list)
        for each in ids:
            by_ending[each[INDEX_BYTES:]].append(each)
        found = {}
        for message in _messages_of(store, [x[0] for x in by_ending.values()], self._probes_max):
            header = message.header
            if store.head(header.namespace_id).parent == self._topic and (
                key_of := self._key_of(message)
            ):
                for each in by_ending[header.content_id[INDEX_BYTES:]]:
                    found[each] = key_of(record_index(header.content_id, each) or 0)
        return found

    def _key_of(self, message: StoredMessage) -> Callable[[int], bytes] | None:
        """Return what gives the key of each record; None while the payload is missing."""
        settings = self._state.dispatcher.settings
        if settings.ordered:
            return lambda _: message.namespace_id
        if message.blob is None and message.header.blob_len and not message.excerpt:
            return None
        found = keys_of(message, self._state.parks.of_letter, per_sender=settings.ids_per_sender)
        return lambda index: found.keys.get(index, b"") if found else b""


def _messages_of(
    store: RelayStore, ids: list[ContentId], probes_max: int
) -> Iterator[StoredMessage]:
    """Yield the stored messages that have these ids, or a record with one; expired ones too."""
    # A record's id is its pack's combined with its index, and the same step leads back.
    for index in (None, *range(RECORDS_MAX)):
        probes_max -= len(ids)
        if not ids or probes_max < 0:
            return
        for each in [x for x in ids if store.has(id_of_job(x, index))]:
            ids.remove(each)
            yield from store.get_contents([id_of_job(each, index)], now_ms=0)[0]
