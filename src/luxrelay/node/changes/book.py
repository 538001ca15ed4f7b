"""`ChangeBook`: the changes that a relay has verified and saved.

A change counts only while its key is listed, so the tokens of a leaked key end with that key. Its
topics stay where they are in force, since dropping them would delete messages, but are not passed
on: `luxrelay cluster adopt` signs them again.
"""

import threading
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from functools import reduce
from operator import xor
from typing import Final, NamedTuple

from luxrelay.base.observers import Observers
from luxrelay.bus.changes.change import RECORD, Change, SubjectKind, by_subject
from luxrelay.errors import NodeError
from luxrelay.node.changes import topics
from luxrelay.node.changes.file import (
    CHANGES_BYTES_MAX,
    CHANGES_MAX,
    SavedChanges,
    read_changes,
    write_changes,
)
from luxrelay.node.config.node import NodeConfig
from luxrelay.node.core.access.tokens import Token, token_of
from luxrelay.node.core.fitness.assessment import Problem

_WARN_FILL: Final = 0.7
_NEW_KEY: Final = "replace the signing key that has signed them, which frees their room"


class BookState(NamedTuple):
    """The book at one time."""

    saved: SavedChanges
    digests: frozenset[bytes]
    listed: Sequence[Change]
    """The changes of listed signing keys, which peers get; the list only grows while the relay
    runs."""
    digest: str
    """This digest is equal at two relays with the same ``listed``, in any order."""
    tokens: Mapping[str, Token]
    fill: float
    """The share of the limit that ``listed`` takes."""


def _fill(changes: Sequence[Change]) -> float:
    size_bytes = sum(len(each.line) for each in changes)
    return max(len(changes) / CHANGES_MAX, size_bytes / CHANGES_BYTES_MAX)


def cluster_tokens(config: NodeConfig, changes: Iterable[Change]) -> dict[str, Token]:
    """Return the tokens that listed keys have signed, revoked ones included, by id."""
    keys = config.change_keys
    own = (x for x in changes if x.subject.kind is SubjectKind.TOKEN and x.key in keys)
    return {x.subject.name: token_of(x.values[RECORD]) for x in sorted(own, key=lambda x: x.digest)}


class ChangeBook:
    """Verifies and saves the signed changes of a relay's cluster.

    Any thread may call it; what changes it blocks, and raises `NodeError`.
    """

    def __init__(self, config: NodeConfig) -> None:
        self._config = config
        self.keys = config.change_keys
        self.network = f"{config.network}/{config.network_id}"
        self._lock = threading.Lock()
        self.state = self._state_of(read_changes(config.data_dir))
        self.added: Observers[()] = Observers()

    def _state_of(self, saved: SavedChanges) -> BookState:
        listed = [each for each in saved.changes if each.key in self.keys]
        unlisted = {each.digest for each in saved.changes if each.key not in self.keys}
        # What never came into force must not do so after its key has gone.
        kept = [
            x for x in saved.changes if x.digest not in unlisted or x.digest not in saved.waiting
        ]
        saved = SavedChanges(kept, frozenset(saved.waiting) - unlisted)
        digest = reduce(xor, (int.from_bytes(each.digest) for each in listed), 0)
        digests = frozenset(each.digest for each in kept)
        tokens = cluster_tokens(self._config, listed)
        return BookState(saved, digests, listed, f"{digest:064x}", tokens, _fill(listed))

    def objection(self, change: Change) -> str:
        """Return why a change is refused; empty if it is not."""
        return self.objection_to_signer(change) or self.objection_to_values(change)

    def objection_to_signer(self, change: Change) -> str:
        """Return why a change is not the operator's; empty if it is."""
        if change.key not in self.keys:
            return "neither node.operator_keys nor node.erase_keys lists the change's key"
        if change.network != self.network:
            return "the change is for another node.network or node.network_id"
        if not change.is_genuine():
            return "the change's signature is invalid"
        return ""

    def objection_to_values(self, change: Change) -> str:
        """Return why a change would be refused whoever signs it."""
        if change.subject.kind is not SubjectKind.TOKEN:
            return topics.objection(change, self._config.network)
        try:
            if token_of(change.values[RECORD]).id == change.subject.name:
                return ""
        except (ValueError, TypeError, KeyError, AttributeError) as error:
            return f"the token is invalid: {error}"[:200]
        return "the token has another id"

    def add(self, changes: Iterable[Change]) -> None:
        """Save changes without an `objection`. A token is in force at once, and the rest waits."""
        with self._lock:
            saved = self.state.saved
            new = {x.digest: x for x in changes if x.digest not in self.state.digests}
            if not new:
                return
            joined = [*saved.changes, *new.values()]
            if _fill(joined) > 1:
                joined = self._needed(joined)
            if _fill(joined) > 1:
                what = f"a cluster keeps at most {CHANGES_MAX:,} changes, of 32 MiB in all"
                raise NodeError(what, hint=_NEW_KEY)
            waiting = {k for k, x in new.items() if x.subject.kind is not SubjectKind.TOKEN}
            self._save(SavedChanges(joined, {*saved.waiting, *waiting}))
        self.added.notify()

    def _needed(self, changes: Sequence[Change]) -> list[Change]:
        """Return the changes, without those of unlisted signing keys that no topic needs."""
        needed = {
            subject
            for subject, own in by_subject(changes).items()
            if subject.kind is not SubjectKind.TOKEN and topics.depends_on_unlisted(own, self.keys)
        }
        return [each for each in changes if each.key in self.keys or each.subject in needed]

    def problems(self) -> Iterator[Problem]:
        """Warn while there is still room to replace the key; it does not block."""
        if (fill := self.state.fill) >= _WARN_FILL:
            text = f"the cluster has used {round(100 * fill)} % of its room for changes"
            yield Problem("changes", text, _NEW_KEY, failing=False)

    def note_in_force(self, digests: Collection[bytes]) -> None:
        """Record that some changes no longer wait."""
        with self._lock:
            saved = self.state.saved
            self._save(saved._replace(waiting=set(saved.waiting).difference(digests)))

    def _save(self, saved: SavedChanges) -> None:
        write_changes(self._config.data_dir, saved)
        self.state = self._state_of(saved)
