"""`KeyLines`: which records in memory come next for their keys; no I/O.

A key is the hash of a record key, or in a group with ``ordered=True`` a lane. The records of one
key in one message are a *chain*. Each unfinished record of a chain is *held*, or has *begun*: it is
queued, with a member, or waits for a retry or for its dead letter.

A key belongs to one message at a time, and only a key that several messages want has a *line* of
them. Its first held record may begin when none of its records has; the key is then *due*. More of
a chain begin only together with that record, in one lease, so a key is never with two members.

Bit ``i`` of a number stands for the record with index ``i``; a plain message has index 0.
"""

from bisect import insort
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Final

from luxrelay.bus.records.index_sets import bits_of, indexes_of, lowest
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.node.core.groups.jobs.records import GroupJob

PLACE: Final = attrgetter("place")
_BITS: Final = [1 << index for index in range(RECORDS_MAX)]
"""The chains of one record, which all messages share."""


@dataclass(slots=True, eq=False)
class KeyedMessage:
    """A message in memory whose records take turns with others of their keys."""

    job: GroupJob
    place: bytes
    """The message with the lower place goes first."""
    keys: dict[int, bytes]
    """The key of each record, by index; it may be empty if they all have the same."""
    chains: dict[bytes, int]
    repeated: set[bytes]
    """The keys that may have several records here. The others are handled by set operations."""
    held: int = 0
    begun: int = 0
    due: set[bytes] = field(default_factory=set)
    """The keys whose next record is in this message, and of which none has begun."""

    def key_at(self, index: int) -> bytes:
        """Return the key of a record that has one."""
        return next(iter(self.chains)) if len(self.chains) == 1 else self.keys[index]

    def keys_in(self, records: int) -> set[bytes]:
        """Return the keys of some records, which must have one."""
        if records and len(self.chains) == 1:
            return set(self.chains)
        return set(map(self.keys.__getitem__, indexes_of(records)))

    def firsts_of(self, keys: set[bytes]) -> int:
        """Return the first held record of each of some keys."""
        chains, held = self.chains, self.held
        if 2 * len(keys) > len(chains):
            records = held & ~sum(map(chains.__getitem__, chains.keys() - keys))
        else:
            records = held & sum(map(chains.__getitem__, keys))
        for key in keys & self.repeated:
            own = chains[key] & held
            records ^= own & (own - 1)
        return records


class KeyLines(dict[GroupJob, KeyedMessage]):
    """The messages with keys that one group has in memory, by their jobs."""

    def __init__(self) -> None:
        super().__init__()
        self.owners: dict[bytes, KeyedMessage] = {}
        """The message in which each key has begun, or else the oldest that holds it."""
        self._lines: dict[bytes, list[KeyedMessage]] = {}
        """The other messages that hold a key, the oldest first."""
        self.changed: dict[KeyedMessage, None] = {}
        """The messages whose due keys have changed; whoever lets records begin empties it."""
        self.left: set[bytes] = set()
        """The keys that no message has any more; the same caller empties it."""
        self.idle: dict[GroupJob, None] = {}
        """The messages whose unfinished records are all held."""
        self.ended = 0
        """How many records have ended."""

    def add(self, job: GroupJob, place: bytes, keys: dict[int, bytes]) -> set[bytes]:
        """Hold some unfinished records of a message; return the keys that no other one has."""
        records = bits_of(keys)
        chains = dict(zip(keys.values(), map(_BITS.__getitem__, keys), strict=True))
        earlier = indexes_of(records ^ sum(chains.values())) if len(chains) < len(keys) else ()
        for index in earlier:
            chains[keys[index]] |= _BITS[index]
        repeated = set(map(keys.__getitem__, earlier))
        return self._line_up(KeyedMessage(job, place, keys, chains, repeated), records)

    def add_lane(self, job: GroupJob, records: int) -> None:
        """Hold some records of the one message of its lane that may run."""
        lane = job.message.namespace_id
        self._line_up(KeyedMessage(job, b"", {}, {lane: records}, {lane}), records)

    def _line_up(self, message: KeyedMessage, records: int) -> set[bytes]:
        self[message.job], chains = message, message.chains
        self._set(message, held=records, begun=0)
        wanted = chains.keys() & self.owners.keys()
        new = chains.keys() - wanted
        self.owners |= dict.fromkeys(new, message)
        message.due |= new
        self.changed[message] = None
        for key in wanted:
            insort(self._lines.setdefault(key, []), message, key=PLACE)
            if message.place < (owner := self.owners[key]).place:
                self._pass_on(owner, {key})
        return new

    def drop(self, job: GroupJob) -> None:
        """Forget a message that has ended or leaves memory, if it has keys."""
        if (message := self.get(job)) is not None:
            self._remove(message, message.held | message.begun)
            del self[job]
            self.changed.pop(message, None)
            self.idle.pop(job, None)

    def end(self, job: GroupJob, records: int) -> None:
        """Let the keys of some records go on without them."""
        if (message := self.get(job)) is not None:
            self.ended += records.bit_count()
            self._remove(message, records & (message.held | message.begun))

    def begin(self, message: KeyedMessage, keys: set[bytes]) -> int:
        """Let the next record of some due keys begin, and return these records."""
        records = message.firsts_of(keys)
        message.due = message.due.difference(keys)
        self._set(message, held=message.held & ~records, begun=message.begun | records)
        return records

    def extend(self, job: GroupJob, firsts: int, most: int, barred: int) -> int:
        """Let up to ``most`` held records begin behind ``firsts``, and return them.

        A chain ends before its first record in ``barred``.
        """
        if (message := self.get(job)) is None or not message.held:
            return 0
        records, others = 0, message.begun & ~firsts
        firsts &= message.begun
        are_many = firsts.bit_count() > len(message.repeated)
        for key in message.repeated if are_many else message.keys_in(firsts):
            chain = message.chains[key]
            if chain & firsts and not chain & others:
                stops = chain & message.held & barred
                records |= chain & ((stops & -stops) - 1)
        records = lowest(records & message.held, most)
        self._set(message, held=message.held & ~records, begun=message.begun | records)
        return records

    def hold_again(self, job: GroupJob, records: int) -> None:
        """Hold those of some records that have begun; they have no jobs any more."""
        if (message := self.get(job)) is not None and (records := records & message.begun):
            self._set(message, held=message.held | records, begun=message.begun & ~records)
            self._pass_on(message, message.keys_in(records))

    def others_of(self, job: GroupJob, index: int) -> int:
        """Return the records of a begun one's chain that have begun too, or are held before it."""
        message, own = self.get(job), 1 << index
        if message is None or not message.begun & own:
            return 0
        earlier = message.held & (own - 1)
        return message.chains[message.key_at(index)] & (message.begun ^ own | earlier)

    def look_again(self, key: bytes) -> None:
        """Make a key due again, unless it has begun; a message must have it."""
        self._pass_on(self.owners[key], {key})

    def _set(self, message: KeyedMessage, *, held: int, begun: int) -> None:
        message.held, message.begun = held, begun
        unfinished = 1
        if (pack := message.job.pack) is not None:
            pack.held, unfinished = held, pack.unfinished
        if unfinished & ~held:
            self.idle.pop(message.job, None)
        else:
            self.idle[message.job] = None

    def _remove(self, message: KeyedMessage, records: int) -> None:
        unowned = message.keys_in(records & message.held)
        keys = unowned | message.keys_in(records & message.begun)
        self._set(message, held=message.held & ~records, begun=message.begun & ~records)
        unowned = {key for key in unowned if self.owners[key] is not message}
        for key in unowned:
            if not message.chains[key] & message.held:
                self._lines[key].remove(message)
                if not self._lines[key]:
                    del self._lines[key]
        keys -= unowned
        wanted = (keys & message.repeated) | (self._lines.keys() & keys)
        keys -= wanted
        for key in keys:
            del self.owners[key]
        message.due -= keys
        self.left |= keys
        self._pass_on(message, wanted)

    def _pass_on(self, message: KeyedMessage, keys: set[bytes]) -> None:
        """Give each of a message's keys that has not begun to the oldest message that holds it."""
        owners, lines, changed = self.owners, self._lines, self.changed
        chains, held, begun = message.chains, message.held, message.begun
        message.due -= keys
        changed[message] = None
        for key in keys:
            if begun and chains[key] & begun:
                continue
            line, owner = lines.get(key), message
            is_held = held and chains[key] & held
            if line and (not is_held or line[0].place < message.place):
                owner = owners[key] = line.pop(0)
                changed[owner] = None
                if is_held:
                    insort(line, message, key=PLACE)
                elif not line:
                    del lines[key]
            elif not is_held:
                del owners[key]
                self.left.add(key)
                continue
            owner.due.add(key)
