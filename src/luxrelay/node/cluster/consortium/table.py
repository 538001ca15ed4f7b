"""`MemberTable`: the members' relays as this one sees them, for status, metrics and health."""

import math
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import asdict, dataclass
from typing import Any, Final

from luxrelay.base.metrics import gauge
from luxrelay.gossip import PeerId
from luxrelay.node.cluster.consortium.branches import RosterBranches
from luxrelay.node.cluster.consortium.problems import (
    limited_topic_problems,
    peer_problems,
    roster_problems,
)
from luxrelay.node.cluster.consortium.versions import RosterVersions
from luxrelay.node.cluster.link.links import PeerLinks
from luxrelay.node.cluster.link.table import State
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.net.addresses import peer_id_from_text, peer_text

ABSENT_S: Final = 30.0
"""How long a member may have no link before health warns; a restart takes less."""
BEHIND_S: Final = 60.0
_SCAN_S: Final = 10.0
"""The pause between two calls of ``limited_topics``, which visits every lane."""
SELF: Final = "self"
_LINKED: Final = frozenset({SELF, State.LIVE, State.COMPARING})
_LABELS: Final = ("member", "peer")


@dataclass(frozen=True, slots=True)
class MemberRow:
    """One relay of the roster."""

    member: str
    peer_id: str
    link: str
    """A `State`, or `SELF`."""
    lag_messages: int | None
    """Messages of this relay that wait to be sent to it; None until the two have compared."""
    lag_s: float | None
    version: int | None
    """The version of its roster: None until it has sent one, and 0 if that does not count here."""
    received_until_ms: int | None = None
    """This relay has that member's messages that are dated earlier, or knows of their loss. For a
    relay of the cluster it covers that relay's messages. None while that is unknown."""
    delivered_until_ms: int | None = None
    """That relay says that it has this firm's messages that are dated earlier, or knows of their
    loss."""


@dataclass(slots=True)
class ConsortiumMetrics:
    """The table as metrics; the roster bounds the labels."""

    version: int = gauge("luxrelay_roster_version", "Version of the roster in force; 0 for none.")
    linked: dict[tuple[str, str], float] = gauge(
        "luxrelay_member_linked", "1 while a member's relay has a link to this one.", labels=_LABELS
    )
    lag_messages: dict[tuple[str, str], float] = gauge(
        "luxrelay_member_lag_messages", "Records that wait for a member's relay.", labels=_LABELS
    )
    lag_s: dict[tuple[str, str], float] = gauge(
        "luxrelay_member_lag_seconds", "Age of the oldest of those messages.", labels=_LABELS
    )
    delivered_s: dict[tuple[str, str], float] = gauge(
        "luxrelay_member_delivered_timestamp_seconds",
        "Until when a member's relay says that it has all of this firm's messages, Unix time.",
        labels=_LABELS,
    )
    versions: dict[tuple[str, str], float] = gauge(
        "luxrelay_member_roster_version",
        "Version of the roster that a member's relay has sent last; 0 for none.",
        labels=_LABELS,
    )


class MemberTable:
    """Describes the consortium's relays for the status, the metrics and the health checks.

    Any thread may call it.
    """

    def __init__(
        self,
        versions: RosterVersions,
        links: PeerLinks,
        *,
        own: bytes,
        cluster: Collection[bytes],
        share: Sequence[str],
        limited_topics: Callable[[], Collection[str]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.versions, self._links = versions, links
        self._own, self._cluster = peer_text(own), [peer_text(each) for each in cluster]
        self._share, self._clock = share, clock
        self._limited_topics = limited_topics
        self._scanned: tuple[float, list[Problem]] = -math.inf, []
        self._absent_since: dict[str, float] = {}
        self._known: tuple[RosterBranches, dict[str, PeerId], list[Problem]] | None = None
        self._known_of_peers: tuple[object, list[Problem]] | None = None

    def _current(self) -> tuple[RosterBranches, dict[str, PeerId], list[Problem]]:
        """Return what changes only with the version; health is asked often."""
        roster, known = self.versions.current, self._known
        if known is None or known[0] is not roster:
            ids = {each: peer_id_from_text(each) for each in roster.relays}
            found = list(roster_problems(roster, self._own, self._cluster, self._share))
            known = self._known = roster, ids, found
        return known

    def rows(self) -> list[MemberRow]:
        """Return the relays, by the names of their members."""
        (roster, ids, _), rows = self._current(), []
        for text, member in roster.relays.items():
            if text == self._own:
                rows.append(MemberRow(member, text, SELF, 0, 0.0, roster.newest.version))
            else:
                link, stated = self._links.state(ids[text]), self.versions.peers.statements
                version = stated[ids[text]].version if ids[text] in stated else None
                count, age_s = self._links.lag(ids[text]) or (None, None)
                times = self._links.resolved_ms(ids[text])
                rows.append(MemberRow(member, text, link.value, count, age_s, version, *times))
        return rows

    def view(self) -> dict[str, Any]:
        """Return the table for the status page."""
        roster = self.versions.current
        return {
            "name": roster.newest.name,
            "version": roster.newest.version,
            "steward": roster.newest.steward_address,
            "share": list(roster.share),
            "limits": {pattern: sorted(to) for pattern, to in sorted(roster.limits.items())},
            "relays": [asdict(each) for each in self.rows()],
        }

    def metrics(self) -> ConsortiumMetrics:
        """Return the table for a scrape."""
        rows = {(x.member, x.peer_id): x for x in self.rows() if x.link != SELF}
        return ConsortiumMetrics(
            version=self.versions.current.newest.version,
            linked={key: int(x.link in _LINKED) for key, x in rows.items()},
            lag_messages={k: x.lag_messages for k, x in rows.items() if x.lag_messages is not None},
            lag_s={k: x.lag_s for k, x in rows.items() if x.lag_s is not None},
            delivered_s={k: ms / 1000 for k, x in rows.items() if (ms := x.delivered_until_ms)},
            versions={key: x.version or 0 for key, x in rows.items()},
        )

    def problems(self) -> Iterator[Problem]:
        """Report warnings only: no other firm may take this relay out of service."""
        (roster, _, of_roster), rows = self._current(), self.rows()
        yield from of_roster
        if (fault := self.versions.file_fault) is not None:
            text = f"{fault.where}: {fault.what}" if fault.where else fault.what
            yield Problem("roster-file", text, fault.hint, failing=False)
        yield from self._of_peers()
        yield from self._of_topics()
        if foreign := sorted({x.member for x in rows if x.version == 0}):
            text = f"the roster of {', '.join(foreign)} is of another steward, or unreadable"
            remedy = "compare the stewards in `luxrelay consortium status`"
            yield Problem("roster-conflict", text, remedy, failing=False)
        if late := {x.member for x in rows if x.link in _LINKED and (x.lag_s or 0) >= BEHIND_S}:
            text = f"messages older than {BEHIND_S:g} s still wait for {', '.join(sorted(late))}"
            remedy = "it is slow or does not admit them; its own health page says which"
            yield Problem("member-behind", text, remedy, failing=False)
        if self._own in roster.relays and (absent := self._absent(rows)):
            text = f"no link to {', '.join(absent)} for {ABSENT_S:g} s or more"
            remedy = (
                "check the addresses, the firewall and node.network; messages may pass through a "
                "third member, but a period closes only over a direct link; if no member answers, "
                "ask the steward for the newest roster, which may no longer list this relay"
            )
            yield Problem("member-absent", text, remedy, failing=False)

    def _of_peers(self) -> list[Problem]:
        peers, known = self.versions.peers, self._known_of_peers
        # Each statement and each roster replaces the event; to compare patterns is slow.
        if known is None or known[0] is not peers.changed:
            changed, stated = peers.changed, peers.statements
            withheld = {peer_text(each): peers.withheld(each) for each in stated}
            by_text = {peer_text(peer): each for peer, each in stated.items()}
            found = list(peer_problems(self.versions.current, by_text, self._cluster, withheld))
            known = self._known_of_peers = changed, found
        return known[1]

    def _of_topics(self) -> list[Problem]:
        if (now := self._clock()) - self._scanned[0] >= _SCAN_S:
            self._scanned = now, list(limited_topic_problems(self._limited_topics()))
        return self._scanned[1]

    def _absent(self, rows: Sequence[MemberRow]) -> list[str]:
        now, earlier = self._clock(), self._absent_since
        away = {x.member for x in rows} - {x.member for x in rows if x.link in _LINKED}
        since = self._absent_since = {name: earlier.get(name, now) for name in away}
        return sorted(name for name, began in since.items() if now - began >= ABSENT_S)
