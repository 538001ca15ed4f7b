"""The accounts of on-chain payments and payment channels.

None is ever forgotten: unlike a quota's end, theirs is not signed, so a provider may extend it or
name none. They are therefore read from the store on demand, and memory holds only those in use.
"""

import threading
from collections.abc import Callable, MutableMapping
from struct import Struct
from typing import Final

from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.fees.quota import (
    AccountRow,
    Charge,
    LedgerConfig,
    QuotaLedger,
    ReserveOutcome,
    _PaidAccount,
)
from luxrelay.errors import StoreError

STORED_MAX: Final = 4_000_000
"""Documents from which a new account is refused; the store's limit leaves room for quotas."""
CREDIT_PREFIX: Final = b"provider/"
_ROW: Final = Struct(">B32sQ32sQ")
"""Version, units used, messages used, limit and end; an import keeps the greater bytes."""
_VERSION: Final = 1


def is_credit_document(key: bytes, value: bytes) -> bool:
    """Return whether a document is an account of a `CreditLedger`."""
    return key.startswith(CREDIT_PREFIX) and len(value) == _ROW.size and value[0] == _VERSION


class CreditLedger(QuotaLedger):
    """A ledger that caches ``cached_max`` stored accounts; any thread may call these methods."""

    def __init__(
        self, documents: MutableMapping[bytes, bytes], cached_max: int, steady_ms: Callable[[], int]
    ) -> None:
        super().__init__(LedgerConfig(accounts_max=cached_max, keep_ms=MAX_U64))
        self._documents = documents
        self._steady_ms = steady_ms
        self._lock = threading.Lock()
        self._unsaved: set[bytes] = set()

    def reserve(self, charge: Charge, now_ms: int, steady_ms: int | None = None) -> ReserveOutcome:
        """Reserve the fee of a message."""
        steady_ms = self._steady_ms() if steady_ms is None else steady_ms
        with self._lock:
            self.sweep(now_ms, steady_ms)
            if charge.account not in self._accounts and not self._load(charge.account):
                return ReserveOutcome.FULL
            return super().reserve(charge, now_ms, steady_ms)

    def commit(self, message: bytes) -> bool:
        """Spend what was reserved for a message."""
        with self._lock:
            if message in self._flights:
                self._unsaved.add(self._flights[message].account)
            return super().commit(message)

    def release(self, message: bytes) -> bool:
        """Give back what was reserved for a message."""
        with self._lock:
            return super().release(message)

    def row(self, account: bytes) -> AccountRow | None:
        """Return what is counted of an account."""
        with self._lock:
            if account in self._accounts:
                return super().row(account)
        stored = self._read(account)
        return None if stored is None else self._row(account, stored, {})

    def save(self) -> None:
        """Store the committed charges; after a `StoreError`, the next call tries again."""
        with self._lock:
            pending, documents = self._pending(), {}
            for name in sorted(self._unsaved):
                row = self._row(name, self._accounts[name], pending)
                used, limit = (n.to_bytes(32, "big") for n in (row.units_used, row.units_limit))
                documents[CREDIT_PREFIX + name] = _ROW.pack(
                    _VERSION, used, row.messages_used, limit, row.expires_ms
                )
            self._documents.update(documents)
            self._unsaved.clear()

    def _load(self, name: bytes) -> bool:
        """Bring a stored or a new account into memory; False if there is no room."""
        if len(self) >= self._config.accounts_max:
            in_use = self._unsaved.union(self._pending())
            self._accounts = {each: self._accounts[each] for each in in_use}
        stored = self._read(name)
        store_full = stored is None and len(self._documents) >= STORED_MAX
        if store_full or len(self) >= self._config.accounts_max:
            return False
        self._accounts[name] = stored or _PaidAccount(MAX_U64, 0, 0)
        return True

    def _read(self, name: bytes) -> _PaidAccount | None:
        key = CREDIT_PREFIX + name
        if (data := self._documents.get(key)) is None:
            return None
        if not is_credit_document(key, data):
            raise StoreError("a fee account cannot be read", where=key.hex(), code="store.corrupt")
        _, used, messages, limit, expires_ms = _ROW.unpack(data)
        return _PaidAccount(
            MAX_U64, int.from_bytes(limit, "big"), expires_ms, messages, int.from_bytes(used, "big")
        )
