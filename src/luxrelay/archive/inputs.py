"""What an ingest reads, relays or segment files, and what each needs before and after a run."""

import json
import logging
import threading
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import ClassVar, Final

from luxrelay.archive.handoff import HandoffReport, announce, hand_off
from luxrelay.archive.keyrings import renew_keyrings
from luxrelay.archive.query.names import note_topics
from luxrelay.archive.resume import resume
from luxrelay.archive.rows.schema import PASSED
from luxrelay.archive.seals.collector import SealCollector
from luxrelay.archive.tables.account import fillable_gaps
from luxrelay.archive.tables.batches import BatchWriter
from luxrelay.archive.tables.checkpoint import (
    GENERATION,
    checkpoint_fault,
    clear_if_damaged,
    recorded_generation,
    sync_checkpoint,
)
from luxrelay.archive.tables.commits import Run, Txn, append
from luxrelay.archive.tables.delta import erased, erasure_orders
from luxrelay.archive.tables.drain import drain
from luxrelay.archive.tables.folder import ArchiveFolder, _committed_position
from luxrelay.archive.tables.root import Location
from luxrelay.archive.upkeep.closing import DayCloser
from luxrelay.archive.upkeep.denied import TokenCheck
from luxrelay.archive.upkeep.refetching import Retried, retry
from luxrelay.bus import topic_namespace
from luxrelay.errors import ArchiveError, SyncUnreachableError
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.source.aliases import with_aliases
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.offsets import RelayStanding
from luxrelay.spark.source.options import HeadMode, ReadMode, SourceOptions
from luxrelay.spark.source.relays.absence import Coverage, saved_servers
from luxrelay.spark.source.relays.standings import expected, relay_standings
from luxrelay.spark.source.relays.survey import Survey, Surveyor
from luxrelay.spark.source.segment_files import require_local

BYTES_PER_BATCH: Final = 1024**3
"""A batch is streamed, so this bounds the work that a failure repeats, and not memory."""


@dataclass(slots=True, kw_only=True)
class RelayInput:
    """Relays; the fields are the arguments of `pipeline.ingest`.

    Raises:
        ArchiveArgumentError: a value is out of range.

    """

    stream: ClassVar[str] = "relays"
    format: ClassVar[str] = "luxrelay"

    relays: Sequence[str]
    namespaces: str
    read_mode: ReadMode
    heads: HeadMode
    starting: str
    fail_on_data_loss: bool
    rows_per_batch: int
    tasks: int
    hole_patience_ms: int
    outage_timeout_ms: int
    tls: Mapping[str, str]
    handoff: bool
    bytes_per_batch: int = BYTES_PER_BATCH
    compare_payloads: bool = False
    patterns: Sequence[str] = ()
    network: str | None = None
    """The network's name, as in `ArchiveRules`."""
    members: Sequence[str] | None = None
    _surveyor: Surveyor = field(init=False)
    _closer: DayCloser = field(init=False)
    _seals: SealCollector = field(init=False)
    _tokens: TokenCheck = field(init=False)
    _checked: SourceOptions = field(init=False)
    _recorded: tuple[Position, int] = field(init=False, default=(Position(), 0))
    """The offsets of the last receipt, and when Spark planned them."""
    _resumed: tuple[Position, int] = field(init=False, default=(Position(), 0))
    """Those of the receipt before it."""

    def __post_init__(self) -> None:
        self._checked = SourceOptions.parse(self._options())
        self._surveyor = Surveyor(self._checked)
        self._closer = DayCloser(self._surveyor, self.members)
        self._seals = SealCollector(self._surveyor)
        self._tokens = TokenCheck(self._surveyor)

    def _options(self) -> dict[str, str]:
        chosen = {"subscribePattern": json.dumps(list(self.patterns))} if self.patterns else {}
        if not chosen or self.namespaces != "all":
            chosen["namespaces"] = self.namespaces
        if self.network:
            chosen["boundNetwork"] = self.network
        return {
            "relays": ",".join(self.relays),
            **chosen,
            "readMode": self.read_mode,
            "heads": self.heads,
            "startingOffsets": self.starting,
            "failOnDataLoss": str(self.fail_on_data_loss).lower(),
            "maxRowsPerTrigger": str(self.rows_per_batch),
            "maxBytesPerTrigger": str(self.bytes_per_batch),
            "numPartitions": str(self.tasks),
            "holePatienceMs": str(self.hole_patience_ms),
            "outageTimeoutMs": str(self.outage_timeout_ms),
            "comparePayloads": str(self.compare_payloads).lower(),
            "faultRows": "true",
            "deliver": "tasks",
            "handoff": str(self.handoff).lower(),
        } | dict(self.tls)

    def require_reachable(self) -> None:
        """Raise `SyncUnreachableError` when no relay answers."""
        self._surveyor.survey()

    def checkpoint(self, folder: ArchiveFolder) -> Location:
        """Return where Spark keeps the offsets."""
        return folder.checkpoint

    def begin(self, run: Run) -> dict[str, str]:
        """Make the checkpoint consistent with the tables; return the source's options."""
        drain(run)
        run.folder, start = resume(run.folder, self._checked)
        folder = run.folder
        if folder.mixed:
            folder.mark_mixed()  # the checkpoint of the segments may be the only sign
        if folder.marker.checkpoints > recorded_generation(folder):
            nothing = run.spark.createDataFrame(PASSED.arrow().empty_table())
            append(nothing, folder, PASSED, Txn(GENERATION, folder.marker.checkpoints))
        if self.handoff:
            announce(self._surveyor)  # before the first read, so that nothing goes meanwhile
        position, planned_ms = _committed_position(folder.checkpoint)
        self._recorded = position if planned_ms else Position.parse(start or {}), planned_ms
        self._surveyor.use_forks(position.forks)
        self._tokens.check(run)  # also before the batches, since the run may be killed
        self._closer.begin(run, is_first=folder.marker.checkpoints == 1 and not planned_ms)
        if self._closer.is_timed:
            self._seals.begin(run, time.time_ns() // 1_000_000)
        # An erased range stops no run of an archive with orders; it is a gap unless one covers it.
        options = self._options() | {"passErasures": str(bool(erasure_orders(folder))).lower()}
        return options | ({} if start is None else {"startingOffsets": json.dumps(start)})

    def writer(self, folder: ArchiveFolder, rules: ArchiveRules) -> BatchWriter:
        """Return the writer of batches for the archive as it is now."""
        return BatchWriter(
            folder,
            None,
            barred=erased(folder),
            again=folder.mixed,
            numbered=True,
            rules=rules,
            relays=self._checked,
        )

    def renew(self, folder: ArchiveFolder) -> None:
        """Repeat for a standing query what `begin` checks and announces.

        Raises:
            ArchiveError: ``archive.failed``: the checkpoint no longer fits the tables.

        """
        if fault := checkpoint_fault(folder, empty_start=self._checked.starting == "latest"):
            raise ArchiveError(
                f"the checkpoint was changed while it was in use: {fault}",
                where=str(folder.checkpoint),
                code="archive.failed",
            )
        if self.handoff:
            announce(self._surveyor)

    def retry(self, run: Run, rules: ArchiveRules, stop: threading.Event | None) -> Retried:
        """Read what the relays have by now of the archive's gaps."""
        self._surveyor.use_forks(_committed_position(run.folder.checkpoint)[0].forks)
        return retry(run, self._surveyor, rules, stop)

    def record(
        self, run: Run, retried: Retried, *, is_stopping: bool = False
    ) -> HandoffReport | None:
        """Note the committed offsets in the receipt, and hand them off if that is wanted."""
        folder, told = run.folder, None
        position, planned_ms = _committed_position(folder.checkpoint)
        sync_checkpoint(folder)  # relays and days rely on these offsets from here on
        offsets, before = position.lasts, self._recorded[0]
        if self.handoff:
            folder.require_lease()
            gaps = fillable_gaps(folder)
            told = hand_off(self._surveyor, offsets, gaps, retried.exhausted, position)
        self._tokens.check(run)
        renew_keyrings(folder, self._checked)
        # Only then has `retry` fetched what came too late for its batch, from every relay.
        if retried.exhausted.keys() >= set(self._checked.relays) and not self._tokens.denied:
            self._closer.save(run, position)
            self._closer.ask(run)  # for the next run of a standing query
        if self._checked.patterns:
            self._note_names(folder, offsets)
        if self._closer.is_timed:
            self._seals.save(run, time.time_ns() // 1_000_000, is_last=is_stopping)
        gone = {x.hex() for x in with_aliases(erased(folder))}  # a receipt has no timeline of them
        moved = {
            name: [before.lasts.get(name, 0), seq]
            for name, seq in offsets.items()
            if seq != before.lasts.get(name) and name not in gone
        }
        run.details |= {"relays": self._checked.relays, "offsets": moved}
        if position.missed:  # also for an audit after the checkpoint is lost
            run.details["missed"] = position.missed
        self._resumed, self._recorded = (
            self._recorded,
            (position if planned_ms else before, planned_ms),
        )
        return told

    def _note_names(self, folder: ArchiveFolder, offsets: Mapping[str, int]) -> None:
        """Name the topics that were read; relays forget a name with its last message."""
        with suppress(SyncUnreachableError):  # the next run does it
            lanes = set(map(bytes.fromhex, offsets)).difference(with_aliases(erased(folder)))
            note_topics(folder, self._surveyor.survey().topics_of(lanes))

    def standings(self) -> dict[str, RelayStanding]:
        """Return where each relay that answers stands against the recorded offsets."""
        before, planned_ms = self._resumed
        undated = {name: seq for name, seq in before.lasts.items() if name not in before.dates}
        try:
            survey, horizon = self._surveyor.survey(), self._surveyor.horizon
        except SyncUnreachableError:
            return {}
        offsets = expected(self._checked, self._recorded[0], survey, horizon)
        resumed = (undated, planned_ms) if planned_ms else None
        return relay_standings(self._surveyor, offsets, resumed=resumed)

    def unread(self) -> list[str]:
        """Return the relays that could not be read when `retry` asked them."""
        return [*self._surveyor.faults]

    def unserved(self) -> tuple[bytes, ...]:
        """Return the topics that were being read, and that only unreadable relays have now."""
        return tuple(map(bytes.fromhex, sorted({*self._tokens.denied, *self._at_absent_relays()})))

    def _at_absent_relays(self) -> Collection[str]:
        surveyor, position = self._surveyor, self._recorded[0]
        if not (surveyor.faults or surveyor.denied):
            return ()
        with suppress(SyncUnreachableError):  # if all have gone since, the last answers count
            surveyor.survey()
        saved = saved_servers(self._checked, position)
        survey = surveyor.last or Survey({}, self._checked.relays, {}, {})
        coverage = Coverage(self._checked, survey, surveyor.denied, position.dates)
        servers = coverage.servers(saved, surveyor.horizons, surveyor.now_ms)
        # A pattern is no namespace, and a named topic that no relay has had may just be quiet.
        others = {topic_namespace(text).hex() for text in self._checked.pattern_texts}
        others |= self._checked.scope - servers.keys()
        return coverage.lacking(servers).keys() - others

    def missed(self) -> tuple[int, int] | None:
        """Return the time in which the last run found that messages may have been missed."""
        found, self._tokens.missed = self._tokens.missed, []
        if (missed := self._recorded[0].missed) and missed != self._resumed[0].missed:
            found.append(missed)
        return (min(x for x, _ in found), max(y for _, y in found)) if found else None


@dataclass(frozen=True, slots=True)
class SegmentInput:
    """A folder of segment files; has the methods of `RelayInput`."""

    stream: ClassVar[str] = "segments"
    format: ClassVar[str] = "luxrelay-segments"

    path: Path
    fail_on_data_loss: bool = True

    def __post_init__(self) -> None:
        require_local(self.path)

    def require_reachable(self) -> None:
        """Do nothing: the source itself reports a folder that cannot be read."""

    def checkpoint(self, folder: ArchiveFolder) -> Location:
        """Return where Spark keeps which files it has read."""
        return folder.segments_checkpoint

    def begin(self, run: Run) -> dict[str, str]:
        """Empty a damaged checkpoint; return the options of the source."""
        drain(run)
        run.folder.mark_mixed()
        if damage := clear_if_damaged(run.folder.segments_checkpoint):
            logging.getLogger("luxrelay.archive").warning(
                "the checkpoint %s is emptied because %s; all segments are read again",
                run.folder.segments_checkpoint,
                damage,
            )
        is_strict = str(self.fail_on_data_loss)
        return {"path": str(self.path.resolve()), "deliver": "tasks", "failOnDataLoss": is_strict}

    def writer(self, folder: ArchiveFolder, rules: ArchiveRules) -> BatchWriter:
        """Return the writer of batches for the archive as it is now."""
        return BatchWriter(folder, None, barred=erased(folder), again=True, rules=rules)

    def renew(self, folder: ArchiveFolder) -> None:
        """Do nothing: rows are merged by key, so they do not depend on the checkpoint."""

    def retry(self, run: Run, rules: ArchiveRules, stop: threading.Event | None) -> Retried:
        """Do nothing: a segment file never gains messages."""
        del run, rules, stop
        return Retried()

    def record(self, run: Run, retried: Retried, *, is_stopping: bool = False) -> None:
        """Note the folder in the receipt."""
        del retried, is_stopping
        run.details["segments"] = str(self.path.resolve())

    def standings(self) -> dict[str, RelayStanding]:
        """Return no relay."""
        return {}

    def unread(self) -> list[str]:
        """Return no relay."""
        return []

    def unserved(self) -> tuple[bytes, ...]:
        """Return no namespace."""
        return ()

    def missed(self) -> None:
        """Return nothing: files stay."""


Input = RelayInput | SegmentInput
