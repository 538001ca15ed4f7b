"""`ChangeKeeper`: decides which changes are in force, and gives the relay their topics.

A change comes into force at once, unless it would keep less of a topic that has messages here.
Each relay judges that for itself. Such a change waits until every peer has it and has shown its own
changes, among which may be one that keeps more. It also needs an erase key's signature, unless it
is in force at every peer, two at least: then it was made while the topic was empty. Later changes
pass it.
"""

import logging
import threading
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import (
    CARRIED,
    Change,
    ChangeSubject,
    SubjectKind,
    by_subject,
    latest,
)
from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.node.changes.book import ChangeBook
from luxrelay.node.changes.exchange import ChangeExchange, PeerChanges, lacking
from luxrelay.node.changes.reductions import Reduction, StoredTopics
from luxrelay.node.changes.topics import as_written, decided, with_changes
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.core.clock import RelayClock
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.log import field_log
from luxrelay.node.core.topics.current import CurrentTopics
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.policies import CurrentPolicies, configured_of
from luxrelay.node.store import RelayStore

log = field_log(logging.getLogger("luxrelay.node.changes"))

HEAR_S: Final = 15.0
"""How long a peer's revocations and messages wait for its changes."""
_AGAIN_S: Final = 5.0
_LOOK_S: Final = 0.02
_FIRST_STEPS: Final = 8
"""Batches of messages that get their new expiry before a change counts as in force."""
_SHOWN_MAX: Final = 3


class ChangedParts(NamedTuple):
    """What follows the topics of a relay."""

    topics: CurrentTopics
    store: RelayStore
    hosted: HostedNamespaces
    names: TopicDirectory
    policies: CurrentPolicies


class ChangeKeeper:
    """Create it on the loop; its plain methods block unless they say otherwise."""

    def __init__(
        self,
        book: ChangeBook,
        exchange: ChangeExchange,
        parts: ChangedParts,
        clock: RelayClock,
    ) -> None:
        self.book = book
        self.exchange = exchange
        self.parts = parts
        self._clock = clock
        self._clock_ms = clock.now_ms
        self._store = parts.store._topics  # noqa: SLF001  no user needs it
        self._file = as_written(parts.topics.config)
        self._lock = threading.Lock()
        self._due = LoopWakeup()
        self._judged: frozenset[bytes] = frozenset()
        """The changes that were waiting at the last decision."""
        self._fault = ""
        self._is_paused = False
        self.lengthened: Observers[()] = Observers()
        """Notified when some topic has got a longer time to live."""
        self._warnings = list(self._lasting_problems())
        book.added.subscribe(self._due.tell)
        exchange.changed.subscribe(self._due.tell)

    @property
    def file(self) -> NodeConfig:
        """The configuration without any change."""
        return self._file

    async def keep(self) -> None:
        """Apply changes until cancelled."""
        while True:
            revision = self.exchange.revision
            if self.book.state.saved.waiting:
                await trio.to_thread.run_sync(self.settle)
            while self._store.is_moving and self._is_idle(revision):
                began = trio.current_time()
                if not await trio.to_thread.run_sync(self._move_some):
                    break
                await trio.sleep(trio.current_time() - began)  # half of the time is the clients'
            await self._due.wait(_AGAIN_S)

    def _is_idle(self, revision: int) -> bool:
        """Return whether nothing has happened that could put a change in force."""
        return self._has_judged_all() and revision == self.exchange.revision

    def _move_some(self) -> bool:
        try:
            self._store.move_some(self._clock_ms())
        except LuxRelayError:  # the checks of the disk report it
            return False
        return True

    async def heard(self, peer: PeerId) -> None:
        """Wait until the changes of a connected peer are read and, if they may be, in force."""
        if self.exchange.is_wanted and peer in self.exchange.peers:
            with trio.move_on_after(HEAR_S):
                while not self._has_heard(peer):  # noqa: ASYNC110  several causes
                    await trio.sleep(_LOOK_S)

    def _has_heard(self, peer: PeerId) -> bool:
        return self.exchange.peers[peer].is_read and self._has_judged_all()

    def _has_judged_all(self) -> bool:
        return self._judged.issuperset(self.book.state.saved.waiting)

    def may_delete_expired(self) -> bool:
        """Return False while expired messages may yet get a longer life; it does not block."""
        exchange, store = self.exchange, self.parts.store
        asks_peers = exchange.is_wanted and self._file.in_cluster
        is_alone = asks_peers and not any(map(self._has_heard, exchange.peers))
        # The survivor of an outage must not refuse publishers for the sake of expired messages.
        lacks_room = bool(store.fullest()) or not store.has_spare_lanes(1)
        self._is_paused = is_alone and not lacks_room
        return not (self._is_paused or self._store.is_moving)

    # Deciding.

    def settle(self) -> None:
        """Put in force what may be; a failure is reported, and tried again."""
        with self._lock:
            # The peers first, so that the book has every rival that they have shown by then.
            peers = {peer: replace(known) for peer, known in self.exchange.peers.copy().items()}
            saved = self.book.state.saved
            try:
                in_force = saved.in_force()
                waiting = [each for each in saved.changes if each.digest in saved.waiting]
                if passing := waiting and self._passing(in_force, waiting, peers):
                    self._put_in_force(in_force, passing)
                self._fault = ""
            except LuxRelayError as error:
                self._fault = str(error)
            self._judged = frozenset(saved.waiting)

    def _passing(
        self,
        in_force: Sequence[Change],
        waiting: Sequence[Change],
        peers: Mapping[PeerId, PeerChanges],
    ) -> list[Change]:
        stored = self._stored()
        if not self._reductions(stored, in_force, waiting):
            return list(waiting)
        passing: list[Change] = []
        for own in by_subject(waiting).values():
            if not self._reductions(stored, [*in_force, *passing], own):
                passing += own
                continue
            for each in own:
                is_settled = self._is_settled(each, peers)
                if is_settled or not self._reductions(stored, [*in_force, *passing], [each]):
                    passing.append(each)
        return passing

    def _is_settled(self, change: Change, peers: Mapping[PeerId, PeerChanges]) -> bool:
        if lacking(peers, change):
            return False
        is_in_force = len(peers) > 1 and all(change.digest not in x.waiting for x in peers.values())
        return change.key in self._file.erase_keys or is_in_force

    def _stored(self) -> StoredTopics:
        def is_followed(topic: NamespaceId) -> bool:
            entry = self.parts.hosted.entry(topic)
            return entry is not None and entry.origin in {"call", "demand"}

        return StoredTopics(self.parts.store, is_followed)

    def _reductions(
        self, stored: StoredTopics, before: Sequence[Change], more: Sequence[Change]
    ) -> list[Reduction]:
        after = [*before, *more]
        configs = with_changes(self._file, before), with_changes(self._file, after)
        return stored.reductions(*configs, _deleted(after) - _deleted(before))

    def preview(self, changes: Sequence[Change]) -> tuple[NodeConfig, list[Reduction]]:
        """Return the topics with further changes in force, and what that would take."""
        in_force = self.book.state.saved.in_force()
        after = with_changes(self._file, [*in_force, *changes])
        return after, self._reductions(self._stored(), in_force, changes)

    # Applying.

    def _put_in_force(self, in_force: Sequence[Change], passing: Sequence[Change]) -> None:
        after = [*in_force, *passing]
        config = with_changes(self._file, after)
        deleted = _deleted(after) - _deleted(in_force)
        self._apply(config)
        for subject in deleted:
            if subject.kind is SubjectKind.TOPIC:
                with suppress(GatewayError, OSError):  # it is not followed, as a rule
                    self.parts.hosted.unfollow(topic_namespace(subject.name))
        if doomed := deleted and self._stored().doomed(config, deleted):
            self._delete(doomed)
        self.book.note_in_force([each.digest for each in passing])
        self._warnings = list(self._lasting_problems())
        for each in passing:
            kind, name = each.subject
            log(logging.INFO, "a change is in force", kind=kind, of=name, author=each.author)

    def _delete(self, topics: Collection[NamespaceId]) -> None:
        store = self.parts.store
        while self._store.is_moving:
            self._store.move_some(self._clock_ms())
        self._store.expire_all(topics, self._clock_ms())
        # Now, because a table of that name would begin with the rows that are only hidden.
        is_doubted = not self._clock.view().may_expire
        while True:
            cycle = store.expire(self._clock_ms(), time.monotonic(), doubted=is_doubted)
            if not (cycle.hit_limit and cycle.removed_count):
                break
        store.tables.clear(topics)

    def _apply(self, config: NodeConfig) -> None:
        """In this order a topic is never carried without its policy and its retention."""
        parts = self.parts
        bounds = store_config_of(config)
        # The store pauses for a time that grows with its lanes, so not for a mere policy.
        is_longer = bounds != store_config_of(parts.topics.config) and self._store.take(bounds)
        parts.policies.retain(config)
        parts.topics.replace(config)
        parts.hosted.configure(*configured_of(config))
        parts.names.learn_configured()
        for _ in range(_FIRST_STEPS):
            if self._store.is_moving:
                self._move_some()
        if is_longer:
            self.lengthened.notify()
        self._due.tell()

    def take_file(self, file: NodeConfig) -> list[Reduction]:
        """Take the topics of a file that was read again, and return what that takes.

        Raises:
            LuxRelayError: a policy file is invalid, or the store refuses.

        """
        with self._lock:
            config = with_changes(file, self.book.state.saved.in_force())
            reductions = self._stored().reductions(self.parts.topics.config, config)
            self.parts.policies.reload(config)
            self._apply(config)
            self._file = as_written(file)
            return reductions

    # Reporting.

    def problems(self) -> Iterator[Problem]:
        """Warn of changes that wait, conflict or are refused; it does not block."""
        yield from self.exchange.problems()
        yield from self._warnings
        if self._is_paused and not any(x.is_read for x in self.exchange.peers.copy().values()):
            text = "no peer is heard, and one may know of a longer retention; expired messages are "
            text += "hidden, and deleted only when their room is needed"
            yield Problem("expiry", text, "start the other relays", failing=False)
        if self._fault:
            text = f"a change cannot be applied: {self._fault}"
            yield Problem("changes", text, "check the relay's disk", failing=False)
            return
        saved = self.book.state.saved
        held = self._judged.intersection(saved.waiting)
        for change in [x for x in saved.changes if x.digest in held][:_SHOWN_MAX] if held else ():
            text = f"a change of {change.subject.name} would delete messages, and waits for "
            if peers := lacking(self.exchange.peers.copy(), change):
                text += ", ".join(map(peer_text, peers))
                yield Problem("changes", text, "start or upgrade that relay", failing=False)
            elif change.key not in self._file.erase_keys:
                remedy = "repeat the command with the erase key, or set the earlier value"
                yield Problem("changes", f"{text}the erase key", remedy, failing=False)

    def _lasting_problems(self) -> Iterator[Problem]:
        conflicts, unlisted = [], []
        for subject, own in by_subject(self.book.state.saved.in_force()).items():
            if subject.kind is not SubjectKind.TOKEN:
                settings = decided(self._file, own)
                conflicts += [(subject.name, k, x) for k, x in settings.items() if x.rivals]
                if any(x.change.key not in self.book.keys for x in settings.values()):
                    unlisted.append(subject.name)
        for name, key, setting in conflicts[:_SHOWN_MAX]:
            lost = setting.rivals[0]
            text = f"two changes have set {key} of {name} at once; that of {lost.author} "
            text += f"({str(lost.values[key])[:80]}) keeps less, and does not count"
            remedy = "set the intended value again; `luxrelay topic describe` shows both"
            yield Problem("changes", text, remedy, failing=False)
        if unlisted:
            text = f"a key that is no longer listed has set {', '.join(unlisted[:_SHOWN_MAX])}, "
            text += "so a new relay would lack that"
            yield Problem("changes", text, "run `luxrelay cluster adopt`", failing=False)


def _deleted(changes: Collection[Change]) -> set[ChangeSubject]:
    return {
        subject
        for subject, own in by_subject(changes).items()
        if subject.kind is not SubjectKind.TOKEN
        and not any(each.values[CARRIED] for each in latest(own)[CARRIED])
    }
