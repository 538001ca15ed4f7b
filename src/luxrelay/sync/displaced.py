"""A relay's list of displaced messages, as another relay or an archive receives it."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple

from luxrelay.bus.answers import DisplacedLoss
from luxrelay.bus.header import ContentId, NamespaceId
from luxrelay.sync.messages import WireMessage

PAGE_RECORDS_MAX: Final = 256
"""Most messages and losses in one page."""


class DisplacedMessage(NamedTuple):
    """A message that lost its slot; nothing of it has been verified."""

    message: WireMessage
    parent: NamespaceId
    winner: ContentId
    """The content that took the slot."""
    blob_held: bool = True
    """The relay has the blob, whether or not it is in the page."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DisplacedPage:
    """What has changed in the list after a cursor."""

    messages: Sequence[DisplacedMessage]
    lost: Sequence[DisplacedLoss]
    next_cursor: bytes
    """Asks for the next page, or at the end for later changes. After the relay has restarted it
    asks for the whole list."""
    has_more: bool
