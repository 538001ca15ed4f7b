"""Reports a damaged store, and runs the background check that finds damage early."""

import logging
from collections.abc import Iterator
from typing import Final

import trio

from luxrelay.errors import StoreError
from luxrelay.node.core.log import field_log
from luxrelay.node.core.rounds import abandoned_on_cancel
from luxrelay.node.health.problems import Problem
from luxrelay.node.store import RelayStore

log = field_log(logging.getLogger("luxrelay.node._damage"))

_FIRST_S: Final = 1.0
_RESTS: Final = 50
"""The check pauses this many times as long as it has read, which leaves the disk to readers."""
_REST_MAX_S: Final = 1.0
"""A step that only waited for a busy machine must not stall the pass."""


def damage_problems(store: RelayStore, *, has_peers: bool) -> Iterator[Problem]:
    """Report damage; a lone relay only warns, because no other could serve its clients."""
    if store.damage:
        gets = "fetches the rest from its peers" if has_peers else "drops the rest"
        yield Problem(
            "damage",
            f"the store is corrupt, and the relay signs no storage receipts: {store.damage}",
            f"check the disk, then run `luxrelay node repair --config FILE`: it keeps what is "
            f"intact and {gets}",
            failing=has_peers,
        )


async def keep_checking(store: RelayStore, interval_s: float) -> None:
    """Read the whole store again and again, until it is known to be damaged."""
    await trio.sleep(_FIRST_S)
    while interval_s and not store.damage:
        began = trio.current_time()
        try:
            more = await abandoned_on_cancel(store.scrub.step)
        except StoreError as error:
            log(logging.ERROR, "the background check cannot read the store", error=error.what)
            more = False
        rest_s = min(_REST_MAX_S, _RESTS * (trio.current_time() - began))
        await trio.sleep(rest_s if more else interval_s)
