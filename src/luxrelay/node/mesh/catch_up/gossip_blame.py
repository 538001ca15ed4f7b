"""Lowers the gossip score of peers that sent invalid history or blobs over their streams.

An invalid message costs ten points and an answer that breaks the protocol five; penalties halve
every hour. So one bad answer removes a peer from the meshes until its score recovers, and five
hundred end the connection. A message that a peer lists and does not deliver costs no score, because
it may have expired in between. Nor does a refusal, or an answer above one of our limits.

Source: LP-6420 §5.1; 21-28; decisions P26, P39.
"""

import threading
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import trio

from luxrelay.errors import AddressError
from luxrelay.gossip import PeerId
from luxrelay.node.mesh.catch_up.peer_reputation import PeerStanding
from luxrelay.node.net.addresses import peer_id_from_text
from luxrelay.sync.report import PeerReport
from luxrelay.sync.rpc.stream_kinds import PREFIX

TELL_S: Final = 5.0
"""Seconds between two updates of the router."""


class GossipBlame:
    """Passes penalties from worker threads to the router; create it on the loop of gossip.

    Args:
        app_score: Sets the application score of a connected peer; called on the loop.
        clock_ms: A monotonic clock, in milliseconds.

    """

    def __init__(
        self, app_score: Callable[[PeerId, float], None], clock_ms: Callable[[], int]
    ) -> None:
        self._app_score = app_score
        self._clock_ms = clock_ms
        self._lock = threading.Lock()
        self._standing = PeerStanding()
        self._told: set[str] = set()
        self._token = trio.lowlevel.current_trio_token()

    def note(self, report: PeerReport) -> None:
        """Record a peer's report; relays that are reached by address have no gossip score."""
        if not report.peer.startswith(PREFIX):
            return
        with self._lock:
            added = self._standing.note(replace(report, withheld=0), self._clock_ms())
        if added:
            with suppress(trio.RunFinishedError):
                self._token.run_sync_soon(self.tell, idempotent=True)

    def tell(self) -> None:
        """Set the scores of penalised peers, and reset those that have recovered; on the loop."""
        with self._lock:
            owing = self._standing.owing(self._clock_ms())
        for name in self._told - owing.keys():
            self._set(name, 0.0)
        for name, penalty in owing.items():
            self._set(name, -penalty)
        self._told = set(owing)

    async def keep(self, pause_s: float = TELL_S) -> None:
        """Update periodically: the router forgets disconnected peers, and penalties decay."""
        while True:
            await trio.sleep(pause_s)
            self.tell()

    def _set(self, name: str, score: float) -> None:
        with suppress(AddressError):
            self._app_score(peer_id_from_text(name.removeprefix(PREFIX)), score)
