"""Content ids that a relay should hold by the archive, and the Merkle tree over them.

Theory of operation
-------------------
*Decides* which archived messages a relay that says it holds some intervals would hold of them, and
sums these up as that relay does: the Merkle tree over content ids (J4).
*Does not know* relays. Of a contested slot a relay keeps a finalized message, or else the lowest
content ids, so the others are left out here as well.
*Bounds*: ``IDS_MAX`` ids of a tree, 32 bytes each.

Source: retention document, "Merkle Tree Implications"; decisions J4, J11, P26, P40.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from numpy.typing import NDArray

from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.account import superseded
from luxrelay.bus.finality import FinalityState
from luxrelay.bus.header import ContentId
from luxrelay.bus.proofs.merkle import MerkleTree
from luxrelay.bus.rules.slots import SlotCandidate, settle
from luxrelay.spark.rows.schema import prune_key
from luxrelay.sync.heads import SeqRange

if TYPE_CHECKING:
    from pyarrow.dataset import Expression

IDS_MAX: Final = 2_000_000
"""Content ids that one tree is made of here; a relay that holds more is compared by its headers."""
_ID_BYTES: Final = 32
_SLOT: Final = ("namespace_id", "seq")

Spans = Mapping[bytes, Sequence[SeqRange]]
"""Namespace → intervals of sequences, ascending."""


@dataclass(frozen=True, slots=True, kw_only=True)
class HeldRow:
    """One archived message, as far as it is compared."""

    namespace_id: bytes
    """20 bytes."""
    seq: int
    """Its sequence."""
    content_id: bytes
    """32 bytes."""
    sender: bytes
    """The key field."""
    finality: int = 0
    """Its state by statements; 0 is pending."""


class HeldTree:
    """The Merkle tree over some content ids, as `TreeInitiator` reads it.

    Args:
        ids: n rows of 32 bytes, each id once.

    """

    def __init__(self, ids: NDArray[np.uint8]) -> None:
        rows = np.ascontiguousarray(ids)
        words = rows.view(">u8").reshape(-1, 4)
        self._ids = rows[np.lexsort((words[:, 3], words[:, 2], words[:, 1], words[:, 0]))]
        self._buckets = self._ids[:, 0].astype(np.int64) << 8 | self._ids[:, 1]
        self._tree = MerkleTree()
        self._tree.extend(self._ids.tobytes())

    def __len__(self) -> int:
        return len(self._ids)

    def nodes(self) -> Sequence[bytes]:
        """Return the 256 level-1 hashes."""
        return self._tree.nodes()

    def buckets(self, node: int) -> bytes:
        """Return the 256 buckets of a node, 40 bytes each."""
        return self._tree.buckets(node)

    def ids(self, bucket: int, limit: int) -> Sequence[bytes]:
        """Return the lowest ids of a bucket."""
        first, end = np.searchsorted(self._buckets, (bucket, bucket + 1))
        return [row.tobytes() for row in self._ids[first : min(end, first + limit)]]


def held_tree(reader: ArchiveReader, spans: Spans) -> HeldTree | None:
    """Return the tree over what the archive has of some intervals; None above ``IDS_MAX`` ids.

    Looks at three columns of every file, once.

    Args:
        reader: The archive.
        spans: What a relay says it holds.

    Raises:
        ArchiveError: a table cannot be read.

    """
    chosen = kept(reader, archived_rows(reader, spans))
    if chosen.num_rows > IDS_MAX:
        return None
    ids = chosen.column("content_id").cast(pa.binary(_ID_BYTES)).combine_chunks()
    joined = b"".join(ids.to_pylist())
    return HeldTree(np.frombuffer(joined, np.uint8).reshape(-1, _ID_BYTES))


def archived_rows(reader: ArchiveReader, spans: Spans, *more: str) -> pa.Table:
    """Return slot, content id and further columns of the archive's messages in some intervals."""
    condition = _among("namespace_key", map(prune_key, spans), pa.int64())
    rows = reader.rows([*_SLOT, "content_id", *more], condition)
    return rows.filter(pa.array(_inside(rows, spans)))


def kept(reader: ArchiveReader, rows: pa.Table) -> pa.Table:
    """Return those of such rows that a relay keeps."""
    lost = _losers(reader, rows)
    return rows.filter(pc.invert(pc.is_in(rows["content_id"], _binary(lost)))) if lost else rows


def _inside(rows: pa.Table, spans: Spans) -> NDArray[np.bool_]:
    """Return which rows lie in an interval of their namespace."""
    names = rows.column("namespace_id").combine_chunks().dictionary_encode()
    places, seqs = names.indices.to_numpy(), rows.column("seq").to_numpy()
    inside = np.zeros(len(seqs), np.bool_)
    order = np.argsort(places, kind="stable")
    ends = np.searchsorted(places[order], np.arange(len(names.dictionary) + 1))
    for place, name in enumerate(names.dictionary.to_pylist()):
        mine = order[ends[place] : ends[place + 1]]
        held = spans.get(name, ())
        firsts = np.array([span.first for span in held], np.uint64)
        lasts = np.array([span.last for span in held], np.uint64)
        wanted = seqs[mine].astype(np.uint64)
        at = np.searchsorted(firsts, wanted, side="right")
        found = at > 0
        found[found] = wanted[found] <= lasts[at[found] - 1]
        inside[mine] = found
    return inside


def _losers(reader: ArchiveReader, rows: pa.Table) -> list[bytes]:
    """Return the content ids of contested slots that a relay does not keep."""
    counts = rows.group_by(list(_SLOT)).aggregate([("content_id", "count")])
    several = counts.filter(pc.field("content_id_count") > 1)
    contested = set(zip(*(several.column(name).to_pylist() for name in _SLOT), strict=True))
    if not contested:
        return []
    seqs = sorted({seq for _, seq in contested})
    condition = _among("namespace_key", (prune_key(name) for name, _ in contested), pa.int64())
    columns = [*_SLOT, "content_id", "sender_pub_key", "finality", "timestamp"]
    found = reader.rows(columns, condition & _among("seq", seqs, pa.int64())).to_pylist()
    found = [row for row in found if (row["namespace_id"], row["seq"]) in contested]
    earlier = superseded(reader._folder, found)  # noqa: SLF001
    rivals = (_held_row(row) for row in found if row["content_id"] not in earlier)
    return [*earlier, *(row.content_id for row in losers(rivals))]


def losers(rows: Iterable[HeldRow]) -> list[HeldRow]:
    """Return those of all messages of some slots that a relay does not keep."""
    slots: dict[tuple[bytes, int], dict[bytes, HeldRow]] = {}
    for row in rows:
        slots.setdefault((row.namespace_id, row.seq), {})[row.content_id] = row
    lost: list[HeldRow] = []
    for rivals in slots.values():
        final = [name for name, row in rivals.items() if row.finality == FinalityState.FINALIZED]
        winners = settle(SlotCandidate(ContentId(name), row.sender) for name, row in rivals.items())
        names = set(final) or {each.content_id for each in winners}
        lost += [row for name, row in rivals.items() if name not in names]
    return lost


def relays_of(reader: ArchiveReader, content_ids: Sequence[bytes]) -> dict[bytes, tuple[str, ...]]:
    """Return the relays that served each message; scans every file unless there are no ids."""
    if not content_ids:
        return {}
    rows = reader.rows(["content_id", "relays"], _among("content_id", content_ids, pa.binary()))
    return {row["content_id"]: tuple(row["relays"]) for row in rows.to_pylist()}


def _held_row(row: dict[str, Any]) -> HeldRow:
    named = {name: row[name] for name in (*_SLOT, "content_id")}
    return HeldRow(**named, sender=row["sender_pub_key"], finality=row["finality"] or 0)


def _binary(values: Iterable[bytes]) -> pa.Array:
    return pa.array(list(values), pa.binary())


def _among(column: str, values: Iterable[object], kind: pa.DataType) -> Expression:
    return pc.field(column).isin(pa.array(list(dict.fromkeys(values)), kind))
