"""Which of several relays a client uses, and when it gives up on all of them.

A client starts at the first relay of its list and stays there while it works. It does not return by
itself, because a move may delay or reorder messages. After a failure it takes the next relay of the
best `RelayChoice.rank`: one that has timed out comes last, and before it one that is impaired.

Each service has its own current relay, since one relay may be good for reading only and another
for publishing only. They move together unless that would be worse for one. There is no I/O here.

One relay's refusal is final if it reports an invalid request, or a revoked user of a token that the
relays share. The client logs once if a standby relay refuses its token, or if two addresses are one
relay. The limit of ``failover_s`` doubles with each further timeout within a minute, up to
``timeout_s``. In an overload, a slow relay that answers pings gets four times ``failover_s``, up to
``timeout_s``. A relay that cannot gather the replicas within 2 s may be cut off, so the client
moves. After a sign of overload in the last 30 s it stays, and waits 1.5 times ``failover_s``.
"""

import logging
import math
import re
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Final

from luxrelay.base.pause import doubled
from luxrelay.bus import topic_namespace
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.rates import Exceeded
from luxrelay.bus.model.tokens import REVOKED_USER, has_lapsed
from luxrelay.client.wire.refusals import exceeded
from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError

if TYPE_CHECKING:
    from luxrelay.bus import NamespaceId
    from luxrelay.client.io.waiting import StallLimit
    from luxrelay.client.wire.fitness import Impairments

Fault = ClientUnreachableError | ClientRefusedError | ClientRemoteError
FAULTS: Final = (ClientUnreachableError, ClientRefusedError, ClientRemoteError)
_LOG: Final = logging.getLogger("luxrelay.client")
_NOT_CARRIED: Final = 404
_HOLD_MAX_S: Final = 300.0
"""The longest time between two moves to one relay that says it is well, and then fails."""
_ID: Final = re.compile(r"\b(?:0x)?([0-9a-f]{40})\b")


class NotCarriedError(ClientRefusedError):
    """A relay does not carry all that was subscribed to."""

    status = _NOT_CARRIED
    namespaces: frozenset[NamespaceId] = frozenset()

    @classmethod
    def of(cls, namespaces: frozenset[NamespaceId]) -> NotCarriedError:
        """Return the error for these namespaces."""
        error = cls(f"the relay does not carry {min(namespaces).hex()}")
        error.namespaces = namespaces
        return error


def may_retry(error: Exception, *, known: bool = False) -> bool:
    """Return True when another try makes sense: away, busy, too fast, or a token that is late.

    Args:
        error: Why the last try failed.
        known: The relay has answered at this address before. Then any page of a proxy is taken
            for an outage: some answer 404, 403 or a redirect while they have no backend.
            And a renewable token is waited for even if it is malformed, as in a half-written file.

    """
    if not isinstance(error, ClientRefusedError) or isinstance(error, NotCarriedError):
        return isinstance(error, ClientUnreachableError)
    if error.renewable:
        return known or has_lapsed(f"{error.what} {error.problem.get('where')}")
    if error.status in {408, 429} or (error.status >= 500 and error.status not in {501, 505}):
        return True
    from_relay = isinstance(error.problem.get("code"), str)
    return known and not from_relay and error.status not in {401, 407, 413}


def is_over_budget(error: Exception) -> bool:
    """Return whether a rate has refused a request that a smaller one might pass."""
    if not isinstance(error, ClientRefusedError) or error.status != 429:
        return False
    return exceeded(error) is not Exceeded.REQUESTS


def is_busy(error: Exception) -> bool:
    """Return whether a relay has refused a request for its load, and so has stored nothing."""
    return isinstance(error, ClientRefusedError) and error.problem.get("code") == "gateway.busy"


def is_impaired(error: Exception) -> bool:
    """Return whether a relay has refused a request for a fault of its own, such as a full disk."""
    return isinstance(error, ClientRefusedError) and error.problem.get("code") == "gateway.impaired"


def may_have_stored(fault: Fault) -> bool:
    """Return whether a relay may have stored the messages of a publish that has failed."""
    if isinstance(fault, ClientRemoteError):
        return True
    # A proxy may answer 408 or 5xx for a request that it has passed on.
    refused = isinstance(fault, ClientRefusedError) and fault.status < 500 and fault.status != 408
    return not (refused or fault.unsent or is_busy(fault))


def _another_may_serve(error: Fault, *, shares_token: bool) -> bool:
    """Return whether the fault is the relay's and not the request's."""
    if not isinstance(error, ClientRefusedError) or isinstance(error, NotCarriedError):
        return True
    if error.status == _NOT_CARRIED and "subscribe.patterns" in error.where:
        return True
    if "replicas" in error.where:  # it has too few peers
        return True
    if shares_token and error.problem.get("where") == REVOKED_USER:
        return False  # or a dead relay would hide the reason
    # A relay that has lost its disk may no longer know the token. A rate limit is obeyed.
    return error.status in {401, 403} or (error.status != 429 and may_retry(error, known=True))


@dataclass(slots=True)
class _Choice:
    """What all users of a client share; a relay is its index."""

    clock: Callable[[], float]
    current: dict[Service, int] = field(default_factory=lambda: dict.fromkeys(Service, 0))
    left: dict[Service, tuple[int, str]] = field(default_factory=dict)
    """The last relay that worked and why it was left, until one works again."""
    reports: dict[int, tuple[float, Impairments]] = field(default_factory=dict)
    """When each has last described itself, and how."""
    holds: dict[tuple[Service, int], tuple[float, int]] = field(default_factory=dict)
    """Maps a service and a relay to the time until which no `RelayChoice.move` goes there, and to
    the count of such holds in a row."""
    outage_ms: int | None = None
    """When the first failure since the last success was noted, Unix milliseconds."""

    def impaired(self, index: int) -> Impairments:
        return self.reports[index][1] if index in self.reports else {}


class RelayChoice[Client]:
    """The clients of several relays, one of which is current.

    Args:
        clients: In the order of preference.
        places: Their addresses, for errors and logs.
        probes: Clients of the same relays that wait ``failover_s`` only, for questions to relays
            that are not current.
        failover_s: Seconds after which a relay that is silent or behind is left.
        stalls: Know for each relay whether it has timed out.
        clock: Monotonic seconds; only several relays need it.
        shares_token: Whether all get the same token, so that a revocation at one stands for all.
    """

    __slots__ = (
        "_choice",
        "_stalls",
        "clients",
        "failover_s",
        "places",
        "probes",
        "service",
        "several",
        "shares_token",
        "topics",
    )

    def __init__(
        self,
        clients: Sequence[Client],
        places: Sequence[str],
        probes: Sequence[Client] = (),
        failover_s: float = 0.0,
        stalls: Sequence[StallLimit] = (),
        *,
        clock: Callable[[], float] = float,
        shares_token: bool = True,
    ) -> None:
        self.clients: Sequence[Client] = clients
        self.places = places
        self.probes: Sequence[Client] = probes
        self.failover_s = failover_s
        self.several = len(clients) > 1
        self.shares_token = shares_token
        self.topics: Sequence[str] = ()
        """The topics that the calls are about, for errors and logs."""
        self.service = Service.SUBSCRIBE
        """The one that the calls need."""
        self._stalls = stalls
        self._choice = _Choice(clock)

    def map[Other](
        self,
        convert: Callable[[Client], Other],
        service: Service | None = None,
        topics: Sequence[str] | None = None,
    ) -> RelayChoice[Other]:
        """Return other objects for the same relays, perhaps for another service or other topics."""
        clients, probes = tuple(map(convert, self.clients)), tuple(map(convert, self.probes))
        other = RelayChoice(clients, self.places, probes, self.failover_s, self._stalls)
        other._choice, other.topics = self._choice, self.topics if topics is None else topics
        other.service, other.shares_token = service or self.service, self.shares_token
        return other

    @property
    def current(self) -> Client:
        """The relay in use."""
        return self.clients[self._choice.current[self.service]]

    def index(self, relay: Client) -> int:
        """Return the position in the list of a client or a probe."""
        return (self.clients if relay in self.clients else self.probes).index(relay)

    def place(self, relay: Client) -> str:
        """Return the address of a client or a probe."""
        return self.places[self.index(relay)]

    def with_names(self, text: str) -> str:
        """Return a text with the names of `topics` in place of their ids."""
        if not _ID.search(text):
            return text
        names = {topic_namespace(each).hex(): each for each in self.topics if each}
        return _ID.sub(lambda found: names.get(found[1], found[0]), text)

    def others(self, relay: Client) -> list[Client]:
        """Return the probes of the other relays, beginning with the next."""
        index = self.clients.index(relay)
        return [*self.probes[index + 1 :], *self.probes[:index]]

    def responsive_others(self, relay: Client) -> list[Client]:
        """Return those of `others` that are not known to be silent."""
        return [each for each in self.others(relay) if not self.is_silent(each)]

    def is_silent(self, relay: Client, within_s: float = math.inf) -> bool:
        """Return whether a relay has timed out lately, for any client of the connection."""
        return bool(self._stalls) and self._stalls[self.index(relay)].is_silent(within_s)

    def note(self, relay: Client, impaired: Impairments) -> None:
        """Remember what a relay has just said of itself."""
        self._choice.reports[self.index(relay)] = self._choice.clock(), impaired

    def has_reported(self, relay: Client) -> bool:
        """Return whether `note` is so recent that the relay need not be asked."""
        at, _ = self._choice.reports.get(self.index(relay), (-math.inf, None))
        return self._choice.clock() - at < self.failover_s / 2

    def impairment(self, relay: Client, also: Sequence[Service] = ()) -> str:
        """Return why a relay has last called the service, or a further one, impaired; or empty."""
        impaired = self._choice.impaired(self.index(relay))
        return next((impaired[each] for each in (self.service, *also) if each in impaired), "")

    def rank(self, relay: Client, silent_within_s: float = math.inf) -> tuple[bool, bool]:
        """Return the key by which relays are tried, the lowest first."""
        return self.is_silent(relay, silent_within_s), bool(self.impairment(relay))

    def destinations(self, relay: Client) -> list[Client]:
        """Return the probes of the relays to which a user of ``relay`` may `move`, in order."""
        choice, own = self._choice, self.index(relay)
        if (current := choice.current[self.service]) != own:  # the other users have moved
            return [self.probes[current]]
        now = choice.clock()
        held = {
            x for (of, x), (until, _) in choice.holds.items() if of is self.service and now < until
        }
        free = (
            each for index, each in enumerate(self.probes) if index != own and index not in held
        )
        return [each for each in free if not self.is_silent(each)]

    def move(self, relay: Client, reason: str, to: Client) -> None:
        """Leave a relay that still serves.

        The other may fail for this client although it is well, as when it lacks the topic. So each
        further move there waits twice as long, and the client does not go in circles.
        """
        if relay is self.current:
            choice, key = self._choice, (self.service, self.index(to))
            (until, moves), now = choice.holds.get(key, (-math.inf, 0)), choice.clock()
            moves = moves + 1 if now < until + _HOLD_MAX_S else 1
            choice.holds[key] = now + doubled(2 * self.failover_s, moves, _HOLD_MAX_S), moves
            self.leave(relay, reason, to)

    def leave(self, relay: Client, reason: str, to: Client | None = None) -> None:
        """Make the next relay current, or ``to``; nothing if another call has left it already."""
        if relay is not self.current or not self.several:
            return
        choice, old = self._choice, self.index(relay)
        new = (old + 1) % len(self.clients) if to is None else self.index(to)
        worse = choice.impaired(new).keys() - choice.impaired(old).keys() - {self.service}
        for service, index in choice.current.items():
            if index == old and service not in worse:
                choice.current[service] = new
                choice.left.setdefault(service, (old, reason))

    def note_outage(self, time_ms: int | None) -> int | None:
        """Record that no relay can serve at ``time_ms``, and return when this outage began.

        None ends the outage. For example, calls with 1000, 1500 and None return 1000, 1000, None.
        """
        self._choice.outage_ms = time_ms and (self._choice.outage_ms or time_ms)
        return self._choice.outage_ms

    def worked(self, relay: Client) -> None:
        """Note a success. Only the first after a move is logged, so an outage logs no round."""
        choice = self._choice
        choice.outage_ms = None
        if (left := choice.left.get(self.service)) is not None and relay is self.current:
            choice.left = {service: each for service, each in choice.left.items() if each != left}
            if left[0] != self.index(relay):
                words = "relay %s: %s; continuing at %s"
                _LOG.warning(words, self.places[left[0]], left[1], self.place(relay))


class Round[Client]:
    """One operation's failures since its last success; it pauses once each relay has failed.

    With ``doubts``, one relay cannot end the operation by calling the request wrong or the user
    revoked: the others are asked too.
    """

    def __init__(self, relays: RelayChoice[Client], *, doubts: bool = False) -> None:
        self._doubts = doubts
        self._relays: RelayChoice[Client] = relays
        self._faults: dict[Client, Fault] = {}

    def next_relay(self) -> Client:
        """Return the relay to try: the current one while it answers, else the best untried."""
        relays, current = self._relays, self._relays.current
        if self._faults or relays.is_silent(current):
            index = relays.clients.index(current)
            following = (*relays.clients[index:], *relays.clients[:index])
            untried = (each for each in following if each not in self._faults)
            if (best := min(untried, key=relays.rank, default=current)) is not current:
                relays.leave(current, "no answer in time", to=best)
        return relays.current

    async def first_answer[Result](self, ask: Callable[[Client], Awaitable[Result]]) -> Result:
        """Ask one relay after another until one answers; raise the round's error if none does."""
        while True:
            relay = self.next_relay()
            try:
                result = await ask(relay)
            except FAULTS as fault:
                if (error := self.failed(relay, fault)) is not None:
                    raise error from error.__cause__
            else:
                self.worked(relay)
                return result

    def worked(self, relay: Client) -> None:
        """Begin a new round."""
        self._faults.clear()
        self._relays.worked(relay)

    def failed(self, relay: Client, fault: Fault) -> Fault | None:
        """Leave a relay; return None to try the next at once, or the error of the whole round.

        That is one which may pass if any relay gave one: a refusal is final only if all agree.
        """
        is_own = partial(_another_may_serve, shares_token=self._relays.shares_token)
        is_doubted = self._doubts and getattr(fault, "status", 0) != 429
        if not self._relays.several or not (is_own(fault) or is_doubted):
            return fault
        fault.what = self._relays.with_names(fault.what)
        self._faults[relay] = fault
        self._relays.leave(relay, fault.what)
        if len(self._faults) < len(self._relays.clients):
            return None
        faults, self._faults = self._faults, {}
        # A relay that is away must not hide a refusal of the request itself.
        chosen = max(faults.values(), key=lambda x: (not is_own(x), may_retry(x, known=True)))
        rest = (
            f"{self._relays.place(client)}: {'the same' if each.what == chosen.what else each.what}"
            for client, each in faults.items()
            if each is not chosen
        )
        own = self._relays.place(next(x for x, each in faults.items() if each is chosen))
        first = chosen.where if own in chosen.where else f"{own} {chosen.where}".strip()
        chosen.where = "; ".join((first, *rest))
        return chosen
