"""Contested sequences: those for which one sender has signed several messages.

A relay serves one content of such a sequence in its pages, and lists the others as displaced. A
reader may have been served either, so a *contest* has them all, with when each relay received each.
A server of the base protocol has no list. With several relays, a listed message counts
only with a valid signature, and its payload is taken from whichever relay has the right one.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Final, NamedTuple

from luxrelay.bus import MsgHeader
from luxrelay.bus.header import check_wire_blob
from luxrelay.errors import HeaderError, SyncRemoteError, SyncUnreachableError
from luxrelay.spark.source.checkpoint.position import Content
from luxrelay.spark.source.connection import connect, has_arrived, is_whole, sidecar_of
from luxrelay.spark.source.offsets import Span
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.spark.source.relays.asking import Faults, ask_each
from luxrelay.spark.source.relays.verifier import Verifier, warn_of_bad_copy
from luxrelay.sync.displaced import DisplacedPage
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.rpc.client import RelaySyncClient

PAGES_MAX: Final = 2_048
"""Pages of one relay in one poll; a full list has about half as many."""
_LISTED: Final = 10_000
"""Headers for which a poll allows time."""
_WINNERS_AT_ONCE: Final = 16
"""They come with their payloads: 32 MiB at most."""


class Offer(NamedTuple):
    """One content of a contest, without its payload; pickles by value."""

    content: Content
    parent: bytes
    message: WireMessage
    relay: str
    """The first that listed it."""
    holders: tuple[str, ...]
    """Relays that have it whole."""

    @property
    def slot(self) -> Span:
        """Its sequence."""
        return Span(self.content.namespace, self.content.seq, self.content.seq)

    @property
    def source(self) -> str:
        """The relay that is asked for it first."""
        return self.holders[0] if self.holders else self.relay


@dataclass(slots=True)
class Contest:
    """The messages of one sender for one sequence."""

    slot: Span
    sender: bytes
    parent: bytes
    offers: dict[Content, Offer] = field(default_factory=dict)
    received: dict[str, dict[Content, int]] = field(default_factory=dict)
    """Maps each relay to when it received each content."""
    expires_at: int = 0

    def note(self, relay: str, header: MsgHeader, message: WireMessage, *, whole: bool) -> None:
        """Record a relay's copy of a contested message."""
        content = _content(header)
        bare = Offer(content, self.parent, replace(message, blob=b"", sidecar=b""), relay, ())
        offer = self.offers.setdefault(content, bare)
        if whole and relay not in offer.holders:
            self.offers[content] = offer._replace(holders=(*offer.holders, relay))
        self.received.setdefault(relay, {})[content] = message.received_at
        self.expires_at = max(self.expires_at, message.expires_at)


class Contests:
    """Collects contests from the relays' lists of displaced messages; it polls for changes.

    With ``held`` it also has the expired contests that relays keep for the hand-off. A stream must
    not ask for those: it forgets a contest when that expires, and would take it for a new one.
    """

    def __init__(self, options: SourceOptions, *, held: bool = False) -> None:
        self._options, self._held = options, held
        self._cursors: dict[str, bytes] = {}
        self._versions: dict[str, int | None] = {}
        self._contests: dict[tuple[Span, bytes], Contest] = {}
        self._winners: dict[str, dict[bytes, Contest]] = {}  # still to be fetched, by relay
        self.lost: dict[bytes, Span] = {}
        """Maps each namespace to the range in which a sender displaced more than any relay
        keeps."""
        self._lost_until: dict[bytes, int] = {}
        self._lost_at: dict[bytes, dict[str, Span]] = {}
        self._verifier = Verifier(options) if len(options.relays) > 1 else None
        self.faults: Faults = {}
        """The relays that failed in the last poll."""

    def __iter__(self) -> Iterator[Contest]:
        return filter(self._is_shown, self._contests.values())

    def _is_shown(self, contest: Contest) -> bool:
        """Return whether a contest has two signed messages, or every relay lists it."""
        return len(contest.offers) > 1 or len(contest.received) == len(self._options.relays)

    def poll(self, relays: Iterable[str], versions: Mapping[str, int] | None = None) -> list[str]:
        """Fetch the new displaced messages, and return the relays that answered.

        A relay is not asked again while its entry of `Survey.versions` stays the same.
        """
        relays, versions = [*relays], versions or {}
        due = [x for x in relays if x not in versions or versions[x] != self._versions.get(x)]
        listed, self.faults = ask_each(self._options, due, self._list, _LISTED)
        for relay, pages in listed.items():
            for page in pages:
                self._take(relay, page)
                self._cursors[relay] = page.next_cursor
        waiting = [relay for relay in listed if self._winners.get(relay)]
        winners, faults = ask_each(self._options, waiting, self._fetch_winners, _LISTED)
        for relay, found in winners.items():
            # A winner that the relay does not return has been displaced too, and is in the list.
            contests = self._winners.pop(relay)
            for header, message, whole in found:
                contest = contests.get(header.content_id)
                is_in_slot = contest and (header.namespace_id, header.seq) == contest.slot[:2]
                if contest and is_in_slot and self._is_valid(relay, contest.parent, message):
                    contest.note(relay, header, message, whole=whole)
        self.faults |= faults
        for relay in due:
            is_done = relay not in self.faults and not listed[relay][-1].has_more
            self._versions[relay] = versions.get(relay) if is_done else None
        return [relay for relay in relays if relay not in self.faults]

    def _is_valid(self, relay: str, parent: bytes, message: WireMessage) -> bool:
        return self._verifier is None or bool(self._verifier.valid(relay, parent, [message]))

    def forget(self, before_ms: int) -> None:
        """Forget the contests that had expired by then."""
        pending = {id(x) for winners in self._winners.values() for x in winners.values()}
        self._contests = {
            key: x
            for key, x in self._contests.items()
            if x.expires_at > before_ms and (self._is_shown(x) or id(x) in pending)
        }
        self._lost_until = {x: at for x, at in self._lost_until.items() if at > before_ms}
        self.lost = {name: span for name, span in self.lost.items() if name in self._lost_until}
        self._lost_at = {x: by for x, by in self._lost_at.items() if x in self._lost_until}
        for relay, winners in self._winners.items():
            self._winners[relay] = {
                key: x for key, x in winners.items() if x.expires_at > before_ms
            }

    def _list(self, relay: str, client: RelaySyncClient) -> list[DisplacedPage]:
        parents, cursor, pages = self._options.parents, self._cursors.get(relay, b""), []
        for _ in range(PAGES_MAX):
            page = client._list_displaced(  # noqa: SLF001
                parents[0] if len(parents) == 1 else None, cursor, blob_bytes_max=1, held=self._held
            )
            pages.append(page)
            cursor = page.next_cursor
            if not page.has_more:
                break
        return pages

    def _reads(self, namespace: bytes, parent: bytes) -> bool:
        options = self._options
        if options.namespaces:
            return namespace in options.namespaces
        return not options.parents or parent in options.parents

    def _take(self, relay: str, page: DisplacedPage) -> None:
        for message, parent, winner, held in page.messages:
            if (header := _decoded(message)) and self._reads(header.namespace_id, parent):
                if not self._is_valid(relay, parent, message):
                    return  # do not spend signature checks on the rest of a dishonest relay's page
                key = (
                    Span(bytes(header.namespace_id), header.seq, header.seq),
                    header.sender_pub_key,
                )
                contest = self._contests.setdefault(key, Contest(*key, bytes(parent)))
                contest.note(relay, header, message, whole=held or has_arrived(message))
                self._winners.setdefault(relay, {})[winner] = contest
        for name, parent, first, last, expires_at in page.lost:
            self._lost_until[name] = max(expires_at, self._lost_until.get(name, 0))
            by_relay = self._lost_at.setdefault(name, {})
            known = by_relay.get(relay, Span(name, first, last))
            wider = Span(bytes(name), min(first, known.first), max(last, known.last))
            if self._reads(name, parent) and by_relay.get(relay) != wider:
                by_relay[relay] = wider
                _, firsts, lasts = zip(*by_relay.values(), strict=True)
                if len(by_relay) == len(self._options.relays) and max(firsts) <= min(lasts):
                    self.lost[name] = Span(bytes(name), max(firsts), min(lasts))
                logging.getLogger("luxrelay.archive").warning(
                    "source luxrelay: relay %s has dropped displaced messages between sequences %d"
                    " and %d of %s, whose sender signed too many sequences twice",
                    relay, wider.first, wider.last, name.hex(),
                )  # fmt: skip

    def _fetch_winners(
        self, relay: str, client: RelaySyncClient
    ) -> list[tuple[MsgHeader, WireMessage, bool]]:
        """Return each winner without its payload, and whether the relay has that."""
        ids = list(self._winners[relay])
        return [
            (header, replace(message, blob=b""), has_arrived(message))
            for first in range(0, len(ids), _WINNERS_AT_ONCE)
            for message in client.get_contents(ids[first : first + _WINNERS_AT_ONCE])[0]
            if (header := _decoded(message))
        ]

    def served_first(self, contest: Contest, down: Sequence[str]) -> tuple[set[Content], bool]:
        """Return what the relays served for a sequence before its contest, and whether all answer.

        Each served the content that it received first.
        """
        firsts, certain = set[Content](), not down
        for relay in self._options.relays:
            try:
                times = contest.received.get(relay) or (
                    {} if relay in down else self._served(relay, contest)
                )
            except SyncUnreachableError, SyncRemoteError:
                certain = False
                continue
            firsts |= {content for content, at in times.items() if at == min(times.values())}
        return firsts, certain

    def _served(self, relay: str, contest: Contest) -> dict[Content, int]:
        """Return what a relay that has not listed a contest serves for its sequence."""
        name, seq, _ = contest.slot
        with connect(relay, self._options) as client:
            messages = client.sync_page(name, seq - 1, seq, 0, held=True).messages
        return {
            _content(header): message.received_at
            for message in messages
            if (header := _decoded(message)) and header.sender_pub_key == contest.sender
            if self._is_valid(relay, contest.parent, message)
        }


def content_of(header: bytes) -> Content | None:
    """Return which message a header is; None when it is broken."""
    found = _decoded(WireMessage(header, b""))
    return None if found is None else _content(found)


def _content(header: MsgHeader) -> Content:
    return Content(bytes(header.namespace_id), header.seq, bytes(header.content_id))


def _decoded(message: WireMessage) -> MsgHeader | None:
    try:
        return MsgHeader.decode(message.header)
    except HeaderError:
        return None


def fetched(
    options: SourceOptions, offers: Iterable[Offer]
) -> Iterator[tuple[str, bytes, WireMessage]]:
    """Yield each message with its relay and parent; without its payload if that has gone.

    Raises:
        SyncUnreachableError: no other relay has it, and a holder does not answer.

    """
    for offer in offers:
        relay, message = Outage(options.outage_ms).outlast(partial(_fetch, options, offer))
        if not has_arrived(message) and options.deliver == "rows":
            logging.getLogger("luxrelay.archive").warning(
                "source luxrelay: no relay has the payload of the contested sequence %d of %s",
                offer.content.seq,
                offer.content.namespace.hex(),
            )
        yield relay, offer.parent, message


def _fetch(options: SourceOptions, offer: Offer) -> tuple[str, WireMessage]:
    message, faults = offer.message, []
    header, several = MsgHeader.decode(message.header), len(options.relays) > 1
    if is_whole(message) and not offer.holders:
        return offer.relay, message
    # A relay may list a message as displaced that the others still have in its slot.
    for relay in dict.fromkeys([*offer.holders, *(options.relays if several else ())]):
        try:
            with connect(relay, options) as client:
                blob = b"" if is_whole(message) else client.get_blob(header.blob_commitment)
                if blob is None:
                    continue
                if several and not (verdict := check_wire_blob(header, blob)).accepted:
                    warn_of_bad_copy(relay, header.namespace_id, header.seq, verdict.reason)
                    continue
                sidecar = sidecar_of(client, message.header)
                return relay, replace(message, blob=blob, sidecar=sidecar)
        except SyncUnreachableError as error:
            faults += [error] if relay in offer.holders else []
        except SyncRemoteError:
            continue
    if faults:
        raise faults[0]
    return offer.relay, message
