"""A DA operator's periodic hints for the blobs in its store.

Hints expire, and gossip does not replay them to a relay that joins later. Reading the store also
covers blobs that came by catch-up or before a restart.

Source: LP-6420 §1.1, §3.2; decision G3.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final

import trio

from luxrelay.bus.constants import MAX_BLOB_BYTES

BLOBS_MAX: Final = 1024
"""Blobs that one pass announces: a quarter of what a relay's `HintCache` holds."""
ROWS_MAX: Final = 200_000
"""Index rows that one pass reads."""
INTERVAL_S: Final = 120.0
"""Seconds between the starts of two passes; a hint outlives one that is lost."""
HINTS_PER_S: Final = 10
"""Every relay verifies each hint, so a pass is spread over its interval."""


async def renew_hints(
    held: Callable[[], Mapping[bytes, int]],
    announce: Callable[[bytes, int], Awaitable[object]],
    has_audience: Callable[[], bool],
) -> None:
    """Announce the held blobs until cancelled.

    Args:
        held: Returns their lengths by commitment; blocks.
        announce: Signs and gossips the hint for one.
        has_audience: Returns whether a peer would receive a hint now.

    """
    while True:
        while not has_audience():  # noqa: ASYNC110  the router has no event for it
            await trio.sleep(1)
        next_at = trio.current_time() + INTERVAL_S
        for commitment, length in (await trio.to_thread.run_sync(held)).items():
            # A stored length includes KZG proofs, and may exceed what a hint can state. Relays
            # take the exact length from the header.
            await announce(commitment, min(length, MAX_BLOB_BYTES))
            await trio.sleep(1 / HINTS_PER_S)
        await trio.sleep_until(next_at)
