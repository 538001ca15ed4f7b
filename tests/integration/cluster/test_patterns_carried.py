"""Relays from ``cluster init --pattern`` carry the topics that match, on their links."""

import asyncio
import json
import os
import re
import subprocess
import sys
import urllib.request
from contextlib import closing
from pathlib import Path

import pytest
from clusters import Cluster  # in tests/support
from relay_pages import get, is_ready

from luxrelay import AsyncClient, Client, connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.policies.signed_policy import SignedPolicy
from luxrelay.bus.policy import Identity, IdentityType, NamespacePolicy, WritersMode
from luxrelay.cli.main import main
from luxrelay.client import Group, PublisherConfig, Query
from luxrelay.errors import ClientRefusedError, LuxRelayError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import read_runtime

pytestmark = pytest.mark.slow
WAIT_S = 120
EXAMPLE = Path(__file__).resolve().parents[3] / "examples" / "fleet.py"
ROOM = "/chat/1/room"


def devices(count, first=0):
    return [f"/fleet/1/device-{number}" for number in range(first, first + count)]


class Relays(Cluster):
    def __init__(self, folder, count, eventually):
        words = ["cluster", "init", "--relays", str(count), "--pattern", "/fleet/**"]
        assert main([*words, "--topic", ROOM, "--out", str(folder)]) == 0
        super().__init__(folder, one_disk=True)
        self.token, self.eventually = (folder / "app.token").read_text().strip(), eventually
        self.numbers = range(1, count + 1)
        self.edit(r"\[sync\]", "[sync]\nrefill_wait_ms = 2000\nstart_wait_ms = 2000")

    def edit(self, old, new, *numbers):
        for number in numbers or self.numbers:
            path = self.folder / f"relay-{number}" / "relay.toml"
            text, count = re.subn(old, new, path.read_text())
            assert count
            path.write_text(text)

    def at(self, number):
        return read_runtime(self.folder / f"relay-{number}" / "data")

    def start(self, *numbers):
        super().start(*numbers)
        self.eventually(lambda: all(is_ready(self.at(each)) for each in numbers), WAIT_S)

    def relay(self, number, token=None, **options):
        return connect(self.at(number).gateway, token or self.token, **options)

    def publish(
        self, number, topics, payload=b"on", token=None, *, withhold_topics=False, **options
    ):
        with Client(
            self.relay(number, token, withhold_topics=withhold_topics), **options
        ) as client:
            for topic in topics:
                client.send(topic, payload)

    def refusal(self, number, topic, **options):
        """Return why a message is not stored; on a busy machine, one short wait may not show it."""

        def answer():
            with pytest.raises(LuxRelayError) as caught:
                self.publish(number, [topic], config=PublisherConfig(wait_s=1), **options)
            return "no answer" not in str(caught.value) and str(caught.value)

        return self.eventually(answer, WAIT_S)

    def read(self, number, topic, count):
        with Client(self.relay(number)) as client, client.subscribe(topic) as reader:
            return [reader.receive(WAIT_S).payload for _ in range(count)]

    def status(self, number):
        return get(self.at(number).http, "/status")[1]

    def holds(self, number):
        return self.status(number)["store"]["messages"]

    def wait_until_all_hold(self, count):
        self.eventually(lambda: {self.holds(each) for each in self.numbers} == {count}, WAIT_S)

    def listed(self, number):
        with self.relay(number).client() as client:
            return {x["topic"]: x["messages"] for x in client.described("/v1/directory")["topics"]}

    def metric(self, number, name):
        with urllib.request.urlopen(f"http://{self.at(number).http}/metrics", timeout=90) as page:
            return float(re.search(rf"(?m)^{re.escape(name)} (\S+)", page.read().decode())[1])


@pytest.fixture
def two(tmp_path, eventually):
    with closing(Relays(tmp_path / "cluster", 2, eventually)) as relays:
        yield relays


def test_topics_travel_with_names_and_payloads_and_a_lost_disk_is_refilled(two):
    two.start(1, 2)
    large = bytes(range(256)) * 4096
    example = [sys.executable, EXAMPLE, two.at(1).gateway, two.at(2).gateway, "40"]
    variables = os.environ | {"LUXRELAY_TOKEN": two.token}
    said = subprocess.check_output(example, env=variables, text=True, timeout=WAIT_S)
    assert said == "40 devices are on\n"
    two.publish(2, ["/fleet/large"], large, replicas=2)
    assert two.read(1, "/fleet/large", 1) == [large]
    assert (
        two.listed(1)
        == two.listed(2)
        == {ROOM: 0, **dict.fromkeys([*devices(40), "/fleet/large"], 1)}
    )
    assert two.metric(2, "luxrelay_storage_copies_stored_total") == 0
    assert two.metric(2, "luxrelay_followed_namespaces") == 1
    assert sum("/namespace/" in each for each in two.status(2)["mesh"]) == 1

    with pytest.raises(LuxRelayError) as refused:
        two.publish(1, ["/cars/1/van"])
    assert 'pattern = "/cars/1/*"' in str(refused.value)

    two.kill(2)
    two.publish(1, devices(20, 30))
    two.start(2)
    assert two.holds(2) == 61
    assert two.metric(2, 'luxrelay_topic_stream_messages_total{what="received"}') == 20
    two.destroy(1)
    two.start(1)
    assert two.holds(1) == 61
    assert two.listed(1) == two.listed(2)
    assert two.read(1, "/fleet/large", 1) == [large]


def test_topics_share_their_storage_receipts_and_one_without_replicas_waits_alone(two):
    two.edit(r"\Z", table := '[[namespace]]\ncontent_topic = "/only/here"\n', 1)
    two.start(1, 2)

    async def publish():
        config = PublisherConfig(wait_s=WAIT_S)
        async with AsyncClient(two.relay(1), replicas=2, config=config) as client:
            await client.publish(ROOM, "first, so that the relay's limits are known")
            lonely = asyncio.create_task(client.publish("/only/here", "on"))
            stored = await asyncio.gather(*(client.publish(each, "on") for each in devices(200)))
            assert {len(each.stored_by) for each in stored} == {2}
            assert not lonely.done()
            assert two.metric(2, "luxrelay_storage_receipts_signed_total") < 100
            two.stop(2)
            two.edit(r"\Z", table, 2)
            await asyncio.to_thread(two.start, 2)
            assert len((await lonely).stored_by) == 2

    asyncio.run(publish())


def test_a_chain_passes_topics_on_in_both_directions_and_after_an_outage(tmp_path, eventually):
    with closing(Relays(tmp_path / "cluster", 3, eventually)) as relays:
        # Each end keeps the middle relay alone, and none learns of further peers.
        relays.edit(r"(peers = \[\n.*\n).*\n", r"\1", 1)
        relays.edit(r"(peers = \[\n).*\n", r"\1", 3)
        relays.edit(r"\[gossip\]", "[gossip]\noutbound_target = 0")
        relays.start(1, 2, 3)
        assert [len(relays.status(each)["topic_streams"]) for each in (1, 2, 3)] == [1, 2, 1]
        relays.publish(1, devices(10))
        relays.publish(3, devices(10, 5))
        relays.wait_until_all_hold(20)
        relays.destroy(2)
        relays.publish(1, devices(3, 100))
        relays.publish(3, devices(4, 200))
        relays.start(2)
        relays.wait_until_all_hold(27)
        assert relays.listed(1) == relays.listed(3)


def test_a_sequence_signed_twice_stays_at_both_relays(two):
    two.start(1, 2)
    (topic,), key = devices(1), SigningKey.generate()
    options = {"key": key, "config": PublisherConfig(remember=False)}
    two.stop(2)
    two.publish(1, [topic], b"first", **options)
    two.stop(1)
    Cluster.start(two, 2)
    two.publish(2, [topic], b"second", **options)
    two.start(1)
    two.destroy(2)
    two.start(2)
    for number in (1, 2):
        assert sorted(two.read(number, topic, 2)) == [b"first", b"second"]


def test_a_group_keeps_its_progress_and_dead_letters_at_the_other_relay(two):
    two.start(1, 2)
    (topic,), group = devices(1), Group("workers", max_attempts=1)
    with (
        Client(two.relay(1)) as client,
        client.subscribe(topic, group=group, ack="explicit") as jobs,
    ):  # before its first message
        for number in range(4):
            two.publish(1, [topic], str(number).encode(), key=two.folder / "key.pem", replicas=2)
        jobs.receive(WAIT_S).ack()
        jobs.receive(WAIT_S).reject()
        assert len(two.read(2, f"{topic}/dead-letters", 1)) == 1
    two.stop(1)
    with (
        Client(two.relay(2)) as client,
        client.subscribe(topic, group=Group("workers"), ack="next") as jobs,
    ):
        assert jobs.receive(WAIT_S).payload == b"2"


def test_end_users_leave_lanes_to_the_operator(two):
    two.edit(r"\[store\]", "[store]\nlanes_max = 8")
    keys = TokenFile(two.folder / "relay-1" / "keys", 9)
    user = keys.new(
        "user", ["read", "publish"], 1_700_000_000_000, topic_prefixes=["/fleet/users/"]
    )[0]
    two.start(1, 2)
    own = {"token": user, "key": SigningKey.generate()}
    topics = [f"/fleet/users/{number}" for number in range(7)]
    two.publish(1, topics[:6], **own)
    assert "store.lanes_max" in two.refusal(1, topics[6], **own)
    two.publish(1, topics[:6], **own)
    two.publish(1, [ROOM, *devices(1)])
    two.wait_until_all_hold(14)


def test_a_relay_that_cannot_store_all_says_so_until_it_has_it(two):
    two.edit(r"\[store\]", "[store]\nlanes_max = 4", 2)
    two.start(1, 2)
    two.stop(2)
    two.publish(1, devices(6))
    two.start(2)
    assert "2 messages of the topics of patterns cannot be stored" in str(two.status(2)["problems"])
    two.stop(2)
    two.edit("lanes_max = 4", "", 2)
    two.start(2)
    assert (two.holds(2), two.status(2)["problems"]) == (6, [])


def restrict(two, topic):
    """Give the first relay a policy for a topic; return the only key that it lets write."""
    writer = SigningKey.generate()
    owner = Identity(IdentityType.RAW_KEY, writer.public_field)
    policy = NamespacePolicy(owner=owner, version=1, writers_mode=WritersMode.OWNER_ONLY)
    document = SignedPolicy(
        network="devnet", namespace_id=topic_namespace(topic), policy=policy, activation_ms=1
    )
    (two.folder / "relay-1" / "device.policy").write_text(document.signed_by(writer).encode().hex())
    two.edit(r"\Z", f'[[namespace]]\ncontent_topic = "{topic}"\npolicy_file = "device.policy"\n', 1)
    return writer


def test_a_new_disk_takes_no_end_users_messages_until_a_peer_has_sent_its_policies(two, eventually):
    signed, other = devices(2)
    restrict(two, signed)
    keys = TokenFile(two.folder / "relay-2" / "keys", 9)
    user = keys.new("user", ["read", "publish"], 1_700_000_000_000, topic_prefixes=["/fleet/"])[0]
    own = {"token": user, "key": SigningKey.generate()}
    Cluster.start(two, 2)
    eventually(lambda: get(two.at(2).http, "/healthz")[1]["publishing_waits_ms"] == 0, WAIT_S)
    assert "needs a peer" in two.refusal(2, signed, **own)
    two.publish(2, [other])
    two.start(1)
    eventually(lambda: list(two.status(2)["topic_streams"].values()) == ["live"], WAIT_S)
    two.publish(2, [other], **own)
    two.wait_until_all_hold(2)


def test_a_signed_policy_of_one_relay_replaces_the_open_one_at_its_peer(two, eventually):
    (topic,) = devices(1)
    writer = restrict(two, topic)
    two.start(1, 2)
    eventually(lambda: two.metric(2, "luxrelay_followed_namespaces") == 2, WAIT_S)
    with pytest.raises(LuxRelayError):
        two.publish(2, [topic], config=PublisherConfig(wait_s=1))
    two.publish(2, [topic], key=writer, replicas=2)
    assert two.read(1, topic, 1) == [b"on"]


def test_a_peer_that_lists_a_topic_gets_it_live_and_its_name(two, eventually):
    (topic,) = devices(1)
    two.edit(r'pattern = ".*"', f'id = "{topic_namespace(topic).hex()}"', 2)
    two.edit(r"\[sync\]", "[sync]\ninterval_ms = 3600000\nreconcile_interval_ms = 0", 2)
    two.start(1, 2)
    eventually(lambda: two.status(2)["peers"], WAIT_S)
    two.publish(1, devices(2), replicas=1)
    assert two.read(2, topic, 1) == [b"on"]
    eventually(lambda: two.listed(2) == {ROOM: 0, topic: 1}, WAIT_S)
    two.publish(2, [topic])
    eventually(lambda: two.holds(1) == 3, WAIT_S)


def test_a_peer_that_does_not_list_the_relay_sends_nothing_and_is_reported(two, eventually):
    two.edit(r'(?m)^peers = \["/ip4.*\n', "open = true\n", 2)
    two.start(1, 2)
    two.publish(2, devices(1))
    eventually(lambda: {*two.status(1)["topic_streams"].values()} & {"refused", "live"}, WAIT_S)
    (problem,) = two.status(1)["problems"]
    assert "does not list this relay" in problem["text"]
    assert (two.holds(1), list(two.status(1)["topic_streams"].values())) == (0, ["refused"])


def test_messages_that_came_without_a_name_travel_once_it_is_known(two):
    (topic,) = devices(1)
    two.edit(r"\[gossip\]", '[gossip]\ncarry = "open"', 1)
    two.edit(r'pattern = ".*"', '\\g<0>\nttl_ms = "3d"')
    two.start(1, 2)
    two.publish(1, [topic], b"withheld", withhold_topics=True)
    with pytest.raises(LuxRelayError, match="does not carry"):
        two.publish(2, [topic], withhold_topics=True)
    two.publish(1, [topic], b"named")
    assert sorted(two.read(2, topic, 2)) == [b"named", b"withheld"]
    with two.relay(2).client() as client:
        head, *_ = client.heads(topic_namespace(topic))
        (message,) = client.messages(Query(namespace_id=head.namespace_id))
    assert message.expires_at - message.header.timestamp == pytest.approx(
        3 * 86_400_000, abs=60_000
    )
    for named, days in (("/fleet/new", 3), (ROOM, 7)):  # a sender dates a forgotten lane by this
        request = urllib.request.Request(
            f"http://{two.at(2).gateway}/v1/namespaces/0x{'ab' * 20}",
            headers={"Authorization": f"Bearer {two.token}", "Luxrelay-Topic": named},
        )
        with urllib.request.urlopen(request, timeout=90) as answer:  # noqa: S310
            window_ms = message.header.timestamp - json.load(answer)["windowStartMs"]
        assert round(window_ms / 86_400_000) == days


def test_a_mistyped_pattern_or_topic_is_refused_with_what_is_carried(two, caplog, capsys):
    two.edit(r'pattern = "/fleet/\*\*"', 'pattern = "/other/**"', 2)
    keys = TokenFile(two.folder / "relay-1" / "keys", 9)
    user, _ = keys.new("user", ["read", "publish"], 1_700_000_000_000, topic_prefixes=["/flet/"])
    two.start(1, 2)
    carried = re.escape(f"carries 2: /fleet/**, {ROOM}")
    with Client(two.relay(1)) as client:
        for wrong in (
            {"pattern": "/flet/*"},
            {"pattern": ["**", "/flet/*"]},
            {"topics": "/flet/a"},
        ):
            with pytest.raises(ClientRefusedError, match=f"does not carry .*/flet/.*{carried}"):
                client.subscribe(**wrong).receive(WAIT_S)
        client.subscribe(pattern=["/*/9/x", "/chat/*/room"]).close()
    with (
        pytest.raises(ClientRefusedError, match=carried),
        Client(two.relay(1)) as bus,
        bus.subscribe(pattern="/flet/*") as reader,
    ):
        reader.receive(WAIT_S)
    main(
        [
            "doctor",
            "--gateway",
            two.at(1).gateway,
            "--token-file",
            str(two.folder / "app.token"),
            "--topic",
            "/flet/a",
        ]
    )
    assert re.search(carried, capsys.readouterr().out)

    two.publish(2, ["/other/a"])
    for wanted in ({"pattern": "/other/*"}, {"topics": "/other/a"}):
        with Client(connect([two.at(each).gateway for each in (1, 2)], two.token)) as client:
            assert client.subscribe(**wanted).receive(WAIT_S).payload == b"on"
    assert "does not carry /other/a; continuing at" in caplog.text

    with Client(two.relay(1, user)) as client:
        client.subscribe(pattern="/flet/*").close()
        with pytest.raises(LuxRelayError, match="does not carry /flet/a") as refusal:
            client.publish("/flet/a", "on")
    assert "/fleet" not in str(refusal.value)
