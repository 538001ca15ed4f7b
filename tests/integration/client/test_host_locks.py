"""A blocking client needs no lock of its host, wakes every caller, and leaves nothing behind."""

import gc
import logging
import threading
from contextlib import suppress

import anyio
import psutil
import pytest

from luxrelay import AsyncClient, Client
from luxrelay.client import PublisherConfig
from luxrelay.client.blocking import form
from luxrelay.errors import LuxRelayError, PublishError

from .conftest import PATIENCE_S, started
from .test_host_programs import run, stored

__all__ = ["run"]
pytestmark = pytest.mark.slow
GEVENT = "from gevent import monkey; monkey.patch_all()\nimport gevent\n"


@pytest.mark.parametrize("first", ["", GEVENT], ids=["threads", "gevent"])
def test_a_client_works_while_logging_is_configured(run, relay, topic, first):
    """The loop logs of an outage, and the second configuration closes the first one's client."""
    program = """
        import logging.config
        from luxrelay import Client
        from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
        from luxrelay.errors import ClientUnreachableError
        real, cuts = MultiplexedRelay.submit, [ClientUnreachableError("the link is cut")]
        async def submit(*call):
            if cuts:
                raise cuts.pop()
            return await real(*call)
        MultiplexedRelay.submit = submit
        class Owner(logging.NullHandler):
            def __init__(self):
                super().__init__()
                self.client = Client(relay)
                self.client.publish(topic, "made")
            def close(self):
                self.client.close()
        for _ in range(2):
            handlers = {"bus": {"()": Owner}}
            logging.config.dictConfig(
                {"version": 1, "disable_existing_loggers": False, "handlers": handlers}
            )
    """
    assert "the link is cut" in run(program, first)
    assert stored(relay, topic) == ["made", "made"]


def test_the_clients_threads_import_nothing(run):
    """A child that was forked during an import would wait for its lock."""
    errors = run("""
        import threading
        from luxrelay import Client
        class Watch:
            def find_spec(self, name, *_):
                if threading.current_thread() is not threading.main_thread():
                    print(name, file=sys.stderr)
        sys.meta_path.insert(0, Watch())
        named = connect(relay.url.replace("127.0.0.1", "localhost"), lambda: relay.token)
        with Client(named, key="key.pem") as client:
            client.publish(topic, "x")
            assert client.subscribe(topic, position="position").receive()
    """)
    assert errors == ""


def test_a_child_renews_the_token_that_its_parent_is_renewing(run, relay, topic):
    run("""
        import threading
        from luxrelay import Client
        parent, asked, forked = os.getpid(), threading.Event(), threading.Event()
        def token():
            if os.getpid() == parent:
                asked.set()
                forked.wait()
            return relay.token
        client = Client(relay.url, token, lazy=True)
        client.send(topic, "parent")
        asked.wait()
        in_child(lambda: client.publish(topic, "child", timeout_s=60))
        forked.set()
    """)
    assert stored(relay, topic) == ["child", "parent"]


def test_a_call_ends_although_a_callback_waits_for_its_lock(relay, topic, monkeypatch):
    monkeypatch.setattr(form, "_BLOCKED_MIN_S", 0.5)
    handler, called = logging.Handler(), threading.Event()

    def on_event(_):
        called.set()
        with handler.lock:
            pass

    with Client(relay) as client:
        with handler.lock:
            subscriber = threading.Thread(
                target=lambda: client.subscribe(topic, on_event=on_event).receive()
            )
            subscriber.start()
            assert called.wait(PATIENCE_S)
            with pytest.raises(PublishError, match="thread is blocked"):
                client.publish(topic, "blocked", timeout_s=0.1)
            with pytest.raises(PublishError, match="thread is blocked"):
                client.request(f"{topic}/asked", "blocked", 0.1)
        client.publish(topic, "free")
        subscriber.join()
    assert stored(relay, topic) == ["free"]


def test_receive_times_out_behind_a_callback_and_loses_nothing(relay, topic, monkeypatch):
    called, free = threading.Event(), threading.Event()

    def on_event(_):
        called.set()
        assert free.wait(PATIENCE_S)

    with Client(relay) as client, client.subscribe(topic, on_event=on_event) as subscriber:
        with monkeypatch.context() as patch:
            patch.setattr(form, "_BLOCKED_MIN_S", 0.5)
            while not called.is_set():
                assert subscriber.receive(timeout_s=0.1) is None
        with Client(relay) as other:
            other.publish(topic, "kept")
        free.set()
        assert subscriber.receive(timeout_s=PATIENCE_S).text == "kept"


def test_an_answer_that_comes_with_a_busy_hubs_timer_wakes_the_caller(run):
    """A greenlet keeps the processor until the caller's timer is due and its answer is there."""
    program = """
        import time
        from luxrelay.client.blocking.loop_thread import POLL_S, LoopThread
        stall, thread = monkey.get_original("time", "sleep"), LoopThread()
        def keep_busy():
            stall(2 * POLL_S)
            time.sleep(0)
            stall(POLL_S)
        for delay_s in (0.1, 2.5 * POLL_S):
            gevent.spawn_later(0.01, keep_busy)
            callers = [gevent.spawn(thread.call, lambda: asyncio.sleep(delay_s)) for _ in range(3)]
            assert len(gevent.joinall(callers, timeout=30, raise_error=True)) == 3
    """
    assert run(program, GEVENT) == ""


@pytest.mark.parametrize("ending", ["", "client.close()", "del client; gevent.sleep(0.05)"])
def test_under_gevent_no_loop_outlives_the_exit_hooks(run, ending):
    """The interpreter would end its thread within a switch of greenlets, and crash."""
    check = """
import atexit, os
hubs = []
atexit.register(lambda: os._exit(len(hubs)))
"""
    program = f"""
        from luxrelay import Client
        destroy = gevent.hub.Hub.destroy
        def slowly(hub, **options):
            monkey.get_original("time", "sleep")(0.5)
            destroy(hub, **options)
            hubs.pop()
        gevent.hub.Hub.destroy = slowly
        client = Client(relay)
        hubs.append("of its loop")
        {ending}
    """
    assert run(program, GEVENT + check) == ""


def resources():
    gc.collect()
    return len(threading.enumerate()), psutil.Process().num_fds()


def frees_all(before):
    return all(now <= then for now, then in zip(resources(), before, strict=True))


@pytest.mark.parametrize(
    "use",
    [
        lambda relay, topic: Client(relay).publish(topic, "x"),
        lambda relay, _: Client(relay, lazy=True),
        lambda relay, topic: Client(relay).subscribe(topic).receive(0.01),
        lambda relay, topic: Client(relay).request(topic, "x", 0.1),
        lambda relay, topic: Client(relay.url, "wrong", lazy=True).publish(topic, "x"),
        lambda relay, topic: Client(relay.url, "wrong", lazy=True).history(topic),
        lambda relay, topic: Client(relay).send(topic, "x"),
    ],
)
def test_a_dropped_client_frees_its_threads_and_descriptors(relay, topic, eventually, use):
    before = resources()
    with suppress(LuxRelayError):
        use(relay, topic)
    eventually(lambda: frees_all(before), every_s=0.2)


def test_a_dropped_asynchronous_client_closes_its_connection(relay, topic):
    async def main():
        before = resources()
        await (await AsyncClient(relay)).send(topic, "x")
        with anyio.fail_after(PATIENCE_S):
            while not frees_all(before):  # noqa: ASYNC110  nothing announces it
                await anyio.sleep(0.2)

    anyio.run(main)
    assert stored(relay, topic) == ["x"]


def test_a_dropped_client_serves_its_subscriber_and_stores_its_queue(node, topic, eventually):
    relay, before = started(node, gossip={"carry": "open"}), resources()
    subscriber = Client(relay).subscribe(topic)
    node.stop()
    Client(relay, lazy=True, config=PublisherConfig(wait_s=0.01)).send(topic, "queued")
    gc.collect()
    node.start()
    assert subscriber.receive(PATIENCE_S).text == "queued"
    del subscriber
    eventually(lambda: frees_all(before), every_s=0.2)
