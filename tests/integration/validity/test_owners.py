"""Readers that name a topic's owner, at relays that enforce its policy or do not."""

import json
import pickle
import threading

import pytest
from planned_stream import PlannedStream, rows
from ports import held_port

from luxrelay import Client, connect
from luxrelay.bus import topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import DeadLetter, Refused
from luxrelay.errors import ClientRefusedError, LuxRelayError, RequestTimeoutError
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.spark.source import LuxRelaySource
from luxrelay.testing.cases.owners import JOINS, OUTSIDER, OWNER, STAYS, address
from luxrelay.testing.cases.validity import listing
from luxrelay.testing.messages import NAMESPACE, signing_key

from .test_policy_spread import TOPIC, Relay, now_ms

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
OPEN = "/testing/1/open"


def publish(relay, sender, topic, *texts, **options):
    with Client(relay, key=signing_key(number=sender), **options) as client:
        for each in texts:
            client.send(topic, each)


@pytest.fixture
def unguarded(new_node):
    """A relay that has no policy, and so stores what anybody sends."""
    node = new_node("unguarded")
    node.topics = [OPEN, f"{OPEN}/replies", f"{OPEN}/dead-letters", "/testing/1/other"]
    node.sections["gateway"] = {"listen": f"127.0.0.1:{held_port()}"}
    address = node.start().gateway
    token, _ = TokenFile(node.folder / "data", 10).new("app", ["publish", "read"], now_ms())
    return connect(address, token, connect_s=120)


def test_a_partner_changes_nothing_when_a_writer_is_added(new_node):
    relay = Relay(new_node("home"), listing(1, STAYS, start_ms=1))
    writers = connect(relay.at.gateway, relay.token)
    limited = connect(relay.at.gateway, relay.new_token(["read"], topics=[TOPIC]))
    with Client(limited, owners={TOPIC: address(OWNER).hex()}) as partner:
        subscriber = partner.subscribe(TOPIC)
        publish(writers, STAYS, TOPIC, "a", "b", pack=True)
        records = []
        while len(records) < 2:
            records += subscriber.receive(120).records
        assert [each.payload for each in records] == [b"a", b"b"]
        relay.publish(listing(2, JOINS, start_ms=now_ms()))
        publish(writers, JOINS, TOPIC, "c")
        assert subscriber.receive(120).text == "c"
        page = partner.history(TOPIC)
        assert [each.text for each in page] == ["c"]
        assert {each.sender for each in page.refused} == {address(STAYS)}
    path = "/v1/namespaces/{}/policy/documents"
    with limited.client() as calls:
        assert len(calls.described(path.format(NAMESPACE.hex()))["documents"]) == 1
        with pytest.raises(ClientRefusedError) as refusal:
            calls.described(path.format(topic_namespace(OPEN).hex()))
        assert refusal.value.status == 403


def test_without_a_policy_only_the_owner_counts_also_by_a_pattern(unguarded):
    publish(unguarded, OUTSIDER, OPEN, "pay 99")
    publish(unguarded, OUTSIDER, "/testing/1/other", "chat")
    publish(unguarded, OWNER, OPEN, "pay 10")
    events = []
    with Client(unguarded, owners={OPEN: address(OWNER)}) as client:
        subscriber = client.subscribe(pattern="/testing/1/*", on_event=events.append)
        assert {subscriber.receive(120).text for _ in range(2)} == {"chat", "pay 10"}
        assert subscriber.receive(0.2) is None
    (refused,) = (each for each in events if isinstance(each, Refused))
    assert (refused.topic, refused.sender) == (OPEN, address(OUTSIDER))


def test_a_refused_job_becomes_a_dead_letter(unguarded):
    publish(unguarded, OUTSIDER, OPEN, "pay 99")
    publish(unguarded, OWNER, OPEN, "pay 10")
    ran, stop = [], threading.Event()
    with Client(unguarded, owners={OPEN: address(OWNER)}) as client:
        client.work(OPEN, lambda job: (ran.append(job.text), stop.set()), group="g", stop=stop)
        jobs = client.subscribe(OPEN, group="g")  # a dead letter needs a worker's token
        letter = DeadLetter.decode(client.subscribe(f"{OPEN}/dead-letters").receive(120).payload)
        assert jobs.receive(0.2) is None
    assert (ran, letter.payload, letter.reason) == (["pay 10"], b"pay 99", "reject")
    assert "its sender is not the owner" in letter.error


@pytest.mark.parametrize("responder", [OWNER, OUTSIDER])
def test_a_reply_counts_by_the_owner_of_its_topic(unguarded, responder, caplog):
    stop = threading.Event()
    with (
        Client(unguarded, key=signing_key(number=responder)) as service,
        Client(unguarded, owners={f"{OPEN}/replies": address(OWNER)}) as caller,
    ):
        options = {"group": "g", "stop": stop}
        serving = threading.Thread(
            target=service.serve, args=(OPEN, lambda _: "10"), kwargs=options
        )
        serving.start()
        try:
            while responder == OUTSIDER and "refused message" not in caplog.text:
                with pytest.raises(RequestTimeoutError):
                    caller.request(OPEN, "price", 1)
            assert responder == OUTSIDER or caller.request(OPEN, "price", 120).text == "10"
        finally:
            stop.set()
            serving.join()


def test_the_commands_check_and_a_retry_admits_no_refused_job(unguarded, tmp_path, capsys):
    def run(*words):
        code = main([*words, "--gateway", unguarded.url, "--token-file", str(tmp_path / "token")])
        return code, *capsys.readouterr()

    (tmp_path / "token").write_text(unguarded.token)
    (tmp_path / "token").chmod(0o600)
    owner = address(OWNER).hex()
    publish(unguarded, OUTSIDER, OPEN, "pay 99")
    publish(unguarded, OWNER, OPEN, "pay 10")
    for words in ([OPEN, "--owner", owner], [OPEN, "--group", "g", "--owner", f"{OPEN}={owner}"]):
        assert run("sub", *words, "--count", "1")[:2] == (0, "pay 10\n")
    for words, why in (
        (["--pattern", "/testing/**", "--owner", owner], "a pattern has no owner"),
        ([OPEN, "--owner", f"/typo={owner}"], "does not use the topic"),
        ([OPEN, "--owner", "12"], "--owner"),
    ):
        code, _, said = run("sub", *words)
        assert code
        assert why in said

    with Client(unguarded) as client:
        unchecked = client.subscribe(OPEN, group="h")
        for _ in range(2):
            unchecked.receive(120).reject()
        letters = client.subscribe(f"{OPEN}/dead-letters")
        assert all(letters.receive(120) for _ in range(3))
        unchecked.close()
        assert run("group", "retry", OPEN, "--all", "--group", "h")[0] == 0
        assert run("sub", OPEN, "--group", "h", "--owner", owner, "--count", "1")[1] == "pay 10\n"
        assert b"refused by owners" in letters.receive(120).payload
        assert sorted(each.text for each in client.history(OPEN)) == ["pay 10", "pay 99"]


def test_spark_leaves_out_what_a_relay_adds_and_never_goes_back(new_node, tmp_path, caplog):
    first = listing(1, STAYS, OUTSIDER, start_ms=1)
    home, liar = Relay(new_node("home"), first), Relay(new_node("liar"), first)
    home.publish(listing(2, STAYS, start_ms=now_ms()))
    publish(connect(home.at.gateway, home.token), STAYS, TOPIC, "pay 10")
    publish(connect(liar.at.gateway, liar.token), OUTSIDER, TOPIC, "pay 99")
    (token := tmp_path / "token").write_text(home.new_token(["read"], topics=[TOPIC]))
    token.chmod(0o600)
    options = {"relays": f"{liar.at.sync},{home.at.grpc}", "subscribe": TOPIC, "rows": "messages"}
    options |= {"tokenFile": json.dumps({home.at.grpc: str(token)}), "outageTimeoutMs": "0"}
    owners = {"owners": json.dumps({TOPIC: address(OWNER).hex()})}

    def batch(**more):
        reader = (source := LuxRelaySource(options | more)).reader(source.schema())
        return [text for _, text in rows(reader, pickle.loads(pickle.dumps(reader.partitions())))]  # noqa: S301

    assert batch() == ["pay 10", "pay 99"]
    assert batch(**owners) == ["pay 10"]
    assert (
        f"refused 1 messages that the topic's owner does not admit: of {address(OUTSIDER).hex()}"
        in caplog.text
    )
    source = LuxRelaySource(options | owners | {"includeRefused": "true", "rows": "records"})
    reader = source.reader(source.schema())
    marked = (x for task in reader.partitions() for y in reader.read(task) for x in y.to_pylist())
    assert {(x["payload"], bool(x["refused"])) for x in marked} == {(b"pay 10", 0), (b"pay 99", 1)}
    for wrong in ({"rows": "raw"}, {"subscribe": "/other"}, {"owners": "12"}):
        with pytest.raises(LuxRelayError, match="owners"):
            batch(**owners | wrong)

    stream = PlannedStream(options | owners)
    assert stream.run() == [(1, "pay 10")]
    assert list(stream.position.policies.values()) == [2]
    publish(connect(liar.at.gateway, liar.token), OUTSIDER, TOPIC, "pay 98")
    stream.options |= {"relays": liar.at.sync, "tokenFile": None}
    with pytest.raises(LuxRelayError, match="no relay has version 2"):
        stream.run()
    home.publish(listing(3, JOINS, start_ms=now_ms()))
    publish(connect(home.at.gateway, home.token), JOINS, TOPIC, "pay 20")
    stream.options |= options
    assert stream.run() == [(1, "pay 20")]


def test_spark_refuses_nothing_while_the_relay_with_the_version_is_away(new_node):
    first = listing(1, STAYS, start_ms=1)
    home = Relay(new_node("home"), first, sync={"listen": f"127.0.0.1:{held_port()}"})
    home.publish(listing(2, STAYS, JOINS, start_ms=now_ms()))
    home.node.stop()
    other = new_node("other")
    other.topics, other.sections["gateway"] = [TOPIC], {"listen": "127.0.0.1:0"}
    at = other.start()
    token, _ = TokenFile(other.folder / "data", 10).new("app", ["publish", "read"], now_ms())
    options = {"relays": f"{at.sync},{home.at.sync}", "subscribe": TOPIC, "rows": "messages"}
    options |= {"owners": json.dumps({TOPIC: address(OWNER).hex()}), "outageTimeoutMs": "0"}
    publish(connect(at.gateway, token), OWNER, TOPIC, "pay 1")
    stream = PlannedStream(options)
    assert stream.run() == [(1, "pay 1")]

    publish(connect(at.gateway, token), JOINS, TOPIC, "pay 20")
    publish(connect(at.gateway, token), OUTSIDER, TOPIC, "pay 99")
    assert not PlannedStream(options | {"failOnDataLoss": "false"}, stream.offset).run()
    hasty = PlannedStream(options | {"holePatienceMs": "200", "includeRefused": "true"}).reader()
    tasks = hasty.partitions(stream.offset, hasty.latestOffset(stream.offset, None))
    reasons = [
        x for task in tasks for part in hasty.read(task) for x in part["refused"].to_pylist()
    ]
    assert [f"{home.at.sync} did not answer" in each for each in reasons] == [True, True]
    reader = stream.reader()
    tasks = reader.partitions(stream.offset, reader.latestOffset(stream.offset, None))
    home.start()
    assert rows(reader, tasks) == [(1, "pay 20")]
