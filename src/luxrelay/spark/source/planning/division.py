"""Divides the ranges of a read among tasks."""

from collections.abc import Iterable, Mapping, Sequence
from collections.abc import Set as AbstractSet
from dataclasses import replace
from typing import Final

from luxrelay.bus.records.pack import RECORDS_MAX
from luxrelay.bus.seq_ranges import inside
from luxrelay.spark.source.checkpoint.position import Content
from luxrelay.spark.source.connection import Copies
from luxrelay.spark.source.ledger.rules import RangeVerdict
from luxrelay.spark.source.ledger.steps import Step
from luxrelay.spark.source.offsets import Span, beside, joined, split
from luxrelay.spark.source.options import PARTITIONS_MAX, SourceOptions
from luxrelay.spark.source.planning.batch_size import average_bytes
from luxrelay.spark.source.relays.contests import Offer
from luxrelay.spark.source.relays.forks import ForkFinder
from luxrelay.spark.source.relays.owners import OwnerPolicies
from luxrelay.spark.source.relays.remains import fading
from luxrelay.spark.source.relays.survey import Survey
from luxrelay.spark.source.task_source import Planned
from luxrelay.spark.source.tasks.erased_records import CutPacks
from luxrelay.spark.source.tasks.partitions import RelayPartition, windows_within
from luxrelay.spark.source.tasks.reading import Window
from luxrelay.spark.source.tasks.shortfall import Holders

_SIGNATURE_BYTES: Final = 4_096
"""Reading and writing this many bytes costs a task about as much as checking one signature."""


def partitions_of(
    options: SourceOptions,
    survey: Survey,
    forks: ForkFinder,
    spans: Sequence[Span],
    added: AbstractSet[str],
    *,
    windows: Mapping[bytes, Window],
    exact: bool = False,
    late: bool = False,
    is_batch: bool = False,
    continued: AbstractSet[str] = frozenset(),
    copies: Copies | None = None,
) -> list[RelayPartition]:
    """Return the tasks of some spans; the first messages of the ``added`` lanes may expire.

    Only a lane's first task may go without them, since no task knows what another has delivered.
    ``continued`` are the lanes in which a batch read follows a given offset.
    """
    heads = survey.by_lane({span.namespace.hex() for span in spans})
    sizes = {bytes.fromhex(name): average_bytes(each) for name, each in heads.items()}
    holders: dict[bytes, dict[str, tuple[int, int, int]]] = {span.namespace: {} for span in spans}
    for relay, held in survey.heads.items() if spans else ():
        for x in (each for each in held if each.earliest_seq and each.namespace_id in holders):
            holders[x.namespace_id][relay] = x.earliest_seq, x.contiguous_seq, x.latest_seq
    tasks, lenient = [], {name for name in holders if name.hex() in added}
    # A task asks only the clusters at which the planner has seen its lanes.
    groups = forks.by_others(spans, holders)
    parts = []
    for others, some in groups.items():
        divided = _split_by_bytes(options, some, sizes)
        if is_batch:
            divided = _with_whole_starts(options, survey, divided, lenient)
        parts += [(others, part) for part in divided]
    for others, part in parts:
        own: dict[bytes, Holders] = {span.namespace: holders[span.namespace] for span in part}
        tasks.append(
            RelayPartition(
                part,
                survey.down,
                survey.lanes(part),
                frozenset(lenient.intersection(own)),
                exact,
                late,
                topics=survey.topics_of(own),
                windows=windows_within(windows, part),
                copies=_copies_within(copies or {}, part),
                holders=own,
                others=others,
                continued=frozenset(name for name in own if name.hex() in continued),
            )
        )
        if not (is_batch and options.deliver == "tasks"):  # `ingest` records what it lacks as gaps
            lenient.difference_update(own)
    return [with_real_lanes(task, forks.lanes) for task in tasks] if forks.lanes else tasks


def _with_whole_starts(
    options: SourceOptions,
    survey: Survey,
    parts: Sequence[tuple[Span, ...]],
    lenient: AbstractSet[bytes],
) -> list[tuple[Span, ...]]:
    """Return the ranges of each task, with all that is about to go in its lane's first task."""
    homes: dict[bytes, int] = {}
    later: dict[tuple[bytes, int], int] = {}
    for number, part in enumerate(parts if options.deliver == "rows" else ()):
        for name, first, _ in part:
            if name in lenient and homes.setdefault(name, number) != number:
                later.setdefault((name, number), first)
    going = fading(options, survey, [(name, first) for (name, _), first in later.items()])
    moved: list[list[Span]] = [[] for _ in parts]
    for number, part in enumerate(parts):
        for span in part:
            is_going = (span.namespace, later.get((span.namespace, number))) in going
            moved[homes[span.namespace] if is_going else number].append(span)
    return [tuple(joined(part)) for part in moved if part] if going else [*parts]


def accept_erased_records(
    tasks: Iterable[RelayPartition],
    step: Step,
    older: Iterable[Span] = (),
) -> None:
    """Let the tasks pass the erased records that the ledger has judged, and any of ``older``."""
    judged = [(each.span, each.pack.erased) for each in step.records]
    others = beside(older, [span for span, _ in judged])
    cut: dict[bytes, list[CutPacks]] = {}
    for (name, first, last), records in [*judged, *((span, RECORDS_MAX) for span in others)]:
        cut.setdefault(name, []).append(CutPacks(first, last, records))
    for task in tasks if cut else ():
        aliases = dict(task.planned.aliases)
        own = {span.namespace: aliases.get(span.namespace, span.namespace) for span in task.spans}
        task.cut = {lane: sorted(cut[name]) for lane, name in own.items() if name in cut}


def with_real_lanes(task: RelayPartition, lanes: Mapping[bytes, bytes]) -> RelayPartition:
    """Return a task that names its lanes as its relays do, given the lane of each alias."""

    def real(name: bytes) -> bytes:
        return lanes.get(name, name)

    aliases = sorted({span.namespace for span in task.spans} & lanes.keys())
    return replace(
        task,
        planned=Planned(aliases=tuple((lanes[alias], alias) for alias in aliases)),
        spans=tuple(span._replace(namespace=real(span.namespace)) for span in task.spans),
        parents=tuple((real(name), parent) for name, parent in task.parents),
        lenient=frozenset(map(real, task.lenient)),
        continued=frozenset(map(real, task.continued)),
        windows={real(name): window for name, window in task.windows.items()},
        copies={(real(name), seq): copy for (name, seq), copy in task.copies.items()},
        holders=task.holders and {real(name): each for name, each in task.holders.items()},
    )


def with_plan(
    tasks: list[RelayPartition],
    step: Step,
    spans: Iterable[Span],
    added: AbstractSet[str],
    more: Planned,
) -> list[RelayPartition]:
    """Return the tasks of ``ingest``; the first also enters the passed spans into the account."""
    # An added lane begins at the first message that a task finds.
    passed = (x._replace(first=x.last + 1) if x.namespace.hex() in added else x for x in spans)
    lost = sum(span.size for span in step.spans(RangeVerdict.LOST))
    planned = more._replace(spans=tuple(passed), lost=lost)
    if planned.spans or planned.unseen:
        tasks = tasks or [RelayPartition(())]
        tasks[0].planned = planned._replace(aliases=tasks[0].planned.aliases)
    return tasks


def _copies_within(copies: Copies, spans: Iterable[Span]) -> Copies:
    lanes: dict[bytes, list[tuple[int, int]]] = {}
    for name, first, last in spans if copies else ():
        lanes.setdefault(name, []).append((first, last))
    return {(x, seq): copy for (x, seq), copy in copies.items() if inside(lanes.get(x, ()), seq)}


def _split_by_bytes(
    options: SourceOptions, spans: Sequence[Span], sizes: Mapping[bytes, int]
) -> list[tuple[Span, ...]]:
    """Return the ranges of each task, by the average size of a message in each lane."""
    total = sum(span.size * sizes.get(span.namespace, 0) for span in spans)
    count = -(-total // options.task_bytes) if options.task_bytes else 0
    weights = {name: 1 + size // _SIGNATURE_BYTES for name, size in sizes.items()}
    return split(spans, min(max(options.partitions, count), PARTITIONS_MAX), weights=weights)


def with_offers(
    tasks: list[RelayPartition], survey: Survey, offers: list[Offer], contested: list[Content]
) -> list[RelayPartition]:
    """Return the tasks without the contested messages, and one more for those that are offered."""
    for task in tasks if contested else ():
        names = {span.namespace for span in task.spans}
        task.contested = frozenset(each for each in contested if each.namespace in names)
    topics = survey.topics_of(offer.content.namespace for offer in offers)
    offering = RelayPartition((), late=True, offers=tuple(offers), topics=topics)
    return [*tasks, offering] if offers else [*tasks]


def with_policies(
    tasks: list[RelayPartition], owners: OwnerPolicies, from_ms: int
) -> list[RelayPartition]:
    """Return the tasks, which now apply the owners' policies and leave out earlier rows."""
    for task in tasks:
        task.policies, task.absent = dict(owners.policies), owners.absent
        task.awaited_ms = owners.awaited_ms
        task.from_ms = from_ms
    return tasks
