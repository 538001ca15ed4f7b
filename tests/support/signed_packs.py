"""Packs with chosen records, as a sender signs them."""

from luxrelay.bus import MsgHeader
from luxrelay.bus._excerpt import sign_pack
from luxrelay.bus._pack import pack


def signed_pack(signer, key, records, time_ms):
    """Return the lane's next `Outgoing` and its header; a record is a payload or a whole row."""
    rows = [(each, b"") if isinstance(each, bytes) else each for each in records]
    slot = {"namespace": signer.namespace_id, "seq": signer.next_seq, "timestamp": time_ms}
    made = signer.sign(sign_pack(pack(rows), key, seed=bytes(32), **slot), time_ms)
    header = MsgHeader.decode(made.header)
    assert header.timestamp == time_ms
    return made, header
