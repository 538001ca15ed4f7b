"""`CommitSender`: sends each commit as one frame, and hands the answers to its receipt requests."""

import math
import time
from collections import deque
from collections.abc import Sequence
from typing import Final, NamedTuple

import trio

from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.allowance import LOOK_S
from luxrelay.node.cluster.link.backlog import PeerBacklog
from luxrelay.node.cluster.link.calls import ANSWER_S
from luxrelay.node.cluster.link.frames import FrameStream
from luxrelay.node.cluster.link.gathering import CommitGatherer
from luxrelay.node.cluster.link.parts import StreamParts
from luxrelay.node.cluster.link.pieces import PieceSender
from luxrelay.node.cluster.link.pushes import Push
from luxrelay.node.cluster.link.window import AnswerWindow
from luxrelay.node.cluster.link.wire import Kind
from luxrelay.node.core.wakeup import LoopWakeup
from luxrelay.node.net.libp2p.yamux import FRAMES_A_TURN

WINDOW_BYTES_MAX: Final = 2 * 1024 * 1024
_CHECK_S: Final = ANSWER_S / 4


class _Sent(NamedTuple):
    push: Push
    at: float
    window_bytes: int
    """What was under way once it had left."""


class CommitSender:
    """Sends each commit to one peer as a frame, and passes the answers to receipt requests.

    It runs on the loop; ``due`` is signalled when the backlog has a push.
    """

    def __init__(
        self, parts: StreamParts, stream: FrameStream, backlog: PeerBacklog, due: LoopWakeup
    ) -> None:
        self._parts, self._stream, self._backlog, self._due = parts, stream, backlog, due
        self._window = AnswerWindow(WINDOW_BYTES_MAX)
        self._sent: deque[_Sent] = deque()
        self._sent_bytes = 0
        self._answered_at = -math.inf
        self._gatherer = CommitGatherer(backlog.relay)
        self._pieces = PieceSender()
        self._pieces_sent = 0
        self._pieced: Push | None = None
        """The commit whose payloads are being sent."""

    async def run(self) -> None:
        """Send until the stream fails or the peer stays silent, which raises."""
        while True:
            now = time.monotonic()
            if self._sent and now - max(self._sent[0].at, self._answered_at) > ANSWER_S:
                raise trio.TooSlowError
            room_bytes = self._window.size_bytes - self._sent_bytes - self._gatherer.size_bytes
            allowed_bytes = self._backlog.allowance.room_bytes(trio.current_time())
            taken = self._backlog.take_pushes(int(min(room_bytes, allowed_bytes)), now)
            pushes = self._gatherer.release(taken, now)
            for push in pushes:
                if push.payloads:
                    self._pieced = push
                    self._pieces.begin(push.payloads, now)
            if frames := [self._frame(Kind.COMMIT, x, now) for x in pushes if not x.payloads]:
                await self._stream.send(frames)
            if self._pieced is not None:
                await self._send_piece(self._pieced)
            elif not (taken or pushes):
                check_s = _CHECK_S if self._sent else math.inf
                if allowed_bytes < 1:
                    check_s = LOOK_S
                await self._due.wait(min(check_s, self._gatherer.due_at - now))

    async def _send_piece(self, push: Push) -> None:
        """Send the next piece of a commit's payloads, or after the last one the commit."""
        now = time.monotonic()
        if (piece := self._pieces.take(now)) is not None:
            await self._stream.send([piece])
            self._pieces.written(time.monotonic() - now)
            self._pieces_sent += 1
            if not self._pieces_sent % FRAMES_A_TURN:  # the writes need not have waited
                await trio.lowlevel.checkpoint()
            return
        self._pieced, self._backlog.pieces_from = None, self._pieces.paused_until
        self._backlog.payloads_sent()
        await self._stream.send([self._frame(Kind.PIECED_COMMIT, push._replace(payloads=()), now)])

    def _frame(self, kind: Kind, push: Push, now: float) -> bytes:
        """Return the frame of a commit, which is under way from now on."""
        if push.receipt_requests is not None and not push.is_awaited:  # the peer need not sign
            push = push._replace(receipt_requests=None, receipt_requests_field=b"")
        self._sent_bytes += len(push.messages)
        self._backlog.allowance.sent_new(len(push.messages), trio.current_time())
        self._sent.append(_Sent(push, now, self._sent_bytes))
        self._parts.metrics.sent += len(push.entries)
        self._parts.metrics.frames += 1
        self._parts.metrics.commits += 1
        return wire.encode(kind, [push.receipt_requests_field], push.messages)

    def answered(self, fields: Sequence[bytes]) -> None:
        """Take the answer to the oldest frame; raises `FrameError`."""
        fates, signed = wire.stored_of(fields)
        if not self._sent:
            raise wire.malformed()
        push, now, backlog = self._sent[0].push, time.monotonic(), self._backlog
        backlog.answered(push.entries, fates, now)
        if self._sent_bytes + self._gatherer.size_bytes >= self._window.size_bytes:
            self._due.tell()
        sent, self._answered_at = self._sent.popleft(), now
        self._sent_bytes -= len(push.messages)
        self._window.answered(sent.window_bytes, now - sent.at)
        if not fates:
            self._parts.shown(self._stream.peer.id, push.message_ids)
        if push.receipt_requests is not None:
            self._gatherer.is_spare = push.receipt_requests.has_enough_peers
            push.receipt_requests.answered(backlog.relay, signed)

    def close(self) -> None:
        """Keep what is unanswered for the next stream, and let its requests ask elsewhere."""
        unsent = [] if self._pieced is None else [self._pieced]
        unsent += self._gatherer.gathered
        for push in self._backlog.detach([*(each.push for each in self._sent), *unsent]):
            if push.receipt_requests is not None:
                push.receipt_requests.answered(self._backlog.relay, None)
