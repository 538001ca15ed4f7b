"""Range-based set reconciliation, wire-compatible with the Negentropy protocol version 1.

Theory of operation
===================

*Decides*: which ranges of the two sets to fingerprint, split or list next; which ids we have and
the other side lacks, and the reverse.

*Does not know*: the store, streams, clocks. A message comes in as bytes, the answer goes out.

*States*: an **initiator** sends the first message, and is done when its next one would be empty. A
**responder** keeps no state between messages except its set.

*Messages*: the version, then ranges in ascending order. A range has an upper bound (its lower bound
is the previous range's upper), a mode and a payload: none for *skip*, a *fingerprint* of the
sender's ids in the range, or a *list* of them. A fingerprint that differs is answered by splitting
the range into 16, or by listing it if it has fewer than 32 ids. A list is compared.

*Results*: ``receive`` returns the next message or signals the end, and raises on malformed bytes.

*Timers*: none.

*Bounds*: `ReconcileConfig`. An answer that would exceed ``frame_bytes`` ends with one fingerprint
for the rest, as the protocol specifies; so does the answer to more than ``ranges_max`` ranges.
Finding more than ``found_max`` ids ends the exchange, and the next exchange finds the rest.

*Deviations from the specification*: none on the wire. Timestamps are milliseconds where Nostr has
seconds, and ids content ids (J5, J11).

*Related code*: ``tests/interop/negentropy`` compares every byte.

Source: the protocol's public description, version 1 (0x61); decision J5.
"""

from collections.abc import Callable
from dataclasses import dataclass, fields
from typing import Final, NamedTuple

from luxrelay.errors import ReconcileError, SyncArgumentError
from luxrelay.sync.idset import FINGERPRINT_BYTES, ID_BYTES, SortedIds

VERSION: Final = 0x61
"""Protocol version 1."""
_VERSIONS: Final = range(0x60, 0x70)
_SKIP: Final = 0
_FINGERPRINT: Final = 1
_LIST: Final = 2
_BUCKETS: Final = 16
_LIST_BELOW: Final = 2 * _BUCKETS
_FRAME_MARGIN: Final = 200
"""Bytes that the protocol reserves below its frame limit for the fingerprint of the rest."""
_INFINITY: Final = 1 << 64
"""A timestamp above all others."""
_VARINT_BYTES_MAX: Final = 10
RANGE_BYTES_MIN: Final = 3
"""Bytes of the smallest range: step, length of an empty prefix, mode."""

BREATH_RANGES: Final = 32
"""Ranges that are processed between two yields to other threads: 0.4 ms by `cost.Price.RANGE`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReconcileConfig:
    """Bounds of one reconciliation; every number is positive."""

    set_max: int = 2_000_000
    """Ids of one side at most; 40 bytes of memory each."""
    frame_bytes: int = 2 * 1024 * 1024
    """An answer ends with a fingerprint for the rest near this many bytes; 4,096 at least."""
    message_bytes_max: int = 4 * 1024 * 1024 - 64 * 1024
    """The largest message that is accepted, in bytes."""
    ranges_max: int = 4_096
    """The most ranges of one message that are processed; one fingerprint answers the rest."""
    rounds_max: int = 64
    """Messages sent in one reconciliation at most."""
    found_max: int = 100_000
    """Ids found on either side at most; what is left is found by the next reconciliation."""

    def __post_init__(self) -> None:
        """Validate the fields."""
        for each in fields(self):
            low = 4_096 if each.name == "frame_bytes" else 1
            if getattr(self, each.name) < low:
                raise SyncArgumentError(
                    f"{each.name} must be {low} or more", where="ReconcileConfig"
                )


class _Bound(NamedTuple):
    """Where a range ends: the first (timestamp, id) that is not in it."""

    stamp: int
    prefix: bytes


_END: Final = _Bound(_INFINITY, b"")


class _MessageParser:
    """Parses a message; timestamps are delta-encoded, so it remembers the last one."""

    __slots__ = ("_at", "_data", "_stamp")

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0
        self._stamp = 0

    def __bool__(self) -> bool:
        return self._at < len(self._data)

    def take(self, length: int) -> bytes:
        """Return the next bytes."""
        end = self._at + length
        if end > len(self._data):
            raise _bad("it ends in the middle of a range", self._at)
        found = self._data[self._at : end]
        self._at = end
        return found

    def varint(self) -> int:
        """Return the next number: groups of seven bits, highest first."""
        value = 0
        for _ in range(_VARINT_BYTES_MAX):
            byte = self.take(1)[0]
            value = value << 7 | byte & 127
            if byte < 128:
                if value >= _INFINITY:
                    break
                return value
        raise _bad("a number of more than 64 bits", self._at)

    def bound(self) -> _Bound:
        """Return the next bound."""
        step = self.varint()
        infinite = step == 0 or self._stamp == _INFINITY
        self._stamp = _INFINITY if infinite else min(_INFINITY, self._stamp + step - 1)
        length = self.varint()
        if length > ID_BYTES:
            raise _bad(f"a bound with {length} bytes of an id", self._at)
        return _Bound(self._stamp, self.take(length))

    def ids(self) -> list[bytes]:
        """Return the ids of a list."""
        count = self.varint()
        if count > (len(self._data) - self._at) // ID_BYTES:
            raise _bad(f"a list of {count} ids", self._at)
        data = self.take(count * ID_BYTES)
        return [data[at : at + ID_BYTES] for at in range(0, len(data), ID_BYTES)]


class _MessageBuilder:
    """Builds a message of the Negentropy protocol."""

    __slots__ = ("_stamp", "data")

    def __init__(self) -> None:
        self.data = bytearray([VERSION])
        self._stamp = 0

    def bound(self, bound: _Bound) -> None:
        """Write a bound, with its timestamp as the delta from the previous one."""
        if bound.stamp >= _INFINITY:
            self._stamp = _INFINITY
            self.data.append(0)
        else:
            self.data += varint(bound.stamp - self._stamp + 1)
            self._stamp = bound.stamp
        self.data += varint(len(bound.prefix))
        self.data += bound.prefix

    def skip(self, bound: _Bound) -> None:
        """Write a skip range up to a bound."""
        self.bound(bound)
        self.data.append(_SKIP)

    def fingerprint(self, bound: _Bound, fingerprint: bytes) -> None:
        """Write a range as a fingerprint."""
        self.bound(bound)
        self.data.append(_FINGERPRINT)
        self.data += fingerprint

    def ids(self, bound: _Bound, ids: list[bytes]) -> None:
        """Write a range as a list of ids."""
        self.bound(bound)
        self.data.append(_LIST)
        self.data += varint(len(ids))
        self.data += b"".join(ids)


def varint(value: int) -> bytes:
    """Encode a number in groups of seven bits, highest first, with continuation bits."""
    if value < 128:
        return bytes([value])
    data = bytearray([value & 127])
    while value := value >> 7:
        data.append(128 | value & 127)
    data.reverse()
    return bytes(data)


class _Side:
    """The base of initiator and responder: compares a message with a set, and builds the reply."""

    def __init__(self, held: SortedIds, config: ReconcileConfig | None = None) -> None:
        self._held = held
        self._config = config or ReconcileConfig()
        self._learner: Callable[[set[bytes], int, int], None] | None = None
        """Compares a received list; None on the responder, which answers with its own list."""
        self._yield_gil: Callable[[], object] | None = None
        """Called after every `BREATH_RANGES` ranges."""

    def _open(self, message: bytes) -> _MessageParser | None:
        """Return a reader for a message; None if it has another protocol version."""
        if len(message) > self._config.message_bytes_max:
            raise _bad(f"{len(message)} bytes, {self._config.message_bytes_max} at most", 0)
        reader = _MessageParser(message)
        version = reader.take(1)[0]
        if version not in _VERSIONS:
            raise _bad(f"it begins with 0x{version:02x}, which is no version of the protocol", 0)
        return reader if version == VERSION else None

    def _answer(self, reader: _MessageParser) -> bytes:
        """Return the answer; the protocol prescribes these steps and where a full frame is cut."""
        writer = _MessageBuilder()
        size = len(self._held)
        before, place, skipped, ranges = _Bound(0, b""), 0, False, 0
        limit = self._config.frame_bytes - _FRAME_MARGIN
        while reader:
            bound, mode = reader.bound(), reader.varint()
            # Bounds ascend, so search from the end of the last range. A lower bound then gives an
            # empty range and cannot make us scan the same ids twice.
            upper = self._held.lower_bound(place, size, *bound)
            written = len(writer.data)
            differs, kept = True, False
            if mode == _SKIP:
                differs = False
            elif mode == _FINGERPRINT:
                theirs = reader.take(FINGERPRINT_BYTES)
                differs = theirs != self._held.fingerprint(place, upper)
                if differs:
                    self._pass(writer, before, skipped=skipped)
                    self._split(writer, place, upper, bound)
            elif mode == _LIST:
                listed = reader.ids()
                differs = kept = self._learner is None
                if self._learner is None:
                    room = max(0, limit - written + ID_BYTES) // ID_BYTES
                    self._pass(writer, before, skipped=skipped)
                    upper = self._list(writer, place, upper, bound, room)
                else:
                    self._learner(set(listed), place, upper)
            else:
                raise _bad(f"a range of mode {mode}", 0)
            # Equal ranges get no answer of their own; they are merged into one later skip.
            skipped = not differs
            ranges += 1
            if self._yield_gil is not None and not ranges % BREATH_RANGES:
                self._yield_gil()
            full = len(writer.data) > limit
            if full and not kept:  # this range's output does not fit
                del writer.data[written:]
            # One fingerprint for the rest keeps a truncated answer correct: the other side splits
            # it again, and neither processes more than ranges_max for one message.
            if full or (reader and ranges >= self._config.ranges_max):
                self._pass(writer, bound, skipped=skipped and not full)
                writer.fingerprint(_END, self._held.fingerprint(upper, size))
                break
            place, before = upper, bound
        return bytes(writer.data)

    @staticmethod
    def _pass(writer: _MessageBuilder, before: _Bound, *, skipped: bool) -> None:
        """Write one skip for the preceding ranges that needed no answer."""
        if skipped:
            writer.skip(before)

    def _split(self, writer: _MessageBuilder, lower: int, upper: int, bound: _Bound) -> None:
        """List a small range, or write fingerprints for sixteen parts of a large one."""
        count = upper - lower
        if count < _LIST_BELOW:
            writer.ids(bound, self._held.ids(lower, upper))
            return
        each, longer = divmod(count, _BUCKETS)
        at = lower
        for part in range(_BUCKETS):
            end = at + each + (part < longer)
            edge = bound if end == upper else self._between(end)
            writer.fingerprint(edge, self._held.fingerprint(at, end))
            at = end

    def _between(self, index: int) -> _Bound:
        """Return the shortest bound between an item and the one before it."""
        stamp, wanted = self._held.item(index)
        stamp_before, before = self._held.item(index - 1)
        if stamp != stamp_before:
            return _Bound(stamp, b"")
        shared = next(at for at in range(ID_BYTES) if wanted[at] != before[at])
        return _Bound(stamp, wanted[: shared + 1])

    def _list(
        self, writer: _MessageBuilder, lower: int, upper: int, bound: _Bound, room: int
    ) -> int:
        """List at most ``room`` ids of a range; return the index at which the list ends."""
        end = min(upper, lower + room)
        edge = bound if end == upper else _Bound(*self._held.item(end))
        writer.ids(edge, self._held.ids(lower, end))
        return end


class NegentropyResponder(_Side):
    """Answers the messages of an initiator; learns nothing itself.

    Args:
        held: Our set.
        config: Bounds.
        yield_gil: Called periodically during a long message, so that other threads can run.

    """

    def __init__(
        self,
        held: SortedIds,
        config: ReconcileConfig | None = None,
        *,
        yield_gil: Callable[[], object] | None = None,
    ) -> None:
        super().__init__(held, config)
        self._yield_gil = yield_gil

    def receive(self, message: bytes) -> bytes:
        """Return the answer; for another protocol version, that is just our version byte.

        Raises:
            ReconcileError: the message is malformed.

        """
        reader = self._open(message)
        return bytes([VERSION]) if reader is None else self._answer(reader)


class Initiator(_Side):
    """Starts an exchange, and learns which ids each side lacks.

    Args:
        held: Our set.
        config: Bounds.

    """

    def __init__(self, held: SortedIds, config: ReconcileConfig | None = None) -> None:
        super().__init__(held, config)
        self._learner = self._compare
        self.need: dict[bytes, None] = {}
        """Ids the other side has and we lack, in the order found."""
        self.have: dict[bytes, None] = {}
        """Ids we have and the other side lacks, in the order found."""
        self.rounds = 0
        """Messages sent."""
        self.cut = False
        """A limit ended the exchange early; another exchange finds the rest."""

    def start(self) -> bytes:
        """Return the first message."""
        self.rounds = 1
        writer = _MessageBuilder()
        self._split(writer, 0, len(self._held), _END)
        return bytes(writer.data)

    def receive(self, message: bytes) -> bytes | None:
        """Return the next message; None when the comparison is complete or a limit is reached.

        Raises:
            ReconcileError: the message is malformed or has another protocol version.

        """
        reader = self._open(message)
        if reader is None:
            raise _bad(f"the other side speaks version 0x{message[0]:02x}, we 0x{VERSION:02x}", 0)
        answer = self._answer(reader)
        if len(answer) == 1:
            return None
        self.cut = self.cut or self.rounds >= self._config.rounds_max
        if self.cut:
            return None
        self.rounds += 1
        return answer

    def _compare(self, listed: set[bytes], lower: int, upper: int) -> None:
        ours = self._held.ids(lower, upper)
        for each in ours:
            if each in listed:
                listed.discard(each)
            else:
                self._note(self.have, each)
        for each in sorted(listed):
            self._note(self.need, each)

    def _note(self, found: dict[bytes, None], each: bytes) -> None:
        if len(found) < self._config.found_max:
            found[each] = None
        else:
            self.cut = True


def _bad(what: str, at: int) -> ReconcileError:
    return ReconcileError(f"a reconciliation message cannot be used: {what}", where=f"byte {at}")
