"""`FairQueue`: fair shares of the store among many readers.

Theory of operation
===================

*Decides*: which waiting call reads next; how long a peer waits for its rate; which call is refused
because its peer has too many; which is cancelled because its client stopped reading.

*Does not know*: gRPC, threads, the store, clocks. Its driver reports requests, reads and sends.

*States*: a **call** is opened, cycles through *waiting* (`ask`), *reading* (it was granted a turn)
and *sending* (`done`: its page stays in memory until the client has received it), and is closed. A
**peer** keeps its calls in order of arrival; the first ``peer_streams_max`` compete for turns, and
later ones wait. Its buckets limit bytes and requests; they may go into debt, and a peer in debt
waits. A peer that is exempt from a total rate neither waits for it nor uses it up.

*Order*: start-time fair queueing. A peer's turn starts where its last one ended or, if it was idle,
up to `credit_bytes` before the queue's virtual time; it ends ``bytes / weight`` later. The lowest
start goes next, less a bonus for waiting (`ageing_bytes_per_s`), so that a low weight is slower but
never starves. The size is known only after the read, so a turn is charged an estimate that is
corrected afterwards.

*Reading waits for sending*: both need the GIL, and reading would win. Then the pages of 200 clients
would be in memory at once, and all would finish last. Only recent reads count, so even with slow
clients the others get ``sending_bytes_max`` every ``sending_s``, which exceeds the usual rate.

*Results*: ``open`` may refuse; ``ask``, ``done``, ``close`` and ``wake`` may grant turns; ``wake``
may also end a stalled call.

*Timers*: one for the first waiting call that its rate allows, and one for the first client that has
read nothing for ``stall_s``.

*Bounds*: the fields of `FairnessConfig`. Each grant scans the waiting calls.

*Deviations from the specification*: LP-6421 §6.2 adds 1000, 100 and 50 points; here they are
weights in the same order, because points alone starve all other callers (P33). Its ages in seconds
are milliseconds here (P32).

*Related code*: `fair_queue` (the driver), ``node/sync/calls.py``.

Source: LP-6421 §6.1, §6.2; decisions P32, P33, P34; 21-40 to 21-42.

Does no I/O.
"""

from dataclasses import dataclass, field, fields
from typing import Final

from luxrelay.base.settings.field import setting
from luxrelay.base.token_bucket import TokenBucket
from luxrelay.errors import SyncArgumentError

RECENT_MS: Final = 60_000
"""Messages younger than this count as recent (LP-6421 §6.2)."""
PEER_RATES: Final = frozenset({"peer_bytes_per_s", "peer_requests_per_s"})
LIMITS: Final = PEER_RATES | {"out_bytes_per_s", "in_bytes_per_s", "peer_streams_max"}
"""The fields of `FairnessConfig` from which a caller can be exempt."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FairnessConfig:
    """Limits and weights of one server's readers; a rate of 0 means no limit."""

    turns_max: int = 4
    """Calls that read the store at once."""
    held_bytes_max: int = 64 * 1024 * 1024
    """Bytes that all calls have read and not yet sent; at this limit no turn is granted."""
    sending_bytes_max: int = 2 * 1024 * 1024
    """No turn is granted once this many unsent bytes were read within the last `sending_s`, so
    reading waits for sending."""
    sending_s: float = 0.1
    """Bytes unsent for this many seconds are waiting for a slow client, not for this server."""
    peer_streams_max: int = setting(4, key="sync.peer_streams_max", unit="calls", low=1, high=100)
    """Maximum calls of one peer that are served concurrently; further ones wait. The default
    spares known callers."""
    peer_calls_max: int = 32
    """Calls of one peer, waiting ones included; further ones are refused."""
    out_bytes_per_s: float = setting(
        8.0 * 1024 * 1024, key="sync.out_bytes_per_s", unit="bytes/s", high=2**40
    )
    """Maximum send rate of the sync port, and of the gateway's gRPC port; 0 for no limit (LP-6421
    §6.1). The default spares known callers: tokens, client certificates, configured peers and
    known_hosts. A value that you set applies to everybody."""
    in_bytes_per_s: float = setting(
        8.0 * 1024 * 1024, key="sync.in_bytes_per_s", unit="bytes/s", high=2**40
    )
    """Maximum rate at which the sync port accepts published bytes; 0 for no limit. The default
    spares known callers."""
    peer_bytes_per_s: float = setting(
        1024.0 * 1024, key="sync.peer_bytes_per_s", unit="bytes/s", high=2**40
    )
    """Maximum rate to or from one peer; 0 for no limit. The default spares known callers and
    connected gossip peers. See exempt_loopback."""
    peer_requests_per_s: float = setting(
        20.0, key="sync.peer_requests_per_s", unit="calls/s", high=1_000_000
    )
    """Maximum call rate of one peer; 0 for no limit. The default spares known callers. See
    exempt_loopback."""
    burst_s: float = 2.0
    """The burst and the debt limit of each rate, in seconds of that rate."""
    stall_s: float = 10.0
    """A call whose client has read nothing for this many seconds is cancelled."""
    ageing_bytes_per_s: float = 256.0 * 1024
    """The priority that a call gains for each second of waiting, in bytes of service."""
    credit_bytes: float = 4.0 * 1024 * 1024
    """The most credit that an idle peer accumulates, in bytes."""
    validator_weight: float = setting(
        4.0, key="sync.validator_weight", unit="shares", low=3, high=1000
    )
    """Scheduling weight of a validator; other clients have 1."""
    recent_weight: float = 2.0
    """Factor for a request of recent messages (LP-6421 §6.2)."""
    subscribed_weight: float = 1.25
    """Factor for a namespace that this node subscribes to (LP-6421 §6.2)."""
    peers_max: int = 4_096
    """Idle peers whose debts are remembered; the longest idle is forgotten."""

    def __post_init__(self) -> None:
        """Validate the fields, and that the weights keep the order of LP-6421 §6.2."""
        for each in fields(self):
            low = 0 if each.name.endswith("bytes_per_s") or "requests" in each.name else 1e-9
            if not getattr(self, each.name) >= low:
                raise SyncArgumentError(f"{each.name} must be positive", where="FairnessConfig")
        if not 1 < self.subscribed_weight < self.recent_weight or not (
            self.recent_weight * self.subscribed_weight < self.validator_weight
        ):
            raise SyncArgumentError(
                "the weights must rise: subscribed, recent, both together, validator",
                where="FairnessConfig",
            )

    def weight(self, *, validator: bool, recent: bool, subscribed: bool) -> float:
        """Return the weight of a request (LP-6421 §6.2, 21-41)."""
        share = self.validator_weight if validator else 1.0
        share *= self.recent_weight if recent else 1.0
        return share * (self.subscribed_weight if subscribed else 1.0)


def is_recent(from_timestamp: int, now_ms: int) -> bool:
    """Return True if a request starts within the last minute; False if it has no start time."""
    return from_timestamp > 0 and 0 <= now_ms - from_timestamp < RECENT_MS


@dataclass(frozen=True, slots=True)
class Grant:
    """Says that it is the call's turn."""

    call: int
    """The call's id."""


@dataclass(frozen=True, slots=True)
class CallStalled:
    """The call's client has stopped reading; cancel it."""

    call: int
    """The call's id."""


_PeerKey = tuple[str, frozenset[str]]
"""A name and its exemptions: one address may call both with a token and without."""


@dataclass(slots=True)
class _Peer:
    """The state of one client."""

    outgoing: TokenBucket
    incoming: TokenBucket
    requests: TokenBucket
    total_out: TokenBucket
    total_in: TokenBucket
    streams_max: int
    calls: list[int] = field(default_factory=list)
    """Its calls in the order of arrival."""
    finish: float = 0.0
    """Virtual time at which its last turn ends."""


@dataclass(slots=True)
class _QueuedCall:
    peer: _PeerKey
    weight: float
    not_before: float
    asked_at: float = 0.0
    start: float = 0.0
    """Virtual time at which its turn starts, set when it asks."""
    waiting: bool = False
    reading: bool = False
    held: int = 0
    sending_until: float = 0.0
    stalled_at: float = float("inf")
    estimate: int = 64 * 1024


class FairQueue:
    """Schedules turns at the store; see the module docstring.

    The driver must call `drain` after each input and run the actions in order, then sleep until
    `wake_at` and call `wake`. An action must never call back into the queue.
    """

    def __init__(self, config: FairnessConfig, now: float) -> None:
        self._config = config
        self._out = TokenBucket.full(
            config.out_bytes_per_s, config.out_bytes_per_s * config.burst_s, now
        )
        self._in = TokenBucket.full(
            config.in_bytes_per_s, config.in_bytes_per_s * config.burst_s, now
        )
        self._peers: dict[_PeerKey, _Peer] = {}
        self._calls: dict[int, _QueuedCall] = {}
        self._holding: dict[int, _QueuedCall] = {}
        """The calls with unsent bytes; there are few, however many calls wait."""
        self._virtual = 0.0
        self._reading = 0
        self._held = 0
        self._actions: list[Grant | CallStalled] = []
        self._wake_at: float | None = None

    # Inputs

    def open(
        self,
        call: int,
        peer: str,
        *,
        weight: float,
        now: float,
        exempt: frozenset[str] = frozenset(),
    ) -> tuple[str, float]:
        """Admit or refuse a call.

        Args:
            call: The id of the call.
            peer: The caller's name.
            weight: From `FairnessConfig.weight`.
            now: Monotonic seconds.
            exempt: The `LIMITS` that do not apply to the caller.

        Returns:
            The reason for a refusal, empty if admitted; and the seconds to wait before a retry.

        """
        config = self._config
        record = self._peer((peer, exempt), now)
        if len(record.calls) >= config.peer_calls_max:
            return f"{config.peer_calls_max} calls of this peer are waiting already", 1.0
        if max(0.0, -record.requests.refill(now)) + 1 > record.requests.burst:  # the most debt
            wait = record.requests.wait_s(now)
            rate = config.peer_requests_per_s
            return f"more than {rate:g} calls a second (sync.peer_requests_per_s)", wait
        record.requests.take(1, now)
        record.calls.append(call)
        self._calls[call] = _QueuedCall((peer, exempt), weight, now + record.requests.wait_s(now))
        return "", 0.0

    def ask(self, call: int, now: float) -> None:
        """Queue the call for its next turn; its previous page has been sent."""
        entry = self._calls[call]
        self._release(call, entry)
        peer = self._peers[entry.peer]
        entry.waiting, entry.asked_at = True, now
        # A peer that paused briefly to send keeps its share; a long idle one is capped.
        entry.start = max(self._virtual - self._config.credit_bytes, peer.finish)
        peer.finish = entry.start + entry.estimate / entry.weight
        self._pump(now)

    def done(self, call: int, size: int, now: float) -> None:
        """End the call's turn, in which ``size`` bytes were read that are now being sent."""
        entry = self._calls[call]
        peer = self._peers[entry.peer]
        entry.reading = False
        self._reading -= 1
        peer.finish += (size - entry.estimate) / entry.weight
        entry.estimate = max(1, size)
        entry.held, entry.sending_until = size, now + self._config.sending_s
        entry.stalled_at = now + self._config.stall_s if size else float("inf")
        self._held += size
        if size:
            self._holding[call] = entry
        peer.outgoing.take(size, now)
        peer.total_out.take(size, now)
        self._pump(now)

    def close(self, call: int, now: float) -> None:
        """Remove a finished call; an unknown one is ignored."""
        entry = self._calls.pop(call, None)
        if entry is None:
            return
        self._release(call, entry)
        peer = self._peers[entry.peer]
        if entry.reading:
            self._reading -= 1
        elif entry.waiting:
            peer.finish -= entry.estimate / entry.weight
        peer.calls.remove(call)
        if not peer.calls:  # the longest idle are forgotten first
            self._peers[entry.peer] = self._peers.pop(entry.peer)
            self._forget()
        self._pump(now)

    def received(
        self, peer: str, size: int, *, now: float, exempt: frozenset[str] = frozenset()
    ) -> float:
        """Charge ``size`` published bytes; return the seconds to wait before accepting more."""
        record = self._peer((peer, exempt), now)
        record.incoming.take(size, now)
        record.total_in.take(size, now)
        return max(record.incoming.wait_s(now), record.total_in.wait_s(now))

    def wake(self, now: float) -> None:
        """Handle the timers that are due."""
        for call, entry in self._calls.items():
            if entry.stalled_at <= now:
                self._release(call, entry)
                self._actions.append(CallStalled(call))
        self._pump(now)

    # Outputs

    def drain(self) -> list[Grant | CallStalled]:
        """Return the actions since the last call, in order."""
        actions, self._actions = self._actions, []
        return actions

    def delay(self, call: int, now: float) -> tuple[float, str]:
        """Return the seconds for which rates delay the call's next turn, and the rate's setting."""
        entry = self._calls[call]
        peer = self._peers[entry.peer]
        return max(
            (peer.total_out.wait_s(now), "sync.out_bytes_per_s"),
            (peer.outgoing.wait_s(now), "sync.peer_bytes_per_s"),
            (entry.not_before - now, "sync.peer_requests_per_s"),
        )

    def wake_at(self) -> float | None:
        """Return when `wake` has something to do, monotonic seconds; None for never."""
        soonest = min([each.stalled_at for each in self._holding.values()], default=float("inf"))
        if self._wake_at is not None:
            soonest = min(soonest, self._wake_at)
        return None if soonest == float("inf") else soonest

    @property
    def waiting(self) -> int:
        """Calls that wait for a turn."""
        return sum(each.waiting for each in self._calls.values())

    @property
    def held_bytes(self) -> int:
        """Bytes read and not yet sent."""
        return self._held

    @property
    def peers(self) -> int:
        """Peers remembered."""
        return len(self._peers)

    # Turns

    def _pump(self, now: float) -> None:
        """Grant turns while one is free and a call is eligible."""
        self._wake_at = None
        while self._reading < self._config.turns_max and self._held < self._config.held_bytes_max:
            sending = [each for each in self._holding.values() if each.sending_until > now]
            if sum([each.held for each in sending]) >= self._config.sending_bytes_max:
                if any(each.waiting for each in self._calls.values()):
                    self._wake_at = min(each.sending_until for each in sending)
                return
            chosen = self._next(now)
            if chosen is None:
                return
            entry = self._calls[chosen]
            self._virtual = max(self._virtual, entry.start)
            entry.waiting, entry.reading = False, True
            self._reading += 1
            self._actions.append(Grant(chosen))

    def _next(self, now: float) -> int | None:
        """Return the eligible call with the lowest start; if there is none, set the timer."""
        best: int | None = None
        lowest = float("inf")
        pause = float("inf")
        ageing = self._config.ageing_bytes_per_s
        for call, entry in self._calls.items():
            # Check rates only for a call that would win: this loop visits all calls each turn.
            key = entry.start - (now - entry.asked_at) * ageing if entry.waiting else lowest
            if key >= lowest:
                continue
            peer = self._peers[entry.peer]
            if call not in peer.calls[: peer.streams_max]:
                continue  # needs no timer: only `close` frees one of the peer's streams
            wait, _ = self.delay(call, now)
            if wait > 0:
                pause = min(pause, wait)
                continue
            best, lowest = call, key
        if best is None and pause < float("inf"):
            self._wake_at = now + pause
        return best

    def _release(self, call: int, entry: _QueuedCall) -> None:
        self._holding.pop(call, None)
        self._held -= entry.held
        entry.held, entry.stalled_at = 0, float("inf")

    # Peers

    def _peer(self, key: _PeerKey, now: float) -> _Peer:
        record = self._peers.get(key)
        if record is None:
            config, exempt, unlimited = self._config, key[1], TokenBucket.full(0, 0)
            rate = 0.0 if "peer_bytes_per_s" in exempt else config.peer_bytes_per_s
            requests = 0.0 if "peer_requests_per_s" in exempt else config.peer_requests_per_s
            all_at_once = "peer_streams_max" in exempt
            record = _Peer(
                finish=self._virtual,
                outgoing=TokenBucket.full(rate, rate * config.burst_s, now),
                incoming=TokenBucket.full(rate, rate * config.burst_s, now),
                requests=TokenBucket.full(requests, requests * config.burst_s, now),
                total_out=unlimited if "out_bytes_per_s" in exempt else self._out,
                total_in=unlimited if "in_bytes_per_s" in exempt else self._in,
                streams_max=config.peer_calls_max if all_at_once else config.peer_streams_max,
            )
            self._peers[key] = record
            self._forget()
        return record

    def _forget(self) -> None:
        """Drop the longest idle peers above the bound."""
        if len(self._peers) > self._config.peers_max:
            idle = [name for name, peer in self._peers.items() if not peer.calls]
            for name in idle[: len(self._peers) - self._config.peers_max]:
                del self._peers[name]
