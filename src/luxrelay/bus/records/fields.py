"""A record's cell: its attributes, id and key, as a pack has them beside the payload. No I/O.

    cell := kind ‖ id ‖ 0x00 ‖ key ‖ for each attribute: 0x00 ‖ name ‖ 0x00 ‖ value

No text of a record has a zero byte, so one ``split`` reads a cell. A cell of format 1 is an
envelope from its count on; that count is below every kind, so a row needs no version.

*A cell says no more than an envelope could*, because a retry and an event stream give each record
as a message of its own. A malformed cell says nothing, and its record keeps the payload.

Source: docs/reference/wire-formats.md.
"""

# Joining refuses what is no text. Formatting would take it, and adding would ask a subclass of str.
# ruff: noqa: FLY002
from collections.abc import Mapping
from itertools import chain
from typing import Final, NamedTuple

from luxrelay.bus.records.envelope import (
    ATTRIBUTES_MAX,
    ID_BYTES_MAX,
    KEY_BYTES_MAX,
    MessageEnvelope,
    are_own_names,
    read_envelope,
    wrap,
)
from luxrelay.errors import BusArgumentError

type Row = tuple[bytes, bytes]
"""A record's payload, and its cell."""

BEFORE_ATTRIBUTES: Final = MessageEnvelope().encode()[:-1]
"""Makes an envelope of a cell of format 1."""
RECORD_KIND: Final = "R"
DELETION_KIND: Final = "D"
_EMPTY_CELL: Final = RECORD_KIND + "\0"
_EMPTY_BYTES: Final = len(_EMPTY_CELL)
_RECORD_BYTE: Final = RECORD_KIND.encode()
_SHORT_BYTES: Final = ID_BYTES_MAX
_FEW_PARTS: Final = ATTRIBUTES_MAX
"""A cell within both of these breaks no limit, so nothing else has to be measured."""
_FEW_ATTRIBUTES: Final = ATTRIBUTES_MAX - 1
"""In an envelope the record key is an attribute too."""
_NAMES_CACHED: Final = 1024
_valid_names: Final[dict[str, str]] = {}
"""Names of attributes that have passed all checks, each as a cell has it."""


class Fields(NamedTuple):
    """What a sender says about a record."""

    attributes: Mapping[str, str]
    id: str | None = None
    key: str | None = None
    deleted: bool = False

    def envelope(self, delay_ms: int = 0) -> MessageEnvelope:
        """Return the envelope of the record as a message of its own."""
        return MessageEnvelope(
            self.attributes, self.id, delay_ms, key=self.key, deleted=self.deleted
        )


def encode_fields(
    attributes: Mapping[str, str] | None = None,
    id: str | None = None,  # noqa: A002  as in `Client.send`
    key: str | None = None,
    deleted: bool = False,
) -> bytes:
    """Return a record's cell; raises as `MessageEnvelope.encode` does."""
    # Each `send` comes here, so a usual cell is made without a call, and with the fewest checks.
    try:
        is_usual = not deleted
        text = _EMPTY_CELL
        if id is not None:
            is_usual = is_usual and 0 < len(str.encode(id)) <= ID_BYTES_MAX and "\0" not in id
            text = "".join((RECORD_KIND, id, "\0"))
        if key is not None:
            is_usual = is_usual and key != "" and "\0" not in key
            text = text + key if type(key) is str else "".join((text, key))
        if attributes is not None:
            is_usual = is_usual and type(attributes) is dict and len(attributes) <= _FEW_ATTRIBUTES
            for name, value in attributes.items() if is_usual else ():
                is_usual = is_usual and "\0" not in value
                text = "".join((text, _valid_names[name], value))
        # Within the limit of a record key, a cell breaks no other.
        if is_usual and _EMPTY_BYTES < len(cell := text.encode()) <= KEY_BYTES_MAX:
            return cell
    except TypeError, UnicodeEncodeError, KeyError:
        pass  # the envelope has the errors
    return _checked_cell(Fields({} if attributes is None else attributes, id, key, deleted))


def _checked_cell(fields: Fields) -> bytes:
    """Return any record's cell, and remember the names of its attributes as valid."""
    fields.envelope().encode()
    if not any(fields):
        return b""
    if len(_valid_names) >= _NAMES_CACHED:
        _valid_names.clear()
    for name in fields.attributes:
        _valid_names[name] = "".join(("\0", name, "\0"))
    kind = DELETION_KIND if fields.deleted else RECORD_KIND
    first = "".join((kind, fields.id or ""))
    parts = first, fields.key or "", *chain.from_iterable(fields.attributes.items())
    return "\0".join(parts).encode()


def decode_fields(cell: bytes) -> Fields:
    """Return what a cell of either format says."""
    if not is_old_cell(cell):
        return _decode_text(cell) or Fields({})
    if not cell or (found := read_envelope(BEFORE_ATTRIBUTES + cell)) is None:
        return Fields({})
    envelope = found[0]
    return Fields(envelope.attributes, None, envelope.key, envelope.deleted)


def id_and_key(cell: bytes) -> list[str] | None:
    """Return the two, either perhaps empty, of a cell that says no more; None if it may."""
    if len(cell) > _SHORT_BYTES or not cell.startswith(_RECORD_BYTE) or cell.count(0) != 1:
        return None
    try:
        return cell[1:].decode().split("\0")
    except UnicodeDecodeError:
        return None


def _decode_text(cell: bytes) -> Fields | None:
    try:
        first, key, *rest = cell.decode().split("\0")
    except ValueError:
        return None
    deleted = first[0] == DELETION_KIND
    if not (key if deleted else first[0] == RECORD_KIND):
        return None
    attributes = {}
    if rest:
        attributes = dict(zip(rest[::2], rest[1::2], strict=False))
        if 2 * len(attributes) != len(rest) or not are_own_names(tuple(attributes)):
            return None
    fields = Fields(attributes, first[1:] or None, key or None, deleted)
    if len(cell) > _SHORT_BYTES or len(rest) > _FEW_PARTS:
        try:
            fields.envelope().encode()
        except BusArgumentError:
            return None
    return fields


def is_old_cell(cell: bytes) -> bool:
    """Return whether a cell is empty, or of format 1."""
    return not cell or cell[0] <= ATTRIBUTES_MAX


def old_cell(cell: bytes) -> bytes | None:
    """Return a cell as format 1 has it; None if it has an id, for which that has no room."""
    if is_old_cell(cell):
        return cell
    if (fields := decode_fields(cell)).id is not None:
        return None
    return fields.envelope().encode()[len(BEFORE_ATTRIBUTES) :] if any(fields) else b""


def plain_blob(row: Row, delay_ms: int = 0) -> bytes:
    """Return the blob that a record would have as a message of its own."""
    payload, cell = row
    return wrap(payload, decode_fields(cell).envelope(delay_ms) if cell or delay_ms else None)
