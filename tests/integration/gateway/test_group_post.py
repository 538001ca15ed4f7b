"""``group work --url``: what a receiver gets, and what its answers make of a job."""

import os
import signal
import socket
import ssl
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from datetime import UTC, datetime
from urllib.parse import urlsplit

import pytest
from forked import ForkedCommand
from standardwebhooks import Webhook
from webhook_receiver import SECRET, WebhookReceiver

from luxrelay import Client, DeadLetter, SigningKey, connect
from luxrelay.cli.group.receiver import Receiver
from luxrelay.cli.main import main
from luxrelay.node.health.groups import group_problems

from ..client.test_failover import Link  # noqa: TID252  the tests are no package
from .conftest import TOPIC, now_ms
from .test_consumer_groups import DEAD, WAIT_S, one, relay, relays  # noqa: F401

# ruff: noqa: F811  the fixtures are imported
pytestmark = pytest.mark.slow
NEXT_SECRET = "whsec_" + "N" * 32


@pytest.fixture
def receiver():
    with closing(WebhookReceiver()) as made:
        made.start()
        yield made


@pytest.fixture
def posting(relay, receiver, tmp_path):
    """Start a worker; its log is the file ``log``."""
    workers = []
    (tmp_path / "secret").write_text(f"{NEXT_SECRET}\n{SECRET}\n")

    def start(*options, group="billing", gateway=relay.stand.address):
        words = ["group", "work", TOPIC, group, "--gateway", gateway, *options]
        words += ["--url", receiver.url, "--secret-file", str(tmp_path / "secret")]
        variables = os.environ | {"LUXRELAY_TOKEN": relay.token}
        workers.append(ForkedCommand(words, tmp_path / "log", variables))
        return workers[-1]

    yield start
    for each in workers:
        each.kill()
        each.wait()


@pytest.fixture
def client(relay):
    with Client(connect(relay.stand.address, relay.token), key=SigningKey.generate()) as made:
        yield made


def answer_in_turn(receiver, *answers):
    waiting = list(answers)
    receiver.answer = lambda _: waiting.pop(0) if waiting else (200, {})


def test_a_library_verifies_requests_and_text_stays_text(client, receiver, posting, eventually):
    key, payload = " é+%41\r\nwebhook-id: forged ", b"\xff\0 no text"
    client.publish(TOPIC, payload, key=key, id="№ 1")
    client.delete(TOPIC, key)
    client.publish(TOPIC, "{}")
    posting("--ordered-by-key", "--content-type", "text/plain")
    eventually(lambda: len(receiver.requests) == 3)

    first, deletion = (x for x in receiver.requests if "luxrelay-key" in x.headers)
    sender = client.history(TOPIC).messages[0].sender
    assert [*map(first.text, ("topic", "key", "id", "sender"))] == [TOPIC, key, "№ 1", sender]
    assert (first.body, first.path) == (payload, "/hooks?from=bus")
    assert first.headers["content-type"] == "text/plain"
    assert (deletion.body, deletion.text("deleted")) == (b"", "true")
    assert "luxrelay-deleted" not in first.headers
    Webhook(NEXT_SECRET).verify(first.body, first.headers, json_parse=False)
    assert (len({each.id for each in receiver.requests}), len(receiver.connections)) == (3, 1)


@pytest.mark.parametrize("options", [(), ("--content-type", "application/LD+JSON; charset=utf-8")])
def test_a_library_parses_a_deletion_as_json(client, receiver, posting, eventually, options):
    client.delete(TOPIC, "order")
    posting(*options)
    eventually(lambda: receiver.requests)

    (deletion,) = receiver.requests
    assert Webhook(SECRET).verify(deletion.body, deletion.headers) is None
    assert (deletion.body, deletion.text("deleted")) == (b"null", "true")


def test_only_a_senders_own_repeat_has_the_same_id(relay, client, receiver, posting, eventually):
    """Each copy goes to a new group, as if the first had forgotten the id."""
    with Client(connect(relay.stand.address, relay.token), key=SigningKey.generate()) as other:
        for number, sender in enumerate((client, client, other)):
            relay.subscriber(group=f"g{number}", start="latest").close()
            sender.publish(TOPIC, "paid", key="order", id="1")
            worker = posting(group=f"g{number}")
            eventually(lambda number=number: len(receiver.requests) > number)
            worker.kill()
    first, repeat, foreign = (each.id for each in receiver.requests)
    assert first == repeat != foreign


def test_the_status_settles_a_job(relay, receiver, posting, eventually):
    receiver.answer = lambda posted: (int(posted.body), {})
    receiver.bytes_max = 10
    relay.publish(b"200", b"202", b"400", b"413", b"422", b"500", bytes(1_000_000))
    posting("--max-attempts", "2")
    letters = relay.subscriber(DEAD)
    dead = [DeadLetter.decode(one(letters).payload) for _ in range(5)]
    eventually(lambda: relay.status().lag == 0)

    name = f"http://{urlsplit(receiver.url).netloc}"
    assert sorted((x.error, x.attempts) for x in dead) == [
        (f"{name} answered with status {status}", 1 + (status == 500))
        for status in (400, 413, 413, 422, 500)
    ]
    first, second = (each.id for each in receiver.requests if each.body == b"500")
    assert (first, len(receiver.requests)) == (second, 7)


def test_other_failures_pause_and_use_no_attempt(relay, client, receiver, posting, eventually):
    moved = 307, {"Location": receiver.url + "&moved"}
    answer_in_turn(receiver, (429, {"Retry-After": "3"}), moved)
    for text in "ab":
        client.publish(TOPIC, text, key="order")
    posting("--ordered-by-key", "--max-attempts", "1", "--ack-wait-s", "2", "--concurrency", "4")
    eventually(lambda: receiver.requests)
    eventually(lambda: relay.status().lag == 0)

    first, second, third, _ = requests = receiver.requests
    assert [each.body for each in requests] == [b"a", b"a", b"a", b"b"]
    assert (first.id, first.path) == (second.id, second.path) == (third.id, third.path)
    assert second.at - first.at >= 3
    assert relay.status().dead_lettered == 0


def test_jobs_that_are_always_refused_hold_up_only_their_keys_until_a_reset(
    relay, client, receiver, posting, eventually
):
    def bodies():
        return [each.body for each in receiver.requests[:]]

    receiver.answer = lambda posted: (403 if posted.body.endswith(b"!") else 200, {})
    for text in "a!", "b!", "a2", "c1":
        client.publish(TOPIC, text, key=text[0])
    posting("--ordered-by-key", "--max-attempts", "1")
    eventually(lambda: b"c1" in bodies(), WAIT_S)
    assert "group-paused" in [x.check for x in group_problems(relay.stand.relay.groups, now_ms)]
    assert (b"a2" in bodies(), relay.status().dead_lettered) == (False, 0)

    relay.admin("reset", "latest")
    client.publish(TOPIC, "a3", key="a")
    client.publish(TOPIC, "b2", key="b")
    eventually(lambda: {b"a3", b"b2"} <= set(bodies()), WAIT_S)
    assert b"a2" not in bodies()


@pytest.mark.parametrize(("number", "code"), [(signal.SIGTERM, 0), (signal.SIGINT, 130)])
def test_a_signal_ends_a_pause_without_an_attempt(
    relay, receiver, posting, eventually, tmp_path, *, number, code
):
    answer_in_turn(receiver, (503, {"Retry-After": "3600"}))
    relay.publish(b"job")
    worker = posting("--max-attempts", "1")
    eventually(lambda: "paused for 3600 s" in (tmp_path / "log").read_text())
    worker.send_signal(number)
    assert worker.wait(WAIT_S) == code
    assert (one(relay.member()).attempt, relay.status().dead_lettered) == (1, 0)


@pytest.mark.long
@pytest.mark.parametrize("is_frozen", [False, True], ids=["cut off", "frozen"])
def test_a_job_that_another_has_finished_is_not_posted_after_the_pause(
    relay, receiver, posting, eventually, is_frozen
):
    answer_in_turn(receiver, (503, {"Retry-After": "20"}))
    relay.publish(b"taken away")
    with closing(Link(connect(relay.stand.address))) as link:
        worker = posting("--ack-wait-s", "2", gateway=link.url)
        eventually(lambda: receiver.requests)
        if is_frozen:
            worker.send_signal(signal.SIGSTOP)
        else:
            link.cut()
        with relay.member() as other:
            one(other)
            other.ack()
        link.state = "open"
        worker.send_signal(signal.SIGCONT)
        relay.publish(b"next")
        eventually(lambda: len(receiver.requests) > 1)
    assert receiver.requests[1].body == b"next"


def test_https_needs_a_trusted_certificate(certificate, monkeypatch):
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(*certificate)
    with closing(WebhookReceiver(tls=tls)) as server:
        server.start()
        with pytest.raises(ssl.SSLCertVerificationError):
            Receiver(server.url, WAIT_S).post(b"{}", signed(b"{}"))
        monkeypatch.setenv("SSL_CERT_FILE", certificate[0])
        with closing(Receiver(server.url, WAIT_S)) as trusting:
            assert trusting.post(b"{}", signed(b"{}")).status == 204
            server.hang_up()  # an idle connection that has ended is no failure
            assert trusting.post(b"{}", signed(b"{}")).status == 204
            server.bytes_max = 10
            assert trusting.post(bytes(2**23), {}).status == 413


def test_a_forward_proxy_gets_the_whole_url(receiver, monkeypatch):
    for name in "http_proxy", "HTTP_PROXY":
        monkeypatch.setenv(name, f"http://ann:secret@{urlsplit(receiver.url).netloc}")
    with closing(Receiver("http://partner.invalid/é?a=b#part", WAIT_S)) as proxied:
        proxied.post(b"{}", signed(b"{}"))
    (posted,) = receiver.requests
    assert posted.path == "http://partner.invalid/%C3%A9?a=b"
    assert posted.headers["host"] == "partner.invalid"
    assert posted.headers["proxy-authorization"] == "Basic YW5uOnNlY3JldA=="


def signed(body):
    now = datetime.now(UTC)
    signature = Webhook(SECRET).sign("1", now, body)
    timestamp = str(int(now.timestamp()))
    return {"webhook-id": "1", "webhook-timestamp": timestamp, "webhook-signature": signature}


def test_interim_answers_are_skipped():
    def answer():
        with listener.accept()[0] as connection:
            connection.sendall(
                b"HTTP/1.1 102 Processing\r\n\r\n"
                b"HTTP/1.1 103 Early Hints\r\nRetry-After: 9\r\n\r\n"
                b"HTTP/1.1 201 Created\r\nContent-Length: 2\r\n\r\nok"
            )
            with suppress(OSError):
                while connection.recv(4096):
                    pass

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(answer)
        with closing(Receiver(f"http://127.0.0.1:{listener.getsockname()[1]}", WAIT_S)) as patient:
            assert patient.post(b"", {}) == (201, "", b"ok")


def test_an_answer_that_trickles_ends_at_the_time_limit():
    def trickle():
        with listener.accept()[0] as connection, suppress(OSError):
            for _ in range(1000):
                connection.send(b"H")
                time.sleep(0.02)
            was_read_out.set()

    was_read_out = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(trickle)
        with pytest.raises(TimeoutError):
            Receiver(f"http://127.0.0.1:{listener.getsockname()[1]}", 0.3).post(b"", {})
    assert not was_read_out.is_set()


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ([], "either PROGRAM or --url"),
        (["--url", "http://127.0.0.1", "--", "true"], "either PROGRAM or --url"),
        (["--url", "http://127.0.0.1"], "needs --secret-file"),
        (["--secret-file", "secret", "--", "true"], "need --url"),
    ],
)
def test_options_that_do_not_fit_take_no_job(relay, capsys, words, said):
    assert main(["group", "work", TOPIC, "billing", "--gateway", relay.stand.address, *words]) == 1
    assert said in capsys.readouterr().err
