"""`EraseRequest` and `Findings`: what an operator asks to erase, and what one relay has of it.

They cross the network, so this module needs none of a relay's libraries.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Final, NamedTuple

from luxrelay.base.times import time_text
from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.orders import OrderScope

UPGRADE_FIRST: Final = "upgrade all relays to 0.10.0 or later, and start them"
SHOWN_MAX: Final = 10
_TEXT_BYTES: Final = 60


class EraseRequest(NamedTuple):
    """What is to be erased."""

    scope: OrderScope
    targets: Sequence[bytes]
    """What is to be erased; for the scope KEY, the id of one topic."""
    record_keys: Sequence[str] = ()
    whole_pack: bool = False
    """A target that is a record stands for its pack."""


def _camel_case(name: str) -> str:
    first, *others = name.split("_")
    return first + "".join(map(str.title, others))


@dataclass(slots=True)
class Findings:
    """The result of one search of a store. Ids are in hex."""

    orders: list[str] = field(default_factory=list)
    """The unsigned lines that erase all of it; the first has the time of the erasure."""
    messages: int = 0
    dead_letters: int = 0
    retries: int = 0
    """Counts the messages that go as copies which `group retry` has made."""
    packed_records: int = 0
    """The records in those of the messages that are packs."""
    records: int = 0
    """The records that go without the rest of their packs."""
    staying: int = 0
    """The other records of those packs."""
    ahead: int = 0
    """Messages that a wrong clock has dated later than a relay lets an order reach."""
    unlisted: int = 0
    """Messages of a record key that the file of orders has no room to list."""
    rows: list[list[Any]] = field(default_factory=list)
    """Topic, sender, sequence, time and size of the first messages and records."""
    samples: list[str] = field(default_factory=list)
    """How the first records begin."""
    named_packs: list[str] = field(default_factory=list)
    """The packs that a target names whole."""
    inseparable: list[str] = field(default_factory=list)
    """Records of packs that can only go whole, or of copies of such packs."""
    unmatched: list[str] = field(default_factory=list)
    """The targets of which this relay has no message."""
    unknown: list[str] = field(default_factory=list)
    """Those of them for which no earlier order explains that."""
    lookalikes: list[str] = field(default_factory=list)
    """Messages that stay, and may be retries that name no original."""
    originals: list[str] = field(default_factory=list)
    """Jobs that stay although their dead letters or retries go."""

    def to_json(self) -> dict[str, Any]:
        """Return its fields, with names in camel case."""
        return {_camel_case(name): value for name, value in asdict(self).items()}

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Findings:
        """Undo `to_json`; raises `KeyError` or `TypeError`."""
        return cls(**{each.name: value[_camel_case(each.name)] for each in fields(cls)})

    def show(self, topic: str, header: MsgHeader, sizes: Sequence[int]) -> None:
        """Add a row for each size, as far as there is room."""
        if room := SHOWN_MAX - len(self.rows):
            about = header.sender_address.hex(), header.seq, time_text(header.timestamp)
            self.rows += [[topic, *about, size] for size in sizes[:room]]

    def count_record(self, record_id: bytes, index: int, payload: bytes) -> None:
        """Count a record that goes without the rest of its pack."""
        self.records += 1
        if len(self.samples) < SHOWN_MAX:
            cut = "..." * (len(payload) > _TEXT_BYTES)
            self.samples.append(
                f"record {index} ({record_id.hex()}): {payload[:_TEXT_BYTES]!r}{cut}"
            )


def key_order_obstacle(standing: dict[str, Any]) -> str:
    """Return why a relay takes no order for a record key yet; empty if it does."""
    # A relay of 0.9.0 lacks the member.
    if not (older := standing.get("unsureOfKeys", ["this relay"])):
        return ""
    name = standing["addresses"].get(older[0], older[0])
    return f"{name} has not said that it can erase a record key"
