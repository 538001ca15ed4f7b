"""A provider that reads balances, names, payments, channels and stake roots from a TOML file.

    [provider]
    entry_point = "file_provider:FileProvider"
    options = ["file=facts.toml"]

docs/how-to/providers.md shows the file. To connect a chain or a directory, replace each look-up by
a request with a timeout: the relay calls these methods in threads, and caches their answers.
"""

import tomllib
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from luxrelay.bus import ChannelTerms, Identity, OnChain, TokenGate


class FileProvider:
    """Reads the file for each question, so an edit needs no restart."""

    def __init__(self, folder: Path, file: str) -> None:
        """Take the folder of the relay's configuration, and its `provider.options`."""
        self._path = folder / file
        self._rows("balance")  # so that `luxrelay node check` reports a bad file

    def holds(self, address: bytes, gate: TokenGate) -> bool | int:
        """Return whether the address has the gate's balance."""
        token = {"chain_id": gate.chain_id, "contract": gate.contract, "token_id": gate.token_id}
        rows = self._rows("balance", address=address, **token)
        return _until([row for row in rows if int(row["amount"]) >= gate.min_balance])

    def has_name(self, key_field: bytes, names: Sequence[Identity]) -> bool | int:
        """Return whether the key has one of the names."""
        wanted = {(name.type.name.lower(), name.value) for name in names}
        rows = self._rows("name", key=key_field)
        return _until([row for row in rows if (row["type"], row["name"].encode()) in wanted])

    def paid(self, address: bytes, payment: OnChain) -> bool | int:
        """Return whether the address has made the payment; every field must be checked."""
        rows = self._rows(
            "payment",
            address=address,
            chain_id=payment.chain_id,
            contract=payment.contract,
            tx_hash=payment.tx_hash,
            log_index=payment.log_index,
        )
        return _until([row for row in rows if int(row["amount"]) >= payment.amount])

    def channel(self, address: bytes, channel_id: bytes) -> ChannelTerms | None:
        """Return the terms of the address's channel."""
        rows = self._rows("channel", address=address, id=channel_id)
        return ChannelTerms(int(rows[0]["deposit"]), rows[0]["until_ms"]) if rows else None

    def is_stake_root(self, root: bytes) -> bool | int:
        """Return whether the root is listed."""
        return _until(self._rows("stake", root=root))

    def _rows(self, table: str, **wanted: object) -> list[dict[str, Any]]:
        rows = tomllib.loads(self._path.read_text(encoding="utf-8-sig")).get(table, [])
        return [row for row in rows if all(_same(row.get(k), v) for k, v in wanted.items())]


def _same(found: object, wanted: object) -> bool:
    if isinstance(wanted, bytes):
        return str(found).lower().removeprefix("0x") == wanted.hex()
    return found == wanted


def _until(rows: list[dict[str, Any]]) -> bool | int:
    """Return True if a row has no end, else the latest end; False without rows."""
    if any("until_ms" not in row for row in rows):
        return True
    return max((int(row["until_ms"]) for row in rows), default=False)
