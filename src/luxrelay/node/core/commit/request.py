"""`PublishRequest`: one call of a client, from its admission to its answer.

    WAITING ─▶ STORING ─▶ REPLICATING ─▶ ANSWERED

`CommitQueue` takes it to the disk. Only a request that needs replicas goes on to wait for them, and
one that fails is answered from any state. A worker thread has it while it is stored; at all
other times it belongs to the loop.
"""

from collections.abc import Callable, Collection, Hashable, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Protocol

import trio

from luxrelay.base.limits.cost import Payer
from luxrelay.bus import NamespaceId
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest, ReplicatedAnswer
from luxrelay.bus.verdict import Receipt
from luxrelay.errors import GatewayError
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.scheduler import RequestKind

Decode = Callable[[], Batch]
"""Returns the messages of a request. It runs in a worker thread, perhaps twice."""
CommitOutcome = Sequence[Receipt] | Exception
"""A receipt for each message of a request, or why it has failed."""
PublishOutcome = CommitOutcome | ReplicatedAnswer
"""A request that asks for replicas gets its receipts in a `ReplicatedAnswer`."""


class RequestState(Enum):
    """How far a request has come."""

    WAITING = auto()
    STORING = auto()
    REPLICATING = auto()
    ANSWERED = auto()


class ReplicaWait(Protocol):
    """Collects the storage receipts for one request."""

    request: ReplicaRequest

    def receipt_for(self, batch: Batch) -> None:
        """Ask the commit of a batch for signatures; in the worker thread."""

    def collect(self, request: PublishRequest, receipts: Sequence[Receipt]) -> None:
        """Call the request's `answer` once enough relays have signed, or the time is over."""

    def close(self) -> None:
        """Stop waiting, and make room for another request."""


@dataclass(slots=True, eq=False)
class PublishRequest:
    """A request of a client without rights or a budget of its own; `CallerRequest` has those."""

    decode: Decode
    done: Callable[[PublishOutcome], None]
    """Called once, on the loop."""
    payer: Payer
    size_bytes: int
    names: Collection[str] = ()
    """The topics that it names."""
    metered: bool = False
    """False if the transport has charged for the CPU time already."""
    hold: bool = True
    """Whether it may wait at the start barrier."""
    replicas: ReplicaWait | None = None
    replicated: bool = False
    """It needs peers, and so waits while they are behind."""

    state: RequestState = RequestState.WAITING
    withdrawn: bool = False
    """Set it to have the request fail unless a worker has begun with it, or to end its wait."""
    kind: RequestKind = RequestKind.SMALL
    connection: Hashable = None
    """The connections of one caller take turns."""
    inputs: int = 0
    """Its messages, malformed ones included."""
    topics: Collection[NamespaceId] = ()
    """The topics of the request's messages, once those are read."""
    cpu_s: float = 0.0
    """Its part of the time that a shared worker thread has spent."""
    leave_backlog: Callable[[bool], None] | None = None
    """Set while it counts as the peers' backlog; takes whether it has got its replicas."""

    def read(self) -> Batch:
        """Return its messages, in a worker thread; raises `GatewayError` to refuse them all."""
        if self.withdrawn:
            raise GatewayError("the request was cancelled", code="gateway.busy")
        self.state = RequestState.STORING
        batch = self.decode()
        self.authorize(batch)
        if self.replicas is not None:
            self.replicas.receipt_for(batch)
        self.inputs, self.topics = batch.input_count, batch.parents[:]
        return batch

    def committed(self, outcome: CommitOutcome) -> None:
        """Answer, or begin to wait for replicas."""
        self.settle(outcome)
        if self.replicas is None or isinstance(outcome, Exception):
            self.answer(outcome)
        else:
            self.state = RequestState.REPLICATING
            self.replicas.collect(self, outcome)

    def answer(self, outcome: PublishOutcome, *, confirmed: bool = False) -> None:
        """End the request; ``confirmed`` says that it has got its replicas."""
        assert self.state is not RequestState.ANSWERED
        self.state = RequestState.ANSWERED
        # Both refer back to it, and would keep its payloads until a full garbage collection.
        replicas, leave_backlog = self.replicas, self.leave_backlog
        self.replicas = self.leave_backlog = None
        if replicas is not None:
            replicas.close()
        if leave_backlog is not None:
            leave_backlog(confirmed)
        self.done(outcome)

    def abandon(self, error: GatewayError) -> None:
        """Give back what a request has taken that was refused before it was queued."""
        self.settle(error)
        if self.replicas is not None:
            self.replicas.close()

    def authorize(self, batch: Batch) -> None:
        """Raise `GatewayError` unless its client may publish a batch; say there who that is."""

    def settle(self, outcome: CommitOutcome) -> None:
        """Charge its client for what it has cost."""


async def await_answer(
    submit: Callable[[Callable[[PublishOutcome], None]], PublishRequest],
) -> Any:
    """Return the answer to a request, or raise its error; ``submit`` gets the request's ``done``.

    A cancelled task waits for a request that is being stored, and withdraws any other.
    """
    await trio.lowlevel.checkpoint_if_cancelled()
    task, answers = trio.lowlevel.current_task(), list[PublishOutcome]()

    def done(answer: PublishOutcome) -> None:
        answers.append(answer)
        trio.lowlevel.reschedule(task)

    def withdraw(_: object) -> trio.lowlevel.Abort:
        request.withdrawn = True
        return trio.lowlevel.Abort.FAILED

    request = submit(done)
    await trio.lowlevel.wait_task_rescheduled(withdraw)
    if isinstance(answer := answers.pop(), Exception):
        await trio.lowlevel.checkpoint_if_cancelled()
        raise answer
    return answer
