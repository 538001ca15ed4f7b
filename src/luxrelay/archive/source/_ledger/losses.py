"""The errors of a read whose messages no relay serves."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from luxrelay.archive.source.offsets import Span, lane_text
from luxrelay.errors import (
    ArchiveError,
    SyncUnreachableError,
)


def data_loss(
    lost: Sequence[Span],
    down: Sequence[str],
    topics: Mapping[bytes, str],
    evicted: int = 0,
    *,
    at_least: bool = False,
    erased: int = 0,
) -> ArchiveError:
    """Return the error for ranges that no relay still has; ``topics`` has names by lane."""
    first = lost[0]
    messages = "at least " * at_least + str(sum(span.size for span in lost))
    namespaces = len({span.namespace for span in lost})
    silent = f"; {', '.join(down)} did not answer and may still have them" if down else ""
    early = f"; {evicted} were evicted because a quota or a store was full" if evicted else ""
    if erased:
        early += f"; {erased} were erased, which passErasures or `archive erase --orders` accepts"
    return ArchiveError(
        f"{messages} messages in {namespaces} namespaces were deleted from the relays before the "
        f"archive read them, the first are sequences {first.first} to {first.last}{early}{silent}",
        where=f"namespace {lane_text(first.namespace, topics)}",
        code="archive.data_loss",
    )


def held_back(spans: Sequence[Span], down: Sequence[str]) -> SyncUnreachableError:
    """Return the error for ranges that only a relay which does not answer can have."""
    first = spans[0]
    return SyncUnreachableError(
        f"{sum(span.size for span in spans)} planned messages are not on any reachable relay, "
        f"the first are sequences {first.first} to {first.last} of {first.namespace.hex()}",
        where=", ".join(down),
        hint=(
            "run again when the relay is back or the others have them; if it is gone permanently, "
            "allow the loss"
        ),
    )
