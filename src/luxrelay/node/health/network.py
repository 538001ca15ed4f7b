"""Health checks that are based on what peers send: clock offset, silence and refused messages.

It does no I/O. It is given the peers' clocks (`luxrelay.node.net`), the time since their last
byte, and the cumulative counts of verdicts, which it samples every few seconds at no cost per
message.

*Clock.* An offset of more than `clock_warn_ms` from the configured peers is a warning, and so is a
jump that no peer confirms. `net/peer_clocks.py` decides whether the clock is wrong.

*Silence.* The node is not ready when no peer has sent a byte for `silence_max_s`, unless it has no
peers and none is configured: a relay may run alone. If it remembers peers, it is then cut off but
stays ready, because any relay can become its peer and leave.

*Refusals.* It is reported when more than half of what peers sent in a minute was refused for one
reason. The node stays ready, or an attacker could take it out of service by sending invalid
messages. The last minute's refusals that have a fixable cause are listed by origin and code, with
the reason of the last verdict.

It keeps `WINDOW_S` / `LOOK_S` samples, and repeats a log line of one kind every `LOG_REPEAT_S`.

Source: LP-6411 §2.3, LP-6490; decisions G36, G37, H14.
"""

import logging
from collections import Counter, deque
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import trio

from luxrelay.base.parsing.text import clean
from luxrelay.bus import Code, VerdictKind
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.log import field_log
from luxrelay.node.net.clashes import IdentityClash
from luxrelay.node.net.peer_clocks import ClockOffset

log = field_log(logging.getLogger("luxrelay.node.network_health"))

WINDOW_S: Final = 60.0
"""Seconds over which refusals are counted."""
LOOK_S: Final = 1.0
"""Seconds between two samples."""
LOG_REPEAT_S: Final = 600.0
"""Seconds after which the log line of a lasting condition is repeated."""
LOG_MIN_S: Final = 60.0
"""The least time between two log lines of one kind, however often the condition changes."""
ALONE_S: Final = 3600.0
"""After this, peers that the operator has not named no longer impair a relay by their absence."""
NETWORK: Final = "network"
"""The reason for peers that were disconnected because they are of another network or version."""
_EVENTS: Final = {
    "clock": ("the clock differs from the peers'", "the clock agrees with the peers' again"),
    "silence": ("no peer sends data", "peers send data again"),
    "refusals": ("most of what peers send is refused", "what peers send is accepted again"),
    "foreign": ("peers are of another network", "a peer of this network is connected"),
    "clash": ("an identity or an address is shared", "no identity or address is shared any more"),
}
"""The log lines of each condition: while it lasts, and when it ends."""
_PEER_ORIGINS: Final = frozenset({"gossip", "sync"})
"""The origins of messages from peers."""
_LISTED: Final = {
    f"{origin} {code.name.lower()}": (origin, code)
    for origin in ("publish", "gossip", "sync")
    for code in (
        Code.INVALID_NAMESPACE, Code.SEQUENCE_GAP, Code.POLICY_VIOLATION, Code.INVALID_SIGNATURE,
        Code.RATE_LIMITED, Code.FEE_TOO_LOW, Code.TIMESTAMP_INVALID, Code.STORE_FULL,
        Code.SIDECAR_INVALID, Code.UNCHECKABLE, Code.UNSUPPORTED_COMMITMENT, Code.TABLE_FULL,
    )
    if origin == "publish" or code is not Code.INVALID_NAMESPACE  # peers carry more than we do
}  # fmt: skip
"""Refusals that a configuration, a clock or a client's settings cause."""
_REASON_MAX: Final = 300
"""Characters of a reason that are shown."""


class MostRefused(NamedTuple):
    """The reason for which most arrivals were refused."""

    reason: str
    """The verdict's code, or `NETWORK`."""
    refused: int
    """The number refused for that reason in the last minute."""
    arrived: int
    """All arrivals in the same time, except duplicates."""

    @property
    def share(self) -> float:
        """The refused fraction, from 0 to 1."""
        return self.refused / self.arrived

    @property
    def text(self) -> str:
        """Says the refused fraction and its cause as text for users."""
        what = "peers that came are" if self.reason == NETWORK else "messages from peers were"
        why = "of another network or version" if self.reason == NETWORK else "refused"
        code = "" if self.reason == NETWORK else f" as {self.reason}"
        return f"{self.refused:,} of {self.arrived:,} {what} {why}{code} in the last minute"


class RefusedShare:
    """The reason for which more than half of what arrived in a minute was refused. Pure.

    Args:
        arrivals_min: Arrivals in the minute below which nothing is reported.
        window_s: The minute, seconds.

    """

    def __init__(self, *, arrivals_min: int, window_s: float = WINDOW_S) -> None:
        self._arrivals_min = arrivals_min
        self._window_s = window_s
        self._samples: deque[tuple[float, int, Mapping[str, int]]] = deque([(0.0, 0, {})])

    def take(self, now: float, taken: int, refused: Mapping[str, int]) -> None:
        """Add a sample of the cumulative counts.

        Args:
            now: Monotonic seconds.
            taken: What was accepted.
            refused: What was refused, by reason.

        """
        self._samples.append((now, taken, dict(refused)))
        while len(self._samples) > 2 and self._samples[1][0] <= now - self._window_s:
            self._samples.popleft()

    def __len__(self) -> int:
        """The number of samples; bounded by the window and the sampling rate."""
        return len(self._samples)

    def lately(self) -> dict[str, int]:
        """Return what was refused in the window, by reason."""
        earlier, later = self._samples[0][2], self._samples[-1][2]
        return {reason: count - earlier.get(reason, 0) for reason, count in later.items()}

    def view(self, standing: int = 0) -> MostRefused | None:
        """Return the reason that more than half was refused for, or None.

        Args:
            standing: An amount to count as accepted in addition, such as the connected peers.

        """
        before, after, lately = self._samples[0][1], self._samples[-1][1], self.lately()
        arrived = after - before + standing + sum(lately.values())
        if not lately or arrived < self._arrivals_min:
            return None
        reason = max(lately, key=lambda each: lately[each])
        found = MostRefused(reason, lately[reason], arrived)
        return found if 2 * found.refused > found.arrived else None


class LogThrottle:
    """Decides when to log a condition: at its start and end, and periodically meanwhile. Pure."""

    def __init__(self) -> None:
        self._logged: dict[str, tuple[float, str]] = {}

    def due(self, kind: str, state: str, now: float) -> bool:
        """Whether a line of the kind is due; ``state`` is empty while all is well."""
        at, before = self._logged.get(kind, (float("-inf"), ""))
        lasts = state == before
        if (lasts and not state) or now - at < (LOG_REPEAT_S if lasts else LOG_MIN_S):
            return False
        self._logged[kind] = (now, state)
        return True


def clock_state(offset: ClockOffset, warn_ms: int) -> str:
    """Return ``unknown``, ``right``, ``off`` (a warning) or ``wrong`` (not ready)."""
    if offset.wrong:
        return "wrong"
    if abs(offset.offset_ms) > warn_ms or offset.jump_ms:
        return "off"
    return "right" if offset.known else "unknown"


@dataclass(frozen=True, slots=True, kw_only=True)
class NetworkSources:
    """The inputs of `NetworkHealth`; any thread may call each."""

    clock: Callable[[], ClockOffset]
    """Our clock's offset from the peers'."""
    quiet_s: Callable[[], float | None]
    """Seconds since any peer last sent a byte; None if no peer is expected."""
    greeted: Callable[[], tuple[int, int, int]]
    """Peers accepted and refused so far, and connected now."""
    verdicts: Callable[[], Mapping[tuple[str, VerdictKind, Code], int]]
    """Verdicts so far."""
    clashes: Callable[[], tuple[IdentityClash, ...]] = tuple
    """Identities and addresses that are in use twice; reported, but the node stays ready."""
    reason: Callable[[str, Code], str] = lambda _origin, _code: ""
    """The last reason given for an origin and a code."""
    objection: Callable[[], str] = str
    """Why the last peer of another network was refused."""
    alone_s: Callable[[], float] = float
    """Returns ``quiet_s`` at a relay that names no peer and remembers some; otherwise 0."""


class NetworkHealth:
    """Samples the network's health once a second; any thread may call `view`.

    Args:
        sources: The values that the check reads.
        clock_warn_ms: Offset of the clock above which a warning is logged, milliseconds.
        silence_max_s: Silence of all peers above which the node is not ready; 0 never.
        arrivals_min: Messages of peers in a minute below which refusals are not reported.

    """

    def __init__(
        self,
        sources: NetworkSources,
        *,
        clock_warn_ms: int,
        silence_max_s: float,
        arrivals_min: int,
    ) -> None:
        self._sources = sources
        self._warn_ms = clock_warn_ms
        self._silence_max_s = silence_max_s
        self._messages = RefusedShare(arrivals_min=arrivals_min)
        self._peers = RefusedShare(arrivals_min=1)
        self._lines = LogThrottle()
        self._by_origin = RefusedShare(arrivals_min=1)
        self._reasons: list[dict[str, Any]] = []
        self.refused: tuple[MostRefused, ...] = ()
        """The dominant reasons for refusals in the last minute, as of the last sample."""

    async def keep(self) -> None:
        """Sample for ever."""
        while True:
            self.look(trio.current_time())
            await trio.sleep(LOOK_S)

    def look(self, now: float) -> None:
        """Take a sample and log the conditions that are due; ``now`` is in monotonic seconds."""
        clock = self._sources.clock()
        taken, refused = judged(self._sources.verdicts())
        self._messages.take(now, taken, refused)
        accepted, foreign, connected = self._sources.greeted()
        self._peers.take(now, accepted, {NETWORK: foreign})
        found = (self._messages.view(), self._peers.view(connected))
        self.refused = tuple(each for each in found if each is not None)
        state = clock_state(clock, self._warn_ms)
        self._log_condition(
            "clock", state if state in ("off", "wrong") else "", now, self._clock_words()
        )
        self._log_condition(
            "silence", "silent" if self._silent() else "", now, self._silence_words()
        )
        words = "; ".join(each.text for each in self.refused)
        self._log_condition("refusals", ",".join(each.reason for each in self.refused), now, words)
        clashes = self._sources.clashes()
        words = "; ".join(f"{each.text}: {each.remedy}" for each in clashes)
        self._log_condition("clash", ",".join(sorted({each.kind for each in clashes})), now, words)
        foreign_words = self._foreign_words()
        self._log_condition("foreign", "alone" if foreign_words else "", now, foreign_words)
        self._list_reasons(now)

    def _list_reasons(self, now: float) -> None:
        counts = Counter[str]()
        for (origin, _, code), count in self._sources.verdicts().items():
            if (key := f"{origin} {code.name.lower()}") in _LISTED:
                counts[key] += count
        self._by_origin.take(now, 0, counts)
        reasons = []
        for key, count in self._by_origin.lately().items():
            origin, code = _LISTED[key]
            last = clean(self._sources.reason(origin, code), _REASON_MAX)
            due = self._lines.due(key, "refused" if count else "", now)
            if count and last:
                reasons.append(
                    {"door": origin, "code": code.name.lower(), "count": count, "last": last}
                )
                if due:  # not a warning, since any client can cause it
                    log(logging.INFO, "messages are refused", **reasons[-1])
        self._reasons = reasons

    def _foreign_words(self) -> str:
        objection = self._sources.objection()
        if not objection or self._sources.greeted()[2]:
            return ""
        return f"no peer is connected, and one was refused: {objection}"

    def problems(self) -> Iterator[Problem]:
        """Report a wrong clock, and the silence of all peers."""
        if clock_state(self._sources.clock(), self._warn_ms) == "wrong":
            yield Problem("clock", self._clock_words(), "set this machine's clock, and run NTP")
        if self._silent():
            remedy = "start the peers, and check the network and that they admit this relay"
            yield Problem("cut-off", self._silence_words(), remedy)
        elif 0 < self._silence_max_s < (alone_s := self._sources.alone_s()):
            text = f"none of this relay's former peers has been heard for {alone_s:,.0f} s"
            remedy = "check the network; if it is to run alone, set gossip.silence_max_ms = 0"
            yield Problem("cut-off" if alone_s < ALONE_S else "alone", text, remedy, failing=False)

    def view(self) -> dict[str, Any]:
        """Return the details for an operator."""
        clock, quiet_s = self._sources.clock(), self._sources.quiet_s()
        state = clock_state(clock, self._warn_ms)
        silent = self._silent()
        why = [self._clock_words()] if state in ("off", "wrong") else []
        why += [self._silence_words()] if silent else []
        why += [each.text for each in self.refused]
        why += [each.text for each in self._sources.clashes()]
        why += filter(None, [self._foreign_words()])
        return {
            "clock": {
                "state": state,
                "offset_ms": clock.offset_ms,
                "spread_ms": clock.spread_ms,
                "peers": clock.peers,
            },
            "quiet_s": None if quiet_s is None else round(quiet_s, 1),
            "refused": [
                {"reason": each.reason, "refused": each.refused, "arrived": each.arrived}
                for each in self.refused
            ],
            "clock_text": self._clock_words() if clock.peers or state != "unknown" else clock.text,
            "silence": self._silence_words() if silent else "",
            "foreign": self._sources.objection(),
            "reasons": self._reasons,
            "warnings": why,
        }

    def _silent(self) -> bool:
        quiet_s = self._sources.quiet_s()
        return bool(self._silence_max_s) and quiet_s is not None and quiet_s > self._silence_max_s

    def _clock_words(self) -> str:
        clock = self._sources.clock()
        if clock.jump_ms and not (clock.peers or clock.wrong):
            side = "forward" if clock.jump_ms > 0 else "back"
            return f"this node's clock has jumped {abs(clock.jump_ms) / 1000:,.1f} s {side}"
        words = f"this node's clock is {clock.text}"
        if abs(clock.offset_ms) <= LIVE_TOLERANCE_MS:
            return words
        return f"{words}; tolerance {LIVE_TOLERANCE_MS / 1000:g} s"

    def _silence_words(self) -> str:
        quiet_s = self._sources.quiet_s() or 0.0
        return f"no byte of any peer came for {quiet_s:,.0f} s, {self._silence_max_s:g} are allowed"

    def _log_condition(self, kind: str, state: str, now: float, words: str) -> None:
        if self._lines.due(kind, state, now):
            begins, ends = _EVENTS[kind]
            if state:
                log(logging.WARNING, begins, about=kind, what=words)
            else:
                log(logging.INFO, ends, about=kind)


def judged(
    verdicts: Mapping[tuple[str, VerdictKind, Code], int],
) -> tuple[int, dict[str, int]]:
    """Return how many of the peers' messages were accepted, and refused by reason.

    Duplicates count as neither, because their first copy was accepted.
    """
    taken, refused = 0, Counter[str]()
    for (origin, kind, code), count in verdicts.items():
        if origin not in _PEER_ORIGINS or code in {Code.DUPLICATE, Code.ERASED}:
            continue
        if kind is VerdictKind.ACCEPT:
            taken += count
        else:
            refused[code.name.lower()] += count
    return taken, dict(refused)
