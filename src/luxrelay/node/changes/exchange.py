"""`ChangeExchange`: reads each peer's changes, in a field of the stream of erasure orders.

A relay asks for the lines after a position of the peer's log, and verifies each itself. Of a peer's
word it believes only what that peer has and has in force. An answer without the field is from a
release without changes.

Source: docs/development/peer-formats.md.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, takewhile
from typing import Any, Final

import trio

from luxrelay.base.observers import Observers
from luxrelay.base.parsing.text import clean
from luxrelay.bus.changes.change import LINE_BYTES_MAX, Change
from luxrelay.errors import FrameError, NodeError
from luxrelay.gossip import PeerId
from luxrelay.node.changes.book import ChangeBook
from luxrelay.node.changes.file import CHANGES_MAX
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.net.addresses import peer_text

FRAME_CHANGES_MAX: Final = 256
_FRAME_BYTES_MAX: Final = 2 * LINE_BYTES_MAX
_BUSY_S: Final = 5.0
_RETRY_S: Final = 5.0
_TEXT_CHARS: Final = 400
_AWAY: Final = "it is not connected"


@dataclass(slots=True)
class PeerChanges:
    """What a peer has said on its present stream."""

    is_read: bool = False
    """This relay has every change that the peer had a moment ago, or the peer can have none."""
    has: frozenset[bytes] = frozenset()
    waiting: frozenset[bytes] = frozenset()
    obstacle: str = _AWAY
    refused: str = ""
    """Why this relay has refused one of its changes."""
    keys: Collection[str] | None = None
    position: int = 0
    digest: str = ""
    retry_at: float = 0.0


class ChangeExchange:
    """Exchanges signed changes with the relay's peers.

    It runs on the loop; any thread may read `peers`, `answer` and `problems`.
    """

    def __init__(self, book: ChangeBook, listed: Collection[bytes]) -> None:
        self._book = book
        self.peers = {PeerId(each): PeerChanges() for each in listed}
        self._seen = book.state, 0.0
        self.revision = 0
        self.changed: Observers[()] = Observers()

    @property
    def is_wanted(self) -> bool:
        """Whether the relay takes changes, and has peers to take them from."""
        return bool(self._book.keys and self.peers)

    def is_busy(self) -> bool:
        """Return whether a change is recent, so that a command may be waiting for the peers."""
        if self._seen[0] is not self._book.state:
            self._seen = self._book.state, trio.current_time() + _BUSY_S
        return trio.current_time() < self._seen[1]

    def ended(self, peer: PeerId, obstacle: str) -> None:
        """Forget what a peer has said; it may come back from a backup."""
        self.peers[peer] = PeerChanges(is_read=bool(obstacle), obstacle=obstacle or _AWAY)

    def answer(self, request: object) -> dict[str, Any]:
        """Return the field for a peer's; raises `FrameError`."""
        state = self._book.state
        match request:
            case {"after": int(after), "digest": str(digest)} if after >= 0:
                lines = [x.line for x in state.listed[after : after + FRAME_CHANGES_MAX]]
                fitting = takewhile(lambda x: x <= _FRAME_BYTES_MAX, accumulate(map(len, lines)))
                return {
                    "lines": [] if digest == state.digest else lines[: len(list(fitting))],
                    "length": len(state.listed),
                    "digest": state.digest,
                    "waiting": [each.hex() for each in state.saved.waiting],
                    "keys": [each.hex() for each in self._book.keys],
                }
        raise _malformed()

    async def read(self, peer: PeerId, ask: Callable[[object], Awaitable[object]]) -> None:
        """Take what is new in a peer's log; ``ask`` returns its field for ours."""
        known = self.peers[peer]
        before = known.is_read, known.has, known.waiting
        if known.refused and trio.current_time() >= known.retry_at:
            known.position, known.refused = 0, ""
        while not await self._read_some(known, ask):
            known.is_read = False
        known.is_read = True
        if before != (known.is_read, known.has, known.waiting):
            self.revision += 1
            self.changed.notify()

    async def _read_some(
        self, known: PeerChanges, ask: Callable[[object], Awaitable[object]]
    ) -> bool:
        """Return whether the end of the log is reached."""
        ours = self._book.state
        match await ask({"after": known.position, "digest": ours.digest}):
            case {
                "lines": list(lines),
                "length": int(length),
                "digest": str(digest),
                "waiting": list(waiting),
                "keys": list(keys),
            } if len(lines) <= FRAME_CHANGES_MAX and known.position + len(lines) <= length:
                if length > CHANGES_MAX or not all(isinstance(x, str) for x in (*lines, *keys)):
                    raise _malformed()
                unapplied = _digests(waiting)
            case _:
                raise _malformed()
        has = known.has
        if digest == ours.digest:
            has = has if digest == known.digest else frozenset(x.digest for x in ours.listed)
            known.position = length
        elif lines:
            taken, refused = await trio.to_thread.run_sync(self._take, lines)
            has |= taken
            known.position += len(lines)
            if refused:
                known.refused, known.retry_at = refused, trio.current_time() + _RETRY_S
        elif known.position < length:
            raise _malformed()
        # Other threads must never see a change as held by the peer, and not yet as waiting there.
        known.waiting |= unapplied
        known.has = has
        known.waiting = unapplied
        known.digest, known.keys, known.obstacle = digest, keys, ""
        return known.position >= length

    def _take(self, lines: Sequence[str]) -> tuple[set[bytes], str]:
        """Return the digests of the lines that are saved now, and why another is not."""
        book, taken, refused = self._book, list[Change](), ""
        for line in lines:
            try:
                change = Change.parse(line)
            except ValueError as error:
                refused = clean(str(error), _TEXT_CHARS)
                continue
            if change.digest not in book.state.digests and (why := book.objection(change)):
                refused = clean(why, _TEXT_CHARS)
            else:
                taken.append(change)
        try:
            book.add(taken)
        except NodeError as error:
            return set(), error.what
        return {each.digest for each in taken}, refused

    def problems(self) -> Iterator[Problem]:
        """Warn of the peers' changes that this relay refuses."""
        for peer, known in self.peers.copy().items():
            if known.refused:
                text = f"a change of {peer_text(peer)} is refused: {known.refused}"
                remedy = "give all relays the same release, node.operator_keys and node.erase_keys"
                yield Problem("changes", text, remedy, failing=False)


def lacking(peers: Mapping[PeerId, PeerChanges], change: Change) -> list[PeerId]:
    """Return the peers that are not known to have a change, or may have a rival that we lack."""
    return [
        peer
        for peer, known in peers.items()
        if not known.is_read or known.refused or change.digest not in known.has
    ]


def is_in_force_at_peers(peers: Mapping[PeerId, PeerChanges], change: Change) -> bool:
    """Return whether some peer has a change in force, and none has it waiting."""
    having = [each for each in peers.values() if change.digest in each.has]
    return bool(having) and all(change.digest not in each.waiting for each in having)


def _digests(texts: Sequence[Any]) -> frozenset[bytes]:
    try:
        return frozenset(map(bytes.fromhex, texts))
    except ValueError, TypeError:
        raise _malformed() from None


def _malformed() -> FrameError:
    return FrameError("the frame is malformed", where="changes of a peer")
