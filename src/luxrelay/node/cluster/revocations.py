"""`RevocationStreams`: sends a list of revocations to the configured peers, and takes theirs.

A relay that starts asks each peer for its list, and takes tokens once they have answered.
It does not wait long for a peer that is down, or one lost relay would lock every caller out. But a
relay with a new or restored store waits until one peer has vouched for its list, all have answered,
or the operator deletes its pending file. It vouches for nothing meanwhile. An answer counts only
once that peer's changes are read too, so the same waits cover the cluster's topics and tokens.

A relay at its very first start cannot know whether its cluster is new too. It takes that for
granted once most relays of the cluster say the same of themselves. A peer without the protocol
vouches, since no revocation can have succeeded beside it.

A relay that knows a revocation keeps one stream to each peer. It sends all of them on a new stream,
and later those that have changed, also those that it has from another peer. Each frame is answered
once it is saved.

Source: docs/reference/wire-formats.md.
"""

import json
import logging
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Final

import trio

from luxrelay.base.parsing.text import parse_json
from luxrelay.errors import FrameError, TokenFileError
from luxrelay.gossip import PeerId
from luxrelay.node.core.access.revocations import (
    Pending,
    Revocations,
    RevokedUsers,
    digest_of,
    revoked_users_of,
)
from luxrelay.node.core.log import field_log
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.host import RelayHost
from luxrelay.node.net.peer_streams import InboundStreams, Obstacle, OutboundStream, refuse
from luxrelay.node.net.streams import RelayStream, encode_frame, read_frame

log = field_log(logging.getLogger("luxrelay.node.gateway"))

REVOCATIONS: Final = "/lux/relay/revocations/1.0.0"
REVOKED_TOKENS: Final = "/lux/relay/revoked-tokens/1.0.0"
FRAME_USERS_MAX: Final = 512
_FRAME_BYTES_MAX: Final = 64 * 1024
_NEXT, _SAVED, _REFUSED = b'"next"', b'"saved"', b'"refused"'
_UNSURE: Final = b'"unsure"'
_FIRST: Final = b'"first"'
_VOUCHED: Final = b"{}"
CONNECT_WAIT_S: Final = 3.0
"""How long after the start callers wait for a peer that is not connected."""
FETCH_WAIT_S: Final = 15.0
"""How long callers wait for a peer that is connected, or is still being dialled while none has
answered."""
_LOOK_S: Final = 1.0
_ANSWER_S: Final = 60.0
_OBSTACLES: Final = {
    Obstacle.UNSUPPORTED: "it declines the protocol of revocations",
    Obstacle.REFUSED: "it does not list this relay in gossip.peers",
    None: "it is not connected",
}


class RevocationStreams:
    """Sends the list of revocations to the configured peers, and merges theirs.

    It implements both sides of the exchange. It runs on the loop.
    """

    def __init__(
        self,
        host: RelayHost,
        listed: Collection[bytes],
        revoked: Revocations,
        protocol: str,
        changes_of: Callable[[PeerId], Awaitable[None]],
    ) -> None:
        self._host, self._revoked = host, revoked
        self._protocol = protocol
        self._changes_of = changes_of
        self._listed = [PeerId(each) for each in listed if each != host.peer_id]
        self._unasked = set(self._listed)
        self._is_first_start = revoked.pending() is Pending.FIRST_START
        self._first_starts: set[PeerId] = set()
        """The peers that have said the same of themselves."""
        self.is_stalled = False
        """The pending file keeps callers out for longer than a start takes; any thread."""
        self._is_informed = False
        """Whether the answers so far make up for a new store."""
        self._inbound = InboundStreams()
        self._confirmed = dict.fromkeys(self._listed, "")
        """The digest of the list that each peer has saved, while its stream is open."""
        self._obstacles = dict.fromkeys(self._listed, _OBSTACLES[None])

    def view(self) -> dict[str, dict[str, str]]:
        """Return what ``/status`` shows; any thread."""
        return {
            peer_text(x): {"confirmed": self._confirmed[x], "obstacle": self._obstacles[x]}
            for x in self._listed
        }

    def listen(self) -> None:
        """Accept streams; call it before peers connect, because a declined peer asks no more."""
        self._host.handle(self._protocol, self._take)

    async def run(self) -> None:
        """Fetch and send until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._limit_wait)
            for peer in self._listed:
                nursery.start_soon(self._exchange, peer)
            await trio.sleep_forever()

    async def _limit_wait(self) -> None:
        if await trio.to_thread.run_sync(self._revoked.is_pending):
            await self._wait_for_a_peer()
            self._revoked.lacks_peers = False
            self.is_stalled = False
        else:
            await trio.sleep(CONNECT_WAIT_S if self._unasked else 0)
        with trio.move_on_after(FETCH_WAIT_S - CONNECT_WAIT_S):
            while self._expects_answer():  # noqa: ASYNC110  several causes
                await trio.sleep(_LOOK_S / 10)
        self._revoked.fetched.set()

    def _expects_answer(self) -> bool:
        if any(map(self._host.is_connected, self._unasked)):
            return True
        # A slow peer is not down. Once one has answered, a frozen one must not delay callers.
        has_no_answer = len(self._unasked) == len(self._listed)
        return has_no_answer and any(map(self._host.is_dialling, self._unasked))

    async def _wait_for_a_peer(self) -> None:
        began = trio.current_time()
        while self._listed and not self._is_informed:
            if not await trio.to_thread.run_sync(self._revoked.is_pending):
                return
            if trio.current_time() >= began + CONNECT_WAIT_S:
                self._revoked.lacks_peers = not any(map(self._host.is_connected, self._unasked))
                self.is_stalled = True
            await trio.sleep(_LOOK_S / 4)
        with suppress(TokenFileError):  # the next start then waits again
            await trio.to_thread.run_sync(self._revoked.heard_a_peer)

    async def _exchange(self, peer: PeerId) -> None:
        with trio.CancelScope() as asking:

            def ended(obstacle: Obstacle | None) -> None:
                if obstacle is not None:
                    self._answered(peer, _VOUCHED if obstacle is Obstacle.UNSUPPORTED else _UNSURE)
                if peer not in self._unasked:
                    asking.cancel()

            await OutboundStream(
                self._host, peer, [self._protocol], self._fetch, ended=ended
            ).keep()
        if not self._unasked:
            self._revoked.fetched.set()
        while not self._revoked.current():  # noqa: ASYNC110  another process writes the file
            await trio.sleep(_LOOK_S)
        report = partial(self._ended, peer)
        await OutboundStream(self._host, peer, [self._protocol], self._send, ended=report).keep()

    def _answered(self, peer: PeerId, last: bytes) -> None:
        self._unasked.discard(peer)
        if last == _FIRST:
            self._first_starts.add(peer)
        first_starts = len(self._first_starts) + self._is_first_start
        is_new_cluster = 2 * first_starts > len(self._listed) + 1
        if last == _VOUCHED or is_new_cluster or not self._unasked:
            self._is_informed = True

    async def _last_frame(self) -> bytes:
        """Return the frame that ends this relay's list, and says what that list is worth."""
        if self._is_informed or not await trio.to_thread.run_sync(self._revoked.is_pending):
            return _VOUCHED
        return _FIRST if self._is_first_start else _UNSURE

    def _ended(self, peer: PeerId, obstacle: Obstacle | None) -> None:
        self._confirmed[peer], self._obstacles[peer] = "", _OBSTACLES[obstacle]
        if obstacle is not None:
            words = "a peer does not take revocations, and still accepts those tokens"
            log(logging.WARNING, words, peer=peer_text(peer), why=_OBSTACLES[obstacle])

    async def _fetch(self, stream: RelayStream) -> Obstacle | None:
        with trio.fail_after(_ANSWER_S):
            while True:
                await stream.send_all(encode_frame(_NEXT))
                if (frame := await read_frame(stream, _FRAME_BYTES_MAX)) == _REFUSED:
                    return Obstacle.REFUSED
                if frame in {_VOUCHED, _UNSURE, _FIRST}:
                    await self._changes_of(stream.peer)
                    self._answered(stream.peer, frame)
                    return None
                await self._merge(_decode(frame))

    async def _send(self, stream: RelayStream) -> Obstacle:
        sent: RevokedUsers = {}
        self._obstacles[stream.peer] = ""
        while True:
            if (users := self._revoked.current()) is not sent:
                for frame in _encode({k: v for k, v in users.items() if sent.get(k) != v}):
                    with trio.fail_after(_ANSWER_S):
                        await stream.send_all(encode_frame(frame))
                        if await read_frame(stream, _FRAME_BYTES_MAX) != _SAVED:
                            return Obstacle.REFUSED
                sent = users
                self._confirmed[stream.peer] = digest_of(users)
            # Raises when the stream ends: the peer may come back without its file.
            with trio.move_on_after(_LOOK_S):
                await read_frame(stream, _FRAME_BYTES_MAX)

    async def _take(self, stream: RelayStream) -> None:
        if stream.peer not in self._listed:
            await refuse(stream, _REFUSED)
            return
        with self._inbound.serving(stream):
            last = await self._last_frame()  # before the list, which may grow
            # A peer that starts takes tokens on this answer, so it has a command's last change too.
            ours = _encode(self._revoked.current(age_max_s=0))
            while True:
                if (frame := await read_frame(stream, _FRAME_BYTES_MAX)) == _NEXT:
                    answer = next(ours, last)
                elif await self._merge(_decode(frame)):
                    answer = _SAVED
                else:  # without an answer the peer sends them again
                    await trio.sleep(_ANSWER_S)
                    return
                with trio.fail_after(_ANSWER_S):
                    await stream.send_all(encode_frame(answer))

    async def _merge(self, users: RevokedUsers) -> bool:
        """Apply a peer's revocations; return whether they are also saved."""
        try:
            await trio.to_thread.run_sync(self._revoked.merge, users)
        except TokenFileError as error:
            log(logging.ERROR, "revocations are not saved", error=str(error))
            return False
        return True


def _encode(users: RevokedUsers) -> Iterator[bytes]:
    items = list(users.items())
    for first in range(0, len(items), FRAME_USERS_MAX):
        yield json.dumps(dict(items[first : first + FRAME_USERS_MAX])).encode()


def _decode(frame: bytes) -> RevokedUsers:
    try:
        return revoked_users_of(parse_json(frame))
    except ValueError:
        raise FrameError("the frame is malformed", where="revocations of a peer") from None
