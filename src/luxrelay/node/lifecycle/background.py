"""The periodic tasks of a running node; ``rounds.py`` runs and supervises each round."""

import logging
import math
import random
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import trio

from luxrelay.base.os.memory import trim_heap
from luxrelay.gossip import PeerId
from luxrelay.gossip.topics import TopicKind, global_topic
from luxrelay.node.assembly import Parts
from luxrelay.node.cluster.refill import Attempt
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.access.tokens import RELOAD_S, TokenFile
from luxrelay.node.core.commit.startup import StartupBarrier
from luxrelay.node.core.groups.registry import Groups
from luxrelay.node.core.log import field_log
from luxrelay.node.core.provider.lookups import RETRY_S
from luxrelay.node.core.rounds import Rounds, abandoned_on_cancel
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.lifecycle.first_catch_up import configured_peers
from luxrelay.node.mesh.blobs.hint_renewal import BLOBS_MAX, ROWS_MAX, renew_hints
from luxrelay.node.mesh.blobs.providers import ProviderFetcher
from luxrelay.node.net.addresses import peer_id_from_text, peer_text
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.store import CycleStats
from luxrelay.sync import RelaySyncClient

log = field_log(logging.getLogger("luxrelay.node.node"))

_FAULT_PAUSE_S: Final = 60.0
"""Seconds between two lines about a broken token file."""
_BLOBS_PAUSE_S: Final = 0.05
"""Seconds in which headers without blob are gathered before peers are asked."""
_BLOBS_FEW: Final = 256
"""That pause grows by its own length for every batch of this many missing blobs."""
_HELD_PAUSE_S: Final = 0.0001
"""Pause for each message that still waits for the provider, since a release looks at them all."""
_FOLLOWED_S: Final = 1.0
"""Seconds for which the topics that applications ask for are collected before they are saved."""
_CLOSE_S: Final = 2.0
"""Seconds that the connections of catching up have to close when the node stops."""
_RETENTION_S: Final = 1_800.0
"""Seconds after which a cycle of deletions hangs; it works on the own disk, and may be long."""
_BLOBS_FIRST_S: Final = 2.0
"""Seconds until the first round, which finds the blobs that were missing before a restart."""
_BLOBS_IDLE_S: Final = 30.0
"""Seconds after which missing blobs are looked at although nothing was heard."""


class Background:
    """Decides when each kind of round runs."""

    def __init__(
        self,
        config: NodeConfig,
        parts: Parts,
        rounds: Rounds,
        *,
        rng: random.Random,
        stopping: threading.Event,
        groups: Callable[[], Groups | None],
    ) -> None:
        """Take the parts; ``groups`` returns None until the gateway has started."""
        self._groups = groups
        self._config = config
        self._parts = parts
        self._catch_up = parts.catch_up
        self._rounds = rounds
        self._faults = rounds.faults
        self._rng = rng
        self._stopping = stopping
        parts.refill.add("displaced messages", self._fetch_displaced)
        if config.gateway.listen and config.gossip_peers:
            parts.refill.add("the progress of groups", self._fetch_progress)

    async def catch_up(self, ready: ReadyReport[None]) -> None:
        """Fetch from peers what gossip did not bring: messages, blobs and heads."""
        ready.started(None)
        parts, keep = self._parts, self._faults.keep
        try:
            async with trio.open_nursery() as nursery:
                for kind, work in (
                    ("reconcile loop", self._keep_reconciled),
                    ("repair loop", parts.repairer.keep),
                    ("blobs loop", self._keep_fetching_blobs),
                    ("providers loop", self._keep_dialling_providers),
                    ("hints loop", self._keep_hinting),
                    ("catch-up loop", self._keep_catching_up),
                    ("displaced loop", self._keep_fetching_displaced),
                    ("refill", parts.refill.keep),
                    ("policies loop", parts.policy_streams.keep),
                    ("links", parts.links.keep),
                    ("tables", parts.tables.keep),
                    ("tables of peers", parts.table_streams.keep),
                    ("resolved time", parts.resolved.keep),
                    ("loss notices", parts.losses.keep),
                    ("onward gossip", parts.onward.keep),
                    ("announcements", parts.announce_backlog),
                    ("only copies", parts.confirm_copies),
                    ("finality loop", self._keep_finality),
                    ("provider loop", self._keep_releasing),
                    ("followed loop", self._keep_saving_followed),
                ):
                    nursery.start_soon(keep, kind, work)
                nursery.start_soon(keep, "blame", parts.blame.keep)
                remember = partial(parts.first.remember, parts.driver.book)
                nursery.start_soon(keep, "known peers", remember)
                learn = partial(
                    parts.first.learn_heads,
                    parts.peer_heads,
                    parts.hosted.caught_up,
                    parts.streams,
                    self._rng,
                )
                self._faults.start(nursery, "heads of peers", learn)
                nursery.start_soon(_watch_barrier, parts.barrier)
        finally:
            if self._stopping.is_set():
                # Its threads may still ask the loop; one that hangs is left behind.
                with trio.CancelScope(shield=True), trio.move_on_after(_CLOSE_S):
                    await abandoned_on_cancel(self._catch_up.close)

    async def _keep_catching_up(self) -> None:
        while self._config.sync_peers:
            await self._rounds.run(
                "catch-up",
                self._catch_up.loop.once,
                progress=self._catch_up.moved,
                cut=self._catch_up.close,
            )
            await self._parts.catch_up_due.wait(
                self._rounds.pause_s("catch-up", self._catch_up.loop.pause_s())
            )
        await trio.sleep_forever()

    async def _keep_fetching_displaced(self) -> None:
        while self._config.sync_peers or self._config.gossip_peers:
            await trio.sleep(self._config.sync_interval_ms / 1000)
            await self._fetch_displaced(unlinked_only=True)

    async def _fetch_displaced(self, *, unlinked_only: bool = False) -> Attempt:
        """Read the lists of the sync peers that are up, or else of the configured gossip peers."""
        fetch, context, read = self._parts.displaced_sync.fetch, self._catch_up.context, []
        if self._config.sync_peers:

            def from_sync_peers() -> list[bool]:
                serving, has_link = context.peers.serving(), context.linked.has_link
                return fetch([x for x in serving if not (unlinked_only and has_link(x.address))])

            read = await abandoned_on_cancel(from_sync_peers)
        else:
            linked = filter(context.linked.links.epoch, context.linked.links.inbound)
            named = configured_peers(self._config) - set(
                map(peer_text, linked) if unlinked_only else ()
            )
            if named:
                async with self._parts.streams.clients(self._rng, named) as peers:
                    read = await abandoned_on_cancel(partial(fetch, peers))
        return Attempt("" if all(read) else "a peer has not sent its displaced messages")

    async def _fetch_progress(self) -> Attempt:
        """Have the peers send what their groups have finished; the messages are here by now."""
        groups = self._groups()
        return Attempt("the gateway has not started" if groups is None else await groups.pull())

    async def _keep_finality(self) -> None:
        """Read what was appended to the file of statements."""
        pause_s = self._config.finality_refresh_ms / 1000
        while self._config.finality_file is not None:
            await trio.sleep(self._rounds.pause_s("finality", pause_s))
            await self._rounds.run("finality", self._parts.guards.learn_finality)
        await trio.sleep_forever()

    async def _keep_releasing(self) -> None:
        """Ingest held gossip as the provider answers."""
        ingest, provider, due = self._parts.gossip_ingest, self._parts.guards.provider, LoopWakeup()
        if provider is None:
            await trio.sleep_forever()
            return
        with provider.answered.subscribed(due.tell), ingest.held.added.subscribed(due.tell):
            while True:
                await due.wait(RETRY_S)
                if ingest.held.count:
                    await trio.to_thread.run_sync(lambda: self._parts.spread(ingest.release_held()))
                    await trio.sleep(_HELD_PAUSE_S * ingest.held.count)

    async def _keep_saving_followed(self) -> None:
        hosted, due = self._parts.hosted, LoopWakeup()
        try:
            with hosted.save_due.subscribed(due.tell):
                while True:
                    await trio.to_thread.run_sync(hosted.save)
                    await due.wait(math.inf)
                    await trio.sleep(_FOLLOWED_S)
                    await trio.to_thread.run_sync(self._parts.policies.followed)
        except trio.Cancelled:
            with trio.CancelScope(shield=True), self._faults.contained("followed loop"):
                await trio.to_thread.run_sync(hosted.save)
            raise

    async def _keep_fetching_blobs(self) -> None:
        """Ask for each blob that a stored header lacks when its time has come."""
        idle_s = _BLOBS_FIRST_S
        while True:
            next_ms = self._parts.blobs.wanted.next_ms()
            pause_s = (
                _BLOBS_IDLE_S if next_ms is None else (next_ms - self._parts.clock_ms()) / 1000
            )
            await self._parts.blobs.news.wait(min(max(pause_s, _BLOBS_PAUSE_S), idle_s))
            idle_s = _BLOBS_IDLE_S
            # What comes together is asked for together; a long list is not walked all the time.
            await trio.sleep(_BLOBS_PAUSE_S * (1 + len(self._parts.blobs.wanted) // _BLOBS_FEW))
            await self._rounds.run(
                "blobs",
                self._catch_up.blobs.fetch_due,
                progress=self._catch_up.moved,
                cut=self._catch_up.close,
            )
            await trio.sleep(self._rounds.pause_s("blobs", 0.0))

    async def _keep_dialling_providers(self) -> None:
        parts, following = self._parts, self._config.following
        operators = list(map(peer_id_from_text, following.hint_operators))

        def providers(commitment: bytes) -> list[PeerId]:
            # A listed operator needs no hint: it announces only its newest blobs.
            hinted = parts.blobs.topics.hints.providers(commitment, parts.clock_ms())
            # An inline payload has no hint, but the relay that announced its header has it.
            wanted = parts.blobs.wanted.find(commitment)
            announcers = map(PeerId, () if wanted is None else wanted.holders)
            return list(dict.fromkeys([*hinted, *operators, *announcers]))

        # Catch-up names no announcer, and a DA operator is to have every payload.
        anybody = parts.driver.temporary.known_peers if parts.blobs.hints_at_fetched else None
        if following.blob_streams:
            await ProviderFetcher(
                parts.blobs.wanted,
                providers=providers,
                may_connect=parts.driver.temporary.allowed,
                connect=parts.driver.temporary.connect,
                fetch=self._catch_up.blobs.get,
                rng=self._rng,
                anybody=anybody,
            ).run()

    async def _keep_hinting(self) -> None:
        parts, now_ms = self._parts, self._parts.clock_ms
        held = partial(parts.store.large_blobs, self._config.inline_blob_max, BLOBS_MAX, ROWS_MAX)
        topic = global_topic(self._config.network, TopicKind.BLOBS_AVAILABLE)

        async def announce(commitment: bytes, length: int) -> None:
            await parts.driver.publish(parts.blobs.topics.own_hint(commitment, length, now_ms()))

        def has_audience() -> bool:
            return bool(parts.driver.stats().router.mesh.get(topic))

        if parts.blobs.hints_at_fetched:
            await renew_hints(lambda: held(now_ms()), announce, has_audience)

    async def _keep_reconciled(self) -> None:
        pause_s = self._config.sync_limits.reconcile_interval_ms / 1000
        while pause_s:
            wanted_s = self._catch_up.reconciler.pause_s(pause_s)
            pause = self._rounds.pause_s("reconcile", wanted_s, 10 * pause_s)
            # Not all nodes at once: half the time, and up to as much again.
            among = await self._parts.first.next_comparison(pause * (0.5 + self._rng.random()))
            if among is None and self._parts.repairer.is_fetching():
                continue
            await self._parts.links.first_comparisons()  # or their messages would come twice
            async with self._parts.streams.clients(self._rng, among) as others:
                await self._parts.policy_streams.before_comparison(others)

                def cut(others: Sequence[RelaySyncClient] = others) -> None:
                    for client in others:
                        client.close()
                    self._catch_up.close()

                await self._rounds.run(
                    "reconcile",
                    partial(self._catch_up.reconciler.reconcile, others),
                    progress=self._catch_up.moved,
                    cut=cut,
                )

    async def upkeep(self, ready: ReadyReport[None]) -> None:
        """Forget by the clock, in short cycles while there is more to forget than one takes."""
        ready.started(None)
        store = self._parts.store
        pause_ms = store.config.cycle_interval_ms(hit_limit=False)
        while True:
            await trio.sleep(pause_ms / 1000)
            pause_ms = store.config.cycle_interval_ms(hit_limit=False)
            ended: list[CycleStats] = []
            may_delete = self._parts.changes.may_delete_expired()

            def forget() -> None:
                # Two clocks: a wall clock that jumps against the steady one deletes nothing.
                clock = self._parts.clock
                doubted = not (clock.view().may_expire and may_delete)  # noqa: B023  run below
                ended.append(store.expire(clock.now_ms(), time.monotonic(), doubted=doubted))  # noqa: B023  run below
                if clock.view().may_expire and store.believes(clock.now_ms(), time.monotonic()):
                    self._parts.changes.make_room()
                self._parts.guards.upkeep(self._parts.clock_ms())
                self._parts.names.sweep(refilling=not self._parts.refill.done)
                trim_heap()

            if not await self._rounds.run("retention", forget, stall_s=_RETENTION_S):
                pause_ms = round(1000 * self._rounds.pause_s("retention", pause_ms / 1000))
            if not ended:
                continue
            stats = ended[0]
            if stats.hit_limit:
                pause_ms = min(store.config.cycle_interval_ms(hit_limit=True), pause_ms)
            if stats.paused and not may_delete:
                log(logging.INFO, "expired messages are only hidden, since a retention may change")
            elif stats.paused:
                log(logging.ERROR, "expiry is paused: the wall clock has jumped, or peers doubt it")
            elif stats.removed_count:
                log(logging.INFO, "expired", messages=stats.removed_count)


async def watch_tokens(tokens: TokenFile) -> None:
    """Say once a minute that the token file is broken, and at once that it no longer is.

    The tokens stay as they were meanwhile.
    """
    said: float | None = None
    while True:
        await trio.sleep(RELOAD_S)
        now = trio.current_time()
        fault = await trio.to_thread.run_sync(tokens.look, now)
        if fault and (said is None or now - said >= _FAULT_PAUSE_S):
            log(logging.ERROR, "the changed token file is ignored", error=fault)
            said = now
        elif not fault and said is not None:
            log(logging.INFO, "the token file is valid again")
            said = None


async def _watch_barrier(barrier: StartupBarrier) -> None:
    """Say that publishers wait, and when they were let in without a catch-up."""
    if barrier.passed:
        return
    log(logging.INFO, "publishing waits for the first catch-up", most_ms=barrier.left_ms())
    await trio.sleep(barrier.left_ms() / 1000)
    if not barrier.passed:
        log(logging.WARNING, "publishing goes on without a catch-up; heads may be behind the peers")
