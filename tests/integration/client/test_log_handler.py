"""`LogHandler`: what it stores, what it counts, and how the programs that use it end."""

import gc
import logging
import math
import os
import re
import signal
import subprocess
import sys
import textwrap
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from datetime import UTC, datetime
from pathlib import Path

import pytest
from tests.integration.manual.output import assert_shown

from luxrelay import Client, LogHandler
from luxrelay.errors import ClientArgumentError

from .conftest import PATIENCE_S, started
from .test_host_programs import run

__all__ = ["run"]
pytestmark = pytest.mark.slow
PAGE = Path(__file__).resolve().parents[3] / "docs/how-to/audit-log.md"
TOPIC = "/audit/1/web"
GEVENT = "from gevent import monkey; monkey.patch_all()\n"
CONFIGURED = """
import logging, logging.config, signal
def configure(**more):
    bus = {"class": "luxrelay.LogHandler", "topic": topic, "relays": relay, "wait_s": 120, **more}
    root = {"handlers": ["bus"], "level": "DEBUG"}
    logging.config.dictConfig({"version": 1, "handlers": {"bus": bus}, "root": root})
"""


def page_block(words):
    """Return the page's first block of code that has the words."""
    blocks = re.findall(r"```\w+\n(.*?)```", PAGE.read_text(), re.DOTALL)
    return next(each for each in blocks if words in each)


def page_settings(folder):
    return page_block("LOGGING = ").replace("/var/lib/shop", str(folder))


def context_of(relay, folder):
    """Return an environment whose current context is the relay."""
    own = {"XDG_CONFIG_HOME": str(folder / "config"), "XDG_STATE_HOME": str(folder / "state")}
    (token := folder / "token").touch(0o600)
    token.write_text(relay.token)
    add = [sys.executable, "-m", "luxrelay", "context", "add", "here", relay.url]
    subprocess.run(
        [*add, "--token-file", token], env=os.environ | own, check=True, capture_output=True
    )
    return os.environ | own


def records_in(relay, topic):
    with Client(relay) as client:
        messages = (page := client.history(topic, limit=10_000)).messages
        while page.cursor:
            page = client.history(topic, limit=10_000, before=page.cursor)
            messages = page.messages + messages
    in_order = sorted(messages, key=lambda each: each.header.seq)
    return [record for message in in_order for record in message.records]


def texts_in(relay, topic):
    return [each.text for each in records_in(relay, topic)]


def counted(errors):
    """Return how many records standard error calls dropped, and how many of them doubtful."""
    found = re.findall(r"(\d+) log records for \S+ were dropped(?:, of which (\d+))?", errors)
    return sum(int(count) for count, _ in found), sum(int(x or 0) for _, x in found)


def numbers(count):
    return [str(number) for number in range(count)]


@pytest.fixture
def audit():
    """Return a logger with a new handler, which is closed with the test."""
    logger = logging.Logger("shop.audit")  # noqa: LOG001  outside the tree, so it has no other

    def with_handler(*arguments, **options):
        logger.addHandler(handler := LogHandler(*arguments, **{"wait_s": PATIENCE_S, **options}))
        return logger, handler

    yield with_handler
    for each in logger.handlers:
        each.close()


@pytest.fixture
def pausable(node):
    yield started(node, gossip={"carry": "open"})
    node.process.send_signal(signal.SIGCONT)


def test_the_pages_program_loses_nothing_to_sigterm(relay, tmp_path):
    program = """
        import logging.config, os, signal, time
        logging.config.dictConfig(LOGGING)
        for number in range(5000):
            logging.getLogger("audit").info("user %d logged in", number)
        os.kill(os.getpid(), signal.SIGTERM)
        time.sleep(600)
    """
    options = {"env": context_of(relay, tmp_path), "cwd": tmp_path, "capture_output": True}
    code = page_settings(tmp_path) + textwrap.dedent(program)
    done = subprocess.run([sys.executable, "-c", code], check=False, **options)
    assert (done.returncode, done.stderr) == (-signal.SIGTERM, b"")
    listed = subprocess.run(
        [sys.executable, "-m", "luxrelay", "logs", "list"], check=True, **options
    )
    queued = re.sub(rf"(?<={TOPIC}) +\d+", " 5000", listed.stdout.decode())  # some may be stored
    assert_shown(queued, page_block("queued"))
    subprocess.run([sys.executable, "-m", *page_block("logs ship").split()], check=True, **options)
    assert texts_in(relay, TOPIC) == [f"user {number} logged in" for number in range(5000)]
    reader = page_block("client.history")
    read = subprocess.run([sys.executable, "-c", reader], check=True, **options).stdout
    assert_shown(read.decode(), page_block("user 4999"))


def test_named_fields_and_the_host_become_attributes(audit, relay, topic):
    class Broken:
        def __str__(self):
            raise RuntimeError

    logger, handler = audit(topic, relay, fields=["user_id", "path"], host="web-1")
    logger.info("a", extra={"user_id": 0, "path": "/\0\udc80", "password": "secret"})
    logger.info("b", extra={"user_id": Broken(), "path": "€" * 9999})
    logger.info("c", extra={"user_id": None, "path": "x" * 9999})
    handler.flush()
    assert [dict(list(x.attributes.items())[3:]) for x in records_in(relay, topic)] == [
        {"host": "web-1", "user_id": "0", "path": "/\\x00\\udc80"},
        {
            "host": "web-1",
            "user_id": "<unprintable Broken>",
            "path": "€" * 2038 + "...[cut from 29997 bytes]",
        },
        {"host": "web-1", "path": "x" * 9999},
    ]


def test_django_hides_the_token_of_each_relay(run, relay, topic):
    program = """
        import django.conf
        django.conf.settings.configure()
        from django.views.debug import SafeExceptionReporterFilter
        options = {"relays": None, "token": {relay.url: relay.token}}
        assert relay.token not in str(SafeExceptionReporterFilter().cleanse_setting("bus", options))
        configure(**options)
        logging.info("sent")
    """
    assert run(CONFIGURED + textwrap.dedent(program)) == ""
    assert texts_in(relay, topic) == ["sent"]


def test_a_record_keeps_its_level_logger_and_time(audit, relay, topic):
    logger, handler = audit(topic, relay, level="WARNING")
    handler.setFormatter(logging.Formatter("<%(message)s>"))
    record = logger.makeRecord("shöp", logging.ERROR, "", 0, "user %s", ("\udc80",), None)
    record.created = datetime(2026, 5, 4, 3, 2, 1, 250_000, UTC).timestamp()
    logger.handle(record)
    logger.info("below its level")
    logger.warning("é" * 2**20)
    handler.flush()
    first, huge = records_in(relay, topic)
    time = "2026-05-04T03:02:01.250000+00:00"
    assert first.text == "<user \\udc80>"
    assert first.attributes == {"level": "ERROR", "logger": "shöp", "time": time}
    assert (huge.text, huge.attributes["truncated"]) == ("<" + "é" * (2**19 - 1), str(2**21 + 2))


@pytest.mark.parametrize(
    "wrong",
    [
        {"block_s": -1},
        {"block_s": True},
        {"wait_s": math.nan},
        {"queue_bytes_max": "1"},
        {"fields": "user"},
        {"fields": ["a=b"]},
        {"fields": ["dropped"]},
        {"host": 1},
        {"token": {"127.0.0.1:1": "other"}},
    ],
)
def test_a_wrong_option_is_refused_at_once(relay, topic, wrong):
    with pytest.raises(ClientArgumentError, match=next(iter(wrong))):
        LogHandler(topic, relay, **wrong)


@pytest.mark.parametrize("block_s", [0, 0.2])
def test_a_full_queue_drops_and_publishes_how_many(audit, node, pausable, topic, block_s):
    logger, handler = audit(topic, pausable, queue_bytes_max=5000, block_s=block_s)
    node.process.send_signal(signal.SIGSTOP)
    for text in numbers(3000):  # ten minutes, if each call waited for itself
        logger.info(text)
    node.process.send_signal(signal.SIGCONT)
    handler.flush()
    found = records_in(pausable, topic)
    kept = [each.text for each in found if "dropped" not in each.attributes]
    assert kept == numbers(len(kept))
    assert len(kept) == 54  # of 92 or 93 bytes in the file
    assert sum(int(each.attributes.get("dropped", 0)) for each in found) == 3000 - len(kept)


def test_a_full_queue_blocks_if_asked_to(audit, node, pausable, topic):
    logger, handler = audit(topic, pausable, queue_bytes_max=5000, block_s=math.inf)
    node.process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor(64) as writers:  # more than fit when the queue has room again
        calls = [writers.submit(logger.info, text) for text in numbers(1000)]
        waiting = wait(calls, 1).not_done
        node.process.send_signal(signal.SIGCONT)
    handler.flush()
    assert len(waiting) >= 1000 - 60 - 64  # what fits, and one of each thread that has seen room
    assert sorted(texts_in(pausable, topic)) == sorted(numbers(1000))


def test_closing_leaves_the_queue_to_the_next_handler(audit, node, pausable, topic, capfd):
    logger, handler = audit(topic, pausable, queue_bytes_max=5000, wait_s=0.2)
    node.process.send_signal(signal.SIGSTOP)
    for text in numbers(100):
        logger.info(text)
    handler.flush()
    assert "are still queued" in capfd.readouterr().err
    handler.close()
    assert "luxrelay logs ship" in capfd.readouterr().err
    node.process.send_signal(signal.SIGCONT)
    audit(topic, pausable)[1].flush()
    *kept, notice = records_in(pausable, topic)
    assert [each.text for each in kept] == numbers(100 - int(notice.attributes["dropped"]))


def test_refused_records_are_counted_in_the_topic_if_possible(audit, node, topic, capfd):
    relay = started(node, gossip={"carry": "open"}, store={"blob_bytes_max": 4096})
    logger, handler = audit(topic, relay)
    for text in ("before", "x" * 5000, "after"):
        logger.info(text)
    logger.info("%d", "no number")
    handler.close()
    found = records_in(relay, topic)
    assert [x.text for x in found if "dropped" not in x.attributes] == ["before", "after"]
    assert sum(int(each.attributes.get("dropped", 0)) for each in found) == 2
    assert counted(capfd.readouterr().err) == (0, 0)


def test_a_wrong_token_fails_at_once_and_drops_nothing(audit, relay, topic, capfd):
    logger, handler = audit(topic, relay.url, "wrong", wait_s=math.inf)
    for text in numbers(20):
        logger.info(text)
        handler.flush()
    handler.close()
    lines = capfd.readouterr().err.splitlines()
    assert ["token" in each for each in lines] == [True] * 3
    audit(topic, relay)[1].flush()
    assert texts_in(relay, topic) == numbers(20)


def test_a_second_configuration_does_not_wait_for_a_callback_that_logs(run, relay, topic):
    program = """
        import threading
        configured = threading.Event()
        def token():
            configured.wait()
            logging.getLogger("issuer").info("asked for a token")
            return relay.token
        for text in "01":
            configure(relays=relay.url, token=token, wait_s=float("inf"))
            logging.info(text)
        configured.set()
    """
    assert run(CONFIGURED + textwrap.dedent(program)) == ""
    assert texts_in(relay, topic) == numbers(2)


def test_a_dropped_handler_stores_its_queue_and_ends_its_threads(relay, topic, eventually):
    before = set(threading.enumerate())
    LogHandler(topic, relay).handle(logging.makeLogRecord({"msg": "last"}))
    gc.collect()
    eventually(lambda: set(threading.enumerate()) <= before)
    assert texts_in(relay, topic) == ["last"]


def test_a_finalizer_that_runs_in_the_handler_s_thread_is_published(run, relay, topic):
    program = """
        import gc
        class Connection:
            def __del__(self):
                logging.info("closed")
        def token():
            gc.collect()
            return relay.token
        configure(relays=relay.url, token=token)
        gc.set_threshold(10**9)
        cycle = Connection()
        cycle.itself = cycle
        del cycle
        logging.info("opened")
        logging.getLogger().handlers[0].flush()
    """
    assert run(CONFIGURED + textwrap.dedent(program), "") == ""
    assert texts_in(relay, topic) == ["opened", "closed"]


@pytest.mark.parametrize("first", ["", GEVENT], ids=["threads", "gevent"])
def test_it_does_not_publish_what_its_own_threads_log(run, relay, topic, first):
    program = """
        def token():
            logging.getLogger("issuer").info("asked for a token")
            return relay.token
        configure(relays=relay.url.replace("127.0.0.1", "localhost"), token=token)
        logging.getLogger("asyncio").disabled = False
        logging.info("only this")
    """
    assert run(CONFIGURED + textwrap.dedent(program), first) == ""
    assert texts_in(relay, topic) == ["only this"]


@pytest.mark.parametrize("first", ["", GEVENT], ids=["threads", "gevent"])
def test_it_outlasts_a_new_configuration_and_the_exit_hooks(run, relay, topic, first):
    late = "import atexit, logging; atexit.register(lambda: logging.info('4'))\n"
    program = """
        configure()
        atexit.register(logging.info, "3")
        logging.info("0")
        configure()
        logging.info("1")
        logging.config.dictConfig({"version": 1})  # closes the handler, and leaves it in use
        logging.info("2")
    """
    assert run(CONFIGURED + textwrap.dedent(program), first + late) == ""
    assert texts_in(relay, topic) == numbers(5)


@pytest.mark.parametrize("first", ["", GEVENT], ids=["threads", "gevent"])
@pytest.mark.parametrize("busy", ["logging.info('more')", "time.sleep(1)"])
def test_a_signal_handler_may_log_and_flush(run, relay, topic, first, busy):
    """It interrupts a log call, or under gevent runs in the hub, which cannot wait as others do."""
    program = f"""
        import time
        def leave(*_):
            logging.info("last")
            logging.shutdown()
            os._exit(0)
        configure()
        logging.info("first")
        signal.signal(signal.SIGALRM, leave)
        signal.setitimer(signal.ITIMER_REAL, 0.05)
        while True:
            {busy}
    """
    assert run(CONFIGURED + textwrap.dedent(program), first) == ""
    assert [each for each in texts_in(relay, topic) if each != "more"] == ["first", "last"]


def test_children_lose_no_record_however_they_end(run, relay, topic):
    program = """
        configure(key="key.pem")
        def work(name):
            for number in range(20):
                logging.info("%s%02d", name, number)
        work("a")  # some are still queued at the forks
        in_child(lambda: work("b"))
        in_child(lambda: work("c"), sys.exit)
        context = multiprocessing.get_context("fork")
        (worker := context.Process(target=work, args="d")).start()
        worker.join()
        with context.Pool(1) as pool:  # its end terminates the worker
            pool.map(work, "e")
    """
    assert run(CONFIGURED + textwrap.dedent(program)) == ""
    expected = [f"{name}{number:02}" for name in "abcde" for number in range(20)]
    assert texts_in(relay, topic) == expected
