"""`OpenEntry`: an entry of a table while a write changes it."""

from collections.abc import Callable, Mapping
from functools import cached_property

from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.orders import Erasures, separable
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.order import message_order
from luxrelay.bus.records.pack import INDEX_BYTES
from luxrelay.bus.records.stored_records import stated_records
from luxrelay.bus.tables.keyed import KeyedRecord, indexes_of, keyed_records
from luxrelay.errors import HeaderError, ProofError
from luxrelay.node.store.tables import rows
from luxrelay.node.store.tables.rows import EntryRow


class OpenEntry:
    """A table's entry during a write; its content is read and decoded only when needed.

    Args:
        number: Its place in the feed.
        row: As it is stored; the write changes it in place.
        read: Returns its blob or excerpt.
        is_charged: Whether the table's size has it.
    """

    def __init__(
        self, number: int, row: EntryRow, read: Callable[[int], bytes], *, is_charged: bool
    ) -> None:
        self.number = number
        self.row = row
        self._read = read
        self.charged_bytes = row.size_bytes if is_charged else 0
        try:
            self.header = MsgHeader.decode(row.header)
        except HeaderError as error:
            raise rows.corrupt("the header of a table's entry") from error
        self.order = message_order(self.header)
        """That of its records, without their indexes."""
        self.sender = self.header.sender_pub_key
        self.must_cut = False
        """Its content has erased records."""
        self.is_cut = False
        """This write has made its content as small as it can be."""
        self.parked_until_ms: int | None = None

    def order_of(self, index: int) -> bytes:
        """Return the order of a record."""
        return self.order + index.to_bytes(INDEX_BYTES)

    @cached_property
    def _content(self) -> bytes | Excerpt:
        content = self._read(self.number)
        if not self.row.is_excerpt:
            return content[: self.header.blob_len]
        try:
            return Excerpt.decode(self.header, content)
        except ProofError as error:
            raise rows.corrupt("an excerpt in a table") from error

    @property
    def count(self) -> int:
        """How many records its content has, with a key or without."""
        content = self._content
        if isinstance(content, Excerpt):
            return len(content.rows)
        return stated_records(self.header, content)

    @cached_property
    def records(self) -> list[KeyedRecord]:
        """The records of its content that have a key, whether they are kept or not."""
        return keyed_records(self._content)

    @cached_property
    def by_index(self) -> Mapping[int, KeyedRecord]:
        """Its `records`."""
        return {each[0]: each for each in self.records}

    def may_be_erased(self, erasures: Erasures, topic: bytes) -> bool:
        """Return False if no order can cover a record, without reading the content."""
        header = self.header
        is_named = erasures.covers(header, topic) or bool(erasures.records_of(header.content_id))
        return is_named or topic in erasures.keys

    def cut(self) -> bytes | None:
        """Return an excerpt of the kept records; None if the sender has not signed them alone."""
        content = self._content
        whole = content if isinstance(content, Excerpt) else separable(self.header, content)
        return None if whole is None else whole.only(indexes_of(self.row.kept)).encode()
