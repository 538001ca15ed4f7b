"""Drives `luxrelay.gossip.GossipRouter` over libp2p streams: bytes and time in, actions out.

The driver decides nothing about gossip. It opens one stream to each peer, reads the peer's streams,
keeps the time, and carries out the router's actions through one table (`_effects`).

Tasks: one per peer (`_serve_link`: hello, then our outbound stream), one per inbound stream
(`_serve_inbound`), one per configured peer (`Redialler`), and one each for the router's timer,
verdicts, dialling other peers (`Connector`), watching connections and saving bans. All call the
router on one thread, and never from inside one of its actions.

The contract with the router: feed inputs; `drain()` and carry out the actions in order; sleep until
`wake_at()`; `wake(now)`. The frames of one read, and the verdicts of one batch, are fed before one
`drain()`, so that everything they cause for a peer leaves in one write.

Back pressure: a peer with ``peer_pending_max`` messages waiting for verdicts is not read from.
Publishing and forwarding wait up to ``patience_s`` for a peer whose queue is half full. Before each
heartbeat the router learns how much fits in the queue of each slow peer (`peer_room`). A peer that
accepts nothing for ``write_stall_s`` is dropped. When our own link is the slow one and the node can
catch up, the router switches to pulling (`pull`).

The limits are in `NetConfig`. A full verdict queue answers IGNORE; a full writer drops messages.

Source: decisions G39, G41; 20-58.
"""

import random
from collections.abc import Callable, Container, Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from typing import Any, Final

import trio

from luxrelay.base.conduct import Cause
from luxrelay.base.pause import doubled
from luxrelay.bus import VerdictKind
from luxrelay.errors import FrameError, NetError
from luxrelay.gossip import Deliver, Disconnect, GossipRouter, PeerId, Send, Validate
from luxrelay.gossip.actions import Action, Dial, Discover, Echo
from luxrelay.gossip.batch import is_batch, message_count
from luxrelay.gossip.score import ScoreTerms
from luxrelay.node.net.address_updates import MOVED, AddressUpdates
from luxrelay.node.net.addresses import parse_peer_address
from luxrelay.node.net.book import Source
from luxrelay.node.net.charging import account, without_account
from luxrelay.node.net.config import COALESCED_BYTES, MESHSUB, NetConfig
from luxrelay.node.net.connector import Connector
from luxrelay.node.net.exchange import PEERS, PeerExchange
from luxrelay.node.net.finder import PeerFinder
from luxrelay.node.net.gossip_state import GossipState
from luxrelay.node.net.greeting import Greeted, Greeter
from luxrelay.node.net.hello import HELLO, Hello
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.identity_watch import IdentityWatch
from luxrelay.node.net.links import GossipLink
from luxrelay.node.net.peer_clocks import PeerClocks
from luxrelay.node.net.peer_log import PeerLog
from luxrelay.node.net.records import nearness
from luxrelay.node.net.redial import Redialler
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.net.stats import DriverCounters, NetStats
from luxrelay.node.net.streams import (
    FrameCutError,
    FrameReader,
    PeerWriter,
    RelayStream,
    StreamHandler,
    WriterEnd,
    until_over,
)
from luxrelay.node.net.temporary import TemporaryConnections
from luxrelay.node.net.verdicts import Validator, VerdictInbox, slices

_RETRY_S: Final = 0.05
"""The first delay before the gossip stream is reopened, in seconds; it doubles each time."""
SPARED_CLOCK_TURNS: Final = 6
"""Over a slow link, a peer's clock is queried only once in this many intervals."""
_DIAL_BACK_TURNS: Final = 6
"""A peer whose address has not answered is tried again once in this many intervals."""
_QUEUE_POLL_S: Final = 0.05
"""While waiting for queue space, check this often (seconds) whether a peer has stalled."""
_SHARE_MIN: Final = 16
"""Messages of one peer that may always wait for a verdict."""
_UNBATCHED: Final = 3
"""The most that a batch of the smallest messages grows when sent as single envelopes."""


def _sent_bytes(data: bytes) -> int:
    """The most bytes that an envelope adds to the queue of any peer."""
    return len(data) * (_UNBATCHED if is_batch(data) else 1)


class _MissingStream:
    """How long, and how often in a row, a peer has opened no gossip stream to us."""

    def __init__(self, config: NetConfig) -> None:
        self._config = config
        self._connections: Sequence[object] = ()
        self._since = 0.0
        self._count = 0

    def refused(self, connections: Sequence[object], now: float) -> bool:
        """Count a failed try over these connections; return True if it is time to give up."""
        if self._connections != connections:
            self._connections, self._since, self._count = connections, now, 0
        self._count += 1
        config = self._config
        return self._count >= config.stream_attempts_max and now - self._since >= config.idle_s


class GossipDriver:
    """The one driver of a `GossipRouter` on a network.

    Args:
        router: The state machine; only the driver may call it while the driver runs.
        host: A host that is running, or will be before the first dial.
        validate: Validates messages in batches, in its own task; may use worker threads.
        config: Bounds, and the peers to stay connected with.
        rng: Jitter of re-dials.
        clock: Monotonic seconds, the router's ``now``.
        deliver: Called with each accepted message, once per message id; must neither block nor call
            the driver.
        echoed: Called when a peer has echoed our messages; the same rules apply.
        clocks: Collects the times that peers report; None creates one.
        state: Where other parts read what is known of the peers; None creates one.
        level: Returns whether catch-up is complete; None for a node that does not catch up.
        on_pull: Called when the node switches from gossip to catch-up because its link is slow.
        unmetered: Returns whether a peer is exempt from the topics' byte quota.

    Raises:
        AddressError: An address in ``config.peers`` names no peer that can be dialled.

    """

    def __init__(
        self,
        router: GossipRouter,
        host: RelayHost,
        *,
        validate: Validator,
        config: NetConfig,
        rng: random.Random,
        clock: Callable[[], float] = trio.current_time,
        deliver: Callable[[Deliver], None] | None = None,
        echoed: Callable[[Echo], None] = lambda _: None,
        clocks: PeerClocks | None = None,
        state: GossipState | None = None,
        level: Callable[[], bool] | None = None,
        on_pull: Callable[[], None] = lambda: None,
        unmetered: Callable[[PeerId], bool] = lambda _: False,
    ) -> None:
        self.counters = DriverCounters()
        self.level, self.on_pull, self.unmetered = level, on_pull, unmetered
        self._state = state or GossipState(config)
        self._links, self._own_link = self._state.links, self._state.own_link
        self._gossip = 0
        self.clocks = clocks if clocks is not None else PeerClocks()
        self._router = router
        self._host = host
        self._config = config
        self._redialler = Redialler(host, config, rng, self.counters)
        self._clock = clock
        self._deliver = deliver
        self._kept: dict[PeerId, list[str]] = {}
        for text in config.peers:
            peer = parse_peer_address(text)[1]
            if peer != host.peer_id:  # so that all relays can have the same list
                self._kept.setdefault(peer, []).append(text)
        self._log = PeerLog()
        host.not_admitted.subscribe(self._log.not_admitted)
        self._greeter = Greeter(
            host,
            config,
            self.clocks,
            lazy_push=router.takes_lazy_push,
            batches=router.takes_batches,
            dialable=lambda peer: self._links[peer].dialable if peer in self._links else None,
        )
        self._greeter.dial_reports.subscribe(self._note_dial_report)
        self._exchange = PeerExchange(host, config, rng)
        self._connector = Connector(
            host,
            config,
            self._exchange,
            rng=rng,
            counters=self.counters,
            kept=self._kept.keys(),
            refuses=lambda address: self._router.refuses(address, outbound=True),
            greeted=self._greeted,
            spared=self._spared,
        )
        self.book = self._connector.book
        """The peers that may be dialled; only on the loop."""
        self._news = AddressUpdates(
            host,
            config,
            connector=self._connector,
            kept=self._kept.keys(),
            greeted=self._greeted,
            follow=self._redialler.follow,
        )
        self._finder = PeerFinder(host, config, rng=rng, connector=self._connector)
        self.temporary = TemporaryConnections(
            host,
            self._connector,
            self._finder,
            greeted=self._greeted,
            refuses=lambda address: router.refuses(address, outbound=False),
            counters=self.counters,
            rng=rng,
        )
        self._inbox = VerdictInbox(validate, config, self.counters)
        self._busy_tokens: list[int] = []
        self._progress = trio.Event()
        self._rearm = trio.Event()
        self._sleeping_until = float("-inf")
        self._nursery: trio.Nursery | None = None
        self._effects = self._table(echoed)
        self._served = self._handlers()
        self._watch = IdentityWatch(host, config, self._greeter, self.book, self._hellos)
        self.clashes = self._watch.clashes
        """Clashes of identities and addresses that were seen lately."""

    def _handlers(self) -> dict[str, StreamHandler]:
        served: dict[str, StreamHandler] = dict.fromkeys(MESHSUB, self._serve_inbound)
        served[HELLO] = self._greeter.answer
        if self._config.exchange:
            served[PEERS] = self._exchange.serve
            served[MOVED] = self._news.serve
        if self._config.dht:
            served[self._finder.protocol] = self._finder.serve
        return served

    def _table(self, echoed: Callable[[Echo], None]) -> dict[type[Action], Callable[[Any], None]]:
        return {
            Send: self._do_send,
            Validate: self._do_validate,
            Deliver: self._do_deliver,
            Disconnect: self._do_disconnect,
            Dial: self._do_dial,
            Discover: self._do_discover,
            Echo: echoed,
        }

    async def run(self, *, task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run gossip until cancelled."""
        try:
            async with trio.open_nursery() as nursery:
                self._nursery = nursery
                for protocol, handler in self._served.items():
                    self._host.handle(protocol, handler)
                keep = self._host.faults.keep
                nursery.start_soon(keep, "timer", self._keep_time)
                nursery.start_soon(keep, "verdicts", self._judge)
                nursery.start_soon(keep, "watch", self._watch_connections)
                nursery.start_soon(keep, "connector", self._connector.run)
                nursery.start_soon(keep, "news", self._news.run)
                nursery.start_soon(keep, "clocks", self._keep_clocks)
                nursery.start_soon(keep, "silence", self._keep_heard)
                nursery.start_soon(keep, "identity", self._watch.run)
                if self._config.dht:
                    nursery.start_soon(keep, "finder", self._finder.run)
                saving = partial(self._host.bans.keep_written, self._config.bans_save_s)
                nursery.start_soon(keep, "bans", saving)
                for peer, addresses in self._kept.items():
                    redial = partial(self._redialler.keep, addresses, peer)
                    nursery.start_soon(keep, "redial", redial)
                task_status.started(None)
        finally:
            for protocol in self._served:
                self._host.unhandle(protocol)
            self._nursery = None
            for link in self._links.values():
                link.close()

    def _note_dial_report(self, peer: PeerId, reached: bool) -> None:
        if peer in self._links:
            self._links[peer].nearness = nearness(self._host.remote_host(peer)) or 0
            self._links[peer].reached_us = reached

    def _greeted(self) -> list[PeerId]:
        return list(self._hellos())

    @property
    def has_had_peers(self) -> bool:
        """Whether any peer has connected since the start; any thread may read it."""
        return self._state.has_had_peers

    @property
    def pulling_hosts(self) -> frozenset[str]:
        """IP addresses of the peers whose own links are slow (G41); any thread may read it."""
        return self._state.pulling_hosts

    def takes_kzg(self, peer: PeerId) -> bool:
        """Return whether a peer says that it verifies KZG commitments; any thread may ask."""
        return self._state.takes_kzg(peer)

    def hello_of(self, peer: PeerId) -> Hello | None:
        """Return what a connected peer has said of itself, if anything; any thread may ask."""
        return self._state.hello_of(peer)

    def _hellos(self) -> dict[PeerId, Hello]:
        return {peer: link.hello for peer, link in self._links.items() if link.hello is not None}

    # Calls of the node.

    async def connect(self, address: str) -> PeerId:
        """Connect to the peer at an address, unless already connected; return its id.

        Raises:
            AddressError: The address cannot be dialled.
            NetError: The peer cannot be reached.

        """
        return await self._host.dial(address)

    async def keep_connected(self, addresses: Sequence[str], peer: PeerId) -> None:
        """Dial a peer that takes no part in gossip whenever it is lost, until cancelled."""
        await self._redialler.keep(addresses, peer)

    def subscribe(self, topic: str) -> None:
        """Subscribe to a topic.

        Raises:
            TopicError: It is not a valid topic.

        """
        self._router.subscribe(topic, self._clock())
        self._act()

    def unsubscribe(self, topic: str) -> None:
        """Unsubscribe from a topic."""
        self._router.unsubscribe(topic, self._clock())
        self._act()

    async def publish(
        self, items: Sequence[tuple[str, bytes]], *, waits_for: Container[bytes] | None = None
    ) -> list[int]:
        """Publish messages; return for each the number of peers that it is sent to.

        Waits while queues are more than half full, but no longer than `patience_s` for any peer,
        and only for those in ``waits_for`` if that is given. Cancelling leaves the first messages
        published and the others not.

        Raises:
            TopicError: A topic is invalid (LP-6420 §2); the messages before it are published.
            GossipArgumentError: The bytes are not an envelope for their topic; likewise.

        """
        sent: list[int] = []
        if self._pressed(waits_for):  # `publish_now` has not waited
            await self._wait_for_queues(waits_for)
        for batch in self._batches(items):
            sent += self._publish(batch)
            await self._wait_for_queues(waits_for)
        return sent

    def publish_now(
        self, items: Sequence[tuple[str, bytes]], *, waits_for: Container[bytes] | None = None
    ) -> list[int] | None:
        """Publish at once; if that would wait, do nothing and return None."""
        if self._pressed(waits_for) or len(list(self._batches(items))) > 1:
            return None
        return self._publish(items, last=True)

    def _batches(self, items: Sequence[tuple[str, bytes]]) -> Iterator[Sequence[tuple[str, bytes]]]:
        return slices(items, self._config.publish_batch_max, lambda item: _sent_bytes(item[1]))

    def _publish(self, batch: Sequence[tuple[str, bytes]], *, last: bool = False) -> list[int]:
        now = self._clock()
        try:
            sent = [self._router.publish(topic, data, now) for topic, data in batch]
            self._host.charges.accepted += sum(message_count(data) for _, data in batch)
        finally:
            self._act(last=last)
        return sent

    async def ban(self, peer: PeerId, seconds: float, reason: str) -> None:
        """Disconnect the peer and refuse it for ``seconds``, also across restarts."""
        await self._host.ban(peer, seconds, reason)

    def lift_ban(self, peer: PeerId) -> bool:
        """Lift a peer's ban; return False if it had none."""
        return self._host.bans.lift(peer)

    def set_direct(self, peer: PeerId, direct: bool) -> None:
        """Record whether a peer gets messages by a link, and so none by gossip."""
        self._state.direct = self._state.direct | {peer} if direct else self._state.direct - {peer}
        self._router.peer_is_direct(peer, self._clock(), direct=direct)
        self._act()

    def app_score(self, peer: PeerId, score: float) -> None:
        """Set the application's part of a connected peer's score (gossipsub's P5)."""
        self._router.app_score(peer, score, self._clock())
        self._act()

    def stats(self) -> NetStats:
        """Numbers of the host, the router, the driver and each peer."""
        return NetStats(
            host=self._host.stats(),
            router=self._router.stats(),
            driver=self.counters,
            greeting=self._greeter.counters,
            exchange=self._exchange.counters,
            news=self._news.counters,
            finder=self._finder.counters,
            known_peers=len(self.book),
            clock=self.clocks.view(self._host.wall_ms(), self._host.steady_ms()),
            clock_offsets=self.clocks.offsets(self._host.wall_ms(), self._host.steady_ms()),
            quiet_s=self.quiet_s(),
            clashes=self.clashes.view(),
            bans=self._host.banned(),
            faults=self._host.faults.counts(),
            peers={peer: link.snapshot() for peer, link in self._links.items()},
            roles={peer: str(hello.role or "") for peer, hello in self._hellos().items()},
        )

    def quiet_s(self) -> float | None:
        """Seconds since any peer last sent a byte; None if none is connected or configured.

        Any thread may call it.
        """
        if not (self._links or self._kept or self._config.bootstrap):
            return None
        return (self._host.steady_ms() - self._host.heard_ms) / 1000

    def pulls(self) -> bool:
        """Whether our own link is too slow for gossip (G41); any thread may call it."""
        return self._state.pulls()

    def accepted(self) -> int:
        """How many messages gossip has brought so far; any thread may call it."""
        return self._router.accepted()

    def needs_global(self, topic: str) -> bool:
        """Return `GossipRouter.needs_global` for a topic; any thread may call it."""
        return self._router.needs_global(topic)

    def has_subscribers(self, topic: str) -> bool:
        """Return whether any peer subscribes to a topic; any thread may call it."""
        return self._router.has_subscribers(topic)

    def objection(self) -> str:
        """Why the last peer of another network or version was refused; empty if none was."""
        return self._greeter.objection

    def greeted(self) -> tuple[int, int, int]:
        """Return the counts of accepted peers, peers of another network, and connected peers."""
        counters = self._greeter.counters
        return counters.accepted, counters.foreign, len(self._links)

    def explain(self, peer: PeerId) -> ScoreTerms | None:
        """Return a peer's score with each of its terms; None if it is not connected."""
        return self._router.explain(peer, self._clock())

    # The table from action to effect.

    def _act(self, *, last: bool = False) -> None:
        """Run the router's pending actions, and update the timer.

        With ``last``, frames are written at once instead of waiting to be coalesced.
        """
        effects = self._effects
        if last:
            effects = effects | {Send: partial(self._do_send, last=True)}
        while True:
            for action in self._router.drain():
                try:
                    effects[type(action)](action)
                except Exception as error:  # noqa: BLE001  the other actions must still run
                    self._host.faults.note("action", error)
            if not self._busy_tokens:
                break
            tokens, self._busy_tokens = self._busy_tokens, []
            now = self._clock()
            for token in tokens:
                self._router.validated(token, VerdictKind.IGNORE, now)
        wake_at = self._router.wake_at()
        if wake_at is not None and wake_at < self._sleeping_until:
            self._rearm.set()

    def _do_send(self, action: Send, *, last: bool = False) -> None:
        link = self._links.get(action.peer)
        if (
            link is None
            or link.writer is None
            or not link.writer.offer(action.data, urgent=action.urgent, last=last)
        ):
            self.counters.unsendable += 1
            return
        self._gossip += len(action.data)

    def _do_validate(self, action: Validate) -> None:
        if not self._inbox.put(action):
            self._busy_tokens.append(action.token)
            self._state.throttled.notify(action.peer)
            return
        link = self._links.get(action.peer)
        if link is not None:
            link.pending += action.count

    def _do_deliver(self, action: Deliver) -> None:
        self.counters.delivered += 1
        self._host.charges.accepted += 1
        if self._deliver is not None:
            self._deliver(action)

    def _do_disconnect(self, action: Disconnect) -> None:
        self.counters.disconnects += 1
        self._connector.let_go(action.peer)
        if self._nursery is None:
            return
        if action.refuse_s > 0:
            self._host.faults.start(
                self._nursery,
                "disconnect",
                self._host.ban,
                action.peer,
                action.refuse_s,
                action.reason,
            )
        else:
            self._host.faults.start(
                self._nursery, "disconnect", self._host.disconnect, action.peer, action.reason
            )

    def _do_dial(self, action: Dial) -> None:
        if self._config.exchange:
            self._connector.suggest(action.peer, action.record, action.by)

    def _do_discover(self, action: Discover) -> None:
        self._connector.discover(action.count)

    # Time and verdicts.

    async def _keep_time(self) -> None:
        while True:
            wake_at = self._router.wake_at()
            self._rearm = trio.Event()
            self._sleeping_until = float("inf") if wake_at is None else wake_at
            with trio.move_on_after(max(0.0, self._sleeping_until - self._clock())):
                await self._rearm.wait()
            now = self._clock()
            if wake_at is not None and now >= wake_at:
                self._update_slow_peers(now)
                self._router.wake(now)
                self._act()

    def _update_slow_peers(self, now: float) -> None:
        """Report to the router which peers are slow, and how much their links can take."""
        sampled_at = trio.current_time()
        self._update_own_link(sampled_at, now)
        for link in self._links.values():
            if self._router._take_throttled(link.peer):  # noqa: SLF001
                self._state.throttled.notify(link.peer)
            if link.writer is None:
                continue
            if self._router.peer_pulls(link.peer) != link.pulls:
                link.pulls = not link.pulls
                if link.pulls:
                    link.writer.trim()
            was_slow, room = link.writer.slow, link.writer.look(sampled_at)
            if was_slow or room is not None:
                self._router.peer_room(link.peer, room, now)
            if was_slow != link.writer.slow:
                self._log.slow(link, slow=link.writer.slow)
                self._host.narrow(link.peer, slow=link.writer.slow)
            # Steady traffic can keep a peer slow for ever, so its repair must not wait for that to
            # end. While frames are queued, its link has no room for a repair.
            accepted = self._host.charges.accepted
            has_room = not link.writer.queued_frames and link.told_of != accepted
            if was_slow and (has_room or not link.writer.slow):
                link.told_of = accepted
                self._state.peer_missed.notify(link.peer)
        pulling = (link.peer for link in self._links.values() if link.pulls)
        self._state.pulling_hosts = frozenset(map(self._host.remote_host, pulling))

    def _update_own_link(self, sampled_at: float, now: float) -> None:
        """Report to the router whether our own link is slow; see `level`."""
        if self.level is None:
            return
        was, host = self._own_link.pulls, self._host
        pulls = self._own_link.look(
            host.waits_s(),
            (self._gossip, host.bytes_moved),
            level=self.level(),
            now=sampled_at,
        )
        if pulls != was:
            self._log.own_link(pulls=pulls, waits_s=self._own_link.waits_s)
            self._router.pull(pulls=pulls, now=now)
            if pulls:
                self.on_pull()

    async def _judge(self) -> None:
        while True:
            judged = await self._inbox.take()
            for part in slices(judged, len(judged), lambda pair: _sent_bytes(pair[0].data)):
                now = self._clock()
                for item, kinds in part:
                    self._router.validated_each(item.token, kinds, now)
                self._act()
                if len(part) < len(judged) or self._pressed():  # otherwise `take` yields next
                    await self._wait_for_queues()
            by_peer: dict[PeerId, list[VerdictKind]] = {}
            for item, kinds in judged:
                by_peer.setdefault(item.peer, []).extend(kinds)
            for peer, kinds in by_peer.items():
                link = self._links.get(peer)
                if link is not None:
                    link.judged(len(kinds), kinds.count(VerdictKind.ACCEPT))

    async def _wait_for_queues(self, among: Container[bytes] | None = None) -> None:
        while True:
            await trio.lowlevel.checkpoint()
            if not self._pressed(among):
                return
            with trio.move_on_after(_QUEUE_POLL_S):
                await self._progress.wait()

    def _pressed(self, among: Container[bytes] | None = None) -> bool:
        """Whether a peer's queue is so full that producers should wait."""
        now, links = trio.current_time(), self._links.values()
        pressed = (x.peer for x in links if x.writer is not None and x.writer.pressed(now))
        return any(among is None or peer in among for peer in pressed)

    def _note_progress(self) -> None:
        self._progress.set()
        self._progress = trio.Event()

    async def _keep_clocks(self) -> None:
        """Query the clocks of all peers periodically, and repeat failed dial-backs."""
        for turn in count(1):
            await trio.sleep(self._config.clock_interval_s)
            if not turn % _DIAL_BACK_TURNS:
                for link in self._links.values():
                    if link.dialable is False:  # a passing fault must not leave it `undialable`
                        self._dial_back(link)
            await self._ask_clocks(turn)

    async def _ask_clocks(self, turn: int) -> None:
        async with trio.open_nursery() as nursery:
            for peer in map(PeerId, self.clocks.tellers()):
                # On a full link the answer is too late to be useful, and displaces messages.
                if not (turn % SPARED_CLOCK_TURNS and self._spared(peer)):
                    self._host.faults.start(nursery, "clock", self._greeter.ask_time, peer)

    def _spared(self, peer: PeerId) -> bool:
        """Whether our link or the peer's is too slow for gossip."""
        return self._own_link.pulls or self._router.peer_pulls(peer)

    async def _keep_heard(self) -> None:
        """Ping the peers when all of them have been quiet for a while."""
        third_s = self._config.silence_max_s / 3
        while third_s:
            await trio.sleep(third_s / 2)
            if (quiet_s := self.quiet_s() or 0.0) >= third_s:
                # One answer is enough, and on a full link each ping displaces messages.
                await self._host.probe(1 if self.pulls() and quiet_s < 1.5 * third_s else None)

    # Peers.

    async def _watch_connections(self) -> None:
        while True:
            for peer in self._host.connected():
                self._link(peer)
            await self._host.wait_changed()

    def _link(self, peer: PeerId) -> GossipLink:
        """Return the peer's link, creating it if needed; it lives while the peer is connected."""
        link = self._links.get(peer)
        if link is None:
            assert self._nursery is not None
            link = self._links[peer] = GossipLink(peer)
            self._state.has_had_peers = True
            self._nursery.start_soon(self._serve_link, link)
        return link

    async def _serve_link(self, link: GossipLink) -> None:
        self._host.charges.charge(link.peer)
        self._host.lost_why(link.peer)  # discard the reason of an earlier connection
        try:
            known = self._host.connections(link.peer)
            with self._host.faults.contained("link"):
                await self._talk(link)
                await self._host.let_go(link.peer, known, self._config.idle_s)
        finally:
            del self._links[link.peer]
        if self._host.is_connected(link.peer):
            self._link(link.peer)  # it reconnected before its last link was removed

    async def _talk(self, link: GossipLink) -> None:
        """Keep our stream to the peer open until the peer is gone, dropped or refuses gossip.

        While the connection lives, a broken stream is reopened after a pause that grows up to
        `stream_pause_max_s`. A peer is disconnected only if it has accepted no stream for `idle_s`,
        and `stream_attempts_max` times in a row.
        """
        deaf, lost = _MissingStream(self._config), 0
        self.clocks.connected(link.peer)
        try:
            greeted_over = self._host.connections(link.peer)
            greeted, link.hello = await self._greeter.greet(link.peer)
            if greeted is Greeted.GONE:
                return
            while live := self._host.connections(link.peer):
                if any(conn not in greeted_over for conn in live):
                    greeted_over = live
                    await self._greet_again(link)
                began = trio.current_time()
                try:
                    stream = await self._host.open_stream(link.peer, *MESHSUB)
                except NetError:
                    if deaf.refused(live, began):
                        await self._host.disconnect(link.peer, Cause.NO_GOSSIP.value)
                        return
                else:
                    deaf, end = _MissingStream(self._config), WriterEnd.LOST
                    with self._host.faults.contained("gossip"):
                        end = await self._write(link, stream)
                    if end is not WriterEnd.LOST:
                        await self._drop(link, end)
                        return
                    self.counters.streams_lost += 1
                if trio.current_time() - began >= self._config.steady_s:
                    lost = 0
                lost += 1
                pause_s = doubled(_RETRY_S, lost, self._config.stream_pause_max_s)
                await self._pause(link.peer, pause_s)
        finally:
            link.close()
            self.clocks.gone(link.peer)
            self._log.lost(link, self._host.lost_why(link.peer))
            self._exchange.gone(link.peer)
            self.book.left(link.peer, trio.current_time())
            self._state.left.notify(link.peer)
            self._router.peer_disconnected(link.peer, self._clock())
            self._act()

    async def _greet_again(self, link: GossipLink) -> None:
        """Repeat the hello on a new connection: the peer may have restarted with other settings."""
        if link.hello is not None and link.hello.batches:
            again = await self._greeter.ask_over(link.peer, None)
            link.hello = replace(
                link.hello,
                batches=again is not None and again.batches,
                kzg=again is not None and again.kzg,
                protocols=() if again is None else again.protocols,
            )

    async def _pause(self, peer: PeerId, seconds: float) -> None:
        """Sleep for ``seconds``, or until the peer's connections change."""
        known = self._host.connections(peer)
        with trio.move_on_after(seconds):
            while self._host.connections(peer) == known:
                await self._host.wait_changed()

    async def _write(self, link: GossipLink, stream: RelayStream) -> WriterEnd:
        """Write the router's frames to the peer; return why that ended.

        The router keeps the peer from the first stream until the link ends, so neither side loses
        its state when a stream is reopened. The router resends its subscriptions.
        """
        writer = PeerWriter(stream, self._config, on_progress=self._note_progress)
        end = WriterEnd.LOST
        try:
            async with trio.open_nursery() as nursery:
                link.attach(stream, writer, nursery.cancel_scope)
                self._introduce(link, stream.protocol)
                self._act()
                nursery.start_soon(until_over, stream, nursery.cancel_scope)
                without_account()  # forwarding is not this peer's cost
                end = await writer.run()
                nursery.cancel_scope.cancel()
        finally:
            link.detach()
            await stream.reset()
        return end

    def _introduce(self, link: GossipLink, protocol: str) -> None:
        """Register the peer with the router, with the capabilities from its hello."""
        peer, now = link.peer, self._clock()
        if not self._greet(peer, protocol):
            return
        if link.met_at is not None:  # what was queued on its last stream is lost
            self._state.peer_missed.notify(peer)
        self._log.met(link)
        if dialled := self._host.dialled(peer):  # any other peer once its address has answered
            self._connector.met(peer)
        # A network's first relay dials a remembered peer too, unless that peer is back sooner.
        is_first = not (self._kept or self._config.bootstrap)
        is_known = peer in self.book.remembered if is_first else self.book.was_dialled(peer)
        self._state.met.notify(peer, dialled or is_known)
        self._router.peer_is_direct(peer, now, direct=peer in self._state.direct)
        if self.unmetered(peer):
            self._router.peer_is_unmetered(peer)
        if link.hello is None:
            return
        if link.hello.passes_on:
            self._router.peer_passes_on(peer)
        if link.hello.lazy_push:
            self._router.peer_takes_lazy_push(peer)
        self._router.peer_takes_batches(peer, takes=link.hello.batches)
        if link.hello.role is not None:
            self._router.peer_role(peer, link.hello.role, now, proof=link.hello.proof)
        link.dialable = link.dialable if link.hello.record else False
        self._dial_back(link)

    def _dial_back(self, link: GossipLink) -> None:
        share = self._config.exchange or self._config.dht
        if share and link.hello is not None and link.hello.record and self._nursery is not None:
            self._host.faults.start(self._nursery, "vouch", self._vouch, link, link.hello.record)

    def _greet(self, peer: PeerId, protocol: str) -> bool:
        """Announce a peer to the router; return False if it is no longer connected."""
        # A stream can outlive its connection. The peer then has no address, so no limit on
        # addresses would count it.
        if not self._host.is_connected(peer):
            return False
        self._router.peer_connected(
            peer,
            protocol,
            self._host.dialled(peer),
            self._clock(),
            address=self._host.remote_host(peer),
            protected=peer in self._kept,
        )
        return True

    async def _vouch(self, link: GossipLink, record: bytes) -> None:
        """Remember and suggest a peer, if it answers at the address in its record."""
        checked = await self._exchange.vouch(link.peer, record)
        # An operator may announce another IP address than the one that the relay dials from.
        announces = link.hello is not None and link.hello.announces
        if checked is not None or not (
            announces and self._exchange.is_elsewhere(link.peer, record)
        ):
            link.dialable = checked is not None
        if checked is not None and not link.closed:
            self._news.take(checked, record, Source.HELLO, by=link.peer)
            self._connector.met(link.peer)
            self._finder.know(link.peer, record)
            self._router.peer_record(link.peer, record)

    async def _drop(self, link: GossipLink, end: WriterEnd) -> None:
        if end is WriterEnd.STALLED:
            self.counters.dropped_stalled += 1
            cause = Cause.NOTHING_TAKEN
        else:
            self.counters.dropped_overflow += 1
            cause = Cause.QUEUE_FULL
        await self._host.disconnect(link.peer, cause.value)

    async def _serve_inbound(self, stream: RelayStream) -> None:
        if self._nursery is None:
            return
        link = self._link(stream.peer)
        link.came_back(stream)
        if link.streams >= self._config.gossip_streams_max:
            self.counters.streams_refused += 1
            return
        link.streams += 1
        if link.stream is not None and link.greets_again(self._clock()):
            self._greet(link.peer, link.stream.protocol)
            self._act()
        with trio.CancelScope() as scope:
            link.readers.add(scope)
            try:
                await self._read(link, stream)
            except FrameCutError:
                self.counters.streams_cut += 1
            except FrameError:
                self.counters.frame_errors += 1
                link.counters.frame_errors += 1
            finally:
                link.readers.discard(scope)
                link.streams -= 1

    async def _read(self, link: GossipLink, stream: RelayStream) -> None:
        reader = FrameReader(stream, self._config, stream.park)
        counters, charged = link.counters, account()
        link.account = charged or link.account
        while await link.wait_ready():
            frames = await reader.receive()
            if not frames:
                return
            for part in slices(frames, len(frames), len, bytes_max=COALESCED_BYTES):
                now = self._clock()
                for frame in part:
                    counters.frames_in += 1
                    counters.bytes_in += len(frame)
                    self._gossip += len(frame)
                    self._router.received(link.peer, frame, now)
                self._act()
                if charged is not None:
                    charged.read(len(part), self._host.charges.accepted)
                await link.wait_room(self._share())

    def _share(self) -> int:
        """The most messages that one peer may have waiting, so that all peers fit in the inbox."""
        share = self._config.inbox_max // (2 * max(1, len(self._links)))
        return min(self._config.peer_pending_max, max(share, _SHARE_MIN))
