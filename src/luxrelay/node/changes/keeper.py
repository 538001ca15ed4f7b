"""`ChangeKeeper`: decides which changes are in force, and gives the relay their topics.

A change comes into force at once, unless it would keep less of a topic that has messages here.
Each relay judges that for itself. Such a change waits until every peer has it and has shown its own
changes, among which may be one that keeps more. It also needs an erase key's signature, unless it
is in force at every peer, two at least: then it was made while the topic was empty. Later changes
pass it.

A relay that is refilling or cut off cannot tell that a topic is empty. It takes the topic for one
with messages, unless its peers have the change in force.
"""

import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.changes.change import (
    Change,
    SubjectKind,
    by_subject,
)
from luxrelay.bus.constants import MAX_U64
from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.node.changes.book import ChangeBook
from luxrelay.node.changes.exchange import (
    ChangeExchange,
    PeerChanges,
    is_in_force_at_peers,
    lacking,
)
from luxrelay.node.changes.reductions import Reduction, StoredTopics
from luxrelay.node.changes.topics import as_written, decided, depends_on_unlisted, with_changes
from luxrelay.node.cluster.link.table import LinkTable
from luxrelay.node.config.namespaces import TopicDeletion
from luxrelay.node.config.node import NodeConfig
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
    links: LinkTable


class ChangeKeeper:
    """Create it on the loop; its plain methods block unless they say otherwise."""

    def __init__(
        self,
        book: ChangeBook,
        exchange: ChangeExchange,
        parts: ChangedParts,
        clock_ms: Callable[[], int],
    ) -> None:
        self.book = book
        self.exchange = exchange
        self.parts = parts
        self._clock_ms = clock_ms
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
        store = self.parts.store
        # The survivor of an outage must not refuse all publishers for the sake of expired messages.
        is_full = any(account is None for account, *_ in store.fullest())
        self._is_paused = self._may_lack_changes() and not is_full and store.has_spare_lanes(1)
        return not (self._is_paused or self._store.is_moving)

    def make_room(self) -> None:
        """While deletion is paused, delete what has expired in the topics that need its room."""
        if self._is_paused and not self._store.is_moving:
            self.parts.store._remove_expired_of(self._store.crowded(), self._clock_ms())  # noqa: SLF001

    def _may_lack_changes(self) -> bool:
        if not (self.exchange.is_wanted and self._file.in_cluster):
            return False
        peers = self.exchange.peers.copy().values()
        if self._fault or not self._has_judged_all() or any(each.refused for each in peers):
            return True
        # A peer that can have no change says nothing of those of the others.
        is_informed = any(each.is_read and each.keys is not None for each in peers)
        return not (is_informed or all(each.is_read for each in peers))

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
        stored, doubted = self._stored(), list[Change]()
        if not self.knows_what_is_stored():
            doubted = [each for each in waiting if not is_in_force_at_peers(peers, each)]
        unclear = {each.digest for each in doubted}
        clear = [each for each in waiting if each.digest not in unclear]
        passing: list[Change] = []

        def reduces(topics: StoredTopics, more: Sequence[Change]) -> bool:
            return bool(self._reductions(topics, [*in_force, *passing], more))

        for own in by_subject(clear).values() if reduces(stored, clear) else [clear]:
            if not reduces(stored, own):
                passing += own
                continue
            for each in own:
                passing += [each] * (self._is_settled(each, peers) or not reduces(stored, [each]))
        for each in doubted:
            assumed = self._assuming(stored, [*in_force, *passing], [each])
            passing += [each] * (self._is_settled(each, peers) or not reduces(assumed, [each]))
        return passing

    def knows_what_is_stored(self) -> bool:
        """Return whether every message on two disks is on this relay's too; it does not block."""
        peers, links = self.exchange.peers.copy(), self.parts.links
        compared = sum(x.is_read and links.link(peer).compared for peer, x in peers.items())
        return not peers or compared >= max(1, len(peers) - 1)

    def _assuming(
        self, stored: StoredTopics, before: Sequence[Change], more: Sequence[Change]
    ) -> StoredTopics:
        names = (each.subject.name for each in more if each.subject.kind is not SubjectKind.TOKEN)
        return stored.assuming(names, with_changes(self._file, before))

    def _is_settled(self, change: Change, peers: Mapping[PeerId, PeerChanges]) -> bool:
        if lacking(peers, change):
            return False
        is_in_force = len(peers) > 1 and all(change.digest not in x.waiting for x in peers.values())
        return change.key in self._file.erase_keys or is_in_force

    def _stored(self) -> StoredTopics:
        def is_followed(topic: NamespaceId) -> bool:
            entry = self.parts.hosted.entry(topic)
            return entry is not None and entry.origin in {"call", "demand"}

        return StoredTopics.of(self.parts.store, is_followed)

    def _reductions(
        self, stored: StoredTopics, before: Sequence[Change], more: Sequence[Change]
    ) -> list[Reduction]:
        after = [*before, *more]
        configs = with_changes(self._file, before), with_changes(self._file, after)
        return stored.reductions(*configs)

    def preview(self, changes: Sequence[Change]) -> tuple[NodeConfig, list[Reduction]]:
        """Return the topics with further changes in force, and what that would take."""
        in_force = self.book.state.saved.in_force()
        after = with_changes(self._file, [*in_force, *changes])
        stored = self._stored()
        if not self.knows_what_is_stored():
            stored = self._assuming(stored, in_force, changes)
        return after, self._reductions(stored, in_force, changes)

    # Applying.

    def _put_in_force(self, in_force: Sequence[Change], passing: Sequence[Change]) -> None:
        before = with_changes(self._file, in_force)
        config = with_changes(self._file, [*in_force, *passing])
        self._apply(config)
        for subject, deletion in config.deletions.items():
            is_new = deletion != before.deletions.get(subject) and not deletion.is_created_again
            if is_new and subject.kind is SubjectKind.TOPIC:
                with suppress(GatewayError, OSError):  # it is not followed, as a rule
                    self.parts.hosted.unfollow(topic_namespace(subject.name))
        if doomed := config.deletions and self._stored().doomed(before, config):
            self._delete(doomed)
        self.book.note_in_force([each.digest for each in passing])
        self._warnings = list(self._lasting_problems())
        for each in passing:
            kind, name = each.subject
            log(logging.INFO, "a change is in force", kind=kind, of=name, author=each.author)

    def _delete(self, topics: Mapping[NamespaceId, TopicDeletion]) -> None:
        store = self.parts.store
        while self._store.is_moving:
            self._store.move_some(self._clock_ms())
        # What a topic has got since it was created again stays; a table judges its rows by date.
        until = {k: x.time_ms if x.is_created_again else MAX_U64 for k, x in topics.items()}
        self._store.expire_before(until, self._clock_ms())
        store._remove_expired_of(topics, self._clock_ms())  # noqa: SLF001  no user needs it
        store.tables.clear(topic for topic, each in topics.items() if not each.is_created_again)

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
        yield from self.book.problems()
        if self._is_paused and self._may_lack_changes():
            text = "this relay may lack a peer's change of a retention; expired messages are "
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
                if depends_on_unlisted(own, self.book.keys):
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
