"""Clients in programs that fork, patch, log, use several tasks, or end without closing."""

import asyncio
import logging
import subprocess
import sys
import textwrap
import threading

import anyio
import anyio.to_thread
import pytest

from luxrelay import (
    AsyncChannel,
    AsyncClient,
    Client,
)
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.channel import create_reliable_channel
from luxrelay.channel.runtime.remote import RemoteMessaging
from luxrelay.client import Query
from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
from luxrelay.errors import ClientArgumentError, ClientUnreachableError

from .conftest import PATIENCE_S, held

pytestmark = pytest.mark.slow
PRELUDE = """
import asyncio, multiprocessing, os, sys, warnings
from luxrelay import AsyncClient, Channel, Client, connect
from luxrelay.errors import LuxRelayError
warnings.filterwarnings("ignore", ".*fork", DeprecationWarning)
relay, topic = connect(sys.argv[1], sys.argv[2], connect_s=120), sys.argv[3]

def in_child(work, leave=os._exit):
    if not (pid := os.fork()):
        work()
        leave(0)
    assert os.waitpid(pid, 0)[1] == 0

def refusal(call):
    try:
        call()
    except LuxRelayError as error:
        return str(error)
"""
WINDOWS = """
import asyncio, os, select, signal, ssl, subprocess, sys, trio
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp"]))
for module, names in {
    os: "O_CLOEXEC O_NONBLOCK O_NOFOLLOW O_NOCTTY O_DIRECTORY fchmod fchown geteuid getuid fork "
    "register_at_fork major minor statvfs pread pwrite killpg",
    signal: "SIGHUP SIGPIPE SIGKILL SIGUSR1 SIGQUIT SIGALRM pthread_sigmask",
    select: "poll",
}.items():
    for name in names.split():
        delattr(module, name)
"""


@pytest.fixture
def run(relay, topic, tmp_path):
    """Run a program to a good end; return its standard error."""

    def ran(code, first=""):
        program = tmp_path / "program.py"
        program.write_text(first + PRELUDE + textwrap.dedent(code))
        done = subprocess.run(
            [sys.executable, program, relay.url, relay.token, topic],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            timeout=2 * PATIENCE_S,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stderr

    return ran


def stored(relay, topic):
    with relay.client() as client:
        lanes = [head.namespace_id for head in client.heads(topic_namespace(topic))]
        found = [each for lane in lanes for each in client.messages(Query(namespace_id=lane))]
    return sorted(each.blob.decode() for each in found)


def test_a_publisher_goes_on_in_forked_children(run, relay, topic):
    errors = run("""
        keyed, anonymous = Client(relay, key="key.pem"), Client(relay)
        lanes = keyed.lane(topic), anonymous.lane(topic)
        keyed.send(topic, "before")
        def work():
            keyed.send(topic, "keyed")
            anonymous.send(topic, "anonymous")
            assert keyed.lane(topic) == lanes[0] and anonymous.lane(topic) != lanes[1]
        in_child(work)
        in_child(work, sys.exit)
        in_child(lambda: None, sys.exit)
        keyed.publish(topic, "after")
    """)
    assert errors == ""
    assert stored(relay, topic) == ["after", "anonymous", "anonymous", "before", "keyed", "keyed"]


def test_sigterm_flushes_if_the_program_turns_it_into_an_exit(run, relay, topic):
    run("""
        import signal
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
        unclosed = Client(relay)
        with Client(relay) as client:
            for number in range(200):
                (client, unclosed)[number % 2].send(topic, f"{number:03}")
            os.kill(os.getpid(), signal.SIGTERM)
            os.read(os.pipe()[0], 1)
    """)
    assert stored(relay, topic) == [f"{number:03}" for number in range(200)]


def test_a_message_of_another_process_during_the_start_is_no_loss(run, relay, topic):
    """The other process publishes between this one's reading of the head and of the mark."""
    errors = run("""
        from luxrelay.client.core.lanes.courier import Courier
        other, real = Client(relay, key="key.pem"), Courier.find_end_of_lane
        async def overtaken(courier):
            Courier.find_end_of_lane = real
            await asyncio.to_thread(other.publish, topic, "other")
            await real(courier)
        Courier.find_end_of_lane = overtaken
        with Client(relay, key="key.pem", state={topic: "state"}) as publisher:
            assert publisher.stats.last_seq == 1
            publisher.publish(topic, "own")
    """)
    assert errors == ""
    assert stored(relay, topic) == ["other", "own"]


def test_a_relay_that_lacks_an_acknowledged_sequence_is_warned_of(run):
    errors = run("""
        from luxrelay.client.state.saved_sequence import SavedSequence
        with Client(relay, key="key.pem") as publisher:
            publisher.publish(topic, "stored")
        SavedSequence(publisher.lane(topic), "").note(7)
        with Client(relay, key="key.pem") as publisher:
            assert publisher.publish(topic, "next").seq == 8
    """)
    assert "up to 1, but 7 was acknowledged" in errors


def test_what_cannot_be_shared_names_the_fork_and_stays_the_parents(run):
    errors = run("""
        publisher = Client(relay, state={topic: "state"})
        subscriber = Client(relay).subscribe(topic, position="position")
        channel = Channel(topic + "c", "alice", relay=relay, state="channel")
        loop = asyncio.new_event_loop()
        other = loop.run_until_complete(AsyncClient(relay).__aenter__())
        def work():
            for call in (
                lambda: publisher.send(topic, "x"), subscriber.receive, subscriber.ack,
                lambda: channel.send("x"), channel.receive,
                lambda: asyncio.run(other.send(topic, "x")),
            ):
                assert "fork" in refusal(call)
            subscriber.close()
        in_child(work)
        loop.run_until_complete(other.__aexit__(None, None, None))
        publisher.publish(topic, "mine")
        assert next(subscriber).text == "mine"
        channel.send("mine")
        channel.flush()

        alive, hold = os.pipe()
        if not os.fork():
            os.close(hold)
            os.read(alive, 1)
            os._exit(0)
        channel.close(), subscriber.close()
        while refusal(lambda: Client(relay).subscribe(topic, position="position").close()):
            pass  # until the child, which lives on, has begun
    """)
    assert errors == ""


def test_a_child_does_not_speak_on_its_parents_connections(run):
    run("""
        client = relay.client()
        limits = client.described("/v1/limits")
        def work():
            kept = client._idle[0][0]
            assert client.described("/v1/limits") == limits
            assert client._idle[0][0] is not kept
        in_child(work)
        assert client.described("/v1/limits") == limits
    """)


@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_workers_that_do_not_close_lose_nothing(run, relay, topic, method):
    errors = run(f"""
        publisher = Client(relay)
        def work(name):
            for n in range(20):
                publisher.send(topic, f"{{name}}{{n:02}}")
        if __name__ == "__main__":
            context = multiprocessing.get_context("{method}")
            worker = context.Process(target=work, args="a")
            worker.start()
            worker.join()
            with context.Pool(1) as pool:  # its end terminates the worker
                pool.map(work, "b")
            work("c")
    """)
    assert errors == ""
    assert stored(relay, topic) == [f"{name}{n:02}" for name in "abc" for n in range(20)]


def test_a_worker_that_has_sent_while_it_imported_the_program_loses_nothing(run, relay, topic):
    errors = run("""
        publisher = Client(relay)
        for _ in range(2):
            publisher.send(topic, "import")
        def work(count):
            for _ in range(count):
                publisher.send(topic, "job")
        if __name__ == "__main__":
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                pool.map(work, [50])
    """)
    assert errors == ""
    assert sorted(stored(relay, topic)) == ["import"] * 4 + ["job"] * 50


@pytest.mark.parametrize("runner", ["asyncio.run", "asyncio.new_event_loop().run_until_complete"])
def test_the_queue_of_an_unclosed_asynchronous_publisher_is_reported(run, runner):
    errors = run(f"""
        async def main():
            publisher = await AsyncClient(relay)
            await publisher.send(topic, "x")
        {runner}(main())
    """)
    assert "without a flush" in errors
    assert "0 stored, 1 " in errors


def test_all_blocking_clients_work_under_gevent(run):
    pytest.importorskip("gevent")
    errors = run(
        """
        import gevent, logging
        subscriber = Client(relay).subscribe(topic, position="position")
        with gevent.Timeout(0.01, False):
            subscriber.receive()
        reader = gevent.spawn(lambda: sorted(next(subscriber).text for _ in range(4)))
        def work(name):
            with Client(relay, state={topic: name}) as publisher:
                publisher.publish(topic, name)
                assert asyncio._get_running_loop() is None
        gevent.joinall([gevent.spawn(work, name) for name in "abc"], raise_error=True)
        preloaded = Client(relay)
        with Channel(topic + "c", "alice", relay=relay, state="alice") as alice:
            with Channel(topic + "c", "bob", relay=relay) as bob:
                alice.send("hello")
                assert next(bob).message == b"hello"
        preloaded.publish(topic, "d")
        assert reader.get() == list("abcd")
        in_child(lambda: preloaded.publish(topic, "e"))
        assert next(subscriber).text == "e"
        assert relay.client().described("/v1/limits")
        """,
        "from gevent import monkey; monkey.patch_all()\n",
    )
    assert errors == ""


def test_under_gevent_a_client_uses_no_worker_of_one_that_has_closed(run):
    pytest.importorskip("gevent")
    errors = run(
        """
        for name in "abc":
            with Channel(topic, name, relay=relay, state=name) as channel:
                channel.send(name)
            with Client(relay, state={topic + "p": name + "p"}) as publisher:
                publisher.publish(topic + "p", name)
        """,
        "from gevent import monkey; monkey.patch_all()\n",
    )
    assert errors == ""


def test_clients_and_commands_work_without_what_windows_lacks(run, relay, topic):
    errors = run(
        """
        import contextlib, io
        from luxrelay.cli.main import main
        for text in "ab":
            with Client(relay, key="key.pem", state={topic: "state"}) as publisher:
                publisher.send(topic, text)
                os.chmod("key.pem", 0o666)  # the mode that Windows reports
            with Client(relay).subscribe(topic, position="position") as subscriber:
                assert next(subscriber).text == text
                second = lambda: Client(relay).subscribe(topic, position="position")
                assert "locked" in refusal(second)
        with Channel(topic + "c", "alice", relay=relay, state="channel") as channel:
            channel.send("hello")
        os.environ.update(XDG_CONFIG_HOME="config", LUXRELAY_TOKEN=relay.token)
        for words in (
            ["context", "add", "here", relay.url],
            ["keys", "new", "other.pem"],
            ["pub", topic, "c", "--gateway", relay.url],
            ["sub", topic, "--count", "3", "--position", "saved", "--gateway", relay.url],
        ):
            assert main(words) == 0, words
        from luxrelay.cli.main import build_parser
        build_parser()
        assert main(["dev"]) == 1
        """,
        WINDOWS,
    )
    assert "this needs Linux or macOS" in errors
    assert stored(relay, topic) == ["a", "b", "c"]


@pytest.mark.parametrize("module", ["trio", "multiprocessing", "gevent.monkey"])
def test_a_module_that_is_half_imported_does_no_harm(run, relay, topic, module):
    """An empty module is what other threads see of one whose import has just begun."""
    run(f"""
        with Client(relay) as publisher:
            publisher.publish(topic, "before")
        sys.modules["{module}"] = type(sys)("{module}")
        Client(relay).send(topic, "after")
    """)
    assert stored(relay, topic) == ["after", "before"]


def test_a_blocking_client_may_be_called_on_trio(relay, topic):
    async def main():
        with Client(relay) as publisher:
            publisher.publish(topic, "hello")

    anyio.run(main, backend="trio")
    assert stored(relay, topic) == ["hello"]


def test_the_loop_may_start_tasks_eagerly(run):
    """Before Python 3.12, the test's own factory takes the first step of our tasks at once."""
    run("""
        def eager(loop, coroutine, **options):
            if "/luxrelay/client/" in coroutine.cr_code.co_filename:
                coroutine.send(None)
            return asyncio.Task(coroutine, loop=loop, **options)
        async def main():
            factory = getattr(asyncio, "eager_task_factory", eager)
            asyncio.get_running_loop().set_task_factory(factory)
            async with AsyncClient(relay) as client, client.subscribe(topic) as subscription:
                await client.publish(topic, "hello")
                assert (await subscription.receive(120)).text == "hello"
        asyncio.run(main())
    """)


def test_the_child_of_a_handler_can_be_terminated_at_once(run):
    run("""
        import signal, threading, time
        stop, codes = threading.Event(), []
        def handle(job):
            for _ in range(10):
                child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(5,))
                child.start()
                child.terminate()
                child.join()
                codes.append(child.exitcode)
            os.kill(os.getpid(), signal.SIGTERM)  # the worker itself still ends in good order
        with Client(relay) as client:
            client.publish(topic, "job")
            client.work(topic, handle, group="workers")
        assert codes == [-signal.SIGTERM] * 10, codes
    """)


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_child_has_none_of_its_parents_connections(run, backend):
    run(f"""
        import anyio, psutil
        def connections():
            return len(psutil.Process().net_connections("tcp"))
        def work():
            os._exit(connections())
        async def main():
            async with AsyncClient(relay) as client:
                assert connections() == 3
                in_child(work)
                await client.publish(topic, "the parent's is unharmed")
                assert client.stats.retries == 0
        with Client(relay), relay.client() as single:
            single.described("/v1/limits")
            anyio.run(main, backend="{backend}")
    """)


def test_a_logging_handler_may_publish_during_an_outage(relay, topic, monkeypatch, eventually):
    """The publisher's own warning goes through the handler, whose lock the application holds."""
    real, cuts = MultiplexedRelay.submit, [ClientUnreachableError("the link is cut")]

    async def publish(port, messages, replicas):
        if cuts:
            raise cuts.pop()
        return await real(port, messages, replicas)

    class Shipper(logging.Handler):
        publisher = None

        def emit(self, record):
            self.publisher = self.publisher or Client(relay)
            self.publisher.publish(topic, record.getMessage())

    monkeypatch.setattr(MultiplexedRelay, "submit", publish)
    monkeypatch.setattr(logging.root, "handlers", [shipper := Shipper()])
    application = threading.Thread(target=logging.warning, args=["first"], daemon=True)
    application.start()
    application.join(PATIENCE_S)
    assert not application.is_alive()
    with shipper.publisher as publisher:
        eventually(lambda: publisher.stats.stored == 2)
    first, second = held(relay, publisher.lane(topic))
    assert (first, second[:15]) == (b"first", b"the link is cut")


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_one_task_opens_another_uses_and_a_third_closes(relay, topic, backend):
    async def in_task(call, *values):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(call, *values)

    async def main():
        async with relay.async_client() as client:
            below = RemoteMessaging(client, SigningKey.generate())
            clients = [
                publisher := AsyncClient(relay),
                subscriber := publisher.subscribe(topic),
                channel := AsyncChannel(topic + "c", "alice", relay=relay),
                create_reliable_channel(below, "main", topic + "c", "bob"),
            ]
            for each in clients:
                await in_task(each.__aenter__)
            await in_task(publisher.send, topic, "one")
            await in_task(channel.send, "two")
            assert (await subscriber.receive(PATIENCE_S)).text == "one"
            await in_task(publisher.send, topic, "last")
            for each in reversed(clients):
                await in_task(each.__aexit__, None, None, None)

    anyio.run(main, backend=backend)
    assert stored(relay, topic) == ["last", "one"]


def test_use_on_another_event_loop_is_refused(relay, topic):
    async def opened():
        return await (await AsyncClient(relay)).subscribe(topic)

    subscriber = asyncio.run(opened())
    with pytest.raises(ClientArgumentError, match="another event loop"):
        asyncio.run(subscriber.receive())


def test_cancelling_all_tasks_is_named_as_the_cause(relay, topic):
    async def main():
        async with AsyncClient(relay) as client:
            await client.publish(topic, "before")
            others = asyncio.all_tasks() - {asyncio.current_task()}
            for task in others:
                task.cancel()
            await asyncio.wait(others, timeout=PATIENCE_S)
            with pytest.raises(ClientArgumentError, match="tasks were cancelled"):
                await client.publish(topic, "after")

    asyncio.run(main())
    assert stored(relay, topic) == ["before"]


def test_a_close_in_another_thread_ends_a_receive(relay, topic):
    live = threading.Event()
    subscriber = Client(relay).subscribe(topic, on_event=lambda _: live.set())
    closer = threading.Thread(target=lambda: live.wait(PATIENCE_S) and subscriber.close())
    closer.start()
    assert subscriber.receive() is None
    closer.join()


def test_a_child_that_has_closed_its_copies_takes_nothing_from_their_queues(run):
    errors = run("""
        with Client(relay) as publisher:
            for text in "abc":
                publisher.send(topic, text)
        subscriber = Client(relay).subscribe(topic, position="position")
        import time
        while len(subscriber._inner._reader._queue) < 4:
            time.sleep(0.01)
        assert next(subscriber).text == "a"

        async def never(port, messages, replicas):
            await asyncio.Event().wait()
        from luxrelay.client.io.multiplexed_relay import MultiplexedRelay
        MultiplexedRelay.submit = never
        publisher = Client(relay)
        publisher.send(topic, "unanswered")
        def work():
            subscriber.close(), publisher.close()
            assert subscriber.receive() is None
            assert "not open" in refusal(lambda: publisher.send(topic, "lost"))
        in_child(work)
        assert next(subscriber).text == "b"
        os._exit(0)
    """)
    assert errors == ""


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_publish_needs_none_of_the_applications_threads(relay, topic, tmp_path, backend):
    async def main():
        limiter = anyio.to_thread.current_default_thread_limiter()
        for handler in range(int(limiter.total_tokens)):
            limiter.acquire_on_behalf_of_nowait(handler)
        files = {"key": tmp_path / "key.pem", "state": {topic: tmp_path / "state"}}
        with anyio.fail_after(PATIENCE_S):
            async with AsyncClient(relay, **files) as client:
                await client.publish(topic, "order")

    anyio.run(main, backend=backend)
    assert stored(relay, topic) == ["order"]
