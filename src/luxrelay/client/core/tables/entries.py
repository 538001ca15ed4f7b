"""`EntryReader`: turns the entries of a table's pages into the records that a reader admits."""

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final, NamedTuple

from luxrelay.bus.records.order import message_order
from luxrelay.bus.records.retry import is_private_retry
from luxrelay.bus.tables.keyed import AHEAD_MS, bitmap_of, indexes_of
from luxrelay.bus.tables.page import PageEntry, TablePage
from luxrelay.bus.tables.view import TableMerge, Version
from luxrelay.client.core.activity import FairSemaphore
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.clock import CLOCK_ERROR_MAX_MS
from luxrelay.client.core.message import MessageSource, TopicMessage, content_of
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.senders import KnownSenders
from luxrelay.client.core.topics import Topics, checked_topic, namespace_of
from luxrelay.client.values import Checks, Message, decode_records, encoded_header
from luxrelay.errors import ClientRemoteError, ProofError

_CACHED_RECORDS_MAX: Final = 262_144
_INLINE_BYTES_MAX: Final = 64 * 1024
"""Less is verified sooner than a thread takes it over."""
_UNCHECKED: Final = Checks(signatures=False)

type _Name = tuple[bytes, int]
"""The header of an entry, and the bits of its records."""


class VerifiedEntry(NamedTuple):
    """A signed message, and the newest of its listed records for each key."""

    message: Message
    records: dict[str, Version[TopicMessage]]
    unopened: MessageSource | None = None
    """Its source, until the relays have been asked about the records that do not decrypt."""


class EntryReader:
    """Verifies the entries of one topic's table, and returns the records that are admitted.

    The relays mostly send the same entries, so recent ones are verified only once.
    """

    def __init__(self, core: ClientCore[ReadRelay], topic: str, senders: Iterable[bytes]) -> None:
        self._core = core
        self.topic = checked_topic(topic)
        self.topic_id = namespace_of(self.topic)
        self._topics = Topics(self.topic)
        self._owners = OwnerCheck(core, waits=False)
        self._senders = KnownSenders(senders, self._owners)
        self.watch = core.owners.get(self.topic_id)
        """Follows the owner's policy, if the application has named the owner."""
        self.is_selective = bool(self._senders.listed or self.watch)
        self._verifying = FairSemaphore(core.runtime, 1)
        self._cache: OrderedDict[_Name, VerifiedEntry] = OrderedDict()
        self._cached_records = 0

    async def open(self) -> None:
        """Learn the network, and the owner's policy."""
        await self._core.open([self.topic])
        await self._owners.open([self.topic_id])

    async def verified(self, entries: Sequence[PageEntry], checks: Checks) -> list[VerifiedEntry]:
        """Verify them, and settle the owner's policy; a forged one raises `ClientRemoteError`."""
        core, arrived_at = self._core, self._core.runtime.now()
        await self._verifying.acquire()
        with self._verifying.releasing():
            cached = [self._cache.get((encoded_header(x.message), x.records)) for x in entries]
            new = [x for x, found in zip(entries, cached, strict=True) if found is None]
            verify = partial(self._verify, new, checks)
            is_small = sum(len(each.message) for each in new) <= _INLINE_BYTES_MAX
            verified = verify() if is_small else await core.runtime.compute(verify)
            for place, each in enumerate(verified):
                if each.unopened:  # not remembered, since a later policy may give its key
                    verified[place] = await self._settled(each, arrived_at)
                else:
                    self._remember(each)
        found = [*filter(None, cached), *verified]
        await self._owners.settle([each.message for each in found], arrived_at)
        return found

    def add(self, merge: TableMerge[TopicMessage], relay: int, entry: VerifiedEntry) -> bool:
        """Merge an entry that a relay has shown; return whether it adds a key to that view."""
        if self._senders.wants(entry.message):
            return merge.add(relay, entry.records)
        merge.add_unwanted(relay, entry.records)
        return False

    def add_marks(self, merge: TableMerge[TopicMessage], relay: int, page: TablePage) -> None:
        """Merge what a page says without a signature: erased keys and dropped repeats."""
        for mark in page.erased:
            merge.erase(relay, *mark)
        listed = self._senders.listed
        for key, order, first_sender in page.repeats if listed else ():
            if first_sender not in listed:
                merge.add_unknown(relay, {key: order})

    def is_ahead(self, entry: VerifiedEntry) -> bool:
        """Return whether an entry is dated later than an honest relay would show it."""
        latest_ms = self._core.relay_time_ms() + CLOCK_ERROR_MAX_MS + AHEAD_MS
        return entry.message.header.timestamp > latest_ms

    def _verify(self, entries: Sequence[PageEntry], checks: Checks) -> list[VerifiedEntry]:
        # Without checks at first, because an excerpt is verified as its records are read.
        decoded = [list(decode_records(each.message, _UNCHECKED)) for each in entries]
        if not all(len(x) == 1 and (x[0].blob is not None or x[0].excerpt) for x in decoded):
            raise ClientRemoteError("an entry of a table is not a message", where=self.topic)
        messages = [self._topics.checked(each[0]) for each in decoded]
        checks._check_all(messages)  # noqa: SLF001
        pairs = zip(messages, entries, strict=True)
        return [self._entry(message, entry.records) for message, entry in pairs]

    async def _settled(self, entry: VerifiedEntry, arrived_at: float) -> VerifiedEntry:
        message, records, source = entry
        assert source is not None
        await self._core.decryption.settle(source, message.parent, arrived_at)
        return VerifiedEntry(message, _versions(source, [each[1] for each in records.values()]))

    def _entry(self, message: Message, listed: int) -> VerifiedEntry:
        if is_private_retry(message.blob):
            return VerifiedEntry(message, {})
        try:
            content = content_of(message)
        except ProofError as error:
            what = f"an excerpt does not match its header: {error.what}"
            raise ClientRemoteError(what, where=self.topic) from error
        source = MessageSource(message.header, content, self.topic, self._core.bound_network)
        self._core.decryption.open(source, message.parent)
        indexes = filter(frozenset(source.indexes).__contains__, indexes_of(listed))
        unopened = source if source.failures else None
        return VerifiedEntry(message, _versions(source, indexes), unopened)

    def _remember(self, entry: VerifiedEntry) -> None:
        # By the records that it really has, or a lying relay's entry would stand for an honest one.
        name = entry.message.header.encode(), bitmap_of(x[1] for x in entry.records.values())
        if entry.records and self._cache.setdefault(name, entry) is entry:
            self._cached_records += _weight(entry)
        while self._cached_records > _CACHED_RECORDS_MAX:
            self._cached_records -= _weight(self._cache.popitem(last=False)[1])


def _versions(source: MessageSource, indexes: Iterable[int]) -> dict[str, Version[TopicMessage]]:
    order, records = message_order(source.header), map(source.message, indexes)
    # A damaged deletion stays in the table, where reading it raises why. One from before the
    # reader was added counts, since it has no text to withhold.
    doubted = {index for index, error in source.failures.items() if error.reason != "earlier"}
    return {
        x.key: (order, x.index, x.deleted and x.index not in doubted, x)
        for x in records
        if x.key is not None
    }


def _weight(entry: VerifiedEntry) -> int:
    """Count an entry's bytes as records of about the same memory."""
    return len(entry.records) + entry.message.header.blob_len // 256
