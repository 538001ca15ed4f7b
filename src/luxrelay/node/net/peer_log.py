"""Rate-limited log lines about peers that disconnect, reconnect, slow down or recover."""

import logging
from collections import OrderedDict
from collections.abc import Callable
from typing import Final

import trio

from luxrelay.base.failures import EVERY_S
from luxrelay.gossip import PeerId
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.links import GossipLink

_LOGGER: Final = logging.getLogger("luxrelay.net")
LINES_MAX: Final = 60
"""Lines about peers in a minute."""
REMEMBERED_MAX: Final = 1024
"""Lost peers remembered, and lines; beyond it the oldest is forgotten."""


class PeerLog:
    """Logs peers that disconnect, reconnect, become slow or recover.

    Peers can cause these lines at will. So a peer gets at most one line of a kind a minute, with
    the number suppressed since the last, and all peers together get `LINES_MAX` a minute.

    Args:
        clock: Monotonic seconds.
        log: Writes a line.

    """

    def __init__(
        self,
        clock: Callable[[], float] = trio.current_time,
        log: Callable[[str, dict[str, object]], None] | None = None,
    ) -> None:
        self._clock = clock
        self._log = log or _write
        self._lost_at: OrderedDict[PeerId, float] = OrderedDict()
        self._logged: OrderedDict[tuple[str, PeerId], tuple[float, int]] = OrderedDict()
        self._minute, self._lines = float("-inf"), 0

    def met(self, link: GossipLink) -> None:
        """Record that gossip with a peer has begun; log it if the peer was lost before."""
        if link.met_at is not None:
            return
        now = link.met_at = self._clock()
        lost_at = self._lost_at.pop(link.peer, None)
        if lost_at is not None:
            self._log_limited("peer is back", link.peer, away_s=round(now - lost_at, 1))

    def lost(self, link: GossipLink, reason: str) -> None:
        """Log a lost peer, unless gossip with it never began."""
        if link.met_at is None:
            return
        now = self._clock()
        self._lost_at.pop(link.peer, None)
        self._lost_at[link.peer] = now
        if len(self._lost_at) > REMEMBERED_MAX:
            del self._lost_at[next(iter(self._lost_at))]
        self._log_limited(
            "peer lost", link.peer, reason=reason, connected_s=round(now - link.met_at, 1)
        )

    def not_admitted(self, peer: PeerId) -> None:
        """Log a peer that this relay does not let in."""
        remedy = "if it belongs here, list it in gossip.peers or the roster, or set gossip.open"
        self._log_limited("peer is not admitted", peer, remedy=remedy)

    def slow(self, link: GossipLink, *, slow: bool) -> None:
        """Log that a peer's link has become too slow for gossip, or has recovered."""
        snapshot = link.snapshot()
        self._log_limited(
            "peer is slow" if slow else "peer is no longer slow",
            link.peer,
            queued_bytes=snapshot.queued_bytes,
            given_up=snapshot.given_up,
        )

    def own_link(self, *, pulls: bool, waits_s: float) -> None:
        """Log that our own link has become too slow for gossip, or has recovered."""
        what = "own link is slow: catching up" if pulls else "own link is no longer slow"
        self._log(what, {"packets_wait_s": round(waits_s, 2)})

    def _log_limited(self, what: str, peer: PeerId, **fields: object) -> None:
        now, key = self._clock(), (what, peer)
        at, unsaid = self._logged.pop(key, (float("-inf"), 0))
        if now - self._minute >= EVERY_S:
            self._minute, self._lines = now, 0
        if now - at < EVERY_S or self._lines >= LINES_MAX:
            self._logged[key] = at, unsaid + 1
        else:
            self._lines += 1
            self._logged[key] = now, 0
            self._log(what, {"peer": peer_text(peer), **fields, "unsaid": unsaid})
        if len(self._logged) > REMEMBERED_MAX:
            del self._logged[next(iter(self._logged))]


def _write(what: str, fields: dict[str, object]) -> None:
    _LOGGER.info(what, extra={"fields": fields})
