"""Attributes, ids and delays through the Python client and the commands; groups have their own."""

import json
import os
import pickle
import random
import re
import subprocess
import sys
import threading
from base64 import b64decode
from pathlib import Path
from types import SimpleNamespace

import anyio
import pytest

from luxrelay import (
    AsyncClient,
    Channel,
    Client,
    DeadLetter,
    LaneSigner,
    SigningKey,
)
from luxrelay.bus import Code, topic_namespace
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.envelope import MARKER, MessageEnvelope, wrap
from luxrelay.cli.main import main
from luxrelay.client import PublisherConfig
from luxrelay.errors import ClientArgumentError, PublishError
from luxrelay.node.folder import read_runtime

from .conftest import PATIENCE_S, ROOM, held, now_ms, started

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("open_relays")]
PAGE = Path(__file__).resolve().parents[3] / "docs/how-to/attributes.md"
JSON = {"content-type": "application/json"}
HOSTILE = "\x1b[2J\n\t\u202e$(touch hacked)"
LOOKALIKE = wrap(b"inner", MessageEnvelope(JSON, "inner"))
"""A payload that begins as an envelope does."""


def seen(messages):
    return [(each.payload, each.attributes, each.id) for each in messages]


def taken(reader, count):
    return [reader.receive(PATIENCE_S) for _ in range(count)]


def test_every_reader_gets_the_payload_with_what_was_signed_beside_it(relay, topic):
    expected = [(b"{}", JSON, "17"), (b"", {}, "18"), (LOOKALIKE, {}, None), (b"plain", {}, None)]
    with Client(relay) as client:
        receipts = [client.publish(topic, x, attributes=y, id=z) for x, y, z in expected]
        jobs = taken(client.subscribe(topic, group="workers"), 4)
        for messages in (
            taken(client.subscribe(topic), 4),
            client.history(topic),
            jobs,
            pickle.loads(pickle.dumps(jobs)),  # noqa: S301
        ):
            assert seen(messages) == expected
        assert len(set(jobs)) == 4
    assert [(x.seq, x.content_id) for x in receipts] == [
        (x.header.seq, x.header.content_id) for x in jobs
    ]


def test_a_group_runs_a_job_once_and_not_early_while_subscribers_see_all(relay, topic):
    with Client(relay) as client, Client(relay) as again:
        jobs = client.subscribe(topic, group="workers")
        for each in (client, again):
            each.publish(topic, "job", id="17", delay_s=0.5)
        assert [each.id for each in taken(client.subscribe(topic), 2)] == ["17", "17"]
        job = jobs.receive(PATIENCE_S)
        assert (job.id, job.attempt, now_ms() >= job.header.timestamp + 500) == ("17", 1, True)
        job.ack(wait=True)
        again.publish(topic, "last", delay_s=0.5)
        assert jobs.receive(PATIENCE_S).text == "last"


def test_a_blob_has_an_envelope_only_if_the_call_asks_for_one(relay, topic):
    attributes = dict(JSON)
    with Client(relay) as publisher:
        publisher.send(topic, b"a")
        publisher.send(topic, b"b", attributes={}, id=None, delay_s=0)
        publisher.send(topic, b"c", attributes=attributes, id="17", delay_s=1.1)
        attributes.clear()
        publisher.send(topic, LOOKALIKE)
    assert held(relay, publisher.lane(topic)) == [
        b"a",
        b"b",
        wrap(b"c", MessageEnvelope(JSON, "17", 1100)),
        MessageEnvelope().encode() + LOOKALIKE,
    ]


def test_a_malformed_envelope_is_a_payload(relay, topic):
    signer, blobs = LaneSigner(SigningKey.generate(), topic_namespace(topic)), [MARKER, b"next"]
    with relay.client() as low, Client(relay) as client:
        low.publish([signer.sign(each, now_ms()) for each in blobs])
        for group in (None, "workers"):
            got = taken(client.subscribe(topic, group=group), 2)
            assert seen(got) == [(each, {}, None) for each in blobs]


def test_a_mistake_is_named_and_queues_nothing(relay, topic):
    room = MAX_BLOB_BYTES - len(MessageEnvelope(JSON).encode())
    with Client(relay) as client:
        for payload, options, words in (
            (bytes(room + 1), {"attributes": JSON}, "58 bytes for its attributes, id and delay"),
            (b"", {"attributes": {"n": 1}}, "expected str, not int; attribute n"),
            (b"", {"attributes": []}, "a mapping"),
            (b"", {"id": ""}, "1 to 255 bytes"),
            (b"", {"delay_s": -1}, "delay_s"),
            (b"", {"delay_s": float("nan")}, "delay_s"),
        ):
            with pytest.raises(ClientArgumentError, match=words):
                client.send(topic, payload, **options)
        assert client.publish(topic, bytes(room), attributes=JSON).seq == 1


def test_a_delay_above_half_the_time_to_live_is_refused_and_leaves_no_hole(relay, topic):
    with Client(relay) as publisher:
        publisher.publish(topic, b"half", delay_s=1800)
        with pytest.raises(PublishError, match="set the topic's ttl_ms to 3600002 or more") as info:
            publisher.publish(topic, b"late", attributes=JSON, delay_s=1800.001)
        error = info.value
        assert (error.withdrawn, error.verdict_code) == (True, Code.POLICY_VIOLATION)
        assert error.payloads == (b"late",)
        assert error.options == ({"attributes": JSON, "delay_s": 1800.001},)
        assert publisher.publish(topic, b"next").seq == 2


def test_the_rest_of_its_batch_is_signed_again(relay, topic):
    late = wrap(b"late", MessageEnvelope(delay_ms=1_801_000))
    signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
    with relay.client() as low:
        receipts = low.publish([signer.sign(each, now_ms()) for each in (b"a", late, b"b")])
    assert [each.code for each in receipts] == [0, Code.POLICY_VIOLATION, Code.SEQUENCE_GAP]

    async def send():
        async with AsyncClient(relay) as publisher:
            await publisher.publish(topic, b"the largest so far".ljust(100))
            for payload, delay_s in ((b"a", 0), (b"late", 1801), (b"b", 0), (b"c", 0)):
                await publisher.send(topic, payload, delay_s=delay_s)
            with pytest.raises(PublishError, match="more than half") as info:
                await publisher.flush()
        return publisher.lane(topic), info.value.payloads

    lane, refused = anyio.run(send)
    assert (held(relay, lane)[1:], refused) == ([b"a", b"b", b"c"], (b"late",))


def test_a_peer_with_a_shorter_time_to_live_takes_the_job(new_node, eventually):
    first, second = new_node("first"), new_node("second")
    relay = started(first)
    peers = read_runtime(first.folder / "data")
    second.sections["store"]["ttl_ms"] = 600_000
    other = started(second, gossip={"peers": [peers.gossip[0]]}, sync={"peers": [peers.sync]})
    with Client(relay) as client, Client(other) as reader:
        client.publish(ROOM, "job", id="17", delay_s=1800)
        eventually(lambda: seen(reader.history(ROOM)) == [(b"job", {}, "17")])


def test_a_state_file_keeps_them_for_the_next_run(node, tmp_path):
    relay, key, state = started(node), SigningKey.generate(), tmp_path / "state"
    publisher = Client(relay, key=key, state={ROOM: state}, config=PublisherConfig(wait_s=0.3))
    node.stop()
    publisher.send(ROOM, b"{}", attributes=JSON, id="17", delay_s=2)
    with pytest.raises(PublishError):
        publisher.close()
    node.start()
    with Client(relay, key=key, state={ROOM: state}) as publisher:
        assert held(relay, publisher.lane(ROOM)) == [wrap(b"{}", MessageEnvelope(JSON, "17", 2000))]


@pytest.fixture
def echo(relay, topic):
    """A service that answers with the payload, and with the attributes as one of its own."""
    with Client(relay) as client:
        responder = client.respond(topic, group="echo")

        def serve():
            for each in responder:
                responder.reply(each, each.payload, attributes={"got": json.dumps(each.attributes)})

        (thread := threading.Thread(target=serve)).start()
        yield
    thread.join()


@pytest.mark.usefixtures("echo")
def test_a_reply_has_attributes_only_if_its_request_had(relay, topic):
    with Client(relay) as client:
        for payload, given, expected in (
            (b"a", JSON, {"got": json.dumps(JSON)}),
            (b"b", {}, {"got": "{}"}),
            (LOOKALIKE, None, {"got": "{}"}),
            (b"c", None, {}),
        ):
            reply = client.request(topic, payload, PATIENCE_S, attributes=given)
            assert (reply.payload, reply.attributes) == (payload, expected)
        for name in (topic, f"{topic}/replies"):  # as clients of earlier releases read them
            assert client.history(name).messages[-1].payload.partition(b"\n")[2] == b"c"
    with Client(relay) as other:
        reply = other.request(topic, "d", PATIENCE_S, attributes=JSON)
    assert json.loads(reply.attributes["got"]) == JSON


@pytest.fixture
def run(relay, tmp_path, monkeypatch, capsys):
    """Runs a command in this process, in a context; returns its exit code and what it prints."""
    monkeypatch.chdir(tmp_path)
    for name in ("XDG_CONFIG_HOME", "XDG_DATA_HOME", "XDG_STATE_HOME"):
        monkeypatch.setenv(name, str(tmp_path))
    (token := tmp_path / "token").write_text(relay.token)
    token.chmod(0o600)

    def command(*words):
        code, printed = main(list(words)), capsys.readouterr()
        return code, printed.err if code else printed.out

    assert command("context", "add", "test", relay.url, "--token-file", "token")[0] == 0
    return command


def test_commands_take_them_and_show_them_as_text(run, topic, module_node):
    options = ["--attribute", f"note={HOSTILE}", "--attribute", "sum=1=1", "--id", HOSTILE]
    code, printed = run("pub", topic, "apples", *options, "--delay-s", "5", "--json")
    assert code == 0
    expected = {"id": HOSTILE, "attributes": {"note": HOSTILE, "sum": "1=1"}}
    sub = ["sub", topic, "--count", "1"]
    assert run(*sub) == (0, "apples\n")
    shown = json.loads(run(*sub, "--json")[1])
    assert shown == shown | expected | {"blob": "YXBwbGVz"}
    line, tab, payload = run(*sub, "--attributes")[1].partition("\t")
    assert (json.loads(line), line.isprintable(), tab + payload) == (expected, True, "\tapples\n")

    lane = json.loads(printed)["namespaceId"]
    sync = read_runtime(module_node.folder / "data").sync
    query = ["query", "--relay", sync, "--namespace", lane]
    line = next(each for each in run(*query)[1].split("\n") if "apples" in each)
    assert json.loads(line.partition("apples")[2]) == expected | {"delayMs": 5000}
    assert line.isprintable()
    (shown,) = json.loads(run(*query, "--json")[1])["messages"]
    assert bytes.fromhex(shown["blob"][2:])[shown["envelope"]["bytes"] :] == b"apples"


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["a", "b", "--id", "17"], "an id needs exactly one message"),
        (["a", "--attribute", "name"], "expected NAME=VALUE"),
        (["a", "--attribute", "n=1", "--attribute", "n=2"], "given twice"),
        (["a", "--delay-s", "1801"], "more than half of the topic's time to live"),
    ],
)
def test_pub_names_a_mistake(run, words, said):
    code, printed = run("pub", "/test/1/mistakes", *words)
    assert (bool(code), said in printed) == (True, True)


@pytest.mark.usefixtures("echo")
def test_the_request_command_sends_and_shows_them(run, topic):
    _, printed = run("request", topic, "a", "--attribute", "n=1", "--json", "--wait-s", "120")
    assert json.loads(printed)["attributes"] == {"got": '{"n": "1"}'}


def test_a_dead_letter_keeps_them_and_runs_again_in_spite_of_its_id(run, relay, topic):
    expected = [(b"{}", {"note": HOSTILE}, "17"), (LOOKALIKE, {}, None), (b"plain", {}, None)]
    with Client(relay) as client:
        jobs = client.subscribe(topic, group="workers")
        for payload, attributes, job_id in expected:
            client.publish(
                topic, payload, attributes=attributes, id=job_id, delay_s=0.001 * bool(job_id)
            )
            jobs.receive(PATIENCE_S).reject("no")
        stored = [x.payload for x in taken(client.subscribe(f"{topic}/dead-letters"), 3)]
        letters = [DeadLetter.decode(each) for each in stored]
        assert (seen(letters), [each.encode() for each in letters]) == (expected, stored)
        shown = json.loads(run("group", "dead-letters", topic, "--json")[1])
        assert [(b64decode(x["payload"]), x["attributes"], x["jobId"]) for x in shown] == expected
        table = run("group", "dead-letters", topic)[1]
        assert ('{}  {"id": "17"' in table, table.replace("\n", "").isprintable()) == (True, True)

        assert run("group", "retry", topic, "--all")[0] == 0
        again = taken(jobs, 3)
    assert seen(again) == expected


def test_the_largest_jobs_are_put_back_from_their_dead_letters(run, relay, topic):
    envelope = MessageEnvelope(JSON, "17").encode()
    payload = random.Random(1).randbytes(MAX_BLOB_BYTES - len(envelope))
    malformed = (MARKER + b"\xff" * MAX_BLOB_BYTES)[:MAX_BLOB_BYTES]
    with Client(relay) as client, relay.client() as direct:
        jobs = client.subscribe(topic, group="workers")
        client.publish(topic, payload, attributes=JSON, id="17")
        jobs.receive(PATIENCE_S).reject("no")
        signer = LaneSigner(SigningKey.generate(), topic_namespace(topic))
        direct.publish([signer.sign(malformed, now_ms())])
        jobs.receive(PATIENCE_S).reject("no")
        taken(client.subscribe(f"{topic}/dead-letters"), 4)

        assert run("group", "retry", topic, "--all")[0] == 0
        assert seen(taken(jobs, 2)) == [(payload, JSON, "17"), (malformed, {}, None)]


def test_a_channel_whose_ciphertext_begins_as_an_envelope_is_read_whole(relay, topic):
    prefix = MessageEnvelope(JSON).encode()
    cipher = SimpleNamespace(
        encrypt=lambda content: prefix + content, decrypt=lambda content: content[len(prefix) :]
    )
    with (
        Channel(topic, "alice", relay=relay, encryption=cipher) as alice,
        Channel(topic, "bob", relay=relay, encryption=cipher) as bob,
    ):
        alice.send(LOOKALIKE)
        assert bob.receive(PATIENCE_S).message == LOOKALIKE


def first_line(*arguments, **options):
    """Return the first line that a Python process prints, and end it."""
    with subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE, **options) as child:
        deadline = threading.Timer(PATIENCE_S, child.kill)
        deadline.start()
        line = child.stdout.readline()
        deadline.cancel()
        child.terminate()
    return json.loads(line)


def test_a_program_gets_them_in_two_variables(run, topic):
    run("pub", topic, "apples", "--attribute", f"LD_PRELOAD={HOSTILE}", "--id", "é" + HOSTILE)
    dump = "import json, os; print(json.dumps(dict(os.environ, payload=input())))"
    got = first_line(
        "-m", "luxrelay", "group", "work", topic, "g", "--", sys.executable, "-c", dump
    )
    assert (got["payload"], got["JOB_MESSAGE_ID"]) == ("apples", "é" + HOSTILE)
    assert json.loads(got["JOB_ATTRIBUTES"]) == {"LD_PRELOAD": HOSTILE}
    assert got.get("LD_PRELOAD") == os.environ.get("LD_PRELOAD")


PRINT_SPANS = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

def line(span):
    return span.to_json(None) + "\\n" if span.name in {"submit", "ship"} else ""

trace.set_tracer_provider(provider := TracerProvider())
provider.add_span_processor(SimpleSpanProcessor(ConsoleSpanExporter(formatter=line)))
print = lambda *_: None
"""
BROWSER = """
from fastapi.testclient import TestClient
with TestClient(app) as browser:
    assert browser.post("/orders/17").status_code == 202
"""


@pytest.mark.usefixtures("run")
def test_the_example_continues_the_trace_of_a_request_in_a_worker():
    *_, shop, worker = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
    submit = first_line("-c", PRINT_SPANS + shop + BROWSER)
    ship = first_line("-c", PRINT_SPANS + worker)
    assert ship["context"]["trace_id"] == submit["context"]["trace_id"]
    assert ship["parent_id"] == submit["context"]["span_id"]
