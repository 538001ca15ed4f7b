"""The order of records, by which groups run a key's jobs and readers find its newest value.

It is the order of history: by timestamp, then by lane, sequence, content id and the index in a
pack. Every part is signed, so all relays and readers agree on it. One client's records are in the
order in which it sent them, and those of two clients in the order in which they signed them.

A retry of a dead letter repeats an old record with a new timestamp, so it is never a newer value.
"""

from luxrelay.bus.header import MsgHeader
from luxrelay.bus.records.pack import INDEX_BYTES


def message_order(header: MsgHeader) -> bytes:
    """Return the bytes with which `record_order` begins for all records of a signed message."""
    lane = header.namespace_id
    return header.timestamp.to_bytes(8) + lane + header.seq.to_bytes(8) + header.content_id


def record_order(header: MsgHeader, index: int = 0) -> bytes:
    """Return bytes that are greater for the newer of two records; a plain message has index 0."""
    return message_order(header) + index.to_bytes(INDEX_BYTES)
