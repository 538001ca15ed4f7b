"""A relay as a witness: it lists heads, pushes their changes, and displaces no subscriber."""

from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import count

import pytest

from luxrelay.bus import topic_namespace

from .conftest import GENEROUS, TOPIC, RunningGateway
from .end_users import BrowserSocket
from .test_multiplexing import Client, signed

A, B = "/fleet/1/a", "/fleet/1/b"
WITNESS = "luxrelay.witness"


@pytest.fixture
def relay(tmp_path):
    stand = RunningGateway(tmp_path / "relay", replace(GENEROUS, subscribers_max=3), unnamed=[A, B])
    yield stand
    stand.stop()


@pytest.fixture
def dial(relay):
    with ExitStack() as stack:
        yield lambda *offers, **limit: stack.enter_context(
            closing(Client(relay.address, relay.token("read", "publish", **limit), *offers))
        )


def publish(client, topic, messages=1):
    """Return what a witness says of the new lane."""
    client.ask("publish", signed(*[b"on"] * messages, topic=topic), topics=[topic])
    return "0x" + topic_namespace(topic).hex(), messages


def watch(client, stream, **members):
    client.send(type="open", stream=stream, heads={"everyMs": 100, **members})
    return listing(client, stream)


def listing(client, stream):
    """Return the topic and sequence of each listed lane, and the cursor."""
    client.wait(lambda: any("cursor" in each for each in client.events[stream]))
    cursor = client.events[stream][-1]["cursor"]
    return heads(client, stream), cursor


def heads(client, stream):
    client.wait(lambda: client.events[stream])
    frames = client.events.pop(stream)
    return sorted((x["parentId"], x["latestSeq"]) for each in frames for x in each["heads"])


@pytest.mark.parametrize("scanned", [256, 0], ids=["from the log", "from the lanes"])
@pytest.mark.parametrize("scope", [{"topics": [A, B]}, {"patterns": ["/fleet/**"]}], ids=str)
def test_heads_are_listed_then_pushed_and_a_cursor_skips_the_unchanged(
    dial, monkeypatch, scope, scanned
):
    monkeypatch.setattr("luxrelay.node.core.topics.head_watch._SCANNED_MAX", scanned)
    sender, witness = dial(), dial(WITNESS)
    assert "heads" in witness.hello["features"]
    first = publish(sender, A, 2)
    listed, cursor = watch(witness, 1, **scope)
    assert listed == [first]
    publish(sender, TOPIC)
    second = publish(sender, B, 3)
    assert heads(witness, 1) == [second]
    assert watch(witness, 2, cursor=cursor, **scope)[0] == [second]
    assert watch(witness, 3, cursor="00" * 32, **scope)[0] == sorted([first, second])


def test_changes_wait_for_the_interval(dial):
    sender, witness = dial(), dial(WITNESS)
    watch(witness, 1, topics=[A], everyMs=3_600_000)
    watch(witness, 2, topics=[A])
    lane = publish(sender, A)
    assert heads(witness, 2) == [lane]
    witness.ask("ping")
    assert not witness.events[1]


def test_more_changes_than_are_kept_are_listed_in_pages(dial, monkeypatch):
    monkeypatch.setattr("luxrelay.node.core.topics.head_watch.PAGE_LANES", 2)
    sender, witness = dial(), dial(WITNESS)
    watch(witness, 1, topics=[A])
    sender.ask("publish", [x for _ in range(5) for x in signed(b"on", topic=A)], topics=[A])
    assert len(listing(witness, 1)[0]) == 5


def test_a_limited_token_sees_only_its_topics(dial):
    sender, witness = dial(), dial(WITNESS, topic_prefixes=[A])
    own, _ = publish(sender, A), publish(sender, B)
    assert watch(witness, 1, topics=[A, B])[0] == [own]
    assert watch(witness, 2, patterns=["/fleet/**"])[0] == [own]
    publish(sender, B, 5)
    own = publish(sender, A, 2)
    assert heads(witness, 1) == heads(witness, 2) == [own]


def test_a_new_token_ends_the_watch_only_if_it_has_other_rights(relay, dial):
    witness = dial(WITNESS)
    watch(witness, 1, topics=[A])
    witness.ask("refresh", token=relay.token("read", "publish"))
    assert not witness.closed
    witness.ask("refresh", token=relay.token("publish"))
    witness.send(type="open", stream=2, heads={"topics": [A]})
    witness.wait(lambda: 2 in witness.closed)
    assert (witness.closed[1], witness.closed[2]["code"]) == (None, "gateway.scope")


def test_a_witness_takes_only_a_free_slot_and_loses_it_to_a_subscriber(relay, dial):
    older, newer, _ = dial(WITNESS), dial(WITNESS), dial()
    offers = "luxrelay.v2", WITNESS
    with closing(BrowserSocket(relay.address, relay.token("read"), protocols=offers)) as late:
        assert late.status == 503
    assert dial().subscribe(1) is None
    older.wait(lambda: older.close_code)
    assert newer.ask("ping")["type"] == "pong"


def test_a_cursor_from_before_a_restart_hides_no_change(tmp_path, monkeypatch):
    cursor = ""
    for lanes in (1, 2):
        monkeypatch.setattr("luxrelay.node.store.head_log._IDS", count(1))  # as in a new process
        stand = RunningGateway(tmp_path, GENEROUS, unnamed=[A])
        try:
            with closing(Client(stand.address, stand.token("read", "publish"))) as client:
                publish(client, A)
                listed, cursor = watch(client, 1, topics=[A], cursor=cursor)
        finally:
            stand.stop()
        assert len(listed) == lanes
