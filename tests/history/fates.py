"""What the manual promises for each record of a few topics, after any commands and writes. No I/O.

A record has one fate in the log and another in the table. Where the manual leaves a choice, as for
a write without a receipt or a record that is about to expire, its fate is open and nothing is
judged. A deletion takes time, so a record is first *ordered* to go. It is *gone* once all relays
have been seen without it, and from then on no relay may serve it even for a moment.
"""

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from enum import IntEnum

from .events import Finding

SHORT_MS = 6_000
"""The only retention that runs out during a history."""
MARGIN_MS = 1_500
"""A record that is this close to its expiry may be served or not."""
SMALL_BYTES = 2**20
"""The only quota that a history can fill."""
SETTINGS = "ttl_ms", "quota_bytes", "when_full", "keep_latest"

LOG, TABLE, TABLE_ROUTE = "history", "table", "raw table"
"""The routes on which a relay serves records."""


class Fate(IntEnum):
    """A record only ever moves down this list, except that a new table takes in the log."""

    KEPT = 0
    OPEN = 1
    ORDERED = 2
    GONE = 3


@dataclass
class Record:
    name: str
    """Its payload begins with this; a deletion has a name too, but no payload."""
    topic: str
    key: str | None
    is_deletion: bool
    signed_ms: tuple[int, int] = 0, 0
    """The earliest and the latest time that its header can have."""
    log: Fate = Fate.KEPT
    table: Fate = Fate.OPEN
    cause: str = ""
    """What has ordered it out of the log."""
    table_cause: str = ""

    def leave_log(self, fate: Fate, cause: str = "") -> None:
        if fate > self.log:
            self.log, self.cause = fate, cause or self.cause

    def leave_table(self, fate: Fate, cause: str = "") -> None:
        if fate > self.table:
            self.table, self.table_cause = fate, cause or self.table_cause

    def fate_on(self, route: str) -> Fate:
        if route == TABLE_ROUTE:  # a replaced value may stay there while the log has it
            return max(Fate.OPEN, min(self.log, self.table))
        return self.log if route == LOG else self.table


def covers(subject: str, name: str) -> bool:
    """Return whether a topic or a pattern that ends with ``**`` applies to another."""
    return subject == name or (subject.endswith("**") and name.startswith(subject[:-2]))


class Fates:
    """The settings and the records of some topics that no other history touches."""

    def __init__(self, topics: Collection[str], defaults: Mapping[str, object]) -> None:
        self.topics, self._defaults = topics, defaults
        self.created: set[str] = set()
        """The topics and patterns that exist by their own name."""
        self._own: dict[str, dict[str, object]] = {}
        """The values that commands have given to each topic or pattern."""
        self.records: list[Record] = []
        self.is_full = False
        """A small quota has been filled, so that writes may be refused and records evicted."""
        self._before: dict[str, dict[str, object]] = {}
        """The settings of each topic that stay in force while a change waits for a relay."""

    def is_carried(self, name: str) -> bool:
        return any(covers(each, name) for each in self.created)

    def settings(self, name: str) -> dict[str, object]:
        """Return each value from the narrowest topic or pattern that has one."""
        found = dict(self._defaults)
        for subject in sorted(self._own, key=lambda each: (not each.endswith("**"), len(each))):
            if covers(subject, name):
                found |= self._own[subject]
        return found

    def _possible(self, topic: str, setting: str) -> set[object]:
        now = self.settings(topic)
        return {now[setting], self._before.get(topic, now)[setting]}

    def begin_change(self, now_ms: int) -> None:
        """Note that a command is about to change a setting, or delete."""
        self.age(now_ms)
        self._before = self._before or {each: self.settings(each) for each in self.topics}

    def end_change(self, now_ms: int) -> None:
        """Note that no change waits any more."""
        self.age(now_ms)
        for record in self.records:
            if self._possible(record.topic, "keep_latest") == {False, True}:
                is_taken = self.settings(record.topic)["keep_latest"] and self._is_newest(record)
                if is_taken and (record.log, record.table) == (Fate.KEPT, Fate.OPEN):
                    record.table = Fate.KEPT
        self._before = {}

    def _is_newest(self, record: Record) -> bool:
        same = (x for x in self.records[::-1] if (x.topic, x.key) == (record.topic, record.key))
        return record.key is not None and next(same) is record

    def create(self, subject: str, values: Mapping[str, object]) -> None:
        self.created.add(subject)
        self.set(subject, values)

    def set(self, subject: str, values: Mapping[str, object]) -> None:
        self._own[subject] = self._own.get(subject, {}) | dict(values)

    def delete(self, subject: str) -> None:
        """Delete a topic, or a pattern with the topics that nothing else carries."""
        self.created.discard(subject)
        deleted = {subject, *(each for each in self.topics if not self.is_carried(each))}
        self._own = {name: own for name, own in self._own.items() if name not in deleted}
        for record in self.records:
            if record.topic in deleted:
                record.leave_log(Fate.ORDERED, "topic delete")
                record.leave_table(Fate.ORDERED, "topic delete")

    def erase(self, topic: str, key: str, *, is_certain: bool) -> None:
        fate = Fate.ORDERED if is_certain else Fate.OPEN
        for record in self.records:
            if (record.topic, record.key) == (topic, key):
                record.leave_log(fate, "an erasure")
                record.leave_table(fate, "an erasure")

    def write(self, record: Record, *, has_receipt: bool) -> None:
        if not has_receipt:
            record.log = Fate.OPEN
        if record.key is not None:
            cause = "a deletion of its key" if record.is_deletion else "a newer value"
            for earlier in self.records:
                if (earlier.topic, earlier.key) == (record.topic, record.key):
                    earlier.leave_table(Fate.ORDERED if has_receipt else Fate.OPEN, cause)
            if has_receipt and self._possible(record.topic, "keep_latest") == {True}:
                record.table = Fate.KEPT
        self.records.append(record)

    def age(self, now_ms: int, *, may_order: bool = True) -> None:
        """Apply the settings, which have been as they are until now."""
        for record in self.records:
            retentions = self._possible(record.topic, "ttl_ms")
            earliest_ms, latest_ms = record.signed_ms
            has_expired = retentions == {SHORT_MS} and latest_ms + SHORT_MS + MARGIN_MS < now_ms
            if has_expired and may_order:
                record.leave_log(Fate.ORDERED, "the retention")
            elif SHORT_MS in retentions and earliest_ms + SHORT_MS - MARGIN_MS < now_ms:
                record.leave_log(Fate.OPEN)
            if self.is_full and "evict" in self._possible(record.topic, "when_full"):
                record.leave_log(Fate.OPEN)
            if False in self._possible(record.topic, "keep_latest"):
                record.leave_table(Fate.OPEN)

    def judge(
        self, where: str, topic: str, served: Mapping[str, Collection[str]], *, is_whole: bool
    ) -> Iterator[Finding]:
        """Yield what one relay does wrong; unless it `is_whole`, it may still be catching up."""
        for record in self.records:
            if record.topic != topic or record.is_deletion:
                continue
            for route, names in served.items():
                fate, is_served = record.fate_on(route), record.name in names
                what = f"{record.name} of {topic} in the {route} of {where}"
                cause = record.cause if route == LOG else record.table_cause
                if is_served and fate is Fate.GONE:
                    yield Finding(f"what is deleted never returns to the {route} ({cause})", what)
                elif is_whole and is_served and fate is Fate.ORDERED:
                    yield Finding(f"what is deleted leaves the {route} ({cause})", what)
                elif is_whole and not is_served and fate is Fate.KEPT:
                    yield Finding(f"nothing else is lost from the {route}", what)

    def confirm(self) -> None:
        """Note that all relays were seen without the records that were ordered to go."""
        for record in self.records:
            if record.log is Fate.ORDERED:
                record.log = Fate.GONE
            if record.table is Fate.ORDERED:
                record.table = Fate.GONE
