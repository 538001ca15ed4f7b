"""`Reports`: what a member has yet to report to the relay, and what that has yet to confirm.

A new stream repeats unconfirmed acknowledgements and rejections. A nak might count twice if it were
repeated; if it is lost, its job runs again.

Application threads add to ``acks``, ``failures`` and ``progress``, whose single operations are
atomic. Everything else is for the loop.
"""

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping
from itertools import islice, repeat
from typing import Any, NamedTuple

from luxrelay.bus import ContentId
from luxrelay.bus.model.groups import REPORTED_MAX, WIDE_WINDOW_MAX, MemberReport, id_of_job
from luxrelay.client.core.groups.queued import JobKey
from luxrelay.client.wire.groups import Joined, report_frame


class FailedJob(NamedTuple):
    """A nak or a rejection."""

    content_id: ContentId
    delay_ms: int | None
    """The delay before the job runs again; None rejects the job."""
    error: str = ""


class Reports:
    """The unsent and unconfirmed reports of one member, over all its streams."""

    def __init__(self) -> None:
        self.acks: deque[JobKey] = deque()
        self.failures: deque[FailedJob] = deque()
        self.progress: dict[ContentId, None] = {}
        self.releases: dict[ContentId, int] = {}
        """Messages that are given back without an attempt, and after how many milliseconds."""
        self.returned: deque[ContentId] = deque()
        """The same from the application's threads."""
        self.window = 0
        """The window that was last reported to the relay."""
        self.gaps = 0
        """How many have come on this stream."""
        self._sent_acks: deque[tuple[int, JobKey]] = deque(maxlen=REPORTED_MAX)
        """Unconfirmed, with the ids of their reports."""
        self._sent_rejections: deque[tuple[int, FailedJob]] = deque(maxlen=WIDE_WINDOW_MAX)
        self._last_id = self._saved_id = 0
        self._returned_id = 0
        """The id of the last report that returned messages."""
        self._sync = False
        """The next report asks the relay to save at once."""
        self._synced_id = 0
        """The id of the last report that asked the relay to save at once."""
        self._asks_for_records = False

    @property
    def unconfirmed_acks(self) -> int:
        """How many acknowledgements the relay has not saved, whether they were sent or not."""
        return len(self.acks) + len(self._sent_acks)

    @property
    def has_unconfirmed_returns(self) -> bool:
        """Whether the relay may not know yet that the application has returned a message."""
        return bool(self.returned) or not self.is_saved(self._returned_id)

    @property
    def is_urgent(self) -> bool:
        """Whether there is something to report that does not wait for more, as acks do."""
        return bool(self._sync or self.failures or self.releases or self.returned or self.progress)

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
        for sent in (self._sent_acks, self._sent_rejections):
            while sent and sent[0][0] <= self._saved_id:
                sent.popleft()

    def stream_began(self, joined: Joined) -> None:
        """Prepare the first report of a stream."""
        self._asks_for_records = joined.records
        self.releases.clear()  # the relay itself releases what the join has not named
        self.acks.extendleft(reversed([key for _, key in drain(self._sent_acks)]))
        self._sync = True

    def stream_ended(self) -> None:
        """Count unconfirmed rejections as unsent, so that the next join names their jobs."""
        self.failures.extend(failure for _, failure in drain(self._sent_rejections))

    def next_frame(self, window: int) -> Mapping[str, Any]:
        """Return a report, which counts as sent."""
        acks, report_id = list(islice(drain(self.acks), REPORTED_MAX)), None
        failures = list(islice(drain(self.failures), REPORTED_MAX))
        rejections = [each for each in failures if each.delay_ms is None]
        returned = list(drain(self.returned))
        if acks or rejections or returned or self._sync:
            report_id = self._last_id = self._last_id + 1
            self._sent_acks.extend(zip(repeat(self._last_id), acks))
            self._sent_rejections.extend((self._last_id, each) for each in rejections)
            # A fast member would otherwise forget acknowledgements before they are saved.
            is_filling = 2 * len(self._sent_acks) >= REPORTED_MAX
            if self._sync or (is_filling and self.is_saved(self._synced_id)):
                self._sync = True
                self._synced_id = self._last_id
        progress = [self.progress.popitem()[0] for _ in range(len(self.progress))]
        if returned:
            self._returned_id = self._last_id
            self.releases |= dict.fromkeys(returned, 0)
        ids, records = self._named(acks)
        report = MemberReport(
            ack=ids,
            ack_records=records,
            release=self.releases,
            window=window,
            gaps=self.gaps,
            nak={x.content_id: x.delay_ms for x in failures if x.delay_ms is not None},
            reject=[x.content_id for x in rejections],
            errors={x.content_id: x.error for x in failures if x.error},
            progress=progress,
            records=self._asks_for_records,
        )
        frame = report_frame(report, report_id, sync=self._sync)
        self.releases, self.window, self._sync = {}, window, False
        self._asks_for_records = False
        return frame

    def _named(self, jobs: list[JobKey]) -> tuple[list[ContentId], dict[ContentId, int]]:
        """Return jobs as the relay takes them: ids, and the records of each pack."""
        ids, records = [], defaultdict[ContentId, int](int)
        for content_id, index in jobs:
            if index is not None:
                records[content_id] |= 1 << index
            else:
                ids.append(id_of_job(content_id, index))
        return ids, records


def drain[Item](items: deque[Item]) -> Iterator[Item]:
    """Yield and remove the items of a deque that another thread uses too."""
    while True:
        try:
            yield items.popleft()
        except IndexError:
            return
