"""`ReplyTopic`: where the replies of a service go, and the stream of those to one caller."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from dataclasses import replace

from luxrelay.bus.model.events import Live
from luxrelay.client.core.backoff import RETRY, WAIT_S
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.event_log import EventLog
from luxrelay.client.core.owners.check import OwnerCheck
from luxrelay.client.core.ports import ReadRelay
from luxrelay.client.core.relay_choice import NotCarriedError
from luxrelay.client.core.requests.envelopes import reply_prefix
from luxrelay.client.core.requests.reply_stream import follow
from luxrelay.client.core.subscriptions.request import LATEST, Subscribe
from luxrelay.client.core.topics import Topics
from luxrelay.client.values import Message
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientUnreachableError,
    LuxRelayError,
    PolicyError,
)


class ReplyTopic:
    """The topic ``name``, by default ``TOPIC/replies``, as one client reads it."""

    def __init__(self, core: ClientCore[ReadRelay], topic: str, name: str | None) -> None:
        self.name = f"{topic}/replies" if name is None else name
        if not isinstance(self.name, str):
            what = f"str is expected, not {type(name).__name__}"
            raise ClientArgumentError(what, where="reply_topic", hint="give one topic as text")
        self._core, self._topic, self._topics = core, topic, Topics(self.name)
        self._owners, self._log = OwnerCheck(core), EventLog(self.name)
        self._away = False

    async def open(
        self, caller: bytes, responders: Sequence[bytes] = ()
    ) -> AsyncGenerator[Message | None]:
        """Return the replies to an address, once none that is published later can be missed.

        The generator yields None each time that the stream is up to date.

        Raises:
            ClientRefusedError: the relay does not carry the topic, or the token does not allow it.
            ClientUnreachableError: no relay has taken the subscription.

        """
        replies = self._replies(caller, responders)
        with self._core.runtime.timeout(self._core.connect_s + WAIT_S):
            async for message in replies:
                if message is None:
                    return replies
        raise ClientUnreachableError("the subscription has not started", where=self.name)

    async def _replies(
        self, caller: bytes, responders: Sequence[bytes]
    ) -> AsyncGenerator[Message | None]:
        wanted = Subscribe(
            namespaces=list(self._topics.names),
            after=LATEST,
            senders=responders,
            payload_prefix=reply_prefix(caller),
            blobs="later",
            gap_wait_ms=0,  # a reply does not depend on the one before it
        )
        retry = replace(RETRY, first_contact_s=self._core.connect_s or RETRY.first_s)
        events = follow(self._core, self.name, wanted, retry=retry, lost=self._lost)
        is_open = False
        try:
            async with aclosing(events):
                async for event in events:
                    if isinstance(event, Live):
                        if event.not_carried:
                            raise NotCarriedError.of(event.not_carried)
                        self._away = False
                        if not is_open:
                            await self._owners.open(self._topics.names)
                            self._require_plain()
                        is_open = True
                        yield None
                    # The relay's filters only save traffic; they are not trusted.
                    elif (
                        wanted.wants(event)
                        and self._topics.find(event) is not None
                        and await self._counts(self._topics.checked(event))
                    ):
                        yield event
        except NotCarriedError:
            raise await self._not_carried() from None
        except ClientRefusedError as error:
            error.where = f"{self.name}, the topic of the replies; {error.where}"
            raise

    def _require_plain(self) -> None:
        watches = map(self._core.owners.get, self._topics.names)
        if any(each is not None and each.keyring for each in watches):
            what = "the topic of the replies cannot have readers"
            hint = "choose another; the replies to encrypted requests are encrypted anyway"
            raise PolicyError(what, where=self.name, hint=hint)

    async def advice(self) -> str:
        """Return why a partner's reply may not arrive; empty outside a consortium."""
        relay = self._core.relays.current
        with self._core.runtime.timeout(WAIT_S), suppress(LuxRelayError):
            if not await relay.is_shared(self._topic):
                return ""
            if await relay.is_shared(self.name):
                return (
                    "check that a responder runs, that its firm's consortium.share has both this "
                    f"topic and {self.name}, and that no limit of the roster leaves that firm out"
                )
            return (
                f"the request crosses to partners, but their replies on {self.name} do not: share "
                "that topic too, in the roster and in both firms' consortium.share"
            )
        return ""

    async def _counts(self, reply: Message) -> bool:
        await self._owners.settle([reply], self._core.runtime.now())
        if (refused := self._owners.refusal(reply)) is not None:
            self._log(refused)
        return refused is None

    def _lost(self, error: ClientUnreachableError | ClientRefusedError) -> None:
        if not self._away:
            self._core.report_outage(error)
        self._away = True

    async def _not_carried(self) -> ClientRefusedError:
        error = await self._core.not_carried(self.name)
        if self.name != self._topic:
            error.hint = (
                f"the replies to {self._topic} travel there: have the operator add a [[namespace]] "
                f'with content_topic = "{self.name}", or give callers and responders '
                f'reply_topic="{self._topic}"'
            )
        return error
