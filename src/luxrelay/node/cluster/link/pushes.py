"""`Push`: the messages of one commit as one peer gets them; no I/O."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Final, NamedTuple

from luxrelay.bus import MessageId, NamespaceId
from luxrelay.bus.proofs.storage_receipt import NONCE_BYTES
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.wire import Entry
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.receipt_requests import ReceiptRequests, ToSign

_COMMIT_BYTES_MAX: Final = wire.FRAME_BYTES_MAX // 2
"""Leaves room for the receipt requests."""
_UNASKED: Final = ToSign(bytes(NONCE_BYTES), (), shared=False)


class TopicFraming(NamedTuple):
    """How the messages of a topic go to one peer."""

    field: bytes
    """See `wire.topic_field`."""
    payload_max: int
    """Larger payloads are left out."""

    def packed(
        self, header: bytes, blob: bytes | None, sidecar: bytes | None, excerpt: bytes = b""
    ) -> bytes:
        """Return the fields of a message."""
        if excerpt and self.payload_max:  # the peer could not fetch it
            return wire.packed_message(self.field, header, b"", excerpt)
        blob, sidecar, most = blob or b"", sidecar or b"", self.payload_max
        return wire.packed_message(
            self.field,
            header,
            blob if len(blob) <= most else b"",
            sidecar if len(sidecar) <= most else b"",
        )


class Payload(NamedTuple):
    """A blob or sidecar that is left out of a frame, and may be sent ahead of it in pieces."""

    field: int
    """See `wire.payload_field`."""
    data: bytes


class Push(NamedTuple):
    """The body of one frame that a link sends to the peer."""

    at: float
    """When it was committed."""
    entries: Sequence[Entry]
    message_ids: Sequence[MessageId]
    messages: bytes
    receipt_requests: ReceiptRequests | None = None
    receipt_requests_field: bytes = b""
    payloads: Sequence[Payload] = ()

    @property
    def payload_bytes(self) -> int:
        """The size of its ``payloads``."""
        return sum([len(each.data) for each in self.payloads]) if self.payloads else 0

    @property
    def is_awaited(self) -> bool:
        """Whether a request waits for its receipts."""
        return self.receipt_requests is not None and not self.receipt_requests.over


def pushes_of(
    batch: Batch,
    rows: Sequence[int],
    terms: Mapping[NamespaceId, TopicFraming],
    now: float,
    *,
    in_pieces: bool = False,
) -> list[Push]:
    """Return the frames for some rows of a commit; more than one only if they do not fit.

    With ``in_pieces``, lanes with large payloads get frames of their own, after the others.
    """
    large: dict[int, dict[bool, bytes]] = {}
    for row in rows if in_pieces else ():
        if most := terms[batch.parents[row]].payload_max:
            for is_sidecar, data in (False, batch.blobs[row]), (True, batch.sidecars[row]):
                if data and len(data) > most:
                    large.setdefault(row, {})[is_sidecar] = data
    if not large:
        return _pushes(batch, rows, terms, now, large)
    lanes = {batch.headers[row].namespace_id for row in large}
    first, last = list[int](), list[int]()
    for row in rows:
        (last if batch.headers[row].namespace_id in lanes else first).append(row)
    return _pushes(batch, first, terms, now, {}) + _pushes(batch, last, terms, now, large)


def _pushes(
    batch: Batch,
    rows: Sequence[int],
    terms: Mapping[NamespaceId, TopicFraming],
    now: float,
    large: Mapping[int, Mapping[bool, bytes]],
) -> list[Push]:
    headers, parents = batch.headers, batch.parents
    packed = [
        terms[parents[row]].packed(
            headers[row].encode(), batch.blobs[row], batch.sidecars[row], batch.excerpt(row)
        )
        for row in rows
    ]
    sizes = list(map(len, packed))
    for at, row in enumerate(rows if large else ()):
        sizes[at] += sum(map(len, large.get(row, {}).values()))
    return [
        Push(
            now,
            [Entry.of(parents[row], headers[row]) for row in rows[part]],
            [headers[row].message_id for row in rows[part]],
            b"".join(packed[part]),
            payloads=[
                Payload(wire.payload_field(at, sidecar=is_sidecar), data)
                for at, row in enumerate(rows[part] if large else ())
                for is_sidecar, data in large.get(row, {}).items()
            ],
        )
        for part in parts_of(sizes, _COMMIT_BYTES_MAX)
    ]


def is_whole(batch: Batch, row: int) -> bool:
    """Return whether a row has its blob or an excerpt, and its sidecar."""
    lacks_sidecar = batch.headers[row].tfhe_sidecar is not None and batch.sidecars[row] is None
    return (batch.blobs[row] is not None or bool(batch.excerpt(row))) and not lacks_sidecar


def with_receipts(push: Push, receipt_requests: ReceiptRequests, relay: str) -> Push:
    """Return a push that asks its peer to sign for the requests whose messages it has all."""
    places = {each.content_id: at for at, each in enumerate(push.entries)}
    listed: list[list[int]] = []
    for receipt_request in receipt_requests.receipt_requests:
        rows = [places[each] for each in receipt_request.ids if each in places]
        asked = len(rows) == len(receipt_request.ids) and relay in receipt_request.counted
        listed.append(rows if asked else [])
        if asked:
            receipt_request.awaited.add(relay)
    statements = receipt_requests.statements
    # The others keep their places, but they may be of topics that the peer must not know of.
    pairs = zip(statements.receipt_requests, listed, strict=True)
    field = wire.receipt_requests_field(
        statements.seed, [(x if at else _UNASKED, at) for x, at in pairs]
    )
    return (
        push._replace(receipt_requests=receipt_requests, receipt_requests_field=field)
        if any(listed)
        else push
    )


def parts_of(sizes: Sequence[int], size_bytes: int) -> Iterator[slice]:
    """Yield the runs of messages that share a frame; a larger message has one of its own."""
    first = used = 0
    for at, each in enumerate(sizes):
        if at > first and (used + each > size_bytes or at - first == wire.MESSAGES_MAX):
            yield slice(first, at)
            first, used = at, 0
        used += each
    if sizes:
        yield slice(first, len(sizes))
