"""The values of ingest: a `Batch` goes in, is `Checked`, and a `Commit` comes out.

A header is decoded once, when its batch is built. Validation, the store, gossip and the feed of
subscribers then work on the same columns.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Final, Protocol

from luxrelay.bus import Code, ContentId, Digest, MsgHeader, NamespaceId, Verdict
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.bus.model.publishing import PublishItem
from luxrelay.bus.records.envelope import MARKER
from luxrelay.bus.records.stored_records import stated_records
from luxrelay.bus.rules.structure import structure_verdict
from luxrelay.bus.verdict import ACCEPTED, reject
from luxrelay.errors import HeaderError
from luxrelay.node.core.commit.receipt_requests import ReceiptRequest, ReceiptRequests
from luxrelay.node.store.routes import Provenance


class Origin(StrEnum):
    """Where a batch comes from; the values are those of the metric label ``door``."""

    CLIENT = "publish"
    GOSSIP = "gossip"
    SYNC = "sync"
    """History from another relay: neither the clock nor the rate limits apply."""


class Served(Protocol):
    """A message as another relay has sent it; a payload that it lacks is empty."""

    header: bytes
    blob: bytes
    sidecar: bytes
    excerpt: bytes


class Announcement(Protocol):
    """A relay's signature over one header that it has gossiped."""

    source: bytes
    timestamp_ms: int
    signature: bytes

    def verify(self, digest: Digest) -> bool:
        """Return whether ``source`` has signed the header with this digest."""


@dataclass(slots=True, eq=False)
class Batch:
    """Well-formed messages as columns; row ``i`` of each column belongs to one message.

    An input that is not well formed gets no row, only an entry in ``malformed``, so it never costs
    the others their place.
    """

    headers: list[MsgHeader] = field(default_factory=list)
    """Decoded; each keeps the bytes that arrived."""
    parents: list[NamespaceId] = field(default_factory=list)
    """The namespace whose topic or request brought the message."""
    blobs: list[bytes | None] = field(default_factory=list)
    """None where only the header came."""
    sidecars: list[bytes | None] = field(default_factory=list)
    """None where the header refers to no TFHE sidecar, or came without it."""
    sources: list[bytes] = field(default_factory=list)
    """The peer that gossiped or streamed the message; empty for other origins."""
    announcements: list[Announcement | None] = field(default_factory=list)
    """A relay's signature over this one header that is still to be verified, if there is one."""
    charged: set[int] = field(default_factory=set)
    """Rows whose header was accepted moments ago without its blob; they are not charged again."""
    malformed: dict[int, Verdict] = field(default_factory=dict)
    """Verdicts on the inputs that have no row, by position in the input."""
    trusted: bool = False
    """The operator chose the client, by giving it a token or running it in the relay's process."""
    proofs_checked: bool = False
    """The rows were held after their KZG proofs had been paid for and verified."""
    borrows_sidecars: bool = True
    """A client's header may come without its sidecar if that is stored with another message."""
    unlisted: bool = False
    """History from a peer that the configuration does not list; it must be admitted too."""
    served_by: str = ""
    """The address of the relay whose history it is, if a catch-up has fetched it."""
    provenance: Provenance | None = None
    """Who has brought it, in a consortium."""
    own: bool = False
    """The relay has signed the messages itself, and pays itself no fee."""
    fresh: bool = False
    """A link has brought the messages soon after their commit, so they are passed on at once."""
    receipt_requests: Sequence[ReceiptRequest] = ()
    """The requests among its inputs that want replicas."""
    sent_ahead: ReceiptRequests | None = None
    """The receipt requests, once the cluster's peers have been sent all rows ahead of the sync."""
    user: str = ""
    """The end user whose budget it is charged to, as `Caller.holder` names it; empty for none."""
    excerpts: dict[ContentId, bytes] = field(default_factory=dict)
    """What partly erased packs have in place of their blobs. A peer's are unverified until the
    commit, which leaves only those that the relay may store."""

    def __len__(self) -> int:
        return len(self.headers)

    @property
    def input_count(self) -> int:
        """Its rows and its malformed inputs."""
        return len(self.headers) + len(self.malformed)

    @classmethod
    def joined(cls, batches: Sequence[Batch]) -> Batch:
        """Return the inputs of some batches in their order, with the flags of the first."""
        if len(batches) == 1:
            return batches[0]
        whole = batches[0].select(())
        whole.receipt_requests = [
            receipt_request for each in batches for receipt_request in each.receipt_requests
        ]
        for each in batches:
            if each.charged or each.malformed:
                rows, inputs = len(whole), whole.input_count
                whole.charged.update(rows + row for row in each.charged)
                whole.malformed.update((inputs + at, why) for at, why in each.malformed.items())
            whole.headers += each.headers
            whole.parents += each.parents
            whole.blobs += each.blobs
            whole.sidecars += each.sidecars
            whole.sources += each.sources
            whole.announcements += each.announcements
            whole.excerpts |= each.excerpts
        return whole

    @classmethod
    def from_items(
        cls,
        items: Iterable[PublishItem],
        *,
        trusted: bool = False,
        own: bool = False,
        user: str = "",
    ) -> Batch:
        """Decode what a client publishes."""
        batch = cls(trusted=trusted, own=own, user=user)
        for item in items:
            batch.add_published(item.header, item.blob, item.parent_id, item.sidecar)
        return batch

    @classmethod
    def from_history(cls, parent: NamespaceId, messages: Iterable[Served]) -> Batch:
        """Decode what another relay served of a namespace."""
        batch = cls()
        for message in messages:
            batch.add_served(parent, message)
        return batch

    def add_published(self, encoded: bytes, blob: bytes, parent: bytes, sidecar: bytes) -> None:
        """Decode and append a client's next input; ``parent`` and ``sidecar`` may be empty."""
        if parent and len(parent) != NAMESPACE_BYTES:
            self.refuse(reject(Code.INVALID_NAMESPACE, "parent_id must have 20 bytes"))
        elif (header := self._decode(encoded)) is not None:
            topic = NamespaceId(parent) if parent else header.namespace_id
            self.add(header, topic, blob, sidecar=sidecar or None)

    def add_served(self, parent: NamespaceId, message: Served, source: bytes = b"") -> None:
        """Decode and append the next input, which another relay has served."""
        if (header := self._decode(message.header)) is not None:
            # A relay that lacks the blob sends an empty one.
            blob = None if not message.blob and header.blob_len else message.blob
            self.add(header, parent, blob, sidecar=message.sidecar or None, source=source)
            if blob is None and message.excerpt:
                self.excerpts[header.content_id] = message.excerpt

    def _decode(self, data: bytes) -> MsgHeader | None:
        try:
            return MsgHeader.decode(data)
        except HeaderError as error:
            self.refuse(structure_verdict(Code(error.verdict_code)))
            return None

    def add(
        self,
        header: MsgHeader,
        parent: NamespaceId,
        blob: bytes | None = None,
        *,
        sidecar: bytes | None = None,
        source: bytes = b"",
        announcement: Announcement | None = None,
    ) -> None:
        """Append the next input as a row."""
        self.headers.append(header)
        self.parents.append(parent)
        self.blobs.append(blob)
        self.sidecars.append(sidecar)
        self.sources.append(source)
        self.announcements.append(announcement)

    def excerpt(self, row: int) -> bytes:
        """Return what a row has in place of its blob; empty if nothing."""
        return self.excerpts.get(self.headers[row].content_id, b"") if self.excerpts else b""

    def records(self, rows: Iterable[int]) -> int:
        """Return how many records some rows have; see `stated_records`."""
        count = 0
        for row in rows:
            blob = self.blobs[row]
            if blob and not blob.startswith(MARKER):
                count += 1
            else:
                count += stated_records(self.headers[row], blob, self.excerpt(row))
        return count

    def refuse(self, verdict: Verdict) -> None:
        """Record the verdict on the next input, which gets no row."""
        self.malformed[self.input_count] = verdict

    def inputs(self) -> Sequence[int | Verdict]:
        """Return, in the order of the input, the row of each or the verdict that it has instead."""
        if not self.malformed:
            return range(len(self.headers))
        rows = iter(range(len(self.headers)))
        return [self.malformed.get(at) or next(rows) for at in range(self.input_count)]

    def in_input_order(self, verdicts: Sequence[Verdict]) -> list[Verdict]:
        """Return one verdict for each input, given one for each row."""
        if not self.malformed:
            return list(verdicts)
        return [verdicts[each] if isinstance(each, int) else each for each in self.inputs()]

    def select(self, rows: Sequence[int]) -> Batch:
        """Return a batch of these rows alone."""
        return Batch(
            [self.headers[row] for row in rows],
            [self.parents[row] for row in rows],
            [self.blobs[row] for row in rows],
            [self.sidecars[row] for row in rows],
            [self.sources[row] for row in rows],
            [self.announcements[row] for row in rows],
            {new for new, row in enumerate(rows) if row in self.charged} if self.charged else set(),
            trusted=self.trusted,
            proofs_checked=self.proofs_checked,
            borrows_sidecars=self.borrows_sidecars,
            unlisted=self.unlisted,
            served_by=self.served_by,
            provenance=self.provenance,
            own=self.own,
            fresh=self.fresh,
            receipt_requests=self.receipt_requests,
            user=self.user,
            excerpts=self.excerpts.copy(),
        )

    def without(self, refused: Mapping[int, Verdict]) -> Batch:
        """Return a batch of the same inputs in which the ``refused`` rows count as malformed."""
        rest = self.select([row for row in range(len(self)) if row not in refused])
        for position, each in enumerate(self.inputs()):
            verdict = refused.get(each) if isinstance(each, int) else each
            if verdict is not None:
                rest.malformed[position] = verdict
        return rest


NO_MESSAGES: Final = Batch()
"""Shared by the commits that have completed or displaced nothing; never add to it."""


@dataclass(slots=True)
class Checked:
    """A validated batch. It must be committed, because its rates and fees are taken."""

    batch: Batch
    origin: Origin
    verdicts: list[Verdict]
    reserved: list[int]
    """The rows whose fee is reserved."""
    began_ns: int | None = None
    """When its validation began, Unix nanoseconds; None unless it is traced."""
    parts: list[int] = field(default_factory=list)
    """Has for each row the number of the batch from which it was `joined`, from 1; else empty."""

    @classmethod
    def joined(cls, parts: Sequence[Checked]) -> Checked:
        """Return the inputs of some batches of one origin in their order."""
        if len(parts) == 1:
            return parts[0]
        batch = Batch.joined([each.batch for each in parts])
        whole = cls(batch, parts[0].origin, [], [], parts[0].began_ns)
        for number, each in enumerate(parts, 1):
            whole.parts += [number] * len(each.verdicts)
            whole.reserved += [len(whole.verdicts) + row for row in each.reserved]
            whole.verdicts += each.verdicts
        return whole


@dataclass(slots=True)
class Commit:
    """What became of a batch; its accepted rows are durable."""

    batch: Batch
    origin: Origin
    verdicts: list[Verdict]
    """The final verdict on each row."""
    completed: Batch = NO_MESSAGES
    """The rows, stored earlier, whose blob or sidecar has arrived now."""
    displaced: Batch = NO_MESSAGES
    """The rows that have lost their slot on arrival, and are kept as displaced."""
    at_ms: int = 0
    """When it was written, Unix milliseconds."""
    stored: Batch = field(init=False)
    """The accepted rows."""

    def __post_init__(self) -> None:
        self.stored = self.batch
        if self.verdicts.count(ACCEPTED) < len(self.verdicts):
            rows = [row for row, verdict in enumerate(self.verdicts) if verdict.accepted]
            self.stored = self.batch.select(rows)
