"""The health checks of the topics' tables."""

from collections.abc import Callable, Iterator
from typing import Final

from luxrelay.node.health.problems import Problem
from luxrelay.node.store import RelayStore
from luxrelay.node.store.quotas import WARN_BYTES_PERCENT
from luxrelay.node.store.tables.rows import NEVER_MS

_CHECK: Final = "tables"


def table_problems(store: RelayStore, clock_ms: Callable[[], int]) -> Iterator[Problem]:
    """Yield warnings. Any sender can cause them, so the relay stays healthy."""
    kept = [each for each in store.tables if store.tables.rules.name_if_kept(each.topic)]
    now_ms = clock_ms()
    if ahead := [each for each in kept if now_ms < each.due_ms < NEVER_MS]:
        seconds = -((now_ms - ahead[0].due_ms) // 1000)
        text = (
            f"records of {_named([each.state.name for each in ahead])} are dated in the future; "
            f"the next enters its table in {seconds:,} s"
        )
        yield Problem(_CHECK, text, "correct the sender's clock, or this relay's", failing=False)
    rooms = {each.state.name: store.table_intake.room(each.topic) for each in kept}
    filling = [
        x for x, y in rooms.items() if 100 * y.size_bytes >= WARN_BYTES_PERCENT * y.limit_bytes
    ]
    if filling:
        room = rooms[filling[0]]
        text = (
            f"the table of {_named(filling)} has {room.size_bytes:,} of {room.limit_bytes:,} "
            "bytes, and refuses new keys when it is full"
        )
        yield Problem(_CHECK, text, f"delete keys, or raise {room.setting}", failing=False)


def _named(names: list[str]) -> str:
    return names[0] + f" and {len(names) - 1:,} more" * (len(names) > 1)
