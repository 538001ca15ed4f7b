"""Which relays have confirmed the erasure orders of a running relay."""

import sys
from collections.abc import Mapping
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from luxrelay.cli.erase.relays import ErasingRelay
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.process.output import printable

_LOOK_S: Final = 0.2
_STOPPED: Final = "it does not run; it erases, and tells its peers, when it starts"


class Confirmations(NamedTuple):
    """The relay's answer about which relays have confirmed the erasure."""

    relays: list[dict[str, Any]]
    """This one first, as ``--json`` prints them."""
    not_asked: list[str]
    """The peer ids of partners, and of connected relays outside ``gossip.peers``."""
    refused: list[str]
    """The reasons for which the relay has refused its peers' orders."""
    members: Mapping[str, str] = MappingProxyType({})
    """The roster's members by peer id."""
    addresses: Mapping[str, str] = MappingProxyType({})
    """The entries of ``gossip.peers`` by peer id."""

    @property
    def are_complete(self) -> bool:
        """Whether all that were asked have confirmed."""
        return all(each["confirmed"] for each in self.relays)

    def text(self, relay: ErasingRelay) -> str:
        """Return a line for each relay, and the conclusion."""
        lines = []
        for each in self.relays:
            peer = each["peerId"]
            name = "this relay" if each is self.relays[0] else self.addresses.get(peer, peer)
            if not each["confirmed"]:
                lines.append(f"{name}: not confirmed: {each['obstacle'] or 'it is still erasing'}")
            else:
                lines.append(f"{name}: confirmed")
        for peer in self.not_asked:
            if member := self.members.get(peer):
                why = "a partner keeps what is shared until its own operator erases it"
                lines.append(f"{member} ({peer}): not asked: {why}")
            else:
                why = "it is connected, but not in gossip.peers, and may keep the messages"
                lines.append(f"{peer}: not asked: {why}")
        if len(self.relays) == 1 and not self.members.keys().isdisjoint(self.not_asked):
            orders = relay.orders_file
            lines.append(
                f"keep a copy of {orders}: a lost disk lets partners bring the messages back"
            )
        if not self.are_complete:
            lines.append("the erasure does not hold until all have confirmed; the order is kept")
            lines.append(f"to look again: {relay.command}")
        else:
            who = "the relays that were asked" if self.not_asked else "all relays"
            lines.append(f"{who} have confirmed")
        return "\n".join(map(printable, lines))


def wait_for_confirmations(relay: ErasingRelay, wait_s: int, *, also_new: bool) -> Confirmations:
    """Wait for the orders that a relay has now; with ``also_new`` for later ones too."""
    deadline = Deadline(wait_s)
    lengths: dict[str, int] = {}
    """Positions differ between relays, and a context may lead to another one meanwhile."""
    if wait_s and sys.stderr.isatty():
        print(f"waiting up to {wait_s} s for the relays", file=sys.stderr)
    while (standing := relay.standing()) is not None:
        own = next(iter(standing["relays"]))
        if also_new:
            lengths.clear()
        if relay.has_read_all(standing):
            lengths.setdefault(own, standing["orders"])
        relays = [_row(peer, each, lengths.get(own)) for peer, each in standing["relays"].items()]
        refused = standing["refused"]
        if also_new and refused and relays[0]["confirmed"]:
            relays[0] |= {"confirmed": False, "checked": False, "obstacle": refused[0]}
        names = standing["members"], standing["addresses"]
        found = Confirmations(relays, standing["notAsked"], [] if also_new else refused, *names)
        if found.are_complete or not deadline.pause(_LOOK_S):
            return found
    return Confirmations([_row("", {"confirmed": -1, "obstacle": _STOPPED}, None)], [], [])


def _row(peer: str, standing: dict[str, Any], length: int | None) -> dict[str, Any]:
    confirmed = length is not None and standing["confirmed"] >= length
    return {
        "peerId": peer,
        "confirmed": confirmed,
        "checked": confirmed,
        "obstacle": "" if confirmed else standing["obstacle"],
    }
