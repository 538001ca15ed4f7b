"""Raw rows into messages: verified, decoded, and each once.

A sequence is read by one task of one micro-batch, so copies are removed inside the task, without a
shuffle or state in Spark. A sequence that has only invalid copies is read again from other relays.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from typing import Final

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.decode import check_batch, only
from luxrelay.spark.rows.records import REFUSED, opened
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.source.offsets import Span, joined
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.owners import RowScreen
from luxrelay.spark.source.relays.verifier import warn_of_bad_copy
from luxrelay.spark.source.tasks.erased_records import ErasedRecords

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
_DECODED: Final = [
    *(name for name in MESSAGE_ROWS.names if name != "topic"),
    *("omitted", "sender_pub_key", "policy_hash"),
]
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
    erased: ErasedRecords,
    screen: RowScreen | None = None,
) -> Iterator[pa.RecordBatch]:
    """Yield the messages among raw rows: of each the first valid copy that has its payload.

    Raises:
        ArchiveError: ``archive.data_loss``: every listed relay has only invalid copies of a
            sequence; or see `ErasedRecords.report`.

    """
    copies, asked = _Copies(options, erased, screen), set[tuple[_Slot, frozenset[str]]]()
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
    erased.report()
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

    def __init__(
        self, options: SourceOptions, erased: ErasedRecords, screen: RowScreen | None
    ) -> None:
        self._erased, self._screen = erased, screen
        self._options, self._rules = options, ArchiveRules(network=options.bound_network or None)
        self._seen: set[bytes] = set()
        self._whole: set[_Slot] = set()
        self._bare: list[pa.RecordBatch] = []  # headers alone; another relay may have the payload
        self._invalid: dict[_Slot, dict[str, str]] = {}  # the reason, by relay

    def whole(self, raw: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        """Yield the new messages that have their payloads."""
        for batch in raw:
            checked = check_batch(batch, self._rules)
            if pc.any(failed := pc.greater(checked["code"], 0)).as_py():
                bad = checked.select(["namespace_id", "served_seq", "relay", "reason"])
                for name, seq, relay, reason in zip(
                    *bad.filter(failed).to_pydict().values(), strict=True
                ):
                    self._invalid.setdefault((name, seq), {})[relay] = reason
            good = checked.filter(pc.equal(checked["code"], 0))
            good = decoded(self._screen(good) if self._screen else good)
            good = opened(good)
            whole = good["payload"].is_valid()
            self._bare.append(good.filter(pc.invert(whole)))
            good = only(good, whole)
            for rows in _new(good, self._seen):
                self._whole.update(_slots(rows))
                self._erased.note(rows)
                yield rows
            yield from self._erased.found_in(good)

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


def decoded(good: pa.RecordBatch) -> pa.RecordBatch:
    """Return valid checked rows, or rows of the archive, with the columns of messages."""
    made = {
        "sender": [address and address.hex() for address in good["sender_address"].to_pylist()],
    }
    if pc.any(pc.greater(pc.binary_length(good["blob"]), good["blob_len"])).as_py():  # KZG proofs
        pairs = zip(good["blob"].to_pylist(), good["blob_len"].to_pylist(), strict=True)
        made["payload"] = [blob and blob[:size] for blob, size in pairs]
    if good["remainder"].null_count < len(good):
        blobs = pa.array(made["payload"], pa.binary()) if "payload" in made else good["blob"]
        made["payload"] = pc.coalesce(blobs, good["remainder"]).to_pylist()
    names = [*_DECODED, *{REFUSED.name}.intersection(good.schema.names)]
    arrays = [
        pa.array(made[name], MESSAGE_ROWS.field(name).type)
        if name in made
        else good[_RENAMED.get(name, name)]
        for name in names
    ]
    return pa.record_batch(arrays, names=names)


def _new(rows: pa.RecordBatch, seen: set[bytes]) -> Iterator[pa.RecordBatch]:
    """Yield the rows whose message is not in ``seen``, if any, and add them to it."""
    places = []
    for place, content_id in enumerate(rows["content_id"].to_pylist()):
        if content_id not in seen:
            seen.add(content_id)
            places.append(place)
    if places:
        yield rows if len(places) == len(rows) else rows.take(places)
