"""`Retries`: the dead letters whose jobs a group was asked to run again; no I/O.

A retry is a row that only moves forward: it is asked for, has failed attempts, and ends. So relays
merge theirs in any order. An ended row stays for a while, so that a peer does not bring it back.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from enum import Enum, auto
from itertools import takewhile
from typing import Final

from luxrelay.bus import ContentId
from luxrelay.node.core.groups.values import Retry, RetryReceipt

PENDING_MAX: Final = 65_536
"""The most retries of a group that an operator may have waiting or running."""
ENDED_MAX: Final = 16_384
"""The most ended retries that are remembered; for the others, their letters' record stands in."""


class PeerCopy(Enum):
    """What a peer has done with the retries that it was sent."""

    SAVED = auto()
    IGNORED = auto()
    """It is of 0.9.0, or its group has been reset."""
    NOT_CARRIED = auto()
    """It does not carry the group's topic."""


def receipt_of(
    refused: Mapping[ContentId, str], answers: Mapping[str, PeerCopy | None], coordinator: str
) -> RetryReceipt:
    """Return what to tell an operator, given each peer's answer and the group's coordinator."""
    copies = [each for each in answers.values() if each is not PeerCopy.NOT_CARRIED]
    unable = [peer for peer, each in answers.items() if each is PeerCopy.IGNORED]
    obstacle = ""
    if unable and coordinator in {"", *unable}:  # without members, any relay may become that
        obstacle = f"the relay {coordinator or unable[0]} runs no retries until it is upgraded"
    return RetryReceipt(refused, 1 + copies.count(PeerCopy.SAVED), 2 if copies else 1, obstacle)


class Retries:
    """The retries of one group, by the ids of their dead letters.

    It runs on the loop, but any thread may call `of_letter` and `pending`.
    """

    def __init__(self) -> None:
        self._rows: dict[ContentId, tuple[int, Retry]] = {}
        """Each row with the version of its last change, the earliest first."""
        self._pending: dict[ContentId, Retry] = {}
        self._ended: dict[ContentId, None] = {}
        self._letters_of = defaultdict[ContentId, set[ContentId]](set)
        """The letters of the pending retries, by the id of their job."""
        self.version = 0
        self.newly_done: list[Retry] = []
        """The rows whose letters are to be recorded as retried; the driver empties it."""

    def __len__(self) -> int:
        return len(self._pending)

    def __contains__(self, job_id: ContentId) -> bool:
        return job_id in self._letters_of

    def pending(self) -> list[Retry]:
        """Return the retries that have not ended."""
        return list(self._pending.copy().values())

    def of_letter(self, letter_id: ContentId) -> Retry | None:
        """Return the retry of a letter, unless it has ended."""
        return self._pending.get(letter_id)

    def of_job(self, job_id: ContentId) -> list[Retry]:
        """Return the pending retries of a job, which has a letter for each time that it failed."""
        return [self._pending[each] for each in self._letters_of.get(job_id, ())]

    def ask(self, retry: Retry) -> None:
        """Add a retry, unless its letter has one that is pending."""
        if retry.letter_id in self._pending:
            return
        if (known := self._rows.get(retry.letter_id)) is not None:
            # The earlier one was dated by another relay's clock, which may be ahead.
            retry = retry._replace(asked_ms=max(retry.asked_ms, known[1].asked_ms + 1))
        self.merge([retry])

    def end(self, retries: Iterable[Retry], *, is_done: bool) -> None:
        """End retries; unless they are done, their letters count as dead again."""
        self.merge([each._replace(has_ended=True, is_done=is_done) for each in retries])

    def merge(self, retries: Iterable[Retry]) -> bool:
        """Take the rows that are new or further on; return whether there were any."""
        before = self.version
        for retry in retries:
            known = self._rows.get(retry.letter_id)
            if known is None or _progress(retry) > _progress(known[1]):
                self._put(retry)
        return self.version > before

    def _put(self, retry: Retry) -> None:
        letter_id = retry.letter_id
        self.version += 1
        self._rows.pop(letter_id, None)
        self._rows[letter_id] = self.version, retry
        self._ended.pop(letter_id, None)
        letters = self._letters_of[retry.job_id]
        if not retry.has_ended:
            self._pending[letter_id] = retry
            letters.add(letter_id)
            return
        self._pending.pop(letter_id, None)
        letters.discard(letter_id)
        if not letters:
            del self._letters_of[retry.job_id]
        if retry.is_done:
            self.newly_done.append(retry)
        self._ended[letter_id] = None
        if len(self._ended) > ENDED_MAX:
            oldest = next(iter(self._ended))
            del self._ended[oldest], self._rows[oldest]

    def since(self, version: int) -> list[Retry]:
        """Return the rows that have changed after a version, the earliest first."""
        later = takewhile(lambda each: each[0] > version, reversed(self._rows.values()))
        return [retry for _, retry in later][::-1]


def _progress(retry: Retry) -> tuple[int, ...]:
    return retry.asked_ms, retry.has_ended, retry.is_done, retry.attempts, retry.due_ms
