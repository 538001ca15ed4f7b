"""Readers get the records of a pack one by one, each with its own id, cursor and position."""

import errno
import json
import mmap
import os
import signal
import subprocess
import sys
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from urllib.request import urlopen

import anyio
import pytest
from packed import signed_pack  # in tests/support

from luxrelay import AsyncClient, Client, LaneSigner, Last, SigningKey
from luxrelay.base.os.files import DISK
from luxrelay.bus import topic_namespace
from luxrelay.bus.inclusion import MessageProof
from luxrelay.cli.main import main
from luxrelay.client import SubscriberConfig
from luxrelay.client.state import position_log
from luxrelay.node.folder import read_runtime

from .conftest import PATIENCE_S, now_ms, numbered
from .test_interrupts import LINES, interrupted_at

pytestmark = pytest.mark.slow


def fill(relay, topic, *sizes):
    """Publish packs of some sizes, or for 1 a plain message; return all payloads."""
    key, payloads = SigningKey.generate(), numbered(sum(sizes))
    signer, time_ms, made, at = LaneSigner(key, topic_namespace(topic)), now_ms(), [], 0
    for size in sizes:
        own, at = payloads[at : at + size], at + size
        plain = size == 1
        made.append(
            signer.sign(own[0], time_ms) if plain else signed_pack(signer, *own, time_ms=time_ms)
        )
    with relay.client() as client:
        client.publish(made)
    return payloads


def read(subscriber, count):
    return [subscriber.receive(PATIENCE_S).payload for _ in range(count)]


def after_a_kill(relay, topic, file):
    """Return what a run would get first if this process were killed now."""
    (copy := file.with_name("copy")).write_bytes(file.read_bytes())
    with Client(relay) as client, client.subscribe(topic, position=copy) as subscriber:
        return subscriber.receive(PATIENCE_S).payload


def test_records_have_their_own_ids_and_proofs(relay, topic):
    payloads = fill(relay, topic, 3, 1, 4)
    with Client(relay) as client, client.subscribe(topic) as subscriber:
        messages = [next(subscriber) for _ in payloads]
    assert [record.payload for each in messages for record in each.records] == payloads
    assert len({each.header.content_id for each in messages}) == len(payloads)
    assert [each.cursor for each in messages] == sorted({each.cursor for each in messages})
    proof = messages[1].proof()
    assert MessageProof.decode(proof).record.payload == payloads[1]
    assert payloads[0] not in proof
    assert payloads[0] in MessageProof.decode(messages[1].proof(whole_pack=True)).blob


def test_the_metrics_count_records(relay, topic, module_node):
    names = 'records_stored_total{door="publish"}', "store_records", "gateway_messages_told_total"

    def figures():
        address = read_runtime(module_node.folder / "data").http
        with urlopen(f"http://{address}/metrics", timeout=PATIENCE_S) as answer:
            values = dict(x.rsplit(" ", 1) for x in answer.read().decode().splitlines())
        return [float(values[f"luxrelay_{each}"]) for each in names]

    before, payloads = figures(), fill(relay, topic, 1, 300, 200)
    with Client(relay) as client, client.subscribe(topic) as subscriber:
        assert read(subscriber, 501) == payloads

    assert [x - y for x, y in zip(figures(), before, strict=True)] == [501] * 3


def refuse(*_):
    raise OSError(errno.ENOSPC, "the file system refuses")


@pytest.mark.parametrize(
    ("every", "way"), [(1, "mapped"), (3, "mapped"), (1, "written"), (1, "appended")]
)
def test_a_kill_repeats_only_the_record_in_hand(relay, topic, tmp_path, monkeypatch, *, every, way):
    monkeypatch.setattr(position_log, "overwrites_in_place", lambda _: way != "written")
    if way == "appended":
        real = mmap.mmap
        # Only a file system refuses, so anonymous memory can still be mapped.
        monkeypatch.setattr(
            mmap, "mmap", lambda fd, *x, **y: (real if fd < 0 else refuse)(fd, *x, **y)
        )
    file, config = tmp_path / "position", SubscriberConfig(save_every=every)
    payloads = fill(relay, topic, 3, 2, 3)
    with Client(relay) as client, client.subscribe(topic, position=file, config=config) as reader:
        for payload in payloads:
            assert next(reader).payload == payload
            assert after_a_kill(relay, topic, file) == payload


def test_a_full_disk_that_copies_on_write_raises_no_signal(relay, topic, tmp_path, monkeypatch):
    payloads, file, refused = fill(relay, topic, 4), tmp_path / "position", []
    monkeypatch.setattr(position_log, "overwrites_in_place", lambda _: False)
    monkeypatch.setattr(os, "pwrite", lambda *x: refused.append(x) or refuse())
    with Client(relay) as client, client.subscribe(topic, position=file) as reader:
        assert read(reader, 3) == payloads[:3]
        reader.ack()
        assert after_a_kill(relay, topic, file) == payloads[3]
    assert refused


KILLED = """
import os, sys
from luxrelay import Client, connect
for message in Client(connect(*sys.argv[2:4])).subscribe(sys.argv[1], position=sys.argv[4]):
    if message.text == "n0750":
        os.kill(os.getpid(), 9)
"""


def test_a_killed_process_goes_on_inside_its_pack(relay, topic, tmp_path):
    payloads, file = fill(relay, topic, 500, 500, 500), tmp_path / "position"
    words = [sys.executable, "-c", KILLED, topic, relay.url, relay.token, file]
    assert subprocess.run(words, check=False, timeout=PATIENCE_S).returncode == -signal.SIGKILL
    with Client(relay) as client, client.subscribe(topic, position=file) as subscriber:
        assert read(subscriber, 750) == payloads[750:]
    assert json.loads(file.read_bytes())["packs"] == {}


def test_the_position_waits_at_the_first_record_that_is_not_acknowledged(relay, topic, tmp_path):
    payloads, file = fill(relay, topic, 4, 1, 4), tmp_path / "position"
    with Client(relay) as client, client.subscribe(topic, position=file, ack="explicit") as reader:
        messages = [next(reader) for _ in range(7)]
        for acknowledged, first in (([0, 2], 1), ([1, 4, 5], 3), ([3], 6)):
            for each in acknowledged:
                messages[each].ack(wait=True)
            assert after_a_kill(relay, topic, file) == payloads[first]
        reader.ack()
        assert after_a_kill(relay, topic, file) == payloads[7]


@pytest.mark.parametrize("ack", ["next", "explicit"])
def test_an_interrupt_at_any_line_costs_no_record(relay, topic, tmp_path, ack):
    payloads, got, raised = fill(relay, topic, *[2, 3, 1, 16] * 60), [], []
    assert len(payloads) > 2 * 4 * LINES  # or the loop would wait for ever
    file = tmp_path / "position"
    with Client(relay) as client, client.subscribe(topic, position=file, ack=ack) as subscriber:
        for line in [*range(3 * LINES), *range(LINES)]:
            with interrupted_at(line, raised):
                got.append(next(subscriber).payload)
            got.append(next(subscriber).payload)
        subscriber.ack()
        assert after_a_kill(relay, topic, file) == payloads[len(got)]
    assert len(raised) > 20
    assert got == payloads[: len(got)]


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_a_task_gets_records_and_resumes_among_them(relay, topic, tmp_path, backend):
    async def take(count):
        async with (
            AsyncClient(relay) as client,
            client.subscribe(topic, position=tmp_path / "position") as subscriber,
        ):
            found = []
            async for message in subscriber:
                found.append(message.payload)
                if len(found) == count:
                    break
            return found

    payloads = fill(relay, topic, 300, 1, 300)
    parts = [anyio.run(take, count, backend=backend) for count in (7, 293, 301)]
    assert [each for part in parts for each in part] == payloads


def test_threads_share_the_records_of_a_pack(relay, topic):
    payloads = fill(relay, topic, *[50] * 40)
    with Client(relay) as client, client.subscribe(topic) as reader, ThreadPoolExecutor(4) as pool:
        parts = list(pool.map(read, [reader] * 4, [500] * 4))
    assert sorted(each for part in parts for each in part) == payloads


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_takes_no_record(relay, topic):
    fill(relay, topic, 3)
    with Client(relay) as client, client.subscribe(topic) as subscriber:
        next(subscriber)
        if not (pid := os.fork()):
            try:
                next(subscriber)
            finally:
                os._exit(sys.exception() is None)
        assert os.waitpid(pid, 0)[1] == 0


def test_a_record_costs_a_few_calls_and_no_write(relay, topic, tmp_path, monkeypatch):
    fill(relay, topic, 1000)
    monkeypatch.setattr(position_log, "overwrites_in_place", lambda _: True)
    calls, writes, write = [], [], DISK.write
    with Client(relay) as client, client.subscribe(topic, position=tmp_path / "p") as subscriber:
        next(subscriber)
        monkeypatch.setattr(DISK, "write", lambda *x: writes.append(x) or write(*x))
        sys.setprofile(lambda _, event, __: event in {"call", "c_call"} and calls.append(event))
        try:
            for message in subscriber:
                if message.payload == b"n0999":
                    break
        finally:
            sys.setprofile(None)
        assert not writes
    assert len(calls) <= 5.1 * 1000


@pytest.mark.parametrize("count", [1, 4, 5, 6, 9, 50])
def test_last_counts_records_also_after_a_restart(relay, topic, tmp_path, count):
    wanted = fill(relay, topic, 5, 1, 4)[-count:]
    options = {"start": Last(count), "position": tmp_path / "position"}
    with Client(relay) as client:
        client.subscribe(topic, **options).close()
        with client.subscribe(topic, **options) as subscriber:
            assert read(subscriber, len(wanted)) == wanted


@pytest.mark.parametrize("limit", [1, 3, 4, 7, 50])
def test_pages_of_history_are_cut_inside_packs(relay, topic, limit):
    payloads, pages, cursor = fill(relay, topic, 5, 1, 4, 4), [], None
    with Client(relay) as client:
        while not pages or cursor:
            pages.insert(0, page := client.history(topic, limit=limit, before=cursor))
            cursor = page.cursor
        messages = [each for page in pages for each in page]
        older = client.history(topic, before=messages[8].cursor)
    assert [each.payload for each in messages] == payloads
    assert {len(each) for each in pages[1:]} <= {limit}
    assert [each.payload for each in older] == payloads[:8]


def test_query_lists_records_up_to_the_end_of_a_pack(relay, topic, module_node, capsys):
    payloads = fill(relay, topic, 2, 1, 3, 2)
    with Client(relay) as client:
        messages = client.history(topic).messages[:6]
    sync, lane = read_runtime(module_node.folder / "data").sync, messages[0].header.namespace_id
    query = ["query", "--relay", sync, "--namespace", lane.hex(), "--limit", "4"]
    assert main([*query, "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)["messages"]
    assert [bytes.fromhex(each["blob"][2:]) for each in shown] == payloads[:6]
    assert [(x["index"], x["contentId"]) for x in shown if "index" in x] == [
        (x.index, f"0x{x.header.content_id.hex()}") for x in messages if x.packed
    ]
    assert main(query) == 0
    printed = capsys.readouterr().out
    assert [printed.count(each.decode()) for each in payloads] == [1] * 6 + [0] * 2


def get(relay, target, body=None):
    headers = {"Authorization": f"Bearer {relay.token}", "Content-Type": "application/json"}
    with closing(HTTPConnection(relay.url, timeout=PATIENCE_S)) as connection:
        connection.request("POST" if body else "GET", target, body, headers)
        return connection.getresponse().read()


def event_stream(relay, query, body=None):
    return [*map(json.loads, get(relay, f"/v1/events?follow=false&{query}", body).splitlines())]


def events(*request):
    return [each for each in event_stream(*request) if each["type"] in {"subscribed", "message"}]


def payloads_of(found):
    return [b64decode(each["blob"]) for each in found if each["type"] == "message"]


def test_a_relay_ends_a_page_with_the_pack_that_reaches_the_limit(relay, topic):
    fill(relay, topic, 5, 1, 4, 4)
    page = json.loads(get(relay, f"/v1/history?topic={topic}&limit=5"))
    assert (len(page["messages"]), page["hasMore"]) == (2, True)


def test_a_relay_takes_the_cursor_of_a_record(relay, topic):
    fill(relay, topic, 2, 1, 2, 2)
    with Client(relay) as client:
        cursors = [each.cursor for each in client.history(topic)]
    pages = [json.loads(get(relay, f"/v1/history?topic={topic}&before={x}")) for x in cursors]
    assert [len(each["messages"]) for each in pages] == [0, 1, 1, 2, 3, 3, 4]


@pytest.mark.parametrize("start", ["after=0", "last=7"])
def test_an_event_stream_resumes_after_any_record(relay, topic, start):
    payloads = fill(relay, topic, 4, 1, 3)[start == "last=7" :]
    found = events(relay, f"topic={topic}&{start}")
    assert payloads_of(found) == payloads
    with Client(relay) as client:
        ids = [f"0x{each.header.content_id.hex()}" for each in client.history(topic)]
    assert [each["contentId"] for each in found[1:]] == ids[-len(payloads) :]
    for count, event in enumerate(found):
        resumed = events(relay, f"topic={topic}&resume={event['id']}")
        assert payloads_of(resumed) == payloads[count:]
        again = events(relay, f"topic={topic}&resume={resumed[0]['id']}")
        assert payloads_of(again) == payloads[count:]


def test_a_prefix_selects_records(relay, topic):
    payloads = fill(relay, topic, 8, 4, 1, 10)
    named = {"type": "subscribe", "namespaces": [topic_namespace(topic).hex()]}
    body = json.dumps(named | {"payloadPrefix": b"n001".hex()}).encode()
    assert payloads_of(events(relay, "format=ndjson", body)) == payloads[10:20]
