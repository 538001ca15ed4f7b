"""Clients of several relays: each call goes to the current one, and to the next if that fails."""

from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator, Sequence
from contextlib import suppress
from typing import Any, Final

from luxrelay.bus import NamespaceId, topic_namespace
from luxrelay.bus.answers import Head
from luxrelay.bus.model.fitness import Service
from luxrelay.bus.topics.patterns import is_name
from luxrelay.bus.verdict import Receipt
from luxrelay.client.calls import Call, Query, Search, described
from luxrelay.client.core.relay_choice import FAULTS, RelayChoice, Round, may_have_stored
from luxrelay.client.exchange import Endpoint
from luxrelay.client.http import AsyncRelayClient, RelayClient
from luxrelay.client.io.credentials import ClientCredentials
from luxrelay.client.io.listing import HeadListing, MessageListing
from luxrelay.client.io.no_loop import result_of
from luxrelay.client.io.probe import leave_impaired, leave_impaired_async
from luxrelay.client.io.transport import AsyncLine, Line
from luxrelay.client.values import Checks, Message, Outgoing
from luxrelay.errors import ClientUnreachableError

_NAMES_MAX: Final = 4096
"""The last names of topics that are kept; a request carries fewer."""


class _Several[Client: RelayClient | AsyncRelayClient]:
    """The attributes of a client, for one that stands for several."""

    def __init__(self, relays: RelayChoice[Client]) -> None:
        self.relays: RelayChoice[Client] = relays
        self._publishing: RelayChoice[Client] = relays.map(lambda each: each, Service.PUBLISH)
        self._names = OrderedDict[NamespaceId, str]()

    @property
    def endpoint(self) -> Endpoint:
        """Where the current relay is."""
        return self.relays.current.endpoint

    @property
    def checks(self) -> Checks:
        """What is checked of each message."""
        return self.relays.current.checks

    @checks.setter
    def checks(self, checks: Checks) -> None:
        for each in (*self.relays.clients, *self.relays.probes):
            each.checks = checks

    @property
    def _credentials(self) -> ClientCredentials:
        return self.relays.current._credentials  # noqa: SLF001

    def name_topic(self, content_topic: str) -> None:
        """Send a topic's name with later requests to every relay."""
        for each in (*self.relays.clients, *self.relays.probes):
            each.name_topic(content_topic)
        if is_name(content_topic):
            self._names.pop(topic := topic_namespace(content_topic), None)
            self._names[topic] = content_topic
            if len(self._names) > _NAMES_MAX:
                self._names.popitem(last=False)

    async def _require_within_limits(self, relay: Client, messages: Sequence[Outgoing]) -> None:
        """Raise unless a relay may have the messages, as far as `name_topic` has named them."""
        if (listed := relay._listed) is not None and listed[0].may_differ:  # noqa: SLF001
            parents = {each.parent for each in messages}
            names = [name for topic, name in [*self._names.items()] if topic in parents]
            await listed[0].require_within_limits(listed[1], names, publishes=True)

    async def _first_answer[Result](
        self, ask: Callable[[Client], Awaitable[Result]], *, posts: bool = False
    ) -> Result:
        """Return the answer of the first relay that gives one.

        A caller signs a sequence again when it is told "not stored". So once a relay may have taken
        a POST without answering, no other relay's refusal is passed on: the call has no answer.
        """
        if not posts:
            return await Round(self.relays).first_answer(ask)
        doubt: ClientUnreachableError | None = None

        async def post(relay: Client) -> Result:
            nonlocal doubt
            repeated = relay.posts_repeated
            try:
                return await ask(relay)
            except FAULTS as fault:
                if doubt is None and (may_have_stored(fault) or relay.posts_repeated != repeated):
                    doubt = ClientUnreachableError(
                        f"the messages may have been stored: {fault.what}",
                        where=relay.endpoint.place,
                        hint="publish the same bytes again; do not sign their sequences again",
                    )
                raise

        try:
            result = await Round(self._publishing).first_answer(post)
        except FAULTS as fault:
            if doubt is None:
                raise
            raise doubt from fault
        if doubt is not None and _refuses_a_message(result):
            raise doubt
        return result


def _refuses_a_message(result: object) -> bool:
    receipts = result if isinstance(result, list) else []
    return any(isinstance(each, Receipt) and not each.stored for each in receipts)


class FailoverClient(_Several[RelayClient], RelayClient):  # type: ignore[override]  # as properties
    """A `RelayClient` of several relays."""

    def close(self) -> None:
        """Close the connections; a later call opens a new one."""
        for each in (*self.relays.clients, *self.relays.probes):
            each.close()

    def connect(self) -> Line:
        """Open a separate connection to the current relay."""
        return self.relays.current.connect()

    def call[Result](self, call: Call[Result]) -> Result:
        """Return the result of the first relay that answers; each is tried once."""
        return self._first(lambda relay: relay.call(call), posts=call.method == "POST")

    def publish(self, messages: Sequence[Outgoing], **options: Any) -> list[Receipt]:
        """Publish at the first relay that answers."""

        async def publish(relay: RelayClient) -> list[Receipt]:
            await self._require_within_limits(relay, messages)
            return relay.publish(messages, **options)

        leave_impaired(self._publishing)
        return result_of(self._first_answer(publish, posts=True))

    def messages(self, query: Query | Search) -> Iterator[Message]:
        """Yield every message of a query once, also if the relay changes between two pages."""
        listing = MessageListing(query, self.checks)
        leave_impaired(self.relays)
        while not listing.ended:
            yield from listing.take(self._first(lambda relay: relay.call(listing.call(relay))))

    def heads(self, parent: NamespaceId | None = None) -> Iterator[Head]:
        """Yield each head once, also if the relay changes between two pages."""
        listing = HeadListing(parent)
        leave_impaired(self.relays)
        while not listing.ended:
            yield from listing.take(self._first(lambda relay: relay.call(listing.call(relay))))

    def _first[Result](
        self, ask: Callable[[RelayClient], Result], *, posts: bool = False
    ) -> Result:
        async def blocking(relay: RelayClient) -> Result:
            return ask(relay)

        return result_of(self._first_answer(blocking, posts=posts))


class AsyncFailoverClient(_Several[AsyncRelayClient], AsyncRelayClient):  # type: ignore[override]
    """An `AsyncRelayClient` of several relays."""

    async def aclose(self) -> None:
        """Close the idle connections; a later call opens a new one."""
        for each in (*self.relays.clients, *self.relays.probes):
            await each.aclose()

    async def connect(self) -> AsyncLine:
        """Open a separate connection to the current relay."""
        return await self.relays.current.connect()

    async def call[Result](self, call: Call[Result]) -> Result:
        """Return the result of the first relay that answers; each is tried once."""
        return await self._first_answer(lambda relay: relay.call(call), posts=call.method == "POST")

    async def publish(self, messages: Sequence[Outgoing], **options: Any) -> list[Receipt]:
        """Publish at the first relay that answers."""

        async def publish(relay: AsyncRelayClient) -> list[Receipt]:
            await self._require_within_limits(relay, messages)
            return await relay.publish(messages, **options)

        await leave_impaired_async(self._publishing)
        return await self._first_answer(publish, posts=True)

    async def messages(self, query: Query | Search) -> AsyncGenerator[Message]:
        """Yield every message of a query once, also if the relay changes between two pages."""
        listing = MessageListing(query, self.checks)
        await leave_impaired_async(self.relays)
        while not listing.ended:
            page = await self._first_answer(lambda relay: relay.call(listing.call(relay)))
            for message in listing.take(page):
                yield message

    async def heads(self, parent: NamespaceId | None = None) -> AsyncGenerator[Head]:
        """Yield each head once, also if the relay changes between two pages."""
        listing = HeadListing(parent)
        await leave_impaired_async(self.relays)
        while not listing.ended:
            page = await self._first_answer(lambda relay: relay.call(listing.call(relay)))
            for head in listing.take(page):
                yield head


async def described_limits(
    clients: Sequence[RelayClient | AsyncRelayClient], index: int
) -> dict[str, Any]:
    """Return ``/v1/limits`` of one of some clients; a blocking one never suspends."""
    client, call = clients[index], described("/v1/limits")
    return client.call(call) if isinstance(client, RelayClient) else await client.call(call)


async def ask_first_firm[Result](
    client: AsyncRelayClient, call: Call[Result], is_lacking: Callable[[Result], bool]
) -> dict[str, Result]:
    """Return by address the answer of a relay of the first one's firm.

    If that ``is_lacking``, the answers of the firm's other relays follow, as far as they give one.
    """
    relays, answers = relays_of(client), dict[str, Result]()

    async def ask(relay: AsyncRelayClient) -> AsyncRelayClient:
        if (listed := relay._listed) is not None:  # noqa: SLF001
            await listed[0].require_first_firm(listed[1])
        answers[relays.place(relay)] = await relay.call(call)
        return relay

    first = await Round(relays).first_answer(ask)
    for other in relays.responsive_others(first) if any(map(is_lacking, answers.values())) else ():
        with suppress(*FAULTS):
            await ask(other)
    return answers


def relays_of[Client: RelayClient | AsyncRelayClient](client: Client) -> RelayChoice[Client]:
    """Return the relays of any client; that of a single relay has no choice."""
    relays: RelayChoice[Client] | None = getattr(client, "relays", None)
    return relays or RelayChoice([client], [client.endpoint.place])
