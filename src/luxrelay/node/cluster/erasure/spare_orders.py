"""`SpareOrders`: a copy of a relay's erasure orders that outlasts its data folder.

A firm's only relay has no peer that could send them again, while its partners send the messages.
"""

import logging

from luxrelay.errors import NodeError
from luxrelay.node.cluster.erasure.book import OrderBook, log
from luxrelay.node.cluster.erasure.order_file import OrderFile


class SpareOrders:
    """Keeps the spare copy, and logs a read-only folder. It blocks; use one thread at a time."""

    def __init__(self, file: OrderFile, book: OrderBook) -> None:
        self._file, self._book = file, book
        self._copied = 0
        """A position in the book."""

    def restore(self) -> None:
        """Give the book the orders that it lacks; call it once the book is loaded."""
        try:
            self._book.merge([*filter(None, self._file.read().lines)])
        except NodeError as error:
            log(logging.ERROR, "the copy of the erasure orders is not restored", error=str(error))

    def save(self, length: int) -> None:
        """Copy the lines up to a position in the book."""
        if length == self._copied:
            return
        self._copied = length
        lines = [*self._book.retirements.values(), *self._book.lines(0, length)]
        try:
            with self._file.locked():
                present = self._file.read()
                known = set(present.lines)
                if new := [each for each in lines if each not in known]:
                    self._file.append(present, new)
        except NodeError as error:
            log(
                logging.WARNING,
                "the erasure orders have no copy outside the data folder",
                error=str(error),
            )
