"""A subscription without I/O: its request, its positions, and a WebSocket of its own.

`Subscribe` is the request, also on the multiplexed socket. `StreamSession` is the WebSocket.

Theory of operation
-------------------
*Decides* what bytes to send and what a received frame means. *Does not know* sockets, clocks or
chance; the masks of frames come from wsproto.
*Inputs*: `receive` takes bytes and gives events; `data` gives bytes to send.
*Positions*: `Place` keeps, for each lane, the sequence up to which everything came in order. A new
connection subscribes behind it, so nothing is lost or repeated. Of the slot at the position the
content ids are kept, for the relay may cut off a page inside a slot and send it again.
*Forgetting*: a relay's `Progress` tells its horizon, and a lane goes once its newest message is
dated at or before that. A lane without a position is read from its oldest message, and a message
that is newer than its lane's entry is delivered whatever its sequence. So forgetting can only cause
a repeat.
*Jumps*: `HoleFinder` puts a gap before whatever would skip sequences in silence.
*Bounds*: a place has the lanes that moved last, `LANES_MAX` or as many as the relay takes. A relay
before 0.3.0 takes ``NAMED_MAX`` of a topic; what it repeats of the others is left out here.

Source: docs/reference/http.md; RFC 6455.
"""

from __future__ import annotations

import json
from collections import OrderedDict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

from luxrelay.bus import ContentId, NamespaceId
from luxrelay.bus import constants as c
from luxrelay.bus._model.events import Beyond, Live, Progress
from luxrelay.bus._model.requests import PREFIX_BYTES_MAX
from luxrelay.bus.answers import Gap
from luxrelay.bus.seq_ranges import NAMED_MAX, ToldGaps
from luxrelay.client._core.reader.sweeps import Sweeps
from luxrelay.client._wire.events import Began, EventDecoder, StreamEvent
from luxrelay.client._wire.websocket import WebSocketFrames
from luxrelay.client.values import Checks, Event, Message, Outgoing
from luxrelay.errors import ClientArgumentError, ClientUnreachableError

LANES_MAX: Final = 100_000
"""Lanes of one place, unless its relay takes more."""
LATEST: Final = "latest"
"""Begin with what comes from now on."""


@dataclass(slots=True)
class Place:
    """The position of a subscription; a copy of ``positions`` is enough to resume."""

    positions: dict[NamespaceId, int] = field(default_factory=OrderedDict)
    """For each namespace or lane, the sequence up to which everything was delivered.

    A dict that you pass in is updated in place. For more than `LANES_MAX` lanes pass an
    `OrderedDict`, whose oldest entry is found in constant time.
    """
    gaps: ToldGaps = field(default_factory=ToldGaps)
    """Reported gaps that may still be filled; `subscribe` rereads them after reconnecting."""
    _slot: dict[NamespaceId, tuple[int, list[ContentId]]] = field(default_factory=dict)
    _kept: frozenset[NamespaceId] = field(default=frozenset(), compare=False)
    timestamps: dict[NamespaceId, int] = field(default_factory=dict, compare=False)
    """The newest timestamp up to each position.

    Saved with the positions, they let a relay detect sequences that were signed again after it lost
    its store.
    """
    since_ms: int = field(default=0, compare=False)
    """After a start by ``last`` or ``since_ms``, where lanes without a position are read from."""
    complete_ms: int = field(default=0, compare=False)
    """All that the relay had stored by then was delivered, Unix milliseconds; 0 if it never said.

    Saved with the positions, it lets a later subscription yield `Missed`.
    """
    horizon_ms: int = field(default=0, compare=False)
    """Lanes whose newest message is dated up to here were read and may be dropped.

    Save it with the positions, or a later subscription reports them as gaps.
    """
    _lanes_max: int = field(default=0, compare=False, repr=False)
    _began_ms: int = field(default=0, compare=False, repr=False)
    _ttl_ms: int = field(default=0, compare=False, repr=False)
    _has_dropped: bool = field(default=False, compare=False, repr=False)
    """A lane may lack a position although this stream has sent messages or gaps of it."""
    _sweeps: Sweeps = field(default_factory=Sweeps, compare=False, repr=False)

    def position(self, lane: NamespaceId) -> int:
        """Return the sequence up to which a lane was delivered."""
        return self.positions.get(lane, 0)

    def named(
        self, namespaces: Sequence[NamespaceId], most: int = NAMED_MAX
    ) -> dict[NamespaceId, int]:
        """Return the positions to subscribe with: of ``namespaces``, and those that moved last."""
        self._kept = frozenset(namespaces)
        if not self._kept <= self.positions.keys():  # nothing of a new topic was read and dropped
            self.horizon_ms = 0
        lanes = sorted(self.positions, key=self._kept.__contains__)
        return {each: self.positions[each] for each in lanes[-most:]}

    def take(self, event: Event | Began | Progress) -> bool:
        """Advance past an event; False if the subscriber need not see it."""
        if isinstance(event, Began):
            self._begin(event)
            return False
        if isinstance(event, Gap):
            return event.reason == "displaced" or self._gap(event)
        if isinstance(event, Progress):
            self._progress(event)
        elif isinstance(event, Live):
            self._reach(event.positions, {})
        elif isinstance(event, Beyond) and event.anew:
            self.rewind(event.namespace_id, event.held)
        elif isinstance(event, Message) and event.late:
            return event.contested or self._late(event)
        elif isinstance(event, Message) and not event.completes:
            return self._message(event)
        return True

    def _begin(self, began: Began) -> None:
        self._ttl_ms = began.now_ms - began.expired_ms if began.expired_ms else 0
        self._lanes_max, self._began_ms = began.positions_max, began.now_ms
        self._reach(began.positions, began.timestamps)
        self.since_ms = self.since_ms or began.since_ms
        if began.now_ms:
            # What the relay has forgotten so far was reported as `Missed`, or precedes the start.
            self.complete_ms = max(self.complete_ms or began.gone_ms, began.forgotten_ms)
            for each in self._kept:
                self.positions.setdefault(each, 0)

    def _gap(self, gap: Gap) -> bool:
        lane, newest_ms = gap.namespace_id, gap.newest_ms if gap.final else 0
        passed = gap.expired and gap.last <= self.positions.get(lane, 0)
        if passed:
            return False
        if 0 < newest_ms <= self.horizon_ms and not self.positions.get(lane):
            self._has_dropped = True  # it was read, and then dropped
            return False
        known_ms = self.timestamps.get(lane, 0)
        self._move(lane, gap.last)
        if newest_ms:
            self.timestamps[lane] = max(known_ms, newest_ms)
        if not gap.expired:
            self.gaps.tell(lane, gap.first, gap.last)
        return True

    def _progress(self, progress: Progress) -> None:
        self.complete_ms = progress.complete_ms or self.complete_ms
        # No horizon is later than what has expired by the relay's own time to live.
        horizon_ms = max(0, min(progress.horizon_ms, self.complete_ms - self._ttl_ms))
        self.horizon_ms = horizon_ms or self.horizon_ms
        if self.since_ms <= horizon_ms:  # all that the start has passed over is gone
            self.since_ms = 0
        if horizon_ms and self._sweeps.is_due(len(self.positions)):
            for lane in [each for each in self.positions if each not in self._kept]:
                # Without a timestamp of its own, a lane has none later than this notice.
                if self.timestamps.setdefault(lane, progress.complete_ms) <= horizon_ms:
                    self._forget(lane)

    def _late(self, message: Message) -> bool:
        header, lane = message.header, message.header.namespace_id
        if lane in self.timestamps:
            self.timestamps[lane] = max(self.timestamps[lane], header.timestamp)
        self.gaps.fill(lane, header.seq)
        return not self.gaps.was_read(header.encode())

    def _reach(
        self, positions: Mapping[NamespaceId, int], timestamps: Mapping[NamespaceId, int]
    ) -> None:
        for lane, seq in positions.items():
            self._move(lane, seq)
            if lane in timestamps and self.positions.get(lane) == seq:
                self.timestamps.setdefault(lane, timestamps[lane])

    def rewind(self, lane: NamespaceId, seq: int) -> bool:
        """Set a lane back for the next subscription; False when it is not above ``seq``."""
        if self.positions.get(lane, 0) <= seq:
            return False
        self.positions[lane] = seq
        self._slot.pop(lane, None)
        return True

    def _message(self, message: Message) -> bool:
        header, lane = message.header, message.header.namespace_id
        before, (seq, known) = self.positions.get(lane, 0), self._slot.get(lane, (0, []))
        # A relay's archive sends a dropped lane again. No stored message had expired when its
        # stream began; that is judged by this relay's clock, since an earlier one may be wrong.
        archived = header.timestamp <= self.horizon_ms and message.expires_at <= self._began_ms
        if archived and lane not in self._slot:
            if lane in self.positions and lane not in self._kept:
                self._forget(lane)
            self._has_dropped = True
            return False
        newest_ms = self.timestamps.get(lane, 0)
        anew = header.seq <= before and 0 < newest_ms < header.timestamp
        if header.content_id in known if header.seq == seq else header.seq <= before and not anew:
            return False
        try:
            if anew:
                self.positions[lane] = header.seq - 1
            self._slot[lane] = (
                header.seq,
                [*(known if header.seq == seq else ()), header.content_id],
            )
            self._move(lane, header.seq)
            self.timestamps[lane] = max(newest_ms, header.timestamp)
        except BaseException:  # Ctrl-C: the subscriber will not get this message
            self.positions[lane], self._slot[lane] = before, (seq, known)
            self.timestamps[lane] = newest_ms
            raise
        return True

    def _move(self, namespace_id: NamespaceId, seq: int) -> None:
        if seq > self.positions.get(namespace_id, 0):  # over messages whose times are not known
            self.timestamps.pop(namespace_id, None)
        advance(self.positions, namespace_id, seq)
        if len(self.positions) > max(LANES_MAX, self._lanes_max):
            self._forget(next(each for each in self.positions if each not in self._kept))

    def _forget(self, lane: NamespaceId) -> None:
        del self.positions[lane]
        self._has_dropped = True
        self._slot.pop(lane, None)
        self.timestamps.pop(lane, None)
        self.gaps.ranges.pop(lane, None)


def advance(positions: dict[NamespaceId, int], lane: NamespaceId, seq: int) -> None:
    """Raise a lane's position; ``positions`` stay in the order in which they moved."""
    if seq > positions.get(lane, -1):
        positions.pop(lane, None)
        positions[lane] = seq


@dataclass(frozen=True, slots=True, kw_only=True)
class Subscribe:
    """A subscription request."""

    namespaces: Sequence[NamespaceId]
    """Namespaces, 20 bytes each."""
    after: int | str = 0
    """Start after this sequence in every lane; `LATEST` for new messages only."""
    lanes: bool = True
    """Include the lanes of the namespaces."""
    gap_wait_ms: int | None = None
    """Milliseconds to wait for a missing message; None for the relay's default."""
    ordered: bool = False
    """Deliver as a validator reads: strictly in sequence, one message per sequence.

    A message must not be older than its predecessor and must satisfy the policy. One that fails
    arrives as `Refused`, and missing ones are reported as `Waiting`.
    """
    senders: Sequence[bytes] = ()
    """Deliver only these senders, as 20-byte addresses or key fields; empty for all."""
    max_rate: int = 0
    """Messages per second, also the burst; the rest is delayed. 0 for no limit."""
    blobs: str = "held"
    """Which payloads to deliver.

    ``held``: those that the relay has when it delivers the message. ``later``: a message is also
    delivered again, with `Message.completes`, when its payload arrives. ``none``: only headers.
    """
    displaced: bool = False
    """Also yield `Displaced` when a delivered message loses its slot."""
    payload_prefix: bytes = b""
    """Deliver only messages whose payload starts with these bytes, 256 at most.

    With ``blobs="later"``, one whose payload is late comes only then, with `Message.completes`.
    """
    last: int = 0
    """Start with this many of each topic's newest messages, 10,000 at most; not with ``after``."""
    since_ms: int = 0
    """Start at this timestamp, Unix milliseconds; not with ``after`` or ``last``."""

    def __post_init__(self) -> None:
        """Refuse what no relay takes."""
        if not self.namespaces or any(len(n) != c.NAMESPACE_BYTES for n in self.namespaces):
            raise ClientArgumentError("each namespace id must have 20 bytes", where="namespaces")
        if self.after != LATEST and (
            not isinstance(self.after, int) or not 0 <= self.after <= c.MAX_U64
        ):
            raise ClientArgumentError('a sequence or "latest"', where="after")
        if len(self.payload_prefix) > PREFIX_BYTES_MAX:
            raise ClientArgumentError(f"{PREFIX_BYTES_MAX} bytes at most", where="payload_prefix")

    @property
    def _filters(self) -> bool:
        """Whether the relay is asked to leave messages out, so that sequences cannot be counted."""
        return bool(self.payload_prefix or self.senders)

    def wants(self, message: Message) -> bool:
        """Return True if the message is from one of the requested senders, and has the prefix."""
        if self._lacks_prefix(message):
            return False
        header = message.header
        return not self.senders or any(
            each in {header.sender_address, header.sender_pub_key} for each in self.senders
        )

    def _lacks_prefix(self, message: Message) -> bool:
        if message.blob is None:
            return bool(self.payload_prefix) and self.blobs != "none"
        return not message.blob.startswith(self.payload_prefix)

    def message(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int] | None = None,
        handled: Sequence[bytes] | None = None,
    ) -> str:
        """Return the subscription message, starting after ``positions`` where they are known."""
        return json.dumps(self._frame(positions, timestamps, handled))

    def _frame(
        self,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int] | None,
        handled: Sequence[bytes] | None,
    ) -> dict[str, Any]:
        # "Latest" is the moment of the first subscription: a lane that began since is all new.
        resumed = self.after == LATEST and all(each in positions for each in self.namespaces)
        value: dict[str, Any] = {
            "type": "subscribe",
            "namespaces": [each.hex() for each in self.namespaces],
            "after": 0 if resumed else self.after,
            "lanes": self.lanes,
            "format": "binary",
            "positions": {each.hex(): seq for each, seq in positions.items()},
        }
        if self.gap_wait_ms is not None:
            value["gapWaitMs"] = self.gap_wait_ms
        # An older node refuses what it does not know, so what is not asked for is not named.
        if newest := {k.hex(): v for k, v in (timestamps or {}).items() if v and positions.get(k)}:
            value["timestamps"] = newest
        if self.ordered:
            value["ordered"] = True
        if self.senders:
            value["senders"] = [each.hex() for each in self.senders]
        if self.max_rate:
            value["maxRate"] = self.max_rate
        if self.blobs != "held":
            value["blobs"] = self.blobs
        if self.displaced:
            value["displaced"] = True
        if self.payload_prefix:
            value["payloadPrefix"] = self.payload_prefix.hex()
        value |= {k: v for k, v in (("last", self.last), ("since", self.since_ms)) if v}
        if handled is not None:
            value["handled"] = [each.hex() for each in handled]
        return value


class StreamSession:
    """One open WebSocket of the subprotocol with one stream."""

    def __init__(
        self,
        received: bytes,
        checks: Checks,
        where: str = "WebSocket",
        decoder: type[EventDecoder] = EventDecoder,
    ) -> None:
        """Begin after the handshake; ``received`` came behind it, errors name ``where``."""
        self._frames = WebSocketFrames(received, where)
        self._decoder = decoder(checks, where)
        self._closed: ClientUnreachableError | None = None
        self.progress = 0
        """Rises with whole messages, and with a sign of life while no answer is waited for."""

    def data(self) -> bytes:
        """Return what is to be sent, once."""
        return bytes(self._frames.data())

    def subscribe(
        self,
        wanted: Subscribe,
        positions: Mapping[NamespaceId, int],
        timestamps: Mapping[NamespaceId, int] | None = None,
        handled: Sequence[bytes] | None = None,
    ) -> None:
        """Ask for a subscription."""
        self.request(wanted._frame(positions, timestamps, handled))  # noqa: SLF001

    def request(self, frame: Mapping[str, Any]) -> None:
        """Send a ``subscribe`` or a ``join``."""
        self._decoder.unanswered += 1
        self.send(frame)

    def send(self, frame: Mapping[str, Any]) -> None:
        """Send a frame that has no answer of its own."""
        self._frames.send_json(frame)

    def publish(self, messages: Sequence[Outgoing]) -> None:
        """Send messages; a `Receipts` follows, in the order of the calls."""
        self._decoder.unanswered += 1
        self._frames.send_bytes([each.encode() for each in messages])

    def close(self) -> None:
        """Start the closing handshake."""
        self._frames.close()

    def receive(self, data: bytes | None) -> list[StreamEvent]:
        """Return what the bytes bring.

        Args:
            data: What was received; empty bytes are the end of the connection. None stands for a
                silence, after which the relay is pinged.

        Raises:
            ClientUnreachableError: the connection is over; a new one may go on.
            ClientRefusedError: the relay refused what was asked.
            ClientRemoteError: the bytes are no frames of a gateway.
        """
        self._raise_if_closed()
        self._frames.receive(data)
        return self.pending()

    def pending(self) -> list[StreamEvent]:
        """Return the events that have already arrived; errors are those of `receive`."""
        events = self._decoder.decode(self._messages())
        # A relay sets the progress back directly before it closes, if it has learned of a loss.
        if not (events and isinstance(events[-1], Progress)):
            self._raise_if_closed()
        return events

    def _raise_if_closed(self) -> None:
        if self._closed is not None:
            raise self._closed

    def _messages(self) -> Iterator[str | bytes]:
        try:
            for message in self._frames.messages():
                self.progress += message is not None or not self._decoder.unanswered
                if message is not None:
                    yield message
        except ClientUnreachableError as error:
            self._closed = error
