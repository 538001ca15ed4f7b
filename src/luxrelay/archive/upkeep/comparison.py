"""Compares the archive with one relay: by Merkle root, then message by message. No JVM.

Theory of operation
===================

*Decides* which messages are compared, where the two differ, and which side lacks a message.

*Does not know* tables (`expected_contents`), Spark, how what is missing is read again
(`refetching`).

*Steps*: (1) A relay has one Merkle tree over the content ids of all it holds. It lists the
sequences that it holds, the archive builds the tree of its own messages in those ranges, and equal
roots end the comparison. (2) Otherwise the relay's headers are listed, without payloads, and two
anti-joins on the content id give what either side lacks. Arrow does them, since `verify` needs no
JVM and the headers arrive in this process. (3) What the archive lacks is read with its payload and
checked, a block of 256 sequences at a time.

*No difference*: what is newer than the archive's last sequence of its namespace, what was deleted
on purpose, what a class or a rule keeps out of the archive, what is past its time at the relay.

*Bounds*: the constants below, those of `expected_contents`, and those of the client.

*No proof*: an attacker who chooses content ids can make two sets look equal
(`luxrelay.bus.proofs.merkle`), and a relay can lie about itself. A relay that hides a message looks
like one that lacks it. What a relay serves is checked as in `ingest` before it counts as missing
here.

*What else to change when you change this*: `expected_contents`, `verification`.

Source: retention document, "Merkle Tree Implications"; decisions J4, J8, J11, P26.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal

import pyarrow as pa
import pyarrow.compute as pc

from luxrelay.archive.query.answers import NamespaceReach
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.upkeep.expected_contents import (
    Spans,
    archived_rows,
    held_tree,
    kept,
    relays_of,
)
from luxrelay.bus import NamespaceId
from luxrelay.errors import SyncRemoteError, SyncUnreachableError
from luxrelay.spark.rows.decode import check_batch
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.rows.schema import MAX_I64, RAW
from luxrelay.spark.source.connection import CONTENTS_MAX, PAGE_BYTES
from luxrelay.spark.source.offsets import Span, joined
from luxrelay.spark.source.relays.contests import content_of
from luxrelay.sync.heads import SeqRange
from luxrelay.sync.held import BLOCK_SEQS, HeldLane
from luxrelay.sync.messages import LaneRange, PageFlow, SyncPage, WireMessage
from luxrelay.sync.reconcile import TreeConfig, TreeInitiator
from luxrelay.sync.rpc.client import RelaySyncClient

INTERVALS_MAX: Final = 1_000_000
"""Intervals of a relay that are looked at, of all namespaces together: some 100 MB."""
MESSAGES_AT_ONCE: Final = 1_000_000
"""Namespaces are compared in groups of about this many archived messages."""
DIFFERENCES_MAX: Final = 1_000
"""Differences named of one relay; further ones are counted."""
_HEADERS_ONLY: Final = PageFlow(silence_s=10.0, blob_bytes=1)
_IDS: Final = pa.schema({"namespace_id": pa.binary(), "seq": pa.int64(), "content_id": pa.binary()})
_ID: Final = _IDS.names

Root = Literal["equal", "differs", "unasked"]


@dataclass(frozen=True, slots=True, kw_only=True)
class Difference:
    """One message that one side has and the other lacks."""

    namespace_id: bytes
    """20 bytes."""
    seq: int
    """Its sequence."""
    content_id: bytes
    """32 bytes."""
    missing: Literal["here", "there"]
    """``here``: the archive lacks what the relay serves; ``there``: the relay lacks what the
    archive has and the relay's intervals say it holds."""
    held_by: tuple[str, ...]
    """Relays that are known to have it, or to have had it."""

    def __str__(self) -> str:
        """Return the difference in one line."""
        where = "the archive lacks" if self.missing == "here" else "a relay lacks"
        return (
            f"{where} namespace {self.namespace_id.hex()} seq {self.seq},"
            f" content {self.content_id.hex()}, served by {', '.join(self.held_by) or 'nobody'}"
        )


@dataclass(slots=True, kw_only=True)
class RelayComparison:
    """The result of comparing the archive with one relay."""

    relay: str
    """Its address."""
    root: Root = "unasked"
    """Whether its Merkle root is that of what the archive has in its intervals."""
    ids: int = 0
    """Content ids under the archive's root."""
    namespaces: int = 0
    """Namespaces that both have."""
    blocks: int = 0
    """Blocks of 256 sequences whose headers were compared."""
    blocks_read: int = 0
    """Blocks whose messages were read and checked."""
    further_blocks: int = 0
    """Blocks that may differ and were not read, because ``DIFFERENCES_MAX`` were named."""
    differences: list[Difference] = field(default_factory=list)
    """What differs, ``DIFFERENCES_MAX`` at most."""
    further: int = 0
    """Differences beyond these."""
    newer: int = 0
    """Sequences of the relay that the archive has not come to yet."""
    kept_out: int = 0
    """Sequences with something that is not archived: a reject, an Ephemeral message, one that was
    deleted on purpose."""
    note: str = ""
    """Why the roots were not compared."""
    failed: str = ""
    """Why the comparison has no end."""

    @property
    def wrong(self) -> int:
        """Findings against either side, and a comparison without an end."""
        return len(self.differences) + self.further + self.further_blocks + bool(self.failed)

    def missing_here(self) -> list[Span]:
        """Return the sequences that the relay can give back to the archive, as ranges."""
        missing = (each for each in self.differences if each.missing == "here")
        return joined(Span(each.namespace_id, each.seq, each.seq) for each in missing)


@dataclass(frozen=True, slots=True, kw_only=True)
class Archived:
    """The archive, as it is compared with relays."""

    reader: ArchiveReader
    """Its messages."""
    reaches: Mapping[bytes, NamespaceReach]
    """How far each namespace reaches."""
    retired: Mapping[bytes, int]
    """Maps each namespace to the sequence up to which it was deleted on purpose."""
    rules: ArchiveRules
    """The rules by which the relay's messages are checked."""
    now_ms: int
    """The time, Unix milliseconds."""


def compare(
    archived: Archived, client: RelaySyncClient, chosen: Sequence[bytes] = ()
) -> RelayComparison:
    """Return what differs between the archive and a relay.

    Args:
        archived: The archive.
        client: The relay.
        chosen: Ignored; all namespaces are compared.

    Raises:
        ArchiveError: a table cannot be read.

    """
    del chosen
    found = RelayComparison(relay=client.address)
    try:
        _Comparison(archived, client, found).run()
    except (SyncUnreachableError, SyncRemoteError) as error:
        found.failed = error.what
    return found


class _Comparison:
    """One comparison in progress."""

    def __init__(self, archived: Archived, client: RelaySyncClient, found: RelayComparison) -> None:
        self._archived = archived
        self._client = client
        self._found = found
        self._held: dict[bytes, HeldLane] = {}
        self._rejected: set[tuple[bytes, int]] = set()

    def run(self) -> None:
        """Run the steps, and count the rejected messages, which are not differences."""
        try:
            self._run()
        finally:
            self._found.kept_out += len(self._rejected)

    def _run(self) -> None:
        shared = self._shared()
        self._found.namespaces = len(shared)
        if self._roots_agree(shared):
            return
        group: dict[bytes, Sequence[SeqRange]] = {}
        count = 0
        for name, spans in shared.items():
            group[name], count = spans, count + self._archived.reaches[name].messages
            if count >= MESSAGES_AT_ONCE:
                self._join(group, count)
                group, count = {}, 0
        if group:
            self._join(group, count)

    def _shared(self) -> dict[bytes, Sequence[SeqRange]]:
        """Return the ranges that the relay claims to hold of the archived namespaces."""
        room = INTERVALS_MAX
        for lane in self._client.list_held():
            name = bytes(lane.namespace_id)
            first, last = self._expected(name)
            for span in lane.spans:
                self._found.kept_out += max(0, min(span.last, first - 1) - span.first + 1)
                self._found.newer += max(0, span.last - max(span.first - 1, last, first - 1))
            if not lane.spans or name not in self._archived.reaches:
                continue
            room -= len(lane.spans)
            if room < 0:
                raise SyncRemoteError(
                    f"the relay reports more than {INTERVALS_MAX:,} intervals",
                    where=self._found.relay,
                )
            self._held[name] = lane
        return {name: lane.spans for name, lane in self._held.items()}

    def _expected(self, name: bytes) -> tuple[int, int]:
        """Return the first and last sequence that the archive should have of a namespace."""
        reach = self._archived.reaches.get(name)
        return self._archived.retired.get(name, 0) + 1, reach.last_seq if reach else 0

    def _roots_agree(self, shared: Spans) -> bool:
        found = self._found
        if any(lane.cut for lane in self._held.values()):
            found.note = "the relay has more intervals than it reports"
            return False
        tree = held_tree(self._archived.reader, shared)
        if tree is None:
            found.note = "the relay has too many messages for one tree"
            return False
        found.ids = len(tree)
        initiator = TreeInitiator(tree, TreeConfig(found_max=1))
        try:
            self._client.reconcile(initiator)
        except (SyncUnreachableError, SyncRemoteError) as error:
            found.note = error.what
            return False
        found.root = "equal" if initiator.rounds == 1 else "differs"
        return found.root == "equal"

    def _join(self, group: Spans, count: int) -> None:
        """Name what either side lacks of some namespaces, which have ``count`` archived rows."""
        reader = self._archived.reader
        ours = archived_rows(reader, group, "expires_at")
        theirs, earliest = self._headers(group, CONTENTS_MAX * (count + MESSAGES_AT_ONCE))
        self._found.blocks += _by_block(theirs).num_rows
        for block in _by_block(_lacking(theirs, ours)).to_pylist():
            if len(self._found.differences) == DIFFERENCES_MAX:
                self._found.further_blocks += 1
                continue
            name, lacking = block["namespace_id"], set(block["content_id_list"])
            for content_id, seq in self._messages(name, block["block"]):
                if content_id in lacking:
                    self._note(name, seq, content_id, "here", (self._found.relay,))
        due = kept(reader, ours).filter(pc.field("expires_at") > self._archived.now_ms)
        absent = [
            row
            for row in _lacking(due, theirs).sort_by([(x, "ascending") for x in _ID]).to_pylist()
            if row["seq"] >= earliest.get(row["namespace_id"], MAX_I64)  # else it has just expired
        ]
        served = relays_of(reader, [row["content_id"] for row in absent[:DIFFERENCES_MAX]])
        for row in absent:
            name, seq, content_id = (row[column] for column in _ID)
            self._note(name, seq, content_id, "there", served.get(content_id, ()))

    def _headers(self, group: Spans, room: int) -> tuple[pa.Table, dict[bytes, int]]:
        """Return the relay's messages that the archive should have, and where each lane begins."""
        lanes = []
        for name, spans in group.items():
            first, last = self._expected(name)
            first, last = max(first, spans[0].first), min(last, spans[-1].last)
            if first <= last:
                lanes.append(
                    LaneRange(namespace_id=NamespaceId(name), from_seq=first - 1, to_seq=last)
                )
        earliest = {bytes(lane.namespace_id): lane.from_seq + 1 for lane in lanes}
        batches = []
        for page in self._client.iter_lanes(lanes, held=True, flow=_HEADERS_ONLY):
            name, room = bytes(page.namespace_id), self._less(room, page)
            earliest[name] = max(earliest[name], page.status.earliest_seq or MAX_I64)
            seqs, ids = [x.seq for x in page.messages], [_id_of(x) for x in page.messages]
            batches.append(pa.record_batch([[name] * len(seqs), seqs, ids], schema=_IDS))
        return pa.Table.from_batches(batches, _IDS), earliest

    def _messages(self, name: bytes, block: int) -> list[tuple[bytes, int]]:
        """Return content id and sequence of the valid messages of a block."""
        first, last = block * BLOCK_SEQS, (block + 1) * BLOCK_SEQS
        found: dict[bytes, int] = {}
        room = CONTENTS_MAX * BLOCK_SEQS
        self._found.blocks_read += 1
        for page in self._client.iter_pages(name, first, last, max_bytes=PAGE_BYTES, held=True):
            room = self._less(room, page)
            found.update(self._good(name, page.messages))
        return sorted(found.items(), key=lambda item: (item[1], item[0]))

    def _less(self, room: int, page: SyncPage) -> int:
        if len(page.messages) > room:
            raise SyncRemoteError(
                f"the relay serves more than {CONTENTS_MAX} messages for each sequence",
                where=self._found.relay,
            )
        return room - len(page.messages)

    def _good(self, name: bytes, messages: Sequence[WireMessage]) -> Iterator[tuple[bytes, int]]:
        """Yield content id and sequence of what passes every check of `ingest`."""
        rows = [
            {
                "relay": self._found.relay,
                "namespace": name,
                "seq": message.seq,
                "header": message.header,
                "blob": message.blob or None,
                "received_at": min(message.received_at, MAX_I64),
                "expires_at": min(message.expires_at, MAX_I64),
                "finality": 0,
                "parent": bytes(self._held[name].parent_id),
            }
            for message in messages
        ]
        batch = pa.RecordBatch.from_pylist(rows, schema=RAW.arrow())
        checked = check_batch(batch, self._archived.rules)
        columns = (checked.column(each).to_pylist() for each in ("code", "content_id", "seq"))
        for code, content_id, seq, message in zip(*columns, messages, strict=True):
            if code == 0:
                yield content_id, seq
            else:
                self._rejected.add((name, message.seq))

    def _note(
        self,
        name: bytes,
        seq: int,
        content_id: bytes,
        missing: Literal["here", "there"],
        held_by: Sequence[str],
    ) -> None:
        """Name a difference while there is room, else count it."""
        if len(self._found.differences) == DIFFERENCES_MAX:
            self._found.further += 1
            return
        self._found.differences.append(
            Difference(
                namespace_id=name,
                seq=seq,
                content_id=content_id,
                missing=missing,
                held_by=tuple(held_by),
            )
        )


def _id_of(message: WireMessage) -> bytes:
    content = content_of(message.header)
    return b"" if content is None else content.content_id


def _lacking(rows: pa.Table, others: pa.Table) -> pa.Table:
    """Return the rows whose content id none of the others has."""
    return rows.join(others.select(["content_id"]), "content_id", join_type="left anti")


def _by_block(rows: pa.Table) -> pa.Table:
    """Return a row for each block of some rows, in order, with their ``content_id_list``."""
    blocks = rows.append_column("block", pc.divide(pc.subtract(rows["seq"], 1), BLOCK_SEQS))
    keys = ["namespace_id", "block"]
    grouped = blocks.group_by(keys).aggregate([("content_id", "list")])
    return grouped.sort_by([(key, "ascending") for key in keys])
