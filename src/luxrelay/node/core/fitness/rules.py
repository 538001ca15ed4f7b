"""What each trouble of a relay does to its services.

Source: docs/how-to/sick-relay.md.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final

from luxrelay.bus.model.fitness import Service


class Effect(IntEnum):
    """The effect of a trouble on a service, the mildest first."""

    REPORTED = 1
    """It is served, and reported to clients as impaired."""
    YIELDED = 2
    """It is refused while a configured peer offers it, and otherwise reported."""
    REFUSED = 3
    """It cannot be given, or would do harm."""


@dataclass(frozen=True, slots=True)
class Rule:
    """The consequences of one trouble."""

    reason: str
    """Any client may see it, so it has no paths, addresses or numbers."""
    effects: Mapping[Service, Effect] = field(default_factory=dict)
    lagging: Effect | None = None
    """The effect on readers of missing what the peers get; a lone relay misses nothing."""
    presuming: Service | None = None
    """A service that is yielded also to a peer that is connected and has not said that it is worse.
    Only for a trouble that this peer will end, or the refusal could last for ever."""
    grace_s: float = 0.0
    """How long it must be observed before it counts."""
    quiet_s: float = 5.0
    """How long it must be absent before it ends."""
    routine: bool = False
    """Whether it occurs at every start; it is then not logged, nor shown with another failure."""
    also_warning: bool = False
    """Whether it also applies when its check only warns, which leaves the relay ready."""


READERS: Final = (Service.GROUPS, Service.SUBSCRIBE, Service.HISTORY)
DISK_FULL: Final = "disk-full"
MEMORY_FULL: Final = "memory-full"
CUT_OFF: Final = "cut-off"
REFILL: Final = "refill"
UNFILLED: Final = "unfilled"
NOT_SERVING: Final = "not-serving"
RETIRED: Final = "retired"
UNKNOWN: Final = "periods-unknown"

_NOT_DURABLE: Final = {Service.PUBLISH: Effect.REFUSED, Service.RECEIPTS: Effect.REFUSED}
_FOR_CLIENTS: Final = dict.fromkeys((Service.PUBLISH, *READERS), Effect.REPORTED)

RULES: Final = {
    # First, because a full disk lets the relay's own messages through, and this must not.
    RETIRED: Rule("it is retired", {**_NOT_DURABLE, Service.GROUPS: Effect.YIELDED}, quiet_s=0.0),
    "data-folder": Rule(
        "its data folder was deleted or replaced",
        {**_NOT_DURABLE, Service.GROUPS: Effect.YIELDED},
        lagging=Effect.REPORTED,
    ),
    # The grace is for a process that was suspended in the middle of a sync.
    "disk-stalled": Rule(
        "its disk does not answer",
        {**_NOT_DURABLE, Service.GROUPS: Effect.YIELDED},
        lagging=Effect.YIELDED,
        grace_s=1.0,
    ),
    DISK_FULL: Rule(
        "its disk is full",
        {Service.PUBLISH: Effect.REFUSED, Service.RECEIPTS: Effect.REPORTED},
        lagging=Effect.YIELDED,
    ),
    # Where nobody can do better a write is tried: it may succeed, and a failure is safe.
    "disk-failed": Rule(
        "its disk refuses writes",
        {
            Service.PUBLISH: Effect.YIELDED,
            Service.RECEIPTS: Effect.REPORTED,
            Service.GROUPS: Effect.YIELDED,
        },
        lagging=Effect.YIELDED,
    ),
    # Most of the store is intact, and a read that meets the damage fails by itself.
    "damage": Rule(
        "its store is damaged",
        {**_FOR_CLIENTS, Service.RECEIPTS: Effect.REFUSED, Service.GROUPS: Effect.YIELDED},
        also_warning=True,
    ),
    # After a step of all clocks, each looks wrong until the peers have been asked again.
    "clock": Rule(
        "its clock is wrong",
        {Service.PUBLISH: Effect.REFUSED, Service.TIME: Effect.REPORTED},
        grace_s=3.0,
    ),
    # Peers' copies are still stored: they have a receipt, and the limit on lanes bounds their cost.
    MEMORY_FULL: Rule("its memory is full", {Service.PUBLISH: Effect.REFUSED}, also_warning=True),
    "certificate": Rule("its certificate is not valid", _FOR_CLIENTS, quiet_s=0.0),
    # A subscription gets the older messages as they arrive, and a page never would. On a slow link
    # the peer's word waits behind those messages.
    REFILL: Rule(
        "it is refilling from its peers",
        {**_FOR_CLIENTS, Service.GROUPS: Effect.YIELDED, Service.HISTORY: Effect.YIELDED},
        presuming=Service.HISTORY,
        quiet_s=0.0,
        routine=True,
    ),
    # The relay is ready, because its peers may be gone for good. But it knows that it lacks some.
    UNFILLED: Rule(
        "no peer has finished its refill",
        {Service.HISTORY: Effect.YIELDED},
        quiet_s=0.0,
        also_warning=True,
    ),
    "starting": Rule(
        "it has just started",
        {Service.PUBLISH: Effect.REPORTED},
        quiet_s=0.0,
        routine=True,
        also_warning=True,
    ),
    NOT_SERVING: Rule("it is starting or stopping", quiet_s=0.0, routine=True),
    # Its peers may be dead, and then it is all that the clients have.
    CUT_OFF: Rule("it hears none of its peers", _FOR_CLIENTS, also_warning=True),
    "catch-up": Rule("no peer has served it yet", lagging=Effect.REPORTED, quiet_s=0.0),
    # Under load, refusing would pile every reader onto the relay that has kept up so far.
    "behind-peers": Rule("it is behind its peers", lagging=Effect.REPORTED),
    UNKNOWN: Rule("it cannot tell whether a period is complete", quiet_s=0.0, also_warning=True),
}
"""Maps the name of each check to its rule. Of two troubles with one effect, the earlier is given as
the reason."""

_OTHER: Final = Rule("", quiet_s=0.0)


def rule_of(check: str) -> Rule:
    """Return the rule of a check; one that is not listed affects readiness only."""
    return RULES.get(check, _OTHER)
