"""The health check for records that do not suffice for seals."""

from collections.abc import Callable

from luxrelay.bus import NamespaceId
from luxrelay.bus.seals.seal import DAY_MS
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.health.problems import Problem
from luxrelay.node.store import RelayStore
from luxrelay.node.store.sealing.table import DAYS_KEPT

_REMEDY = "raise store.max_storage_bytes, or give clients key files so that they open fewer lanes"


def seal_problems(
    store: RelayStore, names: TopicDirectory, clock_ms: Callable[[], int]
) -> list[Problem]:
    """Warn if the seals' records fall short. Any sender can cause that, so it only warns."""
    days, topics = store._seals.pressure(clock_ms())  # noqa: SLF001  no user needs it
    # An export needs the messages too, and an archive collects a day's seals on the next.
    needed = min(DAYS_KEPT, max(store.config.ttls_ms()) // DAY_MS + 2)
    if topics:
        topic = names.name_of(NamespaceId(topics[0])) or topics[0].hex()
        more = f" and {len(topics) - 1} more" * (len(topics) > 1)
        text = f"a day of {topic}{more} cannot be proven: it has too many senders for the records"
    elif days is not None and days < needed:
        text = f"the records for seals are nearly full, and reach back only {days} of {needed} days"
    else:
        return []
    return [Problem("seals", text, _REMEDY, failing=False)]
