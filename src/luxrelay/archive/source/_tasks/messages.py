"""Raw rows into messages for ``rows=messages``: verified, decoded, and each once.

A sequence is read by one task of one micro-batch, so copies are removed inside the task, without a
shuffle or state in Spark. A sequence that has only invalid copies is read again from other relays.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.rows.decode import check_batch
from luxrelay.archive.rows.rules import ArchiveRules
from luxrelay.archive.source._relays.owners import REFUSED, RowScreen
from luxrelay.archive.source._relays.verifier import warn_of_bad_copy
from luxrelay.archive.source.offsets import Span, joined
from luxrelay.archive.source.options import SourceOptions
from luxrelay.bus._envelope import MARKER, MessageEnvelope, unwrap
from luxrelay.errors import ArchiveError

_LOG: Final = logging.getLogger("luxrelay.archive")
_TIME: Final = pa.timestamp("us", "UTC")
MESSAGE_ROWS: Final = pa.schema(
    [
        ("topic", pa.string()),
        ("sender", pa.string()),
        ("timestamp", _TIME),
        ("payload", pa.binary()),
        ("namespace", pa.binary()),
        ("seq", pa.int64()),
        ("parent", pa.binary()),
        ("content_id", pa.binary()),
        ("received_at", _TIME),
    ]
)
"""The columns; `messages` yields no topic, and the times as Unix milliseconds, like raw rows."""
ENVELOPE_COLUMNS: Final = pa.schema(
    [
        ("attributes", pa.map_(pa.string(), pa.string())),
        ("id", pa.string()),
        ("delay_s", pa.float64()),
    ]
)
"""Null where a message has none."""
_DECODED: Final = [name for name in MESSAGE_ROWS.names if name != "topic"]
SEQUENCES_AT_ONCE: Final = 100_000
"""Sequences to give to one call of `messages`, which remembers an id for each."""
_RENAMED: Final = {"payload": "blob", "namespace": "namespace_id", "parent": "parent_id"}

Reread = Callable[[Sequence[Span], Collection[str]], Iterable[pa.RecordBatch]]
"""Returns the raw rows of some spans from all relays but some."""
_Slot = tuple[bytes, int]


def messages(
    options: SourceOptions,
    raw: Iterable[pa.RecordBatch],
    reread: Reread,
    screen: RowScreen | None = None,
) -> Iterator[pa.RecordBatch]:
    """Yield the messages among raw rows: of each the first valid copy that has its payload.

    Raises:
        ArchiveError: ``archive.data_loss``: every listed relay has only invalid copies of a
            sequence.

    """
    copies, asked = _Copies(options, screen), set[tuple[_Slot, frozenset[str]]]()
    try:
        yield from copies.whole(raw)
        while again := copies.spoilt(len(options.relays)) - asked:
            asked |= again
            for relays in {relays for _, relays in again}:
                spans = joined(Span(name, seq, seq) for (name, seq), x in again if x == relays)
                yield from copies.whole(reread(spans, relays))
    finally:
        copies.name_relays()
        if screen:
            screen.report()
    yield from copies.bare()
    if lost := copies.invalid_everywhere():
        (name, seq), reason = min(lost.items())
        error = ArchiveError(
            f"{len(lost)} sequences have no valid message; the first is {seq}: {reason}",
            where=f"namespace {name.hex()}",
            hint="give boundNetwork if signatures are bound, or skip them: failOnDataLoss=false",
            code="archive.data_loss",
        )
        if options.fail_on_data_loss:
            raise error
        _LOG.warning("source luxrelay: %s", error.what)


class _Copies:
    """The verdicts on the copies that one call of `messages` has read."""

    def __init__(self, options: SourceOptions, screen: RowScreen | None) -> None:
        self._screen = screen
        self._options, self._rules = options, ArchiveRules(network=options.bound_network or None)
        self._seen: set[bytes] = set()
        self._whole: set[_Slot] = set()
        self._bare: list[pa.RecordBatch] = []  # headers alone; another relay may have the payload
        self._invalid: dict[_Slot, dict[str, str]] = {}  # the reason, by relay
        self._has_warned = False

    def whole(self, raw: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the new messages that have their payloads."""
        options = self._options
        for batch in raw:
            checked = check_batch(batch, self._rules)
            if pc.any(failed := pc.greater(checked["code"], 0)).as_py():
                bad = checked.select(["namespace_id", "served_seq", "relay", "reason"])
                for name, seq, relay, reason in zip(
                    *bad.filter(failed).to_pydict().values(), strict=True
                ):
                    self._invalid.setdefault((name, seq), {})[relay] = reason
            good = checked.filter(pc.equal(checked["code"], 0))
            good = _decoded(self._screen(good) if self._screen else good)
            good = _opened(good, with_columns=options.include_attributes)
            if options.rows == "messages" and not self._has_warned and pc.any(good["pack"]).as_py():
                self._has_warned = True
                _LOG.warning("source luxrelay: a pack of records is one row: give rows=records")
            whole = good["payload"].is_valid()
            self._bare.append(good.filter(pc.invert(whole)))
            for rows in _new(good.filter(whole), self._seen):
                self._whole.update(_slots(rows))
                yield rows

    def bare(self) -> Iterator[pa.RecordBatch]:
        """Yield the messages whose payloads no relay has served."""
        for rows in self._bare:
            yield from _new(rows, self._seen)

    def spoilt(self, listed: int) -> set[tuple[_Slot, frozenset[str]]]:
        """Return the sequences to ask other relays for, each with the relays whose copy was bad."""
        lacking = self._invalid.keys() - self._whole
        return {(x, frozenset(self._invalid[x])) for x in lacking if len(self._invalid[x]) < listed}

    def invalid_everywhere(self) -> dict[_Slot, str]:
        """Return the sequences of which every listed relay has served no more than invalid rows."""
        lacking = self._invalid.keys() - self._whole
        lacking -= {slot for rows in self._bare for slot in _slots(rows)} if lacking else set()
        listed = len(self._options.relays)
        return {
            x: min(self._invalid[x].values()) for x in lacking if len(self._invalid[x]) == listed
        }

    def name_relays(self) -> None:
        """Warn once of each relay with a bad copy; if all have one, the fault is not theirs."""
        first: dict[str, tuple[bytes, int, str]] = {}
        for slot in sorted(self._invalid.keys() - self.invalid_everywhere().keys(), reverse=True):
            first |= {relay: (*slot, reason) for relay, reason in self._invalid[slot].items()}
        for relay, copy in first.items():
            warn_of_bad_copy(relay, *copy)


def _slots(rows: pa.RecordBatch) -> Iterator[_Slot]:
    return zip(rows["namespace"].to_pylist(), rows["seq"].to_pylist(), strict=True)


def _decoded(good: pa.RecordBatch) -> pa.RecordBatch:
    made = {
        "sender": [address and address.hex() for address in good["sender_address"].to_pylist()],
    }
    if pc.any(pc.greater(pc.binary_length(good["blob"]), good["blob_len"])).as_py():  # KZG proofs
        pairs = zip(good["blob"].to_pylist(), good["blob_len"].to_pylist(), strict=True)
        made["payload"] = [blob and blob[:size] for blob, size in pairs]
    names = [*_DECODED, *{REFUSED.name}.intersection(good.schema.names)]
    arrays = [
        pa.array(made[name], MESSAGE_ROWS.field(name).type)
        if name in made
        else good[_RENAMED.get(name, name)]
        for name in names
    ]
    return pa.record_batch(arrays, names=names)


def _opened(rows: pa.RecordBatch, *, with_columns: bool) -> pa.RecordBatch:
    """Take the envelopes off the payloads; Python sees only the rows that begin like one."""
    payloads = rows["payload"]
    marked = pc.fill_null(pc.starts_with(payloads, MARKER), fill_value=False)
    opened = [unwrap(blob) for blob in payloads.filter(marked).to_pylist()]
    if opened:
        bodies = pa.array([body for _, body in opened], payloads.type)
        place = rows.schema.get_field_index("payload")
        rows = rows.set_column(place, "payload", pc.replace_with_mask(payloads, marked, bodies))
    envelopes = [envelope or MessageEnvelope() for envelope, _ in opened]
    flags = pa.array([each.pack for each in envelopes], pa.bool_())
    rows = rows.append_column("pack", pc.replace_with_mask(marked, marked, flags))
    if not with_columns:
        return rows
    values = {
        "attributes": [list(each.attributes.items()) or None for each in envelopes],
        "id": [each.id for each in envelopes],
        "delay_s": [each.delay_ms / 1000 or None for each in envelopes],
    }
    places = pc.replace_with_mask(
        pa.nulls(len(marked), pa.int64()), marked, pa.array(range(len(opened)), pa.int64())
    )
    for column in ENVELOPE_COLUMNS:
        rows = rows.append_column(column, pa.array(values[column.name], column.type).take(places))
    return rows


def _new(rows: pa.RecordBatch, seen: set[bytes]) -> Iterator[pa.RecordBatch]:
    """Yield the rows whose message is not in ``seen``, if any, and add them to it."""
    places = []
    for place, content_id in enumerate(rows["content_id"].to_pylist()):
        if content_id not in seen:
            seen.add(content_id)
            places.append(place)
    if places:
        yield rows.take(places)
