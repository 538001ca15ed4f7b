"""Authenticated cursors, valid only for the query and the relay that issued them. Pure.

Theory of operation
-------------------
*Why*: a store accepts any bytes of the right length as a position. A cursor of another lane, or one
with a flipped bit, would skip messages and still end in a page marked complete.
*Tag*: eight bytes of keyed BLAKE2b over the kind of query, its namespace or sender, its bounds and
the position. The page size is not included.
*Length*: a message's position ends with its content id, and the tag replaces the last eight bytes;
the other 24 suffice to distinguish the contents of a slot. So cursors keep the length and order
that clients check. For a head's position, which has 20 bytes, the tag is appended.

Source: decision P19.
"""

from dataclasses import dataclass
from hashlib import blake2b
from hmac import compare_digest
from typing import Final

from luxrelay.errors import SyncArgumentError

TAG_BYTES: Final = 8
_BEHIND: Final = b"\xff" * TAG_BYTES
"""Completes a content id so that the position sorts after its message and before the next."""


@dataclass(frozen=True, slots=True, repr=False)
class CursorSeal:
    """Seals and opens the cursors of one query; without a key they are plain positions."""

    key: bytes
    """The store's secret key, at most 64 bytes."""
    query: bytes
    """Kind, scope and bounds."""
    rest: bytes = _BEHIND
    """The bytes that replace the tag when a cursor is opened."""

    @classmethod
    def of_page(
        cls, key: bytes, namespace_id: bytes, seqs: tuple[int, int], times: tuple[int, int]
    ) -> CursorSeal:
        """Return the seal of a namespace's pages within two sequences and two timestamps."""
        return cls(key, _query(b"n", namespace_id, *seqs, *times))

    @classmethod
    def of_search(cls, key: bytes, sender: bytes, times: tuple[int, int]) -> CursorSeal:
        """Return the seal of a search; ``sender`` is empty for one by time."""
        return cls(key, _query(b"s", sender, *times))

    @classmethod
    def of_heads(cls, key: bytes, parent_id: bytes) -> CursorSeal:
        """Return the seal of a list of namespaces; ``parent_id`` is empty for all."""
        return cls(key, _query(b"h", parent_id), b"")

    def ordered(self, *, descending: bool) -> CursorSeal:
        """Return the seal of this query in one order, which rejects the other order's cursors."""
        if not descending:
            return self
        return CursorSeal(self.key, b"-" + self.query, bytes(len(self.rest)))

    def seal(self, position: bytes) -> bytes:
        """Return the cursor of a position; empty for none."""
        if not (position and self.key):
            return position
        kept = position[: len(position) - len(self.rest)]
        return kept + self._tag(kept)

    def open(self, cursor: bytes) -> bytes:
        """Return the position of a cursor; empty for none.

        Raises:
            SyncArgumentError: this relay did not issue the cursor for this query.

        """
        if not (cursor and self.key):
            return cursor
        kept = cursor[:-TAG_BYTES]
        if not compare_digest(cursor[-TAG_BYTES:], self._tag(kept)):
            raise SyncArgumentError(
                "bad cursor: this relay did not give it for this query",
                where="cursor",
                hint="repeat the query that it came with at the same relay, or leave it out",
            )
        return kept + self.rest

    def _tag(self, kept: bytes) -> bytes:
        return blake2b(self.query + kept, key=self.key, digest_size=TAG_BYTES).digest()


def _query(kind: bytes, scope: bytes, *bounds: int) -> bytes:
    return kind + b"".join(each.to_bytes(8, "big") for each in (len(scope), *bounds)) + scope
