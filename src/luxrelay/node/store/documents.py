"""`Documents`: small values that other packages keep in the store, such as signed policies.

They lie in a column family of the database, so they need no file of their own. An assignment is
durable when it returns, and nothing expires.

Source: decisions H19, H20.
"""

import threading
from collections.abc import Iterator, MutableMapping
from itertools import islice
from typing import Any, Final

from luxrelay.errors import StoreArgumentError, StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.locks import CallBarrier
from luxrelay.node.store.rocks import Database

KEY_BYTES_MAX: Final = 128
"""Longest key."""
VALUE_BYTES_MAX: Final = 8 * 1024 * 1024
"""Longest value: 64 policies of the largest size fit."""
DOCUMENTS_MAX: Final = 4_194_304
"""Most documents in one store."""
_PAGE: Final = 4096
_PREFIX: Final = b"document/"


class Documents(MutableMapping[bytes, bytes]):
    """Documents by key; any thread may read and write."""

    def __init__(self, database: Database, gate: CallBarrier) -> None:
        """Serve the documents of an open database."""
        self._database = database
        self._gate = gate
        self._lock = threading.Lock()
        self._count = sum(1 for _ in self)

    def __getitem__(self, key: bytes) -> bytes:
        """Return a document.

        Raises:
            KeyError: there is none.
            StoreError: the disk refused the read.

        """
        with self._gate.passage():
            value = self._database.get(layout.META, _PREFIX + key)
        if value is None:
            raise KeyError(key)
        return value

    def __setitem__(self, key: bytes, value: bytes) -> None:
        """Keep a document; raises as `update` does."""
        self.update({key: value})

    def update(self, other: Any = (), /, **more: Any) -> None:
        """Keep the documents of a mapping or of pairs, all or none; durable when it returns.

        Raises:
            StoreArgumentError: a key or a value is too long.
            StoreError: ``store.full`` beyond `DOCUMENTS_MAX`, or the disk refused the write.

        """
        documents: dict[bytes, bytes] = dict(other, **more)
        for key, value in documents.items():
            if not 0 < len(key) <= KEY_BYTES_MAX or len(value) > VALUE_BYTES_MAX:
                raise StoreArgumentError(
                    f"a key has 1 to {KEY_BYTES_MAX} bytes, a value {VALUE_BYTES_MAX} at most",
                    where="Documents",
                )
        if not documents:
            return
        with self._lock:
            new = sum(key not in self for key in documents)
            if new and self._count + new > DOCUMENTS_MAX:
                raise StoreError(
                    f"the store holds {DOCUMENTS_MAX} documents",
                    where="documents",
                    code="store.full",
                )
            with self._gate.passage():
                batch = self._database.batch()
                for key, value in documents.items():
                    batch.put(layout.META, _PREFIX + key, value)
                self._database.write(batch)
                self._database.sync()
            self._count += new

    def __delitem__(self, key: bytes) -> None:
        """Forget a document; durable when it returns.

        Raises:
            KeyError: there is none.
            StoreError: the disk refused the write.

        """
        with self._lock:
            if key not in self:
                raise KeyError(key)
            with self._gate.passage():
                batch = self._database.batch()
                batch.delete(layout.META, _PREFIX + key)
                self._database.write(batch)
                self._database.sync()
            self._count -= 1

    def __iter__(self) -> Iterator[bytes]:
        """Yield the keys in order."""
        start, end = _PREFIX, layout.after(_PREFIX)
        while True:
            with self._gate.passage():
                found = list(islice(self._database.keys(layout.META, start, end), _PAGE))
            for key in found:
                yield key[len(_PREFIX) :]
            if len(found) < _PAGE:
                return
            start = found[-1] + b"\x00"

    def __len__(self) -> int:
        """Return how many documents there are."""
        return self._count
