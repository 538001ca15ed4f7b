"""The events of a pack in an event stream: one for each record, as if it were sent alone. Pure."""

import json
from base64 import b64encode
from collections.abc import Iterator, Mapping
from dataclasses import replace

from luxrelay.base.parsing.wire import to_hex
from luxrelay.bus.answers import Gap
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import Row, plain_blob
from luxrelay.bus.records.pack import delay_of, record_id
from luxrelay.node.api.http.event_json import notice_json
from luxrelay.node.api.http.messages import message_json
from luxrelay.node.core.subscriptions.values import MessageEvent


def record_events(
    event: MessageEvent, rows: Mapping[int, Row], topic: str | None
) -> Iterator[tuple[bytes, int | None]]:
    """Yield each event with the index that follows it, or with None if it is the pack's last.

    They take many times the pack's size, so they are made one by one.

    Args:
        event: A pack or an excerpt.
        rows: The records to send.
        topic: The name that the events are to have, if any.
    """
    message, pack_id = event.message, event.message.header.content_id
    named = {} if topic is None else {"topic": topic}
    marks = {"late": event.late, "completes": event.completes, "contested": event.contested}
    shared = message_json(replace(message, blob=None, excerpt=b""), event.parent, **marks)
    del shared["blob"]
    shared["packId"] = shared.pop("contentId")
    start = _encoded({"type": "message", **shared, **named})[:-1]
    last = None if message.excerpt else max(rows, default=None)
    delay_ms = delay_of(message.blob, message.excerpt)
    for index, row in rows.items():
        own = (
            to_hex(record_id(pack_id, index)).encode(),
            index,
            b64encode(plain_blob(row, delay_ms)),
        )
        text = b'%b,"contentId":"%b","index":%d,"blob":"%b"}' % (start, *own)
        yield text, None if index == last else index + 1
    if message.excerpt:
        erased = tuple(Excerpt.decode(message.header, message.excerpt).omitted)
        place = message.namespace_id, message.seq, message.seq
        gap = Gap(*place, "evicted", None, event.parent, erased=True, records=erased)
        yield _encoded(notice_json(gap) | named), None


def _encoded(value: Mapping[str, object]) -> bytes:
    return json.dumps(value, separators=(",", ":")).encode()
