"""Packs with exactly the records that a test names, and what a relay has of them."""

import os
import time

from luxrelay.bus import MsgHeader
from luxrelay.bus._excerpt import SEED_BYTES, Excerpt
from luxrelay.bus._pack import pack, record_id, rows_of
from luxrelay.client import LaneSigner, Outgoing


def signed_pack(signer: LaneSigner, *payloads: bytes, twice: bool = True) -> Outgoing:
    """Return a lane's next message; unless signed ``twice`` it is as a client of 0.7.0 makes it."""
    blob, seed = pack([(each, b"") for each in payloads]), os.urandom(SEED_BYTES * twice)
    header, _, blob = signer._sign(blob, time.time_ns() // 1_000_000, seed=seed)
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
