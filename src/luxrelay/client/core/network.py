"""A relay's network, and whether signatures are *bound*: cover the network's name. No I/O.

To learn whether signatures are bound, a client takes the majority of the relays that answer within
1 s of opening, unless it is given ``connect(bound_network=…)``. A relay that differs is not used,
and a tie is an error.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final

from luxrelay.client.values import Checks
from luxrelay.errors import ClientRemoteError

_RELAYS_MAX: Final = 128


class ChosenChecks(Checks):
    """The checks that ``connect(bound_network=…)`` has chosen, which no relay changes."""

    __slots__ = ()


def bound_network_of(limits: Mapping[str, Any]) -> str:
    """Return the name to which a relay says that signatures are bound; empty if they are not."""
    return str(limits.get("network", "")) if limits.get("signing") == "bound" else ""


def majority(votes: Mapping[str, str]) -> str | None:
    """Return the value that more relays give than any other; None for a tie."""
    (first, count), *rest = Counter(votes.values()).most_common(2)
    return None if rest and rest[0][1] == count else first


def disagreement(votes: Mapping[str, str]) -> ClientRemoteError:
    """Return the error for relays, by their addresses, that give different `bound_network_of`."""
    sides: dict[str, list[str]] = {}
    for place, name in votes.items():
        sides.setdefault(f"bound to {name[:100]!r}" if name else "not bound", []).append(place)
    said = "; ".join(f"{how} at {', '.join(places)}" for how, places in sides.items())
    return ClientRemoteError(
        f"the relays disagree on signatures: {said}",
        hint="list only relays of one network, or give connect() the right bound_network",
    )


@dataclass(frozen=True, slots=True)
class NetworkIdentity:
    """A relay's ``node.network`` and ``node.network_id``; each is empty if it is not reported."""

    name: str = ""
    id: str = ""
    relays: frozenset[str] = frozenset()
    """Peer ids of its relays, as far as they were named."""

    @classmethod
    def of(cls, limits: Mapping[str, Any]) -> NetworkIdentity:
        """Return the network that an answer of ``/v1/limits`` names."""
        named = limits.get("replicaRelays")
        relays = frozenset(map(str, named[:_RELAYS_MAX] if isinstance(named, list) else ()))
        return cls(str(limits.get("network", "")), str(limits.get("networkId", "")), relays)

    def to_json(self) -> dict[str, Any]:
        """Return what `of` reads."""
        return {"network": self.name, "networkId": self.id, "replicaRelays": sorted(self.relays)}

    def __str__(self) -> str:
        """Return what sequences are remembered under: the name alone if there is no id."""
        return f"{self.name}/{self.id}" if self.id else self.name

    def differs(self, other: NetworkIdentity) -> bool:
        """Return whether two relays are certainly of different networks.

        The id is optional, and is set at one relay after another.
        """
        pairs = (self.name, other.name), (self.id, other.id)
        return any(ours and theirs and ours != theirs for ours, theirs in pairs)

    def owns(self, recorded: NetworkIdentity) -> bool:
        """Return whether messages that were recorded for a network may be sent to this one.

        The name alone is not enough: a test network and a real one may both be called devnet.
        """
        both_have_ids = bool(self.id and recorded.id)
        return not self.differs(recorded) and (both_have_ids or bool(self.relays & recorded.relays))

    def completed(self, other: NetworkIdentity) -> NetworkIdentity:
        """Return this identity with what another of its relays reports in addition."""
        relays = self.relays if len(self.relays) >= _RELAYS_MAX else self.relays | other.relays
        return NetworkIdentity(self.name or other.name, self.id or other.id, relays)
