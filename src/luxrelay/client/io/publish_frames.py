"""`PublishFrames`: the batches of lanes that are ready together leave in one ``publish`` frame.

The first lane starts a frame, lets the other ready tasks add to it, and sends it. A receipt is
about one message, so lanes do not affect each other. If the relay refuses a frame as a whole for
what may be one lane's fault, each lane sends its batch again in a frame of its own. Frames are
halved when one exceeds the caller's budget, and double with each success.

Source: docs/development/multiplexing.md.
"""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from luxrelay.bus.model.rates import Exceeded
from luxrelay.bus.proofs.storage_receipt import copies_text
from luxrelay.bus.verdict import Receipt
from luxrelay.client.calls import refused
from luxrelay.client.core.activity import FairSemaphore
from luxrelay.client.core.ports import Flag, Limits, ReplicaRequirement, Runtime
from luxrelay.client.core.relay_choice import is_over_budget
from luxrelay.client.io.multiplexed_socket import MultiplexedSocket
from luxrelay.client.values import Outgoing
from luxrelay.client.wire.events import format_errors
from luxrelay.client.wire.refusals import exceeded
from luxrelay.client.wire.replicas import checked_request, verified_receipts
from luxrelay.client.wire.replicas import publish as publish_call
from luxrelay.errors import (
    ClientRefusedError,
    ClientUnreachableError,
    LuxRelayError,
    ReplicationError,
)

_MESSAGES_MAX: Final = 256
"""Most messages in a shared frame, which keeps its topics and lanes within a relay's limits."""
_BYTES_MAX: Final = 128 * 1024
"""Most bytes in a shared frame; a large batch would delay the small ones."""
_UNDER_WAY_MAX: Final = 16
"""Shared frames without an answer. The next one fills up while it waits."""
_REPLICATING_MAX: Final = 4
"""The most unanswered frames with replicas; more would time out behind each other at a busy
relay."""
_ENTRY_BYTES: Final = 128
"""JSON of a condition, without its topic."""


class LaneBatch(NamedTuple):
    """The messages that one lane contributes to a ``publish`` frame, with their conditions."""

    messages: Sequence[Outgoing]
    topics: Sequence[str]
    condition: Mapping[str, Any] | None = None
    """An entry of ``lanes``."""
    replicas: ReplicaRequirement | None = None
    lacked_replicas: bool = False
    """The lane's last batch did. Such lanes share frames only with each other, since a frame is
    answered at its timeout if one message lacks replicas."""

    @property
    def size_bytes(self) -> int:
        """An upper bound of its bytes in a frame; JSON needs up to 12 for a character."""
        names = 12 * sum(map(len, self.topics))
        fields = 2 * names + _ENTRY_BYTES if self.condition else names
        return fields + sum([each._size_bytes for each in self.messages])  # noqa: SLF001


@dataclass(slots=True)
class _Frame:
    ended: Flag
    batches: list[LaneBatch] = field(default_factory=list)
    messages: int = 0
    size_bytes: int = 0
    outcome: list[Receipt] | LuxRelayError | None = None
    """None if the lane that started it was cancelled."""


@dataclass(slots=True)
class _Queue:
    """The frames of batches that may share one."""

    slots: FairSemaphore
    open: _Frame | None = None
    last: bytes | None = None
    """The topic of the last frame, if it had only one."""
    lone: bytes | None = None
    """That of the last two."""


class PublishFrames:
    """Builds the publish frames of one socket; errors name ``where``."""

    def __init__(self, socket: MultiplexedSocket, runtime: Runtime, where: str) -> None:
        self._socket, self._runtime, self._where = socket, runtime, where
        limits = Limits(socket.limits or {})
        self._messages_max = min(_MESSAGES_MAX, limits.number("publishItemsMax", _MESSAGES_MAX))
        self._affordable = self._messages_max
        self._bytes_max = min(_BYTES_MAX, limits.number("bodyBytesMax", 2 * _BYTES_MAX) / 2)
        self._queues: dict[tuple[ReplicaRequirement | None, bool], _Queue] = {}

    async def publish(self, batch: LaneBatch) -> list[Receipt]:
        """Return a batch's receipts; errors are those of `ports.LaneRelay.submit`."""
        count, size = len(batch.messages), batch.size_bytes
        if count >= self._messages_max or size >= self._bytes_max:
            return await self._request([batch], size)
        if (queue := self._queues.get(kind := (batch.replicas, batch.lacked_replicas))) is None:
            is_signed = batch.replicas is not None and batch.replicas.is_signed
            under_way_max = _REPLICATING_MAX if is_signed else _UNDER_WAY_MAX
            queue = self._queues[kind] = _Queue(FairSemaphore(self._runtime, under_way_max))
        frame = queue.open
        if (
            frame is None
            or frame.messages + count > self._affordable
            or frame.size_bytes + size > self._bytes_max
        ):
            frame = queue.open = _Frame(self._runtime.flag())
        own = slice(frame.messages, frame.messages + count)
        frame.batches.append(batch)
        frame.messages += count
        frame.size_bytes += size
        await (frame.ended.wait() if own.start else self._send(queue, frame))
        match outcome := frame.outcome:
            case list():
                return outcome[own]
            case None:
                raise ClientUnreachableError("the request was cancelled", where=self._where)
            case _ if len(frame.batches) == 1:
                raise outcome
            case ReplicationError() if batch.replicas is not None:
                return _replicated(list(outcome.receipts)[own], batch.replicas.count, outcome.where)
            case ClientRefusedError() if _may_be_one_lanes(outcome):
                return await self._request([batch], size)
        error = copy.copy(outcome)  # each lane's callers add to their error
        vars(error).update(vars(outcome))  # a copy has only what is pickled
        raise error

    async def _send(self, queue: _Queue, frame: _Frame) -> None:
        parent = frame.batches[0].messages[0].parent
        try:
            if parent != queue.lone:  # a client with one busy topic saves this turn of the loop
                await self._runtime.sleep(0)
            await queue.slots.acquire()
            try:
                queue.open = None if queue.open is frame else queue.open
                only = parent if len(frame.batches) == 1 else None
                queue.last, queue.lone = only, only if only == queue.last else None
                frame.outcome = await self._request(frame.batches, frame.size_bytes)
                self._affordable = min(
                    max(self._affordable, 2 * frame.messages), self._messages_max
                )
            finally:
                queue.slots.release()
        except LuxRelayError as error:
            frame.outcome = error
            if len(frame.batches) > 1 and is_over_budget(error):
                self._affordable = min(self._affordable, frame.messages // 2)
        finally:
            queue.open = None if queue.open is frame else queue.open
            frame.ended.set()
        if len(frame.batches) > 1:  # else it would be a turn ahead of the others next time
            await self._runtime.sleep(0)

    async def _request(self, batches: Sequence[LaneBatch], size_bytes: int) -> list[Receipt]:
        fields: dict[str, Any] = {"type": "publish"}
        if topics := [topic for each in batches for topic in each.topics]:
            fields["topics"] = topics
        if conditions := [each.condition for each in batches if each.condition]:
            fields["lanes"] = conditions
        messages = [message for each in batches for message in each.messages]
        wanted = None
        if (replicas := batches[0].replicas) is not None:
            wanted = checked_request(replicas.count, replicas.trusted_relays, replicas.wait_s)
            fields["replicas"] = replicas.count
        if wanted is not None:
            fields |= {"nonce": wanted.nonce.hex(), "timeoutMs": wanted.timeout_ms}
            fields |= {"relays": list(wanted.relays)} if wanted.relays else {}
            fields |= {"proof": True}
        body = [part for each in messages for part in each._parts()]  # noqa: SLF001
        answered = await self._socket.exchange(fields, body, size_bytes)
        assert answered.answer is not None
        if answered.answer.status == 200:
            with format_errors(self._where):
                return verified_receipts(answered.members, messages, wanted)
        if wanted is None:
            raise refused(answered.answer)
        # A problem may have receipts.
        return publish_call(messages, wanted.replicas, wanted).result(answered.answer)


def _replicated(receipts: list[Receipt], replicas: int, shortfall: str) -> list[Receipt]:
    """Return one lane's receipts of a frame that lacks replicas, unless it is among those."""
    fewest = min((len(each.stored_by) for each in receipts if each.stored), default=replicas)
    if fewest >= replicas:
        return receipts
    error = ReplicationError(copies_text(fewest, replicas), where=shortfall)
    error.receipts, error.copies = receipts, fewest
    raise error


def _may_be_one_lanes(error: ClientRefusedError) -> bool:
    """Return whether nothing was stored, and a part of the frame alone may fare better."""
    if error.status == 429:
        return exceeded(error) is Exceeded.BURST
    return 400 <= error.status < 500 and error.status not in {401, 408}
