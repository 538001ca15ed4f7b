"""Finality from a file of signed statements, which a validator or an operator appends to.

The file may have any size, and may be emptied or replaced. A statement that does not check is
logged and changes nothing. One that was applied before is passed over in silence, because a
replaced file is read from its beginning.

Source: LP-6413; decisions J9, S19.
"""

import logging
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path
from typing import Final

from luxrelay.bus import NamespaceId
from luxrelay.bus.files.statements import StatementFile
from luxrelay.bus.finality import (
    ROWS_MAX,
    FinalityRow,
    FinalityState,
    FinalityStatement,
    StatementOracle,
)
from luxrelay.errors import ConfigError, FinalityError
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.finality_rows import SavedNumbers, SlotLookup
from luxrelay.node.logs import log
from luxrelay.node.store import RelayStore

WAITING_MAX: Final = 262_144
"""Most rows kept for messages that have not arrived; the oldest are dropped first."""
LANES_MAX: Final = 1_048_576
"""Most lanes with a finalized head; a statement that names one more is refused."""
APPLIED_MAX: Final = 65_536
"""Most statements remembered as applied. An older one is recognised by its number and time."""
REFUSAL_SHOWN_S: Final = 600
"""How long health shows a refused statement, or that some may have been missed."""
CUT_LINE_S: Final = 60
"""How long a last line may be unfinished before health shows it."""
_MISSED_REMEDY: Final = (
    "unless the signer skips numbers, put the missing lines at the start of the file and restart "
    "the relay"
)
_LOGGED_MAX: Final = 10
"""Most refused statements, and most unmatched rows, that one round logs."""
_MOVES_HEAD: Final = (FinalityState.FINALIZED, FinalityState.REORGED)
Apply = Callable[[Sequence[FinalityRow], Mapping[NamespaceId, int]], list[FinalityRow]]
"""Takes rows and heads over, returns the rows whose messages have not come."""


class FinalityFile:
    """An oracle fed from a file; any thread may ask, one at a time refreshes.

    Args:
        path: The file, which must be readable at the start.
        network: The network's name.
        signers: Key fields whose statements count.
        store: Has the messages that the statements name.
        waiting_max: See `WAITING_MAX`.
        clock: Monotonic seconds.

    Raises:
        ConfigError: the file cannot be read.
        StoreError: the store could not write.
    """

    def __init__(
        self,
        path: Path,
        network: str,
        signers: Sequence[bytes],
        *,
        store: RelayStore | None = None,
        waiting_max: int = WAITING_MAX,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._saved = None if store is None else SavedNumbers(store, signers)
        self._path = path
        self._file = StatementFile(path, None if self._saved is None else self._saved.numbers)
        self._store, self._clock = store, clock
        self._slots = None if store is None else SlotLookup(store)
        recorded = None if self._slots is None else self._slots.state
        self._oracle = StatementOracle(
            network, signers, namespaces_max=LANES_MAX, recorded=recorded
        )
        self._lock = threading.Lock()
        self._waiting: OrderedDict[tuple[NamespaceId, int, bytes], FinalityRow] = OrderedDict()
        self._waiting_max = waiting_max
        self._digests: OrderedDict[bytes, tuple[bytes, int, int]] = OrderedDict()
        """Signer, number and time of the latest applied statements."""
        self._forgotten: dict[bytes, tuple[int, int]] = {}
        """Maps each signer to number and time of the last statement that has left `_digests`."""
        self._unreadable = ""
        self._refusal: tuple[float, str] | None = None
        self._missed: tuple[float, str] | None = None
        self._cut = 0.0, 0
        """Says since when the file ends within a line, and that line's number or 0."""
        self._taken_back: set[NamespaceId] = set()
        """Lanes in which a statement has taken a finalized message back."""
        self._unmatched: OrderedDict[FinalityRow, tuple[str, str]] = OrderedDict()
        self._dropped = 0
        self.applied = 0
        """Statements that were applied."""
        self.refused = 0
        """Statements that did not check."""
        self.refresh()
        if self._unreadable:
            raise ConfigError(
                f"cannot read the statements: {self._unreadable}",
                where=str(path),
                hint="give the path of a text file; an empty one will do",
            )

    def state(self, namespace_id: NamespaceId, seq: int, header_hash: bytes) -> FinalityState:
        """Return a message's state, PENDING for one that no statement names."""
        with self._lock:
            return self._oracle.state(namespace_id, seq, header_hash)

    def finalized_seq(self, namespace_id: NamespaceId) -> int:
        """Return the highest finalized sequence of a namespace, 0 for none."""
        with self._lock:
            return self._oracle.finalized_seq(namespace_id)

    def problems(self) -> Iterator[Problem]:
        """Yield the warnings for health: finality is optional, so none of them fails the relay."""
        if why := self._unreadable:
            text = f"finality does not advance, because {self._path} cannot be read: {why}"
            yield Problem("finality", text, "restore the file or its permissions", failing=False)
        if (refusal := self._refusal) and self._clock() - refusal[0] < REFUSAL_SHOWN_S:
            text = f"a finality statement was refused ({self.refused:,} in all): {refusal[1]}"
            yield Problem("finality", text, "append a corrected statement", failing=False)
        if (missed := self._missed) and self._clock() - missed[0] < REFUSAL_SHOWN_S:
            yield Problem("finality", missed[1], _MISSED_REMEDY, failing=False)
        since, line = self._cut
        if line and self._clock() - since >= CUT_LINE_S:
            text = f"the finality statement at {self._path}:{line} is cut short"
            yield Problem("finality", text, "write that line again, whole", failing=False)
        for text, remedy in islice(self._unmatched.values(), 1):
            yield Problem("finality", text, remedy, failing=False)

    def refresh(self) -> int:
        """Read the statements that are new since the last call; return how many states changed.

        Raises:
            StoreError: the store could not write; the next call continues.
        """
        changed, refused_before = 0, self.refused
        try:
            for number, statement in self._file.new_statements():
                try:
                    changed += self._take(statement)
                except FinalityError as error:
                    self._refuse(number, error, logged=self.refused - refused_before < _LOGGED_MAX)
                if self._store is not None and len(self._waiting) >= self._waiting_max + ROWS_MAX:
                    self._shed(self._store.apply_finality)
        except OSError as error:
            why = error.strerror or type(error).__name__
            if why != self._unreadable:
                log(logging.ERROR, "the finality file cannot be read", error=why)
            self._unreadable = why
        else:
            self._unreadable = ""
        if self._file.cut_line != self._cut[1]:
            self._cut = self._clock(), self._file.cut_line
        return changed

    def hand_over(self, apply: Apply) -> int:
        """Apply the waiting rows to the store; return how many still wait for their message.

        They are handed over again with the next call. One thread calls this and `refresh`.

        Raises:
            StoreError: the store could not write; the next call says all of it again.
        """
        self._shed(apply)
        rows = list(self._waiting.values())
        if rows:
            self._waiting = OrderedDict((row[:3], row) for row in apply(rows, self._heads(rows)))
        if self._saved is not None:
            self._saved.save(self._file.last_numbers)
        if self._slots is not None:
            unmatched = self._slots.unmatched(reversed(self._waiting.values()))
            new = (words for row, words in unmatched.items() if row not in self._unmatched)
            for what, remedy in islice(new, _LOGGED_MAX):
                event = "a finality statement matches no message"
                log(logging.WARNING, event, what=what, remedy=remedy)
            self._unmatched = OrderedDict(unmatched)
        return len(self._waiting)

    def _take(self, statement: FinalityStatement | str) -> int:
        """Apply what a line holds, and return how many states changed; raises `FinalityError`."""
        if isinstance(statement, str):
            raise FinalityError(statement, where="finality statement")
        digest = statement.digest
        # The time tells a repeat from a new statement whose signer counts from 1 again.
        number, issued_ms = self._forgotten.get(statement.signer, (0, 0))
        is_old = statement.number <= number and statement.issued_ms <= issued_ms
        if is_old or digest in self._digests:
            self._file.note_repeat(statement)
            return 0
        taken_back = {row.namespace_id for row in statement.rows if self._ends_finality(row)}
        with self._lock:
            changed = self._oracle.apply(statement)
        self._taken_back |= taken_back
        if missed := self._file.note_applied(statement):
            self._missed = self._clock(), missed
            event = "the numbers of finality statements jump between two files"
            log(logging.WARNING, event, what=missed, remedy=_MISSED_REMEDY)
        self.applied += 1
        self._digests[digest] = statement.signer, statement.number, statement.issued_ms
        if len(self._digests) > APPLIED_MAX:
            signer, number, issued_ms = self._digests.popitem(last=False)[1]
            self._forgotten[signer] = number, issued_ms
        # In the oracle's order: a message stops being final before its rival becomes final.
        for row in sorted(statement.rows, key=lambda row: row.state is FinalityState.FINALIZED):
            self._waiting.pop(row[:3], None)
            self._waiting[row[:3]] = row
        return changed

    def _ends_finality(self, row: FinalityRow) -> bool:
        if row.state is not FinalityState.REORGED:
            return False
        before = self.state(*row[:3])
        if before is FinalityState.PENDING and self._slots is not None:
            before = self._slots.state(row)
        return before is FinalityState.FINALIZED

    def _refuse(self, line: int, error: FinalityError, *, logged: bool) -> None:
        self.refused += 1
        where = f"{self._path}:{line}"
        self._refusal = self._clock(), f"{where}: {error.what}"
        if logged:
            log(logging.WARNING, "a finality statement is refused", where=where, error=str(error))

    def _shed(self, apply: Apply) -> None:
        """Apply the oldest rows beyond the limit, and drop those whose messages are not there."""
        rows = list(islice(self._waiting.values(), max(0, len(self._waiting) - self._waiting_max)))
        if not rows:
            return
        before = self._dropped
        self._dropped += len(apply(rows, self._heads(rows)))
        for row in rows:
            del self._waiting[row[:3]]
        # Rows of topics that this relay does not carry end here all the time, so the log has a
        # line only when their number has doubled.
        if self._dropped.bit_length() > before.bit_length():
            event = "finality was dropped for messages that this relay has not received"
            log(logging.WARNING, event, dropped=self._dropped, waiting_max=self._waiting_max)

    def _heads(self, rows: Sequence[FinalityRow]) -> dict[NamespaceId, int]:
        """Return the heads that rows move. The store keeps its own of an earlier file otherwise."""
        lanes = {row.namespace_id for row in rows if row.state in _MOVES_HEAD}
        heads = {lane: self.finalized_seq(lane) for lane in lanes}
        if self._store is not None:
            # The oracle knows only the files since the start; an earlier one may have gone further.
            for lane in lanes - self._taken_back:
                heads[lane] = max(heads[lane], self._store.head(lane).finalized_seq)
        return heads
