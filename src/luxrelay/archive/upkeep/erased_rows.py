"""`ErasedRows`: the rows that erasure orders cover, and the copies of erased messages.

Spark finds messages by their columns. A dead letter or a retry names its original only in its
payload, and a rejected row has no columns, so the beginnings of those come to the driver.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Final

from luxrelay.archive.rows.schema import MESSAGES, REJECTS, SERVED
from luxrelay.archive.tables.delta import among
from luxrelay.base.parsing.textfile import read_utf8
from luxrelay.bus import NamespaceId, lane
from luxrelay.bus import constants as c
from luxrelay.bus.erasure.copies import COPY_MARKERS, LETTER_BYTES_READ
from luxrelay.bus.erasure.erase_keys import orders_in_force
from luxrelay.bus.erasure.orders import Erasures, Order, OrderScope
from luxrelay.errors import ArchiveArgumentError, BusArgumentError
from luxrelay.spark.rows.decode import is_erased
from luxrelay.spark.rows.schema import Table

if TYPE_CHECKING:
    from pyspark.sql import DataFrame

_FILE_BYTES_MAX: Final = 2**30
_COLUMNS: Final = {
    OrderScope.MESSAGE: ("content_id", "message_id"),
    OrderScope.LANE: ("namespace_id",),
    OrderScope.TOPIC: ("namespace_id", "parent_id"),
    OrderScope.SENDER: ("sender_address",),
    OrderScope.KEY: (),
}
_IS_LETTER: Final = " OR ".join(
    f"substring(blob, 1, {len(x)}) = X'{x.hex()}'" for x in COPY_MARKERS
)
_LETTER: Final = f"IF({_IS_LETTER}, substring(blob, 1, {LETTER_BYTES_READ}), NULL)"
_SIGNED: Final = f"substring(header, 1, {c.OFFSET_KEY_LEN}) AS signed"
_NOTHING: Final = "false"


def signed_orders(path: Path, signers: Collection[bytes]) -> list[Order]:
    """Return the orders of a file that are in force.

    Raises:
        ArchiveArgumentError: it cannot be read, or has a line that none of the keys vouches for.

    """
    try:
        lines = read_utf8(Path(path), _FILE_BYTES_MAX).split(b"\n")
        return orders_in_force(lines, str(path), signers)
    except OSError as error:
        what = f"the orders cannot be read: {error.strerror}"
        raise ArchiveArgumentError(what, where=str(path)) from error
    except BusArgumentError as error:
        raise ArchiveArgumentError(error.what, where=error.where, hint=error.hint) from None


class ErasedRows:
    """Looks for the rows when it is made.

    Args:
        rows_of: Returns the rows of a table, or None if it has none.
        orders: Their messages and dead letters are found.
        others: Only their dead letters are found.
        keyed: The content ids of the messages that orders for record keys cover.

    """

    def __init__(
        self,
        rows_of: Callable[[Table], DataFrame | None],
        orders: Sequence[Order],
        others: Sequence[Order],
        keyed: set[bytes],
    ) -> None:
        self._rows_of, self._all = rows_of, Erasures([*orders, *others])
        parts = [*_conditions(Erasures(orders)), among("content_id", self._letters() | keyed)]
        self.messages = " OR ".join(x for x in parts if x != _NOTHING) or _NOTHING
        """The condition on ``messages``."""
        self.rejected = among("digest", self._rejects())
        """The condition on ``rejects``, and on their rows in ``raw``."""

    def served(self) -> DataFrame | None:
        """Return the rows of ``raw`` that belong to the messages, while these exist."""
        if self.messages == _NOTHING:
            return None
        messages, served = self._rows_of(MESSAGES), self._rows_of(SERVED)
        if messages is None or served is None:
            return None
        signed = messages.where(self.messages).selectExpr(_SIGNED)
        return served.selectExpr("*", _SIGNED).join(signed, "signed", "left_semi")

    def _letters(self) -> set[bytes]:
        if (messages := self._rows_of(MESSAGES)) is None:
            return set()
        letters = messages.where(_IS_LETTER)
        rows = letters.selectExpr("content_id", "header", "parent_id", _LETTER).toLocalIterator()
        return {bytes(x[0]) for x in rows if is_erased(self._all, x[1], x[2], bytes(x[3]))}

    def _rejects(self) -> set[bytes]:
        if (table := self._rows_of(REJECTS)) is None:
            return set()
        topics = *self._all.until_ms[OrderScope.TOPIC], *self._all.keyed_topics

        @cache
        def topic_of(name: bytes, key: bytes) -> bytes:
            return next((x for x in topics if lane(NamespaceId(x), key) == name), name)

        found = set()
        start_of_blob = f"substring(blob, 1, {LETTER_BYTES_READ})"
        rows = table.selectExpr(
            "digest", "header", start_of_blob if self._all.keyed_topics else _LETTER
        )
        for digest, row, blob in rows.toLocalIterator():
            header, start = bytes(row), c.OFFSET_KEY_LEN + 2
            key = header[start : start + int.from_bytes(header[c.OFFSET_KEY_LEN : start])]
            with suppress(BusArgumentError):  # a broken header may have no key
                topic = topic_of(header[c.OFFSET_NAMESPACE : c.OFFSET_SEQ], key)
                if is_erased(self._all, header, topic, blob and bytes(blob)):
                    found.add(bytes(digest))
        return found


def _conditions(erasures: Erasures) -> Iterator[str]:
    """Yield one condition for each column: thousands of alternatives would overflow the parser."""
    for scope, until_ms in erasures.until_ms.items():
        times = ", ".join(f"'{target.hex()}', {ms}L" for target, ms in until_ms.items())
        for column in _COLUMNS[scope] if until_ms else ():
            latest = f"try_element_at(map({times}), lower(hex({column})))"
            dated = "" if column == "content_id" else f" AND timestamp <= {latest}"
            yield f"({among(column, until_ms)}{dated})"
