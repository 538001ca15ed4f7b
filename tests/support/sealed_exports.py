"""Messages, seals and exports for tests, made without a relay."""

import base64
import hashlib
from collections.abc import Iterable
from typing import Any, NamedTuple

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, sha3_commitment
from luxrelay.bus.crypto.bound import sign_header_bound
from luxrelay.bus.namespace import lane, topic_namespace
from luxrelay.bus.policy import default_policy
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.body import columns_of
from luxrelay.bus.records.excerpt import Excerpt, sign_pack
from luxrelay.bus.records.pack import encode_attributes, new_pack, pack
from luxrelay.bus.seals import lines
from luxrelay.bus.seals.seal import DAY_MS, EMPTY_DIGEST, Seal, SealedRun, SealPeriod, chained

TOPIC = "/freight/1/charges"
TOPIC_ID = topic_namespace(TOPIC)
POLICY_HASH = default_policy(TOPIC_ID).policy_hash
START_MS = 1_803_859_200_000
"""2027-03-01T00:00Z."""
HOUR_MS = 3_600_000
DAY = SealPeriod(START_MS, START_MS + DAY_MS)


def key(number: int) -> SigningKey:
    """The Ed25519 key whose seed is a number, in 32 bytes."""
    return SigningKey.from_seed(SignatureScheme.ED25519, number.to_bytes(32))


def peer(relay: SigningKey) -> str:
    return peer_text(relay.public_field[1:])


def hour(number: float) -> int:
    return START_MS + round(number * HOUR_MS)


ALICE, BOB, SHIPPER, CARRIER, SPARE = map(key, range(1, 6))
"""Two senders, and three relays."""


class Message(NamedTuple):
    header: MsgHeader
    blob: bytes | Excerpt | None

    @property
    def bare(self) -> Message:
        return self._replace(blob=None)

    def without(self, *indexes: int) -> Message:
        """A pack with some records erased."""
        return self._replace(blob=Excerpt.of_pack(*self).without(indexes))


def message(
    sender: SigningKey,
    seq: int,
    timestamp: int,
    blob: bytes | None = None,
    *,
    namespace: bytes = b"",
    network: str = "",
) -> Message:
    blob = b"charge %d" % seq if blob is None else blob
    header = MsgHeader(
        namespace_id=namespace or lane(TOPIC_ID, sender.public_field),
        seq=seq,
        timestamp=timestamp,
        blob_commitment=sha3_commitment(blob),
        blob_len=len(blob),
        policy_hash=POLICY_HASH,
    )
    signed = sign_header_bound(sender, header, network) if network else sender.sign_header(header)
    return Message(signed, blob)


def packed(
    sender: SigningKey,
    seq: int,
    timestamp: int,
    count: int,
    word: bytes = b"line",
    *,
    version: int = 1,
) -> Message:
    rows = [(word + b" %d" % n, encode_attributes({"n": str(n)})) for n in range(count)]
    slot = {"namespace": lane(TOPIC_ID, sender.public_field), "seq": seq, "timestamp": timestamp}
    blob = pack(rows) if version == 1 else new_pack(columns_of(rows))
    return message(sender, seq, timestamp, sign_pack(blob, sender, seed=bytes(32), **slot))


def run(*messages: Message, is_rival: bool = False) -> SealedRun:
    digest, first, last = EMPTY_DIGEST, messages[0].header, messages[-1].header
    for each in messages:
        digest = chained(digest, each.header.content_id)
    numbers = first.seq, last.seq, first.timestamp, last.timestamp
    return SealedRun(first.namespace_id, first.sender_address, *numbers, digest, is_rival)


def seal(relay: SigningKey, *runs: SealedRun, period: SealPeriod = DAY, **fields: Any) -> str:
    usual = {"network": "freight", "is_bound": False, "topic": TOPIC_ID}
    usual["issued_ms"] = period.until_ms + 60_000
    return Seal(period=period, runs=runs, **usual | fields).signed(relay)


def seal_in_parts(relay: SigningKey, runs: list[SealedRun], size: int = 4096) -> list[str]:
    starts = range(0, len(runs), size)
    cursors = [b"", *(each.to_bytes(4) for each in starts[1:]), b""]
    return [
        seal(relay, *runs[first : first + size], start=cursors[at], stop=cursors[at + 1])
        for at, first in enumerate(starts)
    ]


def signed_note(relay: SigningKey, text: str) -> str:
    """A note with any text, as a lying relay could sign it."""
    key_id = hashlib.sha256(f"{peer(relay)}\n".encode() + relay.public_field).digest()[:4]
    signature = base64.b64encode(key_id + relay.sign(text.encode())).decode()
    return f"{text}\n\N{EM DASH} {peer(relay)} {signature}\n"


def day(
    notes: Iterable[str], messages: Iterable[Message] = (), period: SealPeriod = DAY
) -> list[bytes]:
    ordered = sorted(messages, key=lambda each: lines.order_of(each.header))
    return [
        lines.day_line(period),
        *map(lines.seal_line, notes),
        *(lines.message_line(*each) for each in ordered),
    ]


def export(body: Iterable[bytes], period: SealPeriod = DAY, topic: str = TOPIC) -> bytes:
    return b"".join([lines.head_line(topic, period), *body, lines.end_line()])


def flags(period: SealPeriod = DAY, signers: Iterable[str] = (peer(SHIPPER),)) -> list[str]:
    """The question, as arguments of `luxrelay verify`."""
    words = ["--topic", TOPIC, "--since", f"{period.since_ms}", "--until", f"{period.until_ms}"]
    return words + [word for each in signers for word in ("--stored-by", each)]
