"""`Groups`: the consumer groups of one relay."""

import logging
import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from dataclasses import replace
from functools import partial, reduce
from typing import Final

import trio

from luxrelay.bus import ContentId, NamespaceId, topic_namespace
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.model.groups import DEAD_LETTERS, RESET_MS_MIN, JoinRequest
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.errors import GatewayError
from luxrelay.node.core.access.auth import Caller, Scope, authorize
from luxrelay.node.core.fitness.rules import REFILL
from luxrelay.node.core.groups import access
from luxrelay.node.core.groups.coordination.driver import Coordination
from luxrelay.node.core.groups.letters.dead_letters import SHARED, DeadLetters
from luxrelay.node.core.groups.letters.retried import RetriedLetters, runs_of
from luxrelay.node.core.groups.letters.retries import receipt_of
from luxrelay.node.core.groups.membership import Member, Membership, MemberSink, cannot_read
from luxrelay.node.core.groups.peers.exchange import GroupOffer
from luxrelay.node.core.groups.peers.replication import Replication
from luxrelay.node.core.groups.runner import GroupRunner
from luxrelay.node.core.groups.storage.database import OpenFiles
from luxrelay.node.core.groups.storage.file import GroupFile
from luxrelay.node.core.groups.storage.folder import load_folder, load_group, write_deleted
from luxrelay.node.core.groups.storage.restores import CLAIM_S, Restores
from luxrelay.node.core.groups.storage.saved_group import SavedGroup
from luxrelay.node.core.groups.values import (
    TIME_MS_MAX,
    Counts,
    Generation,
    GroupKey,
    GroupRecord,
    GroupSettings,
    GroupStatus,
    Park,
    RetriedRange,
    RetryReceipt,
    is_visitor,
)
from luxrelay.node.core.groups.waiting.id_room import STORE_PART, VISITORS_PART, IdRoom
from luxrelay.node.core.limits.refusals import busy_refusal
from luxrelay.node.core.limits.work import WorkerPool
from luxrelay.node.core.log import field_log
from luxrelay.node.core.parts import RelayParts
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.net.guarded import Faults
from luxrelay.node.net.scopes import ReadyReport
from luxrelay.node.store import NamespaceHead
from luxrelay.node.store.queues import Releasable

_LOGGER: Final = logging.getLogger("luxrelay.node.gateway")
log = field_log(_LOGGER)

DELETED_MAX: Final = 1024
"""Deleted groups that are remembered, so that a peer that was away does not bring them back."""
ABANDONED_CHECK_S: Final = 5.0
_JOIN_WAIT_S: Final = 3.0
"""How long a join waits for the refill before it is refused."""
_LEAVING_S: Final = 0.01
_ALONE_S: Final = 5.0
"""How long after its start a relay waits for a peer to connect before it serves members."""
_ERASURE_RETRY_S: Final = 1.0


class Groups:
    """Loads, creates, merges and deletes groups; on the loop, unless a method says otherwise.

    Args:
        parts: The relay's parts.
        work: The relay's worker threads.
        with_topics: `Relay.with_topics`.

    """

    def __init__(
        self,
        parts: RelayParts,
        work: WorkerPool,
        with_topics: Callable[[Caller, Iterable[str]], Caller],
    ) -> None:
        self._parts, self._work, self._with_topics = parts, work, with_topics
        self.runners: dict[GroupKey, GroupRunner] = {}
        self.deleted: dict[GroupKey, Generation] = {}
        self.retried = RetriedLetters(parts)
        self._letters = DeadLetters(parts, self.retried)
        self._replication = Replication(self, parts)
        self._coordination = (
            Coordination(self, parts, parts.group_peers, self._replication)
            if parts.group_peers is not None and parts.group_peers.listed
            else None
        )
        store_bytes = parts.store.config.max_storage_bytes
        self._id_room = IdRoom(store_bytes, STORE_PART)
        self._visitors_id_room = IdRoom(store_bytes, VISITORS_PART)
        self._queues: Mapping[NamespaceId, tuple[str, Collection[str]]] = {}
        """The name and the groups of each queue, once its runners know that."""
        self._running: set[GroupRunner] = set()
        self._sessions: dict[trio.CancelScope, GroupRunner] = {}
        self._open_files = OpenFiles()
        self._restores = Restores(parts)
        self._started_at = 0.0
        self._changing = trio.Lock()
        """Held from looking a group up until it is joined, reset or deleted."""
        self._faults = Faults(logger=_LOGGER)
        self._nursery: trio.Nursery

    async def run(self, *, task_status: ReadyReport[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Load the saved groups, and serve all until cancelled.

        Raises:
            NodeError: a file cannot be read, or is of a later release.

        """
        parts, self._started_at = self._parts, trio.current_time()
        loaded = await trio.to_thread.run_sync(load_folder, parts.groups_folder, self._open_files)
        found, self.deleted, self.retried.runs = loaded
        await self._restores.look()
        async with trio.open_nursery() as self._nursery:
            for file, saved in found:
                # A deletion is recorded before its file is removed.
                if saved.record.generation >= self.deleted.get(saved.record.key, Generation()):
                    self.deleted.pop(saved.record.key, None)
                    repeats_ms = max(saved.repeats_ms, self._restores.repeats_ms)
                    self._start(file, replace(saved, repeats_ms=repeats_ms))
            await self._take_queues()
            self._nursery.start_soon(self._faults.keep, "group", self._follow_queues)
            parts.store.queues.released = self.released
            parts.store.queues.is_other = self._is_other
            self._nursery.start_soon(self._replication.run, self._faults)
            self._nursery.start_soon(self._faults.keep, "group", self._drop_abandoned)
            self._nursery.start_soon(self._faults.keep, "group", self._follow_erasures)
            if self._coordination is not None:
                self._nursery.start_soon(self._coordination.run, self._faults)
            await self._claim_folder()
            task_status.started(None)
            while True:
                await trio.sleep(CLAIM_S)
                await self._claim_folder()

    async def _claim_folder(self) -> None:
        await self._restores.claim(each.saver for each in self.runners.values())

    async def _follow_queues(self) -> None:
        changed = LoopWakeup()
        with self._parts.queues_changed.subscribed(changed.tell):
            while True:
                async with self._changing:
                    await self._take_queues()
                await changed.wait(math.inf)

    async def _follow_erasures(self) -> None:
        """Clear the groups after each erasure; the relay does not confirm it before."""
        eraser, swept = self._parts.store.eraser, LoopWakeup()
        with eraser.followed(swept.tell) as report:
            while True:
                changes, wait_s = eraser.changes, math.inf
                try:
                    for key in list(self.runners) if eraser.orders.count else ():
                        # A group may be deleted or started again meanwhile.
                        if (runner := self.runners.get(key)) is not None:
                            await runner.forget_erased()
                    report(changes)
                except GatewayError:  # the erasure then warns that it has not finished
                    wait_s = _ERASURE_RETRY_S
                await swept.wait(wait_s)

    async def _take_queues(self) -> None:
        queues = dict(self._parts.queues)
        for (topic, name), runner in list(self.runners.items()):
            if runner.is_queue != (name in queues.get(topic, ())):
                await self._restart(runner)
        # A queue's groups exist before their first member, so that their backlog is counted.
        for key in ((topic, name) for topic, names in queues.items() for name in names):
            if key not in self.runners:
                await self._create(self._new_record(key))
        self._queues = {topic_namespace(topic): (topic, x) for topic, x in queues.items()}

    async def _restart(self, runner: GroupRunner) -> None:
        """Load a group again from its file; its members join again, and keep their jobs."""
        for session in [scope for scope, each in self._sessions.items() if each is runner]:
            session.cancel()
        while runner in self._sessions.values():  # noqa: ASYNC110  they end within a few turns
            await trio.sleep(_LEAVING_S)
        await runner.saver.save(whole=True)
        self._stop(runner)
        while runner in self._running:  # noqa: ASYNC110  until it has closed its file
            await trio.sleep(_LEAVING_S)
        loaded = await trio.to_thread.run_sync(load_group, self._open_files, runner.file.path)
        if loaded is not None:
            self._start(*loaded)

    def _start(self, file: GroupFile, saved: SavedGroup) -> GroupRunner:
        runner = self.runners[saved.record.key] = GroupRunner(
            self._parts,
            self._work,
            self._letters,
            file,
            saved,
            peers=self._replication,
            id_room=self._visitors_id_room if is_visitor(saved.record.owner) else self._id_room,
            role=self._coordination,
        )
        self._running.add(runner)
        self._nursery.start_soon(self._run, runner)
        return runner

    async def _run(self, runner: GroupRunner) -> None:
        try:
            await runner.run(self._faults)
        finally:
            self._running.discard(runner)

    # Members.

    async def serve(
        self,
        caller: Caller,
        request: JoinRequest,
        sink: MemberSink,
        *,
        task_status: ReadyReport[Member],
        hops: int = 0,
    ) -> None:
        """Be a member of a group, which is created if need be, until cancelled.

        Args:
            caller: Whose token it has.
            request: Which group.
            sink: Gets its messages.
            task_status: Gets what takes its reports.
            hops: How many relays have passed it on; 0 for a client of this one.

        Raises:
            GatewayError: the caller may not join, a limit is reached, the disk refuses, the relay
                refuses members, now or later, or the group's coordinator changes.

        """
        access.require_reader(self._with_topics(caller, [request.topic]), request.topic)
        key, coordination = (request.topic, request.group), self._coordination
        if not hops:
            await self._wait_for_refill()
            if (runner := self.runners.get(key)) is not None and runner.record.created_ms:
                named = access.settings_given(request)
                sink.previous = {name: getattr(runner.record.settings, name) for name in named}
        # An unfit relay gives up its groups, but may be the only way between two others.
        with nullcontext() if hops else self._parts.fitness.serving(Service.GROUPS):
            if coordination is None:
                await self._serve_here(caller, request, sink, task_status)
                return
            if not hops:  # a join that will be refused must not make this relay the coordinator
                await self._settings(caller, request)
            with coordination.seat(key, hops) as seat:
                if (upstream := await coordination.place(key, seat)) is None:
                    await self._serve_here(caller, request, sink, task_status)
                else:
                    await upstream.serve(caller, request, sink, hops, task_status)

    async def _serve_here(
        self, caller: Caller, request: JoinRequest, sink: MemberSink, joined: ReadyReport[Member]
    ) -> None:
        async with self._changing:
            runner = await self._admit(caller, request)
            runner.letters.tokens.add(caller)
            membership = Membership(runner, caller, request)
        try:
            with trio.CancelScope() as session:
                self._sessions[session] = runner
                await membership.serve(sink, joined)
        finally:
            del self._sessions[session]
        what = "the topic has become a queue for the group, or ceased to be one"
        raise GatewayError(what, where="group", hint="join again", code="gateway.busy")

    def renew(
        self, before: Caller, caller: Caller, request: JoinRequest, member: Member | None
    ) -> None:
        """Replace the token of a member; raises `GatewayError` if the new one could not join."""
        if member is not None:  # first, so that the old token ends whatever follows
            member.renew(caller)
        if (runner := self.runners.get((request.topic, request.group))) is not None:
            runner.letters.tokens.discard(before)
        access.require_reader(self._with_topics(caller, [request.topic]), request.topic)
        if access.owner_of(caller) != access.owner_of(before):
            raise GatewayError("the group belongs to another token", code="gateway.scope")
        if runner is not None:
            access.require_owner(caller, runner.record)  # its join may still be undecided
            if letters := runner.record.settings.dead_letters:
                access.require_dead_letters(caller, letters)
            runner.letters.tokens.add(caller)

    async def _wait_for_refill(self) -> None:
        """Refuse members until the relay knows what they have finished at its peers."""
        peers, alone_at = self._parts.group_peers, self._started_at + _ALONE_S
        fitness = self._parts.fitness
        with trio.move_on_after(_JOIN_WAIT_S):
            while peers is not None and peers.listed and REFILL in fitness.current.troubles:
                if not self._replication.connected()[0] and alone_at <= trio.current_time():
                    break
                await trio.sleep(_JOIN_WAIT_S / 100)
            return
        raise GatewayError(
            "the relay is fetching the progress of groups from its peers",
            where="join",
            hint="try again shortly, or at another relay",
            code="gateway.busy",
        )

    async def _settings(self, caller: Caller, request: JoinRequest) -> GroupSettings:
        """Return the settings that a join would leave; raises `GatewayError` to refuse it."""
        runner = self.runners.get((request.topic, request.group))
        record, most = (
            None if runner is None else runner.record,
            self._parts.config.group_members_max,
        )
        if runner is None:
            self._require_room(access.owner_of(caller))
            self._require_past(request.start_ms, "join.start")
        else:
            access.require_owner(caller, runner.record)
            if trio.current_time() < runner.failure[1]:
                raise cannot_read(runner.failure[0])
            runner.keys.require_same_hashes(request)
            if runner.members >= most and not runner.has_member(request.member):
                raise busy_refusal("group_members_max", f"the group has {most} members")
        caller = self._with_topics(caller, access.topics_named(request, record))
        before = GroupSettings() if record is None else record.settings
        if request.dead_letters and self._parts.is_shared(request.dead_letters):
            hint = f"choose a private topic, or one whose name ends in {DEAD_LETTERS}"
            raise GatewayError(SHARED, where="join.deadLetters", hint=hint)
        hosts = partial(self._parts.hosted.asked, trusted=caller.trusted)
        return await self._work.run(partial(access.settings_for, caller, request, before, hosts))

    async def _admit(self, caller: Caller, request: JoinRequest) -> GroupRunner:
        settings = await self._settings(caller, request)
        runner = self.runners.get((request.topic, request.group))
        now_ms, owner = self._parts.clock_ms(), access.owner_of(caller)
        if runner is None:
            new = self._new_record((request.topic, request.group))
            latest = request.latest and not request.member_since_ms
            new = replace(new, owner=owner, settings=settings, created_ms=now_ms, latest=latest)
            runner = await self._create(new, start_ms=request.start_ms)
        record = runner.record
        if not record.created_ms:
            record = replace(record, owner=owner, settings=settings, created_ms=now_ms)
        elif settings != record.settings:
            configured_ms = max(now_ms, record.configured_ms + 1)
            record = replace(record, settings=settings, configured_ms=configured_ms)
        lost_until_ms = record.created_ms if 0 < request.member_since_ms < record.created_ms else 0
        if record.latest and lost_until_ms:
            # The group was lost, and a new member has created it again after unhandled messages.
            record = replace(record, created_ms=request.member_since_ms, latest=False)
            await runner.reset(record, latest=False)
        elif record != runner.record:
            await runner.configure(record)
        runner.keys.hear((), lost_until_ms)  # nobody knows what the lost group had finished
        return runner

    def _require_room(self, owner: str) -> None:
        config, owners = self._parts.config, self._owners_beside(owner)
        hint = "delete a group that is no longer used, or raise that limit"
        if len(owners) >= self._room_for(owner):
            whose = "end users have" if is_visitor(owner) else "the relay has"
            raise busy_refusal("groups_max", f"{whose} {len(owners)} groups", hint)
        if owner and (count := owners.count(owner)) >= config.user_groups_max:
            raise busy_refusal("user_groups_max", f"the token has {count} groups", hint)
        if owner and 2 * (count := len(owners) - owners.count("")) >= config.groups_max:
            raise busy_refusal("groups_max", f"restricted tokens have {count} groups", hint)

    def _owners_beside(self, owner: str) -> list[str]:
        """Return the owners of the groups that share a limit; visitors have one of their own."""
        owners = (each.record.owner for each in self.runners.values())
        return [each for each in owners if is_visitor(each) == is_visitor(owner)]

    def _room_for(self, owner: str) -> int:
        most = self._parts.config.groups_max
        return (most + 1) // 2 if is_visitor(owner) else most

    def _is_abandoned(self, record: GroupRecord, attended_ms: int) -> bool:
        """Return whether a visitor's group has had no member since before its topic's horizon."""
        horizon_ms = self._parts.store.horizon_ms(
            topic_namespace(record.topic), self._parts.clock_ms()
        )
        return is_visitor(record.owner) and 0 < attended_ms <= horizon_ms

    async def _drop_abandoned(self) -> None:
        """Each relay decides for itself, and leaves no deletion that could undo a later join."""
        while True:
            await trio.sleep(ABANDONED_CHECK_S)
            if REFILL in self._parts.fitness.current.troubles:  # a peer may know of members
                continue
            async with self._changing:
                for runner in list(self.runners.values()):
                    is_idle = not (runner.members or runner.overview.members_elsewhere())
                    if is_idle and self._is_abandoned(runner.record, runner.attended_ms):
                        with suppress(GatewayError):  # it is logged, and tried again
                            await runner.saver.delete()
                            self._stop(runner)

    def _new_record(self, key: GroupKey) -> GroupRecord:
        """Return a group that nobody has joined."""
        generation = self.deleted[key].after() if key in self.deleted else Generation()
        return GroupRecord(
            topic=key[0],
            name=key[1],
            owner="",
            settings=GroupSettings(),
            created_ms=0,
            generation=generation,
        )

    async def _create(
        self, record: GroupRecord, *, of_peer: bool = False, start_ms: int = 0
    ) -> GroupRunner:
        now_ms = self._parts.clock_ms()
        saved = SavedGroup(record=record, store_id="", checked_ms=now_ms, counts=Counts(), lanes={})
        file = GroupFile.new(self._parts.groups_folder, record.key, self._open_files)
        runner = self._start(file, saved)
        try:
            # What a peer has left out comes with its progress.
            await runner.reset(record, latest=record.latest and not of_peer, start_ms=start_ms)
        except BaseException:
            # Its last save could otherwise meet the file of the next attempt.
            with trio.CancelScope(shield=True), suppress(GatewayError):
                await runner.saver.delete()
            self._stop(runner)
            raise
        self.deleted.pop(record.key, None)
        if not of_peer:  # it may have been created before, after the backup was made
            runner.keys.hear((), self._restores.repeats_ms)
        if len(self.runners) == 1:  # the folder may be new
            await self._claim_folder()
        log(logging.INFO, "a group was created", topic=record.topic, group=record.name)
        return runner

    def _stop(self, runner: GroupRunner) -> None:
        del self.runners[runner.record.key]
        runner.scope.cancel()

    # Peers.

    async def pull(self) -> str:
        """Fetch the progress of the peers' groups; return what is still missing."""
        return await self._replication.pull()

    def offer(self, key: GroupKey) -> GroupOffer | None:
        """Return a group without its lanes, as it is sent to peers; None for an unknown one."""
        if (runner := self.runners.get(key)) is not None:
            return runner.offer()
        if key in self.deleted:
            record = replace(self._new_record(key), generation=self.deleted[key])
            return GroupOffer(record, deleted=True)
        return None

    async def merge(self, offer: GroupOffer, peer: bytes = b"") -> GroupOffer | None:
        """Take a peer's group; return the answer, or None if the group is not ours.

        Raises:
            GatewayError: the disk refuses.

        """
        theirs = offer.record
        if not self._carries(theirs.topic):
            return None
        if (letters := theirs.settings.dead_letters) and not self._carries(letters):
            theirs = replace(theirs, settings=replace(theirs.settings, dead_letters=""))
        async with self._changing:
            runner = self.runners.get(theirs.key)
            known = runner.record.generation if runner else self.deleted.get(theirs.key)
            is_newer = known is None or theirs.generation > known
            if offer.deleted:
                if is_newer:
                    await self._remove(theirs.key, theirs.generation)
                return None
            if runner is None:
                is_full = len(self._owners_beside(theirs.owner)) >= self._room_for(theirs.owner)
                if not is_newer or is_full or self._is_abandoned(theirs, offer.attended_ms):
                    return None
                runner = await self._create(theirs, of_peer=True)
            elif is_newer:
                await runner.reset(theirs, latest=False)
            elif theirs.generation != known or not await _reconcile(runner, theirs):
                return None
            runner.hear(offer)
            wanted = await runner.progress.merge(offer.lanes) if offer.lanes else ()
            await runner.hear_losses(offer.losses)
            await runner.hear_told(offer.told)
            news, early = await runner.failures.merge(offer.failures)
            # Their relay may be lost before it has told every other.
            self._replication.failed(runner.record, news, source=peer)
            if not all(each.has_ended for each in offer.retries):  # an operator may wait for this
                await runner.saver.save()
            return GroupOffer(offer.record, wanted, failures=early, retries=offer.retries[-1:])

    async def merge_deleted(self, answer: GroupOffer) -> None:
        """Take a peer's word on the finished messages that it has deleted."""
        async with self._changing:
            runner = self.runners.get(answer.record.key)
            if runner is not None and runner.record.generation == answer.record.generation:
                await runner.progress.merge_deleted(answer.lanes)

    def _carries(self, topic: str) -> bool:
        return self._parts.hosted.carries_name(topic)

    def released(self, queue: NamespaceId, head: NamespaceHead) -> Releasable:
        """Return `GroupRunner.released` for all the groups of a queue; any thread may call it."""
        topic, names = self._queues.get(queue, ("", ()))
        if not names or names != self._parts.queues.get(topic):  # a change is under way
            return Releasable()
        runners = [self.runners.get((topic, name)) for name in names]
        found = [Releasable() if each is None else each.released(head) for each in runners]
        return reduce(Releasable.shared_with, found)

    def _is_other(self, queue: NamespaceId, lane: NamespaceId, seq: int, x: ContentId) -> bool:
        topic, names = self._queues.get(queue, ("", ()))
        runners = (self.runners.get((topic, name)) for name in names)
        return any(each.finished.is_other(lane, seq, x) for each in runners if each is not None)

    # Dead letters that were put back.

    def retried_in(self, caller: Caller, topic: str) -> list[RetriedRange]:
        """Return those of a dead-letter topic; raises `GatewayError` unless it may be read."""
        name = topic_namespace(topic)
        authorize(self._with_topics(caller, [topic]), Scope.READ, topics=[name])
        return sorted(each for each in self.retried.runs if each.topic == name)

    def parked_in(self, topic: str) -> list[tuple[GroupRunner, Park]]:
        """Return the keys behind the dead letters of a topic, for a caller of `retried_in`."""
        name = topic_namespace(topic)
        runners = self.runners.values()
        return [(x, park) for x in runners for park in x.keys.parked() if park.letters == name]

    def retrying_in(self, topic: str) -> list[ContentId]:
        """Return the letters of a topic whose retries are under way, for such a caller."""
        name = topic_namespace(topic)
        retries = (x for runner in self.runners.values() for x in runner.retries.unrecorded())
        return [each.letter_id for each in retries if each.letters == name]

    async def retry(
        self,
        caller: Caller,
        key: GroupKey,
        letters: str,
        ids: Sequence[ContentId],
        *,
        again: bool = False,
        trusted: Collection[str] = (),
    ) -> RetryReceipt:
        """Have a group run the jobs of some of its dead letters again.

        Args:
            caller: Whose token asks for it.
            key: The group.
            letters: The topic of the letters.
            ids: Their content ids.
            again: Also run those that were retried or skipped before.
            trusted: The ids of former relays, whose letters count too.

        Raises:
            GatewayError: the caller may not, there is no such group, or the disk refuses.

        """
        access.require_reader(self._with_topics(caller, [key[0]]), key[0])
        access.require_retrier(partial(self._with_topics, caller), letters)
        # Whoever names a signer can have any signed message of the topic run, in any group.
        if trusted and access.owner_of(caller):
            what = "only a token for all topics may name further relays"
            raise GatewayError(what, where="trust", code="gateway.scope")
        own = peer_text(self._parts.identity.public_field[1:])
        runner = self._find(*key)
        signers = {own, *self._parts.replicas.relays, *trusted}
        refused = await runner.retries.ask(topic_namespace(letters), ids, signers, again=again)
        rows = runner.retries.rows
        runner.step()
        await runner.saver.save()
        if len(refused) == len(set(ids)):
            return receipt_of(refused, {}, "")
        answers = await self._replication.spread_retries(key, rows)
        if self.runners.get(key) is not runner or runner.retries.rows is not rows:
            what = "the group was reset or deleted meanwhile"
            raise GatewayError(what, where=key[1], hint="try again", code="gateway.conflict")
        coordinator = self._coordination.coordinator(key) if self._coordination else ""
        return receipt_of(refused, answers, coordinator)

    async def note_retried(
        self, caller: Caller, topic: str, letters: Sequence[ContentId], *, is_skipped: bool = False
    ) -> None:
        """Record retried letters durably and free their keys; `GatewayError` refuses them."""
        access.require_retrier(partial(self._with_topics, caller), topic)
        for runner in list(self.runners.values()):
            has_cancelled = runner.retries.cancel(topic_namespace(topic), letters)
            has_freed = runner.keys.release(topic_namespace(topic), letters, is_skipped=is_skipped)
            if has_cancelled or has_freed:
                runner.step()
                await runner.saver.save()
        find = partial(runs_of, self._parts.store, topic_namespace(topic), letters)
        await self._replication.add_retried(await self._work.run(find))

    # Administration.

    def statuses(self) -> list[GroupStatus]:
        """Return every group, ordered by topic and name; blocks, and any thread may call it."""
        return [runner.status() for _, runner in sorted(self.runners.copy().items())]

    def queue_groups(self, topic: str) -> Collection[str]:
        """Return the groups for which a topic is a queue."""
        return self._parts.queues.get(topic, ())

    def splits(self) -> Mapping[GroupKey, bool]:
        """Return `Coordination.splits`; any thread may call it."""
        return {} if self._coordination is None else self._coordination.splits

    async def reset(self, topic: str, name: str, to: object, *, hops: int = 0) -> None:
        """Have a group go on from ``earliest``, ``latest`` or a time in milliseconds, durably.

        Raises:
            GatewayError: there is no such group, ``to`` is none of these, or the disk refuses.

        """
        start_ms = to if type(to) is int and RESET_MS_MIN <= to <= TIME_MS_MAX else 0
        if start_ms:
            self._require_past(start_ms, "to")
        elif to not in ("earliest", "latest"):
            raise GatewayError("expected earliest, latest or Unix milliseconds", where="to")
        # A peer learns of a reset before it learns what is skipped, and would hand that out.
        key, coordination = (topic, name), self._coordination
        if coordination is not None and (upstream := coordination.upstream(key, hops)):
            await upstream.reset(key, hops, latest=to != "earliest", start_ms=start_ms)
        else:
            await self._reset_here(topic, name, to, start_ms)
        if coordination is not None:
            await coordination.spread(key)

    def _require_past(self, start_ms: int, where: str) -> None:
        """Refuse a start that would not skip what is published until then."""
        if start_ms > self._parts.clock_ms() + LIVE_TOLERANCE_MS:
            hint = "give a time in the past, or latest"
            raise GatewayError("the time is in the future", where=where, hint=hint)

    async def _reset_here(self, topic: str, name: str, to: object, start_ms: int) -> None:
        async with self._changing:
            runner = self._find(topic, name)
            generation = runner.record.generation.after(self._parts.info.get("peerId", ""))
            record = replace(runner.record, latest=False, generation=generation)
            # Peers keep none by themselves, and get these with the reset.
            kept = () if to == "latest" else await runner.retries.outlasting(start_ms)
            await runner.reset(record, latest=to != "earliest", start_ms=start_ms, retrying=kept)
        log(logging.INFO, "a group was reset", topic=topic, group=name, to=to)

    async def delete(self, topic: str, name: str) -> None:
        """Forget a group, durably.

        Raises:
            GatewayError: there is no such group, it has members or a queue, or the disk refuses.

        """
        async with self._changing:
            runner = self._find(topic, name)
            if members := runner.members + runner.overview.members_elsewhere():
                raise GatewayError(
                    f"the group has {members} connected members",
                    where=name,
                    hint="stop them first, or they would create it again",
                    code="gateway.conflict",
                )
            if name in self._parts.queues.get(topic, ()):
                raise GatewayError(
                    "the topic is a queue for this group",
                    where=name,
                    hint="remove it from the topic's queue_groups first, or reset it",
                    code="gateway.conflict",
                )
            generation = runner.record.generation.after(self._parts.info.get("peerId", ""))
            await self._remove((topic, name), generation)
        log(logging.INFO, "a group was deleted", topic=topic, group=name)

    async def _remove(self, key: GroupKey, generation: Generation) -> None:
        """Record a deletion; a group that has members or a queue here starts again."""
        runner = self.runners.get(key)
        if runner is not None and (runner.members or key[1] in self._parts.queues.get(key[0], ())):
            record = replace(runner.record, latest=False, generation=generation.after())
            await runner.reset(record, latest=False)
            return
        others = [each for each in self.deleted.items() if each[0] != key]
        deleted = dict([*others, (key, generation)][-DELETED_MAX:])
        try:
            await trio.to_thread.run_sync(write_deleted, self._parts.groups_folder, deleted)
        except OSError as error:
            what = f"the deletion of a group cannot be saved: {error.strerror}"
            raise GatewayError(what, hint="check the relay's disk", code="store.io") from error
        self.deleted = deleted
        if runner is not None:
            await runner.saver.delete()
            self._stop(runner)
        self._replication.changed(self._new_record(key), (), ())

    def _find(self, topic: str, name: str) -> GroupRunner:
        if (runner := self.runners.get((topic, name))) is None:
            raise GatewayError(
                "the topic has no such group at this relay",
                where=name[:80],
                hint="check the topic and the name in the list of groups",
                code="gateway.absent",
            )
        return runner


async def _reconcile(runner: GroupRunner, theirs: GroupRecord) -> bool:
    """Make one of two records of a generation; return whether the peer's progress counts here."""
    ours = runner.record
    if not theirs.created_ms:  # nobody has joined it, but it may have been reset
        return True
    if not ours.created_ms:
        await runner.configure(theirs)
        return True
    if theirs.owner != ours.owner:  # one token must not finish the messages of another's group
        return False
    older = min(ours, theirs, key=lambda x: (x.created_ms, x.latest))
    newest = max(ours, theirs, key=lambda x: (x.configured_ms, -x.created_ms))
    record = replace(older, settings=newest.settings, configured_ms=newest.configured_ms)
    # A group that started at the end, in ignorance of the older one, has skipped its backlog.
    if ours.latest and ours.created_ms > older.created_ms:
        await runner.reset(record, latest=False)
    elif record != ours:
        await runner.configure(record)
    return not (theirs.latest and theirs.created_ms > older.created_ms)
