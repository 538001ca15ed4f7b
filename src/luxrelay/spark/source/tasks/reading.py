"""A task's read of its ranges from the relays.

A relay that fails is left alone for the rest of the task, which goes on with the others; it appears
as an unread row when the option ``faultRows`` asks for it. After each group of ranges, the task
compares what it has with its plan, and `shortfall` says whether it may go on. If a relay is needed,
the absent ones are asked again, once or for ``outageTimeoutMs``, and then the task fails: the
batch's end is in the checkpoint already, so going on would skip the message.

With several relays, a message that the plan has seen is given up at once only if all of them report
it as deleted. Otherwise the task takes the planner's copy, or asks again for ``holePatienceMs``:
the relay that has shown it may lie, and the others may be about to get it. With
``failOnDataLoss=false``, no relay is needed for a lane that has expired by their own retentions.

Short ranges of many namespaces are asked for together, in one call (`groups`). What is
past its time at a relay and waits for the archive is asked for as well.

Source: LP-6421 §2.2.
"""

import logging
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import compress
from types import TracebackType
from typing import Final, NamedTuple, Self

import pyarrow as pa

from luxrelay.bus import constants as c
from luxrelay.bus.seq_ranges import minus, of_seqs, union
from luxrelay.errors import (
    LuxRelayError,
    SyncRemoteError,
    SyncUnreachableError,
)
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.client import warn_of_fault
from luxrelay.spark.source.connection import (
    CHUNK_ALONE,
    CONTENTS_MAX,
    PAGE_BYTES,
    SURVEY_THREADS,
    Copies,
    Served,
    connect,
    has_arrived,
    is_whole,
    sidecar_of,
    timestamp_of,
)
from luxrelay.spark.source.losses import data_loss, held_back
from luxrelay.spark.source.offsets import (
    Span,
    described,
    joined,
    overlap,
)
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.outage import Outage
from luxrelay.spark.source.relays.verifier import is_of_lane, warn_of_bad_copy
from luxrelay.spark.source.tasks.groups import groups, whole_groups
from luxrelay.spark.source.tasks.large_payloads import LargePayloads
from luxrelay.spark.source.tasks.other_copies import Ranges, lanes_of, list_headers
from luxrelay.spark.source.tasks.raw_rows import BATCH_BYTES, RawRows
from luxrelay.spark.source.tasks.shortfall import Holders, TaskShortfall
from luxrelay.sync.heads import PeerHead, SeqRange, holes_between
from luxrelay.sync.messages import SLOT, SyncPage, SyncStatus, WireMessage

CHUNK_SEQUENCES: Final = 500
"""Sequences asked of each relay in turn, so that the copies of a message stand close together."""
_PAUSE_S: Final = 0.25


class Window(NamedTuple):
    """Which messages of a lane are wanted, where its sequences may have been signed twice."""

    upto: int = 0
    since_ms: int = 0
    """Up to that sequence, only messages that are dated after this time are read."""
    until_ms: int = c.MAX_U64
    """None that is dated later."""

    def admits(self, message: WireMessage, seq: int) -> bool:
        """Return whether a message is wanted."""
        return timestamp_of(message) <= self.until_ms and not self.precedes(message, seq)

    def precedes(self, message: WireMessage, seq: int) -> bool:
        """Return whether a message is from before the restart, and so was read earlier."""
        return seq <= self.upto and timestamp_of(message) <= self.since_ms


class _Lanes(NamedTuple):
    """What the plan says of a task's lanes; the fields are the arguments of `read_spans`."""

    parents: Mapping[bytes, bytes]
    lenient: Collection[bytes]
    windows: Mapping[bytes, Window]
    topics: Mapping[bytes, str]
    copies: Copies
    holders: Mapping[bytes, Holders] | None
    continued: Collection[bytes]
    given_up_ms: Mapping[bytes, int]


def read_spans(
    options: SourceOptions,
    spans: Sequence[Span],
    down: Sequence[str] = (),
    parents: Mapping[bytes, bytes] | None = None,
    *,
    lenient: Collection[bytes] = (),
    exact: bool = False,
    windows: Mapping[bytes, Window] | None = None,
    topics: Mapping[bytes, str] | None = None,
    copies: Copies | None = None,
    distrusted: Collection[str] = (),
    holders: Mapping[bytes, Holders] | None = None,
    continued: Collection[bytes] = (),
    given_up_ms: Mapping[bytes, int] | None = None,
) -> Iterator[pa.RecordBatch]:
    """Yield what the relays serve of ``spans`` as raw batches, and warn of what they do not.

    Args:
        options: Relays, read mode and what to do about losses.
        spans: Ranges of sequences.
        down: Relays that are asked only for what no other serves.
        parents: The parent of each namespace that is a lane.
        lenient: Lanes whose first messages may have expired.
        exact: The plan has seen each message at some relay, and with ``rows=messages`` its payload.
        windows: By lane; another message counts as not served.
        topics: Names by lane, for warnings and errors.
        copies: Those of the planner, for what no relay serves now.
        distrusted: Relays that have served invalid copies of these spans, and are not asked.
        holders: The relays at which the plan saw each lane.
        continued: Lanes in which the read follows a given offset.
        given_up_ms: By lane, from when the task goes on without what no relay serves.

    Raises:
        SyncUnreachableError: a planned message is missing, and not deleted.
        ArchiveError: ``archive.data_loss``: its relays have deleted it meanwhile.
    """
    rows = RawRows(parents or {})
    lanes = _Lanes(
        parents or {},
        lenient,
        windows or {},
        topics or {},
        copies or {},
        holders,
        continued,
        given_up_ms or {},
    )
    with _Readers(options, down, distrusted, lanes, exact=exact) as readers:
        has_copies = len(options.relays) > 1 and options.rows == "raw"
        if has_copies and options.deliver == "tasks":  # `ingest` joins them within an Arrow batch
            for answers in whole_groups(spans, readers.read):
                yield from rows.add_together(answers)
        else:
            for group in groups(spans, CHUNK_SEQUENCES if has_copies else CHUNK_ALONE):
                for answer in readers.read(group):
                    yield from rows.add(*answer)
        if options.fault_rows:
            for relay in readers.missed:
                yield from rows.add_unread(relay, spans[0])
    yield from rows.rest()
    if options.deliver == "rows":  # `ingest` has its table of gaps
        for what, lacking in (("message", readers.holes), ("payload", readers.bare)):
            if lacking:
                logging.getLogger("luxrelay.archive").warning(
                    "source luxrelay: no relay has the %s of %s",
                    what,
                    described(joined(lacking), topics),
                )


@dataclass(slots=True)
class _ChunkResult:
    """The messages that the relays have served for one chunk."""

    chunk: Span
    window: Window | None = None
    seen: set[int] = field(default_factory=set)
    """Sequences that some relay served."""
    bare: dict[int, tuple[str, WireMessage]] = field(default_factory=dict)
    """The messages that were served only without their payload, each with its relay."""
    unsent: set[int] = field(default_factory=set)
    """Sequences whose payloads some relay has never had."""
    cut: set[int] = field(default_factory=set)
    """Sequences that some relay served as an excerpt."""
    earliest: int = MAX_I64
    """Lowest sequence that any answering relay holds."""
    answered: bool = False
    had: set[int] = field(default_factory=set)
    """Sequences that an earlier attempt has yielded whole."""
    earlier: set[int] = field(default_factory=set)
    """Sequences that were served only with a message from before the lane's restart."""

    def note(self, relay: str, page: SyncPage, parts: Sequence[SeqRange]) -> Served:
        """Record a page, and return its messages within the requested ranges."""
        self.answered = True
        self.earliest = min(self.earliest, page.status.earliest_seq or MAX_I64)
        messages, unpack = page.messages, SLOT.unpack_from
        seqs = [unpack(message.header, c.OFFSET_NAMESPACE)[1] for message in messages]
        low, high = min(seqs, default=0), max(seqs, default=0)
        if messages and not any(part.first <= low and high <= part.last for part in parts):
            wanted = [any(part.first <= seq <= part.last for part in parts) for seq in seqs]
            messages, seqs = list(compress(messages, wanted)), list(compress(seqs, wanted))
        if self.window is not None:
            self.earlier.update(
                compress(seqs, map(self.window.precedes, messages, seqs, strict=False))
            )
            messages, seqs = _only(
                (messages, seqs), [*map(self.window.admits, messages, seqs, strict=False)]
            )
        if self.bare or not all(map(is_whole, messages)):
            for message, seq in zip(messages, seqs, strict=True):
                self.cut.update([seq] if message.excerpt else ())
                if has_arrived(message):
                    self.bare.pop(seq, None)
                else:
                    self.unsent.update(() if message.blob_deleted else [seq])
                    if seq not in self.seen:
                        self.bare[seq] = relay, message
                self.seen.add(seq)
        self.seen.update(seqs)
        return messages, seqs

    def lacking(self) -> list[SeqRange]:
        """Return the sequences that no relay has served with their payload yet."""
        if not self.bare:
            return self.holes()
        return holes_between(*self.chunk[1:], self.seen - self.bare.keys())

    def holes(self) -> list[SeqRange]:
        """Return the sequences that no relay has served yet."""
        if len(self.seen) == self.chunk.size:  # `seen` has only sequences of the chunk
            return []
        return holes_between(self.chunk.first, self.chunk.last, self.seen)


def _endless(relay: str, namespace: bytes) -> SyncRemoteError:
    return SyncRemoteError(
        f"the relay serves more than {CONTENTS_MAX} messages for each sequence requested",
        where=f"{relay}, namespace {namespace.hex()}",
    )


class _Readers:
    """The relays of one task, with a connection to each while it holds."""

    def __init__(
        self,
        options: SourceOptions,
        down: Sequence[str],
        distrusted: Collection[str],
        lanes: _Lanes,
        *,
        exact: bool,
    ) -> None:
        self._options, self._lanes, self._exact = options, lanes, exact
        self._several = len(options.relays) > 1
        self._trusted = [relay for relay in options.relays if relay not in distrusted]
        down = [relay for relay in down if relay not in distrusted]
        self._patience_s = options.hole_patience_ms / 1000
        self._named: set[str] = set()
        self.holes, self.bare = list[Span](), list[Span]()
        """The ranges that were not served, and those served only without payloads."""
        self.missed = dict.fromkeys(down)
        """Relays that were left out of any part of the task."""
        self._unplanned = frozenset(down)
        self._begun: set[bytes] = set()  # the lanes of which the task has had a message
        # The relays that are skipped now, and why; None for one that has not been asked.
        self._down: dict[str, LuxRelayError | None] = dict.fromkeys(down)
        self._recalled, self._asked_at = False, 0.0
        self._fetches = 0
        self._threads = ThreadPoolExecutor(SURVEY_THREADS, "luxrelay-headers")
        self._clients = {x: connect(x, options) for x in self._trusted if x not in down}

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        for client in self._clients.values():
            client.close()
        self._threads.shutdown(cancel_futures=True)

    def read(self, group: Sequence[Span]) -> Iterator[tuple[str, bytes, Served]]:
        """Yield the messages of a group; after an outage, those that were not yielded before.

        The whole group is asked for again: an answer may have been cut between two messages of one
        slot, or before a sidecar.
        """
        outage, each_relay = Outage(self._options.outage_ms), self._options.read_mode == "all"
        windows = self._lanes.windows
        # The headers that were yielded; by relay if each relay's copy is a row.
        given: dict[str, list[bytes]] = {}
        had: dict[bytes, set[int]] = {}  # what an attempt has yielded may expire before the next
        while True:
            before = {source: set(headers) for source, headers in given.items()}
            answers = {x.namespace: _ChunkResult(x, windows.get(x.namespace)) for x in group}
            for name, seqs in had.items():
                answers[name].had = seqs
            self._asked_at = time.monotonic()
            try:
                for relay, namespace, served in self.gather(answers):
                    source = relay if each_relay else ""
                    for part in self.with_sidecars(relay, _without(served, before.get(source))):
                        given.setdefault(source, []).extend(each.header for each in part[0])
                        yield relay, namespace, part
                shortfalls = [*filter(None, map(self._shortfall, answers.values()))]
                for each in shortfalls:
                    self._require_relays(each)
            except SyncUnreachableError as error:
                outage.pause(error)
                self._reconnect()
            else:
                if not (self._patience_s > 0 and any(x.may_come for x in shortfalls)):
                    break
                self._pause()
            had = {name: x.had | (x.seen - x.bare.keys()) for name, x in answers.items()}
        for each in shortfalls:
            self._refuse(each)
        self._begun.update(name for name, x in answers.items() if x.seen or x.had)
        yield from self._rest(answers)

    def _rest(self, answers: Mapping[bytes, _ChunkResult]) -> Iterator[tuple[str, bytes, Served]]:
        """Note what is missing, and yield the headers that were held back for their payloads."""
        each_relay = self._options.read_mode == "all"
        for name, answer in answers.items():
            self.holes += [Span(name, *hole) for hole in answer.holes()]
            self.bare += [Span(name, seq, seq) for seq in answer.bare]
            for seq, (relay, message) in () if each_relay else answer.bare.items():
                for part in self.with_sidecars(relay, ([message], [seq])):
                    yield relay, name, part

    def gather(self, answers: Mapping[bytes, _ChunkResult]) -> Iterator[tuple[str, bytes, Served]]:
        """Yield messages of a group; while a relay is absent, holes are asked for a second time."""
        yield from self._fetch(answers)
        yield from self._planned_copies(answers) if self._lanes.copies else ()
        holed = {name: answer for name, answer in answers.items() if answer.holes()}
        if holed and self._down:
            if any(x and x.is_serious for x in map(self._shortfall, holed.values())):
                self._recall()
            # This also gets what has reached the other relays meanwhile.
            yield from self._fetch(holed)

    def _planned_copies(
        self, answers: Mapping[bytes, _ChunkResult]
    ) -> Iterator[tuple[str, bytes, Served]]:
        for name, answer in answers.items():
            for part in answer.lacking():
                for seq in range(part.first, part.last + 1):
                    if copy := self._lanes.copies.get((name, seq)):
                        page = SyncPage(messages=[copy[1]], status=SyncStatus())
                        yield copy[0], name, answer.note(copy[0], page, [part])

    def _pause(self) -> None:
        """Wait before a group is asked for again; all groups of a task share one patience."""
        time.sleep(min(_PAUSE_S, self._patience_s))
        self._patience_s -= max(_PAUSE_S, time.monotonic() - self._asked_at)
        self._reconnect()

    def _heads(self, namespace: bytes) -> dict[str, PeerHead]:
        heads = {}
        for relay, client in list(self._clients.items()):
            try:
                heads[relay] = client.get_head(namespace)
            except (SyncUnreachableError, SyncRemoteError) as error:
                self._lose(relay, error)
        return heads

    def _recall(self) -> None:
        """Retry the relays that did not answer, once a task; not those that answered badly."""
        if self._recalled:
            return
        self._recalled = True
        self._reconnect()

    def _reconnect(self) -> None:
        for relay, fault in list(self._down.items()):
            if not isinstance(fault, SyncRemoteError):
                self._clients[relay] = connect(relay, self._options)
                del self._down[relay]

    def _fetch(self, answers: Mapping[bytes, _ChunkResult]) -> Iterator[tuple[str, bytes, Served]]:
        """Yield what is not served yet: of every relay, or of one and others for what it lacks."""
        wanted = {namespace: answer.lacking() for namespace, answer in answers.items()}
        relays, options = list(self._clients), self._options
        if options.read_mode == "any" or options.rows != "raw":  # spread groups over the relays
            name, first, _ = next(iter(answers.values())).chunk
            turn = (name[0] + first // CHUNK_ALONE) % max(1, len(relays))
            relays = relays[turn:] + relays[:turn]
        if options.read_mode == "all" and options.rows != "raw" and len(relays) > 1:
            yield from self._fetch_once(answers, wanted, relays)
            return
        self._fetches += 1
        # A task's first group comes whole from every relay, as a sample that finds a damaged one.
        is_sample = self._fetches == 1 or options.compare_payloads
        if options.read_mode == "all" and options.deliver == "tasks" and relays and not is_sample:
            turn = self._fetches % len(relays)
            yield from self._fetch_copies(answers, wanted, relays[turn:] + relays[:turn])
            return
        for relay in relays:
            for namespace, page in self._pages(relay, wanted):
                served = answers[namespace].note(relay, page, wanted[namespace])
                if options.read_mode == "any":  # the next relay may have the payloads
                    served = _only(served, list(map(has_arrived, served[0])))
                yield relay, namespace, served
            if options.read_mode == "any":
                holes = {name: self._still_wanted(answer) for name, answer in answers.items()}
                wanted = {namespace: parts for namespace, parts in holes.items() if parts}
                if not wanted:
                    return

    def _still_wanted(self, answer: _ChunkResult) -> list[SeqRange]:
        """Return what to ask the next relay for; it may have more records than an excerpt."""
        if not answer.cut or self._options.gives_raw_rows:
            return answer.lacking()
        return holes_between(*answer.chunk[1:], answer.seen - answer.bare.keys() - answer.cut)

    def _fetch_once(
        self, answers: Mapping[bytes, _ChunkResult], wanted: Ranges, relays: Sequence[str]
    ) -> Iterator[tuple[str, bytes, Served]]:
        """Yield the first relay's messages, and of the others those that have further headers."""
        whole: set[bytes] = set()
        listings = {
            x: self._threads.submit(list_headers, self._clients[x], wanted) for x in relays[1:]
        }
        for relay in relays:
            try:
                listed = listings[relay].result() if relay in listings else None
            except SyncUnreachableError as error:
                self._lose(relay, error)
                continue
            for namespace, status in listed.statuses.items() if listed else ():
                answers[namespace].note(relay, SyncPage(messages=[], status=status), ())
            for namespace, page in self._pages(relay, listed.beside(whole) if listed else wanted):
                whole.update([each.header for each in page.messages if is_whole(each)])
                yield relay, namespace, answers[namespace].note(relay, page, wanted[namespace])

    def _fetch_copies(
        self, answers: Mapping[bytes, _ChunkResult], wanted: Ranges, relays: Sequence[str]
    ) -> Iterator[tuple[str, bytes, Served]]:
        """Yield every relay's messages, with each large payload once."""
        known = LargePayloads()
        for relay in relays:
            for name, page in self._pages(relay, wanted, known):
                yield relay, name, known.note(answers[name].note(relay, page, wanted[name]))

    def _pages(
        self, relay: str, wanted: Ranges, known: LargePayloads | None = None
    ) -> Iterator[tuple[bytes, SyncPage]]:
        """Yield a relay's pages for some ranges; a relay that fails is not asked again."""
        spans = (parts[-1].last - parts[0].first + 1 for parts in wanted.values())
        room = CONTENTS_MAX * sum(spans)
        whole = partial(self._answers, relay)
        pages = known.pages(self._clients[relay], wanted, whole) if known else whole(wanted)
        try:
            for namespace, page in pages:
                room -= len(page.messages)
                if room < 0:
                    raise _endless(relay, namespace)
                yield namespace, self._of_lane(relay, namespace, page)
                if relay not in self._clients:  # it failed at a sidecar of that page
                    return
        except (SyncUnreachableError, SyncRemoteError) as error:
            self._lose(relay, error)

    def _of_lane(self, relay: str, namespace: bytes, page: SyncPage) -> SyncPage:
        """Leave out what another key has signed: it would be valid, and take a message's place."""
        parent = self._lanes.parents.get(namespace)
        if not (parent and self._several and page.messages):
            return page
        first = page.messages[0]
        key_end = c.OFFSET_KEY_LEN + 2 + int.from_bytes(first.header[c.OFFSET_KEY_LEN :][:2])
        key, at = first.header[c.OFFSET_KEY_LEN : key_end], c.OFFSET_KEY_LEN
        if is_of_lane(first, parent) and all(x.header.startswith(key, at) for x in page.messages):
            return page
        kept = [is_of_lane(each, parent) for each in page.messages]
        if relay not in self._named and not all(kept):
            self._named.add(relay)
            seq = page.messages[kept.index(False)].seq
            warn_of_bad_copy(relay, namespace, seq, "it does not have the signing key of its lane")
        return replace(page, messages=[*compress(page.messages, kept)])

    def _answers(
        self, relay: str, wanted: Mapping[bytes, Sequence[SeqRange]]
    ) -> Iterator[tuple[bytes, SyncPage]]:
        """Yield the pages that a relay answers with; each brings a message, or is the last."""
        client = self._clients[relay]
        if len(wanted) > 1:
            for page in client.iter_lanes(lanes_of(wanted), max_bytes=PAGE_BYTES, held=True):
                yield page.namespace_id, page
            return
        for namespace, parts in wanted.items():
            for single in client.iter_pages(
                namespace, parts[0].first - 1, parts[-1].last, max_bytes=PAGE_BYTES, held=True
            ):
                yield namespace, single

    def with_sidecars(self, relay: str, served: Served) -> Iterator[Served]:
        """Yield messages with the sidecars that the relay holds, few of them at once.

        A relay that fails is not asked again, and its remaining messages come without sidecars.
        """
        messages, seqs = served
        first = size = 0
        for place, message in enumerate(messages):
            if not message.sidecar_len or relay not in self._clients:
                continue
            try:
                message.sidecar = sidecar_of(self._clients[relay], message.header)
            except (SyncUnreachableError, SyncRemoteError) as error:
                self._lose(relay, error)
            size += len(message.sidecar)
            if size >= BATCH_BYTES:
                yield messages[first : place + 1], seqs[first : place + 1]
                first, size = place + 1, 0
        yield messages[first:], seqs[first:]

    def _lose(self, relay: str, error: LuxRelayError) -> None:
        self._clients.pop(relay).close()
        self._down[relay] = error
        self.missed[relay] = None
        warn_of_fault(self._options, relay, error)
        if (
            self._options.outage_ms
            and not self._clients
            and isinstance(error, SyncUnreachableError)
        ):
            raise error  # no relay is left for the remaining messages; `read` waits for one

    def _shortfall(self, answer: _ChunkResult) -> TaskShortfall | None:
        """Return what a chunk lacks of its plan, if anything."""
        name, bare = answer.chunk.namespace, set[int]()
        if self._exact and self._options.rows != "raw":
            bare = {*answer.bare}
        elif self._options.gives_records and self._options.heads == "contiguous":
            # A sender can withhold a payload, so only one that the relays have deleted is a loss.
            bare = answer.bare.keys() - answer.unsent
        missing = union(answer.holes(), of_seqs(bare))
        if not (missing and (lacking := minus(missing, of_seqs(answer.had)))):
            return None
        given_up_ms = self._lanes.given_up_ms.get(name)
        if given_up_ms and given_up_ms <= time.time_ns() // 1_000_000:
            return None
        heads, holders = self._heads(name), self._lanes.holders
        if holders is None:  # a relay that has failed since the plan may have had anything
            failed = self._down.keys() - (self._unplanned if answer.answered else ())
            planned: Holders = dict.fromkeys(failed, (1, 0, answer.chunk.last))
        else:
            planned = {x: y for x, y in holders.get(name, {}).items() if x in self._trusted}
        is_start = name in self._lanes.lenient and name not in self._begun
        whole = answer.had | (answer.seen - answer.bare.keys())
        return TaskShortfall(
            self._options,
            name,
            lacking,
            planned,
            heads,
            is_exact=self._exact,
            is_continued=name in self._lanes.continued,
            asked=len(self._trusted),
            earliest=answer.earliest,
            lenient_upto=min(whole, default=MAX_I64) - 1 if is_start else 0,
            bare=of_seqs(bare - answer.had),
            earlier=of_seqs(answer.earlier),
        )

    def _require_relays(self, shortfall: TaskShortfall) -> None:
        """Raise `SyncUnreachableError` if a relay that is away may have what a chunk lacks."""
        absent = shortfall.absent()
        for relay in absent & self._clients.keys():
            what = f"the relay no longer shows the lane {shortfall.lane.hex()}"
            hint = "give the executors the driver's token; or the relay has lost its store"
            self._lose(relay, SyncUnreachableError(what, where=relay, hint=hint))
        if absent:
            fault = next(filter(None, (self._down.get(relay) for relay in sorted(absent))), None)
            raise fault or held_back(shortfall.spans, sorted(absent))
        if self._down and self._options.outage_ms and (lost := shortfall.lost()):
            raise held_back(lost, [*self._down])

    def _refuse(self, shortfall: TaskShortfall) -> None:
        """Raise unless the options let the task go on without what a chunk lacks."""
        if lost := shortfall.lost():
            erased = sum(span.size for span in overlap(lost, shortfall.erased))
            raise data_loss(self._options, lost, [*self._down], self._lanes.topics, erased=erased)
        if withheld := shortfall.withheld():
            raise held_back(withheld, [*shortfall.holders] or self._trusted)


def _without(served: Served, headers: set[bytes] | None) -> Served:
    if not headers:
        return served
    return _only(served, [each.header not in headers for each in served[0]])


def _only(served: Served, kept: Sequence[bool]) -> Served:
    return list(compress(served[0], kept)), list(compress(served[1], kept))
