"""`read_history`: a page of a topic's newest messages, from whichever relay answers.

A relay ends its page at a size in bytes, so one page here may be several there. A cursor is valid
at every relay, so each request may go to another. A relay that may lack messages says so in
its page, which is used only if no other relay can do better. `PageHoles` checks its sequences.
If a sequence was signed twice, both messages are in the history, each at its own timestamp.
Relays send whole packs, so a page is cut to its records here.
"""

import re
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import pairwise
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader
from luxrelay.bus.answers import Gap
from luxrelay.bus.model.events import Refused
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.history import CURSOR, CURSOR_BYTES, cursor_of, whole_bound
from luxrelay.bus.model.requests import LAST_MAX
from luxrelay.bus.records.stored_records import pack_indexes
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.decryption import refusals_of
from luxrelay.client.core.message import MessageSource, TopicMessage, content_of
from luxrelay.client.core.moving import leave_if_impaired
from luxrelay.client.core.owners.page import PageFilter
from luxrelay.client.core.page_holes import PageHoles
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.relay_choice import (
    FAULTS,
    NotCarriedError,
    RelayChoice,
)
from luxrelay.client.core.subscriptions.fetcher import with_payload
from luxrelay.client.core.topics import Topics, name_or_id, require_record_key
from luxrelay.client.values import Message, Page
from luxrelay.errors import ClientArgumentError, ClientRefusedError, ClientRemoteError

_PAGE_CURSOR: Final = re.compile(f"[0-9a-f]{{{2 * CURSOR_BYTES}}}")
_EMPTY_PAGES_MAX: Final = 8
"""Most empty pages in one call; a relay returns them while it skips expired messages."""
_UNCONFIRMED: Final = "one relay has no messages here, and no other has answered"
_FILTERED_PAGE: Final = 256
"""The least that is asked for at once when only some senders count, or one record key."""


@dataclass(frozen=True, slots=True)
class HistoryPage:
    """Consecutive messages of a topic; iterating over it yields them."""

    messages: list[TopicMessage]
    """The oldest first, by timestamp, lane, sequence, content id and the place in a pack."""
    cursor: str | None
    """The ``before`` of the next older page, at any relay; None if there is nothing older."""
    unavailable: list[MsgHeader]
    """What is left out because no relay has its payload yet, or it needs ``luxrelay[kzg]``."""
    incomplete: str = ""
    """Why messages may be missing, here or before ``cursor``: one of ``gaps`` is not final, the
    relay is impaired and no other could do better, the page is empty and no other relay answers,
    or a relay that has not answered may overturn one of ``refused``. Ask again later. Empty
    otherwise."""
    gaps: list[Gap] = field(default_factory=list)
    """The sequences between two messages of a sender that no relay has given. The reason is
    ``missing`` unless the relays agree that they are deleted. A pack of which some records were
    erased has one too. With the reason ``displaced``, sequences were signed twice and the relay has
    not kept all their messages."""
    refused: list[Refused] = field(default_factory=list)
    """What is left out because the topic's owner does not admit its sender."""
    contested: list[MsgHeader] = field(default_factory=list)
    """The headers of this page whose sequence was signed twice. The other message is in the history
    too, perhaps on another page."""

    def __iter__(self) -> Iterator[TopicMessage]:
        return iter(self.messages)

    def __len__(self) -> int:
        return len(self.messages)


class _Bound(NamedTuple):
    """A page has what lies below this record."""

    cursor: str = ""
    """The cursor of the signed message that contains the record; empty for no bound."""
    place: int = 0

    @classmethod
    def of(cls, before: object) -> _Bound:
        if before is None:
            return cls()
        if not (found := CURSOR.fullmatch(before) if type(before) is str else None):
            what = "the cursor of a page or a message is expected"
            raise ClientArgumentError(what, where="before")
        return cls(found[1], int(found[2] or "0", 16))

    @property
    def for_relay(self) -> str | None:
        """The cursor below which a relay also sends the pack that it lies in."""
        return whole_bound(self.cursor, self.place) or None

    def below(self, header: MsgHeader, indexes: Sequence[int]) -> Sequence[int]:
        """Return those of a message's ascending indexes that lie below it."""
        if self.place and cursor_of(header) == self.cursor:
            return indexes[: bisect_left(indexes, self.place)]
        return indexes

    def count(self, message: Message) -> int:
        """Return how many records of a message lie below it."""
        return len(self.below(message.header, pack_indexes(message) or (0,)))

    def count_of_key(self, message: Message, key: str) -> int:
        """Return how many of those have a record key; a message without its payload may have it."""
        if message.payload is None and not message.excerpt:
            return 1
        source = MessageSource(message.header, content_of(message), "", "")
        indexes = self.below(message.header, source.indexes)
        return sum(source.message(index).key == key for index in indexes)


class _Records:
    """The newest records of some messages, up to a limit."""

    def __init__(
        self, core: ClientCore[ReadRelay], topic: str, bound: _Bound, limit: int, key: str | None
    ) -> None:
        self._key = key
        self._core, self._topic, self._bound = core, topic, bound
        self._arrived_at = core.runtime.now()
        self.refused: list[Refused] = []
        """The records that do not decrypt."""
        self.room = limit
        self.messages: list[TopicMessage] = []
        self.unavailable: list[MsgHeader] = []
        self.contested: list[MsgHeader] = []
        """These three have the newest first."""
        self.cursor = ""
        """The cursor of the oldest message or record that was taken."""
        self.is_cut = False
        """The oldest message has further records."""

    async def add(self, versions: Sequence[Message], *, is_contested: bool) -> None:
        """Take the next older message, or several excerpts of it."""
        header = versions[0].header
        self.cursor = cursor_of(header)
        if versions[0].payload is None and not versions[0].excerpt:
            self.unavailable.append(header)
            self.contested += [header] * is_contested
            self.room -= 1
            return
        sources = [await self._opened(each) for each in versions]
        by_index = {index: each for each in sources for index in each.indexes}
        indexes = self._bound.below(header, sorted(by_index))
        if self._key is not None:
            indexes = [x for x in indexes if by_index[x].message(x).key == self._key]
        if len(indexes) > self.room:
            indexes, self.is_cut = indexes[-self.room :], True
            self.cursor = cursor_of(header, indexes[0])
        for source in (each for each in sources if each.failures):
            failed = [x for x in indexes if by_index[x] is source and x in source.failures]
            self.refused += refusals_of(source, failed)[::-1]
        opened = (index for index in reversed(indexes) if index not in by_index[index].failures)
        messages = [by_index[index].message(index) for index in opened]
        self.messages += messages
        if is_contested:
            self.contested += [each.header for each in messages]
        self.room -= len(indexes)

    async def _opened(self, message: Message) -> MessageSource:
        core = self._core
        source = MessageSource(message.header, content_of(message), self._topic, core.bound_network)
        core.decryption.open(source, message.parent)
        if source.failures:
            await core.decryption.settle(source, message.parent, self._arrived_at)
        return source


async def read_history(
    core: ClientCore[ReadRelay],
    topic: str | bytes,
    limit: int,
    before: str | None,
    senders: Iterable[bytes] = (),
    *,
    key: str | None = None,
) -> HistoryPage:
    """Return a page of a topic's history; `AsyncClient.history` has the arguments and errors."""
    if type(limit) is not int or not 1 <= limit <= LAST_MAX:
        what = f"a whole number from 1 to {LAST_MAX:,} is expected"
        raise ClientArgumentError(what, where="limit")
    if key is not None:
        require_record_key(key)
    bound = _Bound.of(before)
    topic = name_or_id(topic)
    topics = Topics(topic)
    relays = core.relays_for([topic], Service.HISTORY)
    await core.open([topic])
    wanted = PageFilter(core, topics, senders)
    found, before, incomplete, dropped = await _pages(
        core, relays, topics, limit, bound, wanted=wanted, key=key
    )
    holes = PageHoles(core.runtime, relays, topics, found)
    # A hole among the messages of other record keys may hide a record of this one.
    checked = limit if key is None else max(limit, len(found))
    older, found = await wanted.of(await holes.filled(checked)), []
    records = _Records(core, topic, bound, limit, key)
    while older and records.room:
        found.append(message := older.pop())
        if message.excerpt:
            versions = await holes.versions(message)
        else:
            versions = [await with_payload(core.runtime, relays, message)]
        await records.add(versions, is_contested=message.contested)
    found.reverse()
    if older or records.is_cut:
        before = records.cursor
    gaps = holes.gaps(found)
    if incomplete:
        core.report_incomplete(
            incomplete if incomplete == _UNCONFIRMED else f"the best relay says: {incomplete}"
        )
    elif gap := next((each for each in gaps if not each.final), None):
        lane = gap.namespace_id.hex()[:12]
        incomplete = f"no relay gives {gap.first} to {gap.last} of lane {lane}"
        core.report_incomplete(incomplete)
    elif incomplete := wanted.doubt:
        core.report_incomplete(incomplete)
    if not incomplete and records.unavailable:
        core.report_incomplete("no relay gives the payloads of those in the page's `unavailable`")
    (parent,), lanes = topics.names, {each.header.namespace_id for each in found}
    return HistoryPage(
        records.messages[::-1],
        before,
        records.unavailable[::-1],
        incomplete,
        gaps
        + [replace(x, topic=topic, parent_id=parent) for x in dropped if x.namespace_id in lanes],
        wanted.refused(before, records.refused[::-1]),
        records.contested[::-1],
    )


async def _pages(
    core: ClientCore[ReadRelay],
    relays: RelayChoice[ReadRelay],
    topics: Topics,
    limit: int,
    bound: _Bound,
    *,
    wanted: PageFilter,
    key: str | None,
) -> tuple[list[Message], str | None, str, list[Gap]]:
    """Return the messages, the oldest first, the next cursor, any doubt, and `Page.dropped`."""
    dropped: dict[Gap, None] = {}
    found: list[Message] = []
    empty, read, records, impaired, before = 0, 0, 0, "", bound.for_relay
    while records < limit and empty < _EMPTY_PAGES_MAX and read < LAST_MAX:
        is_selective = wanted.is_selective or key is not None
        count = max(limit - records, _FILTERED_PAGE if is_selective else 0)
        try:
            page = await _best_page(core, relays, partial(_page, relays, topics, count, before))
        except NotCarriedError:
            raise await core.not_carried(topics.named[0]) from None
        is_cut = False
        for message in await wanted.of(page.messages[::-1]):
            if is_cut := records >= limit:
                break
            found.append(message)
            records += bound.count(message) if key is None else bound.count_of_key(message, key)
        empty, read = empty + (not page.messages), read + sum(map(bound.count, page.messages))
        impaired = impaired or page.impaired
        dropped |= dict.fromkeys(page.dropped)
        if (before := page.next_cursor if page.has_more else None) is None:
            break
    if found and (is_cut or (impaired and before is None)):  # older ones may yet come
        before = cursor_of(found[-1].header)
    return found[::-1], before, impaired, list(dropped)


async def _best_page(
    core: ClientCore[ReadRelay],
    relays: RelayChoice[ReadRelay],
    ask: Callable[[ReadRelay], Awaitable[Page]],
) -> Page:
    read = partial(core.first, partial(core.any_relay, relays, ask, doubts=True))
    page = await read()
    if page.impaired and await leave_if_impaired(relays, relays.current, known=page.impaired):
        page = await read()
    if page.messages or not relays.several:
        return page
    # An empty page has no sequences to check, so it takes more than one relay's word.
    is_confirmed = False
    for other in relays.responsive_others(relays.current):
        try:
            found = await ask(other)
        except FAULTS as fault:
            is_confirmed |= isinstance(fault, NotCarriedError)
            continue
        if found.messages:
            return found
        is_confirmed = True
    return page if is_confirmed else replace(page, impaired=page.impaired or _UNCONFIRMED)


async def _page(
    relays: RelayChoice[ReadRelay], topics: Topics, limit: int, before: str | None, relay: ReadRelay
) -> Page:
    """Return one relay's page, if it is of the topic, in order, and leads further back."""
    (topic,), place = topics.names, relays.place(relay)
    try:
        page = await relay.history(topic, limit, before or "")
    except ClientRefusedError as error:
        if error.status == 404 and "code" in error.problem:  # else a proxy has answered
            raise NotCarriedError.of(frozenset([topic])) from error
        raise
    for message in page.messages:
        topics.of(message)
    cursors = [*(cursor_of(each.header) for each in page.messages), before or "g"]
    following = page.next_cursor
    leads_back = _PAGE_CURSOR.fullmatch(following) and cursors[-1] > following <= cursors[0]
    in_order = len(page.messages) <= limit and all(a < b for a, b in pairwise(cursors))
    if not in_order or (page.has_more and not leads_back):
        raise ClientRemoteError("the relay sent a page that is out of order", where=place)
    return page
