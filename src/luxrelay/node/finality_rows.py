"""Compares finality statements with what a relay has stored: messages, and signers' numbers."""

import hashlib
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from functools import cache
from itertools import islice
from typing import Final

from luxrelay.bus import MsgHeader, NamespaceId
from luxrelay.bus.files.statements import NUMBER_PREFIX
from luxrelay.bus.finality import FinalityRow, FinalityState
from luxrelay.errors import StoreError
from luxrelay.node.store import NamespaceQuery, RelayStore, StoredMessage

CHECKED_MAX: Final = 1024
"""Most rows that one call of `SlotLookup.unmatched` looks up."""
_OTHER_IDS: Final = {
    "content_id": "the content id",
    "message_id": "the message id",
    "digest": "the digest",
    "blob_commitment": "the blob commitment",
}
"""The attributes of a header that have 32 bytes, as its hash has."""
_WHERE_TO_LOOK: Final = "`luxrelay query --json` prints header.namespaceId and headerHash"


class SavedNumbers:
    """Keeps the number of each signer's last statement in the store; blocks."""

    def __init__(self, store: RelayStore, signers: Iterable[bytes]) -> None:
        self._documents = store.documents
        found = {signer: self._documents.get(_number_key(signer)) for signer in signers}
        self.numbers = {signer: int.from_bytes(x, "big") for signer, x in found.items() if x}
        """What the store has."""

    def save(self, numbers: Mapping[bytes, int]) -> None:
        """Save the numbers if they have changed; after a failure, the next call tries again."""
        if numbers == self.numbers:
            return
        # An old number costs a needless warning at most, so a full store must not stop finality.
        with suppress(StoreError):
            self._documents.update(
                {_number_key(signer): x.to_bytes(8, "big") for signer, x in numbers.items()}
            )
            self.numbers = dict(numbers)


def _number_key(signer: bytes) -> bytes:
    return NUMBER_PREFIX + hashlib.sha3_256(signer).digest()


class SlotLookup:
    """Looks up the slots that rows name; blocks."""

    def __init__(self, store: RelayStore) -> None:
        self._store = store

    def state(self, row: FinalityRow) -> FinalityState:
        """Return the stored state of a row's message; PENDING if the store does not have it."""
        states = (x.finality for x in self._slot(row) if x.header.header_hash == row.header_hash)
        return FinalityState(max(states, default=0))

    def unmatched(self, waiting: Iterable[FinalityRow]) -> dict[FinalityRow, tuple[str, str]]:
        """Return the mistake and the remedy for each row that names no message by mistake.

        A row also waits if its message has yet to arrive, which is no mistake.
        """
        latest = cache(lambda lane: self._store.head(lane).latest_seq)
        is_topic = cache(self._has_only_lanes)
        # A wrong row is taken back with REORGED, and is no longer a mistake then.
        rows = (row for row in waiting if row.state is not FinalityState.REORGED)
        found: dict[FinalityRow, tuple[str, str]] = {}
        for row in islice(rows, CHECKED_MAX):
            if row.seq <= latest(row.namespace_id):
                if words := _mismatch(row, [each.header for each in self._slot(row)]):
                    found[row] = words
            elif is_topic(row.namespace_id):
                what = f"the finality row {_text(row)} names a topic's id, not that of a lane"
                found[row] = what, f"{_take_back(row)}; {_WHERE_TO_LOOK}"
        return found

    def _has_only_lanes(self, name: NamespaceId) -> bool:
        if self._store.head(name).latest_seq:
            return False
        return any(head.latest_seq for head in self._store.heads(name, b"", 2)[0])

    def _slot(self, row: FinalityRow) -> list[StoredMessage]:
        query = NamespaceQuery(namespace_id=row.namespace_id, from_seq=row.seq - 1, to_seq=row.seq)
        return list(self._store.query(query, time.time_ns() // 1_000_000).messages)


def _mismatch(row: FinalityRow, headers: list[MsgHeader]) -> tuple[str, str] | None:
    for header in headers:
        for attribute, name in _OTHER_IDS.items():
            if getattr(header, attribute) == row.header_hash:
                right = _text(row._replace(header_hash=header.header_hash))
                what = f"the finality row {_text(row)} names {name}, not the header hash"
                return what, f"{_take_back(row)}; sign {right}:{row.state.name.lower()}"
    others = headers and all(each.header_hash != row.header_hash for each in headers)
    if others and row.state is FinalityState.FINALIZED:
        what = f"the finality row {_text(row)} names another message than this relay has"
        return what, f"if the hash is wrong, {_take_back(row)}; {_WHERE_TO_LOOK}"
    return None


def _take_back(row: FinalityRow) -> str:
    """Return the first step of a correction: a slot has one final hash, even a mistaken one."""
    if row.state is FinalityState.REJECTED:  # it cannot be taken back, and blocks nothing
        return "leave this row as it is"
    return f"sign {_text(row)}:reorged"


def _text(row: FinalityRow) -> str:
    return f"{row.namespace_id.hex()}:{row.seq}:{row.header_hash.hex()}"
