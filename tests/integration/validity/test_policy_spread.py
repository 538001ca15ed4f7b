"""An owner publishes a policy version once, and every relay and the archive take it."""

import json
import shutil
import signal
import time
import urllib.request
from dataclasses import replace
from random import Random

import grpc
import pytest
from archives import archive_of
from ports import held_port

from luxrelay import connect
from luxrelay.archive.policies import current_rules
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.upkeep.verification import verify
from luxrelay.base.proto import relay_gateway_pb2 as gateway_pb
from luxrelay.base.proto import relay_node_pb2 as node_pb
from luxrelay.base.proto.relay_gateway_pb2_grpc import RelayGatewayStub
from luxrelay.base.proto.relay_node_pb2_grpc import RelayNodeStub
from luxrelay.bus import Code
from luxrelay.bus.policy import WritersMode
from luxrelay.cli.main import main
from luxrelay.client import Client, LaneSigner, RelayClient
from luxrelay.errors import ClientRefusedError, SyncUnreachableError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.policy_exchange import encode
from luxrelay.testing.cases.policy_sync import offer, version
from luxrelay.testing.messages import NAMESPACE, signing_key

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
TOPIC = "/testing/1/line"
FIRST = version(1)


def now_ms():
    return time.time_ns() // 1_000_000


class Relay:
    """A relay process whose operator has given it the first version."""

    def __init__(self, node, first=FIRST, **sections):
        self.node, node.topics, node.policy = node, [TOPIC], first.encode().hex()
        node.sections["gateway"] = {"listen": "127.0.0.1:0", "grpc_listen": "127.0.0.1:0"}
        node.sections["sync"]["start_wait_ms"] = 0
        for name, values in sections.items():
            node.sections[name] |= values
        self.data = node.folder / "data"
        self.start()
        self.token = self.new_token(["publish", "read"])

    def new_token(self, scopes, **limits):
        return TokenFile(self.data, 10).new("app", scopes, now_ms(), **limits)[0]

    def start(self):
        self.at = self.node.start()

    def publish(self, *documents, token=None, name=NAMESPACE, **options):
        with RelayClient(self.at.gateway, token=token or self.token) as client:
            return client.publish_policy(name, [each.encode() for each in documents], **options)

    def enforces(self, document):
        with RelayClient(self.at.gateway, token=self.token) as client:
            found = client.policy(NAMESPACE)["policyHashes"][0]
        return found == "0x" + document.policy.policy_hash.hex()

    def send(self, sender, document, ahead_ms=0):
        made = message(sender, document, ahead_ms)
        with RelaySyncClient(self.at.sync) as client:
            item = PublishItem(header=made.header, blob=made.blob, parent_id=NAMESPACE)
            return client.publish([item])[0]

    def page(self, name):
        with urllib.request.urlopen(f"http://{self.at.http}/{name}", timeout=60) as answer:
            return answer.read().decode()

    def status(self):
        return json.loads(self.page("status"))


def message(sender, document, ahead_ms=0):
    key, policy_hash = signing_key(number=sender), document.policy.policy_hash
    return LaneSigner(key, NAMESPACE, policy_hash=policy_hash).sign(b"hello", now_ms() + ahead_ms)


def link(kind, relay):
    return {kind: {"peers": [relay.at.sync if kind == "sync" else relay.at.gossip[0]]}}


@pytest.mark.parametrize("kind", ["gossip", "sync"])
def test_a_change_made_while_a_relay_was_down_is_in_force_after_its_return(
    new_node, eventually, kind
):
    """Across three versions and a change of owner, with the messages of each, over one link."""
    home = Relay(new_node("home"))
    away = Relay(new_node("away"), **link(kind, home))
    away.node.stop()
    assert home.send(11, FIRST).stored
    for sender, number, changes in (
        (12, 2, {}),
        (13, 3, {"owner": 2}),
        (2, 4, {"by": 2, "writers_mode": WritersMode.OWNER_ONLY}),
    ):
        latest = version(number, start_ms=now_ms(), **changes)
        assert home.send(20 + number, FIRST).stored  # after the start, before the relay knows
        home.publish(latest)
        assert home.send(sender, latest).stored

    away.start()
    eventually(lambda: away.status()["store"]["messages"] == 7)
    assert away.enforces(latest)
    assert away.send(14, latest).code == Code.POLICY_VIOLATION
    counts = away.status()["catch_up"]
    assert (counts["rejected"], counts["withheld"], counts["penalties"]) == (0, 0, {})

    away.publish(fifth := version(5, by=2, start_ms=now_ms()))
    eventually(lambda: home.enforces(fifth))  # which does not name the other


def test_a_forged_change_is_not_taken(new_node, eventually):
    """Not from a client, a caller of the sync port, or a peer that the relay returns to."""
    liar = Relay(new_node("liar"))
    forged = version(2, by=3, start_ms=now_ms())
    lines = [version(1, by=3).encode().hex(), forged.encode().hex()]
    (liar.node.folder / "signed.policy").write_text("\n".join(lines))
    liar.node.process.send_signal(signal.SIGHUP)
    eventually(lambda: liar.enforces(forged))
    assert liar.send(3, forged).stored

    relay = Relay(new_node("relay"), **link("gossip", liar), **link("sync", liar))
    eventually(lambda: "luxrelay_policy_offers_refused_total 0" not in relay.page("metrics"))
    eventually(lambda: relay.status()["catch_up"]["declined"])
    good = version(2, start_ms=now_ms() + 600_000)
    with grpc.insecure_channel(relay.at.sync) as channel:
        exchange = RelayNodeStub(channel).ExchangePolicies
        frame = encode([offer([replace(good, activation_ms=now_ms())])])
        exchange(node_pb.PolicyExchange.FromString(frame), timeout=60)
        with pytest.raises(grpc.RpcError, match="INVALID_ARGUMENT"):
            exchange(node_pb.PolicyExchange(), timeout=60)
    for documents, options, words in (
        ([forged], {}, "not the owner"),
        ([good, version(3, by=3, start_ms=good.activation_ms)], {}, "not the owner"),
        ([version(3)], {}, "version 2 must follow"),
        ([version(2)], {}, "its start was"),
        ([version(1, by=3)], {}, "takes precedence"),
        ([], {}, "expected 1 to 64"),
        ([good], {"name": b"\x77" * 20}, "trusts no owner"),
        ([good], {"token": relay.new_token(["read"])}, "publish"),
        ([good], {"token": relay.new_token(["publish"], topics=["/other"])}, "topic"),
    ):
        with pytest.raises(ClientRefusedError, match=words):
            relay.publish(*documents, **options)
    assert relay.enforces(FIRST)
    assert not (relay.data / "policies" / f"{NAMESPACE.hex()}.json").exists()
    status = relay.status()
    assert (status["store"]["messages"], status["catch_up"]["penalties"]) == (0, {})


def test_relays_agree_on_one_of_two_documents_with_one_version(new_node, eventually):
    """The ends of a line of three meet through its middle; a running publisher follows."""
    left, right = Relay(new_node("left")), Relay(new_node("right"))
    winner, loser = version(2, burst_messages=7), version(2, start_ms=25)
    left.publish(winner, backdate=True)
    right.publish(loser, backdate=True)
    with Client(connect(right.at.gateway, right.token), key=signing_key(number=8)) as publisher:
        assert publisher.publish(TOPIC, b"before").stored
        Relay(new_node("middle"), gossip={"peers": [left.at.gossip[0], right.at.gossip[0]]})
        eventually(lambda: right.enforces(winner))
        assert publisher.publish(TOPIC, b"after").stored
    with pytest.raises(ClientRefusedError, match="as version 3"):
        right.publish(loser, backdate=True)
    third = version(3, start_ms=now_ms())
    with grpc.insecure_channel(right.at.grpc) as channel:
        RelayGatewayStub(channel).PublishPolicy(
            gateway_pb.PublishPolicyRequest(namespace_id=NAMESPACE, documents=[third.encode()]),
            metadata=[("authorization", f"Bearer {right.token}")],
            timeout=60,
        )
    eventually(lambda: left.enforces(third))
    left.publish(FIRST, winner)
    assert left.enforces(third), "a replay changes nothing"


def test_policies_outlive_messages_reloads_and_the_store(new_node, eventually, capsys, monkeypatch):
    relay = Relay(new_node("relay"), store={"ttl_ms": 2_000, "expire_interval_ms": 200})
    relay.publish(second := version(2, writers_mode=WritersMode.OWNER_ONLY), backdate=True)
    assert relay.send(1, second, ahead_ms=25_000).stored  # so that it cannot expire on its way
    relay.node.process.send_signal(signal.SIGHUP)
    eventually(lambda: "reloaded" in (relay.node.folder / "log").read_text())
    eventually(lambda: not relay.status()["store"]["messages"])
    assert relay.enforces(second)
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    main(["doctor", "--config", str(relay.node.config)])
    assert f"has {second.policy.policy_hash.hex()}\n" in capsys.readouterr().out

    relay.node.kill()
    shutil.rmtree(relay.data / "store")
    relay.start()
    new = Relay(new_node("new"), **link("sync", relay))
    eventually(lambda: new.enforces(second))
    assert new.send(9, second).code == Code.POLICY_VIOLATION
    assert f'policy_latest_version{{namespace="{NAMESPACE.hex()}"}} 2' in new.page("metrics")

    new.node.stop()
    saved = new.data / "policies" / f"{NAMESPACE.hex()}.json"
    saved.write_text(saved.read_text()[:-20])
    code, said = new.node.run_to_end()
    assert code
    assert "policies is damaged" in said


@pytest.mark.long
def test_the_archive_fetches_and_keeps_later_versions(new_node, tmp_path):
    relay = Relay(new_node("relay"))
    relay.publish(version(2, owner=2), third := version(3, by=2), backdate=True)
    made, given = message(5, third), ArchiveRules.of([FIRST], network="test")
    path = archive_of(
        tmp_path / "archive", [WireMessage(made.header, made.blob, now_ms(), now_ms())]
    )
    assert verify(ArchiveReader(path), rng=Random(1), rules=given).wrong

    down = f"127.0.0.1:{held_port()}"
    with pytest.raises(SyncUnreachableError):
        current_rules(given, open_folder(path), SourceOptions(relays=(down,)))
    relays = SourceOptions(relays=(down, relay.at.sync))
    other = ArchiveRules.of([version(1, by=3)], network="test")
    assert len(current_rules(other, open_folder(path), relays)._history(NAMESPACE).records) == 1
    assert len(current_rules(given, open_folder(path), relays)._history(NAMESPACE).records) == 3
    assert not verify(ArchiveReader(path), rng=Random(1), rules=given).wrong

    drafts = [FIRST, version(2, owner=2), third, version(4, by=2)]
    current_rules(ArchiveRules.of(drafts, network="test"), open_folder(path), relays)
    assert relay.enforces(third), "an archive publishes nothing"


def test_a_client_that_has_assumed_the_default_policy_signs_again(new_node):
    relay = Relay(new_node("relay"))
    for key in (None, signing_key(number=11)):
        with Client(relay.at.gateway, relay.token, key=key) as client:
            client.publish(TOPIC, "first")
            assert (client.stats.stored, client.stats.refused) == (1, 0)
            header = client.subscribe(TOPIC).receive(60).header
        assert (header.seq, header.policy_hash) == (1, FIRST.policy.policy_hash)
