"""What a relay does between its start and the first complete answer of a peer.

Its store may be empty or an old copy, and a sender that is given an old head signs sequences again.
So the start gate stays shut until a peer that the relay knows has answered, whichever side dialled.
"""

import logging
import random
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Final

import trio

from luxrelay.bus import NamespaceId
from luxrelay.errors import LuxRelayError
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.log import field_log
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.lifecycle.known_peers import KnownPeers
from luxrelay.node.mesh.catch_up.driver import PAUSE_FIRST_S
from luxrelay.node.mesh.catch_up.peer_heads import PeerHeads
from luxrelay.node.mesh.catch_up.reconciler import RECONCILE_TRIES
from luxrelay.node.mesh.catch_up.state import CatchUpState
from luxrelay.node.mesh.catch_up.sync_peers import SyncPeers
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.book import AddressBook
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.reconcile import ReconcileStreams
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.rpc.stream_kinds import PREFIX

log = field_log(logging.getLogger("luxrelay.node._first_catch_up"))

_ASKED_MAX: Final = 16
"""Unknown peers that are compared with as soon as they connect."""
_LOOK_S: Final = 1.0
_SAVE_S: Final = 5.0
_REMEDY: Final = (
    "name a running relay in gossip.bootstrap or sync.peers, and check its address and "
    "certificates; relays with sync.tls_client_ca or without sync.reconcile_stream do not answer "
    "over gossip"
)


def configured_peers(config: NodeConfig) -> frozenset[str]:
    """Return the ids of the peers in ``gossip.peers``."""
    return frozenset(address.rpartition("/")[2] for address in config.gossip_peers)


def startup_barrier_of(
    config: NodeConfig, known: KnownPeers, heads: PeerHeads, *, store_is_new: bool = False
) -> StartupBarrier:
    """Return a gate that is shut if the relay has or had a peer to catch up from."""
    limits = config.sync_limits
    # A peer that the file does not list can only come back if it is admitted.
    admits_others = config.peering.on_open_network or config.consortium.roster is not None
    had_peers = config.gossip_peers or (admits_others and (known.earlier or known.unknown))
    waits = config.sync_peers or (had_peers and limits.reconcile_interval_ms)
    has_partners = store_is_new and config.consortium.roster is not None
    return StartupBarrier(
        limits.start_wait_ms / 1000 if waits or has_partners else 0.0,
        hold_s=limits.start_hold_ms / 1000,
        held_max=limits.start_held_max,
        before_head=heads.prove,
    )


class FirstCatchUp:
    """Chooses the first peers to compare with, opens the barrier, and reports if none answers.

    Args:
        config: The relay's configuration.
        known: The peers of earlier runs.
        barrier: What senders wait at.
        host: Its gossip connections.
        peers: Its sync peers.
        state: What catching up has brought.
        clock: Monotonic seconds.

    """

    def __init__(
        self,
        config: NodeConfig,
        known: KnownPeers,
        barrier: StartupBarrier,
        *,
        host: RelayHost,
        peers: SyncPeers,
        state: CatchUpState,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._config = config
        self._known = known
        self._barrier = barrier
        self._host = host
        self._peers = peers
        self._state = state
        self._clock = clock
        self._began = clock()
        self._trusted = configured_peers(config) | known.earlier
        self._asked: set[str] = set()
        self._answers = 0
        """Complete comparisons with known peers."""
        self._served = False
        """A known peer has answered, completely or not."""
        self._caught_up = False

    def _connected(self) -> list[str]:
        return [peer_text(peer) for peer in self._host.connected()]

    async def _change(self, seconds: float) -> None:
        with trio.move_on_after(seconds):
            await self._host.wait_changed()

    def _counts(self, peer: str) -> bool:
        # Any peer can connect and claim to have nothing.
        return peer in self._trusted or not self._trusted

    def answered(self, address: str, whole: bool) -> None:
        """Note that a comparison with a peer has ended; any thread."""
        if address.startswith(PREFIX) and not self._counts(address.removeprefix(PREFIX)):
            self._served |= not self._barrier.left_ms()
            return
        self._served = True
        self._answers += whole
        self._caught_up |= whole

    async def next_comparison(self, pause_s: float) -> frozenset[str] | None:
        """Wait for the next comparison; return the peers to ask, or None for any peer."""
        with trio.move_on_after(pause_s):
            # With sync peers the catch-up brings the messages, which would come twice.
            while not self._config.sync_peers and not (self._caught_up and self._barrier.passed):
                if (peer := self._unasked()) is not None:
                    self._asked.add(peer)
                    return frozenset({peer})
                if self._answers or (self._barrier.left_ms() and self._gave_up()):
                    self._barrier.open()
                await self._change(PAUSE_FIRST_S if self._barrier.left_ms() else pause_s)
                again = frozenset(filter(self._counts, self._connected())) & self._asked
                if again and self._barrier.left_ms() and not self._answers:
                    return again
            await trio.sleep_forever()
        return None

    def _unasked(self) -> str | None:
        """Return a connected peer to ask; several are, as the first may have lost its store too."""
        if self._answers >= RECONCILE_TRIES:
            return None
        waiting = [peer for peer in self._connected() if peer not in self._asked]
        if self._answers or len(self._asked) >= _ASKED_MAX:
            waiting = [peer for peer in waiting if peer in self._trusted]
        return max(waiting, key=self._counts, default=None)

    def _gave_up(self) -> bool:
        """Return whether a new relay has asked all its peers, and they do not serve comparisons."""
        new = not (self._known.earlier or self._known.unknown or self._served)
        return new and self._trusted <= self._asked

    async def remember(self, book: AddressBook) -> None:
        """Keep the file of peers up to date."""
        saved: object = None
        while True:
            for peer in (banned := self._host.banned()):
                book.forget(peer)
            caught_up = self._caught_up or self._barrier.passed
            peers, uptime_s = self._connected(), self._clock() - self._began
            addresses = book.saved(trio.current_time())
            # An address is learnt a moment after its connection, so look often and write seldom.
            state = peers, set(addresses), self._known.light, caught_up, uptime_s // _SAVE_S
            if state != saved:
                saved, names = state, set(map(peer_text, banned))
                update = partial(self._known.update, peers, names, addresses, uptime_s)
                await abandoned_on_cancel(partial(update, caught_up=caught_up))
            if peers == self._connected():
                await self._change(_LOOK_S)

    async def learn_heads(
        self,
        heads: PeerHeads,
        parents: Callable[[], Sequence[NamespaceId | None]],
        streams: ReconcileStreams,
        rng: random.Random,
    ) -> None:
        """Fetch the peers' heads if the messages will not all be here when the gate opens."""

        def ask(others: Sequence[RelaySyncClient]) -> None:
            for client in [*self._peers.clients(), *others]:
                try:
                    if heads.wants(client.address):
                        asked = (None,) if self._config.patterns else parents()
                        heads.learn(client, asked, lambda: self._barrier.passed)
                except LuxRelayError as error:
                    log(logging.DEBUG, "no heads", peer=client.address, error=str(error))

        await trio.sleep(self._barrier.left_ms() / 4000)
        while self._barrier.left_ms():
            wanted = {peer for peer in self._connected() if heads.wants(PREFIX + peer)}
            async with streams.clients(rng, set(filter(self._counts, wanted)) or wanted) as others:
                await abandoned_on_cancel(partial(ask, others))
            await trio.sleep(min(_LOOK_S, self._barrier.left_ms() / 2000 + 0.05))

    def unheard(self) -> bool:
        """Return whether the relay may not be ready because no peer has served it."""
        return bool(self._barrier.left_ms()) or any(each.failing for each in self.problems())

    def lacks_policies(self) -> bool:
        """Return whether the relay has lost its data folder, and no peer has served it since.

        Its files may still list a writer that was removed long ago.
        """
        # A gossip peer need not serve comparisons, so waiting for one might never end.
        waits = bool(self._config.sync_peers) and not (self._barrier.passed or self._served)
        return waits and self._known.unknown

    def problems(self) -> Iterator[Problem]:
        """Report a relay that waited for its peers in vain."""
        barrier, lost = self._barrier, self._known.store_replaced
        unserved = not self._state.received.pages and self._peers.away >= set(self._peers.addresses)
        if barrier.passed or barrier.left_ms() or self._served or not unserved:
            return
        uptime_s = self._clock() - self._began
        text = f"no peer has served this relay since its start {uptime_s:,.0f} s ago"
        # After one time to live the peers have nothing left that it missed.
        lacks = lost and uptime_s < self._config.longest_ttl_ms / 1000
        if lacks:
            text += ", and its store is new: it lacks the messages that its peers hold"
        else:
            text += ": it may lack messages that its peers hold"
        if lacks or self._config.sync_peers:
            yield Problem("catch-up", text, _REMEDY)
        elif self._trusted:
            # Gossip peers need not serve comparisons, and any host can have been one.
            yield Problem("catch-up", text, _REMEDY, failing=False)
