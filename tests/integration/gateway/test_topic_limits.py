"""A token for one topic reads and writes nothing of another, on any route or gRPC method.

Requests are built from the OpenAPI document and the protobuf descriptors, so a new route or method
is asked too. Each is sent with the ids of another topic and with ids that exist nowhere, and the
two answers must not differ.
"""

import json
import re
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from itertools import product
from typing import Any
from urllib.parse import quote, urlencode

import grpc
import pytest
from google.protobuf.message_factory import GetMessageClass

from luxrelay.base.proto import relay_gateway_pb2, relay_node_pb2, relay_sync_pb2
from luxrelay.bus import (
    CiphertextType,
    Code,
    MsgHeader,
    SigningKey,
    TFHECiphertext,
    topic_namespace,
)
from luxrelay.bus.seals.seal import DAY_MS
from luxrelay.client import LaneSigner, Outgoing, RelayClient, Search
from luxrelay.errors import ClientRefusedError
from luxrelay.sync.messages import WireMessage

from .conftest import GENEROUS, PARENT, TOPIC, RunningGateway, now_ms
from .end_users import BrowserSocket, Issuer

pytestmark = pytest.mark.slow
OTHER, UNNAMED = "/bank/1/payments", "/chat/1/café, late"
FILES = (relay_sync_pb2, relay_node_pb2, relay_gateway_pb2)
WHOLE_RELAY = {
    "GET /v1/cluster/topics", "POST /v1/cluster/changes", "POST /v1/cluster/tokens",
    "GET /v1/cluster/erasures", "GET /v1/cluster/erasures/orders", "POST /v1/cluster/erasures",
    "POST /v1/cluster/erasures/preview",
    "GET /v1/peers", "GET /v1/status", "GET /dashboard/live",
    "RelaySync/Reconcile", "RelayNode/SetWatermarks", "RelayGateway/ListPeers", "GET /v1/blocks",
    "RelayGateway/DescribeNode", "GET /v1/groups", "RelayNode/ExchangePolicies",
}  # fmt: skip
"""Public calls that a limited token may not make, even for its own topic."""


class Topic:
    """A topic with a lane, a large payload, a displaced message, and a message still to send."""

    def __init__(self, name: str) -> None:
        self.name, self.id, key = name, topic_namespace(name), SigningKey.generate()
        self.text = b"payload of " + name.encode()
        rivals = [LaneSigner(key, self.id).sign(self.text + x, now_ms()) for x in (b"a", b"b")]
        self.winner, self.loser = sorted(
            rivals, key=lambda x: MsgHeader.decode(x.header).content_id
        )
        self._key = key
        self.large = LaneSigner(key, self.id, next_seq=2).sign(self.text * 2000, now_ms())
        large, loser = MsgHeader.decode(self.large.header), MsgHeader.decode(self.loser.header)
        self.lane = large.namespace_id
        self.ids: dict[str, list[bytes]] = {
            "namespace": [self.id, self.lane],
            "message": [large.message_id],
            "content": [large.content_id],
            "digest": [large.digest, loser.digest],
            "commitment": [large.blob_commitment],
            "sender": [large.sender_address],
        }

    @property
    def unsent(self):
        """Signed now: on a loaded machine, one as old as the fixture is refused for its age."""
        return LaneSigner(self._key, self.id, next_seq=3).sign(b"written by the test", now_ms())

    def store(self, stand: RunningGateway) -> Topic:
        stand.publish([self.loser])
        stand.ingest.history(self.id, [WireMessage(self.winner.header, self.winner.blob)])
        stand.publish([self.large])
        return self

    def marks(self) -> list[bytes]:
        """Return its ids, name and payload in every form that an answer may have."""
        ids = [each for kind in self.ids.values() for each in kind]
        # Base64 of whole groups of three bytes is a prefix of that of the payload.
        payload = b64encode(self.text[: len(self.text) // 3 * 3])
        return [self.text, payload, self.name.encode(), *ids, *(x.hex().encode() for x in ids)]

    def masked(self, answer: bytes, request: bytes) -> bytes:
        """Return an answer without the clock, and without what it merely repeats of a request."""
        for mark in self.marks():
            if mark in request:
                answer = answer.replace(mark, b"*")
        return re.sub(rb'"windowStartMs":\d+', b"", answer)

    def shows_in(self, answer: bytes) -> bool:
        return any(mark in answer for mark in self.marks())


class World:
    """A gateway that reads for nobody without a token, and what it stores."""

    def __init__(self, stand: RunningGateway, issuer: Issuer) -> None:
        self.stand, self.issuer = stand, issuer
        self.own, self.other = Topic(TOPIC).store(stand), Topic(OTHER).store(stand)
        self.unnamed, self.nowhere = Topic(UNNAMED).store(stand), Topic("/bank/1/nowhere")
        self.operator = stand.token("read", "publish", "admin")
        self.channels = [grpc.insecure_channel(x) for x in (stand.grpc, stand.grpc_admin)]


@pytest.fixture(scope="module")
def world(tmp_path_factory: pytest.TempPathFactory) -> Iterator[World]:
    folder = tmp_path_factory.mktemp("topics")
    issuer = Issuer(folder)
    config = replace(
        GENEROUS,
        anonymous="nobody",
        grpc_listen="127.0.0.1:0",
        grpc_admin_listen="127.0.0.1:0",
        page_messages_max=8,
        **issuer.settings,
    )
    stand = RunningGateway(folder, config, named=[OTHER], unnamed=[UNNAMED])
    made = World(stand, issuer)
    yield made
    for each in made.channels:
        each.close()
    stand.stop()


Asked = tuple[bool, bytes]
"""Whether the token was refused, and the masked answer."""
Ask = Callable[[str, Topic, str], list[Asked]]
"""Makes every form of one call with a token and a topic's ids, naming a topic or none."""

HTTP_IDS = {
    "namespace": "namespace", "parent": "namespace", "message": "message", "digest": "digest",
    "after": "digest", "commitment": "commitment", "account": "digest", "sender": "sender",
    "token_id": "sender", "peer_id": "sender", "namespaces": "namespace",
    "lane": "namespace", "pack": "content",
}  # fmt: skip


def entry(message: Outgoing) -> dict[str, str]:
    blob = b64encode(message.blob).decode()
    return {"header": message.header.hex(), "blob": blob, "parentId": message.parent.hex()}


def targets(path: str, operation: dict[str, Any], topic: Topic) -> Iterator[str]:
    """Yield the path with each id in turn, and with each parameter that selects something."""
    params = operation.get("parameters", [])
    paths = [path]
    for name in (each["name"] for each in params if each["in"] == "path"):
        ids = topic.ids[HTTP_IDS[name]]
        paths = [x.replace(f"{{{name}}}", y.hex()) for x, y in product(paths, ids)]
    queries: list[dict[str, str]] = [{}]
    for each in params:
        if each["in"] == "query" and each["name"].endswith("topic"):
            queries.append({each["name"]: topic.name})
        elif each["name"] == "replicas":
            queries.append({"replicas": "1"})
        elif each["in"] == "query" and re.search(r"\{(40|64)\}", each["schema"].get("pattern", "")):
            # Where a list begins is no secret, and depends on the random ids.
            ids = [] if each["name"] == "after" else topic.ids[HTTP_IDS[each["name"]]]
            queries += [{each["name"]: x.hex()} for x in ids]
    ends = {"follow": "false"} if any(each["name"] == "follow" for each in params) else {}
    for filled, query in product(paths, queries):
        yield f"{filled}?{urlencode(query | ends)}".rstrip("?")


def http_call(stand: RunningGateway, method: str, path: str, operation: Any, *, admin: bool) -> Ask:
    def bodies(topic: Topic) -> list[Any]:
        if "requestBody" not in operation:
            return [None]
        if admin:
            return [{}]
        return {
            "/v1/messages": [
                {"messages": [entry(topic.unsent)]},
                {"messages": [entry(topic.large)]},
            ],
            "/v1/namespaces/{namespace}/policy": [{"documents": ["00"]}],
            "/v1/cluster/changes": [{"changes": []}],
            "/v1/cluster/tokens": [{"request": ""}],
            "/v1/cluster/erasures": [{"orders": []}],
            "/v1/cluster/erasures/preview": [{"scope": "topic", "targets": [topic.id.hex()]}],
            "/v1/groups/retry": [
                {"topic": topic.name, "group": "g", "deadLetters": topic.name, "letterIds": []}
            ],
            "/v1/retries": [{"topic": topic.name, "contentIds": []}],
            "/v1/events": [{"namespaces": [each.hex()]} for each in topic.ids["namespace"]],
        }[path]

    def ask(token: str, topic: Topic, named: str) -> list[Asked]:
        found = []
        headers = {"Authorization": f"Bearer {token}", "Content_Type": "application/json"}
        headers |= {"Luxrelay_Topic": quote(named, safe="")} if named else {}
        for target, body in product(targets(path, operation, topic), bodies(topic)):
            data = None if body is None else json.dumps(body).encode()
            answer = stand.fetch(target, method=method, body=data, admin=admin, **headers)
            shown = topic.masked(answer.body, target.encode() + (data or b""))
            if path == "/v1/topics":  # a hash of the request
                shown = shown.replace(topic.id.hex().encode(), b"").replace(
                    topic.name.encode(), b""
                )
            found.append((answer.status == 403, b"%d %b" % (answer.status, shown)))
        return found

    return ask


def socket_call(stand: RunningGateway, path: str) -> Ask:
    def ask(token: str, topic: Topic, named: str) -> list[Asked]:
        found = []
        messages: list[dict[str, Any]] = [
            *({"type": "subscribe", "namespaces": [x.hex()]} for x in topic.ids["namespace"]),
            {"type": "publish", "messages": [entry(topic.unsent)]},
            {"type": "publishReplicated", "messages": [entry(topic.unsent)], "replicas": 1},
        ]
        for message in messages:
            with closing(BrowserSocket(stand.address, token, path, [named] if named else [])) as ws:
                if ws.status != 101:
                    return [(ws.status == 403, b"")]
                ws.send(**message)
                events = ws.until("live", "receipts", "samples")
            refused = events[-1].get("problem", {}).get("status") == 403
            shown = topic.masked(json.dumps(events).encode(), json.dumps(message).encode())
            found.append((refused, shown))
        return found

    return ask


def requests_of(kind: Any, topic: Topic) -> Iterator[Any]:
    """Yield the empty request, and one for each id in each field that takes an id."""
    make, ids = GetMessageClass(kind), topic.ids
    lanes = ids["namespace"]
    values: dict[str, list[Any]] = {
        "namespace_id": [*lanes],
        "parent_id": [*lanes],
        "namespaces": [[each] for each in lanes],
        "namespace_ids": [[each] for each in lanes],
        "parent_ids": [[each] for each in lanes],
        "lanes": [[{"namespace_id": each}] for each in lanes],
        "watermarks": [[{"namespace_id": topic.lane, "parent_id": topic.id, "seq": 1}]],
        "horizon": [{"parent_ids": [each]} for each in lanes] + [{"patterns": [topic.name]}],
        "holds": [{"add": [f"parent:{topic.id.hex()}"]}, {"drop": [f"pattern:{topic.name}"]}],
        "ids": [ids["message"]],
        "content_ids": [ids["content"]],
        "digests": [ids["digest"]],
        "accounts": [ids["digest"]],
        "commitment": [*ids["commitment"]],
        "sender": [*ids["sender"]],
        "items": [
            [{"header": x.header, "blob": x.blob, "parent_id": x.parent}]
            for x in (topic.unsent, topic.large)
        ],
    }
    if kind.name == "PolicyExchange":
        values["namespaces"] = values["lanes"]
    no_ids = {"cursor", "payload", "documents", "senders", "positions", "without", "nonce", "start"}
    more = {name: 1 for name in ("blocks", "replicas") if name in kind.fields_by_name}
    if kind.name == "SealRequest":
        since_ms = time.time_ns() // 1_000_000 // DAY_MS * DAY_MS
        more = {"since_ms": since_ms, "until_ms": since_ms + DAY_MS}
    yield make()
    for field in kind.fields:
        if field.type in {field.TYPE_BYTES, field.TYPE_MESSAGE} and field.name not in no_ids:
            yield from (make(**{field.name: each}, **more) for each in values[field.name])


def grpc_call(channel: grpc.Channel, method: Any) -> Ask:
    path = f"/{method.containing_service.full_name}/{method.name}"
    call: Any = channel.stream_stream(path, None, GetMessageClass(method.output_type).FromString)

    def ask(token: str, topic: Topic, named: str) -> list[Asked]:
        found = []
        metadata = [("authorization", f"Bearer {token}"), ("luxrelay-topic", quote(named, safe=""))]
        for request in requests_of(method.input_type, topic):
            sent, answer, code = request.SerializeToString(), b"", None
            replies = call(iter([sent]), metadata=metadata, timeout=60)
            try:
                for reply in replies:
                    if hasattr(reply, "window_start_ms"):
                        reply.window_start_ms = 0
                    if hasattr(reply, "horizon"):  # its times are those of the call
                        reply.horizon.now_ms = reply.horizon.horizon_ms = 0
                        for head in reply.heads:
                            head.window_start_ms = 0
                    answer += reply.SerializeToString()
                    if any(each.HasField("live") for each in getattr(reply, "events", ())):
                        replies.cancel()
                        break
            except grpc.RpcError as error:
                code = error.code()
                answer += f"{code} {error.details()}".encode()
            shown = topic.masked(answer, sent + sent.hex().encode())
            found.append((code is grpc.StatusCode.PERMISSION_DENIED, shown))
        return found

    return ask


def every_call(world: World) -> dict[str, Ask]:
    stand, calls = world.stand, {}
    for admin in (False, True):
        for path, methods in stand.fetch("/openapi.json", admin=admin).json["paths"].items():
            for method, operation in methods.items():
                calls[f"{method.upper()} {path}"] = (
                    socket_call(stand, path)
                    if "101" in operation["responses"]
                    else http_call(stand, method.upper(), path, operation, admin=admin)
                )
    for file in FILES:
        for service in file.DESCRIPTOR.services_by_name.values():
            channel = world.channels[service.name == "RelayAdmin"]
            calls |= {f"{service.name}/{x.name}": grpc_call(channel, x) for x in service.methods}
    return calls


@pytest.mark.parametrize("kind", ["token for a name", "JWT for a prefix"])
def test_no_call_reads_or_writes_another_topic(world: World, kind: str) -> None:
    """Neither by its ids, nor by naming it, nor by naming the token's own topic."""
    stand, calls = world.stand, every_call(world)
    if kind == "token for a name":
        token, own, named = stand.token("read", "publish", topics=[TOPIC]), world.own, ""
    else:
        token = world.issuer.token(topics=[], topic_prefixes=["/chat/"], scope="read publish admin")
        own, named = world.unnamed, UNNAMED
    before = stand.store.head(world.other.lane)
    assert len(calls) > 60

    for (name, ask), claimed in product(calls.items(), (named, OTHER)):
        answers = ask(token, world.other, claimed)
        assert not any(world.other.shows_in(answer) for _, answer in answers), name
        assert answers == ask(token, world.nowhere, claimed), name
    assert stand.store.head(world.other.lane) == before

    # The same calls do answer for its own topic, so the requests above were well formed.
    public = {x: ask for x, ask in calls.items() if "admin" not in x.lower()}
    for name in calls.keys() - public.keys():
        assert all(refused for refused, _ in calls[name](token, own, named)), name
    answered = {name: ask(token, own, named) for name, ask in public.items()}
    refused = {x for x, found in answered.items() if all(no for no, _ in found)}
    of_operator = {"POST /v1/retries", "POST /v1/groups/retry"}
    assert refused == WHOLE_RELAY | (of_operator if kind.startswith("JWT") else set())
    with_data = {x for x, found in answered.items() if any(own.shows_in(y) for _, y in found)}
    assert with_data >= {
        "GET /v1/messages", "GET /v1/messages/{message}", "GET /v1/namespaces", "GET /v1/stream",
        "GET /v1/namespaces/{namespace}", "GET /v1/namespaces/{namespace}/messages",
        "GET /v1/blobs/{commitment}", "GET /v1/displaced", "GET /v1/displaced/{digest}",
        "GET /v1/directory", "GET /v1/directory/heads", "GET /v1/changes",
        "GET /v1/receipts/{digest}", "GET /v1/events", "POST /v1/events", "POST /v1/messages",
        "RelaySync/SyncNamespace", "RelaySync/GetNamespaceHead", "RelaySync/ListHeads",
        "RelaySync/ListHeld", "RelaySync/GetBlob", "RelaySync/GetBlobParts", "RelayNode/Publish",
        "RelayNode/Subscribe", "RelayNode/GetReceipts", "RelayGateway/SearchMessages",
        "RelayGateway/ReadBlob", "RelayNode/PublishReplicated", "RelaySync/GetMessages",
        "RelaySync/ListChangedHeads", "RelaySync/ListDisplaced",
    }  # fmt: skip
    assert stand.store.head(own.lane).latest_seq == 3


def test_a_prefix_needs_the_name_of_a_topic_that_the_relay_does_not_know(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A topic in its directory needs none, and a reader's name does not enter the directory."""
    token = world.stand.token("read", topic_prefixes=["/chat/1/"])
    # Another test may have published under the name.
    monkeypatch.delitem(world.stand.relay.parts.names._names, world.unnamed.id, raising=False)

    def status(topic: Topic, **headers: str) -> int:
        path = f"/v1/namespaces/{topic.lane.hex()}/messages"
        return world.stand.fetch(path, Authorization=f"Bearer {token}", **headers).status

    assert status(world.own) == 200
    assert status(world.unnamed, Luxrelay_Topic=f"%ff, x, {quote(UNNAMED)}") == 200
    assert status(world.unnamed) == status(world.other) == 403
    path = f"/v1/events?follow=false&topic={quote(UNNAMED)}"
    assert world.stand.fetch(path, Authorization=f"Bearer {token}").status == 200


def test_a_subscription_does_not_reveal_which_lanes_exist(world: World) -> None:
    """A position in another topic's lane is answered like one in a lane that does not exist."""
    positions = {x.lane.hex(): 1 for x in (world.other, world.nowhere, world.own)}
    with closing(BrowserSocket(world.stand.address, world.issuer.token())) as ws:
        ws.send(type="subscribe", namespaces=[PARENT.hex()], positions=positions)
        unknown = {x["namespaceId"] for x in ws.until("live") if x["type"] == "beyond"}
    assert unknown == {f"0x{x.lane.hex()}" for x in (world.other, world.nowhere)}


def test_a_message_cannot_be_passed_off_as_one_of_the_own_topic(world: World) -> None:
    """Not by its parent, not in a batch, and not by committing to another topic's payload."""
    stand, other = world.stand, world.other
    key = SigningKey.generate()
    mine = LaneSigner(key, PARENT).sign(b"mine", now_ms())
    borrowed = replace(LaneSigner(key, PARENT).sign(other.large.blob, now_ms()), blob=b"")
    with RelayClient(stand.address, token=world.issuer.token()) as client:
        for messages in ([replace(other.large, parent=PARENT)], [mine, other.unsent]):
            with pytest.raises(ClientRefusedError, match="does not allow this topic"):
                client.publish(messages)
        assert not client.publish([borrowed])[0].stored
        assert client.head(MsgHeader.decode(mine.header).namespace_id).latest_seq == 0
        with pytest.raises(ClientRefusedError, match="no blob"):
            client.blob(other.ids["commitment"][0])


def test_a_sidecar_of_another_topic_cannot_be_borrowed(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """An operator's header may refer to a stored sidecar; an end user has to send it."""
    monkeypatch.setattr(world.stand.store, "has_sidecar", lambda *_: True)
    ciphertext = TFHECiphertext(type=CiphertextType.U8, data=b"opaque")
    message = LaneSigner(SigningKey.generate(), PARENT).sign(b"x", now_ms(), ciphertext=ciphertext)

    def lacks_it(token: str) -> bool:
        with RelayClient(world.stand.address, token=token) as client:
            (receipt,) = client.publish([replace(message, sidecar=b"")])
        return receipt.code == Code.SIDECAR_INVALID and "did not come with it" in receipt.reason

    assert lacks_it(world.issuer.token())
    assert not lacks_it(world.operator)


def test_a_payload_that_has_not_arrived_is_asked_for(world: World) -> None:
    """Only for the topic whose header waits for it; the stand finds it in its own store."""
    stand, blob = world.stand, world.other.text + b" sent to two topics"
    stand.publish([LaneSigner(SigningKey.generate(), world.other.id).sign(blob, now_ms())])
    header = MsgHeader.decode(LaneSigner(SigningKey.generate(), PARENT).sign(blob, now_ms()).header)
    with RelayClient(stand.address, token=world.issuer.token()) as client:
        with pytest.raises(ClientRefusedError, match="no blob"):
            client.blob(header.blob_commitment)
        stand.wanted.add(header, PARENT)
        assert client.blob(header.blob_commitment) == blob


def test_lists_page_through_the_own_topics_and_cursors_hide_the_others(world: World) -> None:
    """They have what the operator sees of these topics, in order, whatever the page size."""
    stand, own = world.stand, {PARENT, world.unnamed.id}
    signers = [LaneSigner(SigningKey.generate(), x) for x in (*own, *[world.other.id] * 9) * 3]
    stand.publish([each.sign(b"x", now_ms()) for each in signers])
    token = world.issuer.token(topics=[TOPIC, UNNAMED])
    with (
        RelayClient(stand.address, token=world.operator) as operator,
        RelayClient(stand.address, token=token) as user,
    ):
        for limit, descending in product((1, 3, 100), (False, True)):
            search = Search(limit=limit, descending=descending)
            expected = [x.header for x in operator.messages(search) if x.parent in own]
            assert [x.header for x in user.messages(search)] == expected
        lanes = [x.namespace_id.hex() for x in operator.heads()]
        expected_lanes = [
            f"0x{x.namespace_id.hex()}" for x in operator.heads() if x.parent_id in own
        ]

        page = user.page(Search())
        while page.has_more:
            assert not any(lane in page.next_cursor for lane in lanes)
            page = user.page(Search(cursor=page.next_cursor))
        with pytest.raises(ClientRefusedError, match="bad cursor"):
            user.page(Search(cursor=operator.page(Search()).next_cursor))

    listed, cursor = [], ""
    while True:
        path = f"/v1/namespaces?limit=3&cursor={cursor}"
        answer = stand.fetch(path, Authorization=f"Bearer {token}").json
        listed += [each["namespaceId"] for each in answer["heads"]]
        if not (cursor := answer["nextCursor"]):
            break
    assert listed == expected_lanes


def test_the_admin_api_makes_limited_tokens(world: World) -> None:
    """Empty lists are a mistake, not a token for every topic."""

    def new(**members: Any) -> Any:
        return world.stand.fetch(
            "/admin/v1/tokens",
            method="POST",
            body=json.dumps({"name": "user", "scopes": ["read"], **members}).encode(),
            admin=True,
            Authorization=f"Bearer {world.operator}",
            Content_Type="application/json",
        )

    made = new(topics=[TOPIC], topicPrefixes=["/a/"]).json
    limits = world.stand.fetch("/v1/limits", Authorization=f"Bearer {made['token']}").json
    for shown in (made, limits):
        assert (shown["topics"], shown["topicPrefixes"]) == ([TOPIC], ["/a/"])
    assert not any(name.startswith("jwt") for name in limits)
    for wrong in ([], None, TOPIC, [""], [1], [[TOPIC]], ["x"] * 257):
        assert new(topics=wrong).status == 400, wrong
    assert new(topics=[TOPIC], scopes=["admin"]).status == 400

    request = relay_gateway_pb2.NewTokenRequest(name="user", scopes=["read"], topics=[TOPIC])
    call: Any = world.channels[1].unary_unary("/lux.relay.v1.RelayAdmin/NewToken")
    metadata = [("authorization", f"Bearer {world.operator}")]
    answer = call(request.SerializeToString(), metadata=metadata, timeout=60)
    assert list(relay_gateway_pb2.Token.FromString(answer).topics) == [TOPIC]
