"""`PageCalls`: batches page requests into calls, and limits what is in flight at each peer.

Theory of operation
===================

*Decides*: pages of many namespaces share a call, because a relay limits calls (20 a second for an
address) and after an absence most namespaces lack only a message or two. A call is assembled during
one pass of `CatchUp` and closed by the next. It is full at ``call_lanes`` namespaces,
``page_messages`` messages, or a quarter of the peer's window (all of a small one), so a slow link
is asked for a few seconds of data. The next call is sent when the window runs low, so that the link
does not idle for a round trip between calls.

*Turns* (``turn_s``): several senders overflow a slow link's queue, so one peer is asked at a time.
Another takes over when the first has had ``turn_s`` and runs low, or has needed that long for one
call. So neither an endless lane nor a trickling peer can starve the others.

*Does not know*: namespaces, holes, answers. The caller estimates a page's size from the peer's
heads; a wrong estimate affects only the speed.

*Bounds*: ``pages_max`` calls, ``peer_pages_max`` of one peer, and each peer's `LinkWindow`, which a
call may exceed by a quarter.

Source: decision P24.
"""

from dataclasses import dataclass
from math import inf

from luxrelay.sync.params import CatchUpConfig
from luxrelay.sync.peers import PeerRecord
from luxrelay.sync.transfer import PAGES_A_WINDOW


@dataclass(slots=True)
class PageCall:
    """A call that is in flight or being assembled."""

    number: int
    """Its id, as in `AskPage.call`."""
    peer: PeerRecord
    """The peer that it is sent to."""
    pages: int = 0
    """The number of its unfinished pages."""
    lanes: int = 0
    """Its namespaces."""
    rows: int = 0
    """Messages that are asked for."""
    size: int = 0
    """Bytes that are expected."""
    left: int = 0
    """The expected bytes that have not arrived yet."""


class PageCalls:
    """The calls of one catch-up; see the module docstring."""

    def __init__(self, config: CatchUpConfig) -> None:
        self.config = config
        self._calls: dict[int, PageCall] = {}
        self._open: dict[str, PageCall] = {}
        self._next = 1
        self._sender: PeerRecord | None = None
        self._turn_at = self._asked_at = 0.0

    def __len__(self) -> int:
        return len(self._calls)

    def close_all(self) -> None:
        """Stop adding pages to the calls that are being assembled."""
        self._open.clear()

    @property
    def full(self) -> bool:
        """True if no call can be started and no page can be added to one."""
        return len(self._calls) >= self.config.pages_max and not self._open

    def takes(self, peer: PeerRecord, rows: int, size: int, now: float) -> bool:
        """Return whether a page of this many rows and bytes may be requested from the peer now."""
        return self._joins(peer, rows, size) or (
            len(self._calls) < self.config.pages_max
            and peer.outstanding < self.config.peer_pages_max
            and (peer.window.runs_low or peer.window.room >= size)
            and self._may_send(peer, now)
        )

    def turn_ends_at(self) -> float:
        """Return when the current turn times out and any peer may be asked, monotonic seconds."""
        if self.config.turn_s is None or self._sender is None or not self._sender.outstanding:
            return -inf
        return self._asked_at + self.config.turn_s

    def ask(self, peer: PeerRecord, rows: int, size: int, now: float) -> PageCall:
        """Add a page to a call and return that call; `takes` must be true."""
        if self._joins(peer, rows, size):
            call = self._open[peer.name]
        else:
            call = self._calls[self._next] = self._open[peer.name] = PageCall(self._next, peer)
            self._next += 1
            peer.outstanding += 1
            if peer is not self._sender:
                self._sender, self._turn_at = peer, now
            self._asked_at = now
        call.pages += 1
        call.lanes += 1
        call.rows += rows
        call.size += size
        call.left += size
        peer.window.asked(size, now)
        if not self._has_space(call):
            del self._open[peer.name]
        return call

    def came(self, number: int, size: int, now: float) -> None:
        """Record that ``size`` bytes of a call have arrived."""
        call = self._calls.get(number)
        if call is not None:
            expected = min(size, call.left)
            call.left -= expected
            call.peer.window.came(size, now, expected)

    def over(self, number: int, now: float, *, late: bool = False) -> None:
        """Record that a page has ended; a call ends with its last page.

        Args:
            number: The call's id.
            now: Monotonic seconds.
            late: The page timed out.

        """
        call = self._calls[number]
        call.pages -= 1
        if call.pages:
            return
        del self._calls[number]
        if self._open.get(call.peer.name) is call:
            del self._open[call.peer.name]
        call.peer.outstanding -= 1
        call.peer.window.ended(call.left, now, late=late)

    def drop(self, now: float) -> None:
        """Forget every call, because none is in flight any more."""
        for call in self._calls.values():
            call.peer.outstanding = 0
            call.peer.window.ended(call.left, now)
        self._calls.clear()
        self._open.clear()

    def page_bytes(self, peer: PeerRecord) -> int:
        """Return the bytes that one call asks the peer for."""
        # Each call has its own overhead, and a quarter of a small window is only one message.
        least = min(peer.window.size, self.config.transfer.window_first // PAGES_A_WINDOW)
        return min(self.config.page_bytes, max(least, peer.window.page_bytes))

    def page_rows(self, peer: PeerRecord, each: int) -> int:
        """Return how many messages of ``each`` bytes a call requests: twice what should fit.

        Without this limit, a page that omits blobs would bring a thousand headers whose blobs must
        be fetched one by one.
        """
        return min(self.config.page_messages, max(1, 2 * self.page_bytes(peer) // each))

    def _may_send(self, peer: PeerRecord, now: float) -> bool:
        sender, turn_s = self._sender, self.config.turn_s
        if turn_s is None or sender is None or sender is peer or now >= self.turn_ends_at():
            return True
        return sender.window.runs_low and now >= self._turn_at + turn_s

    def _joins(self, peer: PeerRecord, rows: int, size: int) -> bool:
        call = self._open.get(peer.name)
        return (
            call is not None
            and call.rows + rows <= self.config.page_messages
            and call.size + size <= self.page_bytes(peer)
        )

    def _has_space(self, call: PageCall) -> bool:
        config = self.config
        return (
            call.lanes < config.call_lanes
            and call.rows < config.page_messages
            and call.size < self.page_bytes(call.peer)
        )
