"""`RequestService`: the requests of a topic, and their replies.

In a group, a request stays this member's until its reply is stored or its deadline has passed. If
the member dies before that, another one gets it.

Source: docs/how-to/request-and-reply.md.
"""

import math
from collections.abc import Callable
from functools import partial
from typing import Final

from luxrelay.bus import sender_address
from luxrelay.bus.encryption.records import RecordEncryptor
from luxrelay.client.core.activity import LOG, Activity, Receiving
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.groups.member import GroupMember
from luxrelay.client.core.lanes.lane import PublishLane
from luxrelay.client.core.message import TopicMessage
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.requests.envelopes import Request, decode_request, encode_reply
from luxrelay.client.core.requests.reply_topic import ReplyTopic
from luxrelay.client.core.subscriptions.subscription import ClientSubscription
from luxrelay.client.core.topics import namespace_of

_WARNING_EVERY_S: Final = 60.0
_ENDING_S: Final = 5.0
"""How long a service that is ending waits for a reply to be stored."""
_CHECK_EVERY_S: Final = 1.0
"""Longest time between two checks of the deadlines of the open requests."""


class RequestService(Activity):
    """Reads a topic's requests for a responder, and publishes the replies.

    It skips messages that are not requests, and requests whose caller has stopped waiting.

    Args:
        core: The client.
        topic: The topic of the requests.
        reader: Reads that topic; a member has explicit acknowledgements.
        replies: Where they go.
        lane: Returns the lane of a topic.
    """

    def __init__(
        self,
        core: ClientCore[ReadRelay],
        topic: str,
        reader: ClientSubscription | GroupMember,
        replies: ReplyTopic,
        lane: Callable[[str], PublishLane],
    ) -> None:
        super().__init__(core)
        self._core, self._topic, self._reader = core, topic, reader
        self._replies, self._lane = replies, lane
        self._open: dict[bytes, tuple[Request, TopicMessage]] = {}
        """Maps a content id to a group's request that has no reply yet."""
        self._warned_at = -math.inf
        self.goes_on: Callable[[], bool] | None = None
        """Set by a worker, whose end must not wait out an outage for the sake of a reply."""

    async def check_reply_topic(self, address: bytes) -> None:
        """Raise if it cannot be used, which a lane would find out only with the first reply."""
        await (await self._replies.open(address)).aclose()

    async def open(self) -> None:
        """Subscribe or join."""
        if isinstance(self._reader, GroupMember):
            await self._reader.open(jobs_expire=True)
            self._spawn(partial(self._watch_open_requests, self._reader))
        else:
            await self._reader.open()

    async def take(self, timeout_s: float | None, receiving: Receiving) -> Request | None:
        """Return the next request; None after the timeout."""
        now, in_group = self._runtime.now, isinstance(self._reader, GroupMember)
        until = now() + (math.inf if timeout_s is None else timeout_s)
        while message := await self._reader.take(until - now(), receiving):
            request = decode_request(
                message.header, message.payload, is_encrypted=message.encrypted
            )
            if request is not None and self._is_awaited(request):
                if in_group:
                    self._open[message.header.content_id] = request, message
                return request
            if in_group:
                message.ack()
            if now() >= until:
                break
        return None

    async def reply(self, request: Request, payload: bytes, *, ok: bool) -> None:
        """Publish a reply; once it is stored, the request is finished."""
        if reply_key := request._reply_key:  # noqa: SLF001
            own = self._core.decryption.key
            assert own is not None, "it has decrypted the request"
            origin = namespace_of(self._topic), sender_address(own.public_field)
            (payload,), _ = RecordEncryptor(reply_key, *origin).encrypt(([payload], None))
        reply = encode_reply(request, payload, ok=ok)
        await self._lane(self._replies.name).publish(reply, wanted=self._patience())
        if (found := self._open.pop(request.header.content_id, None)) is not None:
            found[1].ack()

    def _patience(self) -> Callable[[], bool] | None:
        """Return a function that says whether one reply should still be waited for."""
        if (goes_on := self.goes_on) is None:
            return None
        until = math.inf

        def wanted() -> bool:
            nonlocal until
            if not goes_on():
                until = min(until, self._runtime.now() + _ENDING_S)
            return self._runtime.now() < until

        return wanted

    async def close(self, error: BaseException | None) -> None:
        """Give back the requests without a reply."""
        await self._reader.close(error)

    async def stop(self) -> None:
        """End the stream."""
        await super().stop()
        await self._reader.stop()

    def _is_awaited(self, request: Request) -> bool:
        """Return False after the deadline: under overload every reply would else be too late."""
        late_s, now = (self._core.relay_time_ms() - request.deadline_ms) / 1000, self._runtime.now()
        if late_s > 0 and now >= self._warned_at + _WARNING_EVERY_S:
            self._warned_at = now
            words = (
                "skipping requests of %s whose deadline has passed, one by %.1f s; if they are "
                "new, this machine's clock is ahead of the caller's"
            )
            LOG.warning(words, self._topic, late_s)
        return late_s <= 0

    async def _watch_open_requests(self, member: GroupMember) -> None:
        while True:
            await self._runtime.sleep(min(_CHECK_EVERY_S, member.ack_wait_s / 3))
            now_ms = self._core.relay_time_ms()
            for content_id, (request, message) in list(self._open.items()):
                if request.deadline_ms < now_ms:
                    del self._open[content_id]
                    message.ack()
                else:
                    message.in_progress()
