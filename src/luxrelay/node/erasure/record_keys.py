"""The orders that erase some record keys of one topic, with the lists of what has these keys."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.erasure.copies import COPY_MARKERS, LETTER_MARKER, copied_keys, originals
from luxrelay.bus.erasure.listing import ListedMessage, encode_lists
from luxrelay.bus.erasure.orders import UNTIL_MAX_MS, Erasures, Order, OrderScope, separable
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.index_sets import bits_of, indexes_of
from luxrelay.bus.records.pack import is_pack, record_id
from luxrelay.bus.records.record import records_of
from luxrelay.bus.tables.keyed import key_hash, keyed_records
from luxrelay.node.erasure.findings import SHOWN_MAX, Findings
from luxrelay.node.erasure.snapshot import StoreSnapshot
from luxrelay.node.store.erasure.search import ErasedMessage

FILE_BYTES_MAX: Final = 128 * 1024 * 1024
"""Beyond this size of the file of orders, lists leave out whole messages, since a relay keeps the
file in memory. They still have the packs, whose other records peers would otherwise refuse."""
_WHOLE_BYTES: Final = 68
"""What a whole message adds to a line."""


def find_keys(
    snapshot: StoreSnapshot, topic: NamespaceId, keys: Sequence[str], until_ms: int, now_ms: int
) -> Findings:
    """Search a topic, its table and its dead letters, for orders that reach up to a time."""
    search = _KeySearch(snapshot, topic, keys, until_ms, now_ms)
    everything = [Order(OrderScope.TOPIC, topic, UNTIL_MAX_MS)]
    for found, read in snapshot.in_log(everything):
        search.take(found, read, is_logged=True)
    for found, read in snapshot.only_in_tables(everything):
        search.take(found, read, is_logged=False)
    return search.finished()


class _KeySearch:
    """Lists the messages that have some keys."""

    def __init__(
        self,
        snapshot: StoreSnapshot,
        topic: NamespaceId,
        keys: Sequence[str],
        until_ms: int,
        now_ms: int,
    ) -> None:
        self._snapshot = snapshot
        self._topic = topic
        self._now_ms = now_ms
        self._findings = Findings()
        self._lists: dict[str, list[ListedMessage]] = {key: [] for key in keys}
        self._until_ms = dict.fromkeys(keys, until_ms)
        self._unsigned: list[ListedMessage] = []
        """Records that an earlier order has erased by their key, without listing them."""
        self._keyless_letters: list[tuple[ErasedMessage, bytes]] = []
        """Dead letters that show no key, each with the id of its job."""
        self._jobs: dict[bytes, str] = {}
        """The key of each job of a listed dead letter, by the job's id."""

    @cached_property
    def _earlier(self) -> Erasures:
        return Erasures(self._snapshot.earlier)

    def take(self, found: ErasedMessage, read: Callable[[], bytes], *, is_logged: bool) -> None:
        """List a message of the topic, or a copy of one, as far as it has one of the keys."""
        header = found.header
        if found.excerpt:
            excerpt = Excerpt.decode(header, found.excerpt)
            self._take_records(found, excerpt, may_empty=is_logged)
            if is_logged and not self._snapshot.has_partners:  # an omission may be a partner's
                self._sign_omissions(header, excerpt)
        elif (blob := read()[: header.blob_len]).startswith(COPY_MARKERS):
            self._take_copy(found, blob)
        elif is_pack(blob):
            self._take_records(found, blob, may_empty=True)
        else:
            for _, key, _, _ in keyed_records(blob):
                if key in self._lists:
                    self._take_whole(found, key, is_letter=False)

    def _take_whole(self, found: ErasedMessage, key: str, *, is_letter: bool) -> None:
        header, findings = found.header, self._findings
        self._list(key, ListedMessage.of(header))
        findings.dead_letters += is_letter
        findings.messages += not is_letter
        findings.show(self._snapshot.name_of(found.parent), header, [header.blob_len])

    def _take_copy(self, found: ErasedMessage, blob: bytes) -> None:
        is_letter = blob.startswith(LETTER_MARKER)
        copied = copied_keys(found.header, found.parent, blob)
        keys = [key for _, topic, key in copied if topic == self._topic]
        jobs = [each.content_id for each, _ in originals(blob, found.parent)]
        if (key := next((each for each in keys if each in self._lists), None)) is not None:
            self._take_whole(found, key, is_letter=is_letter)
            self._findings.retries += not is_letter
            self._jobs |= dict.fromkeys(jobs[-1:], key)
        elif is_letter and jobs and not keys:
            self._keyless_letters.append((found, jobs[-1]))

    def _take_records(
        self, found: ErasedMessage, content: bytes | Excerpt, *, may_empty: bool
    ) -> None:
        header, findings = found.header, self._findings
        indexes = defaultdict[str, list[int]](list)
        for index, key, _, _ in keyed_records(content):
            if key in self._lists:
                indexes[key].append(index)
        if not indexes:
            return
        payloads = {each.index: each.payload for each in records_of(content)}
        erased = sorted(index for each in indexes.values() for index in each)
        for index in erased:
            findings.count_record(record_id(header.content_id, index), index, payloads[index])
        sizes = [len(payloads[index]) for index in erased[:SHOWN_MAX]]
        findings.show(self._snapshot.name_of(found.parent), header, sizes)
        findings.staying += (staying := len(payloads) - len(erased))
        if staying and isinstance(content, bytes) and not separable(header, content):
            findings.inseparable.append(record_id(header.content_id, erased[0]).hex())
        for key, own in indexes.items():
            self._list(key, ListedMessage.of(header, bits_of(own)))
        if may_empty and not staying:  # so that peers and auditors can explain the hole
            self._list(next(iter(indexes)), ListedMessage.of(header))

    def _sign_omissions(self, header: MsgHeader, excerpt: Excerpt) -> None:
        """List what only this relay had when it obeyed an order, so that peers take the rest."""
        if self._earlier.may_have_key(header, self._topic):
            named = self._earlier.records_of(header.content_id)
            if unsigned := [each for each in excerpt.omitted if each not in named]:
                self._unsigned.append(ListedMessage.of(header, bits_of(unsigned)))

    def _list(self, key: str, message: ListedMessage) -> None:
        self._lists[key].append(message)
        # A later write that is dated before an erased one would lose to it in the table, unnoticed.
        if self._now_ms < message.timestamp <= self._now_ms + LIVE_TOLERANCE_MS:
            self._until_ms[key] = max(self._until_ms[key], message.timestamp)

    def finished(self) -> Findings:
        """Return the findings with their orders."""
        self._take_keyless_letters()
        findings, lists = self._findings, self._lists
        unmatched = [key_hash(self._topic, key) for key in lists if not lists[key]]
        findings.unmatched = [each.hex() for each in unmatched]
        findings.unknown = [x.hex() for x in unmatched if not self._was_erased(x)]
        next(iter(lists.values())).extend(self._unsigned)
        findings.orders = [each.encode().decode() for each in self._orders(lists)]
        return findings

    def _was_erased(self, name: bytes) -> bool:
        return name in self._earlier.keys.get(self._topic, {})

    def _take_keyless_letters(self) -> None:
        """List the letters without a payload, and the second halves of large ones."""
        if not self._keyless_letters:
            return
        for key, messages in self._lists.items():
            for each in messages:
                records = (record_id(each.content_id, x) for x in indexes_of(each.records))
                self._jobs |= dict.fromkeys([each.content_id, *records], key)
        for found, job in self._keyless_letters:
            if job in self._jobs:
                self._take_whole(found, self._jobs[job], is_letter=True)

    def _orders(self, lists: Mapping[str, list[ListedMessage]]) -> Iterator[Order]:
        room = max(0, FILE_BYTES_MAX - self._snapshot.file.stamp()[0]) // _WHOLE_BYTES
        for key, messages in lists.items():
            whole = [each for each in messages if not each.records]
            self._findings.unlisted += len(whole[room:])
            kept = [*(each for each in messages if each.records), *whole[:room]]
            room -= len(whole[:room])
            for number, listing in enumerate(encode_lists(kept)):
                # An archive keeps one order for each target and time.
                order = Order.of_record_key(self._topic, key, self._until_ms[key] - number)
                yield order._replace(listing=listing)
