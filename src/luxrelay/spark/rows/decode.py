"""Decodes and checks an Arrow batch of raw rows, on executors. Pure; no Spark.

Theory of operation
-------------------
*Decides* for each raw row whether it is a message, and which rule it breaks first: structure of
the header, what a table can hold, the signature, the policy in force (`rules`), the namespace it
was served under, the payload or its excerpt.
*Does not know* relays, Spark, tables.
Signatures cost most, and the copies of a header from several relays are close together, so a batch
is first reduced to its distinct headers. `luxrelay.bus.rules.structure_batch` parses those and
finds the structural rule that each breaks. The other checks run here, once per header, and the
resulting columns are then expanded to the rows. Ranges, namespaces and lengths are compared for all
rows at once. Python code runs per row only for hashes, signatures, failures and policies other than
the open one; keys, lanes and pairs of namespace and policy are handled once per batch.
*Bounds*: a batch in, a batch out; memory is a few times the batch. Addresses and
lanes are kept for the next batches, ``KEPT_MAX`` of each.
*Deviations from the specification*: sequence numbers above 2⁶³−1 and timestamps after the year
9999 are valid on the wire and are rejected here, because no BIGINT or DATE holds them.
*What else to change when you change this*: `luxrelay.archive.rows.schema`,
`luxrelay.bus.rules.structure_batch`;
tests/property/test_archive_decode.py states the rules row by row and checks this module against
them.

Source: LP-6411 §1.2, §2.4, §2.8, §3.1; decisions H3, H11, J11, P39.

Does no I/O.
"""

import hashlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import lru_cache
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt
import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.bus import Code, MsgHeader, check_sidecar, sender_address, verify_headers
from luxrelay.bus import constants as c
from luxrelay.bus.crypto.schemes import SCHEMES
from luxrelay.bus.crypto.signatures import verify_signatures
from luxrelay.bus.erasure.copies import COPY_MARKERS
from luxrelay.bus.erasure.orders import Erasures, OrderScope
from luxrelay.bus.header import check_wire_blob
from luxrelay.bus.rules.structure import structure_verdict
from luxrelay.bus.rules.structure_batch import HASHES, decode_columns
from luxrelay.errors import BusArgumentError, HeaderError, ProofError
from luxrelay.spark.rows.excerpts import CutPack, cut_pack, record_counts
from luxrelay.spark.rows.rules import (
    CODE_ERASED,
    UNKNOWN,
    ArchiveRules,
    Judgement,
    RuleOutcome,
    lane_of,
)
from luxrelay.spark.rows.rules import GOOD as _GOOD
from luxrelay.spark.rows.schema import (
    CHECKED,
    CODE_UNREAD,
    EXCERPT,
    HASHED,
    MAX_I64,
    MAX_TIMESTAMP_MS,
    MS_PER_DAY,
    SKIPPED,
    prune_key,
)

KEPT_MAX: Final = 4096
"""Addresses and lanes remembered from batch to batch; a key has 2,593 bytes at most."""
KEY_BYTES_MAX: Final = max(each.key_field_bytes for each in SCHEMES.values())
"""The longest key field."""

_HASH_WORDS: Final = c.HASH_BYTES // 8
_CHECKED_SCHEMA: Final = CHECKED.arrow()
_UNREAD: Final = RuleOutcome(CODE_UNREAD, "the relay could not be read")

Mask = npt.NDArray[np.bool_]
Indices = npt.NDArray[np.int64]
Outcomes = dict[int, RuleOutcome]
"""The failures, by the index of a header or a row; those not listed are valid."""


def checker(rules: ArchiveRules) -> Callable[[Iterable[pa.RecordBatch]], Iterator[pa.RecordBatch]]:
    """Return the function that executors run: raw batches in, checked batches out."""

    def check_batches(batches: Iterable[pa.RecordBatch]) -> Iterator[pa.RecordBatch]:
        for batch in batches:
            yield check_batch(batch, rules)

    return check_batches


def check_batch(batch: pa.RecordBatch, rules: ArchiveRules | None = None) -> pa.RecordBatch:
    """Return one checked row for each raw row, in order; no row raises, whatever its bytes.

    Args:
        batch: Rows of ``schema.RAW``.
        rules: Signing mode and policies; LP-6411's own signatures and no policy when not given.

    Returns:
        Rows of ``schema.CHECKED``. A good row has code 0 and all fields; a bad one has a code, a
        reason, its bytes, its digest and the namespace it was served under; the row that stands
        for an unread relay has ``CODE_UNREAD``.

    """
    rules = rules or ArchiveRules()
    heads = _distinct(batch.column("header"))
    bad, judged = _check_headers(heads, batch.column("parent"), rules)
    columns = _spread(heads, bad, judged)
    outcomes, columns["blob"] = _check_rows(batch, heads, bad, columns)
    code, reason = np.zeros(len(batch), np.int32), [""] * len(batch)
    columns["sidecar"] = _check_sidecars(batch, outcomes)
    columns["parent_id"] = _parents(batch.column("parent"), columns)
    columns |= _check_packs(batch, heads, columns, outcomes, rules._erasures)  # noqa: SLF001
    for row, outcome in outcomes.items():
        code[row], reason[row] = outcome
    columns |= {name: batch.column(name) for name in _KEPT_AS_READ}
    columns["served_seq"] = seqs = batch.column("seq")
    if rules.erased or rules._erasures.count:  # noqa: SLF001
        erased = _erased(batch, heads, columns["parent_id"], code, rules)
        # A forged row must not claim a sequence: it would hide the gap of a real message.
        columns["served_seq"] = _if_any(erased & (code > 0), pa.scalar(None, pa.int64()), seqs)
        code[erased] = CODE_ERASED
    columns |= {"code": pa.array(code), "reason": pa.array(reason, pa.string())}
    columns["namespace_id"] = _if_any(
        code != 0, batch.column("namespace"), columns["namespace_id"].cast(pa.binary())
    )
    checked = pa.RecordBatch.from_arrays(
        [_as(columns[field.name], field.type) for field in _CHECKED_SCHEMA],
        schema=_CHECKED_SCHEMA,
    )
    has_skipped = SKIPPED in batch.schema.names
    return checked.append_column(SKIPPED, batch[SKIPPED]) if has_skipped else checked


def _erased(
    batch: pa.RecordBatch, heads: _Heads, parents: pa.Array, code: np.ndarray, rules: ArchiveRules
) -> np.ndarray:
    """Return which rows are erased; ``parents`` has the topics that the headers prove."""
    gone = [claimed_sender(header) in rules.erased for header in _values(heads.headers)]
    erased: np.ndarray = np.array([*gone, False])[heads.places]
    erasures, blobs = rules._erasures, batch.column("blob")  # noqa: SLF001
    marked = (pc.starts_with(blobs, each).fill_null(fill_value=False) for each in COPY_MARKERS)
    letters = np.logical_or.reduce([_bools(each) for each in marked])
    # Decoding each header would be slow, so only possible matches are looked at.
    early = _dated_until(batch, erasures.dated_until_ms)
    if erasures.until_ms[OrderScope.MESSAGE] or erasures.keyed_topics:
        ids = _values(heads.decoded.column("content_id"))
        named = [bool(each and erasures.names_id(each)) for each in ids]
        early = early | np.array([*named, False])[heads.places]
    for row in np.flatnonzero((letters | early) & ~erased & (heads.places >= 0)).tolist():
        parent = (batch.column("parent") if code[row] else parents)[row].as_py()
        blob = blobs[row].as_py() if letters[row] or parent in erasures.keyed_topics else None
        erased[row] = is_erased(erasures, batch.column("header")[row].as_py(), parent, blob)
    # Only its payload shows a key or a dead letter's job, and other relays' rows may lack that.
    by_payload = letters | (early if erasures.keyed_topics else False)
    erased |= np.isin(heads.places, heads.places[erased & by_payload & (code == 0)])
    return erased


def is_erased(erasures: Erasures, header: bytes, parent: bytes | None, blob: bytes | None) -> bool:
    """Return whether a row is erased; one whose header is broken is no message of anybody."""
    try:
        return erasures.covers(MsgHeader.decode(bytes(header)), bytes(parent or b""), blob)
    except HeaderError:
        return False


_KEPT_AS_READ: Final = ("relay", "header", "received_at", "expires_at", "finality")


class _Heads(NamedTuple):
    """The distinct headers of a batch, and which rows have them."""

    headers: pa.Array
    """Their bytes; none is null."""
    decoded: pa.RecordBatch
    """Their fields by `decode_columns`."""
    places: Indices
    """Has for each row, the index of its distinct header; -1 if it has none."""
    firsts: Indices
    """Has for each distinct header, the first row that has it."""
    alone: bool
    """Whether every row has a header of its own, so that header and row indexes are equal."""


def _distinct(column: pa.Array) -> _Heads:
    encoded, count = column.dictionary_encode(), len(column)
    headers = encoded.dictionary
    if len(headers) == count:
        rows = np.arange(count)
        return _Heads(column, decode_columns(column, hashes=HASHES), rows, rows, alone=True)
    places = encoded.indices.fill_null(-1).to_numpy().astype(np.int64)
    firsts = _first_rows(places, len(headers) + 1)[:-1]  # the last is of rows without a header
    return _Heads(headers, decode_columns(headers, hashes=HASHES), places, firsts, alone=False)


def _check_headers(
    heads: _Heads, parents: pa.Array, rules: ArchiveRules
) -> tuple[Outcomes, _Judged]:
    """Return what is wrong with each header: structure, range, signature, policy.

    ``parents`` is indexed by row; a header's parent is that of its first row.
    """
    decoded, bad = heads.decoded, Outcomes()
    code = _numbers(decoded.column("code"), np.uint16)
    for place in np.flatnonzero(code).tolist():
        verdict = structure_verdict(Code(int(code[place])))
        bad[place] = RuleOutcome(int(verdict.code), verdict.reason)
    seq = _numbers(decoded.column("seq"), np.uint64)
    timestamp = _numbers(decoded.column("timestamp"), np.uint64)
    beyond = (code == 0) & ((seq > MAX_I64) | (timestamp > MAX_TIMESTAMP_MS))
    for place in np.flatnonzero(beyond).tolist():
        bad[place] = _out_of_range(int(seq[place]))
    bad |= _check_signatures(heads, np.flatnonzero(~_mask(bad, len(code))), rules)
    judged = _judge(
        heads, np.flatnonzero(~_mask(bad, len(code))), _at(parents, heads.firsts), rules
    )
    for place in np.flatnonzero(judged.refused[judged.which]).tolist():
        bad[place] = judged.kinds[judged.which[place]].outcome
    return bad, judged


def _out_of_range(seq: int) -> RuleOutcome:
    if seq > MAX_I64:
        return RuleOutcome(
            int(Code.LOCAL_FAULT),
            "seq is above 2^63-1, the largest value that a table column can store",
        )
    return RuleOutcome(int(Code.TIMESTAMP_INVALID), "timestamp is after the year 9999")


def _check_signatures(heads: _Heads, good: Indices, rules: ArchiveRules) -> Outcomes:
    """Return the headers among ``good`` whose signature does not hold."""
    if rules.network is None:
        names = ("sender_pub_key", "header_hash", "signature")
        fields = (_values(_at(heads.decoded.column(name), good)) for name in names)
        valid = verify_signatures(zip(*fields, strict=True))
        reason = "the signature is invalid (LP-6411 §2.8)"
    else:
        headers = map(MsgHeader.decode, _values(_at(heads.headers, good)))
        valid = verify_headers(headers, rules.network)
        reason = "the bound signature is invalid"
    invalid = good[~np.array(valid, np.bool_)]
    return dict.fromkeys(invalid.tolist(), RuleOutcome(int(Code.INVALID_SIGNATURE), reason))


class _Judged(NamedTuple):
    """The policies' judgements of the distinct headers."""

    kinds: list[Judgement]
    """The different answers."""
    which: Indices
    """Has for each header, the index of its judgement in ``kinds``."""
    refused: Mask
    """Says for each judgement whether it is a refusal."""


def _judge(heads: _Heads, good: Indices, parents: pa.Array, rules: ArchiveRules) -> _Judged:
    """Return what the policies say of the headers at ``good``; of the others nothing."""
    decoded, firsts, groups = heads.decoded, good, np.arange(len(good))
    if rules.has_no_history:
        names = ("namespace_id", "policy_hash", "sender_pub_key")
        namespace, policy, key = (_at(decoded.column(name), good) for name in names)
        claimed_parent = _at(parents, good)
        lanes = (claimed_parent, key) if _differ(claimed_parent, namespace).any() else ()
        firsts, groups = _groups(namespace, policy, *lanes)
        firsts = good[firsts]
    fields = ("namespace_id", "seq", "timestamp", "sender_pub_key", "policy_hash")
    columns = [heads.headers, *(decoded.column(name) for name in fields), parents]
    kinds = [UNKNOWN]
    numbers: dict[Judgement, int] = {UNKNOWN: 0}
    answers = []
    for row in zip(*(_values(_at(column, firsts)) for column in columns), strict=True):
        judgement = rules.judge(*row)
        if judgement not in numbers:
            numbers[judgement] = len(kinds)
            kinds.append(judgement)
        answers.append(numbers[judgement])
    which = np.zeros(len(heads.headers), np.int64)
    which[good] = np.array(answers, np.int64)[groups]
    refused = np.array([kind.outcome is not _GOOD for kind in kinds])
    return _Judged(kinds, which, refused)


def _spread(heads: _Heads, bad: Outcomes, judged: _Judged) -> dict[str, pa.Array]:
    """Return the header columns of every row; null where the header is not good."""
    decoded, kinds = heads.decoded, judged.kinds
    columns = {name: decoded.column(name) for name in decoded.schema.names}
    days = _numbers(columns["timestamp"], np.uint64) // np.uint64(MS_PER_DAY)
    columns["date"] = pa.array(days.astype(np.int32)).cast(pa.date32())
    columns["namespace_key"] = _prune_keys(columns["namespace_id"])
    firsts, groups = _groups(columns["sender_pub_key"])
    keys = _values(_at(columns["sender_pub_key"], firsts))
    addresses = [None if key is None else key_address(key) for key in keys]
    for name, values in (
        ("sender_address", pa.array(addresses, pa.binary())),
        ("sender_key", pa.array([prune_key(address) for address in addresses], pa.int64())),
    ):
        columns[name] = values.take(pa.array(groups))
    for name, values in (
        ("verdict", [kind.verdict for kind in kinds]),
        ("policy_version", [kind.version for kind in kinds]),
        ("retention", [kind.retention for kind in kinds]),
    ):
        columns[name] = pa.array(values, pa.int32()).take(pa.array(judged.which))
    if heads.alone and not bad:
        return columns
    without = heads.places < 0
    digests = columns["digest"].take(pa.array(heads.places, mask=without))
    without |= _mask(bad, len(heads.headers) + 1)[heads.places]
    rows = pa.array(heads.places, mask=without)
    return {name: column.take(rows) for name, column in columns.items()} | {"digest": digests}


def claimed_sender(header: bytes) -> bytes | None:
    """Return the address of the key in a header, which may be broken anywhere else."""
    begin = c.OFFSET_KEY_LEN + 2
    size = int.from_bytes(header[c.OFFSET_KEY_LEN : begin], "big")
    return key_address(header[begin : begin + size]) if size <= KEY_BYTES_MAX else None


@lru_cache(maxsize=KEPT_MAX)
def key_address(key_field: bytes) -> bytes | None:
    """Return the address of a key field; None when it has none."""
    try:
        return sender_address(key_field)
    except BusArgumentError:
        return None  # no address is defined for this key


def _check_rows(
    batch: pa.RecordBatch, heads: _Heads, bad: Outcomes, columns: Mapping[str, pa.Array]
) -> tuple[Outcomes, pa.Array]:
    """Return what is wrong with each row, and its payload as the table keeps it."""
    outcomes = Outcomes()
    places, blobs = heads.places, batch.column("blob")
    unread, broken = places < 0, _mask(bad, len(heads.headers) + 1)[places]
    elsewhere = _differ(batch.column("namespace"), columns["namespace_id"])
    for row in np.flatnonzero(unread).tolist():
        outcomes[row] = _UNREAD
    for row in np.flatnonzero(broken & ~unread).tolist():
        outcomes[row] = bad[int(places[row])]
    for row in np.flatnonzero(elsewhere & ~unread & ~broken).tolist():
        outcomes[row] = RuleOutcome(
            int(Code.INVALID_NAMESPACE), "the relay served it under another namespace"
        )
    left = ~(unread | broken | elsewhere)
    sizes = pc.binary_length(blobs).fill_null(0).to_numpy().astype(np.int64)
    unchecked = left & ~_bools(batch[HASHED]) if HASHED in batch.schema.names else left
    outcomes |= _check_blobs(blobs, sizes, heads, np.flatnonzero(unchecked & (sizes > 0)))
    stated = _of_rows(heads, "blob_len", np.uint32)
    absent = left & (sizes == 0)
    kept = _if_any(unread | (absent & (stated > 0)), pa.scalar(None, pa.binary()), blobs)
    return outcomes, _if_any(absent & (stated == 0), pa.scalar(b"", pa.binary()), kept)


def _check_packs(
    batch: pa.RecordBatch,
    heads: _Heads,
    columns: Mapping[str, pa.Array],
    outcomes: Outcomes,
    erasures: Erasures,
) -> dict[str, pa.Array]:
    """Return ``blob`` and the columns of `CutPack`; note false excerpts and erased packs."""
    blobs, count = columns["blob"], len(batch)
    excerpts = batch[EXCERPT] if EXCERPT in batch.schema.names else pa.nulls(count, pa.binary())
    named = np.zeros(count, np.bool_)
    if erasures.until_ms[OrderScope.MESSAGE] or erasures.keyed_topics:
        ids = _values(heads.decoded.column("content_id"))
        named = np.array([*(bool(x and erasures.records_of(x)) for x in ids), False])[heads.places]
    cuts: dict[int, CutPack] = {}
    emptied = named & _mask(outcomes, count)  # a rejected copy may have the erased record
    named = named | _may_have_keys(batch, columns["parent_id"], erasures)
    for row in np.flatnonzero((named | _bools(excerpts.is_valid())) & ~emptied).tolist():
        if row in outcomes:
            continue
        header = MsgHeader.decode(batch.column("header")[row].as_py())
        try:
            topic = columns["parent_id"][row].as_py() or b""
            cut = cut_pack(erasures, header, topic, blobs[row].as_py(), excerpts[row].as_py())
        except ProofError as error:
            outcomes[row] = RuleOutcome(int(Code.BLOB_MISMATCH), f"invalid excerpt: {error.what}")
            continue
        if cut is not None:
            cuts[row], emptied[row] = cut, True
            if cut.excerpt is None and cut.as_ordered:
                outcomes[row] = RuleOutcome(CODE_ERASED, "")
    blobs = _if_any(emptied, pa.scalar(None, pa.binary()), blobs)
    places = np.zeros(count, np.int64)
    places[[*cuts]] = np.arange(1, len(cuts) + 1)
    made = {"blob": blobs}
    for name in CutPack._fields:
        values = [None, *(getattr(cut, name) for cut in cuts.values())]
        made[name] = pa.array(values, _CHECKED_SCHEMA.field(name).type).take(places)
    counts = pa.array(record_counts(blobs, columns["blob_len"]))
    return made | {"records": pc.coalesce(made["records"], counts)}


def _may_have_keys(batch: pa.RecordBatch, parents: pa.Array, erasures: Erasures) -> np.ndarray:
    """Return which rows are of a topic with erased record keys, and old enough for an order."""
    if not (topics := erasures.keyed_topics):
        return np.zeros(len(batch), np.bool_)
    is_keyed = pc.is_in(parents.cast(pa.binary()), pa.array(list(topics), pa.binary()))
    return _bools(is_keyed) & _dated_until(batch, max(topics.values()))


def _dated_until(batch: pa.RecordBatch, until_ms: int) -> np.ndarray:
    times = pc.binary_slice(batch.column("header"), c.OFFSET_TIMESTAMP, c.OFFSET_COMMITMENT)
    edge = pa.scalar(until_ms.to_bytes(8), times.type)
    return _bools(pc.less_equal(times, edge).fill_null(fill_value=False))


def _check_sidecars(batch: pa.RecordBatch, outcomes: Outcomes) -> pa.Array:
    """Return the sidecars of a batch after noting in ``outcomes`` those that are not the header's.

    Source: LP-6411 §2.10; 11-35, 11-36.
    """
    sidecars = batch.column("sidecar")
    if sidecars.null_count == len(sidecars):
        return sidecars
    headers = batch.column("header")
    for row in np.flatnonzero(_bools(pc.is_valid(sidecars))).tolist():
        if row not in outcomes:
            header = MsgHeader.decode(headers[row].as_py())
            verdict = check_sidecar(header, sidecars[row].as_py())
            if not verdict.accepted:
                outcomes[row] = RuleOutcome(int(verdict.code), verdict.reason)
    return sidecars


def _check_blobs(blobs: pa.Array, sizes: Indices, heads: _Heads, rows: Indices) -> Outcomes:
    """Return the rows among ``rows`` whose payload is not that of their header.

    Source: LP-6411 §2.4, §2.5; H2, H11.
    """
    outcomes = Outcomes()
    kzg = _of_rows(heads, "flags", np.uint8)[rows] & c.FLAG_KZG_COMMITMENT != 0
    for row in rows[kzg].tolist():
        header = MsgHeader.decode(heads.headers[int(heads.places[row])].as_py())
        if not (verdict := check_wire_blob(header, blobs[row].as_py())).accepted:
            outcomes[row] = RuleOutcome(int(verdict.code), verdict.reason)
    rows = rows[~kzg]
    stated = _of_rows(heads, "blob_len", np.uint32)
    wrong = sizes[rows] != stated[rows]
    for row in rows[wrong].tolist():
        reason = f"blob has {sizes[row]} bytes, the header says {stated[row]} (LP-6411 §2.5)"
        outcomes[row] = RuleOutcome(int(Code.BLOB_MISMATCH), reason)
    rows = rows[~wrong]
    for row in rows[_hash_to_another(blobs, heads, rows)].tolist():
        reason = "blob does not match blobCommitment (LP-6411 §2.4)"
        outcomes[row] = RuleOutcome(int(Code.BLOB_MISMATCH), reason)
    return outcomes


def _hash_to_another(blobs: pa.Array, heads: _Heads, rows: Indices) -> Mask:
    """Return which payloads do not match; equal ones of one header are hashed once."""
    if not len(rows):
        return np.zeros(0, np.bool_)
    places, own = heads.places[rows], np.arange(len(rows))
    hashed = own.copy()
    # Payloads are compared and hashed where they lie: copying them would cost as much again.
    blobs = _as(blobs, pa.binary())
    _, offsets, data = blobs.buffers()
    ends = np.frombuffer(offsets, np.int32, len(blobs) + 1, 4 * blobs.offset)
    parts = [*map(slice, ends[rows].tolist(), ends[rows + 1].tolist(), strict=False)]
    if not heads.alone:
        _, first, again = np.unique(places, return_index=True, return_inverse=True)
        copies = np.flatnonzero(first[again] != own)
        before = first[again][copies]
        pairs = zip(copies.tolist(), before.tolist(), strict=True)
        same = [data[parts[copy]].equals(data[parts[other]]) for copy, other in pairs]
        hashed[copies] = np.where(same, before, copies)
    needed = np.flatnonzero(hashed == own)
    sha3, view = hashlib.sha3_256, memoryview(data)
    made = [sha3(view[parts[each]]).digest() for each in needed.tolist()]
    found = np.frombuffer(b"".join(made), np.uint64).reshape(-1, _HASH_WORDS)
    stated = _numbers(heads.decoded.column("blob_commitment"), np.uint64, _HASH_WORDS)
    other = np.zeros(len(rows), np.bool_)
    other[needed] = (found != stated[places[needed]]).any(axis=1)
    return other[hashed]


def _parents(parents: pa.Array, columns: Mapping[str, pa.Array]) -> pa.Array:
    """Return the parent that a relay named, if the lane really derives from it."""
    namespaces, keys = columns["namespace_id"], columns["sender_pub_key"]
    untrue = _differ(parents, namespaces)
    rows = np.flatnonzero(untrue)
    if len(rows):
        asked = [_at(column, rows) for column in (parents, keys, namespaces)]
        firsts, groups = _groups(*asked)
        distinct = zip(*(_values(_at(column, firsts)) for column in asked), strict=True)
        true = [lane_of(parent, key) == namespace for parent, key, namespace in distinct]
        untrue[rows] = ~np.array(true)[groups]
    return _if_any(untrue | _bools(namespaces.is_null()), pa.scalar(None, pa.binary()), parents)


def _groups(*columns: pa.Array) -> tuple[Indices, Indices]:
    """Return the first row of each different combination of values, and each row's combination.

    When no two rows have the same one, they stand in the order of the rows.
    """
    rows = len(columns[0])
    groups, kinds = np.zeros(rows, np.int64), min(rows, 1)
    for column in columns:
        encoded = column.dictionary_encode()
        nulls = int(encoded.null_count > 0)
        count = len(encoded.dictionary) + nulls
        codes = encoded.indices.fill_null(count - 1) if nulls else encoded.indices
        if kinds == 1:
            groups, kinds = codes.to_numpy().astype(np.int64), count
        elif count > 1:
            distinct, groups = np.unique(groups * count + codes.to_numpy(), return_inverse=True)
            kinds = len(distinct)
    if kinds == rows:
        groups = np.arange(rows)
    return _first_rows(groups, kinds), groups


def _first_rows(groups: Indices, kinds: int) -> Indices:
    firsts = np.zeros(kinds, np.int64)
    firsts[groups[::-1]] = np.arange(len(groups))[::-1]  # reversed: the last assignment wins
    return firsts


def _at(column: pa.Array, places: Indices) -> pa.Array:
    """Return the values at ascending indexes; if all are selected, the column itself."""
    return column if len(places) == len(column) else column.take(pa.array(places))


def _values(column: pa.Array) -> list[Any]:
    """Return the values; of a column of fixed width many times faster as one of free width."""
    fixed = pa.types.is_fixed_size_binary(column.type)
    values: list[Any] = (column.cast(pa.binary()) if fixed else column).to_pylist()
    return values


def _differ(some: pa.Array, others: pa.Array) -> Mask:
    """Return where two columns of bytes have values that are not the same."""
    return _bools(pc.not_equal(some, others.cast(pa.binary())).fill_null(False))


def _bools(array: pa.Array) -> Mask:
    mask: Mask = array.to_numpy(zero_copy_only=False)
    return mask


def _mask(places: Iterable[int], count: int) -> Mask:
    mask = np.zeros(count, np.bool_)
    mask[list(places)] = True
    return mask


def _numbers(column: pa.Array, kind: npt.DTypeLike, width: int = 1) -> npt.NDArray[Any]:
    """Return a column of `decode_columns` without a copy; anything where it is null."""
    values = np.frombuffer(column.buffers()[1], kind)
    return values if width == 1 else values.reshape(-1, width)


def _of_rows(heads: _Heads, name: str, kind: npt.DTypeLike) -> npt.NDArray[Any]:
    """Return a number of each row's header; 0 for a row without one."""
    values = _numbers(heads.decoded.column(name), kind)
    return values if heads.alone else np.append(values, values.dtype.type(0))[heads.places]


def _prune_keys(names: pa.Array) -> pa.Array:
    words = np.frombuffer(
        names.buffers()[1],
        np.dtype({"names": ["key"], "formats": [">i8"], "itemsize": c.NAMESPACE_BYTES}),
    )
    return pa.array(words["key"].astype(np.int64))


def _if_any(mask: Mask, then: pa.Array | pa.Scalar, otherwise: pa.Array) -> pa.Array:
    return pc.if_else(pa.array(mask), then, otherwise) if mask.any() else otherwise


def _as(column: pa.Array, kind: pa.DataType) -> pa.Array:
    return column if column.type == kind else column.cast(kind)


def only(rows: pa.RecordBatch, wanted: pa.Array) -> pa.RecordBatch:
    """Return some rows; if all are wanted, without copying their payloads."""
    return rows if wanted.true_count == len(rows) else rows.filter(wanted)
