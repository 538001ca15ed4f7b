"""`OrderBook`: the erasure orders that a relay obeys, and the lines of its file that it ignores.

An order counts if its key does (`luxrelay.bus.erasure.erase_keys`), it is signed for this network,
and it is not dated in the future. Each line that begins to count gets the next position in the
book, and positions say how far the relay and its peers have got.

A *checkpoint* names a beginning of the file by its length and its hash, and what counted in it. The
store keeps the checkpoint of what it has erased, so a start neither verifies nor applies those
orders again, while a new or restored store gets all that it lacks.
"""

import logging
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import reduce
from hashlib import sha3_256
from operator import xor
from typing import TYPE_CHECKING, Final, NamedTuple

from luxrelay.bus.constants import HASH_BYTES, LIVE_TOLERANCE_MS
from luxrelay.bus.erasure.erase_keys import (
    FORGED,
    UNREADABLE,
    EraseKeys,
    RetiredKey,
    Statement,
    is_genuine,
    statement_of,
)
from luxrelay.bus.erasure.orders import ORDERS_MAX, Order, OrderScope
from luxrelay.node.cluster.erasure.order_file import ORDERS_FILE, FileLines, FileStamp, OrderFile
from luxrelay.node.core.log import field_log

if TYPE_CHECKING:
    from luxrelay.node.config.loading import NodeConfig

log = field_log(logging.getLogger("luxrelay.node.erasure"))
EARLY: Final = "the order is dated in the future"
TORN: Final = "it is cut off"
LOGGED_MAX: Final = 100
"""Lines that are logged one by one when many come at once, as they do after a lost disk."""
PART_LINES_MAX: Final = 4096
_PART_BYTES_MAX: Final = 3 * 1024 * 1024
_BEGINNING_BYTES: Final = 8 + HASH_BYTES
"""The part of a checkpoint that names a beginning of the file."""
CHECKPOINT_BYTES: Final = _BEGINNING_BYTES + HASH_BYTES


class OrderAuthority(NamedTuple):
    """Whose orders a relay obeys."""

    keys: Collection[bytes]
    network: str

    @classmethod
    def of(cls, config: NodeConfig) -> OrderAuthority:
        """Return what a configuration says."""
        return cls(config.erase_keys, f"{config.network}/{config.network_id}")

    def objection(self, statement: Statement, keys: EraseKeys, now_ms: int) -> str:
        """Return why a line is refused; empty if it is not."""
        if objection := keys.objection(statement):
            return objection
        if statement.network != self.network:
            return "the order is for another node.network or node.network_id"
        if not is_genuine(statement):
            return FORGED
        return EARLY if due_ms(statement) > now_ms else ""


def due_ms(statement: Statement) -> int:
    """Return from when it may count: before, it would refuse messages that are yet to be sent."""
    # An order for one message keeps out no other, and a wrong clock may have dated that message.
    if isinstance(statement, RetiredKey) or statement.scope is OrderScope.MESSAGE:
        return 0
    return statement.until_ms - LIVE_TOLERANCE_MS


def fitting_lines(lines: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield some lines in parts that each fit into one frame or one request."""
    part, size = list[bytes](), 0
    for line in lines:
        if part and (size + len(line) > _PART_BYTES_MAX or len(part) == PART_LINES_MAX):
            yield part
            part, size = [], 0
        part.append(line)
        size += len(line)
    if part:
        yield part


class IgnoredLines(NamedTuple):
    """The lines of the file that neither count nor were dropped."""

    lines: int
    first: int
    why: str
    """Why the first of these lines is ignored."""

    def __str__(self) -> str:
        others = f", and so are {self.lines - 1:,} more" if self.lines > 1 else ""
        return f"line {self.first:,} of {ORDERS_FILE} is ignored ({self.why}){others}"


class BookState(NamedTuple):
    """The book at one moment."""

    length: int = 0
    """The number of positions in the book, including those whose line has stopped counting."""
    digest: int = 0
    """This digest is equal at two relays if they obey the same orders."""
    checkpoint: bytes = b""
    ignored: IgnoredLines | None = None
    withdrawn: int = 0
    """How many orders have stopped counting."""
    stamp: FileStamp = (0, 0)
    """The stamp that the file had when it was read."""


class OrderBook:
    """Keeps the erasure orders that a relay obeys, and notes the lines that it ignores.

    Any thread may call it; its methods block, and raise `NodeError`.
    """

    def __init__(
        self, file: OrderFile, authority: OrderAuthority, clock_ms: Callable[[], int]
    ) -> None:
        self._file, self.authority, self.clock_ms = file, authority, clock_ms
        self._lock = threading.Lock()
        self._present, self._hash, self._hashed = FileLines([]), sha3_256(), 0
        """The file, and the hash and number of its lines that are not empty."""
        self._lines: list[bytes] = []
        """The line at each position; empty where it has stopped counting."""
        self._positions: dict[bytes, int] = {}
        """The position of each line that counts, by its hash."""
        self._ignored: dict[bytes, str] = {}
        self._due_ms: int | None = None
        """When the first of the ignored lines that are dated in the future may count."""
        self._genuine: dict[bytes, RetiredKey] = {}
        self._checkpointed: set[bytes] = set()
        self._signers: frozenset[bytes] = frozenset()
        """The keys of lines that have counted; it is replaced, and never changed."""
        self._keys = EraseKeys(authority.keys, (), self._checkpointed)
        self._new: list[Order] = []
        self._digest = self._withdrawn = 0
        self.retirements: dict[int, bytes] = {}
        """The lines of those that count, by position; it is replaced, and never changed."""
        self.state = BookState()

    def load(self, checkpoint: bytes) -> list[Order]:
        """Read the file; return the orders that a checkpoint has, and keep the rest for `take`."""
        with self._lock:
            present, stamp = FileLines([]), self._file.stamp()
            if stamp[0]:
                with self._file.locked():
                    present, stamp = self._file.read(), self._file.stamp()
            lines, length = [*filter(None, present.lines)], int.from_bytes(checkpoint[:8])
            if (
                sha3_256(b"\n".join([*lines[:length], b""])).digest()
                != checkpoint[8:_BEGINNING_BYTES]
            ):
                length, checkpoint = 0, b""
            read = {line: statement_of(line) for line in lines}
            self._checkpointed.update(each.digest for x in lines[:length] if (each := read[x]))
            self._judge(read)
            if checkpoint:
                counted = reduce(
                    xor, map(int.from_bytes, self._checkpointed & self._positions.keys()), 0
                )
                self.state = BookState(
                    checkpoint=checkpoint[:_BEGINNING_BYTES] + counted.to_bytes(HASH_BYTES)
                )
            is_erased = self.state.checkpoint == checkpoint
            self._note(present, stamp, 0)
            if not is_erased:
                return []
            erased = [each for each in self._new if each.digest in self._checkpointed]
            self._new = [each for each in self._new if each.digest not in self._checkpointed]
            return erased

    def take(self) -> tuple[list[Order], BookState]:
        """Return the orders that have come since the last call, and the state with them."""
        with self._lock:
            if self._file.stamp() != self.state.stamp:
                with self._file.locked():
                    self._follow_file()
            if self._due_ms is not None and self._due_ms <= self.clock_ms():
                self._due_ms = None
                self._judge(
                    {x: statement_of(x) for x, why in self._ignored.items() if why == EARLY}
                )
                self._note(self._present, self.state.stamp, len(self._present.lines))
            new, self._new = self._new, []
            return [each for each in new if each.digest in self._positions], self.state

    def has_unretired_key(self) -> bool:
        """Return whether orders count only by this store's checkpoint; it does not block."""
        return bool(self._signers.difference(self.authority.keys, self._keys.retired))

    def orders(self) -> list[Order]:
        """Return all orders that count."""
        return [Order.decode(line) for line in self.lines(0, len(self._lines))]

    def lines(self, start: int, stop: int) -> list[bytes]:
        """Return the orders between two positions, without retirements; it does not block."""
        found = (self._lines[at] for at in range(start, stop) if at not in self.retirements)
        return [*filter(None, found)]

    def merge(self, lines: Sequence[bytes]) -> str:
        """Durably add a peer's lines; return why one of them is refused, or empty text."""
        read = [statement_of(line) for line in lines]
        new = {x.digest: x for x in read if x is not None and x.digest not in self._positions}
        keys, now_ms = self._keys, self.clock_ms()
        if offered := self._genuine_among(new.values()):
            keys = EraseKeys(
                self.authority.keys, (self._genuine | offered).values(), self._checkpointed
            )
        # A dropped order is no fault of the peer, which is about to get the retirement.
        new = {digest: each for digest, each in new.items() if not keys.is_dropped(each)}
        objections = {x: self.authority.objection(new[x], keys, now_ms) for x in new}
        if valid := [digest for digest, objection in objections.items() if not objection]:
            with self._lock, self._file.locked():
                if self._file.stamp() != self.state.stamp:
                    self._follow_file()
                taken = {new[x].encode(): new[x] for x in valid if x not in self._positions}
                if len(self._positions) + len(taken) > ORDERS_MAX and not offered:
                    return f"the relay has {ORDERS_MAX:,} orders, the most"
                known, present = len(self._present.lines), self._appended(self._present, [*taken])
                self._judge(dict(taken), verified=valid)
                self._note(present, self._file.stamp(), known)
        return UNREADABLE if None in read else max(objections.values(), default="")

    def _appended(self, present: FileLines, lines: list[bytes]) -> FileLines:
        self._file.append(present, lines)
        present.lines.extend(lines)
        return FileLines(present.lines)

    def _follow_file(self) -> None:
        stamp, present, before = self._file.stamp(), self._file.read(), self._present.lines
        if present.lines[: len(before)] == before:
            known, new = len(before), present.lines[len(before) :]
        else:
            known, new = 0, [*present.lines]
            kept = set(new)
            # A running relay forgets no order because its file has lost it.
            if lost := [line for line in self._lines if line and line not in kept]:
                present, stamp = self._appended(present, lost), self._file.stamp()
            self._ignored = {line: why for line, why in self._ignored.items() if line in kept}
        self._present = present
        self._judge({line: statement_of(line) for line in new if line})
        self._note(present, stamp, known)

    def _genuine_among(self, statements: Iterable[Statement | None]) -> dict[bytes, RetiredKey]:
        found = {each.digest: each for each in statements if isinstance(each, RetiredKey)}
        return {
            digest: each
            for digest, each in found.items()
            if digest not in self._genuine
            and (digest in self._checkpointed or each.network == self.authority.network)
            and is_genuine(each)
        }

    def _judge(self, read: dict[bytes, Statement | None], verified: Collection[bytes] = ()) -> None:
        """Let lines count, or ignore them. A new retirement may change that for all others."""
        if genuine := self._genuine_among(read.values()):
            self._genuine |= genuine
            self._keys = EraseKeys(self.authority.keys, self._genuine.values(), self._checkpointed)
            read = {line: statement_of(line) for line in self._present.lines if line} | read
        logged = 0
        for line, each in read.items():
            before = self._ignored.pop(line, "")
            if why := UNREADABLE if each is None else self._admit(line, each, verified):
                self._ignored[line] = why
                if why != before and (logged := logged + 1) <= LOGGED_MAX:
                    words = "a line of the file of erasure orders is ignored"
                    log(logging.ERROR, words, why=why, begins=repr(line[:120]))

    def _admit(self, line: bytes, statement: Statement, verified: Collection[bytes]) -> str:
        """Give a line a position or take it away; return why it is ignored, or empty text."""
        digest = statement.digest
        if digest in self._positions or digest in self._checkpointed or digest in verified:
            why = self._keys.objection(statement)
        else:
            why = self.authority.objection(statement, self._keys, self.clock_ms())
        if why == EARLY:
            self._due_ms = min(due_ms(statement), self._due_ms or due_ms(statement))
        if why and digest in self._positions:
            self._lines[at := self._positions.pop(digest)] = b""
            self.retirements = {x: y for x, y in self.retirements.items() if x != at}
            self._digest ^= int.from_bytes(digest)
            self._withdrawn += 1
        elif not why and digest not in self._positions:
            if isinstance(statement, Order):
                self._new.append(statement)
            else:
                self.retirements = self.retirements | {len(self._lines): line}
            self._signers |= {statement.key}
            self._positions[digest] = len(self._lines)
            self._lines.append(line)
            self._digest ^= int.from_bytes(digest)
        return "" if self._keys.is_dropped(statement) else why

    def _note(self, present: FileLines, stamp: FileStamp, known: int) -> None:
        """Publish the state for a file whose first lines are ``known`` from the last call."""
        if not known:
            self._hash, self._hashed = sha3_256(), 0
        for line in filter(None, present.lines[known:]):
            self._hash.update(line + b"\n")
            self._hashed += 1
        checkpoint, ignored = self.state.checkpoint, None
        if self._ignored:  # a checkpoint vouches for every line before it, so it stays as it is
            number, line = next(x for x in enumerate(present.lines, 1) if x[1] in self._ignored)
            ignored = IgnoredLines(len(self._ignored), number, self._ignored[line])
        elif self._hashed:
            beginning = self._hashed.to_bytes(8) + self._hash.digest()
            checkpoint = beginning + self._digest.to_bytes(HASH_BYTES)
        if present.is_torn:
            ignored = ignored or IgnoredLines(1, len(present.lines) + 1, TORN)
            log(logging.ERROR, "the last line of the file of erasure orders is cut off")
        self._present = present
        self.state = BookState(
            len(self._lines), self._digest, checkpoint, ignored, self._withdrawn, stamp
        )
