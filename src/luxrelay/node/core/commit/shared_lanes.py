"""`ContestedLanes`: the rules that let several processes write with one signing key.

Theory of operation
-------------------
*Order*: no message is stored behind one of its request that has lost its slot, so the client can
sign them all again in order. The store does that for the refusals that it makes itself. Nor is one
stored behind a pack that is too large, whose parts need the following sequences.
*Turns*: a process that has lost a slot must learn the new end of the lane, which a busy winner has
moved again by then. So one that keeps losing gets a turn, in which the others have to wait. It is
known by its first payload, which it sends until that is stored.
*One relay*: two relays can each acknowledge a message for one slot. After such a contest the lane
is left to the linked relay with the lowest id for a while, and clients move there. They are sent
there only once the peers have their earlier messages, which the next ones would otherwise pass.

Only signed messages that have passed validation can start a turn or a contest.
"""

import hashlib
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from luxrelay.bus import Code, NamespaceId, Verdict, VerdictKind
from luxrelay.bus.constants import LIVE_TOLERANCE_MS
from luxrelay.bus.records.envelope import read_envelope
from luxrelay.bus.verdict import ignore
from luxrelay.node.core.commit.batch import Batch, Checked, Commit
from luxrelay.node.store import RelayStore
from luxrelay.node.store.displaced.rows import Displacement

TURN_MS: Final = 500
"""How long a process loses before it gets a turn, and the longest that it keeps the lane then."""
CONTESTED_MS: Final = 3000
_HAND_OVER_MS: Final = 2000
"""How long after a contest a client waits for peers to get its earlier messages."""
_ABSENT_MS: Final = 1500
"""After this long without a request a process has given up; a turn is not held open longer
either."""
_LANES_MAX: Final = 1024
_WAITERS_MAX: Final = 256
_MAY_STOP: Final = frozenset({Code.TIMESTAMP_INVALID, Code.BLOB_TOO_LARGE, Code.RATE_LIMITED})

BEHIND_REFUSED: Final = ignore(
    Code.SEQUENCE_GAP, "an earlier message of its lane in the request was refused; sign it again"
)
_ANOTHERS_TURN: Final = ignore(
    Code.RATE_LIMITED, "another process with this signing key has its turn", 50
)
_HANDING_OVER: Final = ignore(Code.RATE_LIMITED, "this signing key is moving to another relay", 50)
_ELSEWHERE: Final = ignore(
    Code.CATCHING_UP,
    "this signing key is in use at several relays, so another takes its messages now",
    250,
)


@dataclass(slots=True)
class _Turns:
    """Gives the processes that share one lane turns to write; times are Unix milliseconds."""

    waiters: dict[bytes, tuple[int, int]] = field(default_factory=dict)
    """When a payload was first and last refused, by `_payload_id`; the longest wait first."""
    free_until: int = 0
    """No turn begins before."""
    began: int = 0
    """When the open turn began; 0 without one."""

    def refused(self, payload: bytes, now_ms: int) -> None:
        if payload in self.waiters or len(self.waiters) < _WAITERS_MAX:
            self.waiters[payload] = self.waiters.get(payload, (now_ms,))[0], now_ms

    def stored(self, payload: bytes, now_ms: int) -> None:
        if self.waiters.pop(payload, None) and self.began:
            # The more wait, the shorter a turn, so that a round takes about equally long.
            self.began, self.free_until = 0, now_ms + 3 * TURN_MS // max(3, len(self.waiters))

    def holder(self, now_ms: int) -> bytes | None:
        """Return the payload that alone may be stored next, if there is one."""
        self.waiters = {k: v for k, v in self.waiters.items() if abs(now_ms - v[1]) < _ABSENT_MS}
        due = next(
            (k for k, (first, last) in self.waiters.items() if last - first >= TURN_MS), None
        )
        if due is None or 0 < self.free_until - now_ms <= _ABSENT_MS:
            self.began = 0
            return None
        self.began = self.began or now_ms
        if abs(now_ms - self.began) < _ABSENT_MS:
            return due
        del self.waiters[due]  # it does not use its turn
        self.began, self.free_until = 0, now_ms + _ABSENT_MS
        return None


class ContestedLanes:
    """Applies the rules that let several processes write with one signing key.

    Any thread may call it.

    Args:
        store: Knows what is stored, and what has been displaced.
        yields: Whether a relay with a lower id is linked.
        clock_ms: The wall clock, Unix milliseconds.
        owes: Whether a linked peer lacks a message that is dated up to a time.
    """

    def __init__(
        self,
        store: RelayStore,
        yields: Callable[[], bool],
        clock_ms: Callable[[], int],
        owes: Callable[[int], bool],
    ) -> None:
        self._owes = owes
        self._store, self._yields, self._clock_ms = store, yields, clock_ms
        self._lock = threading.Lock()
        self._turns: dict[NamespaceId, _Turns] = {}
        self._contested: dict[NamespaceId, int] = {}
        """When each lane had its last contest."""
        self._revision = store.losers.revision

    def check(self, checked: Checked) -> None:
        """Change the verdicts on a client's validated request."""
        batch, verdicts = checked.batch, checked.verdicts
        if batch.own:
            return
        if not _MAY_STOP.isdisjoint([each.code for each in verdicts]):
            self._keep_order(batch, verdicts)
        if not (self._turns or self._contested or self._store.losers.revision != self._revision):
            return
        with self._lock:
            self._note_contests(now_ms := self._clock_ms())
            for lane, rows in _rows_by_lane(batch).items():
                is_valid = any(verdicts[row].accepted for row in rows)
                if is_valid and (refusal := self._refusal(lane, batch, rows[0], now_ms)):
                    for row in rows:
                        if _is_open(verdicts[row]):
                            verdicts[row] = refusal

    def committed(self, parts: Sequence[Checked], commit: Commit) -> None:
        """Note who has lost a slot, and who has used a turn."""
        if not self._turns and commit.stored is commit.batch:
            return
        start, now_ms = 0, self._clock_ms()
        with self._lock:
            for part in parts:
                for lane, (row, *_) in _rows_by_lane(part.batch).items():
                    verdict = commit.verdicts[start + row]
                    if verdict.accepted and lane in self._turns:
                        self._turns[lane].stored(_payload_id(part.batch, row), now_ms)
                    elif verdict.code is Code.CONTENTION and part.verdicts[row].accepted:
                        # Moved to the end, so that the lanes whose processes have left come first.
                        self._turns[lane] = self._turns.pop(lane, _Turns())
                        self._turns[lane].refused(_payload_id(part.batch, row), now_ms)
                start += len(part.verdicts)
            for lane in list(self._turns)[: max(1, len(self._turns) - _LANES_MAX)]:
                last_ms = max((x for _, x in self._turns[lane].waiters.values()), default=0)
                if len(self._turns) > _LANES_MAX or abs(now_ms - last_ms) >= _ABSENT_MS:
                    del self._turns[lane]

    def _keep_order(self, batch: Batch, verdicts: list[Verdict]) -> None:
        """Stop a lane at a message whose sender will sign the later ones again."""
        stopped: set[NamespaceId] = set()
        for row, header in enumerate(batch.headers):
            lane = header.namespace_id
            if verdicts[row].accepted and lane in stopped:
                verdicts[row] = BEHIND_REFUSED
            elif _stops_lane(verdicts[row], batch.blobs[row]) and lane != batch.parents[row]:
                stopped |= set() if self._store.has(header.content_id) else {lane}

    def _note_contests(self, now_ms: int) -> None:
        self._revision, records = self._store.losers.since(self._revision, now_ms)
        for each in records:
            # An old one has come with a catch-up, and says nothing of who writes now.
            if isinstance(each, Displacement) and now_ms - each.timestamp <= LIVE_TOLERANCE_MS:
                self._contested[each.namespace_id] = each.displaced_at
        contests = self._contested.items()
        self._contested = {lane: at for lane, at in contests if abs(now_ms - at) < CONTESTED_MS}

    def _refusal(self, lane: NamespaceId, batch: Batch, row: int, now_ms: int) -> Verdict | None:
        if lane in self._contested and self._yields():
            may_wait = now_ms - self._contested[lane] < _HAND_OVER_MS
            is_early = may_wait and self._owes(batch.headers[row].timestamp)
            return _HANDING_OVER if is_early else _ELSEWHERE
        if (turns := self._turns.get(lane)) is None or (holder := turns.holder(now_ms)) is None:
            return None
        if (payload := _payload_id(batch, row)) == holder:
            return None
        turns.refused(payload, now_ms)
        return _ANOTHERS_TURN


def _payload_id(batch: Batch, row: int) -> bytes:
    """Return what stays when a message is signed again; the envelope of a pack does not."""
    blob = batch.blobs[row] or b""
    if (found := read_envelope(blob)) is not None and found[0].pack:
        return hashlib.sha3_256(blob[found[1] :]).digest()
    return batch.headers[row].blob_commitment


def _stops_lane(verdict: Verdict, blob: bytes | None) -> bool:
    if verdict.code is Code.TIMESTAMP_INVALID:  # it may be dated before another process's message
        return True
    if verdict.code not in _MAY_STOP or verdict.retry_after_ms:
        return False
    found = read_envelope(blob or b"")
    return found is not None and found[0].pack


def _is_open(verdict: Verdict) -> bool:
    """Return whether a message is neither stored nor invalid for good."""
    return verdict.kind is not VerdictKind.REJECT and verdict.code is not Code.DUPLICATE


def _rows_by_lane(batch: Batch) -> dict[NamespaceId, list[int]]:
    """Return the rows of each lane that has one sender."""
    lanes: dict[NamespaceId, list[int]] = {}
    for row, header in enumerate(batch.headers):
        if header.namespace_id != batch.parents[row]:
            lanes.setdefault(header.namespace_id, []).append(row)
    return lanes
