"""The calls that read a topic's table.

Source: docs/reference/http.md.
"""

import json
from typing import Final
from urllib.parse import urlencode

from luxrelay.bus.tables.page import TablePage
from luxrelay.client.calls import Call

_WAIT_MS_MAX: Final = 25_000


def page(topic: str | bytes, cursor: str, wait_s: float, *, all_senders: bool) -> Call[TablePage]:
    """Return the call for what follows a cursor."""
    wait_ms = min(_WAIT_MS_MAX, round(1000 * wait_s))
    return _call("/v1/table", topic, all_senders, cursor=cursor, wait_ms=wait_ms)


def key(topic: str | bytes, name: str, *, all_senders: bool) -> Call[TablePage]:
    """Return the call for one key."""
    return _call("/v1/table/key", topic, all_senders, key=name)


def _call(path: str, topic: str | bytes, all_senders: bool, **fields: str | int) -> Call[TablePage]:
    fields |= {"topic": topic} if isinstance(topic, str) else {"namespace": topic.hex()}
    fields["all"] = "true" if all_senders else ""
    return Call(
        target=f"{path}?{urlencode({name: value for name, value in fields.items() if value})}",
        read=lambda answer: TablePage.of_json(json.loads(answer.body)),
    )
