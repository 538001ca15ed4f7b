"""`Lease`: the jobs of one delivery, which are a message or some records of a pack.

A job is a plain tuple of its lease and its index, since a fast worker runs one in microseconds.

A relay usually delivers the records of a pack as jobs. One that cannot delivers the pack *whole*.
Its records then run in turn under the pack's id, which is acknowledged only with the last one.

A *chain* is the records of one lease that share a key. Each begins only after the one before it has
succeeded.
"""

import math
from collections.abc import Sequence
from itertools import repeat

from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import id_of_job
from luxrelay.client.core.message import MessageSource
from luxrelay.client.wire.groups import JobDelivered

type LeasedJob = tuple[Lease, int]
"""A lease and the index of one of its records; a plain message has the index 0."""


class Lease:
    """One delivery of jobs. The loop fills it; any thread changes `succeeded` and `taken_back`."""

    __slots__ = (
        "_keys",
        "_order",
        "arrived_at",
        "attempt",
        "attempts",
        "earlier",
        "has_records",
        "indexes",
        "last_turn",
        "late",
        "message",
        "progress_at",
        "source",
        "succeeded",
        "taken_back",
        "until",
    )

    def __init__(self, delivery: JobDelivered, now: float) -> None:
        self.message = delivery.message
        self.late = delivery.message.late
        self.attempt = delivery.attempt
        self.attempts = delivery.attempts
        self.has_records = delivery.records is not None
        """Whether its jobs are records; otherwise the relay knows only the message's id."""
        self.indexes: Sequence[int] = delivery.records or (0,)
        self.arrived_at = now
        self.until = math.inf
        """From this monotonic time on, none of its jobs begins."""
        self.source: MessageSource | None = None
        """None until its payload is here."""
        self.earlier: dict[int, int] = {}
        """Maps each record of a chain but the first to the index of the one before it."""
        self.succeeded: set[int] = set()
        """The acknowledged records, if it has a chain."""
        self.taken_back: set[int] = set()
        """The jobs that the application has not settled, and that are no longer the member's."""
        self.last_turn = 0
        """The last index of a whole pack."""
        self.progress_at = -math.inf
        """When the progress of a whole pack was last reported."""
        self._order = delivery.order
        self._keys: Sequence[str | None] = ()

    def supply(self, source: MessageSource, until: float) -> None:
        """Give it its payload, with which its jobs may begin."""
        if not self.has_records:
            self.last_turn = len(source.indexes) - 1
        elif self._order is not None:
            keys = (
                source.record_keys() if self._order == "key" else ["all"] * (self.indexes[-1] + 1)
            )
            self._keys = keys
            self.earlier = _chains(self.indexes, keys)
        self.until = until
        self.source = source  # last, since other threads go by it

    def jobs(self) -> list[LeasedJob]:
        """Return its jobs; of a whole pack, the first record."""
        return list(zip(repeat(self), self.indexes))

    def id_of(self, index: int) -> ContentId:
        """Return the id by which a job is reported."""
        return id_of_job(self.message.header.content_id, index if self.has_records else None)

    def chained_after(self, index: int) -> list[LeasedJob]:
        """Return the jobs that wait, directly or not, for one of its records."""
        if not self.earlier or not (key := self._keys[index]):
            return []
        keys = self._keys
        return [(self, each) for each in self.earlier if each > index and keys[each] == key]


def _chains(indexes: Sequence[int], keys: Sequence[str | None]) -> dict[int, int]:
    earlier: dict[int, int] = {}
    last: dict[str, int] = {}
    for index in indexes:
        if key := keys[index]:
            if key in last:
                earlier[index] = last[key]
            last[key] = index
    return earlier


def has_begun_pack(job: LeasedJob) -> bool:
    """Return whether a job continues a whole pack, which would begin again if it went back."""
    lease, index = job
    return index > 0 and not lease.has_records


def id_of(job: LeasedJob) -> ContentId:
    """Return the id by which a job is reported."""
    return job[0].id_of(job[1])
