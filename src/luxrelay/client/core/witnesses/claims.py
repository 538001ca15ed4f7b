"""`HeadClaims`: the heads that other relays report and that one reader has not reached. No I/O.

A head is only a claim. It is kept until the reader's position reaches it, or until the reader has
asked the witness for the message. A witness that cannot show its messages is ignored for a turn.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.model.topics import ReportedHead
from luxrelay.client.core.ports import Probe

TURN_PERIODS: Final = 12
"""The length of a witness's turn; each change of the witness opens a socket."""
CLAIMS_MAX: Final = 16_384
"""Lanes kept of one witness for one reader; the witness lists the others again in its next turn."""
LOOKUPS_MAX: Final = 4
"""Heads of one witness that one check looks up at the reader's relay."""
UNPROVEN_MAX: Final = 4
"""Consecutive claims without a message, after which a witness is ignored for a turn."""


@dataclass(slots=True, eq=False)
class HeadClaim:
    """The oldest head of a lane that the reader has not reached."""

    end: ReportedHead
    since: float
    newest: ReportedHead
    """It takes the place of ``end`` later; replacing that at once would restart the wait."""
    newest_since: float
    behind_since: float
    """The time since which the lane has had a claim; the heads between those two are not kept."""
    is_held: bool = False
    """The reader's own relay says that it has the message too."""
    reached_seq: int = 0
    """The highest sequence of the lane that the stream has brought since the head came."""
    deferred_at: float = -math.inf
    """When the stream was last seen in a backlog that precedes the head."""


@dataclass(slots=True)
class WitnessAccount:
    """What one witness has told one reader."""

    claims: dict[NamespaceId, HeadClaim] = field(default_factory=dict)
    cursor: tuple[float, str] | None = None
    """When the last complete listing ended, and the cursor for what has changed since."""
    lost_claims: bool = False
    """Some of this turn were not kept, so the next listing has to be whole."""
    unproven: int = 0
    ignored_until: float = -math.inf
    polled: dict[int, str] = field(default_factory=dict)
    """Maps each group of topics to its cursor at a relay that is polled."""
    listing: tuple[int, str] | None = (0, "")
    """There, the scope and the page at which an unfinished listing goes on."""

    def lose_claims(self) -> None:
        """Have everything listed again."""
        self.cursor, self.lost_claims, self.listing = None, True, self.listing or (0, "")


class HeadClaims:
    """Keeps the heads that witnesses have reported and that one reader has not reached.

    Args:
        scopes: The ids of its topics, or its patterns.
        names: The names of the topics, if they are known.
        probes: The relays, as calls about these topics need them.
        is_owed: Whether the reader lacks a message, if it exists.
    """

    def __init__(
        self,
        scopes: Sequence[NamespaceId | str],
        names: Sequence[str],
        probes: Sequence[Probe],
        is_owed: Callable[[ReportedHead], bool],
    ) -> None:
        self.topics = [each for each in scopes if not isinstance(each, str)]
        self.patterns = [each for each in scopes if isinstance(each, str)]
        self.names, self.probes = names, probes
        self._is_owed = is_owed
        self.accounts: defaultdict[int, WitnessAccount] = defaultdict(WitnessAccount)
        """Each witness's account, by the index of its relay."""
        self.on_left: Callable[[], None] = lambda: None
        """Is called when another reader of the client has proved that their relay fails it."""

    def add(self, witness: int, ends: Iterable[ReportedHead], now: float) -> None:
        """Keep the heads that are owed."""
        account = self.accounts[witness]
        claims = account.claims
        for end in filter(self._is_owed, ends):
            if (known := claims.get(end.lane)) is not None:
                if end != known.newest:
                    known.newest, known.newest_since = end, now
            elif len(claims) < CLAIMS_MAX and now >= account.ignored_until:
                claims[end.lane] = HeadClaim(end, now, end, now, now)
            else:
                account.lose_claims()

    def unmet(self, witness: int, now: float, age_s: float) -> list[HeadClaim]:
        """Drop the claims that were met; return those of at least this age, the newest first."""
        claims = self.accounts[witness].claims
        for claim in [each for each in claims.values() if not self._is_owed(each.end)]:
            self.drop(witness, claim, now)
        aged = (each for each in claims.values() if now - each.since >= age_s)
        return sorted(aged, key=lambda each: -each.end.timestamp)

    def drop(self, witness: int, claim: HeadClaim, now: float) -> None:
        """Drop a claim; a later head of its lane follows, with the time that it has waited."""
        claims = self.accounts[witness].claims
        if claims.pop(claim.end.lane, None) and claim.newest != claim.end:
            self.add(witness, [claim.newest], now)
            if later := claims.get(claim.end.lane):
                later.since = later.newest_since = claim.newest_since
                later.behind_since, later.deferred_at = claim.behind_since, claim.deferred_at

    def answered(
        self, witness: int, claim: HeadClaim, now: float, turn_s: float, *, shows: bool | None
    ) -> None:
        """Note whether a witness has shown the message of a head; None if it has not answered."""
        # After a failure the head stays: an honest witness does not repeat one that is unchanged.
        if shows is False:
            self.drop(witness, claim, now)
        account = self.accounts[witness]
        account.unproven = 0 if shows else account.unproven + 1
        if account.unproven == UNPROVEN_MAX:
            account.claims.clear()
            account.lose_claims()
            account.unproven, account.ignored_until = 0, now + turn_s * (shows is False)
