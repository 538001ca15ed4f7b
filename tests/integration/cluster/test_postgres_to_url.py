"""A feed from PostgreSQL through three relays to an HTTP server, set up as the two guides say.

``LUXRELAY_CHAT_FILE`` names the chat messages, whose authors are the keys, and
``LUXRELAY_CHAT_LINES`` limits them. ``LUXRELAY_OUTAGE_S`` is how long their receiver is down.
"""

import json
import os
import shlex
import signal
import subprocess
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from itertools import islice

import psycopg
import pytest
from forked import ForkedCommand, run_command
from postgres import INITDB, postgres_server
from tests.history.relays import wait_for
from webhook_receiver import WebhookReceiver

from luxrelay import Client, connect

from ..manual.output import ROOT  # noqa: TID252  the tests are no package
from ..manual.test_docs_commands import blocks, typed  # noqa: TID252
from .test_group_keys import CHAT, DirectCluster, chat, generated

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(INITDB is None, reason="PostgreSQL is not installed"),
]
OUTBOX, WEBHOOKS = "docs/how-to/postgres-outbox.md", "docs/how-to/webhooks.md"
TOPIC = "/shop/1/orders"
INSERT = "INSERT INTO outbox (key, payload) VALUES (%s, %s)"


class Feed:
    """The database, the relays, the receiver and the processes between them."""

    def __init__(self, folder, stack):
        self._folder, self._stack = folder, stack
        self._url = stack.enter_context(postgres_server())
        self.database = self.session(autocommit=True)
        self.database.execute(blocks(OUTBOX, "sql")[0])
        self.cluster = DirectCluster(folder / "cluster", [TOPIC, f"{TOPIC}/dead-letters"])
        stack.enter_context(closing(self.cluster)).start()
        relays = ",".join(each.url for each in self.cluster.relays)
        self.client = stack.enter_context(Client(connect(relays, self.cluster.token)))
        token = folder / "cluster/app.token"
        for words in ("add", "feed", relays, "--token-file", token), ("use", "feed"):
            assert run_command("context", *words).returncode == 0
        subprocess.run(["/bin/sh", "-c", typed(WEBHOOKS)[0]], cwd=folder, check=True)
        secret = (folder / "webhook.secret").read_text().strip()
        self.receiver = stack.enter_context(closing(WebhookReceiver(secret)))
        self.receiver.start()

    def session(self, **options):
        return self._stack.enter_context(closing(psycopg.connect(self._url, **options)))

    def start_worker(self):
        line = typed(WEBHOOKS)[1].replace("https://partner.example/orders", self.receiver.url)
        words = shlex.split(line.replace("webhook.secret", str(self._folder / "webhook.secret")))
        self._end_later(ForkedCommand(words[1:], self._folder / "log", dict(os.environ)))

    def start_publisher(self, silence_s=90):
        source = (ROOT / "examples/postgres_outbox.py").read_text()
        source = source.replace("SILENCE_S = 90", f"SILENCE_S = {silence_s}")
        line = [sys.executable, "-c", source, self._url]
        return self._end_later(subprocess.Popen(line, cwd=self._folder))

    def _end_later(self, process):
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        return process

    def count(self, rows):
        return self.database.execute(f"SELECT count(*) FROM {rows}").fetchone()[0]  # noqa: S608

    def kill_before_its_delete(self, publisher):
        """Kill a publisher whose batch is stored and not deleted; return the one that stood by."""
        blocker = self.session()
        blocker.execute("LOCK outbox IN SHARE MODE")
        waiting = "pg_locks WHERE NOT granted AND locktype = 'relation'"
        wait_for(lambda: self.count(waiting), "a stored batch")
        standby = self.start_publisher()
        # Without a snapshot, which would hold back VACUUM in the whole database.
        idle = "pg_stat_activity WHERE query ~ 'advisory_[l]ock' AND backend_xmin IS NULL"
        wait_for(lambda: self.count(idle), "a publisher that stands by")
        assert self.count(waiting) == 1
        publisher.kill()
        # The server would carry out the statement although its client is gone.
        self.database.execute(f"SELECT pg_terminate_backend(pid, 60000) FROM {waiting}")  # noqa: S608
        blocker.close()
        return standby

    def bodies(self):
        return [each.body.decode() for each in self.receiver.requests]

    def group(self):
        (group,) = self.cluster.relays[0].get("/v1/groups")["groups"]
        return group

    def warnings(self):
        return {each["check"] for relay in self.cluster.relays for each in relay.health()[1]}


@pytest.fixture
def feed(tmp_path, monkeypatch):
    for name in "XDG_CONFIG_HOME", "XDG_STATE_HOME":
        monkeypatch.setenv(name, str(tmp_path / name))
    with ExitStack() as stack:
        yield Feed(tmp_path, stack)


def test_a_late_commit_is_published_and_a_key_keeps_the_order_of_its_commits(feed):
    feed.database.execute("CREATE TABLE orders AS SELECT 'order-17' AS name, 'new' AS status")
    feed.start_worker()
    feed.start_publisher()
    slow = feed.session()
    slow.execute("UPDATE orders SET status = 'packed'")
    slow.execute(INSERT, ["order-17", "first number"])
    feed.database.execute(INSERT, ["order-18", "second number"])
    wait_for(feed.bodies, "the later number")

    rival = feed.session(autocommit=True)
    rival.pgconn.send_query(blocks(OUTBOX, "sql")[1].encode())
    wait_for(lambda: feed.count("pg_locks WHERE NOT granted"), "the wait for the row")
    slow.commit()
    wait_for(lambda: len(feed.bodies()) == 3, "both changes")
    feed.database.execute(INSERT, ["order-17", None])
    wait_for(lambda: len(feed.bodies()) == 4, "the deletion")

    assert feed.bodies() == ["second number", "first number", '{"status": "paid"}', "null"]
    assert feed.receiver.requests[-1].text("deleted") == "true"
    for row in ("", "{}"), ("é" * 513, "{}"), ("order-17", "x" * 100_001):
        with pytest.raises(psycopg.errors.CheckViolation):
            feed.database.execute(INSERT, row)


def test_a_frozen_publisher_publishes_nothing_after_its_successor(feed):
    frozen = feed.start_publisher(silence_s=10)
    blocker = feed.session()
    blocker.execute("LOCK outbox")
    blocker.execute(INSERT, ["order-17", "paid"])
    wait_for(lambda: feed.count("pg_locks WHERE NOT granted"), "the query for a batch")
    frozen.send_signal(signal.SIGSTOP)
    blocker.commit()  # the row waits in the frozen publisher's socket
    feed.database.execute(INSERT, ["order-17", "shipped"])
    feed.start_publisher()
    wait_for(lambda: not feed.count("outbox"), "the successor")
    feed.database.execute(INSERT, ["order-17", "delivered"])
    wait_for(lambda: not feed.count("outbox"), "the newest change")
    frozen.send_signal(signal.SIGCONT)
    frozen.wait(180)

    def changes():
        return [each.text for each in feed.client.history(TOPIC, key="order-17")]

    wait_for(lambda: "delivered" in changes(), "the history")
    assert changes() == ["paid", "shipped", "delivered"]


def test_what_is_erased_during_a_pause_is_not_posted(feed, tmp_path):
    is_erased = False
    feed.receiver.answer = lambda _: (200 if is_erased else 503, {"Retry-After": "1"})
    for key in "ann", "bob":
        feed.client.publish(TOPIC, key, key=key)
    feed.start_worker()
    wait_for(lambda: set(feed.bodies()) == {"ann", "bob"}, "both jobs")
    words = "--key", tmp_path / "cluster/erase.key", "--topic", TOPIC, "--record-key", "ann"
    erasing = run_command("erase", *words, "--yes")
    assert erasing.returncode == 0, erasing.stderr

    def wait_for_requests(count):
        before = len(feed.bodies())
        wait_for(lambda: len(feed.bodies()) >= before + count, "further requests")

    wait_for_requests(2)  # one may have been under way
    before = len(feed.bodies())
    wait_for_requests(3)
    is_erased = True
    wait_for(lambda: feed.group()["lag"] == 0, "the other job")
    assert set(feed.bodies()[before:]) == {"bob"}


def test_a_retried_job_keeps_its_id_and_its_place(feed):
    feed.receiver.answer = lambda _: (422, {})
    for text in "refused", "later":
        feed.client.publish(TOPIC, text, key="order-17")
    feed.start_worker()
    wait_for(feed.bodies, "the first job")
    wait_for(lambda: feed.group()["parkedKeys"], "the parked key")
    statuses = [503]
    feed.receiver.answer = lambda _: (statuses.pop() if statuses else 200, {})
    retry = run_command("group", "retry", TOPIC, "--record-key", "order-17")
    assert retry.returncode == 0, retry.stderr
    wait_for(lambda: "later" in feed.bodies(), "the later job")

    assert feed.bodies() == ["refused"] * 3 + ["later"]
    assert len({each.id for each in feed.receiver.requests}) == 2


def chat_lines():
    return list(islice(chat(), int(os.environ.get("LUXRELAY_CHAT_LINES", "1000000"))))


@pytest.mark.parametrize(
    ("source", "outage_s"),
    [
        pytest.param(lambda: 3 * generated(), 5, id="generated"),
        pytest.param(
            chat_lines,
            int(os.environ.get("LUXRELAY_OUTAGE_S", "300")),
            marks=pytest.mark.skipif(not CHAT.is_file(), reason="LUXRELAY_CHAT_FILE names no file"),
            id="chat",
        ),
    ],
)
def test_each_key_arrives_whole_and_in_order(feed, source, outage_s):
    rows = [(key, json.dumps([number, text])) for number, (key, text) in enumerate(source())]
    patience_s = 180 + len(rows) // 50
    with feed.database.cursor().copy("COPY outbox (key, payload) FROM STDIN") as copy:
        for row in rows:
            copy.write_row(row)
    requests = feed.receiver.requests
    feed.start_worker()

    publisher = feed.start_publisher()
    for _ in range(2):
        publisher = feed.kill_before_its_delete(publisher)
    wait_for(lambda: feed.count("outbox") < len(rows), "a deleted batch", every_s=0.01)
    feed.start_publisher()
    publisher.kill()  # this one at some point of a batch
    feed.start_publisher()

    wait_for(lambda: len(requests) > len(rows) // 3, "a third", patience_s, 0.01)
    # It goes down with requests that it has handled and not answered, so those are repeated.
    feed.receiver.answer = lambda _: feed.receiver.hang_up() or (200, {})
    before = len(requests)
    wait_for(lambda: len(requests) > before, "a lost answer")
    feed.receiver.close()
    time.sleep(outage_s)
    wait_for(lambda: "group-paused" in feed.warnings(), "a warning")
    feed.receiver.answer = lambda _: (200, {})
    feed.receiver.start()
    wait_for(lambda: not feed.count("outbox"), "an empty outbox", patience_s)
    wait_for(lambda: len({x.body for x in requests[:]}) == len(rows), "all lines", patience_s, 2)
    wait_for(lambda: feed.group()["lag"] == 0, "the acknowledgements")

    expected, arrived, ids = defaultdict(list), defaultdict(list), defaultdict(set)
    for key, payload in rows:
        expected[key].append(payload)
    for each in requests:
        ids[each.body].add(each.id)
        lines = arrived[each.text("key")]
        if lines[-1:] != [each.body.decode()]:  # a repeat follows its original at once
            lines.append(each.body.decode())
    assert arrived == expected
    assert {len(each) for each in ids.values()} == {1}
    assert len({each.id for each in requests}) == len(rows) < len(requests)
    assert (feed.group()["deadLettered"], feed.group()["parkedKeys"]) == (0, 0)
    assert feed.warnings().isdisjoint({"group-overdue", "group-parked"})
    (stored,) = (each.messages for each in feed.client.topics() if each.name == TOPIC)
    assert stored >= len(rows) + 2000  # each killed publisher's batch was published again
    print(f"{len(rows)} lines, {len(expected)} keys, {len(requests)} requests, {stored} stored")
