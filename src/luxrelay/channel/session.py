"""A channel without I/O: one participant's sending, receiving and events.

Theory of operation
===================

*Decides*: the order of segmentation, SDS, encryption, pacing and dispatch, how each request ends,
and which events the application gets.

*Does not know*: the transport, where state is kept, which loop runs it.

*Parts*: `SendRequests` (open, ended), `Sds`, `ChannelOutbox` (waiting, leaving), `Reassembly`,
`ChannelEventQueue` (events not yet taken). Outgoing: segment, SDS, encrypt, pace, dispatch.
Incoming: decrypt, SDS, reassemble, event.

*Inputs*: ``send`` dispatches. ``dispatched`` and ``dispatch_failed`` answer a dispatch. ``receive``
may announce events, dispatch and fetch. ``taken`` forgets events. ``wake`` runs the timers.

*Timers*: those of the parts, and the end of an epoch while a message waits for it.

*Bounds*: those of the parts. At `ChannelConfig.events_max` or ``event_bytes_max`` nothing is
received, so nothing is acknowledged, and no loss is declared. The driver should leave payloads with
the transport meanwhile (`paused`, `wants_payloads`).

*Deviations from the specification*: events are kept until taken. A segment that is refused or given
up ends its request, and its other segments are not sent again.

*Related*: ``runtime/channel.py`` (one branch for each action), the model in
``tests/property/test_channel.py``, ``docs/how-to/use-a-channel.md``.

Source: reliable-channel-api; decisions C1, C2, C6, C7.
"""

from collections import OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Final

from luxrelay.base.foreign import describe_at
from luxrelay.channel.actions import (
    Acceptance,
    Acknowledged,
    Action,
    Broadcast,
    Clash,
    DeliverMessage,
    Exhausted,
    Fetch,
    Lost,
    Postponed,
    Purpose,
)
from luxrelay.channel.announcing import Announce, ChannelEventQueue
from luxrelay.channel.budget import fixed_bytes
from luxrelay.channel.encryption import DEFAULT_OVERHEAD_BYTES, Encryption, SealedBoxEncryption
from luxrelay.channel.events import ReliableSendId
from luxrelay.channel.incoming import WaitingMessage
from luxrelay.channel.outbox import ChannelOutbox, Dispatch
from luxrelay.channel.params import (
    ChannelConfig,
    EncryptionPosition,
    RateLimitConfig,
    SdsConfig,
    SegmentationConfig,
)
from luxrelay.channel.requests import SendRequests
from luxrelay.channel.sds import Sds
from luxrelay.channel.segmentation import Complete, Outcome, Reassembly, SegmentOrigin
from luxrelay.channel.segments import split
from luxrelay.channel.state import KeptWaits, Row, StateJournal, StateTable
from luxrelay.channel.wire import SdsMessage
from luxrelay.errors import (
    ChannelArgumentError,
    ChannelError,
    ChannelWireError,
    CipherError,
    SegmentError,
)

if TYPE_CHECKING:
    from random import Random

LAYOUT_VERSION: Final = 2
"""The version of the saved rows. Those of layout 1 are valid in it; any other is refused."""
_ECHOES_MAX: Final = 4_096
"""How many of our own payloads are remembered, so that their echoes need not be decrypted."""
_SEEN_STEP_MS: Final = 10_000
"""The time of the last activity is saved when it has advanced by this much."""


@dataclass(slots=True)
class SessionStats:
    """Counters of received payloads."""

    received: int = 0
    """Payloads from the transport."""
    echoes: int = 0
    """Received payloads that are echoes of our own."""
    malformed: int = 0
    """Received payloads that are malformed or exceed our limits."""
    undecryptable: int = 0
    """Messages that did not decrypt."""
    unproven: int = 0
    """Payloads without a valid rate limit proof."""
    bad_segments: int = 0
    """Delivered contents that are not valid segments."""
    paused: int = 0
    """Payloads dropped because the application has too many events pending."""


SessionAction = Dispatch | Fetch | Announce


class ChannelSession:
    """One participant in one channel. The driver's contract is that of `Sds`.

    Args:
        channel_id: The channel.
        sender_id: Our id.
        segmentation: How payloads are split.
        sds: How they are synchronised.
        rate_limit: How they are paced.
        config: Profiles and bounds.
        encryption: The hook; None for none.
        payload_bytes_max: The transport's largest payload.
        rng: The source of randomness.
        now: Monotonic seconds.
        begins_live: Without saved state, the subscription has no stored messages.
    """

    def __init__(
        self,
        *,
        channel_id: str,
        sender_id: str,
        segmentation: SegmentationConfig,
        sds: SdsConfig,
        rate_limit: RateLimitConfig,
        config: ChannelConfig,
        encryption: Encryption | None,
        payload_bytes_max: int,
        rng: Random,
        now: float,
        begins_live: bool = True,
    ) -> None:
        self._begins_live = begins_live
        self._channel_id, self._sender_id = channel_id, sender_id
        self._segmentation = segmentation
        self._config = config
        self._proofs = rate_limit.proof_provider
        self._rng = rng
        outer = config.encryption_position is EncryptionPosition.OUTER
        self._outer = encryption if outer else None
        self._inner = None if outer else encryption
        overhead = getattr(encryption, "overhead_bytes", DEFAULT_OVERHEAD_BYTES)
        self._ephemeral_max = (
            payload_bytes_max
            - fixed_bytes(channel_id, sender_id)
            - (overhead if encryption is not None else 0)
        )
        self._journal = StateJournal()
        self._saved_waits = KeptWaits(self._journal)
        self._requests = SendRequests(self._journal, config.segments_remembered_max)
        self._sds = Sds(
            channel_id,
            sender_id,
            sds,
            self._journal,
            rng,
            now=now,
            offer=self._offer,
            is_part=self._requests.is_part,
        )
        self._outbox = ChannelOutbox(
            rate_limit,
            self._journal,
            self._outer,
            starts_message=lambda name: self._requests.index(name) == 0,
            still_wanted=self._sds.awaits,
        )
        self._reassembly = Reassembly(segmentation, self._journal)
        self._events = ChannelEventQueue(config, self._journal)
        self._last_seen_ms = 0
        self._unflushed: int | None = None
        self._echoes: OrderedDict[int, tuple[str, float, int]] = OrderedDict()
        """Maps a payload's hash to the id of its content, and to when it left by both clocks."""
        self._outcomes: dict[str, list[Outcome]] = {}
        """Maps the id of an offered message to what is announced with its `DeliverMessage`."""
        self._actions: list[SessionAction] = []
        self.stats = SessionStats()

    # Inputs

    def send(self, payload: bytes, now: float, now_ms: int) -> ReliableSendId:
        """Start sending a payload of any size, and return the request's id.

        Args:
            payload: The bytes; may be empty.
            now: Monotonic seconds.
            now_ms: Unix milliseconds.

        Raises:
            ChannelArgumentError: more segments than allowed.
            ChannelError: ``channel.full``, see `room_for`; ``channel.cipher`` if the inner hook
                fails.

        """
        segments = split(payload, self._segmentation)
        if not self.room_for(len(payload)):
            raise ChannelError("too much data is unacknowledged", where="send", code="channel.full")
        segments = [self._encrypt_inner(segment) for segment in segments]
        request_id = ReliableSendId(f"{self._rng.getrandbits(128):032x}")
        ids = [self._sds.send(segment, now, now_ms) for segment in segments]
        self._requests.add(request_id, ids)
        self._pump(now, now_ms)
        return request_id

    def send_ephemeral(self, payload: bytes, now: float, now_ms: int) -> None:
        """Send a payload once, without storage, order, acknowledgement or repair.

        Raises:
            ChannelArgumentError: it is empty, or does not fit into one message.
            ChannelError: ``channel.cipher`` if the inner hook fails.

        """
        if not 0 < len(payload) <= self._ephemeral_max:
            raise ChannelArgumentError(
                f"an ephemeral message of {len(payload)} bytes",
                where="send_ephemeral",
                hint=f"1 to {self._ephemeral_max} bytes; send longer ones with send",
            )
        self._sds.send_ephemeral(self._encrypt_inner(payload), now_ms)
        self._pump(now, now_ms)

    def receive(
        self,
        payload: bytes,
        hint: bytes,
        proof: bytes,
        now: float,
        now_ms: int,
        *,
        fetched: bool = False,
        store_checked: bool = True,
        own_key: bool = False,
    ) -> None:
        """Handle a payload from the transport; malformed input never raises.

        Args:
            payload: The bytes.
            hint: Its retrieval hint (its id in a store); may be empty.
            proof: A rate limit proof; may be empty.
            now: Monotonic seconds.
            now_ms: Unix milliseconds.
            fetched: It came from a store.
            store_checked: That store accepts only payloads with a valid proof.
            own_key: Our signing key has signed it; another participant may share that key.
        """
        self.stats.received += 1
        if self.paused:
            self.stats.paused += 1
            return
        if (echo := self._echoes.get(hash(payload))) is not None:
            self.stats.echoes += 1
            name, sent_at, sent_ms = echo
            self._sds.echoed(name, now, sent_at)
            self._note_activity(sent_ms)
            return
        exempt = fetched and store_checked
        if self.requires_proofs and not exempt and not self._proven(payload, proof, now_ms):
            self.stats.unproven += 1
            return
        if own_key and self._is_sealed_to_another(payload):
            self.stats.echoes += 1  # of an earlier run, and no sign of a wrong key
            return
        data = self._decrypt(self._outer, payload)
        if data is None:
            return
        try:
            message = SdsMessage.decode(data)
        except ChannelWireError:
            self.stats.malformed += 1
            return
        # Keep a message that does not decrypt from SDS, which would acknowledge it.
        content = message.content if self._is_for_us(message) else None
        if content and self._decrypt(self._inner, content) is None:
            return
        self._sds.receive(message, data, hint[:64], now, now_ms, fetched=fetched)
        if not fetched:
            # Not our own time: a reader of stored messages must go on where it has stopped.
            self._note_activity(min(now_ms, message.lamport_timestamp or 0))
        self._pump(now, now_ms)

    def fetched(self, message_id: str, now: float) -> None:
        """Record that a fetch has ended, with or without the message."""
        self._sds.fetched(message_id, now)

    def dispatched(
        self, ticket: int, hint: bytes, now: float, now_ms: int, *, stored: bool = False
    ) -> None:
        """Record that the transport has accepted a payload, its hint, and if a store has it."""
        broadcast = self._settle(ticket, now)
        if broadcast is not None and self._unflushed is not None:
            self._unflushed -= broadcast.acknowledges
        if broadcast is None or broadcast.purpose not in {Purpose.FIRST, Purpose.AGAIN}:
            return
        self._sds.dispatched(broadcast.message_id, hint[:64], now, stored=stored)
        change = self._requests.dispatched(broadcast.message_id)
        if change is not None:
            self._events.changed(change)
        if self._begins_live and not self._last_seen_ms:
            self._note_activity(now_ms)
        self._pump(now, now_ms)

    def dispatch_failed(
        self, ticket: int, error: str, now: float, now_ms: int, *, refused: bool
    ) -> None:
        """Record that the transport did not accept a payload.

        Args:
            ticket: The dispatch's ticket.
            error: The reason.
            now: Monotonic seconds.
            now_ms: Unix milliseconds.
            refused: The failure is permanent; otherwise the payload is retried later.
        """
        broadcast = self._settle(ticket, now)
        if broadcast is None or broadcast.purpose not in {Purpose.FIRST, Purpose.AGAIN}:
            return
        if refused:
            self._fail(broadcast.message_id, error)
            self._pump(now, now_ms)
        else:
            self._sds.dispatch_failed(broadcast.message_id, now, error)

    def discard(self, position: int) -> None:
        """Forget one event, and none before it."""
        self._events.discard(position)

    def taken(self, position: int) -> None:
        """Forget events up to a position: the application has dealt with them."""
        self._events.taken(position)

    def wake(self, now: float, now_ms: int) -> None:
        """Handle the timers that are due."""
        if self.paused:
            self._sds.restart_waits(now)
            self._reassembly.restart_waits(now)
        self._sds.wake(now, now_ms)
        self._pump(now, now_ms)
        self._announce(self._reassembly.wake(now))
        if self._saved_waits.write_at is not None and self._saved_waits.write_at <= now:
            self._saved_waits.write(self._waits(), now)
        self._outbox.flush(now, now_ms)
        self._pump(now, now_ms)

    def flush(self, now: float, now_ms: int) -> None:
        """Dispatch the pending acknowledgements; afterwards only dispatch results may be fed."""
        self._unflushed = self.acknowledgements_unsent
        self._sds.flush(now, now_ms)
        self._pump(now, now_ms)

    def wake_at(self) -> float:
        """Return when `wake` is next due, in monotonic seconds."""
        times = (self._sds.wake_at(), self._reassembly.wake_at(), self._outbox.wake_at())
        return min(at for at in (*times, self._saved_waits.write_at) if at is not None)

    def drain(self) -> list[SessionAction]:
        """Return the actions since the last call, in order; run them once `changes` are durable."""
        actions, self._actions = self._actions, []
        return actions

    def changes(self) -> list[Row]:
        """Return the changed rows, which must be durable before the actions take effect."""
        return self._journal.drain()

    # Queries

    @property
    def requires_proofs(self) -> bool:
        """Whether a payload without a valid rate limit proof is dropped."""
        return self._proofs is not None

    @property
    def paused(self) -> bool:
        """Whether receiving is paused because the application has too many events pending."""
        return self._events.full

    @property
    def wants_payloads(self) -> bool:
        """Whether the subscription is to be read; fetched payloads are taken unless `paused`."""
        return not self.paused and not self._sds.awaits_store

    @property
    def acknowledgements_unsent(self) -> int:
        """Delivered segments whose acknowledgement the transport has yet to take."""
        if self._unflushed is not None:
            return self._unflushed
        return self._sds.owed + sum(self._outbox.acknowledging.values())

    @property
    def sds(self) -> Sds:
        """The SDS state machine; read only."""
        return self._sds

    @property
    def outbox(self) -> ChannelOutbox:
        """The outgoing queue; read only."""
        return self._outbox

    @property
    def requests(self) -> SendRequests:
        """Open requests; to be read only."""
        return self._requests

    @property
    def last_seen_ms(self) -> int:
        """The saved time up to which the topic was read, Unix milliseconds; 0 if there was none."""
        return self._last_seen_ms

    def room_for(self, payload_bytes: int) -> bool:
        """Return whether a payload fits within the limits on unacknowledged data."""
        size = self._segmentation.segment_size_bytes
        return self._sds.room_for(1 + payload_bytes // size, payload_bytes)

    # Restoring

    def restore(self, rows: list[Row], now: float, now_ms: int, *, taken: int = 0) -> None:
        """Restore the saved state.

        Args:
            rows: All rows, in the order of table and key.
            now: Monotonic seconds.
            now_ms: Unix milliseconds.
            taken: The application has dealt with events up to this position.

        Raises:
            ChannelError: ``channel.state``, another version has written the rows.

        """
        version = LAYOUT_VERSION.to_bytes(2, "big")
        for row in rows:
            assert row.value is not None
            if (
                row.table is StateTable.META
                and row.key == b"version"
                and row.value not in {b"\0\1", version}
            ):
                raise ChannelError(
                    f"state of layout {int.from_bytes(row.value, 'big')}, not {LAYOUT_VERSION}",
                    where="create_reliable_channel",
                    code="channel.state",
                )
            if row.table is StateTable.META and row.key == b"seen":
                self._last_seen_ms = int.from_bytes(row.value, "big")
            self._outbox.restore(row)
            self._requests.restore(row)
            self._saved_waits.restore(row)
        self._journal.put(StateTable.META, b"version", version)
        self._reassembly.restore(rows, now)
        self._events.restore(rows, taken)
        self._sds.restore(rows, now, now_ms)
        self._sds.offer_again(now, now_ms)
        self._sds.resume(self._saved_waits.waited_s)
        self._reassembly.resume(self._saved_waits.waited_s)
        self._pump(now, now_ms)

    # Helpers

    def _pump(self, now: float, now_ms: int) -> None:
        """Run the actions of SDS, and collect those for the driver."""
        while self._reassembly.may_have_room:
            self._reassembly.may_have_room = False
            self._sds.offer_again(now, now_ms)
        for action in self._sds.drain():
            self._do(action, now, now_ms)
        out, failures = self._outbox.drain()
        for dispatch in out:
            if dispatch.ours:
                self._echoes[hash(dispatch.payload)] = dispatch.message_id, now, now_ms
            self._actions.append(dispatch)
        while len(self._echoes) > _ECHOES_MAX:
            del self._echoes[next(iter(self._echoes))]
        for broadcast, error in failures:
            if broadcast.purpose is Purpose.REMINDER:
                self._sds.reminded(now)
            self._fail(broadcast.message_id, error)
        while self._outcomes:  # of a recalled message that was not what its id promised
            self._announce(self._outcomes.popitem()[1])
        self._actions += self._events.drain()
        if self._saved_waits.write_at is None and any(self._waits()):
            self._saved_waits.begin(now)

    def _settle(self, ticket: int, now: float) -> Broadcast | None:
        broadcast = self._outbox.settle(ticket)
        if broadcast is not None and broadcast.purpose is Purpose.REMINDER:
            self._sds.reminded(now)
        return broadcast

    def _waits(self) -> Iterator[tuple[bytes, float]]:
        return chain(self._sds.waits(), self._reassembly.waits())

    def _do(self, action: Action, now: float, now_ms: int) -> None:
        """Do one action of SDS."""
        match action:
            case Broadcast():
                self._outbox.put(action, now, now_ms)
            case DeliverMessage():
                self._deliver(action)
            case Acknowledged():
                for change in self._requests.acknowledged(action.message_id):
                    self._events.changed(change)
            case Exhausted():
                self._fail(action.message_id, action.error)
            case Clash():
                self._events.clash(action.sender_id, action.message_id)
            case Lost():
                self._events.lost(action.sender_id, action.message_id, "it did not come in time")
            case Fetch():
                self._actions.append(action)

    def _offer(self, waiting: WaitingMessage, now: float) -> Acceptance | Postponed:
        """Pass a segment to reassembly."""
        message = waiting.message
        content = self._decrypt(self._inner, message.content or b"")
        if content is None:
            return Acceptance.UNCONFIRMED
        clock = message.lamport_timestamp or 0
        origin = SegmentOrigin(message.message_id, clock, waiting.hint, waiting.lost)
        try:
            answer, outcomes = self._reassembly.offer(message.sender_id, content, now, origin)
        except SegmentError:
            self.stats.bad_segments += 1
            return Acceptance.UNCONFIRMED
        if outcomes:
            self._outcomes[message.message_id] = outcomes
        return answer

    def _deliver(self, action: DeliverMessage) -> None:
        if not action.ephemeral:
            self._announce(self._outcomes.pop(action.message_id, []))
        elif (content := self._decrypt(self._inner, action.content)) is not None:
            self._events.received(content, action.sender_id, ephemeral=True)

    def _announce(self, outcomes: list[Outcome]) -> None:
        for outcome in outcomes:
            if isinstance(outcome, Complete):
                self._events.received(outcome.payload, outcome.sender_id)
            else:
                self._events.lost(
                    outcome.sender_id, outcome.payload_hash.hex(), outcome.reason.value
                )

    def _fail(self, message_id: str, error: str) -> None:
        """End the request of a message; its other segments are not sent again."""
        self._sds.abandon(message_id)
        change = self._requests.failed(message_id, error)
        if change is not None:
            for name in change.abandoned:
                self._sds.abandon(name)
            self._events.changed(change)

    def _note_activity(self, now_ms: int) -> None:
        """Save the time up to which the topic was read, at most every `_SEEN_STEP_MS`."""
        if now_ms - self._last_seen_ms >= _SEEN_STEP_MS:
            self._last_seen_ms = now_ms
            self._journal.put(StateTable.META, b"seen", now_ms.to_bytes(8, "big"))

    def _is_for_us(self, message: SdsMessage) -> bool:
        return message.channel_id == self._channel_id and message.sender_id != self._sender_id

    def _is_sealed_to_another(self, payload: bytes) -> bool:
        """Return whether the payload is a box that we cannot open, as our own boxes are."""
        if isinstance(self._outer, SealedBoxEncryption):
            try:
                self._outer.decrypt(payload)
            except CipherError:
                return True
        return False

    def _proven(self, payload: bytes, proof: bytes, now_ms: int) -> bool:
        assert self._proofs is not None
        try:
            return bool(proof) and self._proofs.verify(payload, proof, now_ms)
        except Exception:  # noqa: BLE001 - anybody can send bytes that the hook cannot parse
            return False

    def _encrypt_inner(self, content: bytes) -> bytes:
        """Encrypt content with the inner hook, if there is one.

        Raises:
            ChannelError: ``channel.cipher``: the hook failed.

        """
        if self._inner is None:
            return content
        try:
            return self._inner.encrypt(content)
        except Exception as error:
            raise ChannelError(
                f"encryption failed: {describe_at(error)}",
                where="send",
                hint="",
                code="channel.cipher",
            ) from error

    def _decrypt(self, hook: Encryption | None, payload: bytes) -> bytes | None:
        """Decrypt bytes with a hook, if there is one; return None if that fails."""
        if hook is None:
            return payload
        try:
            return hook.decrypt(payload)
        except CipherError:
            self.stats.undecryptable += 1
        except Exception:  # noqa: BLE001 - a hook of the application may raise anything
            self.stats.undecryptable += 1
        return None
