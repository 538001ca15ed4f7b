"""`LogShipper`: signs and sends the records of a spool, while its process has the turn.

Theory of operation
-------------------
*Only the holder of the turn signs*, so all processes share one key and one sequence. It completes
the batch that an earlier holder has left before it begins another.
*A record leaves the spool when it is stored*, or when the relay refuses the record itself, as one
that is too large. That is counted in a notice. A refusal of the sender, for its token, the policy
or a budget, drops nothing: it may end, and the next process may have a better token.
*If no relay can say whether a message was stored*, its records go again, marked as repeated.
"""

import time
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final, cast

from luxrelay.base.os import fs
from luxrelay.base.os.system import FileLock
from luxrelay.bus import Code, SigningKey
from luxrelay.bus.records.fields import Row
from luxrelay.bus.records.pack import rows_of
from luxrelay.client.config import PublisherConfig
from luxrelay.client.connection import Connection
from luxrelay.client.core.lanes.lane import PublishLane
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.lanes.room import QueueTotals
from luxrelay.client.core.lanes.sender import SenderContext, guards_sequences
from luxrelay.client.core.topics import namespace_of
from luxrelay.client.io.connected_core import ConnectedCore
from luxrelay.client.logs.batch import BatchRecorder, SpoolBatch
from luxrelay.client.logs.destination import LogDestination
from luxrelay.client.logs.records import as_repeated, drop_notice, dropped_in
from luxrelay.client.logs.reports import ThrottledReport, report
from luxrelay.client.logs.spool import LogSpool
from luxrelay.client.logs.writer import SpoolWriter
from luxrelay.client.sender import sender_key
from luxrelay.errors import KeyFileError, PublishError

SPOOL_KEY: Final = "key.pem"
_BATCH_BYTES: Final = 512 * 1024
_STUCK_S: Final = 20.0
"""Time without progress after which the turn ends, since another process may have a valid token."""


@dataclass(frozen=True, slots=True)
class LogRoute:
    """A destination, with the secrets that it takes to publish there."""

    destination: LogDestination
    connection: Connection
    sender: SenderContext


def _is_unacceptable(message: QueuedMessage) -> bool:
    """Return whether the relay refuses the message itself, so that a retry would never succeed."""
    if (receipt := message.receipt) is None:
        return False
    if (budget := receipt.budget) is not None:
        is_huge = budget.unit == "bytes" and 2 * message.size_bytes > budget.limit
        return is_huge and message.count == 1 and budget.frees_in_ms is None
    return receipt.code in {Code.BLOB_TOO_LARGE, Code.RATE_LIMITED, Code.ERASED}


class LogShipper:
    """Signs and sends the records of a log spool while its process has the turn.

    It runs on one event loop, and connects at its first batch.
    """

    def __init__(self, route: LogRoute, spool: LogSpool, writer: SpoolWriter) -> None:
        self._route, self._spool, self._writer = route, spool, writer
        key_file = route.destination.key_file
        recorder = partial(BatchRecorder, durably=self._syncs_batches, key_file=key_file)
        self._sender = replace(route.sender, recorder=recorder, key_is_new=False, slow_until={})
        self._own_key: SigningKey | None = None
        self._core: ConnectedCore | None = None
        self._lane: PublishLane | None = None
        self._batch: SpoolBatch | None = None
        self._turn: FileLock | None = None
        self._request_stamp = self._progress_stamp = 0
        self._trouble = ""
        self._report_refusal = ThrottledReport()
        self.refused_at = 0.0
        """When an attempt last failed for a reason that waiting does not remove."""
        self.is_behind = False
        """The last batch was full."""

    @property
    def progress_at(self) -> float:
        """When a relay last gave a message its outcome."""
        return self._sender.progress_at

    @property
    def trouble(self) -> str:
        """Why the last attempt stored nothing; any thread may ask."""
        return (lane.trouble if (lane := self._lane) else "") or self._trouble

    @property
    def has_turn(self) -> bool:
        """Whether this process ships the records of all."""
        return self._turn is not None

    @property
    def is_asked_to_yield(self) -> bool:
        """Whether another process has records that only it can ship."""
        return self._spool.request_stamp() != self._request_stamp

    async def take_turn(self) -> bool:
        """Return whether this process may ship now."""
        if self._turn is None:
            try:
                self._turn = self._spool.lock_turn()
            except OSError as error:
                if not self._writer.has_memory:
                    self._trouble = f"the spool cannot be locked: {error.strerror}"
                return self._writer.has_memory
            if self._turn is None:
                if self._writer.has_memory:
                    self._spool.ask_for_turn()
                return False
            if self._spool.progress_stamp() != self._progress_stamp:
                await self._end_lane()  # another process has continued the sequence
        self._request_stamp = self._spool.request_stamp()
        return True

    def end_turn(self) -> None:
        """Let other processes ship, unless a batch is under way that could not be saved."""
        if self._turn is not None and self._batch is None:
            self._spool.sweep()
            self._release()

    def _release(self) -> None:
        if (turn := self._turn) is not None:
            self._turn, self._progress_stamp = None, self._spool.progress_stamp()
            turn.release()

    async def ship(self) -> bool | None:
        """Ship the next records; return whether there were any, or None after a failure."""
        try:
            return await self._ship()
        except Exception as error:  # noqa: BLE001 - the records stay, and the queue tries again
            lane = self._lane
            cause = lane.failure if lane and lane.failure else error
            is_stuck = lane is not None and lane.gave_up and lane.failure is None
            await self._end_lane()
            self._leave_batch()
            if not is_stuck:
                self._trouble = " ".join(str(cause).split()) or repr(cause)
                topic = self._route.destination.topic
                self._report_refusal(f"log records for {topic} stay queued: {self._trouble}")
                self.refused_at = time.monotonic()
            return None

    def _leave_batch(self) -> None:
        """Leave an unfinished batch to whoever has the turn next, if the disk takes it."""
        if (batch := self._batch) is None:
            return
        if self._turn is not None and batch.state is not None and not batch.ends:
            with suppress(OSError):
                if SpoolBatch.left_in(batch.folder) is None:
                    batch.move_to(self._spool)
                    self._writer.shipped(batch.memory_size)
                    batch.memory_size = 0
        if not batch.is_private:
            self._batch = None

    async def _ship(self) -> bool:
        folder, has_turn = self._spool.folder, self._turn is not None
        if batch := self._batch or (SpoolBatch.left_in(folder) if has_turn else None):
            await self._end_lane()
            if batch is self._batch:
                await self._send(batch, [])
            elif self._spool.has_stored(batch.ends, or_lost=False):
                batch.delete()  # its process was killed after storing the batch, before deleting it
            else:
                await self._resume(batch)
            return True
        # Read before the files, because records in memory are newer than this process's files.
        has_memory = self._writer.has_memory
        rows, ends = self._spool.read(_BATCH_BYTES) if has_turn else ([], {})
        self.is_behind = sum(len(x) + len(y) for x, y in rows) >= _BATCH_BYTES
        if rows:
            await self._send(SpoolBatch(folder, ends), rows)
        if has_memory and not self.is_behind:
            self._open_lane()  # before the records leave the memory, because this may fail
            rows, size = self._writer.take_memory(_BATCH_BYTES)
            if rows:
                await self._send(SpoolBatch(folder, memory_size=size), rows)
            self.is_behind = size >= _BATCH_BYTES
        return bool(rows)

    async def _resume(self, batch: SpoolBatch) -> None:
        """Send a batch from the spool's file: the same bytes, unless key or topic have changed."""
        assert batch.state is not None
        lane = self._open_lane().courier.backlog.signer.namespace_id
        if batch.state.get("lane") == lane.hex():
            await self._send(batch, [])
        else:
            await self._send(SpoolBatch(batch.folder, batch.ends), batch.rows_to_sign_again())

    async def _send(self, batch: SpoolBatch, rows: list[Row]) -> None:
        lane = self._open_lane()
        recorder = cast("BatchRecorder", lane.courier.recorder)
        self._batch = recorder.batch = batch
        if batch.state is not None:
            lane.courier.backlog.restore(batch.state)
            for message in lane.courier.backlog.unfinished():
                if not message.header:  # without a number, the lane would warn at each refusal
                    message.number = 1
        while rows or lane.courier.backlog:
            lane.take([*rows])
            await lane.drain()
            rows = self._resolve(lane)
        recorder.end_batch()
        self._batch, self._trouble = None, ""
        self._spool.mark_stored(batch.ends)
        batch.delete()
        self._writer.shipped(batch.memory_size)

    def _resolve(self, lane: PublishLane) -> list[Row]:
        """Return the records to send for the messages that are not stored.

        Raises:
            PublishError: the relay has refused the sender; the messages stay in the batch.
        """
        backlog, topic, again = lane.courier.backlog, lane.topic, list[Row]()
        for message in backlog.failed:
            if message.outcome == "refused" and not _is_unacceptable(message):
                assert message.receipt is not None
                is_absent = message.receipt.code == Code.INVALID_NAMESPACE
                remedy = "add a [[namespace]] for the topic" if is_absent else "fix the cause"
                hint = f"{remedy}, and they are sent again automatically"
                raise PublishError(f"the relay refuses them: {message.receipt.reason}", hint=hint)
        messages, backlog.failed, backlog.parked = backlog.failed + backlog.parked, [], []
        for message in messages:
            rows = rows_of(message.clear_payload) or []
            why = message.receipt.reason if message.receipt else ""
            is_erased = message.receipt is not None and message.receipt.code == Code.ERASED
            if message.outcome == "refused" and len(rows) > 1 and not is_erased:
                # A later message is stored, so this pack cannot be split in place. Pack its records
                # again.
                again += rows
            elif message.outcome == "refused" or is_erased:
                counts = list(map(dropped_in, rows))
                count = sum(each or 1 for each in counts)
                # The refused message had only drop notices, and another notice would be refused
                # too.
                if all(counts):
                    report(f"{count} log records for {topic} were dropped: {why}")
                else:
                    again.append(drop_notice(count, why))
            else:  # the outcome is unknown, or another user of the key has taken the sequence
                again += map(as_repeated, rows)
        return again

    def _open_lane(self) -> PublishLane:
        if self._lane is None:
            route, sender, topic = self._route, self._sender, self._route.destination.topic
            if self._core is None:
                self._core = ConnectedCore(route.connection)
                if route.destination.owner:
                    self._core.name_owners({topic: bytes.fromhex(route.destination.owner)})
            if not route.destination.sender:
                sender.key = self._spool_key()
            sender.config = PublisherConfig(wait_s=_STUCK_S, remember=self._turn is not None)
            sender.queue = QueueTotals()
            self._lane = PublishLane(self._core, sender, topic, namespace_of(topic))
        return self._lane

    def _syncs_batches(self) -> bool:
        """Asked for each batch, because the default is known only once a relay has answered."""
        assert self._core is not None
        return guards_sequences(self._sender.replicas_where(self._core.announced_replicas()))

    def _spool_key(self) -> SigningKey:
        """Return the spool's key; if it can have none, a key of this process."""
        if self._turn is not None:
            path = self._spool.folder / SPOOL_KEY
            with suppress(OSError):  # no warning: `LogSpool.create` closes the folder too
                path.chmod(0o600)
            try:
                return sender_key(path)
            except KeyFileError as error:
                # Without the file the disk is full, which the writer reports.
                if self._own_key is None and fs.exists(path):
                    report(f"{path}: {error.what}; this process uses a signing key of its own")
        self._own_key = self._own_key or SigningKey.generate()
        return self._own_key

    async def _end_lane(self) -> None:
        if (lane := self._lane) is not None:
            self._trouble = self.trouble
            await lane.stop()
            self._lane = None

    async def close(self) -> tuple[list[Row], int]:
        """End; return the records that no file has, and how many of them a relay may have."""
        try:
            await self._end_lane()
            self._leave_batch()
            self.end_turn()
        finally:
            self._release()
        if self._core is not None:
            await self._core.aclose()
        if (batch := self._batch) is None or batch.ends:
            return [], 0
        signed, unsigned = batch.rows()
        return signed + unsigned, len(signed)
