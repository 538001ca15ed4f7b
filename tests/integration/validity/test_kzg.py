"""KZG commitments through relay processes, and past relays and clients that cannot verify them."""

import json
import random
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import dataclass, replace
from itertools import islice

import grpc
import pytest
from plain_stream import Subscribe, subscribe
from prometheus_client.parser import text_string_to_metric_families
from tests.conftest import NodeProcess, eventually
from tests.interop.test_last_release import meshed

from luxrelay import Client, connect
from luxrelay.base.proto import relay_sync_pb2 as pb
from luxrelay.base.proto.relay_sync_pb2_grpc import RelaySyncStub
from luxrelay.bus import Code, MsgHeader, SigningKey, lane, topic_namespace
from luxrelay.bus.answers import Gap
from luxrelay.bus.constants import MAX_BLOB_BYTES, MAX_WIRE_BLOB_BYTES
from luxrelay.bus.crypto.kzg_blob import attach_proofs
from luxrelay.client import Connection, LaneSigner, Message, RelayClient
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.core.lanes.queued import QueuedMessage
from luxrelay.errors import PublishError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import RuntimeInfo
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.sync.messages import WireMessage

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
TOPIC, OTHER = "/chat/1/room", "/chat/1/other"
PARENT = topic_namespace(TOPIC)
KEY = SigningKey.generate()
LANE = lane(PARENT, KEY.public_field)
LARGE = random.Random(1).randbytes(MAX_BLOB_BYTES)
PAYLOADS = [b"before", LARGE, b"small\0", b"", b"after"]
"""The second and the third have proofs."""


@dataclass
class Relay:
    runtime: RuntimeInfo
    token: str

    @property
    def url(self) -> str:
        return f"http://{self.runtime.gateway}"

    def connect(self) -> Connection:
        return connect(self.url, self.token)

    def stored(self) -> list[WireMessage]:
        with RelaySyncClient(self.runtime.sync) as client:
            return list(client.sync_page(LANE).messages)

    def is_whole(self) -> bool:
        return [len(each.blob) for each in self.stored()] == [6, MAX_WIRE_BLOB_BYTES, 103, 0, 5]

    def publish(self, like: WireMessage, blob: bytes, **changes: int) -> int:
        """Publish a header like this one by a new sender to the other topic; return the code."""
        key, parent = SigningKey.generate(), topic_namespace(OTHER)
        ours = MsgHeader.decode(LaneSigner(key, parent).sign(b"", time.time_ns() // 10**6).header)
        theirs = MsgHeader.decode(like.header)
        fields = {name: getattr(theirs, name) for name in ("flags", "blob_commitment", "blob_len")}
        header = key.sign_header(replace(ours, **(fields | changes))).encode()
        with RelaySyncClient(self.runtime.sync) as client:
            (receipt,) = client.publish([PublishItem(header=header, blob=blob, parent_id=parent)])
        return receipt.code


def start(node: NodeProcess, *, gossip: Relay | None = None, sync: Relay | None = None) -> Relay:
    node.topics = [TOPIC, OTHER]
    node.sections["gateway"] = {"listen": "127.0.0.1:0"}
    node.sections["gossip"]["peers"] = [gossip.runtime.gossip[0]] if gossip else []
    node.sections["sync"]["peers"] = [sync.runtime.sync] if sync else []
    node.sections["sync"]["reconcile_interval_ms"] = 500 if sync else 3_600_000
    node.sections["gossip"]["outbound_target"] = 0
    runtime = node.start()
    eventually(lambda: gossip is None or meshed(runtime))
    token, _ = TokenFile(node.folder / "data", 8).new("tester", ["read", "publish"], 0)
    return Relay(runtime, token)


@pytest.fixture(scope="module")
def chain(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Relay]]:
    """Three relays in a line of gossip; the payloads were published at the first."""
    nodes, relays = [NodeProcess(tmp_path_factory.mktemp("relay")) for _ in range(3)], list[Relay]()
    try:
        for node in nodes:
            node.sections["node"]["kzg"] = "on"
            # On a slow machine, one check uses up the budget of a client without a token.
            node.sections["sync"]["known_hosts"] = ["127.0.0.1"]
            relays.append(start(node, gossip=relays[-1] if relays else None))
        for payloads, kzg in ((PAYLOADS[:1], False), (PAYLOADS[1:4], True), (PAYLOADS[4:], False)):
            with Client(relays[0].connect(), key=KEY, kzg=kzg) as publisher:
                for payload in payloads:
                    publisher.send(TOPIC, payload)
        eventually(relays[-1].is_whole, 60)
        yield relays
    finally:
        for node in nodes:
            node.kill()


def read(
    relay: Relay, count: int, group: str | None = None
) -> tuple[list[bytes], list[tuple[int, int, str]]]:
    """Return so many payloads, and the gaps before them."""
    events: list[object] = []
    with (
        Client(relay.connect()) as client,
        client.subscribe(TOPIC, on_event=events.append, group=group, ack="next") as reader,
    ):
        found = [(reader.receive(60) or pytest.fail("stalled")).payload for _ in range(count)]
    return found, [(each.first, each.last, each.reason) for each in events if isinstance(each, Gap)]


@pytest.mark.long
def test_2_mib_cross_three_relays(chain: list[Relay]) -> None:
    assert read(chain[-1], 5) == (PAYLOADS, [])
    assert read(chain[-1], 5, "workers") == (PAYLOADS, [])


def test_replicas_sign_for_a_blob_with_proofs(chain: list[Relay]) -> None:
    with Client(chain[1].connect(), kzg=True, replicas=2) as publisher:
        assert len(publisher.publish(OTHER, LARGE[:60_000]).stored_by) == 2


def test_a_wrong_proof_is_refused(chain: list[Relay]) -> None:
    large = chain[0].stored()[1]
    for blob in (large.blob[:-48] + large.blob[-96:-48], LARGE):
        assert chain[0].publish(large, blob) == Code.BLOB_MISMATCH


def test_a_new_relay_catches_up(chain: list[Relay], new_node: Callable[[str], NodeProcess]) -> None:
    node = new_node("late")
    node.sections["node"]["kzg"] = "on"
    eventually(start(node, sync=chain[-1]).is_whole, 60)


def test_a_client_without_a_token_runs_out_of_budget(
    new_node: Callable[[str], NodeProcess],
) -> None:
    node = new_node("poor")
    node.sections["node"]["kzg"] = "on"
    node.sections["sync"] |= {"stranger_ms_per_s": 1, "stranger_burst_ms": 500}
    relay, blob = start(node), b"abc\x01" + bytes(96)
    header, *_ = LaneSigner(KEY, PARENT)._sign(blob, time.time_ns() // 10**6, kzg=True)
    items = [PublishItem(header=header.encode(), blob=blob, parent_id=PARENT)] * 200

    with RelaySyncClient(relay.runtime.sync) as client:
        first, *_, last = client.publish(items)

    assert (first.code, last.code) == (Code.BLOB_MISMATCH, Code.RATE_LIMITED)


def test_a_relay_without_kzg(chain: list[Relay], new_node: Callable[[str], NodeProcess]) -> None:
    node = new_node("plain")
    goes_on_and_blames_nobody(node, chain[0], r"lacks luxrelay\[kzg\]")


def goes_on_and_blames_nobody(node: NodeProcess, peer: Relay, refusal: str) -> None:
    """Check catch-up, subscription, gossip and publishing at a relay that takes no KZG."""
    relay = start(node, gossip=peer, sync=peer)
    eventually(lambda: len(relay.stored()) == 3, 60)
    wanted = Subscribe(namespaces=[PARENT])
    with RelayClient(relay.url) as client, closing(subscribe(client, wanted)) as events:
        _, gap, *later = islice((each for each in events if isinstance(each, Gap | Message)), 4)
    assert isinstance(gap, Gap)
    assert (gap.first, gap.last) == (2, 3)
    assert [each.payload for each in later if isinstance(each, Message)] == [b"", b"after"]

    small = peer.stored()[2]
    assert peer.publish(small, small.blob) == Code.OK
    eventually(lambda: ("gossip", "ignore", "unsupported_commitment") in verdicts(relay), 60)
    assert all(kind != "reject" for _, kind, _ in verdicts(relay))
    with (
        Client(relay.connect(), kzg=True) as publisher,
        pytest.raises(PublishError, match=refusal),
    ):
        publisher.publish(OTHER, b"x")


def verdicts(relay: Relay) -> set[tuple[str, str, str]]:
    """Return origin, kind and code of the verdicts that a relay has counted."""
    with urllib.request.urlopen(f"http://{relay.runtime.http}/metrics", timeout=30) as answer:
        families = text_string_to_metric_families(answer.read().decode())
    counted = [each.labels for family in families for each in family.samples if each.value]
    return {(x["door"], x["verdict"], x["code"]) for x in counted if {"door", "verdict"} < set(x)}


def test_a_caller_that_would_check_by_sha3_gets_no_kzg_blob(chain: list[Relay]) -> None:
    """A SHA3 header with a KZG commitment must not make an older relay blame its peer."""
    commitment = MsgHeader.decode(chain[0].stored()[2].header).blob_commitment
    with grpc.insecure_channel(chain[0].runtime.sync) as channel:
        stub = RelaySyncStub(channel)
        for kzg in (False, True):
            whole = stub.GetBlob(pb.GetBlobRequest(commitment=commitment, kzg=kzg), timeout=60)
            request = pb.GetBlobPartsRequest(commitment=commitment, kzg=kzg)
            first, *_ = stub.GetBlobParts(request, timeout=60)
            assert whole.found == first.found == kzg


def test_clients_without_the_extra_say_so_and_go_on(
    chain: list[Relay], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    plain = [b"before", b"", b"after"]
    with monkeypatch.context() as patch:
        patch.setitem(sys.modules, "ckzg", None)
        assert read(chain[0], 3) == (plain, [(2, 2, "unverifiable"), (3, 3, "unverifiable")])
        assert read(chain[0], 3, "mixed") == (plain, [])
    assert "refused message 2: its KZG commitment needs luxrelay[kzg]" in caplog.text


def test_a_saved_message_keeps_its_commitment_when_it_is_signed_again() -> None:
    first, second = (PublishBacklog(LaneSigner(KEY, PARENT)) for _ in range(2))
    first.add(QueuedMessage(attach_proofs(b"abc"), recorded=True, kzg=True))
    second.restore(json.loads(json.dumps(first.state())))

    assert first.batch(1, 1, 10**12)[0].header == second.batch(1, 1, 10**12)[0].header
