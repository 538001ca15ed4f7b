"""`SyncPeers`: the connections to the relays in ``sync.peers``, and how they have behaved."""

import logging
import threading
from collections.abc import Callable, Container, Sequence

from luxrelay.base.conduct import Cause
from luxrelay.node.core.log import field_log
from luxrelay.node.mesh.catch_up.peer_reputation import PeerStanding
from luxrelay.sync import ClientTls, RelaySyncClient
from luxrelay.sync.fetch import Blame
from luxrelay.sync.report import (
    CatchUpReport,
    PeerReport,
)
from luxrelay.sync.rpc.config import HEADS_MAX, SyncClientConfig
from luxrelay.sync.rpc.stream_kinds import PREFIX

log = field_log(logging.getLogger("luxrelay.node.catch_up"))


class SyncPeers:
    """Catching up, comparing and fetching blobs share it, each in a thread of its own.

    Args:
        addresses: ``host:port`` of each.
        heads_max: The most heads that a listing may have.
        tls: Returns the current certificates; None for plain connections.
        identity_proof: Identifies this relay to them.
        slow_hosts: Returns the IP addresses of the gossip peers that say their own links are slow.
        blamed: Called with the misconduct of any relay that was read.
        steady_ms: The monotonic clock by which misconduct is forgiven, in milliseconds.

    """

    def __init__(
        self,
        addresses: Sequence[str],
        *,
        heads_max: int,
        tls: Callable[[], ClientTls] | None,
        identity_proof: bytes,
        slow_hosts: Callable[[], Container[str]],
        blamed: Callable[[PeerReport], None],
        steady_ms: Callable[[], int],
    ) -> None:
        self.addresses = addresses
        most = min(max(heads_max, SyncClientConfig().heads_max), HEADS_MAX)
        self._config = SyncClientConfig(heads_max=most)
        self._tls = tls
        self._identity_proof = identity_proof
        self._slow_hosts = slow_hosts
        self._blamed = blamed
        self._steady_ms = steady_ms
        self._lock = threading.Lock()
        self._clients: list[RelaySyncClient] = []
        self._standing = PeerStanding()
        self.away: set[str] = set()
        """The peers that did not serve the last catch-up."""
        self.spared: tuple[str, ...] = ()
        """The peers that the last catch-up left out because their links are slow."""

    def clients(self) -> list[RelaySyncClient]:
        """Return a client for each; the same ones until `close`."""
        with self._lock:
            config, proof = self._config, self._identity_proof
            self._clients = self._clients or [
                RelaySyncClient(peer, config=config, tls=self._tls, identity_proof=proof)
                for peer in self.addresses
            ]
            return list(self._clients)

    def close(self) -> None:
        """Close the connections."""
        with self._lock:
            clients, self._clients = self._clients, []
        for client in clients:
            client.close()

    def serving(self) -> list[RelaySyncClient]:
        """Return the clients of those that served the last catch-up."""
        return [each for each in self.clients() if each.address not in self.away]

    def serving_order(self, peers: Sequence[str]) -> list[str]:
        """Return those of some peers that serve us, the ones in the best standing first."""
        with self._lock:
            serving = [peer for peer in peers if peer not in self.away]
            return self._standing.order(serving, self._steady_ms())

    def open_clients(self) -> list[RelaySyncClient]:
        """Return the clients without opening any, so that `close` ends a round that hangs."""
        return list(self._clients)

    def best_first(self, among: Container[str], *, spare_slow: bool) -> list[RelaySyncClient]:
        """Return open clients by standing; ``spare_slow`` leaves out slow links, if not all."""
        clients = {x.address: x for x in self.open_clients() if x.address in among}
        names = list(clients)
        if spare_slow:
            slow = self._slow_hosts()
            names = [x for x in names if x.rpartition(":")[0].strip("[]") not in slow] or names
        self.spared = tuple(x for x in clients if x not in names)
        return [clients[peer] for peer in self._standing.order(names, self._steady_ms())]

    def penalties(self) -> dict[str, int]:
        """Return the penalty of each that has one."""
        now_ms = self._steady_ms()
        with self._lock:
            rounded = {x: round(self._standing.penalty(x, now_ms)) for x in self.addresses}
        return {peer: penalty for peer, penalty in rounded.items() if penalty}

    def blame(self, report: PeerReport) -> None:
        """Record what a relay has done in a comparison, or with a blob."""
        with self._lock:
            self._standing.note(report, self._steady_ms(), self._cause(report.peer))
        self._blamed(report)

    def _cause(self, peer: str) -> Cause:
        """Return the cause of a peer's invalid answer; without TLS anybody may have sent it."""
        proven = self._tls is not None or peer.startswith(PREFIX)
        return Cause.ANSWER_FORGED if proven else Cause.ANSWER_DAMAGED

    def blame_for_blob(self, blame: Blame) -> None:
        """Record and log that a relay has sent an invalid blob."""
        self.blame(PeerReport(peer=blame.peer, rejected=1))
        lies = self._cause(blame.peer).misconduct
        what = "a peer sent an invalid blob" if lies else "a blob received without TLS is invalid"
        log(logging.WARNING, what, peer=blame.peer, why=blame.why)

    def note(self, report: CatchUpReport) -> None:
        """Log misbehaving peers; log once when a peer stops serving us and once when it resumes."""
        for peer in report.peers:
            with self._lock:
                cause = self._cause(peer.peer)
                added = self._standing.note(peer, self._steady_ms(), cause)
            if added:
                log(
                    logging.WARNING,
                    "a sync peer misbehaves"
                    if cause.misconduct or peer.withheld
                    else "responses received without TLS are invalid",
                    peer=peer.peer,
                    forged=peer.rejected,
                    withheld=peer.withheld,
                    unusable=peer.unusable,
                    penalty=round(self._standing.penalty(peer.peer, self._steady_ms())),
                )
            if peer.given_up and peer.peer not in self.away:
                self.away.add(peer.peer)
                log(
                    logging.WARNING,
                    "a sync peer does not serve us",
                    peer=peer.peer,
                    why=peer.given_up,
                    reason=peer.reason,
                )
            elif not peer.given_up and peer.peer in self.away and not report.cancelled:
                self.away.discard(peer.peer)
                log(logging.INFO, "a sync peer serves us again", peer=peer.peer)
