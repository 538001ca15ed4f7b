"""Traffic as relays meet it: several senders, payloads from empty to 2 MiB, and packs."""

import random
from typing import NamedTuple

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, lane, sha3_commitment
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.pack import pack
from luxrelay.node.store import IncomingMessage

SIZES = (0, 1, 100, 4_000, 70_000, 600_000, MAX_BLOB_BYTES)
"""Empty, stored in its row, stored apart, above a frame, and the largest."""


class Pack(NamedTuple):
    records: int
    size: int = 100


class Sent(NamedTuple):
    stored: IncomingMessage
    records: list[bytes]


def sender(number):
    return SigningKey.from_seed(SignatureScheme.ED25519, number.to_bytes(32, "big"))


def signed(parent, shapes, now_ms, policy_hash=b"p" * 32):
    """Return each sender's messages; its shapes are sizes and `Pack`s."""
    rng, lanes = random.Random(1), []
    for number, own in enumerate(shapes, 1):
        key, messages = sender(number), []
        for seq, shape in enumerate(own, 1):
            count, size = shape if isinstance(shape, Pack) else (1, shape)
            # The first byte keeps a payload from looking like an envelope.
            records = [(b"r" + rng.randbytes(size))[:size] for _ in range(count)]
            blob = pack([(x, b"") for x in records]) if isinstance(shape, Pack) else records[0]
            header = MsgHeader(
                namespace_id=lane(parent, key.public_field),
                seq=seq,
                timestamp=now_ms + seq,
                blob_commitment=sha3_commitment(blob),
                blob_len=len(blob),
                policy_hash=policy_hash,
            )
            stored = IncomingMessage(
                header=key.sign_header(header), blob=blob, parent=parent, received_at=now_ms + seq
            )
            messages.append(Sent(stored, records))
        lanes.append(messages)
    return lanes


def busy_senders(count=2):
    """Return lanes that each exceed a task's page, and leave room in it for a small message."""
    return [[7, 0, Pack(500), *[MAX_BLOB_BYTES] * 4, Pack(3, 0), 70_000, 1]] * count
