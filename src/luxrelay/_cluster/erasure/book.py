"""`OrderBook`: the erasure orders that a relay obeys, in the order of its file.

An order counts if a listed key has signed it for this network, and it is not dated in the future.
Positions in the book say how far the relay and its peers have got.

A *mark* names a beginning of the file by its length and its hash. The store keeps the mark of what
it has erased, so a start neither verifies nor applies those orders again, while a new or restored
store gets all that it lacks.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Collection, Sequence
from hashlib import sha3_256
from typing import TYPE_CHECKING, NamedTuple

from luxrelay._cluster.erasure.order_file import OrderFile
from luxrelay._os.files import write_whole
from luxrelay._relay.log import field_log
from luxrelay.bus._erasure import ORDERS_MAX, Order
from luxrelay.bus.constants import LIVE_TOLERANCE_MS

if TYPE_CHECKING:
    from luxrelay.node.config import NodeConfig

log = field_log(logging.getLogger("luxrelay.node.erasure"))


class OrderAuthority(NamedTuple):
    """Whose orders a relay obeys."""

    keys: Collection[bytes]
    network: str

    @classmethod
    def of(cls, config: NodeConfig) -> OrderAuthority:
        """Return what a configuration says."""
        return cls(config.erase_keys, f"{config.network}/{config.network_id}")

    def objection(self, order: Order, now_ms: int) -> str:
        """Return why an order is refused; empty if it is not."""
        if order.key not in self.keys:
            return "node.erase_keys does not list the order's key"
        if order.network != self.network:
            return "the order is for another node.network or node.network_id"
        if order.until_ms > now_ms + LIVE_TOLERANCE_MS:
            return "the order is dated in the future"
        return "" if order.is_signed_by(self.keys) else "the order's signature is invalid"


class BookState(NamedTuple):
    """The book at one moment."""

    length: int = 0
    """Its lines."""
    digest: int = 0
    """The same at two relays if they obey the same orders."""
    mark: bytes = b""


class OrderBook:
    """Any thread may call it; its methods block, and raise `NodeError`."""

    def __init__(
        self, file: OrderFile, authority: OrderAuthority, clock_ms: Callable[[], int]
    ) -> None:
        self._file, self.authority, self._clock_ms = file, authority, clock_ms
        self._lock = threading.Lock()
        self._lines: list[bytes] = []
        self._ignored: set[int] = set()
        self._digests: set[bytes] = set()
        self._hash = sha3_256()
        self._stamp = 0, 0
        self._new: list[Order] = []
        self.state = BookState()

    def load(self, mark: bytes) -> list[Order]:
        """Read the file; return the orders that a mark includes, and keep the rest for `take`."""
        with self._lock:
            lines, length = [], int.from_bytes(mark[:8])
            if self._file.stamp()[1]:
                with self._file.locked():
                    self._file.append(())
                    lines, self._stamp = self._file.read(), self._file.stamp()
            if sha3_256(b"\n".join([*lines[:length], b""])).digest() != mark[8:]:
                length = 0
            for line in lines[:length]:
                self._add(line, Order.decode(line))
            erased, self._new = self._new, []
            self._add_unchecked(lines[length:])
            return erased

    def take(self) -> tuple[list[Order], BookState]:
        """Return the orders that have come since the last call, and the state with them."""
        with self._lock:
            if self._file.stamp() != self._stamp:
                with self._file.locked():
                    self._follow_file()
            new, self._new = self._new, []
            return new, self.state

    def lines(self, start: int, stop: int) -> list[bytes]:
        """Return the valid orders between two positions; it does not block."""
        return [self._lines[at] for at in range(start, stop) if at not in self._ignored]

    def merge(self, orders: Sequence[Order]) -> str:
        """Durably add a peer's orders; return why one of them is refused, or empty text."""
        new = {each.digest: each for each in orders if each.digest not in self._digests}
        objections = {x: self.authority.objection(new[x], self._clock_ms()) for x in new}
        if valid := [digest for digest, objection in objections.items() if not objection]:
            with self._lock, self._file.locked():
                self._follow_file()
                taken = [new[each] for each in valid if each not in self._digests]
                if len(self._digests) + len(taken) > ORDERS_MAX:
                    return f"the relay has {ORDERS_MAX:,} orders, the most"
                self._file.append(lines := [each.encode() for each in taken])
                self._stamp = self._file.stamp()
                for line, order in zip(lines, taken, strict=True):
                    self._add(line, order)
        return max(objections.values(), default="")

    def _follow_file(self) -> None:
        (file, size), (known_file, known_size) = self._file.stamp(), self._stamp
        if not known_size or (file == known_file and size >= known_size):
            self._file.append(())
            self._add_unchecked(self._file.read(known_size))
        else:  # a running relay forgets no order because its file has lost it
            known = set(self._lines)
            self._add_unchecked([line for line in self._file.read() if line not in known])
            write_whole(self._file.path, (line + b"\n" for line in self._lines))
        self._stamp = self._file.stamp()

    def _add_unchecked(self, lines: Sequence[bytes]) -> None:
        for line in lines:
            try:
                order = Order.decode(line)
                objection = self.authority.objection(order, self._clock_ms())
            except ValueError:
                objection = "it is no erasure order"
            if not objection:
                self._add(line, order)
                continue
            self._ignored.add(len(self._lines))
            self._lines.append(line)
            self.state = self.state._replace(length=len(self._lines))
            words = "a line of the file of erasure orders is ignored"
            log(logging.ERROR, words, line=len(self._lines), why=objection)

    def _add(self, line: bytes, order: Order) -> None:
        _, digest, mark = self.state
        self._lines.append(line)
        if (name := order.digest) not in self._digests:
            self._digests.add(name)
            self._new.append(order)
            digest ^= int.from_bytes(name)
        if not self._ignored:  # a mark vouches for every line before it
            self._hash.update(line + b"\n")
            mark = len(self._lines).to_bytes(8) + self._hash.digest()
        self.state = BookState(len(self._lines), digest, mark)
