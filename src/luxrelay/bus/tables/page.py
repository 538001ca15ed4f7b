"""`TablePage`: a part of a relay's table, as readers get it. No I/O.

Source: docs/reference/http.md.
"""

from base64 import b64decode, b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from luxrelay.base.parsing.wire import from_hex
from luxrelay.bus.constants import ADDRESS_BYTES
from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.bus.tables.keyed import KEY_HASH_BYTES, ORDER_BYTES


class PageEntry(NamedTuple):
    """A signed message, of which some records count."""

    message: bytes
    """The message in the binary layout of the gateway's pages; it is not verified."""
    records: int
    """Has a bit for each record that counts."""


class ErasedKey(NamedTuple):
    """A relay's word that the records of a key are erased, up to an order."""

    key_hash: bytes
    order: bytes


class DroppedRepeat(NamedTuple):
    """A relay's word that a key's newest record repeats the id of another sender's record.

    A reader that does not admit that sender would have taken the repeat, so it lacks the value.
    """

    key: str
    order: bytes
    """The order of the repeat."""
    first_sender: bytes
    """The address of the sender that has used the id before."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TablePage:
    """What has changed in one relay's table after a cursor."""

    entries: Sequence[PageEntry] = ()
    erased: Sequence[ErasedKey] = ()
    repeats: Sequence[DroppedRepeat] = ()
    cursor: str = ""
    """Asks the same relay for the next page."""
    restart: bool = False
    """The relay has withdrawn its earlier pages, and this one begins the table again."""
    more: bool = False
    """The pages up to this one are not the whole table."""
    incomplete: str = ""
    """Why the relay may lack records that its peers have."""
    firm: str = ""
    """The relay's member of a consortium."""

    def to_json(self) -> dict[str, Any]:
        """Return the answer of the gateway."""
        return {
            "entries": [
                {"message": b64encode(x.message).decode(), "records": f"{x.records:x}"}
                for x in self.entries
            ],
            "erased": [{"keyHash": x.key_hash.hex(), "order": x.order.hex()} for x in self.erased],
            "repeats": [
                {"key": x.key, "order": x.order.hex(), "firstSender": x.first_sender.hex()}
                for x in self.repeats
            ],
            "cursor": self.cursor,
            "restart": self.restart,
            "more": self.more,
            "incomplete": self.incomplete,
            "firm": self.firm,
        }

    @classmethod
    def of_json(cls, value: Mapping[str, Any]) -> TablePage:
        """Undo `to_json`; a malformed page raises the built-in error that it causes."""
        return cls(
            entries=[
                PageEntry(b64decode(x["message"], validate=True), parse_bitmap(x["records"]))
                for x in value["entries"]
            ],
            erased=[
                ErasedKey(from_hex(x["keyHash"], KEY_HASH_BYTES), from_hex(x["order"], ORDER_BYTES))
                for x in value["erased"]
            ],
            repeats=[
                DroppedRepeat(
                    str(x["key"]),
                    from_hex(x["order"], ORDER_BYTES),
                    from_hex(x["firstSender"], ADDRESS_BYTES),
                )
                for x in value.get("repeats", ())
            ],
            cursor=str(value["cursor"]),
            restart=value["restart"] is True,
            more=value["more"] is True,
            incomplete=str(value["incomplete"]),
            firm=str(value["firm"]),
        )


def parse_bitmap(text: str) -> int:
    """Return the bits of a pack's records from hex digits; raises `ValueError`."""
    if 4 * len(text) > RECORDS_MAX or (bitmap := int(text, 16)) < 0:
        raise ValueError("these are not the records of a message")
    return bitmap
