"""How a reader says that it knows packs of format 2, and what one gets that has not. No I/O.

A reader that does not know a format would take such a pack for one plain payload, and move past all
its records. So a relay refuses it that message, and no other.

Source: docs/reference/wire-formats.md.
"""

from collections.abc import Iterable
from typing import Final, Protocol

from luxrelay.bus.records.pack import NEWEST_FORMAT, format_of
from luxrelay.errors import GatewayError

ACCEPT_PARAMETER: Final = f"packs={NEWEST_FORMAT}"
SUBPROTOCOL_OFFER: Final = f"luxrelay.packs.{NEWEST_FORMAT}"
GRPC_METADATA: Final = "luxrelay-packs", str(NEWEST_FORMAT)
UNANNOUNCED: Final = "gateway.format"


class _Content(Protocol):
    """A message of a store, or of a relay's answer."""

    @property
    def blob(self) -> bytes | None: ...
    @property
    def excerpt(self) -> bytes: ...


def is_new_pack(blob: bytes | None, excerpt: bytes = b"") -> bool:
    """Return whether a blob or an excerpt needs the announcement."""
    return format_of(blob or b"", excerpt) == NEWEST_FORMAT


def has_new_pack(messages: Iterable[_Content]) -> bool:
    """Return whether one of these messages needs the announcement."""
    return any(is_new_pack(each.blob, each.excerpt) for each in messages)


def unannounced() -> GatewayError:
    """Return the error for a reader that would get a format that it has not announced."""
    return GatewayError(
        f"the next records are in a pack of format {NEWEST_FORMAT}, which this reader has not "
        "announced",
        hint="upgrade its luxrelay to 0.9.0 or later, or read single records from /v1/events",
        code=UNANNOUNCED,
    )
