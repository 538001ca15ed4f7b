"""Fees of messages: reserved before storing, settled with it, kept on disk.

A charge is reserved once the sender is proven, made final when the message was stored, and given
back when it was not. Accounts are documents in the store, written after the batch that they paid
for: a crash in between gives a sender the messages of one batch for nothing, never the other way
round. History is charged as well, so that a quota is used up wherever its messages are; that of a
configured peer may overdraw an account, which then shows more used than it holds.

The quota ledger for threads: one lock around the pure state machine.

Messages are ingested by several threads. Each step of the ledger is short, so one lock is
enough, and no two charges can take the same last unit.

Source: LP-6411 §2.9, LP-6422 §4; decisions S6, S7.
"""

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Iterable, Mapping, MutableMapping, Sequence
from itertools import takewhile
from struct import Struct
from struct import error as WrongLength  # noqa: N812  it is a class
from typing import Final

from luxrelay.bus import Code, MsgHeader, Verdict
from luxrelay.bus.constants import MAX_U64
from luxrelay.bus.fees.fee import FeeKind
from luxrelay.bus.fees.fee_verifiers import FeeVerifier, FeeVerifiers, PrepaidVerifier
from luxrelay.bus.fees.quota import AccountRow, Charge, LedgerConfig, QuotaLedger, ReserveOutcome
from luxrelay.bus.model.publishing import QuotaUse
from luxrelay.bus.verdict import ACCEPTED, ignore
from luxrelay.errors import NodeError
from luxrelay.node.core.log import field_log
from luxrelay.node.core.provider.credit import CREDIT_PREFIX, CreditLedger, is_credit_document

log = field_log(logging.getLogger("luxrelay.node.ingress"))


class SharedQuotaLedger:
    """A `QuotaLedger` that any thread may call."""

    def __init__(
        self,
        config: LedgerConfig | None = None,
        *,
        steady_ms: Callable[[], int] = lambda: time.monotonic_ns() // 1_000_000,
    ) -> None:
        """``steady_ms`` returns monotonic milliseconds."""
        self._steady_ms = steady_ms
        self._lock = threading.Lock()
        self._ledger = QuotaLedger(config)

    def reserve(self, charge: Charge, now_ms: int) -> ReserveOutcome:
        """Reserve a charge in its account until it is committed or released."""
        with self._lock:
            return self._ledger.reserve(charge, now_ms, self._steady_ms())

    def commit(self, message: bytes) -> bool:
        """Make a charge final; False when it was not in flight any more."""
        with self._lock:
            return self._ledger.commit(message)

    def release(self, message: bytes) -> bool:
        """Cancel a reservation; return False if it no longer existed."""
        with self._lock:
            return self._ledger.release(message)

    def remaining(self, account: bytes) -> tuple[int, int] | None:
        """Return the messages and units an account still holds, None for one never charged."""
        with self._lock:
            return self._ledger.remaining(account)

    def row(self, account: bytes) -> AccountRow | None:
        """Return one account as committed, None for one never charged."""
        with self._lock:
            return self._ledger.row(account)

    def sweep(self, now_ms: int) -> None:
        """Drop charges in flight for too long and accounts that were over for long enough."""
        with self._lock:
            self._ledger.sweep(now_ms, self._steady_ms())

    def rows(self) -> list[AccountRow]:
        """Return every account as committed."""
        with self._lock:
            return self._ledger.rows()

    @property
    def forgotten_ms(self) -> int:
        """The latest end of an account that was forgotten, Unix milliseconds; -1 for none."""
        with self._lock:
            return self._ledger.forgotten_ms

    def restore(self, rows: Iterable[AccountRow], forgotten_ms: int = -1) -> None:
        """Take over the accounts of an earlier process, and what it forgot; once, at the start."""
        with self._lock:
            self._ledger.restore(rows, forgotten_ms)


ACCOUNTS_MAX: Final = 32_768
"""Quotas that a node remembers, and accounts of payments and channels that it caches."""
_REPORTED_MAX: Final = 256
"""Overdrawn accounts that are remembered, so that each is logged once."""
_PREFIX: Final = b"fee/"
_FORGOTTEN: Final = b"fee.forgotten"
"""The document that says how late an account ended that was forgotten; no account's, which have
the prefix."""
_ROW: Final = Struct(">QQQQQ")
_END: Final = Struct(">Q")
_BEING_CHARGED: Final = ignore(Code.DUPLICATE, "the message is already being charged")


def is_fee_document(key: bytes, value: bytes) -> bool:
    """Return whether a document has the form in which a `FeeCollector` keeps its accounts."""
    if key == _FORGOTTEN:
        return len(value) == _END.size
    return len(value) == _ROW.size if key.startswith(_PREFIX) else is_credit_document(key, value)


class FeeCollector:
    """The fee verifiers of a node and its ledger; any thread may call."""

    def __init__(
        self,
        network: str,
        documents: MutableMapping[bytes, bytes],
        *,
        issuers: Sequence[bytes] = (),
        verifiers: Mapping[FeeKind, FeeVerifier] | None = None,
        free_tier: bool = True,
        accounts_max: int = ACCOUNTS_MAX,
        steady_ms: Callable[[], int] = lambda: time.monotonic_ns() // 1_000_000,
    ) -> None:
        """Honour the quotas of ``issuers``, key fields; take over what was used up before.

        ``verifiers`` check the other kinds.

        Raises:
            NodeError: an account in the store cannot be read (``store.corrupt``).

        """
        self._documents = documents
        self._reported: deque[bytes] = deque(maxlen=_REPORTED_MAX)
        self._issuers, self._free_tier = tuple(issuers), free_tier
        limits = LedgerConfig(accounts_max=accounts_max)
        self._ledger = SharedQuotaLedger(limits, steady_ms=steady_ms)
        self._ledger.restore(_rows(documents), _forgotten(documents))
        self._credit = CreditLedger(documents, accounts_max, steady_ms)
        self._on_credit = FeeVerifiers(network, verifiers, book=self._credit)
        kinds = self._kinds = dict(verifiers or {})
        if issuers:
            kinds[FeeKind.PREPAID] = PrepaidVerifier(network, issuers)
        self.verifiers = FeeVerifiers(network, kinds, book=self._ledger, free_tier=free_tier)
        """The verifiers that the rules call for a fee proof."""
        self.charges = bool(kinds) or not free_tier
        """Whether a message can cost anything here, or be refused for want of a fee."""

    def reserve(self, header: MsgHeader, now_ms: int, expires_ms: int | None = None) -> Verdict:
        """Reserve a verified message's fee until `settle`; IGNORE if the quota is used up."""
        return self._booking(header).reserve(header, now_ms, expires_ms)

    def overdraw(self, header: MsgHeader, now_ms: int) -> Verdict:
        """Charge a message that another relay has admitted, whatever the balance.

        Refusing it would not undo that, and would leave the stores different for good.
        """
        outcome = self._booking(header)._overdraw(header, now_ms)  # noqa: SLF001
        return _BEING_CHARGED if outcome is ReserveOutcome.DUPLICATE else ACCEPTED

    def _booking(self, header: MsgHeader) -> FeeVerifiers:
        return self._on_credit if header.fee_proof[0] > FeeKind.PREPAID else self.verifiers

    def settle(self, messages: Iterable[tuple[MsgHeader, bool]]) -> None:
        """Make the charges of stored messages final, give the others back, keep the accounts.

        Raises:
            StoreError: the disk refuses an account; the ledger in memory is right all the same.

        """
        changed = set()
        for header, stored in messages:
            account = self.verifiers.account(header)
            self._booking(header).settle(header, stored=stored)
            if account is not None and stored:
                changed.add(account)
        rows = {account: self._ledger.row(account) for account in sorted(changed)}
        # One sync for all: every caller of a commit waits for it.
        self._documents.update({_PREFIX + x: _ROW.pack(*row[1:]) for x, row in rows.items() if row})
        for account, row in rows.items():
            self._report_debt(row or self._credit.row(account))
        self._credit.save()

    def _report_debt(self, row: AccountRow | None) -> None:
        if row is None or row.account in self._reported:
            return
        messages, units = row.messages_used - row.messages_limit, row.units_used - row.units_limit
        if messages > 0 or units > 0:
            self._reported.append(row.account)
            log(
                logging.WARNING,
                "an account is overdrawn: it was spent at several relays at once",
                account=row.account.hex(),
                messages_over=max(0, messages),
                units_over=max(0, units),
            )

    def remaining(self, account: bytes) -> tuple[int, int] | None:
        """Return the messages and bytes a quota still holds, None for one never charged."""
        return self._ledger.remaining(account)

    def quotas(self, accounts: Sequence[bytes]) -> list[QuotaUse]:
        """Return what was counted of quotas, in order; what is in flight is not in it."""
        found = []
        for account in accounts:
            row = self._ledger.row(account) or self._credit.row(account)
            if row is None:
                found.append(QuotaUse(account=account))
                continue
            found.append(
                QuotaUse(
                    account=account,
                    messages_limit=row.messages_limit,
                    bytes_limit=min(row.units_limit, MAX_U64),
                    messages_used=row.messages_used,
                    bytes_used=min(row.units_used, MAX_U64),
                    expires_ms=row.expires_ms,
                )
            )
        return found

    def public(self) -> dict[str, object]:
        """Return what a message needs here, as `/v1/limits` names it."""
        return {
            "freeTier": self._free_tier,
            "feeKinds": sorted(map(int, self._kinds)),
            "prepaidIssuers": ["0x" + each.hex() for each in self._issuers],
        }

    def forget(self, now_ms: int) -> int:
        """Forget the accounts that were over for long enough, in the store too; return how many."""
        self._ledger.sweep(now_ms)
        kept = {row.account for row in self._ledger.rows()}
        gone = [key for key in _keys(self._documents) if key[len(_PREFIX) :] not in kept]
        forgotten_ms = self._ledger.forgotten_ms
        if forgotten_ms > _forgotten(self._documents):  # first, or a crash would let them come back
            self._documents[_FORGOTTEN] = _END.pack(forgotten_ms)
        for key in gone:
            del self._documents[key]
        return len(gone)


def _forgotten(documents: MutableMapping[bytes, bytes]) -> int:
    data = documents.get(_FORGOTTEN)
    if data is None:
        return -1
    try:
        return int(_END.unpack(data)[0])
    except WrongLength as error:
        raise NodeError(
            "the record of expired quota accounts cannot be read",
            where=_FORGOTTEN.decode(),
            code="store.corrupt",
        ) from error


def _keys(documents: MutableMapping[bytes, bytes]) -> list[bytes]:
    # A store yields its keys in order, and the accounts of credit may be millions.
    before = takewhile(lambda key: not key.startswith(CREDIT_PREFIX), documents)
    return [key for key in before if key.startswith(_PREFIX)]


def _rows(documents: MutableMapping[bytes, bytes]) -> list[AccountRow]:
    rows = []
    for key in _keys(documents):
        try:
            rows.append(AccountRow(key[len(_PREFIX) :], *_ROW.unpack(documents[key])))
        except WrongLength as error:
            raise NodeError(
                "a quota's account in the store cannot be read",
                where=key.hex(),
                code="store.corrupt",
            ) from error
    return rows
