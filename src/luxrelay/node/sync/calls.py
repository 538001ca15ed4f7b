"""`CallTracker`: counting, admission and error statuses around every call.

Source: LP-6421 §8; decisions P34, J10.
"""

import math
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Final, Never

import grpc

from luxrelay.base.limits.cost import Payer, Price, price_of_bytes
from luxrelay.base.limits.fair_queue import FairScheduler, ScheduledCall
from luxrelay.base.limits.fairness import PEER_RATES
from luxrelay.base.limits.metering import PAYER, SharedMeter
from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.base.limits.stream_limit import StreamLimiter, StreamOwner
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.bus.records.announcement import (
    GRPC_METADATA,
    UNANNOUNCED,
    is_new_pack,
    unannounced,
)
from luxrelay.errors import (
    GatewayError,
    LocalError,
    ResourceError,
    SyncUnreachableError,
)
from luxrelay.node.sync.callers import CallerIdentity, caller_of
from luxrelay.node.sync.error_counter import ErrorCounter
from luxrelay.node.sync.pages import PageTurn, at_once
from luxrelay.node.sync.stats import SyncCounters
from luxrelay.sync.rpc.identity_proof import proven_peer

_ROSTER_S: Final = 2.0
"""How long a call waits for its relay's roster, which at a start arrives at about the same time."""
_AGAIN_S: Final = 0.2
"""How soon a call asks for a turn again that its peer had no call left for."""
_AFFORD_S: Final = 1.0
"""How often a waiting stream checks its caller's CPU budget again."""
_STREAM_PAUSE_S: Final = 0.2
"""The shortest pause of a response that is over budget. One that took each refill at once would
keep its address in debt, and the address's other connections would never be read."""
_DELAYED_S: Final = 3.0
"""A page that a rate delays ends after this long, so that its peer's waiting calls get a turn."""
_QUEUED_S: Final = 60.0
"""The longest wait of a page for its first turn, if its deadline is far off."""
_GATEWAY: Final = {
    "gateway.token": grpc.StatusCode.UNAUTHENTICATED,
    "gateway.scope": grpc.StatusCode.PERMISSION_DENIED,
    "gateway.rate": grpc.StatusCode.RESOURCE_EXHAUSTED,
    "gateway.busy": grpc.StatusCode.UNAVAILABLE,
    "gateway.impaired": grpc.StatusCode.UNAVAILABLE,
    "gateway.replicas": grpc.StatusCode.UNAVAILABLE,
    UNANNOUNCED: grpc.StatusCode.FAILED_PRECONDITION,
    "gateway.absent": grpc.StatusCode.NOT_FOUND,
    "gateway.range": grpc.StatusCode.OUT_OF_RANGE,
}
"""Status by code of the gateway's errors; another one is the request's fault."""


class ServedCall:
    """One call while it is served."""

    __slots__ = (
        "_began",
        "_context",
        "_delays_s",
        "_ends_at_s",
        "_meter",
        "_scheduled",
        "caller",
        "code",
        "ended",
        "new_packs",
        "renew",
    )

    def __init__(
        self,
        context: grpc.ServicerContext,
        caller: CallerIdentity,
        meter: SharedMeter | None = None,
    ) -> None:
        self._context = context
        self._meter = meter
        self._began = time.monotonic()
        self._scheduled: ScheduledCall | None = None
        self._delays_s: defaultdict[str, float] = defaultdict(float)
        """How long limits have delayed it, by setting."""
        self._ends_at_s = 0.0
        """Time remaining at which a stream that has waited for its budget should end."""
        self.caller = caller
        """Whose it is."""
        self.ended = threading.Event()
        """Set when the client has left or its time is over."""
        self.renew: Callable[[], None] = lambda: None
        """Begins the life of the stream again."""
        self.new_packs = True
        """Whether the caller may get packs of the newest format."""
        # Stands when the client leaves and gRPC drops the stream without a word.
        self.code = grpc.StatusCode.CANCELLED

    @property
    def known(self) -> bool:
        """Whether the caller has a token or a certificate, or the configuration names it."""
        payer = self.caller.payer
        return payer.known or not (self._meter is None or self._meter.limits(payer))

    @contextmanager
    def subscription(self) -> Iterator[None]:
        """Charge what is done inside to a share of its own, which new messages refill."""
        if self._meter is None or self.caller.payer.share:  # a peer has its share already
            yield
            return
        with self._meter.subscription(self.caller.payer) as payer:
            self.caller = replace(self.caller, payer=payer)
            PAYER.set(payer)
            yield

    def refuse(self, code: grpc.StatusCode, text: str) -> Never:
        """End the call with a status; does not return."""
        self.code = code
        self._context.abort(code, text)

    def require_readable(self, frames: Iterable[pb.StoredMessage]) -> None:
        """Raise `GatewayError` if a message has a format that the caller may not get."""
        if not self.new_packs and any(is_new_pack(x.blob_data, x.excerpt) for x in frames):
            raise unannounced()

    def require_readable_blob(self, blob: bytes | None) -> None:
        """Do as `require_readable` does, for a blob."""
        if not self.new_packs and is_new_pack(blob):
            raise unannounced()

    def pass_through(self, scheduled: ScheduledCall | None) -> None:
        """Attach the call to the fair scheduler; None detaches it."""
        self._scheduled = scheduled

    def leave(self) -> None:
        """Wake the call's thread if it waits for its turn; thread-safe."""
        if self._scheduled is not None:
            self._scheduled.end()

    def turn(
        self, cost_us: float = Price.TURN, *, refusable: bool = True
    ) -> AbstractContextManager[PageTurn]:
        """Wait until the call may read the store; what it read before has been taken.

        Args:
            cost_us: Bound of the CPU time that it will take, microseconds; charged before, and
                corrected after.
            refusable: False to wait for the caller's budget however long that takes.

        Raises:
            SyncUnreachableError: the call has ended meanwhile.

        """
        return self._turn(cost_us, self.pay if refusable else self.afford, None)

    def page_turn(self, *, begun: bool) -> AbstractContextManager[PageTurn]:
        """Return a `turn` of a page, which a limit must not delay beyond its client's deadline.

        A client asks again after a refusal if it has received nothing yet. So a page is refused
        before it has begun, and later becomes `too_slow` instead.
        """
        if begun:
            return self._turn(Price.TURN, self._pay_or_owe, None)
        return self._turn(Price.TURN, self.pay, min(self._context.time_remaining() / 2, _QUEUED_S))

    def _turn(
        self, cost_us: float, charge: Callable[[float], None], patience_s: float | None
    ) -> AbstractContextManager[PageTurn]:
        scheduled = self._scheduled
        shared = at_once() if scheduled is None else self._scheduled_turn(scheduled, patience_s)
        if self._meter is None:
            return shared
        return self._charged(self._meter, shared, cost_us, charge)

    @contextmanager
    def _scheduled_turn(
        self, scheduled: ScheduledCall, patience_s: float | None
    ) -> Iterator[PageTurn]:
        with scheduled.turn(patience_s) as turn:
            delay_s, setting = turn.delay
            self._delays_s[setting] += delay_s
            if delay_s and time.monotonic() - self._began > _DELAYED_S:
                self._ends_at_s = math.inf
            yield turn

    def take_delay(self) -> tuple[str, int]:
        """Return the setting that has delayed it most since the last time, and by how many ms."""
        delays, self._delays_s = self._delays_s, defaultdict(float)
        setting = max(delays, key=delays.__getitem__, default="")
        delay_ms = int(1000 * delays[setting])
        return setting if delay_ms else "", delay_ms

    def _note_budget_delay(self, delay_s: float) -> None:
        assert self._meter is not None, "only a meter has a budget"
        self._delays_s[self._meter.setting_of(self.caller.payer)] += delay_s

    def pay(self, cost_us: float) -> None:
        """Charge the caller before work for it begins; refuse the call when it may not."""
        if why := self._await_budget(cost_us):
            self.refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, why)

    def _pay_or_owe(self, cost_us: float) -> None:
        if self._await_budget(cost_us):
            self.settle(cost_us)
            self._ends_at_s = math.inf

    def _await_budget(self, cost_us: float) -> str:
        if self._meter is None:
            return ""
        payer = self.caller.payer
        return self._meter.wait_turn(payer, cost_us, self.ended, self._note_budget_delay)

    def afford(self, cost_us: float) -> None:
        """Charge before work of a stream that lasts; wait for as long as its caller may not."""
        if self._meter is not None:
            while not self.ended.is_set():
                wait_s = self._meter.take(self.caller.payer, cost_us)
                if not wait_s:
                    return
                self.ended.wait(min(wait_s, _AFFORD_S))

    def streamed[Frame](self, frames: Iterable[Frame]) -> Iterator[Frame]:
        """Yield the frames of a response at the pace that the caller's budget allows.

        Once it is `too_slow`, what has been read is sent at once and leaves a debt.
        """
        meter = self._meter
        # A gossip stream joins frames before it sends them, so only their bytes cost anything.
        if meter is None or hasattr(self._context, "peer_id"):
            yield from frames
            return
        # Half, because the request may have waited unread while the caller's deadline ran.
        half_s = self._context.time_remaining() / 2
        for frame in frames:
            while wait_s := meter.take(self.caller.payer, Price.STREAMED):
                self._ends_at_s = max(self._ends_at_s, half_s)
                if self.too_slow() or self.ended.is_set():
                    self.settle(Price.STREAMED)
                    break
                pause_s = min(max(wait_s, _STREAM_PAUSE_S), _AFFORD_S)
                self._note_budget_delay(pause_s)
                self.ended.wait(pause_s)
            yield frame

    def too_slow(self) -> bool:
        """Return whether `streamed` would miss the deadline, so that a page should end early."""
        return self._context.time_remaining() < self._ends_at_s

    def settle(self, more_us: float) -> None:
        """Charge what work has cost beyond what was taken; negative to give back."""
        if self._meter is not None:
            self._meter.settle(self.caller.payer, more_us)

    def priced_us(self, cpu_s: float) -> float:
        """Return CPU time, seconds, as that of the prices, microseconds; 0 without a meter."""
        return 0.0 if self._meter is None else self._meter.priced_us(cpu_s)

    @contextmanager
    def _charged(
        self,
        meter: SharedMeter,
        shared: AbstractContextManager[PageTurn],
        cost_us: float,
        charge: Callable[[float], None],
    ) -> Iterator[PageTurn]:
        payer = self.caller.payer
        charge(cost_us)
        with shared as turn:
            noted = _CountedTurn(turn)
            try:
                with meter.measured(payer, cost_us):
                    yield noted
            finally:
                meter.settle(payer, price_of_bytes(noted.size_bytes))


class _CountedTurn:
    """A turn that remembers how much was read."""

    __slots__ = ("_turn", "size_bytes")

    def __init__(self, turn: PageTurn) -> None:
        self._turn = turn
        self.size_bytes = 0

    def read(self, size_bytes: int) -> None:
        """Report how many bytes were read."""
        self.size_bytes = size_bytes
        self._turn.read(size_bytes)


class CallTracker:
    """Wraps the calls of a servicer; streams are limited, and calls are scheduled fairly."""

    def __init__(
        self,
        counters: SyncCounters,
        gate: StreamLimiter,
        scheduler: FairScheduler,
        *,
        limit_local: bool = False,
        guards_format: bool = True,
        known_exempt: frozenset[str] = frozenset(),
        meter: SharedMeter | None = None,
        peers: PeerMeter | None = None,
        record_call: Callable[[str, bool, Payer | None], AbstractContextManager[None]]
        | None = None,
    ) -> None:
        self.counters = counters
        self._meter = meter
        self._peers = peers
        self._record_call = record_call or (lambda _peer, _known, _relay: nullcontext())
        self._guards_format = guards_format
        self._gate = gate
        self._scheduler = scheduler
        self._local_exempt = frozenset() if limit_local else PEER_RATES
        self._known_exempt = known_exempt

    @contextmanager
    def call(
        self,
        method: str,
        context: grpc.ServicerContext,
        *,
        stream: bool = False,
        weigh: Callable[[CallerIdentity], float] | None = lambda _: 1.0,
    ) -> Iterator[ServedCall]:
        """Run one call: count it, admit it, and turn what it raises into its status.

        A caller's fault becomes INVALID_ARGUMENT, trouble of this machine UNAVAILABLE, our bug
        INTERNAL and a number, under which the log has it.

        Args:
            method: Its name, for the counters.
            context: gRPC's.
            stream: It may hold a thread for long, so it needs a place.
            weigh: Returns its share of the turns (P33); None for a call that reads nothing.

        """
        began = time.monotonic()
        self.counters.began()
        caller = caller_of(context)
        relay = self._relay(caller, context)
        call = ServedCall(context, relay or caller, self._peers if relay else self._meter)
        # A stream between peers has no metadata; their hellos say what they take.
        if self._guards_format and not getattr(context, "peer_id", b""):
            call.new_packs = GRPC_METADATA in map(tuple, context.invocation_metadata() or ())
        PAYER.set(call.caller.payer)
        with ExitStack() as leaving:
            leaving.callback(PAYER.set, None)  # the thread's next call has another payer
            try:
                if stream:
                    self._place(call, context, leaving)
                if weigh is None:
                    self._watch(call, context, call.leave)
                else:
                    self._join(call, context, leaving, weigh)
                call.pay(Price.CALL)
                self._require_limits(call, context)
                paying = relay.payer if relay else None
                leaving.enter_context(self._record_call(context.peer(), caller.payer.known, paying))
                yield call
                call.code = grpc.StatusCode.OK
            except grpc.RpcError:
                raise  # the client left while its requests were read; gRPC knows
            except Exception as error:
                if call.code is not grpc.StatusCode.CANCELLED:
                    raise  # refused above
                if isinstance(error, GatewayError):
                    call.refuse(*gateway_status(error, context))
                call.refuse(*_status(error, method, self.counters.mishaps))
            finally:
                leaving.close()
                self.counters.ended(method, call.code.name, time.monotonic() - began)

    @contextmanager
    def share(
        self, call: ServedCall, context: grpc.ServicerContext, size_bytes: int
    ) -> Iterator[None]:
        """Hold a scheduler turn while the block sends ``size_bytes`` of an intermittent stream.

        Between two of them it holds no place among its peer's calls. A peer that has none left
        waits; nothing is yielded to one that has gone.

        Raises:
            SyncUnreachableError: the call has ended meanwhile.

        """
        caller = call.caller
        while True:
            scheduled, why = self._scheduler.enter(
                caller.name, context.cancel, exempt=self._exempt(caller)
            )
            if scheduled is not None:
                break
            if call.ended.wait(_AGAIN_S):
                raise SyncUnreachableError("the call ended while it waited for its turn", where=why)
        try:
            call.pass_through(scheduled)
            if call.ended.is_set():
                scheduled.end()  # the call ended before it was attached
            with scheduled.turn() as turn:
                turn.read(size_bytes)
            yield
        finally:
            call.pass_through(None)
            scheduled.close()

    def pace(self, call: ServedCall, size_bytes: int) -> None:
        """Charge what a client has sent, and wait as long as its rate asks for (21-40)."""
        pause_s = self._scheduler.received(
            call.caller.name, size_bytes, exempt=self._exempt(call.caller)
        )
        if pause_s:
            call.ended.wait(pause_s)

    def _require_limits(self, call: ServedCall, context: grpc.ServicerContext) -> None:
        """Refuse a relay that would take topics to a consortium's members without the right."""
        if self._peers is None:
            return
        peer = getattr(context, "peer_id", b"") or proven_peer(context)
        deadline = time.monotonic() + _ROSTER_S
        while peer and (why := self._peers.sync_refusal(peer)):
            if time.monotonic() > deadline or call.ended.wait(_AGAIN_S):
                call.refuse(grpc.StatusCode.UNAVAILABLE, why)

    def _relay(
        self, caller: CallerIdentity, context: grpc.ServicerContext
    ) -> CallerIdentity | None:
        """Return the caller as a relay, when it proves a peer id and nothing better."""
        if self._peers is None or caller.payer.known:
            return None
        over_gossip: bytes = getattr(context, "peer_id", b"")
        peer = over_gossip or proven_peer(context)
        if not peer:
            return None
        relay = replace(caller, payer=replace(caller.payer, share=peer))
        # A key costs nothing. Only a peer that holds a connection gets rates of its own.
        if over_gossip or not self._peers.is_connected(relay.payer):
            return relay
        self._peers.names_us(peer, caller.host)  # a relay calls only those in its sync.peers
        name = f"peer:{peer.hex()}"
        return replace(relay, name=name, share=name)

    def _place(self, call: ServedCall, context: grpc.ServicerContext, leaving: ExitStack) -> None:
        payer = call.caller.payer
        network = payer.name if payer.known else payer.group
        # Relays are weighed apart from the clients of their network, which could hold every slot.
        holder = StreamOwner(
            share=call.caller.share,
            network=f"relays of {network}" if payer.share else network,
            known=call.known,
        )
        ticket, why = self._gate.enter(context.cancel, holder)
        if ticket is None:
            call.refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, why)
        leaving.callback(self._gate.leave, ticket)
        call.renew = partial(self._gate.renew, ticket)

    def _join(
        self,
        call: ServedCall,
        context: grpc.ServicerContext,
        leaving: ExitStack,
        weigh: Callable[[CallerIdentity], float],
    ) -> None:
        caller = call.caller
        scheduled, why = self._scheduler.enter(
            caller.name, context.cancel, weight=weigh(caller), exempt=self._exempt(caller)
        )
        if scheduled is None:
            call.refuse(grpc.StatusCode.RESOURCE_EXHAUSTED, why)
        leaving.callback(scheduled.close)
        call.pass_through(scheduled)

        self._watch(call, context, scheduled.end)

    @staticmethod
    def _watch(
        call: ServedCall, context: grpc.ServicerContext, also: Callable[[], None] | None = None
    ) -> None:
        """Wake the threads that wait for this call when it ends."""

        def end() -> None:
            call.ended.set()
            if also is not None:
                also()

        if not context.add_callback(end):
            end()  # the call has already ended

    def _exempt(self, caller: CallerIdentity) -> frozenset[str]:
        """Return the limits of the scheduler that do not apply to a caller."""
        exempt = self._local_exempt if caller.local else frozenset()
        meter = self._peers if caller.payer.share else self._meter
        is_known = caller.payer.known or (meter is not None and meter.knows(caller.payer))
        if caller.payer.share:
            # A gossip peer repairs at the rate at which gossip sends. The total rate and its CPU
            # budget still bound it.
            exempt |= self._known_exempt & {"peer_bytes_per_s"}
        return exempt | self._known_exempt if is_known else exempt


def gateway_status(
    error: GatewayError, context: grpc.ServicerContext
) -> tuple[grpc.StatusCode, str]:
    """Set the trailers of a call that the gateway refuses, and return its status."""
    if error.exceeded:
        context.set_trailing_metadata((("luxrelay-exceeded", str(error.exceeded)),))
    code = _GATEWAY.get(error.code, grpc.StatusCode.INVALID_ARGUMENT)
    limited = code is grpc.StatusCode.RESOURCE_EXHAUSTED  # its hint names a header of HTTP
    return code, error.what if limited else str(error)


def _status(error: Exception, method: str, mishaps: ErrorCounter) -> tuple[grpc.StatusCode, str]:
    if isinstance(error, LocalError):
        return grpc.StatusCode.INVALID_ARGUMENT, str(error)
    if isinstance(error, ResourceError):
        return grpc.StatusCode.UNAVAILABLE, f"this relay cannot answer now ({error.code})"
    return grpc.StatusCode.INTERNAL, mishaps.note(method, error)
