"""Finishes counting the records of a store that was written without those counts."""

from contextlib import suppress
from typing import Final

import trio

from luxrelay.errors import StoreError
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.store import RelayStore

_REST_S: Final = 0.05
"""The pause between two steps, since each holds up the writes."""
_LOOK_S: Final = 60.0
"""A step may fail, and a store that is opened again after a failed write may have lost some."""


async def keep_counting(store: RelayStore) -> None:
    """Take the steps that are left, until cancelled."""
    while True:
        has_counted = False
        with suppress(StoreError):  # health reports the store
            has_counted = await abandoned_on_cancel(store._count_records)  # noqa: SLF001  no user needs it
        await trio.sleep(_REST_S if has_counted else _LOOK_S)
