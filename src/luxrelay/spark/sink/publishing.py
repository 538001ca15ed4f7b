"""Publishes the messages of one task, through one client."""

import logging
from asyncio import CancelledError
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple, cast

from luxrelay.bus import Code, FeePayer, SigningKey, TFHECiphertext
from luxrelay.bus.prepaid import PrepaidPayer
from luxrelay.bus.records.envelope import MessageEnvelope
from luxrelay.client import Client, Connection, PublisherConfig
from luxrelay.client.arrow.records import RecordColumns, pending_of
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.client.core.relay_choice import may_retry
from luxrelay.errors import ClientRefusedError, ClientUnreachableError, PolicyError, PublishError
from luxrelay.spark.sink.options import WHERE
from luxrelay.spark.sink.unpublishable import REMEDY, Unpublishable

CHUNK_ROWS: Final = 16_384
CHUNK_BYTES: Final = 8 * 1024 * 1024
"""Rows are sorted by topic in chunks of this size, so that mixed topics still go in batches.

`RecordColumns` count as one row, so that the end of a chunk cuts few packs short."""
_FINAL: Final[dict[int, str]] = {
    Code.INVALID_NAMESPACE: "the relay does not carry the topic",
    Code.POLICY_VIOLATION: "the topic's policy forbids it",
    Code.BLOB_TOO_LARGE: "its payload is larger than the relay takes",
    Code.ERASED: "an operator has erased it",
    Code.TABLE_FULL: "the topic's table is full",
}
"""Refusals that another attempt would meet again."""


class MessageContent(NamedTuple):
    """The content of one message."""

    payload: bytes
    ciphertext: TFHECiphertext | None
    envelope: MessageEnvelope | None = None
    envelope_bytes: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Sender:
    """The key, relay and timeouts with which a task publishes."""

    key: SigningKey
    relay: Connection
    config: PublisherConfig
    fee: PrepaidPayer | FeePayer | None
    replicas: int | None
    trusted_relays: tuple[str, ...]
    open_s: float
    """Seconds to wait for a relay that is away when the client opens, beyond the usual few."""
    pack: bool | None = None
    encrypted: bool = False
    """The job has encrypted the payloads, for whichever topic."""
    owners: tuple[tuple[str, bytes], ...] = ()

    def open(self) -> Client:
        """Return an open client."""
        try:
            return self._client(self.relay)
        except (ClientUnreachableError, ClientRefusedError) as error:  # a proxy answers 502
            left_s = self.open_s - self.relay.connect_s
            if left_s <= 0 or not may_retry(error):
                raise
            logging.getLogger("luxrelay.archive").warning(
                "%s: %s: %s; retrying for up to %g s", WHERE, error.where, error.what, left_s
            )
        return self._client(replace(self.relay, connect_s=left_s))

    def _client(self, relay: Connection) -> Client:
        return Client(
            relay,
            key=self.key,
            config=self.config,
            fee=self.fee,
            replicas=self.replicas,
            trusted_relays=self.trusted_relays,
            pack=self.pack,
            encrypted=["**"] if self.encrypted else [],
            owners=dict(self.owners),
        )


def publish(
    sender: Sender,
    messages: Iterable[tuple[str, MessageContent | RecordColumns]],
    invalid: Unpublishable,
) -> None:
    """Return once a relay has stored every message; those of one topic keep their order.

    Raises:
        LuxRelayError: a message was refused and is not to be skipped, or the relay was away for too
            long.

    """
    client = sender.open().__enter__()
    try:
        for topic, rows in _by_topic(messages):
            waiting = deque(_as_pending(rows))
            _past_refusals(partial(_send, client, topic, waiting), invalid, waiting)
        _past_refusals(client.flush, invalid)
    except BaseException:
        # Spark runs a failed task again as a whole, so nothing waits for what is still queued.
        client.__exit__(CancelledError, CancelledError(), None)
        raise
    client.close()


def _as_pending(
    rows: Iterable[MessageContent | RecordColumns],
) -> Iterator[MessageContent | PendingRecords]:
    for kind, parts in groupby(rows, type):
        if kind is RecordColumns:
            yield from pending_of(cast("list[RecordColumns]", list(parts)))
        else:
            yield from cast("Iterator[MessageContent]", parts)


def _send(client: Client, topic: str, rows: deque[MessageContent | PendingRecords]) -> None:
    """Queue rows; after an error, those that are left."""
    while rows:
        if isinstance(row := rows[0], PendingRecords):
            client._send_records(topic, row)  # noqa: SLF001  no user has cells
        elif (envelope := row.envelope) is None:
            client.send(topic, row.payload, ciphertext=row.ciphertext)
        else:
            client.send(
                topic,
                row.payload,
                ciphertext=row.ciphertext,
                attributes=envelope.attributes,
                id=envelope.id,
                delay_s=envelope.delay_ms / 1000,
                key=envelope.key,
                deleted=envelope.deleted,
            )
        rows.popleft()


def _past_refusals(
    call: Callable[[], None],
    invalid: Unpublishable,
    waiting: Sequence[MessageContent | PendingRecords] = (),
) -> None:
    """Call again after each refusal that is the row's own, where such rows are skipped."""
    while True:
        try:
            return call()
        except PublishError as error:
            if error.verdict_code not in _FINAL or not error.payloads:
                raise
            # The client itself has refused, as for a missing owner: the job is wrong, not the row.
            if isinstance(error.__cause__, PolicyError):
                raise
            if not invalid.skip:
                error.hint = f"{error.hint}; {REMEDY}".lstrip("; ")
                raise
            refused = len(error.payloads)
            # A single row that was at hand is among them, and is sent again.
            if error.withdrawn and not isinstance(waiting[0], PendingRecords):
                refused -= 1
            invalid.take(error.topics[0], _FINAL[error.verdict_code], "", refused)


def _by_topic(
    messages: Iterable[tuple[str, MessageContent | RecordColumns]],
) -> Iterator[tuple[str, list[MessageContent | RecordColumns]]]:
    chunk: dict[str, list[MessageContent | RecordColumns]] = defaultdict(list)
    rows = size = 0
    for topic, row in messages:
        chunk[topic].append(row)
        rows += 1
        if isinstance(row, RecordColumns):
            size += row.size_bytes
        else:
            size += len(row.payload) + row.envelope_bytes
            size += len(row.ciphertext.data) if row.ciphertext else 0
        if rows >= CHUNK_ROWS or size >= CHUNK_BYTES:
            yield from chunk.items()
            chunk, rows, size = defaultdict(list), 0, 0
    yield from chunk.items()
