"""The examples for web frameworks, and the calls on which a request handler relies."""

import os
import re
import subprocess
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from types import ModuleType

import pytest
from ports import held_port

from luxrelay import Client, connect
from luxrelay.client import PublisherConfig
from luxrelay.client.blocking import form
from luxrelay.errors import ClientArgumentError, PublishError

from .conftest import PATIENCE_S, held, started

pytestmark = pytest.mark.slow
PAGE = Path(__file__).resolve().parents[3] / "docs/how-to/web-frameworks.md"
EXAMPLES = re.findall(r"```python\n(.*?)```", PAGE.read_text(), re.DOTALL)
BROWSERS = {
    "fastapi": """
        from fastapi.testclient import TestClient
        browser = stack.enter_context(TestClient(shop.app))
    """,
    "django": """
        import django.conf, django.test
        django.conf.settings.configure(ROOT_URLCONF="shop", ALLOWED_HOSTS=["testserver"])
        django.setup()
        browser = django.test.Client()
    """,
    "flask": "browser = shop.app.test_client()",
}
"""For the page's examples, in their order."""
DRIVER = """
for name in sys.stdin:
    print(browser.post("/orders/" + name.strip()).status_code, flush=True)
stack.close()
"""
FORKED = """
import os, sys
import luxrelay.client.client
from luxrelay import Client, connect
from luxrelay.errors import PublishError

relay, topic = connect(*sys.argv[1:3], connect_s=120), "/shop/1/orders"
client = Client(relay)
luxrelay.client.client.FORKED_SEND_S = 0.2
print("open", flush=True)
input()
if not os.fork():
    for _ in range(2):
        try:
            client.send(topic, "x")
        except PublishError as error:
            print(error.withdrawn, "within 0.2 s" in error.what, flush=True)
    os._exit(0)
os.wait()
"""


def program(*arguments, **options):
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
    return subprocess.Popen([sys.executable, "-c", *arguments], **pipes, **options)


def asked(process, line):
    print(line, file=process.stdin)
    return process.stdout.readline().strip()


@pytest.mark.long
def test_the_examples_start_without_a_relay_and_store_what_they_accept(node, tmp_path, request):
    relay = started(node, gossip={"carry": "open"})
    node.stop()
    environment = os.environ | {"XDG_CONFIG_HOME": str(tmp_path)}
    add = ["-m", "luxrelay", "context", "add", "shop", relay.url, "--token-file", "token"]
    (tmp_path / "token").write_text(relay.token)
    (tmp_path / "token").chmod(0o600)
    subprocess.run([sys.executable, *add], cwd=tmp_path, env=environment, check=True)
    apps = {}
    for (name, browser), example in zip(BROWSERS.items(), EXAMPLES, strict=True):
        (folder := tmp_path / name).mkdir()
        (folder / "shop.py").write_text(example)
        head = "import contextlib, sys, shop\nstack = contextlib.ExitStack()\n"
        apps[name] = program(head + textwrap.dedent(browser) + DRIVER, cwd=folder, env=environment)
        request.addfinalizer(lambda app=apps[name]: (app.kill(), app.communicate()))

    assert [asked(app, "during") for app in apps.values()] == ["503"] * 3
    node.start()
    for name, app in apps.items():
        # The client may still be in a pause between two attempts, and the machine may be slow.
        assert next(x for _ in range(60) if (x := asked(app, name)) != "503") in {"202", "504"}
        app.stdin.close()
        assert app.wait(PATIENCE_S) == 0
        app.stdin = None
    with Client(relay) as client:
        assert sorted(each.text for each in client.history("/shop/1/orders")) == sorted(apps)


def test_send_in_a_forked_worker_has_a_timeout_from_its_first_call(node):
    relay = started(node, gossip={"carry": "open"})
    with program(FORKED, relay.url, relay.token) as web:
        assert web.stdout.readline() == "open\n"
        node.stop()
        assert web.communicate("\n", PATIENCE_S)[0] == "True True\n" * 2


def test_under_gunicorn_send_waits_less_at_a_full_queue(node, monkeypatch):
    """Without ``--preload`` a worker makes its client after the fork. A wait of its own stays."""
    monkeypatch.setattr(form, "FORKED_SEND_S", 0.1)
    monkeypatch.setattr(form, "WAIT_S", 0.2)
    relay, topic = started(node, gossip={"carry": "open"}), "/shop/1/orders"
    default, own = (PublisherConfig(queue_max=1, wait_s=each) for each in (0.2, 0.3))
    client, patient = Client(relay, config=default), Client(relay, config=own)
    sends = partial(client.send, topic), partial(patient.send, topic)
    node.stop()

    def waited_s(send):
        with pytest.raises(PublishError) as caught:
            send("one too many")
        assert caught.value.withdrawn
        return float(re.search(r"stored for (\S+) s", caught.value.what)[1])

    for send in sends:
        send("queued")
    assert list(map(waited_s, sends)) == [0.2, 0.3]
    monkeypatch.setitem(sys.modules, "gunicorn.arbiter", ModuleType("gunicorn.arbiter"))
    assert list(map(waited_s, sends)) == [0.1, 0.3]
    for each in (client, patient):
        with pytest.raises(PublishError) as caught:
            each.close()
        assert caught.value.payloads == (b"queued",)


def test_a_relay_that_waits_for_its_peers_refuses_at_once(node, eventually):
    """A message that it held could neither be withdrawn nor go to another relay."""
    sync = {"peers": [f"127.0.0.1:{held_port()}"], "start_wait_ms": 600_000}
    relay = started(node, gossip={"carry": "open"}, sync=sync | {"start_hold_ms": 60_000})
    client = Client(relay, config=PublisherConfig(wait_s=0.5))
    client.send("/shop/1/orders", "early")
    eventually(lambda: client.stats.retries, 50)  # before the relay would end a hold
    with pytest.raises(PublishError, match="catches up with its peers") as caught:
        client.close()
    assert caught.value.payloads == (b"early",)


def test_a_withdrawn_message_is_not_left_in_the_state_file(node, tmp_path, eventually):
    relay, state = started(node, gossip={"carry": "open"}), tmp_path / "state"
    with Client(relay, state={"/shop/1/orders": state}) as publisher:
        publisher.publish("/shop/1/orders", "first", timeout_s=PATIENCE_S)
        node.stop()
        eventually(lambda: publisher._inner._core.sockets[0]._dialler.current.ended)
        with pytest.raises(PublishError) as caught:
            publisher.publish("/shop/1/orders", "withdrawn", timeout_s=3)
        assert caught.value.withdrawn
        assert "d2l0aGRyYXdu" not in state.read_text()  # its base64
        node.start()
        publisher.publish("/shop/1/orders", "second")
    assert held(relay, publisher.lane("/shop/1/orders")) == [b"first", b"second"]


@pytest.mark.parametrize("first_use", ["subscribe", "history", "request"])
def test_a_lazy_client_learns_the_network_at_any_first_use(bound_relay, topic, first_use):
    with Client(bound_relay) as other, Client(bound_relay, lazy=True) as client:
        other.publish(topic, "hello")
        if first_use == "subscribe":
            assert client.subscribe(topic).receive(PATIENCE_S).text == "hello"
        elif first_use == "history":
            assert [each.text for each in client.history(topic)] == ["hello"]
        else:
            with other.respond(topic) as service, ThreadPoolExecutor() as pool:
                reply = pool.submit(client.request, topic, "ping", PATIENCE_S)
                service.reply(service.receive(PATIENCE_S), "pong")
                assert reply.result().text == "pong"


@pytest.fixture(scope="module")
def bound_relay(module_node):
    """Its messages do not verify for a client that has not learned the network."""
    return started(module_node, gossip={"carry": "open"}, node={"signing": "bound"})


def test_a_lazy_client_reports_a_wrong_token_and_a_wrong_timeout(bound_relay, topic):
    with Client(connect(bound_relay.url, "lrt_unknown"), lazy=True) as client:
        with pytest.raises(PublishError, match="token") as caught:
            client.publish(topic, "hello", timeout_s=PATIENCE_S)
        assert caught.value.withdrawn
        for wrong in (0, -1, float("nan"), "2"):
            with pytest.raises(ClientArgumentError, match="timeout_s"):
                client.publish(topic, "hello", timeout_s=wrong)
