"""Reports to relays how far the archive has read, so that they keep the rest.

A relay that knows of an archive keeps expired messages until the watermark of their namespace has
passed them. Each run therefore first announces itself, with a hold on its topics. After its last
batch is committed it moves the lanes' watermarks to the checkpoint, or to below the first gap that
the relay may still fill. The next run sends a watermark that could not be sent, or that the relay
has lowered for a contested sequence.

With ``--handoff``, the progress reported to a relay stays below a gap until the gap is older than
the relay's time to live and the relay has nothing of it.

Source: 21-52; decision J8.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from luxrelay.archive.rows.gaps import GapRow
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.aliases import Aliases
from luxrelay.spark.source.checkpoint.position import Position
from luxrelay.spark.source.connection import connect
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.restarts import as_planned
from luxrelay.spark.source.relays.survey import Surveyor
from luxrelay.sync.heads import PeerHead
from luxrelay.sync.messages import Watermark

BATCH: Final = 1_000
"""Most watermarks in one call."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HandoffReport:
    """The result of sending watermarks to the relays."""

    told: dict[str, int]
    """Relays, and how many of their namespaces were moved."""
    refused: dict[str, str]
    """Relays that took none, and why."""


def announce(surveyor: Surveyor) -> HandoffReport:
    """Ask every relay to keep what is not archived yet, where it does not do so already."""
    return _send_watermarks(surveyor, None, lambda _relay, _heads: None)


def hand_off(
    surveyor: Surveyor,
    offsets: Mapping[str, int],
    gaps: Sequence[GapRow],
    exhausted: Mapping[str, Collection[GapRow]],
    position: Position | None = None,
) -> HandoffReport:
    """Move the watermarks of every relay.

    Args:
        surveyor: The surveyor for the archive's options.
        offsets: How far the archive has read.
        gaps: Those that may still be filled.
        exhausted: The gaps that each relay could not fill.
        position: Has the dates and restarts of these offsets.

    """
    if gaps:  # they are released by a relay's time, which a head that has not changed lacks
        surveyor = Surveyor(surveyor.options)
    restarts = position.restarts if position else {}

    def marks(relay: str, heads: Sequence[PeerHead]) -> Mapping[str, int]:
        found = released(heads, offsets, gaps, exhausted.get(relay, ()))
        for head in heads if restarts else ():
            restart = restarts.get(name := head.namespace_id.hex())
            if restart and 0 < head.newest_ms <= restart.since_ms:  # it has only earlier messages
                found[name] = restart.upto
        return found

    return _send_watermarks(surveyor, position, marks)


def released(
    heads: Sequence[PeerHead],
    offsets: Mapping[str, int],
    gaps: Sequence[GapRow],
    exhausted: Collection[GapRow],
) -> dict[str, int]:
    """Return how far a relay may let messages expire: not to a gap that it may still fill.

    Once a gap is older than the relay's time to live, nothing of it can arrive any more. If the
    relay had none of it at the last attempt, it is released: a sender could else keep its lane at
    the relay for ever by leaving a hole.
    """
    windows = {bytes(head.namespace_id): head.window_start_ms or MAX_I64 for head in heads}
    found = dict(offsets)
    for gap in gaps:
        name = gap.namespace_id.hex()
        young = gap.seen_at >= windows.get(gap.namespace_id, 0)
        if name in found and (young or gap not in exhausted):
            found[name] = min(found[name], gap.first - 1)
    return found


def _send_watermarks(
    surveyor: Surveyor,
    position: Position | None,
    offsets: Callable[[str, Sequence[PeerHead]], Mapping[str, int] | None],
) -> HandoffReport:
    options, listed = surveyor.options, {}
    unread: Collection[bytes] = ()
    with suppress(SyncUnreachableError):
        survey = surveyor.survey()
        if position is not None:  # the offset of a lane that has begun again is of other messages
            survey, unread = as_planned(options, position, survey)
        listed = survey.heads
    told: dict[str, int] = {}
    refused = {relay: error.what for relay, error in surveyor.faults.items()}
    for relay, held in listed.items():
        heads = [head for head in held if head.namespace_id not in unread]
        marks = watermarks(heads, offsets(relay, heads))
        if aliases := Aliases(options.forks, relay):
            marks = [replace(x, namespace_id=aliases.swap(x.namespace_id)) for x in marks]
        try:
            with connect(relay, options) as client:
                if not options.namespaces:
                    client.set_holds(_holds(options))
                for first in range(0, len(marks), BATCH):
                    client.set_watermarks(marks[first : first + BATCH])
        except (SyncUnreachableError, SyncRemoteError) as error:
            refused[relay] = error.what
        else:
            told[relay] = len(marks)
    return HandoffReport(told=told, refused=refused)


def _holds(options: SourceOptions) -> list[str]:
    patterns = (f"pattern:{text}" for text in sorted(options.pattern_texts))
    return [*patterns, *(f"parent:{parent.hex()}" for parent in options.parents)] or ["all"]


def watermarks(heads: Sequence[PeerHead], offsets: Mapping[str, int] | None) -> list[Watermark]:
    """Return the watermarks to send to a relay that has these heads.

    Args:
        heads: The relay's heads, with its current watermarks.
        offsets: How far the archive has read; None to announce an archive only.

    """
    marks = []
    for head in heads:
        if not head.latest_seq:
            continue
        seq = 0 if offsets is None else offsets.get(head.namespace_id.hex())
        if seq is None:
            continue
        seq = min(seq, head.latest_seq)  # beyond its own head a relay has nothing that was read
        if head.watermark is None or head.watermark < seq:
            marks.append(
                Watermark(namespace_id=head.namespace_id, parent_id=head.parent_id, seq=seq)
            )
    return marks
