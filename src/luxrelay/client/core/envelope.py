"""Puts the attributes, id and delay of a call in front of its payload, and takes them off again.

Lanes, records and relays see only the blob, so whatever keeps a message keeps these too.
"""

import math
from collections.abc import Mapping
from typing import Any

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.envelope import DELAY_MS_MAX, MARKER, MessageEnvelope, unwrap
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import PACK_BYTES_MAX, decode_attributes, encode_attributes, rows_of
from luxrelay.errors import BusArgumentError, ClientArgumentError


class PayloadWrapper:
    """Makes the blobs of one client's messages; any thread may call it."""

    def __init__(self, *, pack: bool = False) -> None:
        self._packs = pack

    def queued(
        self,
        payload: bytes,
        ciphertext: object,
        attributes: Mapping[str, str] | None,
        job_id: str | None,
        delay_s: float,
    ) -> bytes | Row:
        """Return what ``send`` queues: a record if it goes into a pack, else a `blob`."""
        is_plain = ciphertext is not None or job_id is not None or delay_s
        if is_plain or not self._packs or len(payload) > PACK_BYTES_MAX:
            return self.blob(payload, attributes, job_id, delay_s)
        try:
            encoded = b"" if attributes is None else encode_attributes(attributes)
        except BusArgumentError as error:
            raise ClientArgumentError(error.what, where=error.where, hint=error.hint) from None
        return payload, encoded

    def blob(
        self,
        payload: bytes,
        attributes: Mapping[str, str] | None,
        job_id: str | None,
        delay_s: float,
    ) -> bytes:
        """Return what is signed: the payload itself, unless it needs an envelope."""
        if attributes is None and job_id is None and not delay_s:
            return with_attributes(payload, None)
        delay_ms = _delay_ms(delay_s)
        envelope = MessageEnvelope({} if attributes is None else attributes, job_id, delay_ms)
        if envelope == MessageEnvelope():
            return with_attributes(payload, None)
        return enveloped(payload, envelope)


def with_attributes(payload: bytes, attributes: Mapping[str, str] | None) -> bytes:
    """Return a payload behind these attributes, even empty ones; for None, as it is if possible."""
    if attributes is None and not payload.startswith(MARKER):
        return payload
    return enveloped(payload, MessageEnvelope({} if attributes is None else attributes))


def enveloped(payload: bytes, envelope: MessageEnvelope) -> bytes:
    """Return a payload behind an envelope; raise `ClientArgumentError` unless they fit a blob."""
    try:
        head = envelope.encode()
    except BusArgumentError as error:
        raise ClientArgumentError(error.what, where=error.where, hint=error.hint) from None
    if len(head) + len(payload) > MAX_BLOB_BYTES:
        raise ClientArgumentError(
            f"a payload of {len(payload):,} bytes and {len(head):,} bytes for its attributes, id "
            f"and delay exceed the limit of {MAX_BLOB_BYTES:,}",
            hint="they count against the limit; shorten the payload or the attributes",
        )
    return head + payload


def arguments_of(blob: bytes) -> list[tuple[bytes, dict[str, Any]]]:
    """Return the payload and the keyword arguments of each call that has made this blob."""
    if (rows := rows_of(blob)) is not None:
        return [(x, {"attributes": decode_attributes(own)} if own else {}) for x, own in rows]
    envelope, payload = unwrap(blob)
    if envelope is None:
        return [(payload, {})]
    given = {
        "attributes": envelope.attributes,
        "id": envelope.id,
        "delay_s": envelope.delay_ms / 1000,
    }
    return [(payload, {name: value for name, value in given.items() if value})]


def _delay_ms(delay_s: object) -> int:
    if delay_s is None:
        return 0
    if not isinstance(delay_s, int | float) or not 0 <= 1000 * delay_s <= DELAY_MS_MAX:
        what = f"seconds from 0 to {DELAY_MS_MAX // 1000:,} are expected"
        hint = "for a time of day, give max(0, its difference from now)"
        raise ClientArgumentError(what, where="delay_s", hint=hint)
    return math.ceil(round(1000 * delay_s, 3))
