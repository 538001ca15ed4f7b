"""Request and reply, at a relay that carries only the topics that it is configured with."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import pytest
from ports import held_port  # in tests/support

from luxrelay import (
    AsyncClient,
    Client,
    Responder,
    connect,
)
from luxrelay.client import (
    Connection,
    Message,
    Request,
)
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.requests.envelopes import encode_reply, encode_request
from luxrelay.client.wire import events
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    RequestFailedError,
    RequestTimeoutError,
)
from luxrelay.node.api.http.subscribe_request import SubscribeMessage

from .conftest import GENEROUS, TOPIC, RunningGateway, now_ms

REPLIES = f"{TOPIC}/replies"
ALONE = "/alone/1/service"
WAIT_S = 60.0


class Service:
    """A relay that can be restarted at its address, and what tests open at it."""

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self._folder, self.open = folder, stack.enter_context
        self._config = replace(GENEROUS, listen=f"127.0.0.1:{held_port()}")
        self.start()
        stack.callback(lambda: self.stand.stop())  # noqa: PLW0108  a restart replaces it
        self.pool = self.open(ThreadPoolExecutor(16))
        self.relay = self.connect()

    def start(self) -> None:
        self.stand = RunningGateway(self._folder, self._config, named=[REPLIES, ALONE])

    def connect(self, **limits: Any) -> Connection:
        token = self.stand.token("read", "publish", **limits)
        return connect(self.stand.address, token, connect_s=WAIT_S)

    def client(self, relay: Connection | None = None) -> Client:
        return self.open(closing(Client(relay or self.relay)))

    def responder(self, topic: str = TOPIC, relay: Any = None, **options: Any) -> Responder:
        return self.client(relay).respond(topic, **options)

    def caller(self, topic: str = TOPIC, relay: Any = None, **options: Any) -> Callable[..., Any]:
        """Return `request` of a new client."""
        return partial(self.client(relay).request, topic, **options)

    def shout(self, topic: str = TOPIC, **options: Any) -> list[bytes]:
        """Answer in capitals from now on; return the list of what was asked."""
        responder, asked = self.responder(topic, **options), list[bytes]()

        def serve() -> None:
            for each in responder:
                asked.append(each.payload)
                responder.reply(each, each.payload.upper())

        threading.Thread(target=serve, daemon=True).start()
        return asked

    def publish(self, topic: str, *payloads: bytes) -> None:
        with Client(self.relay) as publisher:
            for each in payloads:
                publisher.send(topic, each)


@pytest.fixture
def service(tmp_path: Path) -> Iterator[Service]:
    with ExitStack() as stack:
        yield Service(tmp_path, stack)


@pytest.fixture
def arrived(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The replies that the streams of this process have brought, before any check."""
    found, decode = list[bytes](), events._unchecked_records

    def spy(*arguments: object) -> Iterator[Message]:
        for message in decode(*arguments):
            found.extend(x for x in [message.blob] if x and x.startswith(b"REP1"))
            yield message

    monkeypatch.setattr(events, "_unchecked_records", spy)
    return found


def one(responder: Responder) -> Request:
    found = responder.receive(WAIT_S)
    assert found is not None
    return found


def test_each_caller_gets_only_its_replies(service: Service, arrived: list[bytes]) -> None:
    service.shout()
    callers = [service.caller() for _ in range(3)]
    texts = [f"call {n}" for n in range(30)]
    replies = service.pool.map(lambda n: callers[n % 3](texts[n], WAIT_S), range(30))
    assert [each.text for each in replies] == [each.upper() for each in texts]
    assert len(arrived) == 30, "each reply has reached one caller"


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_replies_in_any_order(service: Service, backend: str) -> None:
    relay, found = service.relay, dict[str, str]()

    async def call(caller: AsyncClient, text: str) -> None:
        found[text] = (await caller.request(TOPIC, text, WAIT_S)).text

    async def main() -> None:
        async with (
            AsyncClient(relay) as client,
            client.respond(TOPIC) as responder,
            AsyncClient(relay) as caller,
            anyio.create_task_group() as tasks,
        ):
            tasks.start_soon(call, caller, "a")
            tasks.start_soon(call, caller, "b")
            tasks.start_soon(call, client, "c")
            for each in reversed([await anext(responder) for _ in range(3)]):
                await responder.reply(each, each.text * 2)

    anyio.run(main, backend=backend)
    assert found == {"a": "aa", "b": "bb", "c": "cc"}


def test_any_payload_comes_back_as_it_was(service: Service) -> None:
    service.shout()
    request = service.caller()
    for payload in (b"", b"\n\xff" * 100_000, b"REQ1"):
        assert request(payload, WAIT_S).payload == payload


def test_a_group_shares_the_requests(service: Service) -> None:
    """One that a member has not answered goes to another."""
    request = service.caller()
    with pytest.raises(ZeroDivisionError), service.responder(group="g") as bad:  # noqa: PT012
        first = service.pool.submit(request, "first", WAIT_S)
        bad.reply(one(bad), str(1 / 0))
    asked = [service.shout(group="g") for _ in range(2)]
    assert first.result().text == "FIRST"
    texts = [b"call %d" % n for n in range(20)]
    replies = service.pool.map(lambda text: request(text, WAIT_S).payload, texts)
    assert list(replies) == [each.upper() for each in texts]
    assert sorted(asked[0] + asked[1]) == sorted([b"first", *texts])


def test_leaving_the_block_acknowledges(service: Service) -> None:
    with Client(service.relay) as client, client.respond(TOPIC, group="g") as responder:
        call = service.pool.submit(service.caller(), "a", WAIT_S)
        responder.reply(one(responder), "b")
    assert call.result().text == "b"
    assert [each.lag for each in service.stand.relay.groups.statuses()] == [0]


def test_a_timeout_and_what_a_responder_skips(service: Service, caplog: Any) -> None:
    service.responder(group="g").close()
    request = service.caller()
    with pytest.raises(RequestTimeoutError, match=r"no reply within 0\.05 s"):
        request("too late", 0.05)
    service.publish(TOPIC, b"no request", b"REQ1 x 1\n", encode_request("0" * 32, 1, b"old"))
    responder = service.responder(group="g")
    call = service.pool.submit(request, "in time", WAIT_S)
    asked = one(responder)
    assert asked.text == "in time"
    responder.fail(asked, "no\x1b[2J stock")
    with pytest.raises(RequestFailedError) as raised:
        call.result()
    assert (raised.value.reason, raised.value.responder) == ("no\x1b[2J stock", responder.address)
    assert "\x1b" not in str(raised.value)
    assert responder.receive(0) is None
    responder.close()
    assert caplog.text.count("whose deadline has passed") == 1


@pytest.mark.parametrize("relay_filters", [True, False])
def test_only_listed_responders_count(
    service: Service, monkeypatch: pytest.MonkeyPatch, relay_filters: bool
) -> None:
    if not relay_filters:
        monkeypatch.delitem(SubscribeMessage.members, "senders")
    responder = service.responder()
    request = service.caller(responders=[f"0x{responder.address.hex()}"])
    call = service.pool.submit(request, "price?", WAIT_S)
    asked = one(responder)
    service.publish(REPLIES, encode_reply(asked, b"forged", ok=True))
    responder.reply(asked, "real")
    assert (call.result().text, call.result().header.sender_address) == ("real", responder.address)


def test_a_copied_id_gets_no_reply_for_its_owner(service: Service) -> None:
    responder = service.responder()
    call = service.pool.submit(service.caller(), "mine", WAIT_S)
    asked = one(responder)
    service.publish(TOPIC, encode_request(asked.id, asked.deadline_ms, b"another's"))
    for each in (one(responder), asked):
        responder.reply(each, each.payload)
    assert call.result().text == "mine"


def test_a_reply_on_another_topic_does_not_count(
    service: Service, monkeypatch: pytest.MonkeyPatch, arrived: list[bytes], eventually: Any
) -> None:
    """The relay sends it all the same."""
    real = ClientCore.relays_for

    def more(core, topics, *service):
        return real(core, [*topics, TOPIC] if list(topics) == [REPLIES] else topics, *service)

    responder = service.responder()
    monkeypatch.setattr(ClientCore, "relays_for", more)
    call = service.pool.submit(service.caller(), "a", WAIT_S)
    asked = one(responder)
    service.publish(TOPIC, encode_reply(asked, b"elsewhere", ok=True))
    eventually(lambda: len(arrived) == 2)  # at the responder, which reads the topic, and the caller
    responder.reply(asked, "here")
    assert call.result().text == "here"


@pytest.mark.slow
def test_a_call_outlasts_a_restart(service: Service) -> None:
    responder = service.responder()
    call = service.pool.submit(service.caller(), "a", WAIT_S)
    asked = one(responder)
    service.stand.stop()
    service.start()
    responder.reply(asked, "b")
    assert call.result().text == "b"


@pytest.mark.parametrize("kind", ["caller", "responder"])
def test_the_first_use_says_what_to_configure(service: Service, kind: str) -> None:
    def use(topic: str, relay: Connection) -> object:
        client = service.client(relay)
        return client.request(topic, "a", WAIT_S) if kind == "caller" else client.respond(topic)

    words = f'not carry {ALONE}/replies.*content_topic = "{ALONE}/replies".*reply_topic="{ALONE}"'
    with pytest.raises(ClientRefusedError, match=words):
        use(ALONE, service.relay)
    with pytest.raises(ClientRefusedError, match=f"{REPLIES}, the topic of the replies"):
        use(TOPIC, service.connect(topics=[TOPIC]))


def test_one_topic_for_both_and_limited_tokens(service: Service) -> None:
    service.shout(ALONE, reply_topic=ALONE, group="g")
    own = service.connect(topics=[ALONE])
    assert service.caller(ALONE, own, reply_topic=ALONE)("a", WAIT_S).text == "A"
    service.shout(relay=service.connect(topic_prefixes=[TOPIC]))
    by_prefix = service.connect(topic_prefixes=[TOPIC])
    assert service.caller(TOPIC, by_prefix)("b", WAIT_S).text == "B"


def test_mistakes(service: Service) -> None:
    request, responder = service.caller(), service.responder()
    wrong: Any
    for wrong in (0, -1, float("nan"), float("inf"), None):
        with pytest.raises(ClientArgumentError, match="timeout_s"):
            request("a", wrong)
    for wrong in ([], "", ["0x12"], [b"\1" * 19], 7):
        with pytest.raises(ClientArgumentError, match="responders"):
            request("a", responders=wrong)
    with pytest.raises(ClientArgumentError, match="exceeds the limit"):
        request(bytes(2 * 1024 * 1024))
    with pytest.raises(ClientArgumentError, match="the request first"):
        responder.reply(wrong, "a")


def test_closing_ends_the_calls(service: Service) -> None:
    client, responder = service.client(), service.responder()
    call = service.pool.submit(client.request, TOPIC, "a", 10 * WAIT_S)
    assert one(responder).deadline_ms > now_ms()
    client.close()
    with pytest.raises(ClientArgumentError, match="not open"):
        call.result(WAIT_S)
