"""Publishing with replicas at three relay processes, over every transport."""

import asyncio
import json
import socket
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest
from wsproto import ConnectionType, WSConnection
from wsproto.events import Event, Request, TextMessage

from luxrelay import AsyncClient, Client, connect
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.proofs.storage_receipt import StorageReceipt, content_ids, peer_text
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner, Outgoing, PublisherConfig, Query, RelayClient
from luxrelay.errors import (
    ClientArgumentError,
    ClientRefusedError,
    ClientRemoteError,
    PublishError,
    ReplicationError,
)
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import DataFolder, RuntimeInfo
from luxrelay.sync import PublishItem, RelaySyncClient

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
TOPIC = "/chat/1/room"
STRANGER = SigningKey.generate()
ABSENT = peer_text(SigningKey.generate().public_field[1:])
"""A relay that all three name, and that never runs."""


@dataclass
class Relay:
    """A running relay."""

    runtime: RuntimeInfo
    token: str

    @property
    def id(self) -> str:
        """Its peer id."""
        return self.runtime.peer_id

    def client(self, address: str = "") -> RelayClient:
        """Return a client of its gateway, or of a proxy before it."""
        return RelayClient(address or self.runtime.gateway, token=self.token, timeout_s=60)

    def blobs(self, lane: bytes) -> list[bytes | None]:
        """Return the payloads that it has of a lane."""
        with self.client() as client:
            return [each.blob for each in client.messages(Query(namespace_id=lane))]

    def count(self, metric: str) -> float:
        """Return the sum of a counter."""
        with urllib.request.urlopen(f"http://{self.runtime.http}/metrics", timeout=60) as answer:
            lines = answer.read().decode().splitlines()
        found = [line for line in lines if line.startswith(f"{metric}_total")]
        assert found, metric
        return sum(float(line.rpartition(" ")[2]) for line in found)

    def post(self, target: str, body: bytes) -> tuple[int, Any]:
        """Return the status and the JSON of a publish request."""
        headers = {
            "Authorization": f"Bearer {self.token}",
            "Content-Type": "application/vnd.luxrelay.messages",
        }
        request = urllib.request.Request(f"http://{self.runtime.gateway}{target}", body, headers)
        try:
            with urllib.request.urlopen(request, timeout=60) as answer:  # noqa: S310
                return answer.status, json.load(answer)
        except urllib.error.HTTPError as error:
            with error:
                return error.code, json.load(error)


@pytest.fixture(scope="module")
def relays(module_node: Any, tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Relay]]:
    """Three open relays that name each other and `ABSENT`; only gossip and copies join them."""
    nodes = [type(module_node)(tmp_path_factory.mktemp("relay")) for _ in range(3)]
    keys = [DataFolder(node.folder / "data").identity() for node in nodes]
    ids = [peer_text(key.public_field[1:]) for key in keys]
    running: list[Relay] = []
    with socket.socket() as closed, ExitStack() as stack:
        closed.bind(("127.0.0.1", 0))  # a relay that starts later dials the earlier ones
        nowhere = f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}/p2p/"
        for number, node in enumerate(nodes):
            later = [nowhere + each for each in (*ids[number + 1 :], ABSENT)]
            node.sections["gossip"]["carry"] = "open"
            node.sections["gossip"]["peers"] = [*(r.runtime.gossip[0] for r in running), *later]
            node.sections["sync"]["reconcile_interval_ms"] = 0
            node.sections["gateway"] = {"listen": "127.0.0.1:0", "grpc_listen": "127.0.0.1:0"}
            token = TokenFile(node.folder / "data", 1).new("test", ("read", "publish"), now_ms())[0]
            stack.callback(node.kill)
            running.append(Relay(node.start(), token))
        for relay in running:
            with Client(connect(relay.runtime.gateway, relay.token), replicas=3) as p:
                p.publish(TOPIC, "the three are connected")
        yield running


def now_ms() -> int:
    """Return the wall clock."""
    return time.time_ns() // 1_000_000


def signed(*blobs: bytes, topic: str = TOPIC) -> list[Outgoing]:
    """Return the first messages of a new lane."""
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    return [signer.sign(blob, now_ms()) for blob in blobs]


def lane_of(message: Outgoing) -> bytes:
    """Return a message's lane."""
    return MsgHeader.decode(message.header).namespace_id


def test_what_is_acknowledged_is_on_so_many_relays(relays: list[Relay]) -> None:
    """Empty, small and the largest payloads; the others have them when the call returns."""
    payloads = [b"", b"small", bytes(range(256)) * 8192, *(b"%d" % n for n in range(300))]
    first = relays[0]
    with Client(connect(first.runtime.gateway, first.token), replicas=3) as pub:
        for payload in payloads[:-1]:
            pub.send(TOPIC, payload)
        receipt = pub.publish(TOPIC, payloads[-1])
        pub.flush()
        assert [each.blobs(pub.lane(TOPIC)) == payloads for each in relays] == [True] * 3
    assert sorted(receipt.stored_by) == sorted(each.id for each in relays)


def test_a_topic_that_the_peers_do_not_follow_yet_is_copied(relays: list[Relay]) -> None:
    """Open relays get the first messages from their peer, and follow the topic from then on."""
    messages = signed(b"one", bytes(600_000), b"three", topic="/new/1/topic")
    with relays[0].client() as client:
        client.publish(messages, replicas=3, wait_s=30)
    assert relays[2].blobs(lane_of(messages[0])) == [each.blob for each in messages]


def test_the_topics_of_a_client_ask_for_their_replicas_together(relays: list[Relay]) -> None:
    first = relays[0]

    async def publish() -> list[Any]:
        async with AsyncClient(first.runtime.gateway, first.token, replicas=3) as client:
            calls = [client.publish(f"/together/1/{n}", "x") for n in range(20)]
            return await asyncio.gather(*calls)

    before = first.count("luxrelay_replica_requests")
    assert {len(each.stored_by) for each in asyncio.run(publish())} == {3}
    # One, and a few more if a busy machine lets it time out.
    assert first.count("luxrelay_replica_requests") - before < 10


def test_a_retry_at_another_relay_collects_receipts(relays: list[Relay]) -> None:
    """A duplicate is not gossiped again, and is signed for all the same."""
    messages = signed(b"once")
    with relays[0].client() as first, relays[1].client() as second:
        first.publish(messages, replicas=3, wait_s=30)
        (receipt,) = second.publish(messages, replicas=3, wait_s=30)
    assert (receipt.to_json()["codeName"], len(receipt.stored_by)) == ("duplicate", 3)


def test_a_refused_message_does_not_hold_up_the_others(relays: list[Relay]) -> None:
    """Receipts count positions in the request, whatever was stored of it."""
    good = signed(b"a", b"b")
    wrong_blob = Outgoing(header=signed(b"c")[0].header, blob=b"x", parent=good[0].parent)
    with relays[0].client() as client:
        batch = [Outgoing(header=b"no header"), good[0], wrong_blob, good[1]]
        receipts = client.publish(batch, replicas=3, wait_s=30)
    assert [len(each.stored_by) for each in receipts] == [0, 3, 0, 3]


def test_only_trusted_relays_count(relays: list[Relay]) -> None:
    """The relay waits for those of the list, which need not include itself."""
    trusted = [relays[1].id, relays[2].id]
    with relays[0].client() as client:
        (receipt,) = client.publish(signed(b"x"), replicas=2, trusted_relays=trusted, wait_s=30)
        assert client.described("/v1/limits")["replicaRelays"] == [relays[0].id, *trusted, ABSENT]
    assert sorted(receipt.stored_by) == sorted(trusted)


def test_a_timeout_says_how_many_have_the_message(relays: list[Relay]) -> None:
    """Over HTTP it is no success, and it names the relay that is missing."""
    first, (message,) = relays[0], signed(b"x")
    target = f"/v1/messages?replicas=2&timeout_ms=50&relays={first.id},{ABSENT}"
    status, problem = first.post(target, message.encode())
    assert (status, problem["code"]) == (503, "gateway.replicas")
    assert problem["detail"] == "1 of 2 relays has the message"
    assert problem["where"] == f"{ABSENT} is not connected"
    assert [each["relay"] for each in problem["storageReceipts"]] == [first.id]


def test_a_publisher_keeps_a_message_with_too_few_copies(relays: list[Relay]) -> None:
    """It is neither acknowledged nor signed again, however often it is sent."""
    first = relays[0]
    publisher = Client(
        connect(first.runtime.gateway, first.token),
        config=PublisherConfig(wait_s=0.3),
        replicas=2,
        trusted_relays=[first.id, ABSENT],
    )
    publisher.send(TOPIC, b"x")
    while publisher.stats.retries < 2:
        with pytest.raises(PublishError):
            publisher.flush()
    with (
        pytest.raises(ReplicationError, match="1 of 2 relays has the message") as caught,
        publisher,
    ):
        publisher.flush()
    assert (caught.value.copies, publisher.stats.stored, publisher.stats.unanswered) == (1, 0, 1)
    assert first.blobs(publisher.lane(TOPIC)) == [b"x"]


def test_more_replicas_than_named_relays_are_refused_at_once(relays: list[Relay]) -> None:
    """Nothing is stored."""
    messages = signed(b"x")
    with relays[0].client() as client, pytest.raises(ClientRefusedError, match="names only 4"):
        client.publish(messages, replicas=5)
    assert relays[0].blobs(lane_of(messages[0])) == []


@pytest.mark.parametrize(
    "arguments",
    [
        {"replicas": 0},
        {"replicas": 17},
        {"replicas": "2"},
        {"replicas": 2, "trusted_relays": "12D3KooW"},
        {"replicas": 2, "trusted_relays": ["relay-1", "relay-2"]},
        {"replicas": 2, "trusted_relays": [ABSENT, ABSENT]},
    ],
    ids=["none", "too many", "text", "no list", "no peer ids", "one relay twice"],
)
def test_wrong_arguments_are_refused_before_connecting(arguments: dict[str, Any]) -> None:
    """No relay is needed to find them."""
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        relay = connect(f"127.0.0.1:{closed.getsockname()[1]}")
        with pytest.raises(ClientArgumentError, match="expected"):
            Client(relay, **arguments)


@pytest.mark.parametrize(
    "query", ["replicas=0", "replicas=2&timeout_ms=30001", "replicas=1&relays=x", "timeout_ms=5"]
)
def test_wrong_parameters_are_refused(relays: list[Relay], query: str) -> None:
    """One that would be ignored without ``replicas`` too."""
    assert relays[0].post(f"/v1/messages?{query}", signed(b"x")[0].encode())[0] == 400


def test_one_replica_costs_no_signature_and_asks_no_peer(relays: list[Relay]) -> None:
    """Without replicas nothing of them runs; with them a relay signs once for a whole batch."""
    first, own = relays[0], [relays[0].id]
    signatures, requests = "luxrelay_storage_receipts_signed", "luxrelay_replica_requests"
    before = first.count(signatures), first.count(requests)
    with Client(connect(first.runtime.gateway, first.token)) as publisher:
        assert publisher.publish(TOPIC, b"x").stored_by == ()
    status, said = first.post("/v1/messages", signed(b"x")[0].encode())
    assert (status, list(said)) == (200, ["receipts"])
    assert (first.count(signatures), first.count(requests)) == before
    with first.client() as client:
        client.publish(signed(*[b"x"] * 100), trusted_relays=own)
    assert (first.count(signatures), first.count(requests)) == (before[0] + 1, before[1] + 1)


@pytest.mark.parametrize("port", ["grpc", "sync"])
def test_grpc(relays: list[Relay], port: str) -> None:
    """The gateway's listener and the sync port."""
    first = relays[0]
    items = [
        PublishItem(header=m.header, blob=m.blob, parent_id=m.parent) for m in signed(b"a", b"b")
    ]
    token = first.token if port == "grpc" else ""
    with RelaySyncClient(getattr(first.runtime, port), token=token) as client:
        assert [len(r.stored_by) for r in client.publish(items, replicas=3, wait_s=30)] == [3, 3]
        with pytest.raises(ReplicationError, match="1 of 2 relays has"):
            client.publish(items, replicas=2, trusted_relays=[first.id, ABSENT], wait_s=0.05)


def test_websocket(relays: list[Relay]) -> None:
    """Storage receipts have a type of message of their own."""
    first, (message,), nonce = relays[0], signed(b""), bytes(range(16))
    entry = {"header": message.header.hex(), "parentId": message.parent.hex()}
    host, _, port = first.runtime.gateway.rpartition(":")
    ws = WSConnection(ConnectionType.CLIENT)
    with socket.create_connection((host, int(port)), 60) as line:

        def exchange(event: Event) -> Any:
            line.sendall(ws.send(event))
            text = ""
            while True:
                ws.receive_data(line.recv(65_536) or None)
                for each in ws.events():
                    if not isinstance(each, TextMessage):
                        return each
                    text += each.data
                    if each.message_finished:
                        return json.loads(text)

        def ask(kind: str, **members: object) -> Any:
            value = {"type": kind, "id": "a", "messages": [entry], **members}
            return exchange(TextMessage(json.dumps(value)))

        token = [(b"Authorization", f"Bearer {first.token}".encode())]
        exchange(Request(first.runtime.gateway, "/v1/stream", extra_headers=token))
        said = ask("publishReplicated", replicas=3, nonce=nonce.hex(), timeoutMs=30_000)
        late = ask("publishReplicated", replicas=1, relays=[ABSENT], timeoutMs=1)
        ignored = ask("publish", replicas=2)
    receipts = [StorageReceipt.of(each) for each in said["storageReceipts"]]
    assert [each.verify(nonce, content_ids([message.header])) for each in receipts] == [True] * 3
    assert (late["id"], late["problem"]["detail"]) == ("a", "0 of 1 relays have the message")
    assert "publishReplicated" in ignored["problem"]["detail"]


def test_the_command(
    relays: list[Relay], tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    """``pub --replicas``, with and without the relays that it needs."""
    first = relays[0]
    monkeypatch.setenv("LUXRELAY_TOKEN", first.token)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
    pub = ["pub", TOPIC, "hello", "--gateway", first.runtime.gateway]
    assert main([*pub, "--replicas", "3", "--json"]) == 0
    lane = bytes.fromhex(json.loads(capsys.readouterr().out)["namespaceId"][2:])
    assert relays[2].blobs(lane) == [b"hello"]
    assert main([*pub, "--replicas", "1", "--trust", ABSENT, "--wait-max-s", "1"]) != 0
    assert "for 1 s" in capsys.readouterr().err


@pytest.fixture
def proxy(relays: list[Relay]) -> Iterator[Callable[[Callable[[str, bytes], Any]], RelayClient]]:
    """Makes a client whose publish requests a function answers in the first relay's place."""
    with ExitStack() as stack:

        def make(answer: Callable[[str, bytes], Any]) -> RelayClient:
            class Handler(BaseHTTPRequestHandler):
                def do_POST(self) -> None:
                    body = self.rfile.read(int(self.headers["Content-Length"]))
                    said = json.dumps(answer(self.path, body)).encode()
                    self.send_response(200)
                    self.send_header("Content-Length", str(len(said)))
                    self.end_headers()
                    self.wfile.write(said)

            server = stack.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
            threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
            stack.callback(server.shutdown)
            return stack.enter_context(relays[0].client(f"127.0.0.1:{server.server_port}"))

        yield make


@pytest.mark.parametrize("lie", ["forged", "counted twice", "by a stranger", "for another message"])
def test_a_false_storage_receipt_is_refused(relays: list[Relay], proxy: Any, lie: str) -> None:
    """The relay's own receipt is true, and the second one is not."""
    first, second, _ = relays
    messages, other = signed(b"x"), signed(b"y")

    def answer(target: str, body: bytes) -> Any:
        nonce = target.partition("nonce=")[2][:32]
        asking = f"/v1/messages?replicas=1&timeout_ms=30000&nonce={nonce}&relays="
        said = first.post(asking + first.id, body)[1]
        (true,) = said["storageReceipts"]
        ids = content_ids([messages[0].header])
        made = StorageReceipt.signed(STRANGER, bytes.fromhex(nonce), ids, [0]).to_json()
        (of_other,) = first.post(asking + second.id, other[0].encode())[1]["storageReceipts"]
        false = {
            "forged": made | {"relay": second.id},
            "counted twice": true,
            "by a stranger": made,
            "for another message": of_other,
        }
        return said | {"storageReceipts": [true, false[lie]]}

    with pytest.raises(ReplicationError, match="1 of 2 relays has the message") as caught:
        proxy(answer).publish(messages, replicas=2)
    assert caught.value.receipts[0].stored_by == (first.id,)


def test_a_replayed_answer_is_refused(relays: list[Relay], proxy: Any) -> None:
    """It was true of the same message once; the relays may have lost their disks since."""
    answers: list[Any] = []

    def answer(target: str, body: bytes) -> Any:
        answers.append(relays[0].post(target, body)[1])
        return answers[0]

    client, messages = proxy(answer), signed(b"x")
    assert len(client.publish(messages, replicas=3, wait_s=30)[0].stored_by) == 3
    with pytest.raises(ReplicationError, match=r"0 of 3 relays have.*refused"):
        client.publish(messages, replicas=3, wait_s=30)


def test_a_list_of_trusted_relays_overrides_what_the_relay_names(
    relays: list[Relay], proxy: Any
) -> None:
    """Without it, a relay could name a second key of its own."""
    first, messages = relays[0], signed(b"x")

    def answer(target: str, body: bytes) -> Any:
        nonce = target.partition("nonce=")[2][:32]
        said = first.post(f"/v1/messages?replicas=1&nonce={nonce}&relays={first.id}", body)[1]
        ids = content_ids([messages[0].header])
        made = StorageReceipt.signed(STRANGER, bytes.fromhex(nonce), ids, [0])
        said["storageReceipts"].append(made.to_json())
        said["relays"].append(made.relay)
        return said

    client = proxy(answer)
    assert len(client.publish(messages, replicas=2)[0].stored_by) == 2
    with pytest.raises(ReplicationError, match="1 of 2"):
        client.publish(messages, replicas=2, trusted_relays=[each.id for each in relays])


def test_an_answer_without_storage_receipts_is_no_success(relays: list[Relay], proxy: Any) -> None:
    """As from a proxy that drops the query."""
    client = proxy(lambda _, body: relays[0].post("/v1/messages", body)[1])
    with pytest.raises(ClientRemoteError, match="without storage receipts"):
        client.publish(signed(b"x"), replicas=2)
