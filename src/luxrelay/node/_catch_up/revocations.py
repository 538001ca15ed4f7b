"""`RevocationStreams`: sends the revoked end users to the configured peers, and takes theirs.

A relay that knows a revocation keeps one stream to each peer. It sends all of them on a new stream,
and later those that have changed, also those that it has from another peer. Each frame is answered
once it is saved. A relay of an earlier release declines the protocol.

Source: docs/reference/wire-formats.md.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Collection
from functools import partial
from typing import Final

import trio

from luxrelay._parsing.text import parse_json
from luxrelay._relay.access.revocations import Revocations, RevokedUsers, revoked_users_of
from luxrelay._relay.log import field_log
from luxrelay.errors import FrameError, TokenFileError
from luxrelay.gossip import PeerId
from luxrelay.net import RelayHost
from luxrelay.net.addresses import peer_text
from luxrelay.net.peer_streams import InboundStreams, Obstacle, OutboundStream, refuse
from luxrelay.net.streams import RelayStream, encode_frame, read_frame

log = field_log(logging.getLogger("luxrelay.node.gateway"))

REVOCATIONS: Final = "/lux/relay/revocations/1.0.0"
FRAME_USERS_MAX: Final = 512
_FRAME_BYTES_MAX: Final = 64 * 1024
_SAVED, _REFUSED = b'"saved"', b'"refused"'
_LOOK_S: Final = 1.0
_ANSWER_S: Final = 60.0


class RevocationStreams:
    """Both sides of the exchange; on the loop."""

    def __init__(self, host: RelayHost, listed: Collection[bytes], revoked: Revocations) -> None:
        self._host, self._revoked = host, revoked
        self._listed = [PeerId(each) for each in listed if each != host.peer_id]
        self._inbound = InboundStreams()

    def listen(self) -> None:
        """Accept streams; call it before peers connect, because a declined peer asks no more."""
        self._host.handle(REVOCATIONS, self._take)

    async def run(self) -> None:
        """Send until cancelled."""
        while not self._revoked.current():  # noqa: ASYNC110  another process writes the file
            await trio.sleep(_LOOK_S)
        async with trio.open_nursery() as nursery:
            for peer in self._listed:
                ended = partial(_report, peer)
                stream = OutboundStream(self._host, peer, [REVOCATIONS], self._send, ended=ended)
                nursery.start_soon(stream.keep)
            await trio.sleep_forever()

    async def _send(self, stream: RelayStream) -> Obstacle:
        sent: RevokedUsers = {}
        while True:
            if (users := self._revoked.current()) is not sent:
                due = [each for each in users.items() if sent.get(each[0]) != each[1]]
                for first in range(0, len(due), FRAME_USERS_MAX):
                    frame = json.dumps(dict(due[first : first + FRAME_USERS_MAX])).encode()
                    with trio.fail_after(_ANSWER_S):
                        await stream.send_all(encode_frame(frame))
                        if await read_frame(stream, _FRAME_BYTES_MAX) != _SAVED:
                            return Obstacle.REFUSED
                sent = users
            # Raises when the stream ends: the peer may come back without its file.
            with trio.move_on_after(_LOOK_S):
                await read_frame(stream, _FRAME_BYTES_MAX)

    async def _take(self, stream: RelayStream) -> None:
        if stream.peer not in self._listed:
            await refuse(stream, _REFUSED)
            return
        with self._inbound.serving(stream):
            while True:
                users = _decode(await read_frame(stream, _FRAME_BYTES_MAX))
                try:
                    await trio.to_thread.run_sync(self._revoked.merge, users)
                except TokenFileError as error:  # without an answer the peer sends them again
                    log(logging.ERROR, "revoked users are not saved", error=str(error))
                    await trio.sleep(_ANSWER_S)
                    return
                with trio.fail_after(_ANSWER_S):
                    await stream.send_all(encode_frame(_SAVED))


def _decode(frame: bytes) -> RevokedUsers:
    try:
        return revoked_users_of(parse_json(frame))
    except ValueError:
        raise FrameError("the frame is malformed", where="revocations of a peer") from None


def _report(peer: PeerId, obstacle: Obstacle | None) -> None:
    if obstacle is not None:
        remedy = "upgrade it" if obstacle is Obstacle.UNSUPPORTED else "list this relay there"
        words = "a peer does not take revocations, and still accepts those users' tokens"
        log(logging.WARNING, words, peer=peer_text(peer), remedy=remedy)
