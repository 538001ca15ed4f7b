"""Running relays keep what was valid, and `policy close` ends a removed writer's backdating."""

import json
import shutil
import signal
from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest
from archives import archive_of
from forked import run_command

from luxrelay import Client, Group, connect
from luxrelay.archive.policies import current_rules
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.upkeep.verification import verify
from luxrelay.bus import topic_namespace
from luxrelay.client import Query, RelayClient
from luxrelay.errors import ClientRefusedError
from luxrelay.keyfile import create_key_file
from luxrelay.node.config.loading import load_config
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.deployment.can_stop import can_stop
from luxrelay.node.folder import PEERS_FILE
from luxrelay.spark.rows.rules import ArchiveRules
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync.messages import WireMessage
from luxrelay.testing.cases.validity import LEAVES, OUTSIDER, STAYS, header, listing
from luxrelay.testing.messages import NAMESPACE, signing_key

from .test_policy_spread import FIRST, TOPIC, Relay, link, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]


def imported(node, *messages):
    """Put (header, blob) pairs into a stopped relay's store."""
    lines = [
        json.dumps(
            {
                "header": made.encode().hex(),
                "blob": blob.hex(),
                "parentId": NAMESPACE.hex(),
                "receivedAt": made.timestamp,
            }
        )
        for made, blob in messages
    ]
    node.folder.mkdir(exist_ok=True)
    (file := node.folder / "messages.jsonl").write_text("\n".join(lines))
    return run_command("store", "import", node.folder / "data", file, "--ttl-hours", 1)


def contents(relay):
    with RelayClient(relay.at.gateway, token=relay.token) as client:
        lanes = [Query(namespace_id=each.namespace_id) for each in client.heads(NAMESPACE)]
        return {each.header.content_id for lane in lanes for each in client.messages(lane)}


def test_a_removed_writer_is_kept_out_and_its_history_is_kept(new_node, eventually, tmp_path):
    """Its lane has a displaced message, and a message from before the first policy is beside it."""
    start_ms = now_ms() - 600_000
    one = listing(1, STAYS, LEAVES, start_ms=start_ms)
    two = listing(2, STAYS, start_ms=start_ms + 120_000)
    honest = [
        (header(OUTSIDER, None, start_ms - 1), b"hello"),
        (header(STAYS, one, start_ms), b"hello"),
        *((header(LEAVES, one, start_ms, 1, blob), blob) for blob in (b"one", b"other")),
    ]
    backdated = header(LEAVES, one, start_ms, 2), b"hello"
    witness = header(STAYS, one, start_ms, 2), b"hello"
    node, rogue_node = new_node("home"), new_node("rogue")
    honest[2:] = sorted(honest[2:], key=lambda each: each[0].content_id)  # the loser comes last
    assert imported(node, *honest).returncode == 0
    assert imported(rogue_node, backdated, witness).returncode == 0
    home = Relay(node, first=one, sync={"reconcile_interval_ms": 1000})
    home.publish(two, backdate=True)

    rogue = Relay(rogue_node, first=one, gossip={"bootstrap": [home.at.gossip[0]]})
    eventually(lambda: witness[0].content_id in contents(home))
    eventually(lambda: home.status()["catch_up"]["declined"])
    assert backdated[0].content_id not in contents(home)
    assert not home.status()["catch_up"]["penalties"]
    assert '"declined"' not in home.page("healthz"), "a peer that was not dialled marks nothing"

    create_key_file(key := tmp_path / "owner.pem", signing_key())
    token = {"LUXRELAY_TOKEN": home.token}
    words = "policy", "close", "--topic", TOPIC, "--key", key, "--gateway"
    assert run_command(*words, f"{home.at.gateway},127.0.0.1:1", variables=token).returncode
    done = run_command(*words, home.at.gateway, variables=token)
    assert "3 messages" in done.stderr
    assert "in force, lanes closed" in done.stdout

    peers = {"peers": [home.at.sync, rogue.at.sync]}
    empty = Relay(new_node("empty"), first=one, sync=peers)
    eventually(lambda: contents(empty) >= contents(home) and empty.status()["catch_up"]["declined"])
    assert contents(empty) == contents(home)
    empty.node.stop()
    refused = imported(empty.node, *honest, backdated)
    assert "messages.jsonl:5: " in refused.stderr
    assert "1 refused" in refused.stdout

    given = ArchiveRules.of([one], network="test")
    for name, messages in (("honest", honest[:3]), ("backdated", [backdated])):
        wire = [WireMessage(x.encode(), blob, now_ms(), now_ms()) for x, blob in messages]
        path = archive_of(tmp_path / name, wire)
        rules = current_rules(given, open_folder(path), SourceOptions(relays=(home.at.sync,)))
        for made, _ in messages:
            fields = made.namespace_id, made.seq, made.timestamp, made.sender_pub_key
            code = rules.judge(made.encode(), *fields, made.policy_hash).outcome.code
            assert bool(code) is (name == "backdated")
    assert verify(ArchiveReader(path), rng=Random(1), rules=given).wrong, "by its saved closure"


def test_a_closure_lets_a_newcomer_fetch_the_past_from_an_unlisted_peer(
    new_node, eventually, tmp_path
):
    """Until then the newcomer says that it lacks something; a date alone admits nothing."""
    start_ms = now_ms() - 600_000
    one = listing(1, STAYS, LEAVES, start_ms=start_ms)
    past = [
        (header(OUTSIDER, None, start_ms - 1), b"hello"),
        (header(LEAVES, one, start_ms), b"hello"),
    ]
    stays, backdated = header(STAYS, one, start_ms), header(LEAVES, one, start_ms, 2)
    node, rogue_node = new_node("home"), new_node("rogue")
    assert imported(node, *past, (stays, b"hello")).returncode == 0
    assert imported(rogue_node, (backdated, b"hello")).returncode == 0
    home = Relay(node, first=one)
    home.publish(listing(2, STAYS, start_ms=start_ms + 120_000), backdate=True)
    peers = [home.at.gossip[0], Relay(rogue_node, first=one).at.gossip[0]]
    rarely = {"reconcile_interval_ms": 86_400_000}
    new = Relay(new_node("new"), first=one, gossip={"bootstrap": peers}, sync=rarely)

    def mark(relay):
        with Client(relay.at.gateway, relay.token) as client:
            return client.history(TOPIC).incomplete

    eventually(lambda: "does not admit" in mark(new))
    assert contents(new) == {stays.content_id}
    assert '"declined"' in new.page("healthz")

    create_key_file(key := tmp_path / "owner.pem", signing_key())
    words = "policy", "close", "--topic", TOPIC, "--key", key, "--gateway", home.at.gateway
    assert run_command(*words, variables={"LUXRELAY_TOKEN": home.token}).returncode == 0

    eventually(lambda: len(contents(new)) == 3 and not mark(new))
    assert contents(new) == contents(home)


def test_one_relay_cannot_have_its_own_message_listed(new_node, tmp_path):
    start_ms = now_ms() - 600_000
    true, added = ((header(x, None, start_ms - 1), b"hello") for x in (LEAVES, OUTSIDER))
    relays = []
    for name, messages in (("home", [true]), ("liar", [true, added]), ("third", [true])):
        node = new_node(name)
        assert imported(node, *messages).returncode == 0
        relays.append(relay := Relay(node, first=listing(1, STAYS, start_ms=start_ms)))
        (node.folder / "token").write_text(relay.token)
        (node.folder / "token").chmod(0o600)
    home, liar, third = relays
    create_key_file(key := tmp_path / "owner.pem", signing_key())

    def close(named, *more):
        tokens = ",".join(str(each.node.folder / "token") for each in named)
        where = "--gateway", ",".join(each.at.gateway for each in named), "--token-file", tokens
        return run_command("policy", "close", "--topic", TOPIC, "--key", key, *where, *more)

    refused = close(relays, "--strict")
    assert refused.returncode
    assert f"another relay lacks; {liar.at.gateway}" in refused.stderr
    with RelayClient(home.at.gateway, token=home.token) as client:
        assert not client.policy(NAMESPACE)["closures"]
    assert "1 messages at 2 relays" in close([home, third], "--strict").stderr
    warned = close(relays)
    assert warned.returncode == 0
    assert f"another relay lacks; {liar.at.gateway}" in warned.stderr
    assert "2 messages at 3 relays" in warned.stderr


def test_both_administrators_see_a_conflict(new_node, eventually):
    first = listing(1, STAYS, LEAVES, start_ms=1)
    left, right = (Relay(new_node(name), first=first) for name in ("left", "right"))
    removes = listing(2, STAYS, start_ms=now_ms())
    keeps = replace(first, policy=replace(first.policy, version=2), activation_ms=now_ms() - 1000)
    left.publish(removes)
    right.publish(keeps.signed_by(signing_key()))
    assert left.send(STAYS, removes).stored

    right.node.stop()
    right.node.sections["sync"] |= link("sync", left)["sync"]
    right.start()

    eventually(lambda: contents(right) == contents(left))
    for each in (left, right):
        words = "policy", "show", "--topic", TOPIC, "--gateway", each.at.gateway
        shown = run_command(*words, variables={"LUXRELAY_TOKEN": each.token})
        assert "lost" in shown.stdout
        assert "several documents were signed as version 2" in shown.stderr
    assert "two documents were signed as version 2" in left.page("healthz")
    where = {"variables": {"LUXRELAY_TOKEN": left.token}}
    codes = (
        run_command(
            "policy", "publish", f"0x{x.encode().hex()}", "--gateway", left.at.gateway, **where
        )
        for x in (removes, keeps.signed_by(signing_key()))
    )
    assert sorted(each.returncode for each in codes) == [0, 1]


def test_the_signing_mode_does_not_change_over_stored_messages(new_node):
    node = new_node("relay")
    assert imported(node, (header(STAYS, None, now_ms()), b"hello")).returncode == 0
    node.sections["node"]["signing"] = "bound"
    node.write_config()

    code, said = node.run_to_end()

    assert code
    assert 'signed for signing = "literal"' in said


def test_a_reader_gets_a_deleted_blob_while_its_header_lives(new_node, eventually):
    """Also after a restart and with a token for one topic; the store does not take it back."""
    blob = Random(1).randbytes(100_000)
    made, nodes = header(STAYS, FIRST, now_ms() - 5000, blob=blob), [new_node(x) for x in "ab"]
    for node in nodes:
        assert imported(node, (made, blob)).returncode == 0
    operator = Relay(nodes[0], gossip={"role": "da-operator"})
    store = {"blob_ttl_ms": 1000, "expire_interval_ms": 100}
    relay = Relay(nodes[1], store=store, **link("gossip", operator))

    def stored_blobs():
        with RelayClient(relay.at.gateway, token=relay.token) as client:
            return [each.blob for each in client.messages(Query(namespace_id=made.namespace_id))]

    def fetched():
        with suppress(ClientRefusedError), RelayClient(relay.at.gateway, token=token) as client:
            return client.blob(made.blob_commitment)

    eventually(lambda: stored_blobs() == [None])
    relay.node.stop()
    relay.start()
    token = relay.new_token(["read"], topics=[TOPIC])

    assert eventually(fetched) == blob
    operator.node.stop()
    assert (fetched(), stored_blobs()) == (blob, [None])


def test_a_dead_letter_needs_no_fee(new_node, eventually):
    node, dead = new_node("relay"), f"{TOPIC}/dead-letters"
    assert imported(node, (header(STAYS, None, now_ms()), b"hello")).returncode == 0
    node.topics = [TOPIC, dead]
    node.sections |= {"gateway": {"listen": "127.0.0.1:0"}, "fees": {"free_tier": False}}
    node.sections["fees"]["prepaid_issuers"] = [signing_key().public_field.hex()]
    token, _ = TokenFile(node.folder / "data", 8).new("app", ["read", "publish"], now_ms())
    relay = connect(node.start().gateway, token)

    with (
        Client(relay) as bus,
        bus.subscribe(TOPIC, group=Group("workers", max_attempts=1), ack="next") as jobs,
    ):
        assert jobs.receive(60)
        jobs.nak()
        with relay.client() as client:
            eventually(lambda: any(x.messages for x in client.heads(topic_namespace(dead))))


def test_a_relay_that_lost_its_policies_admits_nobody_by_its_files(new_node, eventually):
    peer = Relay(new_node("peer"))
    relay = Relay(new_node("relay"), sync={"peers": [peer.at.sync], "start_wait_ms": 200})
    eventually(lambda: relay.send(1, FIRST).stored, every_s=0.2)
    relay.node.stop()
    for each in ("store", "policies"):
        shutil.rmtree(relay.data / each)
    (relay.data / PEERS_FILE).unlink()
    peer.node.process.send_signal(signal.SIGSTOP)
    relay.start()
    eventually(
        lambda: "current policy" in (receipt := relay.send(2, FIRST)).reason or receipt.stored
    )
    assert len(contents(relay)) == 0
    peer.node.process.send_signal(signal.SIGCONT)
    eventually(lambda: relay.send(2, FIRST).stored, every_s=0.2)


def test_what_no_peer_may_take_does_not_keep_a_relay_from_stopping(new_node):
    """The relay took a message under a version that, as it learns later, had long ended."""
    one = listing(1, STAYS, LEAVES, start_ms=now_ms() - 600_000)
    node, peer = new_node("cut-off"), Relay(new_node("peer"), first=one)
    assert imported(node, (header(LEAVES, one, now_ms()), b"hello")).returncode == 0
    relay = Relay(node, first=one, sync={"peers": [peer.at.sync]})
    assert can_stop(load_config(node.config), 1, None).objections
    relay.publish(listing(2, STAYS, start_ms=now_ms() - 300_000), backdate=True)
    assert not can_stop(load_config(node.config), 1, None).objections
