"""`Record`: one of the payloads of a pack, as a message or a dead letter gives it."""

from collections.abc import Mapping
from dataclasses import dataclass

from luxrelay.bus.records.envelope import MessageEnvelope, unwrap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import Row, decode_fields
from luxrelay.bus.records.pack import rows_of


@dataclass(slots=True)
class Record:
    """What one call of ``send`` or ``publish`` has put into a message."""

    payload: bytes
    attributes: Mapping[str, str]
    index: int
    """Its place in the message, from 0. With the message's ``content_id`` it names the record."""
    id: str | None = None
    """The id that its sender gave it."""
    key: str | None = None
    """Its key."""
    deleted: bool = False
    """Whether it says that its key has no value any more."""

    @property
    def text(self) -> str:
        """The payload decoded as UTF-8, with invalid bytes replaced."""
        return self.payload.decode(errors="replace")


def records_of(content: bytes | Excerpt) -> list[Record]:
    """Return the records of an excerpt, or of a blob without KZG proofs; a plain one has one."""
    if isinstance(content, Excerpt):
        return [record_of(row, index) for index, row in content.rows.items()]
    if rows := rows_of(content):
        return [record_of(row, index) for index, row in enumerate(rows)]
    found, payload = unwrap(content)
    own = found or MessageEnvelope()
    return [Record(payload, own.attributes, 0, own.id, own.key, own.deleted)]


def record_of(row: Row, index: int) -> Record:
    """Return a record of a pack."""
    payload, cell = row
    attributes, job_id, key, deleted = decode_fields(cell)
    return Record(payload, attributes, index, job_id, key, deleted)
