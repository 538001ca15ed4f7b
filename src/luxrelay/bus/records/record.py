"""`Record`: one of the payloads of a pack, as a message or a dead letter gives it."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from luxrelay.bus.records.pack import Row, decode_attributes


@dataclass(slots=True)
class Record:
    """What one call of ``send`` or ``publish`` has put into a message."""

    payload: bytes
    attributes: Mapping[str, str]
    index: int
    """Its place in the message, from 0. With the message's ``content_id`` it names the record."""

    @property
    def text(self) -> str:
        """The payload decoded as UTF-8, with invalid bytes replaced."""
        return self.payload.decode(errors="replace")


def records_of(rows: Sequence[Row]) -> list[Record]:
    """Return the records of a pack's rows."""
    return [
        Record(payload, decode_attributes(attributes) if attributes else {}, index)
        for index, (payload, attributes) in enumerate(rows)
    ]
