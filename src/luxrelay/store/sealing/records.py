"""`SealRecords`: the interface of the store's runs to the relay that signs seals."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from luxrelay.bus._seals.seal import PART_RUNS_MAX, Period, Run
from luxrelay.store._locks import CallBarrier
from luxrelay.store.sealing.table import PARTNERS, RunKind, RunTable
from luxrelay.store.writing.writer import StoreWriter


class RunPage(NamedTuple):
    """The runs of one part of a seal, and what they may lack."""

    runs: list[Run]
    stop: bytes
    """The position of the next run; empty after the last."""
    floor_ms: int
    """Messages dated before this time may have no run."""
    lacks_own: bool
    """Whether the topic has begun more runs on that day than it may."""
    lacks_partners: bool
    """The same for partners, in whichever topics."""


class SealRecords:
    """Any thread may call it; every call may raise `StoreError`."""

    def __init__(
        self, gate: CallBarrier, parts: Callable[[], tuple[RunTable, StoreWriter]]
    ) -> None:
        self._gate, self._parts = gate, parts

    def record_from(self, floor_ms: int | None, signing: bytes = b"") -> None:
        """Begin to record runs, unless the store does so already; with None, delete them all.

        Args:
            floor_ms: No message that the store has had so far is dated at or after it.
            signing: Stands for what senders sign. When it changes, the records begin again.

        """
        with self._gate.passage():
            table, writer = self._parts()
            with writer.lock:
                table.end() if floor_ms is None else table.begin(floor_ms, signing)

    def page(
        self, topic: bytes, period: Period, start: bytes, wanted: Callable[[Run, bool], bool]
    ) -> RunPage:
        """Return the runs that reach into a period, and the rivals of its day, from a position on.

        ``wanted`` gets each of them, and whether it consists of retries.
        """
        runs, stop = list[Run](), b""
        with self._gate.passage():
            table, writer = self._parts()
            for position, kind, run in table.runs(topic, period.day, start):
                is_due = run.is_rival or period.meets(run.oldest_ms, run.newest_ms)
                if is_due and wanted(run, RunKind.RETRY in kind):
                    if len(runs) == PART_RUNS_MAX:
                        stop = position
                        break
                    runs.append(run)
            with writer.lock:  # a batch is readable a moment before it is published
                own, partners = ((period.day, x) in table.overflown for x in (topic, PARTNERS))
                return RunPage(runs, stop, table.floor_ms, own, partners)
