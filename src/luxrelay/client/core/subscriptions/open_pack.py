"""`OpenPack`: the pack in the application's hand, whose records any thread takes one by one.

Queue, handover and position move by signed messages. A record costs only a step of an iterator,
which is atomic, and a call of `OpenPack.save`. There is no lock, for the reasons in `SealableList`.
"""

from collections.abc import Callable, Iterable, Sequence
from operator import length_hint
from typing import Final

from luxrelay.bus.answers import Gap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.seq_ranges import SeqRanges, inside, of_seqs
from luxrelay.client.core.activity import Receiving
from luxrelay.client.core.message import MessageSource, TopicMessage
from luxrelay.client.core.reader.handled import short_id
from luxrelay.client.core.subscriptions.handled_records import Records
from luxrelay.client.values import Message

RETURNED: Final = Receiving()
"""Stands for a call that does nothing after `OpenPack.take` but return its result."""
_RAISED: Final = Receiving(raised=True)


class OpenPack:
    """The records of a pack or an excerpt that the application has not had.

    Args:
        source: The pack.
        handled: The indexes to leave out.
        make: Returns the application's message for an index.
    """

    __slots__ = ("_call", "_make", "_rest", "due", "is_whole", "records", "save")

    def __init__(
        self, source: MessageSource, handled: SeqRanges, make: Callable[[int], TopicMessage]
    ) -> None:
        shown = source.indexes
        self.is_whole = isinstance(source.pack, bytes)
        ranges = [(0, len(shown) - 1)] if self.is_whole else of_seqs(shown)
        self.records = Records(short_id(source.header), ranges)
        """All that it has, also the handled ones."""
        self.due: Sequence[int] = [x for x in shown if not inside(handled, x)] if handled else shown
        self.save: Callable[[int], object] | None = None
        """Saves that the records before an index are handled."""
        self._make: Callable[[int], TopicMessage] | None = make
        self._rest = iter(self.due)
        self._call = RETURNED
        """The one that has taken the last record."""

    def take(self, receiving: Receiving) -> TopicMessage | None:
        """Return the next record; None if there is none, or if `give_back` has to come first."""
        index = None
        make = self._make  # first: once the last index is taken, another thread may `release`
        try:
            if make is None or self._call.raised:
                return None
            for index in self._rest:
                self._call = receiving
                if (save := self.save) is not None:
                    save(index)
                return make(index)
        except BaseException:
            if index is not None:
                self._call = _RAISED
            raise
        return None

    @property
    def raised(self) -> bool:
        """Whether the last record that was taken has not reached the application."""
        return self._call.raised

    @property
    def taken(self) -> int:
        """How many of `due` were taken, including one whose call has raised."""
        return len(self.due) - length_hint(self._rest)

    @property
    def is_finished(self) -> bool:
        """Whether all its records have reached the application."""
        return not (length_hint(self._rest) or self._call.raised)

    def before(self, count: int) -> Records:
        """Return what is handled once a number of the `due` records are."""
        return self.records.below(self.due[count]) if count < len(self.due) else self.records

    def release(self) -> None:
        """Free the records, once all of them count as handled."""
        self._make = None

    def give_back(self) -> None:
        """Have a record taken again whose call has raised; only the loop calls this."""
        if self._call.raised:
            # One statement, since Ctrl-C between two would give back two records.
            self._rest, self._call = iter(self.due[self.taken - 1 :]), RETURNED


def unreported_gap(
    excerpt: Message, topic: str, handled: SeqRanges, following: Iterable[object]
) -> Gap | None:
    """Return the gap of what an excerpt omits, unless it is among the items that follow it.

    The reader judges only a sequence that it lacks, and a contested pack. It gives no verdict on
    another excerpt, such as one that comes after the gap of its pack.
    """
    header = excerpt.header
    lane, seq = header.namespace_id, header.seq
    omitted = set(Excerpt.decode(header, excerpt.excerpt).omitted)
    for each in following:
        if isinstance(each, Message):
            if each.header != header or not each.excerpt:
                break
            omitted.intersection_update(Excerpt.decode(header, each.excerpt).omitted)
        elif isinstance(each, Gap) and each.namespace_id == lane and each.first <= seq <= each.last:
            return None
    if not (records := tuple(sorted(each for each in omitted if not inside(handled, each)))):
        return None
    return Gap(lane, seq, seq, "unanswered", topic, excerpt.parent, records=records)


Handling = Receiving | OpenPack
"""What shows whether a message has reached the application."""
