"""`MultiplexRequests`: answers the ``publish`` and ``lanes`` frames of one multiplexed WebSocket.

A publish is answered by the commit that stores it, or by the last of its storage receipts. Only a
request that waits for the state of its lanes gets a task.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, Final

import trio

from luxrelay.base.limits.cost import Price
from luxrelay.bus.proofs.storage_receipt import ReplicaRequest, ReplicatedAnswer
from luxrelay.errors import GatewayError, LuxRelayError
from luxrelay.node.api.http.event_json import json_text
from luxrelay.node.api.http.handlers import gaps_json, policies_json
from luxrelay.node.api.http.messages import batch_of_bytes
from luxrelay.node.api.http.multiplex.frames import LaneEntry, Lanes, Publish
from luxrelay.node.api.http.multiplex.scheduler import Scheduler
from luxrelay.node.api.http.problem import problem
from luxrelay.node.api.http.replicas import answer_json, wanted_of_json
from luxrelay.node.api.http.request_bodies import batch_of_json
from luxrelay.node.api.http.stream_counters import StreamCounters
from luxrelay.node.cluster.replicas.replicas import shortfall_error
from luxrelay.node.core.access.auth import Caller
from luxrelay.node.core.commit.batch import Batch
from luxrelay.node.core.commit.repeats import stored_nothing
from luxrelay.node.core.commit.request import PublishOutcome, PublishRequest
from luxrelay.node.core.queries import LaneState
from luxrelay.node.core.relay import Relay

DESCRIBED_BYTES: Final = 1024 * 1024
"""Lanes are described until they take this much; a policy may list thousands of writers."""

Members = dict[str, Any]
Outcome = tuple[Exception | None, Members]
"""An error and further members of its problem, or None and the members of a result."""
Reply = Callable[[Exception | None, Members], None]
"""Takes the outcome of a request, exactly once."""

CANCELLED: Final = Exception("cancelled")
"""The error of a request that gets no answer, because it may or may not have taken effect."""
_CONFLICT: Final = "gateway.conflict"


class _PublishCall:
    """A ``publish`` frame between its arrival and its reply; raises `GatewayError` if invalid."""

    __slots__ = ("_body", "_ready", "_relay", "caller", "corrected", "frame", "replicas", "reply")

    def __init__(
        self, relay: Relay, caller: Caller, frame: Publish, body: memoryview | None, reply: Reply
    ) -> None:
        self._relay, self._body = relay, body
        self.caller, self.frame, self.reply = caller, frame, reply
        self._ready = relay.parts.fitness.current.ready  # before the heads that it vouches for
        self.replicas = wanted_of_json(frame.replication)
        if body is None:
            body = memoryview(ascii(frame.messages).encode() if frame.publisher else b"")
        self.corrected = relay.repeats.begin(caller.key, frame.publisher, body)

    def decode(self) -> Batch:
        """Return the messages, unless a lane that should be empty is not; in a worker thread."""
        empty = [(each.parent, each.lane) for each in self.frame.lanes if each.empty]
        if empty and not (self._relay.queries(self.caller).are_empty(empty) and self._ready):
            raise GatewayError(
                "a lane is not empty, or the relay is not ready to tell; nothing was stored",
                where="publish.lanes",
                hint="sign again after the heads in this problem",
                code=_CONFLICT,
            )
        items_max = self._relay.config.publish_items_max
        if self._body is None:
            return batch_of_json(self.frame.messages, items_max)
        return batch_of_bytes(self._body, items_max)

    def outcome(self, answer: PublishOutcome) -> Outcome:
        """Return the relay's answer as that of the frame."""
        if isinstance(answer, Exception):
            if stored_nothing(answer):
                self.corrected(())
            return answer, {}
        if isinstance(answer, ReplicatedAnswer):
            assert isinstance(self.replicas, ReplicaRequest)
            members = answer_json(answer, self.corrected(answer.receipts))
            return shortfall_error(answer, self.replicas), members
        return None, {"receipts": [each.to_json() for each in self.corrected(answer)]}


class MultiplexRequests:
    """The requests that are under way; create it in the session's task, and `finish` it there."""

    def __init__(
        self, relay: Relay, counters: StreamCounters, scheduler: Scheduler, nursery: trio.Nursery
    ) -> None:
        self._relay = relay
        self._counters = counters
        self._scheduler = scheduler
        self._nursery = nursery
        self._context = copy_context()
        """Says who pays; a commit calls back without it."""
        self._submitted: dict[_PublishCall, PublishRequest] = {}
        self._finished: trio.Event | None = None
        self._named: tuple[Caller, Caller] | None = None
        """The last caller, without and with the topics of its request."""

    async def finish(self) -> None:
        """Withdraw the publishes that still wait, and return when the others are announced."""
        if self._submitted:
            self._finished = trio.Event()
            for request in self._submitted.values():
                request.withdrawn = True
            with trio.CancelScope(shield=True):
                await self._finished.wait()

    def lanes(self, caller: Caller, frame: Lanes, reply: Reply) -> None:
        """Describe lanes."""

        async def describe() -> Outcome:
            return None, await self._describe(self._naming(caller, frame.lanes), frame.lanes)

        self._start(describe, reply)

    def publish(
        self, caller: Caller, frame: Publish, body: memoryview | None, size_bytes: int, reply: Reply
    ) -> None:
        """Publish the messages of a frame, or those in the ``body`` of a binary one."""
        try:
            caller = self._naming(caller, frame.lanes, frame.topics)
            call = _PublishCall(self._relay, caller, frame, body, reply)
            done = partial(self._answer, call)
            try:
                self._submitted[call] = self._relay.submit(
                    caller, call.decode, size_bytes, done, replicas=call.replicas, hold=False
                )
            except GatewayError:
                call.corrected(())
                raise
        except Exception as error:  # noqa: BLE001  even a bug fails only its own request
            reply(error, {})

    def _answer(self, call: _PublishCall, answer: PublishOutcome) -> None:
        """Reply, with the state of the lanes if the client has to sign again."""
        del self._submitted[call]
        if self._finished is not None and not self._submitted:
            self._finished.set()
        error, members = call.outcome(answer)
        receipts, lanes = members.get("receipts", ()), call.frame.lanes
        self._counters.published += len(receipts)
        conflict = isinstance(error, GatewayError) and error.code == _CONFLICT
        stored = not lanes or all(each["stored"] for each in receipts)
        # Heads wait at the start barrier, and would hold the receipts there.
        if not lanes or (not conflict and (stored or self._relay.parts.ingest.barrier.left_ms())):
            call.reply(error, members)
            return

        async def describe() -> Outcome:
            with suppress(*(() if conflict else (LuxRelayError,))):  # receipts must get through
                return error, members | await self._describe(call.caller, lanes)
            return error, members

        self._relay.rates.account(call.caller).settle(Price.REQUEST)  # its frame paid for no task
        self._start(describe, call.reply)

    def _start(self, call: Callable[[], Awaitable[Outcome]], reply: Reply) -> None:
        async def run() -> None:
            outcome: Outcome = CANCELLED, {}
            try:
                outcome = await call()
            except Exception as error:  # noqa: BLE001  even a bug fails only its own request
                outcome = error, {}
            finally:
                reply(*outcome)

        self._context.run(self._nursery.start_soon, run)

    def _naming(
        self, caller: Caller, lanes: Sequence[LaneEntry], topics: Sequence[str] = ()
    ) -> Caller:
        names = (*topics, *[each.topic for each in lanes]) if lanes else tuple(topics)
        last = self._named
        # An end user's limit depends on what the relay knows at the time.
        if last and last[0] is caller and last[1].names == names and caller.topics is None:
            self._relay.parts.names.mention(names)
        else:
            last = self._named = caller, self._relay.with_topics(caller, names)
        return last[1]

    async def _describe(self, caller: Caller, lanes: Sequence[LaneEntry]) -> Members:
        async with self._scheduler.turn():
            fitness = self._relay.parts.fitness.current  # first, or it vouches for an older head
            pairs = [(each.parent, each.lane) for each in lanes]
            states = await self._relay.queries(caller).lanes(pairs, _json)
            return {**fitness.to_json(), "lanes": states}


def _json(states: Sequence[LaneState | GatewayError]) -> list[Members]:
    too_much = GatewayError(
        "the answer is full", where="lanes", hint="ask for this lane again", code="gateway.size"
    )
    entries: list[Members] = []
    room = DESCRIBED_BYTES
    for state in states:
        if isinstance(state, GatewayError):
            entries.append({"problem": problem(state)})
        elif room <= 0:
            entries.append({"problem": problem(too_much)})
        else:
            head, gaps = state.head.to_json(), gaps_json(state.gaps)
            entries.append({"head": head, "gaps": gaps, "policy": policies_json(state.policies)})
            room -= len(json_text(entries[-1]))
    return entries
