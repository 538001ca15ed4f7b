"""Publishers and readers save a message as a file that `luxrelay verify` checks offline."""

import copy
import dataclasses
import json
from contextlib import suppress
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.integration.cli.test_proof_files import flipped

from luxrelay import Client
from luxrelay.bus.inclusion import MessageProof
from luxrelay.bus.records.envelope import MARKER
from luxrelay.cli.main import main
from luxrelay.errors import ProofError

from .conftest import started

pytestmark = pytest.mark.slow
OTHER_RELAY = "12D3KooWGGZge4cnNezVKmNfyTU6QKrdSJiTtRqEZwAo5xGfYwa9"


@pytest.fixture(scope="module")
def relay(module_node):
    """Its signatures are bound, which a proof has to state."""
    return started(module_node, gossip={"carry": "open"}, node={"signing": "bound"})


@pytest.fixture(scope="module")
def peer_id(relay):
    with relay.client() as client:
        return client.described("/v1/limits")["peerId"]


@pytest.fixture
def verify(tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))

    def run(data, *flags, status=0):
        (file := tmp_path / "checked.json").write_bytes(data)
        capsys.readouterr()
        assert main(["verify", str(file), *flags]) == status
        return capsys.readouterr()[status]

    return run


@pytest.fixture(scope="module")
def good(relay, peer_id):
    """The proof of a message that shared its batch."""
    with Client(relay, trusted_relays=[peer_id]) as client:
        for _ in range(50):
            client.send("/shop/1/orders", "another")
        proof = json.loads(client.publish("/shop/1/orders", "mine").proof("mine"))
    assert len(proof["storage"]["contentIds"]) > 1
    return proof


@pytest.mark.parametrize(
    "sent",
    [(b"apples", {}), (b"", {}), (MARKER + b"x", {}), (b"pears", {"id": "17", "delay_s": 0.001})],
)
def test_publisher_and_readers_prove_a_message(relay, peer_id, topic, verify, sent):
    payload, options = sent
    with Client(relay, trusted_relays=[peer_id]) as client:
        receipt = client.publish(topic, payload, **options)
        readers = client.subscribe(topic), client.subscribe(topic, group="g")
        messages = [*client.history(topic), *(each.receive(120) for each in readers)]

    said = json.loads(verify(receipt.proof(payload), "--json", "--stored-by", peer_id))
    assert (said["topic"], said["storedBy"], said["root"]) == (topic, [peer_id], None)
    assert said["blob"].endswith(payload.hex())
    assert len(messages) == 3
    for each in messages:
        read = verify(each.proof(), "--json", "--sender", client.sender)
        assert json.loads(read) == said | {"storedBy": []}
    assert "left out" in verify(receipt.proof(None))


@pytest.mark.usefixtures("by_http")
def test_a_publisher_over_http_has_the_receipts_too(relay, peer_id, topic, verify):
    with Client(relay, trusted_relays=[peer_id]) as publisher:
        assert f"stored by  {peer_id}" in verify(publisher.publish(topic, "é").proof("é"))


def test_no_file_is_made_that_would_not_hold(relay, topic, verify):
    with Client(relay) as client:
        receipt = client.publish(topic, "apples")

    assert "no relay has signed" in verify(receipt.proof("apples"))
    with pytest.raises(ProofError, match="does not match"):
        receipt.proof("applet")
    with pytest.raises(ProofError, match="lacks its message"):
        copy.copy(receipt).proof("apples")
    assert json.dumps(dataclasses.asdict(receipt), default=bytes.hex)


def forgeries(good):
    storage, (receipt,) = good["storage"], good["storage"]["receipts"]
    nonce, ids = storage["nonce"], storage["contentIds"]
    yield from (good | each for each in ({"topic": "/a/1/b"}, {"blob": flipped(good["blob"], 0)}))
    for change in (
        {"nonce": flipped(nonce, 0)},
        {"nonce": nonce + ids[0][2:], "contentIds": ids[1:]},
        {"contentIds": [flipped(ids[0], 0), *ids[1:]]},
        {"contentIds": ids[:-1]},
        {"receipts": [receipt, receipt]},
        {"receipts": [receipt | {"relay": OTHER_RELAY}]},
        {"receipts": [receipt | {"signature": flipped(receipt["signature"], 0)}]},
        {"receipts": [receipt | {"messages": receipt["messages"][:-1]}]},
    ):
        yield good | {"storage": storage | change}


def test_no_changed_file_holds(good, verify):
    for forged in forgeries(good):
        assert verify(json.dumps(forged).encode(), status=1)

    data = json.dumps(good).encode()
    assert "no storage receipt" in verify(data, "--stored-by", OTHER_RELAY, status=1)
    assert "not of an archive" in verify(data, "--root", "00" * 32, status=1)


def test_the_receipts_of_another_message_do_not_count(good, relay, topic, verify):
    """Also if the file adds the message to their batch."""
    with Client(relay) as client:
        receipt = client.publish(topic, "never signed for")
    storage = good["storage"]
    for ids in (storage["contentIds"], [*storage["contentIds"], receipt.content_id.hex()]):
        forged = json.loads(receipt.proof(None)) | {"storage": storage | {"contentIds": ids}}
        assert "not for this message" in verify(json.dumps(forged).encode(), status=1)


@given(
    st.sampled_from(["storage", "nonce", "contentIds", "receipts", "relay", "messages", "path"]),
    st.recursive(st.none() | st.integers() | st.floats() | st.text(), st.lists, max_leaves=4),
)
def test_any_member_raises_the_one_error(good, name, value):
    proof = copy.deepcopy(good)
    storage = proof["storage"]
    next((x for x in (proof, storage) if name in x), storage["receipts"][0])[name] = value
    with suppress(ProofError):
        MessageProof.decode(json.dumps(proof).encode()).check()


def test_pub_saves_a_proof_and_replaces_none(relay, peer_id, topic, verify, monkeypatch):
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)

    def pub(*words):
        return main(["pub", topic, *words, "--gateway", relay.url])

    assert pub("first", "--proof=a.json", "--trust", peer_id) == 0
    assert pub("second", "--proof=a.json") != 0
    assert pub("third", "fourth", "--proof=b.json") != 0
    assert pub("late", "--proof=b.json", "--delay-s=80000") != 0

    assert "'first'" in verify(Path("a.json").read_bytes(), "--stored-by", peer_id)
    assert not Path("b.json").exists()
    with Client(relay) as client:
        assert [each.text for each in client.history(topic)] == ["first"]
