"""Which gaps the archive's own erasure orders explain.

A relay's word that it has erased a range is unsigned. The range is no gap only if the archive
holds an order that can cover it. The erased messages are not there to be looked at, so their
neighbours in the archive stand in for their sender and their time.

Nothing shows whose dead letter a hole was. In a default topic of dead letters, which the relays
write themselves, they are believed if an order can cover a job. Any other copy gets an order of its
own from ``node erase``.
"""

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Final

import pyarrow.compute as pc

from luxrelay.archive.rows.schema import MESSAGES
from luxrelay.archive.tables.delta import erasure_orders, is_in, table_batches
from luxrelay.archive.tables.folder import ArchiveFolder
from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.erasure.orders import Erasures, OrderScope
from luxrelay.bus.header import message_id
from luxrelay.bus.model.groups import DEAD_LETTERS
from luxrelay.spark.rows.schema import MAX_I64, Row
from luxrelay.spark.source.offsets import Span, beside, joined

_SLOTS_MAX: Final = 100_000
"""Sequences that one run compares with the erasure orders for single messages."""


def ordered(
    folder: ArchiveFolder,
    spans: Sequence[Span],
    parents: Mapping[str, str],
    topics: Mapping[bytes, str],
) -> list[Span]:
    """Return what of some spans an erasure order of the archive covers.

    ``parents`` is by lane in hex, and ``topics`` has the known names by lane.
    """
    erasures = Erasures(erasure_orders(folder) if spans else ())
    if not erasures.count:
        return []
    orders, neighbours = erasures.until_ms, _neighbours(folder, spans)
    found, others = list[Span](), list[Span]()
    for span in spans:
        name = span.namespace
        parent = bytes.fromhex(parents.get(name.hex(), name.hex()))
        before, after = (neighbours.get((name, seq)) for seq in (span.first - 1, span.last + 1))
        until_ms = erasures.unknown_until_ms(name, parent)
        if parent != name and (row := before or after):
            targets = {"lane": name, "topic": parent, "sender": row["sender_address"]}
            until_ms = max(orders[OrderScope(x)].get(y, -1) for x, y in targets.items())
        covered = until_ms >= (before["timestamp"] if before else 0)
        covered = covered or _may_cover_letters(erasures, topics.get(name, ""))
        (found if covered else others).append(span)
    slots = ((x, seq) for x, first, last in others for seq in range(first, last + 1))
    for name, seq in islice(
        slots, _SLOTS_MAX if orders[OrderScope.MESSAGE] or erasures.keyed_topics else 0
    ):
        if erasures.names_slot(message_id(NamespaceId(name), seq)):
            found.append(Span(name, seq, seq))
    # Whether orders explain an excerpt was decided by its records, when it was written.
    return beside(joined(found), excerpted(folder, found))


def _may_cover_letters(erasures: Erasures, topic: str) -> bool:
    """Return whether a topic has dead letters, and some order can cover one of their jobs."""
    if not (jobs := topic.removesuffix(DEAD_LETTERS)) or jobs == topic:
        return False
    orders = erasures.until_ms
    others = (orders[x] for x in (OrderScope.MESSAGE, OrderScope.LANE, OrderScope.SENDER))
    topics = {*orders[OrderScope.TOPIC], *erasures.keyed_topics}
    return any(others) or topic_namespace(jobs) in topics


def excerpted(folder: ArchiveFolder, spans: Sequence[Span]) -> list[Span]:
    """Return the sequences near some spans of which the archive has an excerpt."""
    if not spans:
        return []
    seq = pc.field("seq")
    condition = is_in(MESSAGES, "namespace_id", {span.namespace for span in spans})
    condition &= (seq >= min(x.first for x in spans)) & (seq <= max(x.last for x in spans))
    batches = table_batches(folder, MESSAGES, ["namespace_id", "seq", "omitted"], condition)
    rows = (x for batch in batches for x in batch.drop_null().to_pylist())
    return joined(Span(x["namespace_id"], x["seq"], x["seq"]) for x in rows)


def _neighbours(folder: ArchiveFolder, spans: Sequence[Span]) -> dict[tuple[bytes, int], Row]:
    """Return the archived messages just before and after some spans."""
    seqs = {seq for span in spans for seq in (span.first - 1, min(span.last + 1, MAX_I64))}
    condition = is_in(MESSAGES, "namespace_id", {span.namespace for span in spans})
    condition &= pc.field("seq").isin(seqs)
    columns = "namespace_id", "seq", "timestamp", "sender_address"
    batches = table_batches(folder, MESSAGES, columns, condition)
    return {(x["namespace_id"], x["seq"]): x for batch in batches for x in batch.to_pylist()}
