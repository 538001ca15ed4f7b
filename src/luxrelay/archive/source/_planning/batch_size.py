"""The bound of a micro-batch in bytes. Pure.

Heads give only a lane's average size, which says how many headers are worth reading. The lengths
in those headers then decide.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from statistics import median_low
from typing import Final

from luxrelay.archive.source._relays.arrivals import Measures
from luxrelay.archive.source.offsets import Offsets
from luxrelay.archive.source.options import SourceOptions
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.config import MESSAGE_BYTES_MAX

_CANDIDATES_MIN: Final = 1_000
"""One page of headers costs a single call, so an estimate below it saves nothing."""


def average_bytes(heads: Sequence[PeerHead]) -> int:
    """Return the average size of a lane's messages: the median, so that no relay inflates it."""
    averages = [head.size_bytes // head.messages for head in heads if head.messages]
    return min(median_low(averages or [0]), MESSAGE_BYTES_MAX)


def candidates(
    backlog: Mapping[str, int], heads: Mapping[str, Sequence[PeerHead]], bytes_max: int
) -> int:
    """Return how many messages of a backlog probably have a little more than ``bytes_max``."""
    size = sum(count * average_bytes(heads.get(name, ())) for name, count in backlog.items())
    return _CANDIDATES_MIN + sum(backlog.values()) * bytes_max // max(1, size)


def cut_to_bytes(
    options: SourceOptions, planned: Mapping[str, Mapping[int, Measures]], room: int, least: int
) -> Offsets:
    """Return an earlier end for each lane whose planned messages do not all fit.

    Args:
        options: They decide which messages come first, as for the limit in rows.
        planned: The messages of each lane, by sequence.
        room: Bytes that the batch may still take.
        least: So many messages are taken whatever their size.

    """
    if sum(x.size_bytes for lane in planned.values() for x in lane.values()) <= room:
        return {}

    def in_order(name: str) -> Iterator[tuple[int, int, str, int]]:
        before = 0
        for seq, each in sorted(planned[name].items()):
            time_ms = each.received_ms if options.rows == "raw" else each.signed_ms
            yield 0 if options.deliver == "tasks" else time_ms, before, name, seq
            before += each.size_bytes

    ends: Offsets = {}
    for taken, (_, _, name, seq) in enumerate(merge(*map(in_order, planned))):
        room -= planned[name][seq].size_bytes
        if room < 0 and taken >= least:
            ends.setdefault(name, seq - 1)
    return ends
