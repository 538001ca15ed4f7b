"""`Reports`: what a member has yet to report to the relay, and what that has yet to confirm.

A new stream repeats unconfirmed acknowledgements and failures. After a lost nak, its job would run
again as a first attempt. A repeated one may count twice, so the relay is asked to save it at once.

Application threads add to ``acks``, ``failures``, ``returned`` and ``progress``, whose single
operations are atomic. Everything else is for the loop.
"""

from collections import defaultdict, deque
from collections.abc import Container, Mapping
from itertools import islice, repeat
from typing import Any, NamedTuple

from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import REPORTED_MAX, WIDE_WINDOW_MAX, MemberReport
from luxrelay.bus.records.index_sets import bits_of
from luxrelay.client.core.groups.job_queue import drain
from luxrelay.client.core.groups.lease import Lease, LeasedJob, id_of
from luxrelay.client.wire.groups import Joined, report_frame


class FailedJob(NamedTuple):
    """A nak or a rejection."""

    content_id: ContentId
    delay_ms: int | None
    """The delay before the job runs again; None rejects the job."""
    error: str = ""


class _JobSet(NamedTuple):
    """Jobs of one message, as the relay takes them."""

    content_id: ContentId
    records: int
    """Bit ``i`` stands for record ``i``; 0 if the job is the message itself."""

    @property
    def size(self) -> int:
        return self.records.bit_count() or 1


class Reports:
    """The unsent and unconfirmed reports of one member, over all its streams."""

    def __init__(self) -> None:
        self.acks: deque[LeasedJob] = deque()
        self.failures: deque[FailedJob] = deque()
        self.progress: dict[ContentId, None] = {}
        self.releases: dict[ContentId, int] = {}
        """Messages that are given back without an attempt, and after how many milliseconds."""
        self.unbegun: list[LeasedJob] = []
        """Jobs that are given back without an attempt or a delay."""
        self.returned: deque[tuple[ContentId, int]] = deque()
        """Jobs that the application has given back without an attempt, each with its delay."""
        self.window = 0
        """The window that was last reported to the relay."""
        self.gaps = 0
        """How many have come on this stream."""
        self._sent_acks: deque[tuple[int, _JobSet]] = deque()
        """Unconfirmed, with the ids of their reports; no more than one report can repeat."""
        self._sent_count = 0
        """How many jobs those are."""
        self._repeats_acks = False
        self._sent_failures: deque[tuple[int, FailedJob]] = deque(maxlen=WIDE_WINDOW_MAX)
        self._last_id = self._saved_id = 0
        self._returned_id = 0
        """The id of the last report that returned messages."""
        self._sync = False
        """The next report asks the relay to save at once."""
        self._synced_id = 0
        """The id of the last report that asked the relay to save at once."""
        self._asks_for_records = False
        self.has_leases = False
        """Whether the relay of this stream offers leases."""

    @property
    def unconfirmed_acks(self) -> int:
        """How many acknowledgements the relay has not saved, whether they were sent or not."""
        return len(self.acks) + self._sent_count

    @property
    def has_unconfirmed_returns(self) -> bool:
        """Whether the relay may not know yet that the application has returned a message."""
        return bool(self.returned) or not self.is_saved(self._returned_id)

    @property
    def is_urgent(self) -> bool:
        """Whether there is something to report that does not wait for more, as acks do."""
        gives_back = self.releases or self.unbegun or self.returned
        return bool(self._sync or self.failures or gives_back or self.progress)

    def request_sync(self) -> int:
        """Ask the relay to save the next report at once; return that report's id."""
        self._sync = True
        return self._last_id + 1

    def is_saved(self, report_id: int) -> bool:
        """Return whether the relay has confirmed a report."""
        return self._saved_id >= report_id

    def saved(self, report_id: int) -> None:
        """Handle the relay's confirmation of all reports up to ``report_id``."""
        self._saved_id = max(self._saved_id, min(report_id, self._last_id))
        while self._sent_acks and self._sent_acks[0][0] <= self._saved_id:
            self._forget_oldest_acks()
        while self._sent_failures and self._sent_failures[0][0] <= self._saved_id:
            self._sent_failures.popleft()

    def _forget_oldest_acks(self) -> None:
        self._sent_count -= self._sent_acks.popleft()[1].size

    def stream_began(self, joined: Joined) -> None:
        """Prepare the first report of a stream."""
        self._asks_for_records = joined.records
        self.has_leases = joined.leases
        # The relay itself releases what the join has not named.
        self.releases.clear()
        self.unbegun.clear()
        self._repeats_acks = True
        self._sync = True

    def stream_ended(self, held: Container[ContentId]) -> None:
        """Count unconfirmed failures as unsent, so that the next join names their jobs.

        A job that is ``held`` has been delivered again, so the relay has had its failure.
        """
        unconfirmed = [failure for _, failure in drain(self._sent_failures)]
        self.failures.extend(each for each in unconfirmed if each.content_id not in held)

    def next_frame(self, window: int, chained: int) -> Mapping[str, Any]:
        """Return a report, which counts as sent."""
        report_id = self._last_id + 1
        acks = self._next_acks(report_id)
        failures = list(islice(drain(self.failures), REPORTED_MAX))
        rejections = [each for each in failures if each.delay_ms is None]
        returned = list(drain(self.returned))
        if has_id := bool(acks or failures or returned or self._sync):
            self._last_id = report_id
            self._sent_failures.extend(zip(repeat(report_id), failures))
            # A fast member would otherwise forget acknowledgements before they are saved.
            is_filling = 2 * self._sent_count >= REPORTED_MAX
            has_naks = len(failures) > len(rejections)
            if self._sync or ((is_filling or has_naks) and self.is_saved(self._synced_id)):
                self._sync = True
                self._synced_id = report_id
        progress = [self.progress.popitem()[0] for _ in range(len(self.progress))]
        if returned:
            self._returned_id = report_id
            self.releases |= dict(returned)
        ack_ids, ack_records = _named(acks)
        unbegun_ids, unbegun_records = self._next_unbegun()
        report = MemberReport(
            ack=ack_ids,
            ack_records=ack_records,
            release=dict.fromkeys(unbegun_ids, 0) | self.releases,
            release_records=unbegun_records,
            window=window,
            chained=chained if self.has_leases else None,
            gaps=self.gaps,
            nak={x.content_id: x.delay_ms for x in failures if x.delay_ms is not None},
            reject=[x.content_id for x in rejections],
            errors={x.content_id: x.error for x in failures if x.error},
            progress=progress,
            records=self._asks_for_records,
        )
        frame = report_frame(report, report_id if has_id else None, sync=self._sync)
        self.releases, self.window, self._sync = {}, window, False
        self._asks_for_records = False
        return frame

    def _next_acks(self, report_id: int) -> list[_JobSet]:
        """Return the new acknowledgements; on a new stream, the unconfirmed ones before them."""
        jobs = [self.acks.popleft() for _ in range(min(len(self.acks), REPORTED_MAX))]
        new = _sets_of(jobs)
        self._sent_acks.extend(zip(repeat(report_id), new))
        self._sent_count += sum(each.size for each in new)
        while self._sent_count > REPORTED_MAX:
            self._forget_oldest_acks()
        if not self._repeats_acks:
            return new
        self._repeats_acks = False
        unconfirmed = [each for _, each in self._sent_acks]
        self._sent_acks = deque(zip(repeat(report_id), unconfirmed))
        return unconfirmed

    def _next_unbegun(self) -> tuple[list[ContentId], dict[ContentId, int]]:
        jobs = self.unbegun[:REPORTED_MAX]
        del self.unbegun[:REPORTED_MAX]
        return _named(_sets_of(jobs)) if self.has_leases else (list(map(id_of, jobs)), {})


def _sets_of(jobs: list[LeasedJob]) -> list[_JobSet]:
    by_lease = defaultdict[Lease, list[int]](list)
    for lease, index in jobs:
        by_lease[lease].append(index)
    return [
        _JobSet(lease.message.header.content_id, bits_of(indexes) if lease.has_records else 0)
        for lease, indexes in by_lease.items()
    ]


def _named(sets: list[_JobSet]) -> tuple[list[ContentId], dict[ContentId, int]]:
    """Return the ids of the messages, and the records of each pack."""
    ids, records = [], defaultdict[ContentId, int](int)
    for each in sets:
        if each.records:
            records[each.content_id] |= each.records
        else:
            ids.append(each.content_id)
    return ids, records
