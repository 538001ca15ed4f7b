"""`stream_status`: the lag and the faults of a stream, from the offsets in its progress."""

import json
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from luxrelay.errors import ArchiveArgumentError
from luxrelay.spark.source.checkpoint.position import Position


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamStatus:
    """The state of a query's ``luxrelay`` sources.

    `lag` counts records. In `missing`, `lost` and `disputed_losses` an absent pack counts as one,
    because nobody can say how many records it had.
    """

    lag: int
    """Unread rows at the relays that answer; after a slow micro-batch, at least those that arrived
    while it ran. A long backlog is counted over several micro-batches, and estimated until then."""
    away: Mapping[str, int]
    """The relays that cannot be read, each with the Unix milliseconds since when."""
    refused: frozenset[str]
    """The relays of `away` that refuse their token."""
    missing: int
    """Signed messages that the stream has passed, as no relay had them; it reads any that come."""
    lost: int
    """Messages that were deleted unread since the query began, and records erased from packs."""
    resolved_ms: int | None
    """With ``waitForResolved``, rows that are dated before this time may be delivered."""
    time_ms: int
    """When Spark began this trigger. It stands still while a micro-batch waits for a relay."""
    missed: tuple[int, int] | None = None
    """A period, in Unix milliseconds, in which messages may have been lost that `lost` omits."""
    disputed_losses: Mapping[str, int] = field(default_factory=dict)
    """Maps each relay to the unread messages that it reports as deleted, and that another never
    had."""


def stream_status(progress: object) -> StreamStatus | None:
    """Return the lag of a streaming query, and the relays that are away.

    Args:
        progress: ``query.lastProgress``, a listener's ``event.progress``, or its JSON.

    Returns:
        The sum over the query's ``luxrelay`` sources; None while none has finished a micro-batch.

    Raises:
        ArchiveArgumentError: this is not a query's progress.

    """
    if progress is None:
        return None
    # The attributes of PySpark's object have offsets as text, which is not always JSON.
    given: Any = getattr(progress, "json", progress)
    try:
        found = json.loads(given) if isinstance(given, str | bytes) else given
        positions = [*_positions([source["endOffset"] for source in found["sources"]])]
        time_s = (
            datetime.fromisoformat(found["timestamp"]).timestamp() if "timestamp" in found else 0
        )
    except ValueError, TypeError, KeyError:
        what, hint = "this is not the progress of a streaming query", "give query.lastProgress"
        raise ArchiveArgumentError(what, where="stream_status", hint=hint) from None
    if not (states := [each.status for each in positions]):
        return None
    missed = [each.missed for each in positions if each.missed]
    return StreamStatus(
        lag=sum(each.behind for each in states),
        away=dict(sorted((x for each in states for x in each.away.items()), reverse=True)),
        refused=frozenset(relay for each in states for relay in each.refused),
        missing=sum(span.size for each in positions for span in each.missing()),
        lost=sum(each.lost for each in positions),
        resolved_ms=min((each.resolved_ms for each in states if each.resolved_ms), default=None),
        time_ms=round(time_s * 1000),
        missed=(min(x for x, _ in missed), max(x for _, x in missed)) if missed else None,
        disputed_losses=dict(sum((Counter(each.disputed) for each in states), Counter[str]())),
    )


def _positions(offsets: list[Any]) -> Iterator[Position]:
    for offset in offsets:
        with suppress(ValueError, ArchiveArgumentError):  # another kind of source
            value = json.loads(offset) if isinstance(offset, str) else offset
            if isinstance(value, Mapping):
                yield Position.parse(value)
