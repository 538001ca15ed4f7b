"""The calls that read a topic's table.

Source: docs/reference/http.md.
"""

import json
from typing import Final
from urllib.parse import urlencode

from luxrelay.bus.tables.page import TablePage
from luxrelay.client.calls import Call

_WAIT_MS_MAX: Final = 25_000


def page(topic: str | bytes, cursor: str, wait_s: float) -> Call[TablePage]:
    """Return the call for what follows a cursor."""
    wait_ms = min(_WAIT_MS_MAX, round(1000 * wait_s))
    return _call("/v1/table", topic, cursor=cursor, wait_ms=wait_ms)


def key(topic: str | bytes, name: str) -> Call[TablePage]:
    """Return the call for one key."""
    return _call("/v1/table/key", topic, key=name)


def _call(path: str, topic: str | bytes, **fields: str | int) -> Call[TablePage]:
    fields |= {"topic": topic} if isinstance(topic, str) else {"namespace": topic.hex()}
    return Call(
        target=f"{path}?{urlencode({name: value for name, value in fields.items() if value})}",
        read=lambda answer: TablePage.of_json(json.loads(answer.body)),
    )
