"""The gossip driver's state of one connected peer."""

from dataclasses import dataclass, field
from typing import Final

import trio

from luxrelay.gossip import PeerId
from luxrelay.node.net.account import Account
from luxrelay.node.net.hello import Hello
from luxrelay.node.net.stats import LinkCounters
from luxrelay.node.net.streams import PeerWriter, RelayStream

_PAUSE_S: Final = 0.05
"""Seconds between the first two repeated greetings; half of go-libp2p's shortest wait."""


@dataclass(slots=True, eq=False)
class GossipLink:
    """One connected peer, for as long as it is connected."""

    peer: PeerId
    """Its id."""
    counters: LinkCounters = field(default_factory=LinkCounters)
    """Its traffic counters."""
    hello: Hello | None = None
    """Its hello; None for a peer that sends none."""
    writer: PeerWriter | None = None
    """The queue of our gossip stream to it, while there is one."""
    stream: RelayStream | None = None
    """The outbound gossip stream."""
    talking: trio.CancelScope | None = None
    """Cancelling it reopens our stream."""
    streams: int = 0
    """Its gossip streams to us."""
    pending: int = 0
    """Its messages waiting for a verdict."""
    account: Account | None = None
    """The CPU account of its inbound connection; None if that is not charged."""
    pulls: bool = False
    """It fetches messages by catch-up, so its queue was trimmed."""
    told_of: int = 0
    """The node's count of accepted messages when the peer was last told that it has missed some."""
    dialable: bool | None = None
    """Whether the address in its record has taken our connection; None if that was not tried."""
    reached_us: bool | None = None
    """Whether our address has taken the peer's connection, as the peer says."""
    nearness: int = 0
    """The `records.nearness` of its address when it said so."""
    closed: bool = False
    """The peer is gone or speaks no gossip; all waits return."""
    met_at: float | None = None
    """When gossip with it began; None before."""
    readers: set[trio.CancelScope] = field(default_factory=set)
    """Tasks that read from it."""
    _moved: trio.Event = field(default_factory=trio.Event)
    _greeting_at: float = float("-inf")
    _pause_s: float = _PAUSE_S

    def notify(self) -> None:
        """Wake the tasks that wait for this link."""
        self._moved.set()
        self._moved = trio.Event()

    def attach(self, stream: RelayStream, writer: PeerWriter, scope: trio.CancelScope) -> None:
        """Set our stream to the peer."""
        self.stream, self.writer, self.talking = stream, writer, scope
        self.notify()

    def came_back(self, stream: RelayStream) -> None:
        """Reopen our stream if the peer has opened a second stream on another connection.

        A restarted peer may reconnect before its old connection is known to be dead, and would
        never get what we send there. Two peers that dial each other at once open one stream each,
        so this does not apply to them.
        """
        if (
            self.streams
            and self.stream is not None
            and self.talking is not None
            and not self.stream.shares_connection(stream)
        ):
            self.talking.cancel()

    def greets_again(self, now: float) -> bool:
        """Whether to resend our subscriptions to a peer that opens a stream to us.

        go-libp2p-pubsub forgets a peer's subscriptions when it drops an older connection, and then
        reopens its stream. So a peer that does this may have forgotten ours. The pause between
        greetings doubles, because a greeting costs more than a stream.
        """
        if now < self._greeting_at:
            return False
        self._greeting_at, self._pause_s = now + self._pause_s, 2 * self._pause_s
        return True

    async def wait_ready(self) -> bool:
        """Wait until the router knows the peer; return False if the peer is gone."""
        while self.writer is None and not self.closed:
            await self._moved.wait()
        return not self.closed

    async def wait_room(self, pending_max: int) -> None:
        """Wait until at most ``pending_max`` of its messages lack a verdict, or it is gone."""
        while self.pending > pending_max and not self.closed:
            await self._moved.wait()

    def judged(self, count: int, accepted: int = 0) -> None:
        """Record ``count`` verdicts on its messages, of which ``accepted`` were ACCEPT."""
        if self.account is not None:
            self.account.judged(accepted, count - accepted)
        self.pending = max(0, self.pending - count)  # a reconnected peer starts at zero
        self.notify()

    def detach(self) -> None:
        """Remove our stream to the peer, and keep its counters."""
        writer = self.writer
        if writer is not None:
            self.counters.frames_out += writer.frames_out
            self.counters.bytes_out += writer.bytes_out
            self.counters.given_up += writer.given_up
            self.writer = self.stream = self.talking = None
            self.notify()

    def close(self) -> None:
        """Mark the peer as gone and cancel its readers."""
        self.closed = True
        self.detach()
        self.notify()
        for scope in self.readers:
            scope.cancel()

    def snapshot(self) -> LinkCounters:
        """Return the counters, including those of the current stream."""
        counters, writer = self.counters, self.writer
        return LinkCounters(
            frames_in=counters.frames_in,
            bytes_in=counters.bytes_in,
            frames_out=counters.frames_out + (writer.frames_out if writer else 0),
            bytes_out=counters.bytes_out + (writer.bytes_out if writer else 0),
            frame_errors=counters.frame_errors,
            queued_frames=writer.queued_frames if writer else 0,
            queued_bytes=writer.queued_bytes if writer else 0,
            pending=self.pending,
            given_up=counters.given_up + (writer.given_up if writer else 0),
        )
