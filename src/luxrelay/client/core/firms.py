"""`ListedFirms`: which firms a client's relays belong to, and which of them a topic may go to.

A roster can limit a topic to some members of a consortium. A relay outside the limit accepts the
topic all the same, for its own firm's programs, and passes it to nobody. A client that failed over
to such a relay would give an order to a competitor, and to no other firm. So a client with relays
of several firms asks each for the limits before it uses it, and leaves out those outside.

A relay's word counts for itself and for the relays after it in the list. A spare relay that lies
can therefore not turn the client away from its first one. It can still claim to be of a firm
within the limit, and then sees what it is sent.

A relay cannot tell a partner's client from its own firm's, so it never refuses one for a limit. A
client that has failed over to a partner therefore asks it before each publish. The partner's roster
may be old, so the client also goes on asking the earlier relays, and remembers their limits.

The absence of a limit proves nothing, since any statement may be older than the topic. A payload
therefore leaves the first relay's firm only if that firm has called its topic shared while the
client was publishing to it, in this run or an earlier one, and still does in its newest statement.
That is kept once for the firm, so the word of any of its relays replaces that of the others.
"""

import json
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from luxrelay.base.parsing.text import clean, parse_json
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.bus.model.resolution import pattern_of
from luxrelay.bus.topics.patterns import PatternIndex, TopicPattern
from luxrelay.client.core.relay_choice import FAULTS
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

FRESH_S: Final = 5.0
"""For this long, a relay's statement serves all calls but those that publish at a partner's
relay."""
_PAUSE_FACTOR: Final = 12
"""An earlier relay that is frozen holds up a call, so the next question waits this much longer."""
_OWN: Final = "if all are your own, give them one token"
_Refresh = Callable[[], Awaitable[None]]


class RelayMemory(Protocol):
    """What the relay at an address has said in an earlier run, such as the name of its firm."""

    def recall(self, address: str) -> str:
        """Return what was saved about the relays, or an empty text."""

    def remember(self, address: str, said: str) -> None:
        """Save what it says now."""


class TopicMemory(Protocol):
    """A set of topics that outlasts the run, and may forget those that are not added again."""

    def __contains__(self, topic: str) -> bool:
        """Return whether it has a topic."""

    def add(self, topic: str) -> None:
        """Note a topic; it is called for each batch."""


class _FirmStatement(NamedTuple):
    """What ``/v1/limits`` says of a relay's firm."""

    firm: str | None
    """Empty without a roster; None if the caller may not ask."""
    peer_id: str
    cluster: frozenset[str]
    limits: PatternIndex[tuple[TopicPattern, frozenset[str]]]
    shared: tuple[TopicPattern, ...]

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> _FirmStatement:
        """Return a relay's statement, without the parts that have another form."""
        limits = PatternIndex[tuple[TopicPattern, frozenset[str]]]()
        for each in _listed(document.get("limitedTopics")):
            if isinstance(each, dict):
                pattern = pattern_of(str(each.get("pattern")))
                limits.add(pattern, (pattern, frozenset(map(str, _listed(each.get("members"))))))
        firm, cluster = document.get("firm"), map(str, _listed(document.get("replicaRelays")))
        named = firm if isinstance(firm, str) else None
        shared = tuple(pattern_of(str(each)) for each in _listed(document.get("sharedTopics")))
        return cls(named, str(document.get("peerId")), frozenset(cluster), limits, shared)

    def shares(self, topic: str) -> bool:
        """Return whether a topic may leave the firm, unless a limit says otherwise."""
        is_covered = any(each.matches(topic) for each in self.shared)
        return is_covered and not topic.endswith(DEAD_LETTERS)

    def excludes(self, firm: str | None, topic: str) -> bool:
        """Return whether a limit keeps a topic, or all of a pattern, from a firm."""
        found = self.limits.match(topic)
        return any(firm not in to and limit.covers(pattern_of(topic)) for limit, to in found)


def _listed(value: object) -> list[object]:
    return value if isinstance(value, list) else []


def _record(document: Mapping[str, Any], before: Mapping[str, Any], keys: Sequence[str]) -> str:
    """Return a statement's firm and some of its lists; an empty text without a roster."""
    record = {"firm": document.get("firm")}
    for key in keys:
        stated = _listed(document.get(key))
        kept = [x for x in _listed(before.get(key)) if _hides(document, x) and x not in stated]
        record[key] = stated + kept
    return json.dumps(record) if any(record.values()) else ""


def _hides(document: Mapping[str, Any], entry: object) -> bool:
    """Return whether a statement's token cannot see a limit or a pattern, which others may need."""
    if "topics" not in document:
        return False
    pattern = pattern_of(str(entry.get("pattern") if isinstance(entry, dict) else entry))
    names, prefixes = (
        [str(each) for key in keys for each in _listed(document.get(key))]
        for keys in (("topics", "readTopics"), ("topicPrefixes", "readTopicPrefixes"))
    )
    return not (any(map(pattern.matches, names)) or any(map(pattern.under, prefixes)))


class ListedFirms:
    """A relay is its index in the list.

    Args:
        places: The relays' addresses.
        tokens: Theirs, which are only compared. Relays with one token are taken to be of one firm
            unless they say otherwise, or are more than its cluster has.
        fetch: Returns a relay's ``/v1/limits``.
        clock: Monotonic seconds.
        memory: Stands in for a relay that has been down since the client's start.
        used: The topics that the first firm has called shared while the client published to them.
    """

    def __init__(
        self,
        places: Sequence[str],
        tokens: Sequence[object],
        fetch: Callable[[int], Awaitable[Mapping[str, Any]]],
        clock: Callable[[], float],
        memory: RelayMemory,
        *,
        used: TopicMemory,
    ) -> None:
        self._memory = memory
        self._used = used
        self._own: _FirmStatement | None = None
        """The newest statement of any relay of the first firm."""
        self._own_asked_at = -math.inf
        self._own_address = f"the firm of {places[0]}"
        self._recalled: dict[int, _FirmStatement | None] = {}
        self._remembered: dict[int, object] = {}
        self._tried: set[int] = set()
        self._places, self._fetch, self._clock = places, fetch, clock
        self._first_with_token = [tokens.index(each) for each in tokens]
        self._said: list[_FirmStatement | None] = [None] * len(places)
        self._indexes = range(len(places))
        self._asked_at = [-math.inf] * len(places)
        self._earlier = -1
        self._earlier_due_at: float | None = None
        self.may_differ = any(self._first_with_token)
        """Whether there is a sign of several firms; without one, no relay is asked."""

    def note(self, index: int, document: Mapping[str, Any]) -> None:
        """Take a first statement; a socket repeats that of its greeting, however old."""
        if self._said[index] is None:
            self._take(index, document)
            self.may_differ |= not all(self._are_of_one_firm(index, x) for x in self._indexes)

    def _take(self, index: int, document: Mapping[str, Any]) -> None:
        self._said[index] = _FirmStatement.of(document)
        stated = document.get("firm"), document.get("limitedTopics")
        if self.may_differ and self._remembered.get(index) != stated:
            self._remembered[index] = stated
            self._save(self._places[index], document, ["limitedTopics"])

    def _take_own(self, document: Mapping[str, Any], asked_at: float) -> None:
        if asked_at >= self._own_asked_at:
            self._own = _FirmStatement.of(document)
            self._own_asked_at = asked_at
            self._save(self._own_address, document, ["limitedTopics", "sharedTopics"])

    def _save(self, address: str, document: Mapping[str, Any], keys: Sequence[str]) -> None:
        self._memory.remember(address, _record(document, self._saved(address), keys))

    def _saved(self, address: str) -> Mapping[str, Any]:
        try:
            record = parse_json(self._memory.recall(address))
        except ValueError:
            return {}
        return record if isinstance(record, dict) else {}

    def _statement(self, index: int) -> _FirmStatement | None:
        """Return a relay's last word, which is that of an earlier run until it has answered."""
        if self.may_differ and self._said[index] is None and index not in self._recalled:
            saved = self._saved(self._places[index])
            self._recalled[index] = _FirmStatement.of(saved) if saved else None
        return self._said[index] or self._recalled.get(index)

    async def require_within_limits(
        self,
        index: int,
        topics: Sequence[str],
        in_turn: Callable[[_Refresh], Awaitable[None]] = lambda refresh: refresh(),
        *,
        publishes: bool = False,
    ) -> None:
        """Raise `ClientRefusedError` unless a relay may be used for some topics or patterns.

        ``in_turn`` keeps a thousand lanes from asking at once. The relay's faults are raised too.
        """
        if not (self.may_differ and topics):
            return
        began = self._clock()
        if self._is_due(index):
            await in_turn(partial(self._refresh, index))
        has_roster = any(each.firm for each in self._statements_up_to(index))
        is_partner = has_roster and not self._are_of_one_firm(0, index)
        if is_partner:
            await self._ask_an_earlier_relay(index)
            if publishes:
                await in_turn(partial(self._refresh, index, since=began))
        if publishes and has_roster:
            self._note_shared(topics)
        await self._require_no_limit(index, topics)
        if publishes and is_partner:
            await self._require_shared(index, topics)

    async def _require_no_limit(self, index: int, topics: Sequence[str]) -> None:
        said = self._statements_up_to(index)
        firm = self._firm(index)
        if not (barred := next((x for x in topics for y in said if y.excludes(firm, x)), "")):
            return
        await self._learn(self._indexes)
        if not all(self._are_of_one_firm(index, each) for each in self._indexes):
            whose = f"the relay is of {clean(firm, 80)}" if firm else "the relay names no firm"
            what = f"{whose}, and the roster limits {clean(barred, 200)} to other members"
            raise self._refusal(index, what, f"list only relays of the limit's members; {_OWN}")

    def _note_shared(self, topics: Sequence[str]) -> None:
        """Record the topics that a fresh statement of the first firm calls shared."""
        if self._own and self._clock() - self._own_asked_at < FRESH_S:
            for topic in filter(self._own.shares, topics):
                self._used.add(topic)

    def _is_shared_with(self, index: int, topic: str) -> bool:
        """Return whether the first firm and a partner's relay both share a topic."""
        partner = self._said[index]
        if partner and not partner.shares(topic):
            return False  # it would acknowledge messages that never reach the first firm
        if self._own is None:
            self._own = _FirmStatement.of(self._saved(self._own_address))
        is_offered = self._own.shares(topic) and not self._own.excludes(self._firm(index), topic)
        return is_offered and topic in self._used

    async def _require_shared(self, index: int, topics: Sequence[str]) -> None:
        """Raise unless the first firm shares the topics with a relay, or the relay is its own."""
        for topic in topics:
            if self._is_shared_with(index, topic):
                continue
            await self._learn([0])
            if not self._are_of_one_firm(0, index):
                what = (
                    "the relay may be of another firm than the first one, and the two are not "
                    f"known to share {clean(topic, 200)}"
                )
                raise self._refusal(index, what, f"list your own relays first; {_OWN}")

    async def require_first_firm(self, index: int) -> None:
        """Raise `ClientRefusedError` unless a relay is of the same firm as the first one."""
        if not self.may_differ or (index == 0 and self._said[0]):
            return
        await self._refresh(index)
        await self._learn([0])
        # It has no partners, as far as any relay says.
        is_alone = self._said[0] is None and not self._firm(index)
        if not (is_alone or self._are_of_one_firm(0, index)):
            what = "the relay may be of another firm than the first one, and speaks for its own"
            raise self._refusal(index, what, f"list first the relay whose store you read; {_OWN}")

    def _statements_up_to(self, index: int) -> list[_FirmStatement]:
        return [*filter(None, map(self._statement, range(index + 1)))]

    def _is_due(self, index: int) -> bool:
        return self._clock() - self._asked_at[index] >= FRESH_S

    async def _refresh(self, index: int, since: float = -math.inf) -> None:
        """Ask a relay, unless its statement is fresh and was asked for at ``since`` or later."""
        if self._is_due(index) or self._asked_at[index] < since:
            began = self._clock()
            self._tried.add(index)
            try:
                document = await self._fetch(index)
            except ClientUnreachableError as error:
                error.unsent = True  # the caller's own request has not left
                raise
            if began >= self._asked_at[index]:  # a later question may have been answered first
                self._take(index, document)
                self._asked_at[index] = began
                if "firm" in document and self._are_of_one_firm(0, index):
                    self._take_own(document, began)

    async def _ask_an_earlier_relay(self, index: int) -> None:
        """Ask them in turns, but not at once after the move: they have just failed."""
        began = self._clock()
        if self._earlier_due_at is None:
            self._earlier_due_at = began + FRESH_S
        elif began >= self._earlier_due_at:
            self._earlier, self._earlier_due_at = (self._earlier + 1) % index, math.inf
            try:
                with suppress(*FAULTS):
                    await self._refresh(self._earlier)
            finally:
                now = self._clock()
                self._earlier_due_at = now + max(FRESH_S, _PAUSE_FACTOR * (now - began))

    async def _learn(self, indexes: Sequence[int]) -> None:
        """Ask those that have never answered; one with a record is asked only once."""
        for index in indexes:
            if self._said[index] is None and not (index in self._tried and self._statement(index)):
                with suppress(*FAULTS):
                    await self._refresh(index)

    def _firm(self, index: int) -> str | None:
        """Return a relay's firm by its own word, or else by that of a relay of its cluster."""
        if (own := self._statement(index)) and own.firm is not None:
            return own.firm
        stated = ((n, x.firm) for n, x in enumerate(self._said) if x and x.firm is not None)
        return next((firm for n, firm in stated if self._are_peers(n, index)), None)

    def _are_peers(self, one: int, other: int) -> bool:
        first, second = self._said[one], self._said[other]
        if first and second and second.peer_id in first.cluster and first.peer_id in second.cluster:
            return True
        count = self._first_with_token.count(token := self._first_with_token[one])
        fits = all(len(each.cluster) >= count for each in (first, second) if each and each.firm)
        return one == other or (fits and token == self._first_with_token[other])

    def _are_of_one_firm(self, one: int, other: int) -> bool:
        first, second = self._firm(one), self._firm(other)
        return first == second if first and second else self._are_peers(one, other)

    def _refusal(self, index: int, what: str, hint: str) -> ClientRefusedError:
        error = ClientRefusedError(what, where=self._places[index], hint=hint)
        # Final at this relay, and a reason to try the next.
        error.status, error.problem = 403, {"code": "gateway.refused"}
        return error
