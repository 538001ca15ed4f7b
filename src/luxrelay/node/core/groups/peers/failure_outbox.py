"""`FailureOutbox`: the failed attempts that one peer has yet to get."""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.node.core.groups.peers.exchange import FAILURES_MAX, GroupOffer
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.groups.values import Generation, GroupKey, GroupRecord, JobFailure, Slot

WAITING_MAX: Final = 65_536
"""Beyond this many waiting failures, the peer gets all that the groups have."""

_Failures = dict[tuple[GroupKey, Generation, tuple[ContentId, bool, int | None]], JobFailure]
_Call = Callable[[GroupOffer], Awaitable[Sequence[GroupOffer]]]


class FailureOutbox:
    """Queues the failed attempts of jobs that one peer has yet to receive.

    It runs on the loop. After a `send` that has failed, call `send_all`.
    """

    def __init__(self) -> None:
        self._due: _Failures = {}
        self._early: _Failures = {}
        """The failures whose message the peer did not have."""
        self._all = False

    @property
    def waits(self) -> bool:
        """Whether something is left for a later round."""
        return self._all or bool(self._early)

    def add(self, record: GroupRecord, failures: Iterable[JobFailure]) -> None:
        """Have the next round send these."""
        self._put(self._due, record, failures)

    def _put(self, into: _Failures, record: GroupRecord, failures: Iterable[JobFailure]) -> None:
        into |= {(record.key, record.generation, _subject(x)): x for x in failures}
        if len(into) > WAITING_MAX:
            self.send_all()

    def send_all(self) -> None:
        """Have the next round send every failure of every group."""
        self._all, self._due, self._early = True, {}, {}

    def repeat(self) -> None:
        """Have the next round send those again that came before their message."""
        self._due, self._early = self._early | self._due, {}

    async def send(self, runners: Mapping[GroupKey, GroupRunner], call: _Call) -> None:
        """Send what is due; ``call`` returns the peer's answer to one frame."""
        groups: dict[tuple[GroupKey, Generation], list[JobFailure]] = {}
        for (key, generation, _), each in self._due.items():
            groups.setdefault((key, generation), []).append(each)
        self._due, whole, self._all = {}, self._all, False
        for (key, generation), own in groups.items():
            for at in range(0, len(own), FAILURES_MAX):
                if (runner := runners.get(key)) and runner.record.generation == generation:
                    some = runner.failures.unfinished(own[at : at + FAILURES_MAX])
                    await self._offer(call, runner.offer(), some)
        for runner in list(runners.values()) if whole else ():
            after: Slot | None = NamespaceId(b""), 0
            while after is not None:
                group = runner.offer()  # first: a reset during the read makes the page void
                some, after = await runner.failures.page(after, FAILURES_MAX)
                for at in range(0, len(some), FAILURES_MAX):
                    await self._offer(call, group, some[at : at + FAILURES_MAX])

    async def _offer(self, call: _Call, group: GroupOffer, some: Sequence[JobFailure]) -> None:
        if some:
            answers = await call(group._replace(failures=some))
            early = {each.content_id for answer in answers for each in answer.failures}
            self._put(
                self._early, group.record, (each for each in some if each.content_id in early)
            )


def _subject(failure: JobFailure) -> tuple[ContentId, bool, int | None]:
    """Return what a later failure shares with the one that it replaces."""
    return failure.content_id, failure.unfinished is None, failure.record
