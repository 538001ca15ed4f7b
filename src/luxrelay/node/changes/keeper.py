"""`ChangeKeeper`: decides which changes are in force, and gives the relay their topics.

A change comes into force at once, unless it would keep less of a topic that has messages here.
Each relay judges that for itself. Such a change waits until every peer has it and has shown its own
changes, among which may be one that keeps more. It also needs an erase key's signature, unless it
is in force at every peer, two at least: then it was made while the topic was empty. Later changes
pass it. With that signature it is enough that one peer has it in force, since that peer has waited
already; so a restored relay deletes at once, also while another is down.

The store gets the cut-offs of the changes in force at each start and after each change. It refuses
what they cover, and whatever it has of that is deleted.

A relay that is refilling or cut off cannot tell that a topic is empty. It takes the topic for one
with messages, unless its peers have the change in force.
"""

import logging
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Final, NamedTuple

import trio

from luxrelay.base.observers import Observers
from luxrelay.bus import NamespaceId
from luxrelay.bus.changes.change import (
    CARRIED,
    CUT_OFFS,
    Change,
    SubjectKind,
    by_subject,
)
from luxrelay.bus.changes.cut_offs import joined
from luxrelay.bus.topics.patterns import is_name, looks_like_pattern
from luxrelay.errors import LuxRelayError
from luxrelay.gossip import PeerId
from luxrelay.node.changes.book import ChangeBook
from luxrelay.node.changes.deleting import refuse_deleted, remove_deleted, unfollow_deleted
from luxrelay.node.changes.effective import EffectiveTopics
from luxrelay.node.changes.exchange import (
    ChangeExchange,
    PeerChanges,
    is_in_force_at_peers,
    lacking,
)
from luxrelay.node.changes.reductions import Reduction, StoredTopics
from luxrelay.node.changes.topics import as_written, decided, depends_on_unlisted
from luxrelay.node.cluster.link.table import LinkTable
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.log import field_log
from luxrelay.node.core.topics.current import CurrentTopics
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.net.addresses import peer_text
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
    """Applies the changes in force. Create it on the loop; plain methods block unless noted."""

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
        self.in_force = self._under(book.state.saved.in_force())
        """The settings and cut-offs that apply now."""
        self._is_enforced = False
        """Whether the store has the cut-offs, and no message that they cover."""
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
            if self.book.state.saved.waiting or not self._is_enforced:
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
                if not self._is_enforced:  # a backup or an import may have brought anything
                    self._cut(self.in_force)
                    self._delete(self.in_force, self.in_force)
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
        stored, passing = StoredTopics.of(self.parts.store), list[Change]()
        # One change may make another harmless, as a deletion does the creation that follows it.
        while waiting and (
            more := self._passing_now(stored, [*in_force, *passing], waiting, peers)
        ):
            passing += more
            digests = {each.digest for each in more}
            waiting = [each for each in waiting if each.digest not in digests]
        return passing

    def _passing_now(
        self,
        stored: StoredTopics,
        in_force: Sequence[Change],
        waiting: Sequence[Change],
        peers: Mapping[PeerId, PeerChanges],
    ) -> list[Change]:
        doubted = list[Change]()
        if not self.knows_what_is_stored():
            doubted = [each for each in waiting if not is_in_force_at_peers(peers, each)]
        unclear = {each.digest for each in doubted}
        clear = [each for each in waiting if each.digest not in unclear]
        passing: list[Change] = []

        def reduces(more: Sequence[Change], *, is_doubted: bool = False) -> bool:
            before = self._under([*in_force, *passing])
            after = self._under([*in_force, *passing, *more])
            topics = _assuming(stored, before, more) if is_doubted else stored
            return bool(topics.reductions(before, after, self._clock_ms()))

        for own in by_subject(clear).values() if clear and reduces(clear) else [clear]:
            if not (own and reduces(own)):
                passing += own
                continue
            for each in own:
                passing += [each] * (self._is_settled(each, peers) or not reduces([each]))
        for each in doubted:
            is_settled = self._is_settled(each, peers)
            passing += [each] * (is_settled or not reduces([each], is_doubted=True))
        return passing

    def knows_what_is_stored(self) -> bool:
        """Return whether every message on two disks is on this relay's too; it does not block."""
        peers, links = self.exchange.peers.copy(), self.parts.links
        compared = sum(x.is_read and links.link(peer).compared for peer, x in peers.items())
        return not peers or compared >= max(1, len(peers) - 1)

    def _is_settled(self, change: Change, peers: Mapping[PeerId, PeerChanges]) -> bool:
        absent = lacking(peers, change)
        applied = [
            k for k, x in peers.items() if k not in absent and change.digest not in x.waiting
        ]
        if change.key in self._file.erase_keys:
            return bool(applied) or not absent
        return len(applied) == len(peers) > 1

    def _under(self, changes: Sequence[Change], file: NodeConfig | None = None) -> EffectiveTopics:
        return EffectiveTopics(file or self._file, changes, self._is_followed)

    def _is_followed(self, topic: NamespaceId) -> bool:
        entry = self.parts.hosted.entry(topic)
        return entry is not None and entry.origin in {"call", "demand"}

    def preview(self, changes: Sequence[Change]) -> tuple[NodeConfig, list[Reduction]]:
        """Return the topics with further changes in force, and what that would take."""
        in_force = self.book.state.saved.in_force()
        before, after = self._under(in_force), self._under([*in_force, *changes])
        stored = StoredTopics.of(self.parts.store)
        if not self.knows_what_is_stored():
            stored = _assuming(stored, before, changes)
        return after.config, stored.reductions(before, after, self._clock_ms())

    def with_cut_offs(self, changes: Sequence[Change]) -> list[Change]:
        """Return unsigned changes with the cut-offs that keep deleted messages from returning."""
        in_force, now_ms = self.book.state.saved.in_force(), self._clock_ms()
        before, after = self._under(in_force), self._under([*in_force, *changes])
        followed = [x.content_topic for x in self.parts.hosted.entries() if x.origin == "call"]
        followed = [name for name in followed if is_name(name) and not looks_like_pattern(name)]
        completed = []
        for each in changes:
            values = dict(each.values)
            if each.subject.kind is not SubjectKind.TOKEN and CUT_OFFS in values:
                new = before.cut_offs_for(each, after, followed, now_ms)
                values[CUT_OFFS] = joined(values[CUT_OFFS], (x.to_json() for x in new))
            completed.append(replace(each, values=values))
        return completed

    # Applying.

    def _put_in_force(self, in_force: Sequence[Change], passing: Sequence[Change]) -> None:
        before, after = self._under(in_force), self._under([*in_force, *passing])
        self._apply(after)
        for each in passing:
            if each.subject.kind is SubjectKind.TOPIC and not each.values[CARRIED]:
                unfollow_deleted(self.parts.hosted, each.subject.name, before, after)
        self._delete(before, after)
        self.book.note_in_force([each.digest for each in passing])
        self._warnings = list(self._lasting_problems())
        for each in passing:
            kind, name = each.subject
            log(logging.INFO, "a change is in force", kind=kind, of=name, author=each.author)

    def _cut(self, topics: EffectiveTopics) -> None:
        self._is_enforced = False
        refuse_deleted(self.parts.store, self.parts.hosted, topics)

    def _delete(self, before: EffectiveTopics, after: EffectiveTopics) -> None:
        remove_deleted(self.parts.store, before, after, self._clock_ms())
        self._is_enforced = True

    def _apply(self, topics: EffectiveTopics) -> None:
        """Apply it so that no topic is carried without its cut-off, policy and retention."""
        parts, config = self.parts, topics.config
        self._cut(topics)
        # The store pauses for a time that grows with its lanes, so only if its settings change.
        is_longer = topics.store != self.in_force.store and self._store.take(topics.store)
        self.in_force = topics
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
            before, after = self.in_force, self._under(self.book.state.saved.in_force(), file)
            stored = StoredTopics.of(self.parts.store)
            reductions = stored.reductions(before, after, self._clock_ms())
            self.parts.policies.reload(after.config)
            self._apply(after)
            self._file = as_written(file)
            self._delete(after, after)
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
            text = "a signing key that is no longer listed has set "
            text += f"{', '.join(unlisted[:_SHOWN_MAX])}, so a new relay would lack that"
            yield Problem("changes", text, "run `luxrelay cluster adopt`", failing=False)


def _assuming(
    stored: StoredTopics, before: EffectiveTopics, more: Sequence[Change]
) -> StoredTopics:
    """Return the stored topics as if those of some changes had messages too."""
    names = (each.subject.name for each in more if each.subject.kind is not SubjectKind.TOKEN)
    return stored.assuming(names, before)
