"""`send_arrow` through a real relay."""

import os
import sys

import anyio
import pyarrow as pa
import pytest

from luxrelay import AsyncClient, Client
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.records.envelope import MARKER
from luxrelay.client import PublisherConfig
from luxrelay.errors import ClientArgumentError, PublishError

from .conftest import PATIENCE_S

pytestmark = pytest.mark.slow
CALLS = [
    *({"payload": b"%d" % n, "key": f"k{n % 7}"} for n in range(300)),
    {"payload": b"job", "id": "i"},
    {"payload": MARKER + b"no envelope"},
    {"payload": b"", "key": "k0", "deleted": True},
    {"payload": bytes(MAX_BLOB_BYTES)},
    {"payload": b"later", "delay_s": 1.5, "attributes": {"by": "é"}},
]
TABLE = {x: [call.get(x) for call in CALLS] for call in CALLS for x in call}


def received(relay, topic, count):
    with Client(relay) as client, client.subscribe(topic) as messages:
        return [messages.receive(PATIENCE_S) for _ in range(count)]


def fields(messages):
    return [(x.payload, x.attributes, x.id, x.key, x.deleted) for x in messages]


@pytest.mark.parametrize("pack", [None, True, False])
def test_a_table_arrives_as_its_rows_would_and_keeps_its_place(relay, topic, pack):
    with Client(relay, pack=pack) as client:
        for call in CALLS:
            client.send(topic, **call)
        client.send_arrow(topic, pa.table(TABLE))
        client.send(topic, "last")

    *found, last = received(relay, topic, 2 * len(CALLS) + 1)
    assert fields(found[len(CALLS) :]) == fields(found[: len(CALLS)])
    assert (last.text, client.stats.stored) == ("last", len(found) + 1)
    assert pack is None or found[len(CALLS)].packed == pack


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_the_asynchronous_client_sends_no_row_of_a_bad_table(relay, topic, backend):
    async def send():
        async with AsyncClient(relay) as client:
            with pytest.raises(ClientArgumentError, match="index 1"):
                await client.send_arrow(topic, {"payload": ["bad", None]})
            await client.send_arrow(topic, {"payload": ["a", "b"], "key": ["k", None]})

    anyio.run(send, backend=backend)
    assert [(x.text, x.key) for x in received(relay, topic, 2)] == [("a", "k"), ("b", None)]


@pytest.mark.parametrize("pack", [None, False])
def test_after_a_full_queue_each_row_is_either_given_back_or_unsent(pack):
    payloads = [b"%d" % n for n in range(100)]
    config = PublisherConfig(queue_max=10, wait_s=0.1)
    client = Client("127.0.0.1:1", lazy=True, config=config, pack=pack)

    with pytest.raises(PublishError, match="unsent") as raised, client:
        client.send_arrow("/away", {"payload": payloads})
    assert list(raised.value.payloads) == payloads[:10]
    assert raised.value.unsent["payload"].to_pylist() == payloads[10:]
    assert not raised.value.withdrawn


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_that_ends_without_notice_has_stored_its_table(relay, topic):
    table = pa.table({"payload": ["a", "b"]})
    with Client(relay) as client:
        if not (child := os.fork()):
            try:
                client.send_arrow(topic, table)
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert [each.text for each in client.history(topic).messages] == ["a", "b"]


def test_without_pyarrow_the_error_says_what_to_install(monkeypatch):
    monkeypatch.delitem(sys.modules, "luxrelay.client.arrow.table", raising=False)
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with Client("127.0.0.1:1", lazy=True) as client, pytest.raises(ClientArgumentError) as raised:
        client.send_arrow("/away", {"payload": ["a"]})
    assert "install pyarrow" in str(raised.value)
