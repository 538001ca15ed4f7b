"""`ReturningMembers`: the jobs that may still run after a restart or a failover; no I/O.

A job whose message has expired cannot be read again, so the group finds a loss in its slot, while
the member that runs it comes back with nothing but its id. Therefore losses wait until the members
have had time to return, and each id that the group does not know is looked for among them. The
store has the ids of expired messages until it deletes them. For the time after that, the ids of
running jobs are saved, and sent to the peers that ask about their slots.
"""

from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from itertools import islice
from typing import Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus.model.groups import MemberReport
from luxrelay.bus.records.pack import INDEX_BYTES, record_index
from luxrelay.bus.seq_ranges import SeqRanges, of_seqs
from luxrelay.node.core.groups.values import SavedLane, Slot

RETURN_WAIT_S: Final = 30.0
"""How long members may take to join again, from a start or from the last word of their relay."""
ACKNOWLEDGED_S: Final = 30.0
"""How long the acknowledgement of an unknown job waits for the group to find its loss."""
IDS_MAX: Final = 8192
"""The most ids in each table; a further job counts as lost if it has expired."""


class ReturningMembers:
    """Tracks the jobs that a group's members may still run after a restart or a failover.

    Times are monotonic seconds.
    """

    def __init__(self) -> None:
        self.slots: dict[ContentId, Slot] = {}
        """The slots of the messages that a member may have, here or at a peer."""
        self._saved: Mapping[ContentId, Slot] = {}
        self._contested: set[Slot] = set()
        """The slots that had several open jobs at the restart; the store may keep only one of
        them."""
        self._reservations: dict[ContentId, tuple[str, float]] = {}
        """Unknown jobs that members run, each with its member's name and its timeout."""
        self._acknowledged: dict[ContentId, float] = {}
        self._absent: set[str] = set()
        """The members from before the restart, until a search has covered their ids."""
        self._reported: set[str] = set()
        self._restart_until = self._failover_until = 0.0
        self.has_news = False
        """Whether a new id or a new loss is to be looked at."""

    @property
    def are_awaited(self) -> bool:
        """Whether any lost job may be with a member that has not returned yet."""
        return bool(self._absent or self._failover_until)

    @property
    def has_ids(self) -> bool:
        """Whether members have named jobs that the group does not know."""
        return bool(self._reservations or self._acknowledged)

    def restore(
        self,
        lanes: Mapping[NamespaceId, SavedLane],
        slots: Mapping[ContentId, Slot],
        holders: Iterable[str],
        now: float,
    ) -> None:
        """Take the state of an earlier run, and wait for the members that had jobs."""
        self._saved = slots
        self._restart_until = now + RETURN_WAIT_S
        for name, lane in lanes.items():
            self._contested.update((name, seq) for seq, ids in lane.only.items() if len(ids) > 1)
        self._absent.update(filter(None, holders))
        self.learn(slots)
        for name, seq in slots.values():
            if name in lanes and any(x.first <= seq <= x.last for x in lanes[name].unreported):
                self._absent.add("")  # the member of such a job was not saved

    def to_save(self, *, whole: bool) -> Mapping[ContentId, Slot] | None:
        """Return `slots`, or None if they are as at the last call."""
        if not (self.is_unsaved or (whole and self.slots)):
            return None
        self._saved = dict(self.slots)
        return self._saved

    @property
    def is_unsaved(self) -> bool:
        """Whether `slots` have changed since `to_save`."""
        return self.slots != self._saved

    def expect(self, since: float, now: float) -> None:
        """Wait for the members that a peer has served until a time."""
        if now < since + RETURN_WAIT_S:
            self._failover_until = max(self._failover_until, since + RETURN_WAIT_S)

    def learn(self, slots: Mapping[ContentId, Slot]) -> None:
        """Remember the slots of some messages."""
        alone = (each for each in slots.items() if each[1] not in self._contested)
        self.slots.update(islice(alone, max(0, IDS_MAX - len(self.slots))))

    def forget(self, ids: Iterable[ContentId]) -> None:
        """Forget the slots of some messages."""
        for each in ids:
            self.slots.pop(each, None)

    def reserve(self, name: str, ids: Iterable[ContentId], until: float) -> None:
        """Learn of the unknown jobs that a member has joined with."""
        for each in islice(ids, max(0, IDS_MAX - len(self._reservations))):
            # To join again is no progress, or a job that hangs might never be reported.
            self._reservations.setdefault(each, (name, until))
            self.has_news = True

    def report(self, name: str, report: MemberReport, until: float, *, one_timer: bool) -> None:
        """Follow a member's report; a job that makes progress may now run ``until`` a time."""
        if report.window is not None and name and name in self._absent:
            self._reported.add(name)
        if not (reservations := self._reservations):
            return
        ended = (*report.ack, *report.nak, *report.reject, *report.release)
        for each in ended:
            reservations.pop(each, None)
        extended = report.progress
        if one_timer and (ended or extended):
            extended = [each for each, (holder, _) in reservations.items() if holder == name]
        reservations.update((each, (name, until)) for each in extended if each in reservations)

    def acknowledge(self, content_id: ContentId, now: float) -> None:
        """Record that a member has finished a job that the group does not know."""
        if len(self._acknowledged) < IDS_MAX:
            self._acknowledged[content_id] = now + ACKNOWLEDGED_S
            self.has_news = True

    def begin_search(self) -> bool:
        """Return whether the losses have to be searched for the ids that members have named."""
        has_news, self.has_news = self.has_news, False
        self._absent -= self._reported
        return has_news

    def endings(self) -> set[bytes]:
        """Return the part of each named id that a message and its records share."""
        return {each[INDEX_BYTES:] for each in (*self._reservations, *self._acknowledged)}

    def _named(self) -> dict[ContentId, Slot]:
        endings = self.endings()
        return {each: slot for each, slot in self.slots.items() if each[INDEX_BYTES:] in endings}

    def take_finished(
        self, is_lost: Callable[[Slot], bool]
    ) -> Iterator[tuple[Slot, ContentId, int | None]]:
        """Yield slot, message and record of the lost jobs that were acknowledged, each once."""
        messages = {each[INDEX_BYTES:]: each for each in self.slots}
        for each in list(self._acknowledged):
            if (message := messages.get(each[INDEX_BYTES:])) and is_lost(self.slots[message]):
                del self._acknowledged[each]
                if (record := record_index(message, each)) is not None or each == message:
                    yield self.slots[message], message, record

    def running(self) -> dict[NamespaceId, SeqRanges]:
        """Return the sequences of the unknown jobs that members run or have just finished."""
        found: dict[NamespaceId, list[int]] = {}
        for name, seq in self._named().values():
            found.setdefault(name, []).append(seq)
        return {name: of_seqs(seqs) for name, seqs in found.items()}

    def check(
        self, now: float, held: Container[ContentId], is_lost: Callable[[Slot], bool]
    ) -> None:
        """End the waits that are over, and forget the reservations of jobs ``held`` again."""
        if now >= self._restart_until:
            self._absent.clear()
        if now >= self._failover_until:
            self._failover_until = 0.0
        self._reservations = {
            x: y for x, y in self._reservations.items() if now < y[1] and x not in held
        }
        self._acknowledged = {x: at for x, at in self._acknowledged.items() if now < at}
        named = self._named()
        if not self.are_awaited:
            self.slots = {x: slot for x, slot in self.slots.items() if x in named or is_lost(slot)}
