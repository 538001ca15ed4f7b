"""The spool of `LogHandler`: processes that die, disks that fail, and `luxrelay logs`."""

import json
import logging
import os
import signal
import socket
import subprocess
import sys
import textwrap
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import pytest
from ports import held_port

from luxrelay import Client
from luxrelay.client.core.lanes.submitter import Submitter

from .conftest import started
from .test_host_programs import WINDOWS, run
from .test_log_handler import CONFIGURED, audit, counted, numbers, pausable, records_in, texts_in

__all__ = ["audit", "pausable", "run"]
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    return tmp_path / "state"


def assert_one_sequence(relay, topic):
    with Client(relay) as client:
        messages = client.history(topic, limit=10_000).messages
    assert len({each.sender for each in messages}) == 1
    signed = {each.header.digest: each.header.seq for each in messages}  # a pack counts once
    assert sorted(signed.values()) == list(range(1, len(signed) + 1))


def program(code):
    return CONFIGURED + textwrap.dedent(code)


def test_a_kill_at_any_step_of_shipping_repeats_and_loses_nothing(run, relay, topic, state):
    code = """
        import itertools
        from luxrelay import LogHandler
        def job(first, steps):
            configure()
            for number in range(first, first + 3):
                logging.info("%d %s", number, "x" * 30_000)  # a pack each, and several requests
            left = itertools.count(steps, -1)
            def die(event, _):
                if event in {"os.rename", "os.remove", "os.utime"} and not next(left):
                    os._exit(0)
            sys.addaudithook(die)
            logging.shutdown()
        for steps in range(12):
            in_child(lambda: job(3 * steps, steps))
        configure()
        logging.info("36")
    """
    assert run(program(code)) == ""
    assert [each.split()[0] for each in texts_in(relay, topic)] == numbers(37)
    assert_one_sequence(relay, topic)
    assert not [*state.rglob("*.records"), *state.rglob("batch.*")]


@pytest.mark.long
def test_workers_that_are_killed_at_random_lose_nothing(run, relay, topic, tmp_path):
    code = """
        import itertools, random, time
        from luxrelay import LogHandler
        LogHandler(topic, relay).close()  # so that no worker has to import anything
        def start(name):
            if pid := os.fork():
                while not os.path.exists(f"{name}.logged"):
                    time.sleep(0.01)
                return pid
            configure(key="key.pem")
            logged, sizes = os.open(f"{name}.logged", os.O_WRONLY | os.O_CREAT), random.Random(name)
            for number in itertools.count():
                logging.info("%d %d %s", name, number, "x" * sizes.choice([0] * 300 + [70_000]))
                os.write(logged, b".")
                time.sleep(0.005)
        rng, workers = random.Random(1), [start(name) for name in range(4)]
        for name in range(4, 24):
            time.sleep(rng.random())
            os.kill(pid := workers.pop(rng.randrange(len(workers))), signal.SIGKILL)
            os.waitpid(pid, 0)
            workers += [start(name)] if name < 20 else []
        configure(key="key.pem")
        logging.shutdown()
    """
    assert run(program(code)) == ""
    stored = [each.split()[:2] for each in texts_in(relay, topic)]
    assert len(stored) > 1000
    for file in tmp_path.glob("*.logged"):
        count = file.stat().st_size
        assert [x for name, x in stored if name == file.stem] in (
            numbers(count),
            numbers(count + 1),
        )
    assert_one_sequence(relay, topic)


@pytest.fixture
def sent(monkeypatch):
    """The headers that have been submitted, by sequence."""
    sent, submit = defaultdict(set), Submitter.submit

    def noting(self, relay, batch, **options):
        for each in batch:
            sent[each.seq].add(each.header)
        return submit(self, relay, batch, **options)

    monkeypatch.setattr(Submitter, "submit", noting)
    return sent


def log_and_flush(logger, count):
    with ThreadPoolExecutor() as threads:
        for text in numbers(count):
            logger.info(text)
            list(threads.map(lambda each: each.flush(), logger.handlers))


def test_handlers_with_one_key_and_different_addresses_sign_no_sequence_twice(
    audit, relay, topic, tmp_path, sent
):
    for host in ("127.0.0.1", "localhost"):
        url = relay.url.replace("127.0.0.1", host)
        logger, _ = audit(topic, url, relay.token, key=tmp_path / "key.pem", host=host)
    log_and_flush(logger, 10)
    assert list(map(len, sent.values())) == [1] * 20
    assert_one_sequence(relay, topic)


@pytest.mark.parametrize("homes", [("web", "jobs"), ("key.pem/unusable",) * 2])
def test_handlers_that_share_only_the_key_file_sign_no_sequence_twice(
    audit, relay, topic, tmp_path, monkeypatch, *, sent, homes
):
    for home in homes:
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / home))
        logger, handler = audit(topic, relay, key=tmp_path / "key.pem")
        handler.handle(logging.makeLogRecord({"msg": "opens the spool"}))
        handler.flush()
    log_and_flush(logger, 10)
    assert list(map(len, sent.values())) == [1] * 22
    assert_one_sequence(relay, topic)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_a_job_of_root_leaves_the_lock_to_the_users_of_the_key(audit, relay, topic, tmp_path):
    logger, _ = audit(topic, relay, key=(key := tmp_path / "key.pem"))
    os.chown(key, 33, 34)
    key.chmod(0o440)
    log_and_flush(logger, 1)
    (lock,) = (each.stat() for each in tmp_path.glob(".key.pem.*"))
    assert (lock.st_uid, lock.st_gid, lock.st_mode & 0o777) == (33, 34, 0o660)


def test_it_completes_the_batch_that_a_handler_of_0_5_0_left_in_the_outbox(
    run, relay, topic, state
):
    code = """
        from luxrelay import Client
        from luxrelay.client.core.lanes import sender, submitter
        sender.guards_sequences = lambda _: True  # as with replicas=2
        def earlier():
            submitter.Submitter.submit = lambda *_, **__: os._exit(0)
            with Client(relay, key="key.pem", pack=True) as client:
                client.send(topic, "0")
        in_child(earlier)
        configure(key="key.pem")
        logging.info("1")
    """
    assert run(program(code)) == ""
    assert texts_in(relay, topic) == numbers(2)
    assert not list(state.glob("*/outbox/*/*.json"))


@pytest.mark.parametrize("where", ["parent", "job"])
def test_jobs_that_end_at_once_get_their_records_out(run, relay, topic, where):
    code = f"""
        import time
        from luxrelay import Client, LogHandler
        def token():
            logging.getLogger("issuer").info("asked for a token")
            return relay.token
        def job():
            if {where == "job"}:
                configure(relays=relay.url, token=token)
            logging.info("job")
        def is_stored():
            with Client(relay) as client:
                return client.history(topic).messages
        if {where == "parent"}:
            configure(level="INFO")
        while not is_stored():
            in_child(job)
            time.sleep(0.1)
        os._exit(0)
    """
    assert run(program(code)) == ""
    assert set(texts_in(relay, topic)) == {"job"}


def test_an_outage_holds_up_no_call_and_the_command_ships_the_rest(run, relay, topic, state):
    code = f"""
        import atexit, math
        configure(relays="127.0.0.1:{held_port()}", token="secret", key="k.pem", wait_s=math.inf)
        with multiprocessing.get_context("fork").Pool(1, maxtasksperchild=1) as pool:
            pool.map(logging.info, range(20), chunksize=1)
        atexit.register(os._exit, 0)
        atexit.register(logging.info, 20)
    """
    run(program(code))
    (folder,) = state.glob("*/logs*/*")
    assert len(list(folder.glob("*.records"))) <= 2
    assert not any(x.stat().st_mode & 0o077 for x in (folder, *folder.iterdir()))
    assert not any(b"secret" in each.read_bytes() for each in folder.iterdir())

    def logs(*words):
        words = [sys.executable, "-m", "luxrelay", "logs", *words, "--json"]
        env = os.environ | {"LUXRELAY_TOKEN": relay.token}
        done = subprocess.run(words, env=env, capture_output=True, check=False)
        return done.returncode, [each["queued"] for each in json.loads(done.stdout)["spools"]]

    assert logs("list") == (0, [21])
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert logs("ship", "--gateway", address, "--wait-s", "1", folder) == (1, [21])
    assert logs("ship", "--gateway", relay.url) == (1, [21])  # they are for another relay
    assert logs("ship", "--gateway", relay.url, folder) == (0, [0])
    assert texts_in(relay, topic) == numbers(21)


def test_a_full_disk_is_reported_once_and_costs_no_record(run, relay, topic):
    code = """
        import resource
        configure()
        def log(first, bytes_max):
            resource.setrlimit(resource.RLIMIT_FSIZE, (bytes_max, resource.RLIM_INFINITY))
            for number in range(first, first + 100):
                logging.info(number)
            logging.getLogger().handlers[0].flush()
        for index, bytes_max in enumerate([10**9, 1000, 40, 10**9]):
            log(100 * index, bytes_max)
    """
    (line,) = run(program(code)).splitlines()
    assert "are queued in memory" in line
    assert texts_in(relay, topic) == numbers(400)
    assert_one_sequence(relay, topic)


def test_without_a_folder_it_queues_in_memory(
    audit, node, pausable, topic, *, state, capfd, eventually
):
    state.touch()
    logger, handler = audit(topic, pausable, queue_bytes_max=5000, wait_s=0.2)
    for text in numbers(10):
        logger.info(text)
    eventually(lambda: texts_in(pausable, topic) == numbers(10))
    handler.close()
    assert capfd.readouterr().err.count("XDG_STATE_HOME") == 1
    node.process.send_signal(signal.SIGSTOP)
    for text in numbers(100):
        logger.info(text)
    handler.close()
    assert counted(capfd.readouterr().err) == (100, 0)


def test_it_goes_on_after_its_folder_was_deleted(run, relay, topic):
    code = """
        import shutil
        configure(key="key.pem")
        for text in "012":
            logging.info(text)
            logging.getLogger().handlers[0].flush()
            shutil.rmtree(os.environ["XDG_STATE_HOME"], ignore_errors=True)
    """
    run(program(code))
    assert texts_in(relay, topic) == numbers(3)


def test_records_wait_until_the_relay_carries_their_topic(audit, node, topic, capfd):
    relay = started(node)
    logger, handler = audit(topic, relay)
    for text in numbers(3):
        logger.info(text)
        handler.flush()
    assert "stay queued" in capfd.readouterr().err
    node.stop()
    node.sections["gossip"] |= {"carry": "open"}
    node.start()
    handler.flush()
    assert texts_in(relay, topic) == numbers(3)
    assert_one_sequence(relay, topic)


@pytest.mark.long
@pytest.mark.parametrize("arrived", [True, False])
def test_a_batch_that_has_grown_too_old_to_send_is_stored_once(run, relay, topic, arrived):
    code = f"""
        import time
        from luxrelay import LogHandler
        from luxrelay.bus.constants import LIVE_TOLERANCE_MS
        from luxrelay.client.core.lanes.submitter import Submitter
        async def die(*arguments, submit=Submitter.submit):
            if {arrived}:
                await submit(*arguments)
            os._exit(0)
        def job(text, submit):
            Submitter.submit = submit
            configure()
            logging.info(text)
            logging.shutdown()
        in_child(lambda: job("0", die))
        time.sleep(LIVE_TOLERANCE_MS / 1000 + 2)
        job("1", Submitter.submit)
    """
    assert run(program(code)) == ""
    assert [(x.text, len(x.attributes)) for x in records_in(relay, topic)] == [("0", 3), ("1", 3)]
    assert_one_sequence(relay, topic)


def test_it_needs_no_call_that_windows_lacks(run, relay, topic):
    assert run(program("configure(); logging.info('0')"), WINDOWS) == ""
    assert texts_in(relay, topic) == ["0"]
