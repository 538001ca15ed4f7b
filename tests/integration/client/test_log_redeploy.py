"""The application of the audit-log guide, when a new container changes its user or settings."""

import json
import os
import random
import re
import subprocess
import sys
import tempfile
from collections import defaultdict
from pathlib import Path

import pytest
from ports import held_port
from tests.integration.manual.output import assert_shown

from luxrelay import SigningKey
from luxrelay.cli.main import main
from luxrelay.keyfile import create_key_file

from .test_host_programs import run
from .test_log_handler import audit, page_block, page_settings, records_in, texts_in
from .test_log_spool import program, state

__all__ = ["audit", "run", "state"]
pytestmark = pytest.mark.slow
NAMED = re.compile(r"(\d+) log records for \S+ wait in .*`luxrelay logs ship (\S+)`")
CONTAINERS = """
import json, logging, logging.config, os, signal, sys, tempfile, traceback
from luxrelay.cli.main import main
from settings import LOGGING

def start(words=None, texts=(), outage=False, **settings):
    if words:
        return main(words)
    token = (lambda: 1 / 0) if outage else os.environ["LUXRELAY_TOKEN"]
    bus = LOGGING["handlers"]["bus"] | settings | {"token": token, "wait_s": 120}
    logging.config.dictConfig(LOGGING | {"handlers": {"bus": bus}})
    for text in texts:
        logging.getLogger("audit").info(text)
    if outage:
        os.kill(os.getpid(), signal.SIGKILL)
    logging.shutdown()
    return 0

for user, work in map(json.loads, sys.stdin):
    with tempfile.TemporaryFile() as errors:
        if user is None:
            code = start(**work)
        elif pid := os.fork():
            code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        else:
            try:
                os.dup2(errors.fileno(), 1), os.dup2(errors.fileno(), 2)
                if user != os.getuid():
                    os.setgroups([]), os.setgid(user), os.setuid(user)
                os._exit(start(**work))
            finally:
                traceback.print_exc(), os._exit(99)
        errors.seek(0)
        print("=", json.dumps([code, errors.read().decode()]), flush=True)
"""


@pytest.fixture
def volume(monkeypatch, relay):
    """A folder that other users can reach, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.setenv("XDG_STATE_HOME", folder)
        monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
        yield Path(folder)


@pytest.fixture
def container(volume, tmp_path, relay):
    """Return a function that runs the application or a command as a user: its code and output."""
    (tmp_path / "settings.py").write_text(page_settings(volume))
    words, pipe = [sys.executable, "-W", "ignore", "-c", CONTAINERS], subprocess.PIPE
    with subprocess.Popen(words, cwd=tmp_path, stdin=pipe, stdout=pipe, text=True) as parent:

        def start(user, **work):
            print(json.dumps([user, work], default=str), file=parent.stdin, flush=True)
            return json.loads(next(x for x in parent.stdout if x.startswith("="))[1:])

        # In the parent, which thereby imports what the other users may not be able to read.
        start(None, texts=["first"], relays=relay.url.replace("127.0.0.1", "localhost"))
        start(None, words=["logs", "ship", "--gateway", relay.url])
        yield start


def redeploy(kind, settings, volume, user):
    if kind == "key":
        (volume / "audit.pem").unlink()
    elif kind == "relays":
        hosts = "127.0.0.1", "localhost"
        old, new = hosts if hosts[0] in settings["relays"] else hosts[::-1]
        settings["relays"] = settings["relays"].replace(old, new)
    elif kind == "topic":
        settings["topic"] += "x"
    for each in (volume, *volume.rglob("*")):
        if kind == "user":
            os.chown(each, user, user)
        elif kind == "modes":  # as the kubelet does for fsGroup
            each.chmod(each.stat().st_mode | (0o2770 if each.is_dir() else 0o660))


def test_no_redeployment_loses_a_record_or_keeps_quiet_about_one(container, volume, relay, topic):
    rng, user, key = random.Random(7), os.getuid(), volume / "audit.pem"
    settings, logged = {"topic": topic, "relays": relay.url}, defaultdict(list)
    kinds = ["key", "relays", "topic", "modes", "key" if os.geteuid() else "user"]

    def log(*texts, **more):
        logged[settings["topic"]] += texts
        return container(user, texts=texts, **settings, **more)

    def unstored():
        stored = {name: texts_in(relay, name) for name in logged}
        assert all(len(set(each)) == len(each) for each in stored.values())
        return sum(len(set(texts) - set(stored[name])) for name, texts in logged.items())

    def ship(*words):
        return container(user, words=["logs", "ship", *words, "--gateway", settings["relays"]])

    for number, kind in enumerate(rng.sample(kinds * 4, 20)):
        assert log(f"{number} a", f"{number} b", outage=True)[0] == -9
        user = 50_000 + number if kind == "user" else user
        redeploy(kind, settings, volume, user)

        code, output = log(f"{number} c")
        named = NAMED.findall(output)
        assert (code, sum(int(count) for count, _ in named)) == (0, unstored()), output
        if rng.random() < 0.3:
            code, output = ship()
            assert code == bool(unstored()), output
        if rng.random() < 0.3 or number == 19:
            for _, folder in named:
                code, output = ship(folder, "--new-key", key)
                assert code == 0, output
            assert (unstored(), ship()[0]) == (0, 0)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_a_private_spool_of_another_user_is_named_and_root_ships_it(
    container, volume, relay, topic
):
    for each in (volume, *volume.rglob("*")):
        each.chmod(each.stat().st_mode | 0o777 * each.is_dir() * (each.name != "logs-0"))
    settings = {"topic": topic, "relays": relay.url, "key": None}
    ship = ["logs", "ship", "--gateway", relay.url]
    container(50_001, texts=["old"], outage=True, **settings)
    theirs = volume / "luxrelay" / "logs-50001"

    (line,) = container(50_002, texts=["new"], **settings)[1].splitlines()
    assert f"`luxrelay logs ship {theirs}` as its owner or as root" in line
    assert [container(user, words=ship)[0] for user in (50_002, 0)] == [1, 1]
    assert texts_in(relay, topic) == ["new"]

    assert container(0, words=[*ship, theirs])[0] == 0
    assert sorted(texts_in(relay, topic)) == ["new", "old"]
    assert {each.stat().st_uid for each in theirs.rglob("*")} == {50_001}
    assert container(50_002, words=ship)[0] == 0
    assert theirs.with_name(".empty-logs-50001").stat().st_uid == 50_001


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can change its user")
def test_a_user_in_the_volume_s_group_ships_the_spool_of_another(container, volume, relay, topic):
    settings = {"topic": topic, "relays": relay.url, "key": None}
    for user, outage in ((50_001, True), (50_002, False)):
        for each in (volume, *volume.rglob("*")):
            os.chown(each, -1, user)
        redeploy("modes", settings, volume, user)
        output = container(user, texts=[str(user)], outage=outage, **settings)[1]

    ((_, folder),) = NAMED.findall(output)
    assert container(50_002, words=["logs", "ship", folder, "--gateway", relay.url])[0] == 0
    assert sorted(texts_in(relay, topic)) == ["50001", "50002"]


def test_a_user_s_folder_goes_to_other_relays_only_if_typed_and_not_served(
    audit, relay, topic, *, state, monkeypatch, capfd
):
    logger, old = audit(topic, gone := f"127.0.0.1:{held_port()}", wait_s=0)
    logger.info("old")
    (folder,) = state.glob("*/logs*/")
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    monkeypatch.setattr("luxrelay.cli.options.gateway.DEFAULT_GATEWAY", relay.url)
    ship = ["logs", "ship", str(folder)]
    assert (main([*ship, "--gateway", relay.url]), texts_in(relay, topic)) == (0, [])

    old.close()
    assert (main(ship), texts_in(relay, topic)) == (1, [])
    capfd.readouterr()
    assert (main([*ship, "--gateway", relay.url]), texts_in(relay, topic)) == (0, ["old"])
    assert f"{gone}; sending them to" in capfd.readouterr().err


def test_handlers_that_start_together_do_not_name_each_other_s_spools(run, relay, topic):
    code = """
        import time
        from luxrelay import LogHandler
        def start(token, *names):
            return [LogHandler(topic + name, relay.url, token, wait_s=120) for name in names]
        def first():
            for handler in start(lambda: 1 / 0, "a", "b", "c"):
                handler.emit(logging.makeLogRecord({"msg": "old"}))
        in_child(first)
        handlers = start(relay.token, "a", "b")
    """
    (named,) = (x for x in run(program(code)).splitlines() if "wait in" in x)
    as_on_page = named.replace(
        f" 1 log records for {topic}c ", " 100 log records for /audit/1/web "
    )
    assert_shown(as_on_page, page_block("no running handler"))
    assert [texts_in(relay, topic + name) for name in "abc"] == [["old"], ["old"], []]


def test_a_handler_that_logs_nothing_names_a_stranded_spool(audit, relay, topic, capfd, eventually):
    logger, old = audit(topic, f"127.0.0.1:{held_port()}", wait_s=0)
    logger.info("old")
    old.close()
    audit(topic, relay)
    eventually(lambda: f"1 log records for {topic} wait in" in capfd.readouterr().err)


def test_a_batch_of_a_lost_key_is_signed_again_only_if_asked_and_marked(
    run, relay, topic, *, state, tmp_path, monkeypatch, capfd
):
    code = """
        from luxrelay.client.core.lanes.submitter import Submitter
        Submitter.submit = lambda *_, **__: os._exit(0)
        configure(key="key.pem")
        logging.info("old")
    """
    run(program(code))
    (key := tmp_path / "key.pem").unlink()
    create_key_file(key, SigningKey.generate())
    (folder,) = state.glob("*/logs*/*/")
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    ship = ["logs", "ship", "--gateway", relay.url]

    assert main([*ship, str(folder), "--key", str(key)]) == 1
    assert "--new-key" in capfd.readouterr().err
    assert main([*ship, "--new-key", str(key)]) == 1
    assert main([*ship, "--new-key", str(key), str(folder)]) == 0
    assert [(x.text, x.attributes["repeated"]) for x in records_in(relay, topic)] == [
        ("old", "true")
    ]


@pytest.mark.parametrize("emptied", ["spool.json", "spool.*"])
def test_an_empty_description_keeps_no_record_back(
    run, relay, topic, emptied, *, state, monkeypatch, capfd
):
    run(program("configure(relays=relay.url, token=lambda: 1 / 0, wait_s=0.5); logging.info('0')"))
    (folder,) = state.glob("*/logs*/*/")
    for each in folder.glob(emptied):
        each.write_bytes(b"")
    monkeypatch.setenv("LUXRELAY_TOKEN", relay.token)
    ship = ["logs", "ship", "--gateway", relay.url]

    if emptied != "spool.json":
        assert (main(ship), "--topic" in capfd.readouterr().err) == (1, True)
        ship += [str(folder), "--topic", topic]
    assert (main(ship), texts_in(relay, topic)) == (0, ["0"])
