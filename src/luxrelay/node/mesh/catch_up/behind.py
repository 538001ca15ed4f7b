"""The health check for a relay that does not keep up with its sync peers.

A catch-up ends *behind* when a peer that holds missing messages did not deliver them, when every
peer is away or refuses it and one refuses, or when it had to fetch for a long time. Missing
sequences alone do not count: any sender can leave a hole. Nor does a peer that is down.

Once a link's first comparison has ended, a message is not missed if it is a partner's, or if the
peer passes it on within 10 s of getting it.
"""

import threading
from collections.abc import Callable, Collection
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.sync.report import CatchUpProgress, CatchUpReport

LASTING_MS: Final = 30_000
"""How long a relay is behind before that is a problem."""
_SLOW_S: Final = 10.0
"""A catch-up that fetches for longer is not just collecting what gossip is about to bring."""
_BUSY: Final = "ask again in"
"""How a relay ends a refusal for a limit."""
_REMEDY: Final = (
    "add this relay to the peer's gossip.peers or sync.known_hosts if the peer refuses it; "
    "otherwise check the link, this machine's CPU and the peer's sync.peer_bytes_per_s"
)


class ReplicationLag:
    """Follows the catch-ups of one relay; any thread.

    Args:
        parents: Returns the namespaces that are caught up; None stands for all.
        steady_ms: Monotonic milliseconds.

    """

    def __init__(
        self, parents: Callable[[], Collection[NamespaceId | None]], steady_ms: Callable[[], int]
    ) -> None:
        self._parents = parents
        self._steady_ms = steady_ms
        self._lock = threading.Lock()
        self._began_ms = 0
        self._behind: dict[NamespaceId | None, tuple[int, int, str]] = {}
        """Maps each topic to since when it is behind, when that was last seen, and why."""

    def began(self) -> None:
        """Note that a catch-up begins."""
        self._began_ms = self._steady_ms()

    def progressed(self, parent: NamespaceId | None, progress: CatchUpProgress) -> None:
        """Note how far it has come."""
        if progress.stored and self._steady_ms() - self._began_ms >= 1000 * _SLOW_S:
            lanes = progress.namespaces - progress.namespaces_done
            why = f"it has fetched {progress.stored:,} messages, and {lanes:,} lanes lack more"
            self._note(parent, why)

    def ended(self, parent: NamespaceId | None, report: CatchUpReport) -> None:
        """Note how it ended."""
        if not report.cancelled:
            self._note(parent, _why(report))

    def problems(self, loaded: Callable[[], bool] = bool) -> list[Problem]:
        """Return the problem of the topic that has been behind longest, after `LASTING_MS`.

        It only warns while the relay is ``loaded`` by its own clients. Then its peers usually are
        too, and a load balancer would lose them all.
        """
        with self._lock:
            spans = [(last - first, why) for first, last, why in self._behind.values()]
        lasted_ms, why = max(spans, default=(0, ""))
        if lasted_ms < LASTING_MS:
            return []
        text = f"this relay has been behind its peers for {lasted_ms // 1000:,} s: {why}"
        return [Problem("behind-peers", text, _REMEDY, failing=not loaded())]

    def _note(self, parent: NamespaceId | None, why: str) -> None:
        followed = set(self._parents()) if self._behind else ()
        with self._lock:
            first_ms = self._behind.pop(parent, (self._began_ms,))[0]
            self._behind = {key: each for key, each in self._behind.items() if key in followed}
            if why:
                self._behind[parent] = first_ms, self._steady_ms(), why


def _why(report: CatchUpReport) -> str:
    """Return why a catch-up ended behind; empty when it did not."""
    lacking = sum(span.size for _, span in report.holes_left) + report.holes_unlisted
    for peer in report.peers:
        if lacking and peer.heads and peer.failures:
            return f"it lacks {lacking:,} messages; {peer.peer}: {peer.reason}"
        if _BUSY in peer.reason and all(each.given_up for each in report.peers):
            return f"{peer.peer} refuses it: {peer.reason}"
    if report.stored and report.seconds >= _SLOW_S:
        return f"the last catch-up fetched {report.stored:,} messages in {report.seconds:,.0f} s"
    return ""
