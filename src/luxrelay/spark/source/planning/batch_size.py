"""The bounds of a micro-batch in bytes and in records. Pure.

Heads give only a lane's average size, and earlier plannings its records in a message. Those say how
many headers are worth reading. The lengths in those headers and the counts of packs then decide.
"""

from collections.abc import Iterator, Mapping, Sequence
from heapq import merge
from math import ceil
from statistics import median_low
from typing import Final

from luxrelay.spark.source.offsets import Offsets
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.arrivals import Measures
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.rpc.config import MESSAGE_BYTES_MAX

_CANDIDATES_MIN: Final = 1_000
"""One page of headers costs a single call, so an estimate below it saves nothing."""
_SPARE_SHARE: Final = 1.25
_SPARE_PACKS: Final = 16
"""Packs vary in size, but a relay reads each one that it is asked about from its disk."""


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


def candidates_by_records(
    backlog: Mapping[str, int], weights: Mapping[str, float], records_max: int
) -> int:
    """Return how many messages of a backlog probably have a little more than ``records_max``."""
    records = sum(count * weights.get(name, 1) for name, count in backlog.items())
    return _SPARE_PACKS + ceil(_SPARE_SHARE * records_max * sum(backlog.values()) / max(1, records))


def rows_of(options: SourceOptions, message: Measures) -> int:
    """Return what a message counts towards the limit in rows."""
    return message.records if options.gives_records else 1


def cut_to_limits(
    options: SourceOptions,
    planned: Mapping[str, Mapping[int, Measures]],
    room_bytes: int,
    room_rows: int,
    least: int,
) -> Offsets:
    """Return an earlier end for each lane whose planned messages do not all fit.

    Args:
        options: They decide which messages come first, as for the limit in rows.
        planned: The messages of each lane, by sequence.
        room_bytes: Bytes that the batch may still take.
        room_rows: The same in rows.
        least: So many messages are taken whatever their size.

    """
    messages = [each for lane in planned.values() for each in lane.values()]
    size_bytes = sum(each.size_bytes for each in messages)
    if size_bytes <= room_bytes and sum(rows_of(options, x) for x in messages) <= room_rows:
        return {}

    def in_order(name: str) -> Iterator[tuple[int, int, str, int]]:
        before = 0
        for seq, each in sorted(planned[name].items()):
            time_ms = each.received_ms if options.rows == "raw" else each.signed_ms
            yield 0 if options.deliver == "tasks" else time_ms, before, name, seq
            before += each.size_bytes

    ends: Offsets = {}
    for taken, (_, _, name, seq) in enumerate(merge(*map(in_order, planned))):
        room_bytes -= planned[name][seq].size_bytes
        room_rows -= rows_of(options, planned[name][seq])
        if min(room_bytes, room_rows) < 0 and taken >= least:
            ends.setdefault(name, seq - 1)
    return ends
