"""Turns the arguments of a call into a record or a blob, and a blob back into arguments.

Relays and files see only the blob, so whatever keeps a message keeps its attributes, id and key.
"""

import math
from collections.abc import Mapping
from typing import Any, Final

from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.envelope import (
    DELAY_MS_MAX,
    ENVELOPE_BYTES_MAX,
    MARKER,
    MessageEnvelope,
    unwrap,
)
from luxrelay.bus.records.fields import decode_fields, encode_fields, plain_blob
from luxrelay.bus.records.pack import delay_of, rows_of
from luxrelay.client.core.lanes.pending import DelayedRow, Sendable
from luxrelay.client.values import checked_payload
from luxrelay.errors import BusArgumentError, ClientArgumentError

RECORD_BYTES_MAX: Final = MAX_BLOB_BYTES - ENVELOPE_BYTES_MAX
"""Such a payload fits a blob with any envelope."""


class PayloadWrapper:
    """Makes the blobs of one client's messages; any thread may call it."""

    def __init__(self, *, pack: bool = False) -> None:
        self.packs = pack
        """Whether ``send`` queues records; otherwise it queues the blobs of plain messages."""

    def queued(  # noqa: PLR0917  keywords would slow each `send`
        self,
        payload: bytes,
        ciphertext: object,
        attributes: Mapping[str, str] | None,
        job_id: str | None,
        delay_s: float,
        key: str | None = None,
        deleted: bool = False,
    ) -> Sendable:
        """Return what ``send`` queues: a record if it may go into a pack, else a `blob`."""
        size_max = 0 if deleted else RECORD_BYTES_MAX  # `blob` has the errors
        if ciphertext is not None or not self.packs or len(payload) > size_max:
            blob = self.blob(payload, attributes, job_id, delay_s, key=key, deleted=deleted)
            return checked_payload(blob)
        if attributes is None and job_id is None and key is None and not deleted:
            row = payload, b""
        else:
            try:
                row = payload, encode_fields(attributes, job_id, key, deleted)
            except BusArgumentError as error:
                raise ClientArgumentError(error.what, where=error.where, hint=error.hint) from None
        if delay_s and (delay_ms := _delay_ms(delay_s)):
            return DelayedRow(row, delay_ms)
        return row

    def blob(
        self,
        payload: bytes,
        attributes: Mapping[str, str] | None,
        job_id: str | None,
        delay_s: float,
        *,
        key: str | None = None,
        deleted: bool = False,
    ) -> bytes:
        """Return what is signed: the payload itself, unless it needs an envelope."""
        if attributes is None and job_id is None and key is None and not (delay_s or deleted):
            return with_attributes(payload, None)
        if deleted and payload:
            raise ClientArgumentError("a deletion has no payload", where="deleted", hint='give b""')
        given = {} if attributes is None else attributes
        envelope = MessageEnvelope(
            given, job_id, _delay_ms(delay_s), key=key, deleted=bool(deleted)
        )
        if envelope == MessageEnvelope():
            return with_attributes(payload, None)
        return enveloped(payload, envelope)


def checked_cell(
    payload: bytes,
    attributes: Mapping[str, str] | None,
    job_id: str | None,
    key: str | None,
    *,
    deleted: bool,
) -> bytes:
    """Return the cell of a record of any size; raise `ClientArgumentError` as ``send`` does."""
    queued = _PACKING.queued(payload, None, attributes, job_id, 0, key, deleted)
    return (
        queued[1] if isinstance(queued, tuple) else encode_fields(attributes, job_id, key, deleted)
    )


_PACKING: Final = PayloadWrapper(pack=True)


def blob_of(queued: Sendable) -> bytes:
    """Return what ``send`` has queued as a plain message."""
    if isinstance(queued, DelayedRow):
        return plain_blob(queued.row, queued.delay_ms)
    return plain_blob(queued) if isinstance(queued, tuple) else queued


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
    if (rows := rows_of(blob)) is None:
        envelope, payload = unwrap(blob)
        return [(payload, {} if envelope is None else _options(envelope))]
    delay_ms = delay_of(blob)
    return [
        (payload, _options(decode_fields(cell).envelope(delay_ms)) if cell or delay_ms else {})
        for payload, cell in rows
    ]


def _options(envelope: MessageEnvelope) -> dict[str, Any]:
    given = {
        "attributes": envelope.attributes,
        "id": envelope.id,
        "delay_s": envelope.delay_ms / 1000,
        "key": envelope.key,
        "deleted": envelope.deleted,
    }
    return {name: value for name, value in given.items() if value}


def _delay_ms(delay_s: object) -> int:
    if delay_s is None:
        return 0
    if not isinstance(delay_s, int | float) or not 0 <= 1000 * delay_s <= DELAY_MS_MAX:
        what = f"seconds from 0 to {DELAY_MS_MAX // 1000:,} are expected"
        hint = "for a time of day, give max(0, its difference from now)"
        raise ClientArgumentError(what, where="delay_s", hint=hint)
    return math.ceil(round(1000 * delay_s, 3))
