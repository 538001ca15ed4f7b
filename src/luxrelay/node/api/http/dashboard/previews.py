"""The newest records of all topics, for the dashboard's live view. Pure."""

from collections.abc import Callable, Sequence
from itertools import islice
from typing import Any, Final

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus import NamespaceId
from luxrelay.node.api.http.dashboard.records import newest_first, record_json
from luxrelay.node.api.http.dashboard.state import TOPIC_CHARS_MAX
from luxrelay.node.core.feed import RECENT_MAX, Preview

PREVIEW_BYTES: Final = 1024
"""Bytes of a payload that the live view can filter by; a topic's history has all of it."""
_ATTRIBUTES_SHOWN: Final = 8


def previews_json(
    messages: Sequence[Preview], name_of: Callable[[NamespaceId], str], bound_network: str = ""
) -> list[dict[str, Any]]:
    """Return the newest records of some stored messages, the oldest first."""
    newest = (
        (message, record)
        for message in reversed(messages)
        for record in newest_first(message.header, message.preview, b"", bound_network)
    )
    shown = [
        {
            "id": to_hex(message.header.namespace_id),
            "topic": name_of(message.parent)[:TOPIC_CHARS_MAX],
            "topicId": to_hex(message.parent),
            "seq": message.header.seq,
            "storedAt": message.stored_at,
            "sender": to_hex(message.header.sender_address),
            "door": message.origin.value,
            **record_json(record, bytes_max=PREVIEW_BYTES, attributes_max=_ATTRIBUTES_SHOWN),
        }
        for message, record in islice(newest, RECENT_MAX)
    ]
    return shown[::-1]
