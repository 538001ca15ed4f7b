"""Sealed cursors: a cursor holds for the query and the relay that gave it. Pure.

Theory of operation
-------------------
*Why*: a store takes any bytes of the right length for a position. A cursor of another lane, or one
with a flipped bit, would skip messages and end in a page that is called complete.
*Seal*: eight bytes of keyed BLAKE2b over the kind of query, its namespace or sender, its bounds and
the position. The size of a page is no part of it.
*Length*: the position of a message ends with its content id, and the tag takes the place of the
last eight bytes; 24 tell two contents of a slot apart. So cursors have the length and the order
that earlier clients check. The position of a head, 20 bytes, has the tag behind it.

Source: decisions P19, P54, P64.
"""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b
from hmac import compare_digest
from typing import Final

from luxrelay.errors import SyncArgumentError

TAG_BYTES: Final = 8
_BEHIND: Final = b"\xff" * TAG_BYTES
"""Ends a content id so that the position lies behind its message and before the next."""


@dataclass(frozen=True, slots=True, repr=False)
class CursorSeal:
    """Seals and opens the cursors of one query; without a key they are plain positions."""

    key: bytes
    """The store's, 64 bytes at most."""
    query: bytes
    """Kind, scope and bounds."""
    rest: bytes = _BEHIND
    """What stands in a position where the tag stands in its cursor."""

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
        """Return the seal of the same query in one order; the other's cursors are not its own."""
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
            SyncArgumentError: this relay did not give it for this query.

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
