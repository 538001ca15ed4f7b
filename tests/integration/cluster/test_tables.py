"""The newest record of each key outlives the retention, at every relay and for every reader."""

import asyncio
import gzip
import json
import os
import shutil
import signal
import urllib.request
from base64 import b64decode
from contextlib import closing
from pathlib import Path
from random import Random

import pytest

from luxrelay import AsyncClient, Client, connect
from luxrelay.bus import Code
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.record import records_of
from luxrelay.client import Change
from luxrelay.client.core.lanes.submitter import Submitter
from luxrelay.client.values import decode_records
from luxrelay.client.wire import tables
from luxrelay.errors import ClientRefusedError, KeyErasedError, KeyOverwrittenError, PublishError

from .test_erasure_spreads import SECRET, confirmed, data, erase, files_with_secret
from .test_patterns_carried import ROOM, WAIT_S, Relays

pytestmark = pytest.mark.slow
SHIPMENTS = "/fleet/1/shipments"
FULL, FULL_KEYS = "/fleet/1/full", 3000
CHAT = Path(os.environ.get("LUXRELAY_CHAT_FILE", "/nowhere"))


def with_tables(folder, count, eventually):
    relays = Relays(folder, count, eventually)
    relays.edit(r'(?m)^pattern = "/fleet/\*\*"', r"\g<0>\nkeep_latest = true\nttl_ms = 3000")
    relays.edit(r"\[store\]", "[store]\nexpire_interval_ms = 1000")
    small = f'content_topic = "{FULL}"\nkeep_latest = true\nttl_ms = 3000\nquota_bytes = 262144'
    relays.edit(r"\Z", f"\n[[namespace]]\n{small}\n")
    return relays


@pytest.fixture(scope="module")
def two(tmp_path_factory, eventually):
    with closing(with_tables(tmp_path_factory.mktemp("tables") / "both", 2, eventually)) as relays:
        relays.start(1, 2)
        yield relays


@pytest.fixture
def topic(request):
    return f"/fleet/1/{request.node.name[5:30]}"


def texts(relays, *numbers, topic=SHIPMENTS, **options):
    listed = connect([relays.at(each).gateway for each in numbers], relays.token)
    with Client(listed) as client, client.table(topic, **options) as table:
        return {key: each.text for key, each in table.items()}


def await_expiry(relays, *numbers):
    relays.eventually(lambda: not any(relays.holds(each) for each in numbers), WAIT_S)


def test_a_reader_gets_the_newest_values_after_the_retention_and_then_the_changes(two, topic):
    with Client(two.relay(1)) as client:
        for number in range(3000):
            client.send(topic, f"v{number}", key=f"S{number % 700}")
        client.send(topic, "without a key")
        client.delete(topic, key="S1")
        await_expiry(two, 1, 2)
        assert not client.history(topic).messages

        with client.table(topic) as table:
            expected = {f"S{n % 700}": f"v{n}" for n in range(3000) if n % 700 != 1}
            assert {key: each.text for key, each in table.items()} == expected
            assert (table.incomplete, "S1" in table, table.is_erased("S1")) == ("", False, False)
            assert client.get(topic, "S17").text == table["S17"].text == "v2817"
            assert (client.get(topic, "S1"), client.get(topic, "never")) == (None, None)
            assert table["S17"].proof()

            changes = table.changes(WAIT_S)
            client.publish(topic, "new", key="S1")
            assert next(changes) == Change("S1", table["S1"])
            client.delete(topic, key="S2")
            assert next(changes) == Change("S2", None)
        assert list(changes) == []


def test_asyncio_and_plain_http_read_it_too(two, topic):
    async def read():
        async with AsyncClient(two.relay(1)) as client, client.table(topic) as table:
            assert len(table) == 0
            await client.publish(topic, "on", key="a b", attributes={"by": "me"})
            async for change in table.changes(WAIT_S):
                return change.key, (await client.get(topic, "a b")).text
        return None

    assert asyncio.run(read()) == ("a b", "on")
    url = f"http://{two.at(1).gateway}/v1/table/key?topic={topic}&key=a+b"
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {two.token}"})
    with urllib.request.urlopen(request, timeout=WAIT_S) as answer:  # noqa: S310
        value = json.load(answer)["value"]
    assert (b64decode(value["payload"]), value["attributes"]) == (b"on", {"by": "me"})


def test_a_topic_without_the_setting_says_so(two):
    with Client(two.relay(1)) as client:
        for read in (lambda: client.table(ROOM), lambda: client.get(ROOM, "S1")):
            with pytest.raises(ClientRefusedError, match="keep_latest"):
                read()
        with pytest.raises(ClientRefusedError, match="does not carry"):
            client.table("/cars/1/van")


@pytest.mark.parametrize("way", ["overwrites", "deletes"])
def test_a_reader_of_named_senders_gets_an_error_when_another(two, way):
    topic = f"/fleet/1/{way}"
    with Client(two.relay(1)) as writer, Client(two.relay(1)) as outsider:
        named = {"senders": [writer.sender]}
        for key in ("S1", "S2"):
            writer.publish(topic, "first", key=key)
        with writer.table(topic, **named) as table:
            if way == "deletes":
                outsider.delete(topic, "S1")
            else:
                outsider.publish(topic, "forged", key="S1")
            with pytest.raises(KeyOverwrittenError, match="other senders") as raised:
                next(table.changes(WAIT_S))
            assert (raised.value.key, list(table)) == ("S1", ["S2"])
            assert "'S1'" in table.incomplete
            for read in (table.get, table.__getitem__, lambda x: writer.get(topic, x, **named)):
                with pytest.raises(KeyOverwrittenError):
                    read("S1")

            writer.publish(topic, "second", key="S1")
            assert next(table.changes(WAIT_S)).message.text == "second"
            assert table.incomplete == ""


def test_an_id_that_a_stranger_has_used_first_never_leaves_a_stale_value(two, topic):
    with Client(two.relay(1)) as writer, Client(two.relay(1)) as stranger:
        named = {"senders": [writer.sender]}
        stranger.publish(topic, "forged", key="S1", id="2")
        writer.publish(topic, "first", key="S1", id="1")
        with writer.table(topic, **named) as table:
            assert table["S1"].text == "first"
            writer.publish(topic, "second", key="S1", id="2")

            with pytest.raises(KeyOverwrittenError):
                next(table.changes(WAIT_S))
            with pytest.raises(KeyOverwrittenError):
                writer.get(topic, "S1", **named)
            both = [writer.sender, stranger.sender]
            assert {writer.get(topic, "S1", senders=x).text for x in (None, both)} == {"first"}

            writer.publish(topic, "second", key="S1", id="3")
            assert next(table.changes(WAIT_S)).message.text == "second"


def test_no_route_serves_a_replaced_record_after_the_retention(two, topic):
    with Client(two.relay(1), pack=True) as first, Client(two.relay(1)) as second:
        for number in range(100):
            first.send(topic, f"v{number}", key=f"S{number}")
        first.flush()
        second.delete(topic, "S7")
        second.publish(topic, "changed", key="S8")
        await_expiry(two, 1, 2)

    for number in (1, 2):
        with two.relay(number).client() as raw:
            pages = [raw.call(tables.page(topic, "", 0)), raw.call(tables.key(topic, "S9"))]
            entries = [entry for page in pages for entry in page.entries]
            messages = [x for each in entries for x in decode_records(each.message, raw.checks)]
        contents = (x.blob or Excerpt.decode(x.header, x.excerpt) for x in messages)
        served = {record.payload.decode() for each in contents for record in records_of(each)}
        assert served == {"", "changed", *(f"v{n}" for n in range(100) if n not in {7, 8})}


def test_changes_and_deletions_pass_the_new_keys_that_a_full_table_refuses(two, monkeypatch):
    def keys_at(number):
        with Client(two.relay(number)) as reader, reader.table(FULL) as table:
            return len(table)

    both = connect([two.at(each).gateway for each in (1, 2)], two.token)
    with Client(both, pack=True) as client:
        # Each key takes more room in the table than in the log.
        for number in range(FULL_KEYS):
            client.send(FULL, "old", key=f"S{number}")
        client.flush()
        # However the keys fall into packs, they fill less than the table, and with this value more.
        client.publish(FULL, Random(1).randbytes(80_000), key="large")
        two.eventually(lambda: keys_at(1) == keys_at(2) == FULL_KEYS + 1, WAIT_S)
        with pytest.raises(PublishError, match="table is full") as raised:
            client.publish(FULL, "refused", key="new")
        assert raised.value.verdict_code == Code.TABLE_FULL
        client.delete(FULL, "never written")

        requests, submit = [], Submitter.submit
        monkeypatch.setattr(Submitter, "submit", lambda *x: requests.append(x) or submit(*x))
        new = [f"new {number}" for number in range(100)]
        for key in (new[0], "S1", *new[1:], "S2"):
            client.send(FULL, "packed", key=key)
        with pytest.raises(PublishError, match="table is full") as raised:
            client.flush()
        assert [each["key"] for each in raised.value.options] == new
        assert len(requests) < 50
        client.delete(FULL, "S3")
        found = [client.get(FULL, each) for each in ("new 1", "S1", "S2", "S3")]
        assert [each and each.text for each in found] == [None, "packed", "packed", None]


def test_get_leaves_a_frozen_relay(two, topic, caplog):
    both = connect([two.at(each).gateway for each in (1, 2)], two.token, failover_s=0.5)
    with Client(both, replicas=2) as client:
        client.publish(topic, "loaded", key="S1")
        os.kill(two.at(1).pid, signal.SIGSTOP)
        try:
            assert [client.get(topic, "S1").text for _ in range(2)] == ["loaded"] * 2
        finally:
            os.kill(two.at(1).pid, signal.SIGCONT)
    assert f"continuing at {two.at(2).gateway}" in caplog.text


def test_a_loop_can_look_up_its_key_although_that_is_deleted(two, topic):
    with Client(two.relay(1)) as client:
        for key in "abc":
            client.publish(topic, key, key=key)
        with client.table(topic) as table:
            assert dict(table) == {**table} == dict(table.items())
            listed = list(table.keys())
            for key in table:
                for each in "abc":
                    client.delete(topic, each)
                two.eventually(lambda: not table, WAIT_S)
                assert (table[key].text, key in table) == ("a", False)
            for key in listed:
                with pytest.raises(KeyError):
                    table[key]


def test_an_erased_key_leaves_no_byte_and_uncovers_nothing(two, topic):
    with Client(two.relay(1), pack=True) as client, client.table(topic) as table:
        with Client(two.relay(1)) as other:
            older = other.publish(topic, "older", key="by id")
        for key in ("by key", "by id", "stays"):
            client.send(topic, b"kept" if key == "stays" else SECRET, key=key)
        client.flush()
        await_expiry(two, 1, 2)
        client.publish(topic, SECRET, key="by key")
        assert older.stored
        assert files_with_secret(two)

        assert "no message for nobody" in erase(two, "--topic", topic, "--record-key=nobody").stderr
        confirmed(two, "--topic", topic, "--record-key", "by key")
        done = confirmed(two, "--message", client.get(topic, "by id").header.content_id.hex())
        assert (done["records"], files_with_secret(two)) == (1, [])

        two.eventually(lambda: set(table) == {"stays"}, WAIT_S)
        assert {x.key for x in table.changes(0.1) if x.erased} == {"by key", "by id"}
        for key in ("by key", "by id"):
            with pytest.raises(KeyErasedError):
                client.get(topic, key, senders=[other.sender])
        client.publish(topic, "again", key="by key")
        assert texts(two, 1, topic=topic) == {"stays": "kept", "by key": "again"}


@pytest.mark.long
def test_a_wiped_or_restored_relay_has_the_table_when_it_is_ready(tmp_path, eventually):
    with closing(with_tables(tmp_path / "cluster", 2, eventually)) as relays:
        relays.start(1, 2)
        with Client(relays.relay(1), replicas=2) as client:
            for key in ("changed", "deleted", "stays"):
                client.publish(SHIPMENTS, "old", key=key)
        relays.kill(2)
        shutil.copytree(data(relays, 2), tmp_path / "backup")
        with Client(relays.relay(1), replicas=1) as client:
            client.publish(SHIPMENTS, "new", key="changed")
            client.delete(SHIPMENTS, key="deleted")
            # While a peer is away, what has expired is only hidden.
            eventually(lambda: not client.history(SHIPMENTS).messages, WAIT_S)
        expected = {"changed": "new", "stays": "old"}

        relays.start(2)
        assert texts(relays, 2) == expected
        relays.destroy(1)
        relays.start(1)
        assert texts(relays, 1) == expected
        relays.destroy(2)
        shutil.copytree(tmp_path / "backup", data(relays, 2))
        relays.start(2)
        assert texts(relays, 2) == texts(relays, 1, 2) == expected


@pytest.mark.long
@pytest.mark.skipif(not CHAT.is_file(), reason="LUXRELAY_CHAT_FILE names no file")
def test_the_last_line_of_each_author_outlives_a_real_chat(two, topic):
    with gzip.open(CHAT, "rt") as file, Client(two.relay(1)) as client:
        last = {}
        for line in map(json.loads, file):
            client.send(topic, line["text"], key=line["sender"])
            last[line["sender"]] = line["text"]
    await_expiry(two, 1, 2)
    assert len(last) == 17_526
    assert texts(two, 1, topic=topic) == last
    two.eventually(lambda: texts(two, 2, topic=topic) == last, WAIT_S, every_s=1)
