"""`CommitGatherer`: collects the commits for a peer that no request waits for; no I/O.

With two replicas in a cluster of three, one peer's answer is never used. That *spare* peer pays as
much for a write with one message as for one with a dozen, so it gets at most one write in
`GATHER_S`. A commit after a pause leaves at once.

The answers decide which peer is spare. If the other one slows down, a request still waits when its
commit leaves, the spare peer's answer is used, and the two change places.

Gathering delays the spare peer's subscribers. If the next commit depends on one of them, as a reply
does, the wait collects nothing. So after such a wait, nothing is gathered for `REST_S`.
"""

import math
from collections.abc import Sequence
from typing import Final

from luxrelay.node.cluster.link.pushes import Push
from luxrelay.node.cluster.link.wire import BATCH_BYTES

GATHER_S: Final = 0.025
REST_S: Final = 1.0
GATHERED_BYTES_MAX: Final = BATCH_BYTES // 2


class CommitGatherer:
    """Decides when the commits for ``relay`` leave; times are monotonic seconds."""

    def __init__(self, relay: str) -> None:
        self._relay = relay
        self.is_spare = False
        """Whether the peer's last storage receipts came after enough others."""
        self.gathered: list[Push] = []
        self.size_bytes = 0
        """The size of the frames of those."""
        self._sent_at = -math.inf
        self._rests_until = -math.inf

    @property
    def due_at(self) -> float:
        """When `release` has to be called at the latest."""
        return self._sent_at + GATHER_S if self.gathered else math.inf

    def release(self, new: Sequence[Push], now: float) -> list[Push]:
        """Take new commits, and return in their order those that leave now."""
        if not new and len(self.gathered) == 1 and now >= self.due_at:
            self._rests_until = now + REST_S
        self.gathered += new
        self.size_bytes += sum([len(each.messages) for each in new])
        if not self.gathered or self._may_wait(new, now):
            return []
        leaving = self.gathered
        self.gathered = []
        self.size_bytes = 0
        self._sent_at = now
        return leaving

    def _may_wait(self, new: Sequence[Push], now: float) -> bool:
        if not (self.is_spare and self._rests_until <= now < self.due_at):
            return False
        return self.size_bytes < GATHERED_BYTES_MAX and all(map(self._is_copied_elsewhere, new))

    def _is_copied_elsewhere(self, push: Push) -> bool:
        # Without a request for replicas, this copy may be the only one beside the source's.
        requests = push.receipt_requests
        return requests is not None and not push.payloads and requests.can_spare(self._relay)
