"""Packs in the lanes of `bare_relay.KEY`, and what erasure leaves of them."""

import pyarrow.parquet as pq
from bare_relay import KEY, SIGNED_MS, header_of

from luxrelay.bus import MsgHeader
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.pack import new_pack, pack
from luxrelay.sync.messages import WireMessage


def pack_of(lane, seq, payloads, signed_ms=SIGNED_MS):
    """Return the blob of a pack with a second signature; an odd sequence has format 2."""
    rows, seed = [(each, b"") for each in payloads], seq.to_bytes(32)
    blob = new_pack((payloads, None), compress=True) if seq % 2 else pack(rows)
    return sign_pack(blob, KEY, namespace=lane, seq=seq, timestamp=signed_ms, seed=seed)


def served(lane, seq, blob, signed_ms=SIGNED_MS):
    header = header_of(lane, seq, blob, signed_ms).encode()
    return WireMessage(header, blob, received_at=signed_ms, expires_at=signed_ms + 86_400_000)


def without(message, *indexes):
    """Return a pack as a relay serves it that has erased some records."""
    rest = Excerpt.of_pack(MsgHeader.decode(message.header), message.blob).without(indexes)
    return WireMessage(
        message.header, b"", message.received_at, message.expires_at, excerpt=rest.encode()
    )


def id_of(message, index=None):
    """Return a message's content id, or that of a record by the rule of the manual."""
    content_id = MsgHeader.decode(message.header).content_id
    if index is None:
        return content_id
    return (int.from_bytes(content_id) ^ (index + 1) << 240).to_bytes(32)


def files_with(folder, word):
    """Return the files below a folder that hold a word, also inside Parquet's compression."""

    def has_word(file):
        if file.suffix != ".parquet":
            return word in file.read_bytes()
        cells = (x for column in pq.ParquetFile(file).read().columns for x in column.to_pylist())
        return any(word in (x if isinstance(x, bytes) else repr(x).encode()) for x in cells)

    return [file for file in folder.rglob("*") if file.is_file() and has_word(file)]
