"""`LogHandler` when a second thing goes wrong: no home, no descriptors, a batch in doubt."""

import logging
import os
import subprocess
import sys
import threading

import pytest
from ports import held_port

from luxrelay.base.os.files import DISK
from luxrelay.cli.main import main
from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.lanes.backlog import PublishBacklog
from luxrelay.client.logs import batch

from .conftest import started
from .test_host_programs import run
from .test_log_handler import audit, numbers, records_in, texts_in
from .test_log_spool import assert_one_sequence, program, state

__all__ = ["audit", "run", "state"]
pytestmark = pytest.mark.slow


def test_a_user_without_a_home_has_a_spool_beside_the_key(run, relay, topic, tmp_path):
    code = """
        del os.environ["XDG_STATE_HOME"]
        os.environ.update(HOME=os.devnull, TMPDIR=os.getcwd())
        configure(key="key.pem")
        for text in "012":
            in_child(lambda: logging.info(text))
    """
    assert run(program(code)) == ""
    assert texts_in(relay, topic) == numbers(3)
    assert_one_sequence(relay, topic)
    (spools,) = tmp_path.glob("*luxrelay-*/logs-*")
    assert spools.parent.name == f".luxrelay-{os.geteuid()}"
    assert not spools.stat().st_mode & 0o077


@pytest.mark.parametrize("by_flush", [False, True])
def test_records_are_synced_during_an_outage(audit, topic, monkeypatch, eventually, by_flush):
    """Without a flush, by the shipping thread: a log call does not wait for the disk."""
    threads = set()
    monkeypatch.setattr(DISK, "sync", lambda _: threads.add(threading.current_thread()))
    logger, handler = audit(topic, f"127.0.0.1:{held_port()}", wait_s=0)
    logger.info("kept")
    if by_flush:
        handler.flush()
    eventually(lambda: threads)
    assert (threading.current_thread() in threads) == by_flush


def test_a_child_without_a_spool_waits_for_a_relay_that_is_there(run, relay, topic, state):
    state.touch()
    code = f"""
        from luxrelay.client.logs import queue
        queue._MEMORY_WAIT_S = float("inf")
        configure(key="key.pem")
        in_child(lambda: list(map(logging.info, "012")))
        configure(relays="127.0.0.1:{held_port()}", wait_s=float("inf"))
        in_child(lambda: list(map(logging.info, "345")))
    """
    run(program(code))
    assert texts_in(relay, topic) == numbers(3)


def test_a_flush_without_descriptors_says_that_records_remain(run):
    code = f"""
        import resource
        configure(relays="127.0.0.1:{held_port()}", wait_s=0.2)
        logging.info("0")
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
        logging.getLogger().handlers[0].flush()
        os._exit(0)
    """
    assert "may still be queued" in run(program(code))


@pytest.mark.parametrize("ending", ["logging.shutdown()", "refused.set(); handler.flush()"])
def test_a_batch_from_memory_moves_to_a_disk_that_has_space_again(run, relay, topic, ending):
    code = f"""
        import anyio, resource, threading
        from luxrelay import LogHandler
        from luxrelay.client.core.lanes.submitter import Submitter
        from luxrelay.errors import PublishError
        signed, refused = threading.Event(), threading.Event()
        async def fail(*_):
            signed.set()
            while not refused.is_set():
                await anyio.sleep(0.01)
            raise PublishError("refused")
        def job():
            Submitter.submit = fail
            configure(key="key.pem", wait_s={120 if "refused" in ending else 0.1})
            (handler,) = logging.getLogger().handlers
            resource.setrlimit(resource.RLIMIT_FSIZE, (40, resource.RLIM_INFINITY))
            logging.info("0")
            signed.wait()
            resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY,) * 2)
            {ending}
        in_child(job)
        configure(key="key.pem")
        logging.info("1")
    """
    assert "dropped" not in run(program(code))
    assert [(x.text, len(x.attributes)) for x in records_in(relay, topic)] == [("0", 3), ("1", 3)]
    assert_one_sequence(relay, topic)


def test_a_handler_does_not_ship_records_that_need_more_replicas(audit, relay, topic, capfd):
    logger, strict = audit(topic, relay, replicas=2, wait_s=0)
    logger.info("twice")
    strict.close()
    audit(topic, relay)[1].flush()
    capfd.readouterr()
    audit(topic, relay, replicas=2, wait_s=0)[1].flush()
    assert "1 log records" in capfd.readouterr().err


@pytest.mark.parametrize("replicas", [None, 1])
def test_the_batch_is_synced_if_the_relays_default_to_two(
    audit, relay, topic, monkeypatch, eventually, *, replicas
):
    saves, save = [], batch.SpoolBatch.save

    def noting(self, state, *, durably):
        saves.append(durably)
        save(self, state, durably=durably)

    monkeypatch.setattr(ClientCore, "announced_replicas", lambda *_: 2)
    monkeypatch.setattr(batch.SpoolBatch, "save", noting)
    audit(topic, relay, replicas=replicas, wait_s=0)[0].info("one")
    eventually(lambda: saves)
    assert saves[0] == (replicas is None)


def test_a_handler_with_one_replica_does_not_ship_a_default_handlers_records(
    audit, relay, topic, monkeypatch
):
    monkeypatch.setattr(ClientCore, "announced_replicas", lambda *_: 2)
    logger, default = audit(topic, relay, wait_s=0)
    logger.info("twice")
    default.close()
    logger.removeHandler(default)
    _, single = audit(topic, relay, replicas=1)
    logger.info("once")
    single.flush()
    assert "once" in texts_in(relay, topic)
    assert (default._spool().count(), single._spool().count()) == (1, 0)


@pytest.mark.long
def test_a_refused_pack_that_the_lane_cannot_cut_loses_no_record(audit, node, topic, monkeypatch):
    def keeps_its_size(*_, shrinks=PublishBacklog._shrinks):  # as below a stored message
        monkeypatch.setattr(PublishBacklog, "_shrinks", shrinks)
        return False

    relay = started(node, gossip={"carry": "open"}, store={"blob_bytes_max": 4096})
    _, refused = audit(topic, relay.url, "wrong", wait_s=0)
    for text in numbers(200):
        refused.handle(logging.makeLogRecord({"msg": text}))
    refused.close()
    monkeypatch.setattr(PublishBacklog, "_shrinks", keeps_its_size)
    audit(topic, relay)[1].flush()
    assert sorted(texts_in(relay, topic), key=int) == numbers(200)


@pytest.mark.long
def test_a_worker_that_logged_nothing_does_not_wait_for_the_records_of_others(run):
    code = f"""
        import time
        from luxrelay.client.logs.queue import LogQueue
        def start():
            configure(relays="127.0.0.1:{held_port()}", wait_s=float("inf"))
        in_child(lambda: (start(), logging.info("left")))
        LogQueue._progress_at = lambda _: time.monotonic()  # as with an endless backlog
        (worker := multiprocessing.get_context("fork").Process(target=start)).start()
        worker.join(20)
        worker.kill()
        assert worker.exitcode == 0
    """
    run(program(code))


@pytest.mark.long
def test_the_command_does_not_call_a_folder_empty_that_it_cannot_read(state):
    words = [sys.executable, "-m", "luxrelay", "logs", "list"]
    assert b"does not exist" in subprocess.run(words, capture_output=True, check=True).stdout
    state.touch()
    failed = subprocess.run(words, capture_output=True, check=False)
    assert failed.returncode
    assert b"XDG_STATE_HOME" in failed.stderr


@pytest.mark.long
def test_a_batch_whose_sequence_the_relay_cannot_show_is_repeated(run, relay, topic):
    code = """
        import time
        from luxrelay import Client, LogHandler
        from luxrelay.bus.constants import LIVE_TOLERANCE_MS
        from luxrelay.client.core.lanes import end, submitter
        def job():
            submitter.Submitter.submit = lambda *_: os._exit(0)
            configure(key="key.pem")
            logging.info("left")
            logging.shutdown()
        in_child(job)
        with Client(relay, key="key.pem") as client:
            client.publish(topic, "other")
        time.sleep(LIVE_TOLERANCE_MS / 1000 + 2)
        async def unreadable(*_):  # as with a token that may only publish
            return None
        end.LaneEnd.proven_headers = unreadable
        configure(key="key.pem")
        logging.shutdown()
    """
    run(program(code))
    found = [(x.text, x.attributes.get("repeated")) for x in records_in(relay, topic)]
    assert found == [("other", None), ("left", "true")]


def test_shipping_fails_where_no_handler_has_been(state, capsys):  # noqa: ARG001
    assert main(["logs", "ship", "--gateway", f"127.0.0.1:{held_port()}"]) == 1
    assert "as the application's user" in capsys.readouterr().err
