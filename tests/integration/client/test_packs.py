"""Packs through a real relay, which needs to know nothing of them."""

import gc
import json
import threading

import pytest

from luxrelay import Client, DeadLetter
from luxrelay.bus.records.fields import encode_fields
from luxrelay.client import PublisherConfig
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.client.core.message import MessageSource

from .conftest import PATIENCE_S, ROOM
from .test_get_started import begin, run

__all__ = ["begin", "run"]
pytestmark = pytest.mark.slow


def test_threads_send_records_and_a_reader_gets_each_in_order(relay, topic, caplog):
    def send(name):
        for number in range(5000):
            client.send(topic, str(number), attributes={"by": name})

    with Client(relay, pack=True) as client:
        threads = [threading.Thread(target=send, args=[name]) for name in "ab"]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        client.flush()
        got, sequences = {"a": [], "b": []}, set()
        with client.subscribe(topic) as subscription:
            while sum(map(len, got.values())) < 10_000:
                message = subscription.receive(PATIENCE_S)
                sequences.add(message.header.seq)
                for record in message.records:
                    got[record.attributes["by"]].append(int(record.text))
        assert client.stats.stored == 10_000
    assert got["a"] == got["b"] == list(range(5000))
    assert len(sequences) < 5000
    assert message.proof()
    assert "as one payload" not in caplog.text


def test_a_reader_frees_the_records_of_the_packs_that_it_has_handled(relay, topic):
    config = PublisherConfig(queue_bytes_max=1000)
    with Client(relay, pack=True, config=config) as client:
        client.send_arrow(topic, {"payload": ["x"] * 200})
        client.flush()
        with client.subscribe(topic) as subscription:
            for _ in range(20):
                for _ in range(10):
                    subscription.receive(PATIENCE_S)
                sources = (x for x in gc.get_objects() if type(x) is MessageSource)
                assert sum(x.topic == topic and bool(x._payloads) for x in sources) <= 2


@pytest.mark.parametrize("packs", [True, False])
def test_a_dead_letter_gives_the_records_of_its_job(relay, topic, packs):
    with Client(relay, pack=packs) as client:
        client.send(topic, "job", attributes={"n": "1"})
        client.subscribe(topic, group="g").receive(PATIENCE_S).reject()
        letter = client.subscribe(f"{topic}/dead-letters").receive(PATIENCE_S)
    (record,) = DeadLetter.decode(letter.payload).records
    assert (record.text, record.attributes, record.index) == ("job", {"n": "1"}, 0)


def test_records_with_kzg_commitments_stay_plain():
    with Client("127.0.0.1:1", lazy=True, pack=True, kzg=True) as client:
        assert client._inner._wrapper.queued(b"one", None, None, None, 0) == b"one"


def test_the_commands_write_and_print_records(run, begin):
    begin(["dev", "--port", "0"], "dev.log", "ready;")
    assert json.loads(run("pub", ROOM, "--pack", "--json", "--attribute", "a=1", "one"))["stored"]
    run("pub", ROOM, "two")
    lines = [json.loads(x) for x in run("sub", ROOM, "--count", "2", "--json").splitlines()]
    assert [(x.get("index"), x["attributes"]) for x in lines] == [(0, {"a": "1"}), (None, {})]
    assert run("sub", ROOM, "--count", "2").split() == ["one", "two"]


def test_a_record_that_fails_its_program_is_a_dead_letter_and_a_retry_alone(
    run, begin, tmp_path, eventually
):
    begin(["dev", "--port", "0"], "dev.log", "ready;")
    cells = [b"", encode_fields({"n": "1"}), b""]
    with Client(pack=True) as publisher:
        publisher._send_records(ROOM, PendingRecords([b"a", b"bad", b"c"], cells))
    script = 'x=$(cat); echo "$x $JOB_ATTRIBUTES $JOB_ID" >> "$0"; [ "$x" != bad ]'
    words = ["group", "work", ROOM, "g", "--max-attempts", "1", "--", "sh", "-c", script]
    begin([*words, str(seen := tmp_path / "seen")], "work.log", "exit code 1")
    run("sub", f"{ROOM}/dead-letters", "--count", "1")
    (letter,) = json.loads(run("group", "dead-letters", ROOM, "--json"))
    assert (letter["payload"], letter["index"], letter["proven"]) == ("YmFk", 1, True)
    eventually(lambda: len(seen.read_text().splitlines()) == 3)
    run("group", "retry", ROOM, letter["id"])
    eventually(lambda: len(seen.read_text().splitlines()) == 4)
    jobs, ids = zip(*(line.split(" 0x") for line in seen.read_text().splitlines()), strict=True)
    assert jobs == ("a {}", 'bad {"n": "1"}', "c {}", 'bad {"n": "1"}')
    assert (len(set(ids)), ids[1]) == (3, letter["id"])


@pytest.mark.usefixtures("run")
def test_with_generated_files_a_loop_of_send_is_packed_and_read_as_records(begin):
    begin(["dev", "--port", "0"], "dev.log", "ready;")
    orders = [b"order %d" % number for number in range(10_000)]
    with Client() as client:
        for order in orders[:100]:
            client.send(ROOM, order)
        client.flush()
        assert client.stats.last_seq == 100
        for order in orders[100:]:
            client.send(ROOM, order)
        client.flush()
        with client.subscribe(ROOM) as subscription:
            messages = [subscription.receive(PATIENCE_S) for _ in orders]
    assert [each.payload for each in messages] == orders
    assert len({each.header.content_id for each in messages}) == client.stats.stored == len(orders)
    assert client.stats.last_seq < len(orders) / 2
