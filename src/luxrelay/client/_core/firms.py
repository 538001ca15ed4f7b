"""`ListedFirms`: which firms a client's relays belong to, and which of them a topic may go to.

A roster can limit a topic to some members of a consortium. A relay outside the limit accepts the
topic all the same, for its own firm's programs, and passes it to nobody. A client that failed over
to such a relay would give an order to a competitor, and to no other firm. So a client with relays
of several firms asks each for the limits before it uses it, and leaves out those outside.

A relay's word counts for itself and for the relays after it in the list. A spare relay that lies
can therefore not turn the client away from its first one. It can still claim to be of a firm
within the limit, and then sees what it is sent.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, Protocol

from luxrelay._model.resolution import pattern_of
from luxrelay._parsing.text import clean
from luxrelay.bus._patterns import PatternIndex, TopicPattern
from luxrelay.client._core.relay_choice import FAULTS
from luxrelay.errors import ClientRefusedError, ClientUnreachableError

FRESH_S: Final = 5.0
"""So long, a relay's statement serves all calls; a new limit counts from then on."""
_OWN: Final = "if all are your own, give them one token"
_Refresh = Callable[[], Awaitable[None]]


class RelayMemory(Protocol):
    """What the relay at an address has said in an earlier run, such as the name of its firm."""

    def recall(self, address: str) -> str:
        """Return it, or an empty text."""

    def remember(self, address: str, said: str) -> None:
        """Save what it says now."""


class _FirmStatement(NamedTuple):
    """What ``/v1/limits`` says of a relay's firm."""

    firm: str | None
    """Empty without a roster; None from a release before 0.7.0."""
    peer_id: str
    cluster: frozenset[str]
    limits: PatternIndex[tuple[TopicPattern, frozenset[str]]]

    @classmethod
    def of(cls, document: Mapping[str, Any]) -> _FirmStatement:
        """Return it, without the parts that have another form."""
        limits = PatternIndex[tuple[TopicPattern, frozenset[str]]]()
        for each in _listed(document.get("limitedTopics")):
            if isinstance(each, dict):
                pattern = pattern_of(str(each.get("pattern")))
                limits.add(pattern, (pattern, frozenset(map(str, _listed(each.get("members"))))))
        firm, cluster = document.get("firm"), map(str, _listed(document.get("replicaRelays")))
        named = firm if isinstance(firm, str) else None
        return cls(named, str(document.get("peerId")), frozenset(cluster), limits)

    def excludes(self, firm: str | None, topic: str) -> bool:
        """Return whether a limit keeps a topic, or all of a pattern, from a firm."""
        found = self.limits.match(topic)
        return any(firm not in to and limit.covers(pattern_of(topic)) for limit, to in found)


def _listed(value: object) -> list[object]:
    return value if isinstance(value, list) else []


class ListedFirms:
    """A relay is its index in the list.

    Args:
        places: The relays' addresses.
        tokens: Theirs, which are only compared. Relays with one token are taken to be of one firm
            unless they say otherwise, or are more than its cluster has.
        fetch: Returns a relay's ``/v1/limits``.
        clock: Monotonic seconds.
        memory: Stands in for a relay that has been down since the client's start.
    """

    def __init__(
        self,
        places: Sequence[str],
        tokens: Sequence[object],
        fetch: Callable[[int], Awaitable[Mapping[str, Any]]],
        clock: Callable[[], float],
        memory: RelayMemory,
    ) -> None:
        self._memory = memory
        self._recalled: dict[int, str] = {}
        self._places, self._fetch, self._clock = places, fetch, clock
        self._first_with_token = [tokens.index(each) for each in tokens]
        self._said: list[_FirmStatement | None] = [None] * len(places)
        self._indexes = range(len(places))
        self._asked_at = [-math.inf] * len(places)
        self.may_differ = any(self._first_with_token)
        """Whether there is a sign of several firms; without one, no relay is asked."""

    def note(self, index: int, document: Mapping[str, Any]) -> None:
        """Take a first statement; a socket repeats that of its greeting, however old."""
        if self._said[index] is None:
            self._take(index, document)
            self.may_differ |= not all(self._are_of_one_firm(index, x) for x in self._indexes)

    def _take(self, index: int, document: Mapping[str, Any]) -> None:
        before, said = self._said[index], _FirmStatement.of(document)
        self._said[index] = said
        self._recalled.pop(index, None)
        if self.may_differ and (before is None or before.firm != said.firm):
            self._memory.remember(self._places[index], said.firm or "")

    async def require_within_limits(
        self,
        index: int,
        topics: Sequence[str],
        in_turn: Callable[[_Refresh], Awaitable[None]] = lambda refresh: refresh(),
    ) -> None:
        """Raise `ClientRefusedError` unless a relay may be used for some topics or patterns.

        ``in_turn`` keeps a thousand lanes from asking at once. The relay's faults are raised too.
        """
        if not (self.may_differ and topics):
            return
        if self._is_due(index):
            await in_turn(partial(self._refresh, index))
        firm, said = self._firm(index), [*filter(None, self._said[: index + 1])]
        if not (barred := next((x for x in topics for y in said if y.excludes(firm, x)), "")):
            return
        await self._learn(self._indexes)
        if not all(self._are_of_one_firm(index, each) for each in self._indexes):
            whose = f"the relay is of {clean(firm, 80)}" if firm else "the relay names no firm"
            what = f"{whose}, and the roster limits {clean(barred, 200)} to other members"
            raise self._refusal(index, what, f"list only relays of the limit's members; {_OWN}")

    async def require_first_firm(self, index: int) -> None:
        """Raise `ClientRefusedError` unless a relay is of the same firm as the first one."""
        if not self.may_differ or (index == 0 and self._said[0]):
            return
        await self._refresh(index)
        await self._learn([0])
        # It has no partners, or is of a release that cannot say so and is believed as before.
        is_alone = self._said[0] is None and not self._firm(index)
        if not (is_alone or self._are_of_one_firm(0, index)):
            what = "the relay may be of another firm than the first one, and speaks for its own"
            raise self._refusal(index, what, f"list first the relay whose store you read; {_OWN}")

    def _is_due(self, index: int) -> bool:
        return self._clock() - self._asked_at[index] >= FRESH_S

    async def _refresh(self, index: int) -> None:
        if self._is_due(index):
            began = self._clock()
            try:
                self._take(index, await self._fetch(index))
            except ClientUnreachableError as error:
                error.unsent = True  # the caller's own request has not left
                raise
            self._asked_at[index] = began

    async def _learn(self, indexes: Sequence[int]) -> None:
        """Ask those that have never answered, and recall the firms of those that are down."""
        for index in indexes:
            if self._said[index] is None and index not in self._recalled:
                with suppress(*FAULTS):
                    await self._refresh(index)
                if self._said[index] is None and (firm := self._memory.recall(self._places[index])):
                    self._recalled[index] = firm

    def _firm(self, index: int) -> str | None:
        """Return a relay's firm by its own word, or else by that of a relay of its cluster."""
        if (own := self._said[index]) and own.firm is not None:
            return own.firm
        if index in self._recalled:
            return self._recalled[index]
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
