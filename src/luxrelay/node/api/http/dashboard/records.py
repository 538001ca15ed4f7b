"""The records of a stored message as the dashboard shows them. Pure.

The page parses no blob. The live view and a topic's history both get their records from here, so
they agree on what is text. A message yields at most the records of one pack: a pack inside another
is not expanded, or a few kilobytes could stand for millions of records.
"""

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import MsgHeader
from luxrelay.bus.encryption.error_text import ENCRYPTED_ERROR
from luxrelay.bus.encryption.records import is_encrypted
from luxrelay.bus.records.dead_letter import DeadLetter, letter_of_line
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import Row, plain_blob
from luxrelay.bus.records.pack import delay_of, first_payload, rows_of
from luxrelay.errors import ClientRemoteError, ProofError

_BINARY: Final = re.compile(r"[\x00-\x08\x0b\x0e-\x1a\x1c-\x1f\x7f]")
"""The control characters that text does not have; logs have form feeds and colour escapes."""
_CALL_LINE: Final = re.compile(rb"RE[QP]1 [^\n]{0,256}\n")
"""Requests and replies have their envelope after this line."""
_UTF8_BYTES_MAX: Final = 4
LETTER_CHARS_MAX: Final = 600
"""A letter's group and cause are cut to this length, since each of its jobs repeats them."""


class ShownRecord(NamedTuple):
    """A plain message, or one record of a pack."""

    payload: bytes | None
    """None if the relay lacks it, or if it is erased."""
    size_bytes: int = 0
    """The payload's whole size, which exceeds the length of ``payload`` if only its beginning is
    known."""
    envelope: MessageEnvelope | None = None
    place: int | None = None
    """Its index in its pack."""
    letter: DeadLetter | None = None
    """The dead letter that has this job."""
    is_erased: bool = False


def newest_first(
    header: MsgHeader, blob: bytes | None, excerpt: bytes, bound_network: str
) -> Iterator[ShownRecord]:
    """Yield the records of a message; ``blob`` may be only the beginning of its blob."""
    if excerpt:
        with suppress(ProofError):
            held = Excerpt.decode(header, excerpt)
            held_rows = {**held.rows, **dict.fromkeys(held.omitted)}
            yield from _of_rows(held_rows, delay_of(None, excerpt), bound_network)
            return
    if blob is None:
        yield ShownRecord(None, header.blob_len)
        return
    blob = blob[: header.blob_len]
    if rows := rows_of(blob):
        yield from _of_rows(dict(enumerate(rows)), delay_of(blob), bound_network)
    elif (
        len(blob) < header.blob_len and (first := first_payload(blob, header.blob_len)) is not None
    ):
        yield ShownRecord(first, header.blob_len, place=0)  # of a pack too large for the live view
    else:
        yield from _of_blob(blob, header.blob_len - len(blob), bound_network, in_pack=False)


def _of_rows(
    rows: Mapping[int, Row | None], delay_ms: int, bound_network: str
) -> Iterator[ShownRecord]:
    for index in sorted(rows, reverse=True):
        if (row := rows[index]) is None:
            yield ShownRecord(None, place=index, is_erased=True)
        else:
            for each in _of_blob(plain_blob(row, delay_ms), 0, bound_network, in_pack=True):
                yield each._replace(place=index)


def _of_blob(
    blob: bytes, cut_bytes: int, bound_network: str, *, in_pack: bool
) -> Iterator[ShownRecord]:
    """Yield the record of a blob that is no whole pack, or those in a dead letter."""
    call = _CALL_LINE.match(blob)
    line = call[0] if call else b""
    envelope, payload = unwrap(blob[len(line) :])
    if not line and (jobs := _failed_jobs(payload, cut_bytes, bound_network, in_pack=in_pack)):
        yield from reversed(jobs)
    else:
        yield ShownRecord(line + payload, len(line) + len(payload) + cut_bytes, envelope)


def _failed_jobs(
    payload: bytes, cut_bytes: int, bound_network: str, *, in_pack: bool
) -> list[ShownRecord]:
    """Return the jobs in a dead letter; none for another payload, or for a forged letter."""
    if (letter := letter_of_line(payload)) is None:
        return []
    if cut_bytes or letter.part:  # nothing can be verified of a part
        rest = payload.partition(b"\n")[2]
        envelope, start = (None, rest) if letter.part == 2 else unwrap(rest)
        return [ShownRecord(start, len(start) + cut_bytes, envelope, letter=letter)]
    try:
        letter = DeadLetter.decode(payload, bound_network, unproven=True)
    except ClientRemoteError:
        return []
    if letter.payload is None and not letter.encrypted:
        return [ShownRecord(None, letter.header.blob_len, letter=letter)]
    blob = letter.ciphertext or letter.envelope + (letter.payload or b"")
    rows = None if in_pack else rows_of(blob)
    jobs = map(unwrap, map(plain_blob, rows) if rows else [blob])
    return [ShownRecord(job, len(job), envelope, letter=letter) for envelope, job in jobs]


def record_json(
    record: ShownRecord, *, bytes_max: int | None = None, attributes_max: int | None = None
) -> dict[str, Any]:
    """Return a record with its payload as ``text`` or as ``hex``, if the relay can read it.

    Args:
        record: The record.
        bytes_max: Cuts the payload, and each attribute's value at as many characters.
        attributes_max: Leaves out further attributes.
    """
    shown: dict[str, Any] = {"bytes": record.size_bytes}
    if record.payload is not None and _is_ciphertext(record.payload):
        shown["isEncrypted"] = True
    elif record.payload is not None:
        start = record.payload[:bytes_max]
        is_cut = len(start) < record.size_bytes
        text = _text_of(start, is_cut=is_cut)
        shown |= {"hex": start.hex()} if text is None else {"text": text}
        if is_cut:
            shown["isCut"] = True
    if record.is_erased:
        shown["isErased"] = True
    if record.place is not None:
        shown["index"] = record.place
    if record.envelope:
        shown["envelope"] = _envelope_json(record.envelope, bytes_max, attributes_max)
    if letter := record.letter:
        error = "an encrypted error" if letter.error.startswith(ENCRYPTED_ERROR) else letter.error
        shown["letter"] = {
            "group": letter.group[:LETTER_CHARS_MAX],
            "attempts": letter.attempts,
            "cause": (error or letter.reason)[:LETTER_CHARS_MAX],
            "contentId": to_hex(letter.header.content_id),
        }
    return shown


def _is_ciphertext(payload: bytes) -> bool:
    call = _CALL_LINE.match(payload)
    return is_encrypted(payload[call.end() :] if call else payload)


def _text_of(start: bytes, *, is_cut: bool) -> str | None:
    """Return the text of a payload, or None for binary data."""
    try:
        text = start.decode()
    except UnicodeDecodeError as error:
        # A cut inside the last letter is no reason to show hex.
        if not is_cut or len(start) - error.start >= _UTF8_BYTES_MAX:
            return None
        text = start[: error.start].decode()
    return None if _BINARY.search(text) else text


def _envelope_json(
    envelope: MessageEnvelope, chars_max: int | None, attributes_max: int | None
) -> dict[str, Any]:
    attributes = [
        [name, value if chars_max is None or len(value) <= chars_max else value[:chars_max] + "…"]
        for name, value in islice(envelope.attributes.items(), attributes_max)
    ]
    return {
        "id": envelope.id,
        "key": envelope.key,
        "deleted": envelope.deleted,
        "delayMs": envelope.delay_ms,
        "retry": envelope.retry,
        "groups": envelope.groups,
        "attributes": attributes,
        "moreAttributes": len(envelope.attributes) - len(attributes),
    }
