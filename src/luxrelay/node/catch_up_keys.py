"""Configuration keys of the wait for the first catch-up, and of what is not fetched again.

Source: decisions P55, P57, P96, P103.
"""

from __future__ import annotations

from typing import Final

from luxrelay.node.checks import Key, whole

CATCH_UP_KEYS: Final = (
    Key(
        "sync",
        "start_hold_ms",
        10_000,
        "milliseconds",
        whole(0, 60_000),
        "How long one caller is held during start_wait_ms before it is told to ask again.",
    ),
    Key(
        "sync",
        "start_held_max",
        16,
        "callers",
        whole(0, 32),
        "Callers that are held at once, each in a thread; others are told at once to ask again.",
    ),
    Key(
        "sync",
        "declined_ms",
        3_600_000,
        "milliseconds",
        whole(1, 30 * 86_400_000),
        "How long at most a peer is not asked again for messages that came and were not kept "
        "here, for room, age or policy (P57).",
    ),
    Key(
        "sync",
        "drain_ms",
        10_000,
        "milliseconds",
        whole(0, 60_000),
        "How long at most catching up waits for what gossip still has on its way, after a node has "
        "left the meshes for its slow link; 0 for not at all (P96).",
    ),
    Key(
        "sync",
        "reconcile_without_max",
        16_384,
        "ranges",
        whole(1, 16_384),
        "Ranges that this node would not keep and names in one comparison; no relay takes more "
        "than the default. The others are fetched again and counted as reconcile_unnamed (P57).",
    ),
    Key(
        "sync",
        "reconcile_ids_max",
        131_072,
        "messages",
        whole(1, 2_000_000),
        "Stored messages whose contents are compared in one round; the next goes on behind them. "
        "Missing sequences are looked for in the whole window each time. The peer reads as many "
        "or more, and refuses who costs it too much (P103).",
    ),
)
"""In the order of the documentation."""
