"""Histories of two to four relays with senders, subscribers and an archive: made, run and shrunk.

Usage: ``python tests/model/model_histories.py [--histories 500] [--steps 100] [--seed 0]``; a
difference is printed as the shortest history found that still has it, and ends with exit code 1.
"""

import argparse
import logging
import random
import shutil
import signal
import sys
import tempfile
import time
import traceback
from collections import Counter
from concurrent.futures import ProcessPoolExecutor
from copy import deepcopy
from dataclasses import replace
from functools import partial
from multiprocessing import get_context
from pathlib import Path
from typing import Any, NamedTuple

import model_doors as doors
import pytest
from archives import archive_of
from model_relays import PARENT, START_WAIT_MS, TTL_MS, GrpcClient, Network, Relay
from model_truth import TOLERANCE_MS, Subscriber, Truth, row_of, slot_of

from luxrelay.archive.query.serving import ArchiveStore
from luxrelay.bus import Code, MsgHeader, SignatureScheme, SigningKey
from luxrelay.client import LaneSigner, Outgoing
from luxrelay.errors import ClientRefusedError, SyncUnreachableError
from luxrelay.gossip import RelayMessage, Validate
from luxrelay.gossip.batch import HeaderBatch, is_batch
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.core.commit.batch import Commit
from luxrelay.sync import PublishItem
from luxrelay.sync.following import SubscribeWanted
from luxrelay.sync.rpc.config import SyncServerConfig

KEYS = [SigningKey.from_seed(SignatureScheme.ED25519, bytes([n]) * 32) for n in (1, 2, 3)]
LANES = [LaneSigner(key, PARENT).namespace_id for key in KEYS]
STORES = {
    "roomy": "",
    "evicting": 'namespace_quota_bytes = 12000\nwhen_full = "evict"',
    "refusing": 'namespace_quota_bytes = 12000\nwhen_full = "refuse"',
}
MEMORY = Path("/dev/shm")  # noqa: S108  syncs are modelled, so no disk is needed
CPU_S, ENDLESS = 120, "no end"
"""Seconds of CPU for a history, which takes about ten, and the finding after them."""
STEPS = {
    # Name: weight, and the values that it may have.
    "publish": (18, (1, 1, 2, 3, 8)),
    "publish_unheard": (10, (1, 2, 3, 8)),
    "publish_again": (3, (1, 4)),
    "ask_head": (7, (0, 1)),
    "deliver": (5, (1, 2, 99)),
    "catch_up": (12, (0,)),
    "reconcile": (7, (0,)),
    "wait": (14, (1, 3, 11, 25, 400, 1_200, 1_800, 3_590)),
    "expire": (6, (0,)),
    "partition": (3, (0, 1)),
    "set_clock": (3, (0, 0, 0, 20, -20, 2_400, -2_400, 7_200)),
    "subscribe": (5, (0, 1)),
    "crash": (1.2, (0,)),
    "stop": (0.5, (0,)),
    "restore": (0.6, (0, 1)),
    "misuse_cursor": (1, (1, 2)),
    "run_commands": (1, (0,)),
    "archive": (0.7, (0,)),
}
LOSSES = {"lose_store": 2, "back_up": 3, "restore_older": 3}
"""Steps that every third history has besides, and their weights."""


class Step(NamedTuple):
    """A method of `World` with its arguments; a relay that is down starts for its step."""

    name: str
    relay: int
    lane: int
    value: int


class History(NamedTuple):
    """The store of each relay, and what happens."""

    stores: list[str]
    steps: list[tuple[str, int, int, int]]


def history_of(seed: int, length: int) -> History:
    """Return a history; each leaves some kinds of step out, so that the others go deeper."""
    rng = random.Random(seed)
    stores = rng.choices(list(STORES), (6, 3, 1), k=rng.randint(2, 4))
    weights = [weight * rng.choice((0, 1, 1, 1, 2)) for weight, _ in STEPS.values()]
    weights[0] = STEPS["publish"][0]
    lanes = rng.randint(1, len(LANES))
    steps = [
        (name, rng.randrange(len(stores)), rng.randrange(lanes), rng.choice(STEPS[name][1]))
        for name in rng.choices(list(STEPS), weights, k=length)
    ]
    if seed % 3 == 2:
        for at in sorted(rng.sample(range(length), length // 16)):
            (name,) = rng.choices(list(LOSSES), list(LOSSES.values()))
            steps[at] = name, rng.randrange(2), 0, 0  # of two relays, so that copies get used
    return History(stores, steps)


class World:
    """The relays with what is true of each; a method for each kind of step."""

    def __init__(self, network: Network, folder: Path, stores: list[str]) -> None:
        self.network, self.folder = network, folder
        self.seen: Counter[str] = Counter()
        """What happened how often: a model in which nothing happens finds nothing."""
        names = [f"relay.invalid:{number + 1}" for number in range(len(stores))]
        self.truths: dict[Relay, Truth] = {}
        for name, kind in zip(names, stores, strict=True):
            peers = [other for other in names if other != name]
            relay = Relay(network, folder / name[-1], name, peers, STORES[kind])
            self.truths[relay] = Truth(tight=kind != "roomy")
        self.next_seq = dict.fromkeys(LANES, 1)
        self.signed: dict[bytes, list[Outgoing]] = {lane: [] for lane in LANES}
        self.delayed: dict[Relay, list[tuple[Relay, Validate]]] = {r: [] for r in self.truths}
        self.subscribers = [Subscriber(), Subscriber()]
        self.archived = Truth()
        self.copies: dict[Relay, Truth] = {}
        """What was true of each relay when its store was last copied."""

    def take(self, step: Step) -> None:
        """Do a step; then ask subscribers, and the doors of each relay that it concerns."""
        relay, lane = list(self.truths)[step.relay], LANES[step.lane]
        self.rng = random.Random(f"{step} {self.next_seq[lane]}")
        self.start(relay)
        try:
            getattr(self, step.name)(relay, lane, step.value)
            self._listen()
            self._check(relay, lane)
        finally:
            if self.network.failures:
                raise self.network.failures[0]

    def _listen(self) -> None:
        for relay, truth in self.truths.items():
            subscribers = [each for each in self.subscribers if each.relay is relay]
            if subscribers:
                relay.wake_subscribers()
            for subscriber in subscribers:
                subscriber.listen(truth, self.seen)

    def _check(self, relay: Relay, lane: Any) -> None:
        for each, truth in self.truths.items():
            if each.up and (each is relay or truth.fresh):
                doors.check_heads(each, truth, lane)
                doors.check_pages(each, truth, lane, self.rng)
                doors.check_receipts(each, truth, self.rng, self.seen)
            truth.fresh.clear()
            truth.displaced.clear()
            truth.rivals.clear()

    def start(self, relay: Relay) -> None:
        """Start a relay that is down, with the model looking on at its doors."""
        if relay.up:
            return
        relay.start()
        truth, parts = self.truths[relay], relay.parts
        truth.receipts.clear()
        truth.waiters.clear()
        truth.started_ms, truth.gone = self.network.passed_ms, 0
        truth.caught_up = truth.jumped = False
        truth.believed_ms = relay.now_ms - self.network.now_ms()
        parts.ingest.commit = partial(self._commit, relay, parts.ingest.commit)
        sink = parts.catch_up.context.sink
        sink.skip_to = partial(self._skipped, relay, sink.skip_to)
        doors.check_heads(relay, truth, LANES[0])

    def _commit(self, relay: Relay, real: Any, parts: Any) -> Commit:
        commit = real(parts)
        try:
            if all(verdict.code is not Code.CATCHING_UP for verdict in commit.verdicts):
                self._came(relay, commit)
        except AssertionError as error:  # the node would answer with a status, and go on
            self.network.failures.append(error)
        return commit

    def _came(self, relay: Relay, commit: Commit) -> None:
        truth, now_ms, door = self.truths[relay], relay.now_ms, commit.origin.value
        found = [
            row_of(header, blob, now_ms)
            for header, blob in zip(commit.batch.headers, commit.batch.blobs, strict=True)
        ]
        evicted, replaced = truth.tight and self._counted(relay) > truth.gone, []
        held = [truth.serves(each.header, now_ms) for each in found]
        if door == "publish":
            truth.note_turn(found[0], [verdict.code for verdict in commit.verdicts], now_ms)
        for each, verdict, was_held in zip(found, commit.verdicts, held, strict=True):
            self.seen[f"{door} {verdict.code.name.lower()}"] += 1
            if verdict.accepted and slot_of(each.header) in truth.rows:
                replaced.append(slot_of(each.header))
            if door != "publish" and was_held and verdict.code is Code.DUPLICATE:
                continue  # a batch is judged before it is written, and may bring the winner too
            rivals = sum(slot_of(other.header) == slot_of(each.header) for other in found)
            # The first of a batch keeps the slot, also when it then finds no room.
            follows_rival = door == "publish" and rivals > 1 and verdict.code is Code.CONTENTION
            regresses = door != "sync" and self._regresses(each.header, verdict.code)
            if not (follows_rival or regresses):
                truth.judged(door, each, verdict, now_ms, evicted=evicted)
            if door == "publish":
                truth.note_stop(each.header, verdict.code)
        truth.stops.clear()
        if truth.tight:
            self._made_room(relay, replaced if evicted else [])

    def _regresses(self, header: MsgHeader, code: Code) -> bool:
        """Return whether a refusal may be for a predecessor with a later timestamp (H13)."""
        others = (MsgHeader.decode(each.header) for each in self.signed[header.namespace_id])
        return code is Code.TIMESTAMP_INVALID and any(
            other.seq < header.seq and other.timestamp > header.timestamp for other in others
        )

    @staticmethod
    def _counted(relay: Relay) -> int:
        stats = relay.parts.store.stats()
        return stats.removed + sum(stats.evicted.values())

    def _made_room(self, relay: Relay, replaced: list[Any]) -> None:
        """Learn what a full relay chose; a ``replaced`` row may have gone before its rival came."""
        truth, store = self.truths[relay], relay.parts.store
        gone = [slot for slot, row in truth.rows.items() if not store.has(row.header.content_id)]
        assert truth.tight or not gone, "a relay with room has lost messages"
        truth.forget(gone)
        self.seen["evicted"] += len(gone)
        counted = self._counted(relay)
        assert 0 <= counted - truth.gone <= len(replaced), f"{counted} of {truth.gone} are counted"
        truth.gone = counted
        for lane, seq in replaced:
            if truth.floor[lane] < seq == store.head(lane).floor:
                truth.floor[lane] = seq

    def _skipped(self, relay: Relay, skip_to: Any, lane: Any, parent: Any, seq: int) -> None:
        """Only what no peer has is passed over, and the floor stays: that is no proof of expiry."""
        truth = self.truths[relay]
        for peer in self._peers(relay):
            served = self.truths[peer].served(lane, max(peer.now_ms, relay.now_ms))
            had = [
                s for s in served if truth.floor[lane] < s <= seq and (lane, s) not in truth.rows
            ]
            assert not had, f"{had} are passed over, and a peer has them"
        skip_to(lane, parent, seq)
        assert relay.parts.store.head(lane).floor == truth.floor[lane], "a hole is given up"
        self.seen["holes that no peer has"] += 1

    def _peers(self, relay: Relay) -> list[Relay]:
        reaches = partial(self.network.reaches, relay.name)
        return [each for each in self.truths if each is not relay and reaches(each.name)]

    def _waits(self, relay: Relay) -> bool:
        """Return whether senders have to wait for the first catch-up."""
        truth = self.truths[relay]
        return not truth.caught_up and self.network.passed_ms < truth.started_ms + START_WAIT_MS

    def publish(self, relay: Relay, lane: Any, count: int) -> None:
        """Publish; gossip reaches the peers at once."""
        before = {each: len(waiting) for each, waiting in self.delayed.items()}
        self.publish_unheard(relay, lane, count)
        for each, waiting in self.delayed.items():
            self._gossip(each, waiting[before[each] :])
            del waiting[before[each] :]

    def publish_unheard(self, relay: Relay, lane: Any, count: int) -> None:
        """Publish with the relay's clock; its gossip is late or lost."""
        signer = LaneSigner(KEYS[LANES.index(lane)], PARENT, next_seq=self.next_seq[lane])
        numbers = range(len(self.signed[lane]), len(self.signed[lane]) + count)
        batch = [signer.sign(b"%d" % number, relay.now_ms) for number in numbers]
        self.signed[lane] += batch
        if self._send(relay, batch):
            self.next_seq[lane] = signer.next_seq

    def publish_again(self, relay: Relay, lane: Any, count: int) -> None:
        """Send the last messages once more, as after a lost answer."""
        if self.signed[lane]:
            self._send(relay, self.signed[lane][-count:])

    def _send(self, relay: Relay, batch: list[Outgoing]) -> bool:
        truth, waits = self.truths[relay], self._waits(relay)
        items = [PublishItem(header=m.header, blob=m.blob, parent_id=PARENT) for m in batch]
        by_http = self.rng.random() < 0.5
        receipts = relay.http.publish(batch) if by_http else relay.grpc.publish(items)
        for message, receipt in zip(batch, receipts, strict=True):
            header = MsgHeader.decode(message.header)
            assert (receipt.code == Code.CATCHING_UP) == waits, "publishing and the first catch-up"
            held = truth.serves(header, relay.now_ms)
            if receipt.code == Code.DUPLICATE and (loser := truth.losers.get(header.content_id)):
                held |= loser.expires_at > relay.now_ms  # readers get it, so it is not signed again
            assert receipt.stored == held or header in truth.fresh, f"stored is not {held}"
            if receipt.stored:
                truth.receipts.setdefault(header.digest, row_of(header, b"", relay.now_ms))
        spread, self.network.spread = self.network.spread, []
        for topic, data in spread:
            peer, message = relay.parts.host.peer_id, RelayMessage.decode(data)
            items = [Validate(token=0, peer=peer, topic=topic, message=message, data=data)]
            if is_batch(data):  # a router may ask about any of its entries, so each can be late
                sent = HeaderBatch.decode(message.payload)
                items = [replace(items[0], batch=replace(sent, entries=[e])) for e in sent.entries]
            for other in self._peers(relay) if PARENT.hex() in topic else ():
                self.delayed[other] += [(relay, item) for item in items]
        return any(receipt.stored for receipt in receipts)

    def deliver(self, relay: Relay, _lane: Any, count: int) -> None:
        """Late gossip arrives, the newest first."""
        waiting = self.delayed[relay]
        self._gossip(relay, waiting[-count:][::-1])
        del waiting[-count:]

    def _gossip(self, relay: Relay, batch: list[tuple[Relay, Validate]]) -> None:
        items = [item for by, item in batch if self.network.reaches(by.name, relay.name)]
        if items:
            with self.network.at(relay.name):
                relay.parts.gossip_ingest.read(items)

    def ask_head(self, relay: Relay, lane: Any, by_http: int) -> None:
        """The sender has lost its position, and goes on behind the relay's head."""
        try:
            latest = (relay.http.head if by_http else relay.grpc.get_head)(lane).latest_seq
        except ClientRefusedError, SyncUnreachableError:
            assert self._waits(relay), "no head although the relay has caught up"
            self.seen["heads withheld"] += 1
        else:
            assert not self._waits(relay), "a head for signing before the first catch-up"
            assert latest == self.truths[relay].latest[lane], "the head for signing"
            self.next_seq[lane] = latest + 1

    def catch_up(self, relay: Relay, *_: Any) -> None:
        """One round with the peers that it reaches."""
        with self.network.at(relay.name):
            relay.parts.catch_up.loop.once()
        self.truths[relay].caught_up |= bool(self._peers(relay))

    def reconcile(self, relay: Relay, *_: Any) -> None:
        """One comparison of sets with each peer."""
        with self.network.at(relay.name):
            for client in relay.parts.catch_up.context.peers.clients():
                if self.network.reaches(relay.name, client.address):
                    assert relay.parts.catch_up.reconciler._reconciled_with(client), (
                        "a comparison failed"
                    )

    def wait(self, _relay: Relay, _lane: Any, seconds: int) -> None:
        """Time passes."""
        self.network.passed_ms += 1000 * seconds

    def expire(self, relay: Relay, *_: Any) -> None:
        """One deletion cycle; the first after a jump of the clock deletes nothing by age (P43)."""
        truth = self.truths[relay]
        paused = relay.parts.store.expire(relay.now_ms, self.network.monotonic()).paused
        if truth.believed_ms is not None:
            moved_ms = relay.now_ms - self.network.now_ms() - truth.believed_ms
            assert paused == (abs(moved_ms) > 300_000), "deletion and a clock that jumped"
        if paused:
            truth.believed_ms = None
        else:
            before = truth.gone
            truth.expire(relay.now_ms)
            self.seen["expired"] += truth.gone - before
        self._made_room(relay, [])

    def partition(self, relay: Relay, _lane: Any, begins: int) -> None:
        """The relay changes sides, or all are together again."""
        self.network.cut = self.network.cut ^ {relay.name} if begins else set()

    def set_clock(self, relay: Relay, _lane: Any, seconds: int) -> None:
        """Its wall clock is wrong by so much from now on."""
        self.truths[relay].jumped |= relay.now_ms != self.network.now_ms() + 1000 * seconds
        self.network.offsets_ms[relay.name] = 1000 * seconds

    def subscribe(self, relay: Relay, _lane: Any, number: int) -> None:
        """A subscriber moves here; it gets what is behind its positions or in its gaps."""
        subscriber, truth = self.subscribers[number], self.truths[relay]
        subscriber.leave()
        if subscriber.gaps.ranges and self._waits(relay):
            return  # the client asks for a head before it fills a gap, and is held
        positions = dict(subscriber.positions)
        holes = {
            (n, s) for n, first, last in subscriber.gaps.spans() for s in range(first, last + 1)
        }
        wanted = SubscribeWanted(
            namespaces=[PARENT], positions=positions, gap_wait_ms=0, displaced=True
        )
        subscriber.relay = relay
        subscriber.events = relay.grpc.subscribe(wanted, gaps=subscriber.gaps)
        subscriber.replay(truth, self.seen)
        self._listen()
        for lane in LANES:
            for seq, row in truth.served(lane, relay.now_ms).items():
                if seq > positions.get(lane, 0) or (lane, seq) in holes:
                    assert row.header.content_id in subscriber.told, f"{seq} is not replayed"

    def _hang_up(self, relay: Relay) -> None:
        for subscriber in self.subscribers:
            if subscriber.relay is relay:
                subscriber.leave()
        for each in self.truths:
            if each.up:
                each.parts.catch_up.close()  # the relay comes back on another port

    def stop(self, relay: Relay, *_: Any) -> None:
        """End it in order."""
        self._hang_up(relay)
        relay.stop()

    def crash(self, relay: Relay, *_: Any) -> None:
        """Cut its power; the truth stays as it is."""
        self._hang_up(relay)
        relay.crash()
        self.seen["crashes"] += 1

    def restore(self, relay: Relay, _lane: Any, by_repair: int) -> None:
        """Go on in a folder that export and import, or repair, have made."""
        self.stop(relay)
        truth, old = self.truths[relay], relay.data.rename(relay.data.with_name("old"))
        # Import refuses what comes from the future, and says so.
        ahead = any(
            row.header.timestamp > relay.now_ms + TOLERANCE_MS for row in truth.rows.values()
        )
        with self.network.at(relay.name):
            if by_repair or ahead or truth.jumped:
                doors.command("store", "repair", old, "--out", relay.data)
            else:
                file = old / "backup.jsonl"
                doors.command("store", "export", old, "--with-state", "--out", file)
                doors.command("store", "import", relay.data, file, "--with-state")
                truth.expire(relay.now_ms)
                relay.token = ""
        shutil.rmtree(old)
        self.seen["restores"] += 1

    def lose_store(self, relay: Relay, *_: Any) -> None:
        """Go on with the same identity and no store."""
        self.stop(relay)
        shutil.rmtree(relay.store)
        self.truths[relay] = Truth(tight=self.truths[relay].tight)
        self.seen["stores lost"] += 1

    def back_up(self, relay: Relay, *_: Any) -> None:
        """Stop it, and copy the folder of its store."""
        self.stop(relay)
        copy = relay.data.with_name("copy")
        shutil.rmtree(copy, ignore_errors=True)
        shutil.copytree(relay.store, copy)
        self.copies[relay] = deepcopy(self.truths[relay])

    def restore_older(self, relay: Relay, *_: Any) -> None:
        """Go on with the last copy, and without what came since; make a copy if there is none."""
        if relay not in self.copies:
            self.back_up(relay)
            return
        self.stop(relay)
        shutil.rmtree(relay.store)
        shutil.copytree(relay.data.with_name("copy"), relay.store)
        lost = self.truths[relay].rows.keys() - self.copies[relay].rows.keys()
        self.truths[relay] = deepcopy(self.copies[relay])
        self.seen["rows lost to an older copy"] += len(lost)

    def misuse_cursor(self, relay: Relay, lane: Any, distance: int) -> None:
        """Ask for one lane with the cursor of another."""
        other = LANES[LANES.index(lane) - distance]
        self.seen["foreign cursors"] += doors.check_cursor(relay, lane, other)

    def run_commands(self, relay: Relay, lane: Any, _: int) -> None:
        """Ask by the command."""
        doors.check_commands(relay, self.truths[relay], lane)

    def archive(self, relay: Relay, lane: Any, _: int) -> None:
        """Append what lies behind the archive's positions to Delta, and ask the archive's port."""
        truth, archived, new = self.truths[relay], self.archived, []
        for name in LANES:
            after = archived.latest[name]
            page = relay.grpc.sync_page(name, after, held=True)
            rows = {seq: row for seq, row in truth.served(name, 0).items() if seq > after}
            assert [each.seq for each in page.messages] == list(rows), "rows for the archive"
            archived.rows |= {(name, seq): row for seq, row in rows.items()}
            archived.latest[name] = max(rows, default=after)
            new += page.messages
        if not new:
            return
        self.seen["archived"] += len(new)
        store = ArchiveStore(archive_of(self.folder / "archive", new, roots=False))
        config = SyncServerConfig(host="127.0.0.1", port=0)
        server = RelaySyncServer(store, config, clock_ms=self.network.now_ms)
        try:
            with GrpcClient(f"127.0.0.1:{server.start()}") as client:
                query = doors.any_query(lane, archived, self.rng)
                read = doors.read_by_grpc(client, query)
            doors.check_read(read, query, archived.served(lane, 0), archived.latest[lane])
        finally:
            server.stop()

    def converge(self) -> None:
        """With links and clocks mended, relays with room hold every winner, and nothing moves."""
        numbers = range(len(self.truths))
        self.network.cut = set()
        for number in numbers:
            self.take(Step("set_clock", number, 0, 0))
        self.take(Step("wait", 0, 0, 60))
        # Heads claim expired rows until a cycle deletes them; a restart ends its pause (P43).
        for number, truth in enumerate(self.truths.values()):
            if truth.believed_ms is None or abs(truth.believed_ms) > TOLERANCE_MS:
                self.take(Step("stop", number, 0, 0))
            self.take(Step("expire", number, 0, 0))
        for _ in range(6):
            before = self._fetched()
            for number in numbers:
                self.take(Step("catch_up", number, 0, 0))
                self.take(Step("reconcile", number, 0, 0))
            if self._fetched() == before:
                break
        else:
            raise AssertionError(f"after five rounds still {self._fetched() - before}")
        now_ms = self.network.now_ms()
        window = range(now_ms - TTL_MS + 2 * TOLERANCE_MS, now_ms - 2 * TOLERANCE_MS)
        for truth in (each for each in self.truths.values() if not each.tight):
            for slot, row in (item for each in self.truths.values() for item in each.rows.items()):
                if row.header.timestamp in window:
                    assert slot in truth.rows, f"{slot[1]} never comes"
                    own = truth.rows[slot].header
                    wins = own.content_id <= row.header.content_id
                    assert wins, f"the winner of {slot[1]} never comes"

    def _fetched(self) -> Counter[str]:
        return Counter({name: n for name, n in self.seen.items() if name.startswith("sync ")})


def run(history: History) -> Counter[str]:
    """Return what happened in a history; raises at the first difference."""

    def inside(patch: pytest.MonkeyPatch, folder: Path) -> Counter[str]:
        world = World(Network(patch), folder, history.stores)
        try:
            for relay in world.truths:
                world.start(relay)
            world.network.passed_ms += START_WAIT_MS
            for step in history.steps:
                world.take(Step(*step))
            world.converge()
            for relay in world.truths:
                assert not (findings := relay.parts.store.verify()), findings
        finally:
            for relay in world.truths:
                if relay.up:
                    world.stop(relay)
        return world.seen

    with (
        tempfile.TemporaryDirectory(dir=MEMORY if MEMORY.is_dir() else None) as folder,
        pytest.MonkeyPatch.context() as patch,
    ):
        patch.setattr(logging.getLogger("luxrelay"), "handlers", [logging.NullHandler()])
        return inside(patch, Path(folder))


class Endless(BaseException):
    """A history has used up its time; no handler of the product may take this for its own."""


def _end(*_: object) -> None:
    raise Endless


def difference(history: History) -> tuple[str, str] | Counter[str]:
    """Return where a history fails and with which words, or what happened in it."""
    before = signal.signal(signal.SIGPROF, _end)
    signal.setitimer(signal.ITIMER_PROF, CPU_S)
    try:
        return run(history)
    except Endless:
        return ENDLESS, traceback.format_exc()
    except Exception as error:  # noqa: BLE001  whatever a door raises is a finding
        place = traceback.extract_tb(error.__traceback__)[-1]
        return f"{Path(place.filename).name}:{place.lineno}", f"{error!r:.600}"
    finally:
        signal.setitimer(signal.ITIMER_PROF, 0)
        signal.signal(signal.SIGPROF, before)


def shrunk(history: History, place: str) -> History:
    """Return the history without the steps that its failure at ``place`` does not need."""
    size = len(history.steps)
    while size > 1:
        size = (size + 1) // 2
        for start in reversed(range(0, len(history.steps), size)):
            less = history._replace(steps=history.steps[:start] + history.steps[start + size :])
            if difference(less)[0] == place:
                history = less
    return history


def main() -> int:
    """Run histories; print each kind of difference once."""
    parser = argparse.ArgumentParser(description=__doc__)
    for name, default in (("histories", 500), ("steps", 100), ("seed", 0), ("jobs", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    wanted, began = parser.parse_args(), time.monotonic()
    seeds = range(wanted.seed, wanted.seed + wanted.histories)
    histories = [history_of(seed, wanted.steps) for seed in seeds]
    seen, failed = Counter[str](), Counter[str]()
    with ProcessPoolExecutor(wanted.jobs, get_context("spawn")) as pool:
        for seed, found in zip(seeds, pool.map(difference, histories), strict=True):
            if isinstance(found, Counter):
                seen += found
                continue
            print(f"seed {seed}:", *found, flush=True)
            failed[found[0]] += 1
            if failed[found[0]] == 1 and found[0] != ENDLESS:
                short = shrunk(history_of(seed, wanted.steps), found[0])
                print(f"  {short}\n  {difference(short)[1]}", flush=True)
    print(", ".join(f"{count:,} {name}" for name, count in sorted(seen.items())))
    print(
        f"{len(seeds):,} histories of {wanted.steps} steps, {failed.total()} with a difference, "
        f"{time.monotonic() - began:.0f} s"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
