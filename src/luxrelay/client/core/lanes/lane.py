"""`PublishLane`: the queue of one sender's messages to one topic, and those who wait for it.

A task drives the `Courier` while there are messages, and goes on trying while the relays are away:
only the callers' waits have an end. A second task signs the next batch meanwhile. An idle lane has
no task, timer or descriptor. Application threads queue through its `SendBuffer`.
"""

import math
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from itertools import groupby
from operator import attrgetter
from typing import Any, Final, cast

from luxrelay.bus import Code, MsgHeader, NamespaceId, TFHECiphertext
from luxrelay.bus.constants import HASH_BYTES, MAX_BLOB_BYTES
from luxrelay.bus.crypto.kzg_blob import attach_proofs
from luxrelay.bus.model.pacing import MIN_BYTES_PER_S
from luxrelay.bus.records.fields import Row, plain_blob
from luxrelay.bus.records.pack import PACK_BYTES_MAX
from luxrelay.bus.sidecar import TFHESidecar
from luxrelay.bus.verdict import Receipt
from luxrelay.client.core.activity import (
    LOG,
    Activity,
    FairSemaphore,
    Signal,
    interrupted,
    not_open,
    raises_to_application,
)
from luxrelay.client.core.backoff import WAIT_S
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.envelope import arguments_of, blob_of
from luxrelay.client.core.lanes.buffer import NO_ROOM, SendBuffer
from luxrelay.client.core.lanes.courier import Courier
from luxrelay.client.core.lanes.packing import PACE_S
from luxrelay.client.core.lanes.pending import DelayedRow, PendingRecords, Sendable
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.client.core.lanes.room import QueueShare
from luxrelay.client.core.lanes.sender import PublisherStats, SenderContext
from luxrelay.client.core.proof_file import provable
from luxrelay.client.values import checked_payload
from luxrelay.errors import (
    CATALOGUE,
    BusArgumentError,
    ClientArgumentError,
    LuxRelayError,
    PolicyError,
    PublishError,
    ReplicationError,
)

_NOT_QUEUED: Final = "the message of this call was not queued, and is the last of the payloads"
_STILL_QUEUED: Final = (
    "they stay queued: call flush() to wait again, and do not publish them a second time"
)
_CLOSING: Final = "closing gives them up, and its error has their payloads"
KEPT_IN_OUTBOX: Final = (
    "each unanswered message is kept in the outbox and will be sent by the next run with this "
    "signing key, so publishing it again makes a duplicate"
)
_WITHDRAWN: Final = "any relay that got it says that it has not stored it: publish it again"
_IN_DOUBT: Final = "send them a second time only if a duplicate is harmless"
_OVERTIME_S: Final = 0.25
"""Most time, and a tenth of a call's timeout, for the answer that is under way at its end."""
_IN_TRANSIT_S: Final = MAX_BLOB_BYTES / MIN_BYTES_PER_S
"""Most time for which moving bytes or busy refusals count as progress while nothing is stored."""
_DRAFTS_AT_ONCE: Final = 16
"""Signatures between two turns of the event loop, which has the request to write."""
_WANTED_EVERY_S: Final = 0.25
_IDLE_S: Final = 1.0
"""Seconds without messages after which the stored ones leave the state file, and the task ends."""


class PublishLane(Activity):
    """Publishes in order and once.

    Args:
        core: The client.
        sender: The key and its settings.
        topic: The content topic; empty if only ``parent`` is known.
        parent: The topic's namespace id.
        starts: For one of a client's many lanes: limits how many look for their end at once. Such
            a lane outlives a refusal of its token. Any other ends with it.
    """

    def __init__(
        self,
        core: ClientCore[Any],
        sender: SenderContext,
        topic: str,
        parent: NamespaceId,
        starts: FairSemaphore | None = None,
    ) -> None:
        super().__init__(core)
        self._core, self._sender, self._starts = core, sender, starts
        self.topic, self._name = topic or parent.hex(), topic
        self._courier = Courier(
            core, sender, topic, parent, settled=self._settled, departing=self._departing
        )
        self._backlog = self._courier.backlog
        self.id: NamespaceId = self._backlog.signer.namespace_id
        self._arrivals = Signal(core.runtime)
        self._counts: Counter[str] = Counter()
        self._share = QueueShare(sender.queue, sender.config)
        self.buffer = NO_ROOM
        """Application threads put the payloads of `send` there, and call `send` if that fails."""
        self._wake_from_thread: Callable[[], None] | None = None
        """Set by the first `send`; a lane that only publishes needs no buffer."""
        self._paced_until = 0.0
        """When the next request may begin, while the lane packs."""
        self._unreported: QueuedMessage | None = None
        """The first failed message of `send`; the application's next call raises for it."""
        self._unwanted: list[QueuedMessage] = []
        """Left in the queue by calls of `publish` with ``wanted``."""
        self._denial: LuxRelayError | None = None
        """Why the last messages were given up together."""
        self.last_error: Callable[[], PublishError | None] = lambda: None
        """A weak reference: the error's traceback would keep a client that the caller dropped."""
        self._numbered = 0
        self._closing = False
        self._warning = ""
        self.gave_up = False
        """A caller's wait has run out since the last outcome, so closing does not wait again."""
        self._working = self._drafting = self._watching = False
        """Whether `_work`, `_sign_ahead` and `_watch_holders` are running."""

    @property
    def stats(self) -> PublisherStats:
        """Counts of the messages so far, by outcome."""
        backlog, courier = self._backlog, self._courier
        in_flight = courier.submitter.in_flight
        unanswered = sum(x.count for x in tuple(backlog.signed) if x.in_doubt or x in in_flight)
        return PublisherStats(
            **self._counts,
            unanswered=unanswered + sum(each.count for each in backlog.parked),
            queued=backlog.records + len(self.buffer) - unanswered,
            retries=courier.retries,
            last_seq=courier.end.last_seq,
        )

    @property
    def courier(self) -> Courier:
        """The lane's courier, for a caller that keeps the lane's record and failures itself."""
        return self._courier

    @property
    def trouble(self) -> str:
        """Why the last attempt stored nothing, if it has ended."""
        return self._courier.trouble

    @property
    def is_idle(self) -> bool:
        """Whether it has no task, and nothing to send or to report."""
        backlog = self._backlog
        return not (self._tasks or self.buffer or backlog or backlog.failed or backlog.parked)

    async def open(self) -> None:
        """Find the end of the lane, and send what an earlier run has left.

        Without this call, the lane starts with its first message and waits for a relay as long.
        """
        courier = self._courier
        courier.join_network()
        await self._core.first(courier.review_any)
        await courier.find_end_of_lane()
        self._wake()
        if courier.recorder.outbox is None:
            hint = "they belong to an earlier run and stay in the state file"
            await self._until(lambda: not self._backlog, hint)
            return
        with self._runtime.timeout(self._core.failover_s):  # an unasked record fails no opening
            while self._backlog and self.failure is None:
                await self._changes.wait()

    async def stop(self) -> None:
        """End the tasks, write the last record and release the files."""
        self.seal()
        await super().stop()
        await self._courier.recorder.close()

    # The application's calls.

    async def publish(
        self,
        payload: bytes,
        ciphertext: TFHECiphertext | None = None,
        wait_s: float | None = None,
        *,
        wanted: Callable[[], bool] | None = None,
        timeout_s: float | None = None,
    ) -> Receipt:
        """Queue a payload and return its receipt; ``wait_s`` replaces the sender's.

        With ``wanted``, the wait also ends when that returns False, and closing does not wait for
        a message that this call has left in the queue. ``timeout_s`` limits the whole call,
        progress or not, and then withdraws the message if it can.
        """
        due = math.inf
        if timeout_s is not None:
            due, wait_s = self._runtime.now() + timeout_s, math.inf
        message = await self._queue(payload, ciphertext, wait_s, due)
        message.awaited = True
        try:
            await self._until(lambda: bool(message.outcome), _STILL_QUEUED, wait_s, wanted, due)
            if timeout_s is not None and not message.outcome:
                await self._time_out(message, timeout_s)
            if message.outcome != "stored":
                error = await self._refusal(message, due)
                error.withdrawn = message.outcome == "refused"
                raise self._give_back(error, [message])
        finally:
            message.awaited = False
            if wanted is not None and not message.outcome:
                self._unwanted = [x for x in (*self._unwanted, message) if not x.outcome]
        assert message.receipt is not None
        header, network = MsgHeader.decode(message.header), self._backlog.signer._bound_network  # noqa: SLF001
        is_encrypted = message.clear is not None
        blob = message.payload if is_encrypted or message.is_pack else payload
        return provable(
            message.receipt, header, blob, self._name, network, is_encrypted=is_encrypted
        )

    async def _time_out(self, message: QueuedMessage, timeout_s: float) -> None:
        """Raise, unless the request that is under way gives the message an outcome just now."""
        courier, overtime_s = self._courier, min(_OVERTIME_S, timeout_s / 10)
        until = self._runtime.now() + overtime_s
        while not (withdrawn := courier.withdraw(message)):
            if not courier.has_batch or self._runtime.now() >= until:
                break
            await self._changes.wait(overtime_s / 10)
            if message.outcome:
                return
        what, why = f"within {timeout_s:g} s", courier.trouble or "no answer"
        if not withdrawn:
            self.gave_up = True
            if courier.submitter.shortfall is not None:
                raise self._too_few_copies(courier.submitter.shortfall, _STILL_QUEUED, what)
            what = f"the message was not confirmed {what}, and may still be stored: {why}"
            raise self._error(what, _STILL_QUEUED)
        self._counts["refused"] += 1
        self._count()
        self._changes.notify()
        if message.header:  # or a later run would send it
            await self._record()
        error = self._error(
            f"the message was not stored {what}, and is withdrawn: {why}", _WITHDRAWN
        )
        error.withdrawn = True
        raise self._give_back(error, [message])

    async def _record(self) -> None:
        """Write the record in a task of the lane, where a caller's cancellation cannot cut it."""
        written = False

        async def write() -> None:
            nonlocal written
            await self._courier.recorder.record()
            written = True
            self._changes.notify()

        self._spawn(write)
        await self._until(lambda: written, _STILL_QUEUED, math.inf)

    async def send(
        self,
        payload: Sendable,
        ciphertext: TFHECiphertext | None = None,
        wait_s: float | None = None,
    ) -> None:
        """Queue a payload, unless an earlier one has failed; ``wait_s`` replaces the sender's."""
        if self._unreported is not None:
            await self._raise_earlier(blob_of(payload))
        if isinstance(payload, tuple):
            await self._queue_records(PendingRecords.of_rows([payload]), wait_s)
        elif isinstance(payload, DelayedRow):
            await self._queue_records(
                PendingRecords.of_rows([payload.row], payload.delay_ms), wait_s
            )
        else:
            await self._queue(payload, ciphertext, wait_s)
        if self._wake_from_thread is None and not self._sender.kzg:
            self._wake_from_thread = self._runtime.from_any_thread(self._collect)
            self._collect()

    async def send_records(
        self, pending: PendingRecords, wait_s: float | None = None, *, packs: bool = True
    ) -> None:
        """Queue records as `send` would one by one; after an error ``pending`` has the rest.

        Without ``packs``, each becomes a plain message at once.
        """
        backlog = self._backlog
        while pending:
            if self._unreported is not None:
                await self.raise_failed()
            if not packs:
                await self._queue(plain_blob(pending.first_row, pending.delay_ms), None, wait_s)
                pending.drop(1)
                continue
            await self._wait_for_room(pending.sizes[0] + backlog.row_bytes, wait_s)
            count_max, bytes_max = self._share.grant(is_packing=backlog.packing.is_on)
            self._add_records(
                pending.take(pending.fitting(count_max, bytes_max, backlog.row_bytes))
            )
            self._wake()
            self._count()

    async def _raise_earlier(self, blob: bytes) -> None:
        """Raise for the messages that have failed, and give a blob back with them."""
        try:
            await self.raise_failed()
        except PublishError as error:
            # Not queued: a program that calls again after the error would publish it twice.
            error.withdrawn = True
            error.hint = f"{error.hint}; {_NOT_QUEUED}".lstrip("; ")
            self._give_back(error, [QueuedMessage(blob, kzg=False)])
            raise

    async def _queue_records(self, pending: PendingRecords, wait_s: float | None) -> None:
        await self._wait_for_room(self._backlog.size_of(pending), wait_s)
        self._add_records(pending)
        self._wake()
        self._count()

    async def drain(self) -> None:
        """Wait until every message has an outcome."""
        await self._until(self._is_empty, _STILL_QUEUED)

    async def raise_failed(self) -> None:
        """Return to the application the failed messages for which no `publish` waits."""
        if failed := self._unclaimed():
            error = await self._refusal(self._unreported or failed[0])
            self._unreported = None
            raise self._give_back(error, self._unclaimed())

    def hurry(self) -> None:
        """Begin the next request as soon as possible, because a caller waits."""
        self._paced_until = 0.0
        self._arrivals.notify()

    def take(self, payloads: list[Sendable]) -> None:
        """Queue payloads whose number and size the caller has limited."""
        self._add_all(payloads)
        self._wake()
        self._count()

    def warn_of_unsent(self) -> None:
        """Log what is queued, if anything: it will not be flushed."""
        if self._backlog or self.buffer:
            words = "the publisher of %s is closing without a flush: %s"
            LOG.warning(words, self.topic, self.stats)

    def has_queued(self) -> bool:
        """Return whether it has messages that it is still trying to store."""
        return self.failure is None and not self._is_empty()

    def _is_empty(self) -> bool:
        if self._wake_from_thread is not None:
            self._count()
        return not self._backlog

    def _is_flushed(self) -> bool:
        return len(self._backlog) <= sum(not each.outcome for each in self._unwanted)

    def _add_all(self, payloads: Sequence[Sendable | PendingRecords]) -> None:
        for kind, items in groupby(payloads, type):
            if kind is PendingRecords:
                for pending in items:
                    self._add_records(cast("PendingRecords", pending))
            elif kind is tuple:
                self._add_records(PendingRecords.of_rows(cast("list[Row]", list(items))))
            elif kind is DelayedRow:
                delayed = cast("Iterator[DelayedRow]", items)
                for delay_ms, same in groupby(delayed, attrgetter("delay_ms")):
                    self._add_records(PendingRecords.of_rows([each.row for each in same], delay_ms))
            else:
                for payload in items:
                    self._add(QueuedMessage(cast("bytes", payload)))

    def _add(self, message: QueuedMessage) -> None:
        message.number = self._numbered + 1
        self._numbered += message.count
        self._backlog.add(message)

    def _add_records(self, pending: PendingRecords) -> None:
        self._sender.note_sent(len(pending), self._runtime.now())
        first = self._numbered + 1
        self._numbered += len(pending)
        self._backlog.add_records(pending, first)

    def _collect(self) -> None:
        """Move what application threads have queued to the backlog."""
        if self._wake_from_thread is not None:
            self._count()

    def _count(self) -> None:
        """Empty the buffer, enter the backlog in the queue's totals, and offer the room left."""
        backlog = self._backlog
        if self.buffer is not NO_ROOM:
            payloads = self.buffer.take()
            self.buffer = NO_ROOM
            if payloads:
                self._add_all(payloads)
                self._wake()
        queued = backlog.records if self._sender.packs_unasked else len(backlog)
        self._share.update(queued, backlog.size_bytes)
        if self._wake_from_thread is None or self._closing or self._unreported is not None:
            return
        count_max, bytes_max = self._share.grant(is_packing=backlog.packing.is_on)
        self.buffer = SendBuffer(
            count_max if self._working else 1,  # an idle lane has no part in the limits
            bytes_max,
            backlog.row_bytes,
            None if backlog else self._wake_from_thread,  # a lane with messages looks again anyway
        )

    async def _queue(
        self,
        payload: bytes,
        ciphertext: TFHECiphertext | None,
        wait_s: float | None,
        due: float = math.inf,
    ) -> QueuedMessage:
        sender = self._sender
        checked_payload(payload)
        if ciphertext is not None:
            _check_ciphertext(ciphertext)
        if sender.kzg:
            payload = await self._runtime.compute(partial(attach_proofs, payload))
        message = QueuedMessage(payload, kzg=sender.kzg, ciphertext=ciphertext)
        await self._wait_for_room(message.size_bytes, wait_s, due)
        self._add(message)
        self._wake()
        self._count()
        return message

    async def _wait_for_room(self, size: int, wait_s: float | None, due: float = math.inf) -> None:
        def room() -> bool:
            if self._wake_from_thread is not None:
                self._count()  # what is in the buffer came first
            is_packing = self._backlog.packing.is_on
            return self.failure is None and self._share.fits(size, is_packing=is_packing)

        if not room():
            if self._backlog.packing.is_on and self._courier.submitter.may_sign_ahead:
                self._departing()
            hint = "the queue is full and this message was not queued: publish it again"
            try:
                await self._until(room, hint, wait_s, due=due)
                if not room():
                    why = self._courier.trouble or "no answer"
                    raise self._error(f"the queue had no room in time: {why}", hint)
            except PublishError as error:
                error.withdrawn = True
                raise
        if self.closed:
            raise not_open(self.topic)

    async def _until(
        self,
        reached: Callable[[], bool],
        hint: str,
        wait_s: float | None = None,
        wanted: Callable[[], bool] | None = None,
        due: float = math.inf,
    ) -> None:
        """Return when a condition holds, or at ``due``; raise after ``wait_s`` without progress."""
        runtime, courier = self._runtime, self._courier
        began, wait_s = runtime.now(), wait_s or self._sender.config.wait_s
        while not reached():
            if self.closed:
                raise not_open(self.topic)
            if isinstance(cause := self.failure, LuxRelayError):
                raise self._error(f"the publisher has ended: {cause.what}", cause.hint) from cause
            if cause is not None:
                raise cause
            if self._paced_until:
                self.hurry()
            # A lane that has not had its turn yet waits as long as the others make progress.
            others_at = -math.inf if courier.trouble else self._sender.progress_at
            since = max(began, courier.progress_at, others_at)
            # A time that the application has chosen is kept, however busy the relay is.
            busy_at = self._core.congestion.busy_at if wait_s == WAIT_S else -math.inf
            # Not for ever, since an upload may begin again and again.
            since = max(since, min(max(courier.uplink.moved_at, busy_at), since + _IN_TRANSIT_S))
            left_s = since + wait_s - (now := runtime.now())
            if left_s <= 0:
                raise self._give_up_waiting(hint, wait_s)
            if wanted is not None and not wanted():
                what = f"the wait was ended: {courier.trouble or 'no answer'}"
                raise self._error(what, "it is dropped if it is still queued at closing")
            if (left_s := min(left_s, due - now)) <= 0:
                return
            await self._changes.wait(left_s if wanted is None else min(left_s, _WANTED_EVERY_S))

    # Errors.

    def _error(self, what: str, hint: str | None = None) -> PublishError:
        error = PublishError(what, where=f"{self.topic}: {self.stats}", hint=hint)
        self.last_error = weakref.ref(error)
        if hint is _STILL_QUEUED:
            self._mention_outbox(error)
        return error

    def _give_up_waiting(self, hint: str, wait_s: float) -> PublishError:
        self.gave_up = True
        if self._closing and hint is _STILL_QUEUED:
            hint = _CLOSING
        if (shortfall := self._courier.submitter.shortfall) is not None:
            return self._too_few_copies(shortfall, hint, f"for {wait_s:g} s")
        why = self._courier.trouble or "no answer"
        return self._error(f"no message was stored for {wait_s:g} s: {why}", hint)

    def _mention_outbox(self, error: PublishError) -> None:
        is_kept = self._courier.recorder.keeps_in_outbox(self._courier.submitter.in_flight)
        if is_kept and KEPT_IN_OUTBOX not in error.hint:
            error.hint = f"{error.hint}; {KEPT_IN_OUTBOX}".lstrip("; ")

    def _too_few_copies(
        self, shortfall: ReplicationError, hint: str, span: str
    ) -> ReplicationError:
        what = f"no message got its replicas {span}: {shortfall.what}"
        if shortfall.where:
            what += f" ({shortfall.where})"
        error = ReplicationError(what, where=f"{self.topic}: {self.stats}", hint=hint)
        error.copies, self.last_error = shortfall.copies, weakref.ref(error)
        self._mention_outbox(error)
        return error

    async def _refusal(self, message: QueuedMessage, due: float = math.inf) -> PublishError:
        assert message.receipt is not None
        reason, code, hint = message.receipt.reason, message.receipt.code, None
        if code == Code.INVALID_NAMESPACE:
            with self._runtime.timeout(max(0.0, due - self._runtime.now())):
                absent = await self._core.not_carried(self.topic)
                reason, hint = absent.what, absent.hint
        which = f"message {message.number:,}" if message.number else "a message of an earlier run"
        if message.count > 1:
            which += f", with the {message.count - 1:,} after it in its pack,"
        fate = "was refused" if message.outcome == "refused" else "may have been stored"
        remark = f"; {message.remark}" if message.remark else ""
        if code == Code.ERASED:
            remark, hint = "", "publishing its payload again would undo the erasure"
        if not code and (denial := self._denial) is not None:
            error = self._error(f"{which} {fate}: {reason}", denial.hint)
            error.__cause__ = denial
            if isinstance(denial, PolicyError):
                error.verdict_code = Code.POLICY_VIOLATION
            return error
        error = self._error(f"{which} {fate}: {reason} (code {code:d}){remark}", hint)
        error.verdict_code, error.budget = code, message.receipt.budget
        return error

    def _unclaimed(self) -> list[QueuedMessage]:
        return [each for each in self._backlog.failed if not each.awaited]

    def _give_back(self, error: PublishError, messages: Sequence[QueuedMessage]) -> PublishError:
        """Put messages into an error that the application is about to get."""
        if any(each.outcome == "unknown" for each in messages):
            error.hint = _hint_in_doubt(error)
        given = [call for each in messages for call in arguments_of(each.give_back())]
        error.payloads = (*error.payloads, *(payload for payload, _ in given))
        error.options = (*error.options, *(options for _, options in given))
        error.topics = (*error.topics, *[self.topic] * len(given))
        self._backlog.forget_returned()
        if self._courier.recorder.is_outdated:
            self._wake()
        return error

    # The tasks.

    def _wake(self) -> None:
        self._arrivals.notify()
        if not self._working and self.failure is None:
            self._working = True
            self._share.activate()
            self._spawn(self._work)

    async def _work(self) -> None:
        courier, failures = self._courier, 0
        while not self._is_empty() or await self._linger():
            if self._wake_from_thread is not None:
                await self._keep_pace()
            before = courier.progress_at
            try:
                retry_after_s = await courier.attempt(self._start)
            except LuxRelayError as denial:
                if self._starts is None:
                    raise
                self._explain(denial)
                self._denial = denial
                self._collect()
                courier.give_up_all(denial.what)
                continue
            failures = failures + 1 if courier.progress_at == before else 0
            if not failures:
                self._core.outage.worked()
            if retry_after_s is not None:
                courier.count_retry()
                away = courier.fault is not None and not retry_after_s
                wait = self._core.outage.wait if away else self._runtime.sleep
                await wait(retry_after_s or self._core.pause_s(max(1, failures)))
        self._working = False
        self._share.deactivate()
        self._collect()

    async def _keep_pace(self) -> None:
        """Let records gather until the next request is due."""
        backlog = self._backlog
        while (
            (left_s := self._paced_until - self._runtime.now()) > 0
            and backlog.wants_packs
            and backlog.size_bytes < PACK_BYTES_MAX
        ):
            is_early = await self._arrivals.wait(left_s)
            self._collect()
            if not is_early:
                break
        self._paced_until = self._runtime.now() + PACE_S if backlog.packing.is_on else 0.0

    async def _start(self) -> None:
        starts = self._starts or FairSemaphore(self._runtime, 1)
        await starts.acquire()
        with starts.releasing():
            await self._courier.learn_network()
            if self._starts is None or not self._courier.assume_new_lane():
                await self._courier.use_current()
            await self._courier.find_end_of_lane()

    async def _linger(self) -> bool:
        """Return whether a message comes soon; its batch would replace the record anyway."""
        recorder = self._courier.recorder
        while True:
            if not await self._arrivals.wait(_IDLE_S):
                await recorder.record()
                if self._is_empty() and not recorder.is_outdated:
                    return False
            if not self._is_empty():
                return True

    def _departing(self) -> None:
        if not self._drafting:
            self._drafting = True
            self._spawn(self._sign_ahead)

    async def _sign_ahead(self) -> None:
        """Sign the next batch while a request is under way."""
        submitter, timestamps = self._courier.submitter, self._courier.timestamps
        # Twice the batch, as the window grows; a paced publisher's drafts would only age.
        while self._backlog.may_draft(min(2 * len(submitter.in_flight), submitter.window_max)):
            self._backlog.draft(_DRAFTS_AT_ONCE, timestamps.now_ms())
            await self._runtime.sleep(0)
            self._collect()
        self._drafting = False

    async def _watch_holders(self) -> None:
        while self._backlog.parked:
            await self._runtime.sleep(self._core.failover_s)
            await self._courier.ask_holders()
            if self._backlog:
                self._wake()
        self._watching = False

    def _settled(self, ended: Sequence[QueuedMessage]) -> None:
        self.gave_up &= not ended
        stored = 0
        for message in ended:
            self._counts[message.outcome] += message.count
            receipt = message.receipt
            assert receipt is not None
            if receipt.stored:
                stored += message.count
                # The relay warns, for example that no peer has the message. Log when that begins.
                if not receipt.code:
                    if receipt.reason and not self._warning:
                        LOG.warning("%s", receipt.reason)
                    self._warning = receipt.reason
            elif not message.number:
                words = "a recorded message is not stored (%s): flush() or close() returns it"
                LOG.warning(words, receipt.reason)
            elif not message.awaited:
                self._unreported = self._unreported or message
        if stored:
            self._share.note_stored(stored, self._courier.progress_at)
        if self._backlog.failed:
            config = self._sender.config
            # A whole queue may fail at once, and it may have been longer than `queue_max`.
            count_max = 2 * max(config.queue_max, self._sender.queue.records_peak)
            self._backlog.limit_failed(count_max, 2 * config.queue_bytes_max)
        if self._backlog.parked and not self._watching and self._courier.relays.several:
            self._watching = True
            self._spawn(self._watch_holders)
        self._count()
        self._changes.notify()

    # Closing.

    def seal(self) -> None:
        """Let application threads queue no more."""
        self._closing = True
        self._collect()
        self.hurry()

    def retire(self) -> bool:
        """`seal` it if it is idle, and return whether it is; a thread may be about to queue."""
        was_closing = self._closing
        self._closing = True
        self._collect()
        is_idle = self.is_idle
        self._closing = was_closing or is_idle
        return is_idle

    async def flush_at_close(self, *, wait: bool) -> PublishError | None:
        """Wait for the queue if ``wait``; return the error for what is not stored."""
        hint = "queued messages are dropped; unanswered ones may have been stored"
        if not wait:
            left = self._backlog or self._unreported
            return self._error("the publisher was closed without a flush", hint) if left else None
        try:
            await self._until(self._is_flushed, hint)
        except PublishError as error:
            return error
        failed = self._unclaimed()
        return await self._refusal(self._unreported or failed[0]) if failed else None

    def abandon(self, error: PublishError) -> None:
        """Put into an error the messages that no later run is to send."""
        self._mention_outbox(error)
        self._give_back(error, self._courier.recorder.abandoned(self._courier.submitter.in_flight))


async def close_lanes(lanes: Sequence[PublishLane], error: BaseException | None) -> None:
    """Flush the lanes of one client, whose block has ended with ``error``.

    Only one error leaves the block: ours that has ended it, or that of closing. It gets the
    messages of all lanes that are given up.
    """
    for lane in lanes:
        lane.seal()
    ours = next((last for each in lanes if (last := each.last_error()) is error), None)
    is_reported, wait, first = isinstance(error, PublishError), not interrupted(error), None
    try:
        for lane in lanes:
            if not (is_reported and lane.failure is not None):
                problem = await lane.flush_at_close(
                    wait=wait and not (is_reported and lane.gave_up)
                )
                first = first or problem
                # The others have had the same time; each would else be waited for as long again.
                wait &= not (problem and lane.gave_up)
        if first is not None:
            ours = first if raises_to_application(error) else ours
            raise first
    finally:
        if ours is not None:
            for lane in lanes:
                lane.abandon(ours)


def _hint_in_doubt(error: PublishError) -> str:
    """Return the hint of an error that gives back messages which a relay may have."""
    if _IN_DOUBT in error.hint:
        return error.hint
    # The catalogue's remedy is to publish again.
    own = "" if error.hint == CATALOGUE[error.code].remedy else f"{error.hint}; "
    return f"{own}messages that count as unknown may be stored: {_IN_DOUBT}"


def _check_ciphertext(ciphertext: TFHECiphertext) -> None:
    """Refuse a ciphertext that makes no sidecar, before it is queued."""
    try:
        TFHESidecar(
            epoch=ciphertext.epoch or 0,
            ciphertext_type=ciphertext.type,
            ciphertext=ciphertext.data,
            binding=bytes(HASH_BYTES),
            proof=ciphertext.proof,
        )
    except BusArgumentError as error:
        raise ClientArgumentError(error.what, where="ciphertext") from error
