"""The health check for peers that this relay keeps slowing down."""

import threading
import time
from collections.abc import Callable, Container
from typing import Final

from luxrelay.base.limits.peer_meter import MeteredPeer
from luxrelay.node.health.problems import Problem
from luxrelay.node.net.addresses import peer_text

LASTING_S: Final = 15.0
"""How long a peer is throttled before that is a problem; a burst is not one."""
OVER_S: Final = 10.0
"""How long it is not before the problem ends; a refused catch-up comes again sooner."""
_RATE: Final = "limits.peer_messages_per_s"
_SHOWN_MAX: Final = 3


class Throttling:
    """Reports peers that have been above a limit for `LASTING_S`.

    Args:
        peers: Returns the connected peers, with how often each has waited for its CPU budget.
        limited: Returns the peers whose messages were above their rate since it was called last.
        clock: Monotonic seconds.

    """

    def __init__(
        self,
        peers: Callable[[], list[MeteredPeer]],
        limited: Callable[[], Container[bytes]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._peers = peers
        self._limited = limited
        self._clock = clock
        self._lock = threading.Lock()
        self._delays: dict[tuple[bytes, str], int] = {}
        self._spans: dict[tuple[bytes, str, str], tuple[float, float]] = {}
        """When a peer first and last met a limit."""

    def problems(self) -> list[Problem]:
        """Return one problem for the operator's own peers, and one for the others."""
        with self._lock:
            lasting = self._lasting(self._clock())
        own = [(peer, limit) for peer, limit in lasting if peer.named or peer.pooled]
        others = [each for each in lasting if each not in own]
        # Any host on the internet can get itself throttled; that must not fail the relay.
        found = (("throttled-peer", own, True), ("throttled-unknown-peer", others, False))
        return [_problem(check, some, failing=failing) for check, some, failing in found if some]

    def _lasting(self, now: float) -> list[tuple[MeteredPeer, str]]:
        peers = {(each.peer, each.host): each for each in self._peers()}
        limited = self._limited()
        self._spans = {
            key: span
            for key, span in self._spans.items()
            if key[:2] in peers and now - span[1] < OVER_S
        }
        for key, peer in peers.items():
            budget = "sync.known_ms_per_s" if peer.named else "sync.stranger_ms_per_s"
            waited = peer.delays > self._delays.get(key, 0)
            for limit, met in ((budget, waited), (_RATE, peer.peer in limited)):
                if met:
                    first, _ = self._spans.get((*key, limit), (now, now))
                    self._spans[*key, limit] = first, now
        self._delays = {key: peer.delays for key, peer in peers.items()}
        return [
            (peers[peer, host], limit)
            for (peer, host, limit), (first, last) in self._spans.items()
            if last - first >= LASTING_S
        ]


def _problem(check: str, throttled: list[tuple[MeteredPeer, str]], *, failing: bool) -> Problem:
    shown = [f"{peer_text(each.peer)} at {each.host} by {limit}" for each, limit in throttled]
    if len(shown) > _SHOWN_MAX:
        shown[_SHOWN_MAX:] = [f"{len(shown) - _SHOWN_MAX} more"]
    remedy = "raise " + " and ".join(sorted({limit for _, limit in throttled}))
    if any(not each.named and limit != _RATE for each, limit in throttled):
        remedy = f"if the peer is yours, add it to gossip.peers, or {remedy}"
    text = f"this relay has throttled a peer for over {LASTING_S:g} s: {', '.join(shown)}"
    return Problem(check, text, remedy, failing=failing)
