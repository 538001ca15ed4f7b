"""Packs with exactly the records that a test names, and what a relay has of them."""

import time

from luxrelay.bus import MsgHeader
from luxrelay.bus.records.body import columns_of
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.leaves import SEED_BYTES
from luxrelay.bus.records.pack import new_pack, pack, record_id, rows_of
from luxrelay.client import LaneSigner, Outgoing


def signed_pack(
    signer: LaneSigner, *records, twice: bool = True, time_ms: int = 0, version: int = 1
) -> Outgoing:
    """Return a lane's next message; unless signed ``twice`` it is as a client of 0.7.0 makes it.

    A record is a payload or a whole row.
    """
    rows = [(each, b"") if isinstance(each, bytes) else each for each in records]
    blob = pack(rows) if version == 1 else new_pack(columns_of(rows), compress=True)
    time_ms = time_ms or time.time_ns() // 1_000_000
    header, _, blob = signer._sign(blob, time_ms, seed=bytes(SEED_BYTES * twice))
    return Outgoing(header=header.encode(), blob=blob, parent=signer.parent)


def id_of(message: Outgoing, index: int | None = None) -> str:
    """Return the id of a pack, or of one of its records."""
    pack_id = MsgHeader.decode(message.header).content_id
    return (pack_id if index is None else record_id(pack_id, index)).hex()


def payloads_of(header: MsgHeader, blob: bytes | None, excerpt: bytes) -> list[bytes | None]:
    """Return the payloads in a served message; None stands for a missing blob."""
    if excerpt:
        assert not blob
        return [payload for payload, _ in Excerpt.decode(header, excerpt).rows.values()]
    rows = rows_of(blob or b"")
    return [payload for payload, _ in rows] if rows else [blob or None]
