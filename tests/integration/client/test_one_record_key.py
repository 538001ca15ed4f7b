"""`history` and ``sub`` follow one record key through packs, plain messages and senders."""

import json
import time
from datetime import datetime

import pytest
from forked import run_command

from luxrelay import Client, SigningKey
from luxrelay.errors import ClientArgumentError

pytestmark = pytest.mark.slow
KEY = "заказ 17"


@pytest.fixture(scope="module")
def changes(relay):
    """Two senders take turns on a topic; return its name and the records of `KEY`."""
    topic = "/test/1/one-record-key"
    with (
        Client(relay, key=SigningKey.generate(), pack=True) as packing,
        Client(relay, key=SigningKey.generate()) as plain,
    ):
        for turn in range(3):
            for number in range(150):
                key = KEY if number in {3, 4, 90} else f"{KEY}{number}"
                packing.send(topic, f"{turn}.{number}", key=key)
            packing.flush()
            time.sleep(0.005)  # the history is ordered by milliseconds
            plain.publish(topic, f"{turn}.plain", key=KEY)
            plain.publish(topic, "no key")
            time.sleep(0.005)
        plain.delete(topic, KEY)
        records = [each for each in plain.history(topic, 1000) if each.key == KEY]
    texts = [f"{turn}.{each}" for turn in range(3) for each in (3, 4, 90, "plain")]
    assert [each.text for each in records] == [*texts, ""]
    return topic, records


def sub(relay, topic, *words):
    access = {"LUXRELAY_TOKEN": relay.token}
    return run_command("sub", topic, "--gateway", relay.urls[0], *words, variables=access)


@pytest.mark.parametrize("limit", [1, 2, 5, 50])
def test_pages_have_each_record_of_the_key_once(relay, changes, limit):
    topic, records = changes
    with Client(relay) as client:
        pages = [client.history(topic, limit, key=KEY)]
        while pages[0].cursor:
            pages.insert(0, client.history(topic, limit, pages[0].cursor, key=KEY))
    assert [each for page in pages for each in page] == records
    assert {len(page) for page in pages[1:]} <= {limit}


def test_a_search_for_a_rare_key_ends_with_a_cursor(relay, changes, monkeypatch):
    monkeypatch.setattr("luxrelay.client.core.history.LAST_MAX", 100)
    monkeypatch.setattr("luxrelay.client.core.history._FILTERED_PAGE", 2)
    with Client(relay) as client:
        page = client.history(changes[0], 2, key="absent")
        with pytest.raises(ClientArgumentError, match="1 to 1024 bytes"):
            client.history(changes[0], key="")
    assert (page.messages, bool(page.cursor)) == ([], True)


def test_sub_prints_times_and_senders_in_order(relay, changes):
    topic, records = changes
    printed = sub(relay, topic, "--record-key", KEY, "--until", "end").stdout
    rows = [line.split("\t") for line in printed.splitlines()]
    times = [round(datetime.fromisoformat(row[0]).timestamp() * 1000) for row in rows]
    assert times == [each.header.timestamp for each in records]
    assert [row[1] for row in rows] == [each.sender for each in records]
    assert [row[2:] for row in rows] == [*([each.text] for each in records[:-1]), []]


def test_json_names_the_key_and_its_deletion(relay, changes):
    topic, records = changes
    printed = sub(relay, topic, "--record-key", KEY, "--json", "--count", len(records)).stdout
    lines = [json.loads(line) for line in printed.splitlines()]
    assert [(x["key"], x.get("deleted", False)) for x in lines] == [
        (KEY, each.deleted) for each in records
    ]


@pytest.mark.parametrize("words", [(KEY, "--group", "g"), (KEY, "--last", "1"), ("",)])
def test_what_would_mislead_is_refused(relay, topic, words):
    done = sub(relay, topic, "--record-key", *words)
    assert (done.returncode, "--record-key" in done.stderr) == (1, True)
