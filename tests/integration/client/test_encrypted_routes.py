"""`send_arrow`, the log handler and Spark's sink and tables at an encrypted topic; no JVM."""

import json
import logging
from types import SimpleNamespace

import pyarrow as pa
import pytest
from pyspark import TaskContext
from pyspark.sql.types import StringType, StructField, StructType

from luxrelay import LogHandler
from luxrelay.archive import read_arrow
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.client import connect
from luxrelay.client.logs.location import spools_folder
from luxrelay.errors import (
    ArchiveArgumentError,
    ClientArgumentError,
    DecryptionError,
    LuxRelayError,
)
from luxrelay.node.folder import read_runtime
from luxrelay.spark.source import LuxRelaySource

from .conftest import PATIENCE_S
from .test_readers import NAME, Firms

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def firms(module_node):
    return Firms(module_node)


@pytest.fixture
def orders(firms, topic):
    """An encrypted topic that the carrier may read; no test leaves its text at the relay."""
    assert firms.readers("add", topic, "carrier") == 0
    yield topic
    assert not any(NAME.encode() in blob for blob in read(firms, topic, rows="raw")["blob"])


def access(firms, topic, reader):
    owners = json.dumps({topic: firms.owner})
    return {"owners": owners, "keyFile": str(firms.folder / f"{reader}.pem")}


def read(firms, topic, **options):
    """Return the columns of a topic, as the carrier reads it unless there are options."""
    options = options or access(firms, topic, "carrier") | {"includeAttributes": True}
    relay = read_runtime(firms.folder / "data").sync
    return read_arrow(relay, topic, failOnUnknown=False, **options).to_pydict()


def at_gateway(firms):
    return {"gateway": firms.relay.url, "tokenFile": str(firms.folder / "token")}


def test_a_table_is_sent_encrypted_and_its_newest_rows_are_read(firms, orders, caplog):
    texts = [f"{NAME} {number}".encode() for number in range(600)]
    attributes = pa.array([[("who", NAME)]] * 600, pa.map_(pa.string(), pa.string()))
    table = pa.table({"payload": texts, "key": ["a", "b"] * 300, "attributes": attributes})
    with firms.client("shop", orders) as shop:
        shop.send_arrow(orders, table)
        shop.flush()
        assert firms.readers("add", orders, "insurer") == 0
        shop.send(orders, NAME, key="b")

    def newest(reader):
        options = {"rows": "latest", "subscribe": orders} | at_gateway(firms)
        source = LuxRelaySource(options | (access(firms, orders, reader) if reader else {}))
        tasks = source.reader(source.schema())
        (rows,) = tasks.read(*tasks.partitions())
        return {row["key"]: (row["payload"], row["attributes"]) for row in rows.to_pylist()}

    assert read(firms, orders)["payload"] == [*texts, NAME.encode()]
    later = {"b": (NAME.encode(), None)}
    assert newest("carrier") == later | {"a": (texts[-2], [("who", NAME)])}
    assert newest("insurer") == later | {"a": (None, None)}
    assert f"1 records of {orders} do not open" in caplog.text
    deletion = wrap(b"", MessageEnvelope(key="c", deleted=True))
    assert firms.publish_raw(orders, lambda _: deletion).stored
    assert newest("carrier")["c"] == (None, None)
    for reader, reason in (None, "no_owner"), ("shop", "not_listed"):
        with pytest.raises(DecryptionError) as caught:
            newest(reader)
        assert caught.value.reason == reason


def test_the_sink_encrypts_for_the_named_owner_and_else_sends_nothing(firms, orders, monkeypatch):
    task = SimpleNamespace(partitionId=int, taskAttemptId=int, getLocalProperty={}.get)
    monkeypatch.setattr(TaskContext, "get", lambda: task)
    texts = [f"{NAME} {number}" for number in range(600)]

    def write(**more):
        options = at_gateway(firms) | {"topic": orders, "keyFile": str(firms.folder / "shop.pem")}
        columns = StructType([StructField("payload", StringType())])
        writer = LuxRelaySource(options | more).writer(columns, overwrite=False)
        writer.write(iter([pa.record_batch({"payload": texts})]))

    for options in ({}, {"encrypted": "true"}, {"skipInvalidRows": "true"}):
        with pytest.raises(LuxRelayError, match="has not named its owner"):
            write(**options)
    with pytest.raises(ArchiveArgumentError, match="topics that are written"):
        write(owners=json.dumps({f"{orders}s": firms.owner}))
    write(owners=json.dumps({orders: firms.owner}))

    assert read(firms, orders)["payload"] == [text.encode() for text in texts]


def log(relay, topic, text, **options):
    handler = LogHandler(topic, relay, **options)
    handler.handle(logging.makeLogRecord({"msg": text, "name": "shop"}))
    handler.close()


def test_log_records_are_encrypted_also_when_a_command_ships_them(
    firms, orders, tmp_path, monkeypatch
):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    owners = {orders: firms.owner}
    with pytest.raises(ClientArgumentError, match="does not name the topic"):
        LogHandler(orders, firms.relay, owners={f"{orders}s": firms.owner})
    log(firms.relay, orders, f"{NAME} 1", owners=owners, wait_s=PATIENCE_S)
    log(connect(firms.relay.url, "wrong"), orders, f"{NAME} 2", owners=owners, wait_s=0)
    assert firms.run("logs", "ship", f"--wait-s={PATIENCE_S:.0f}") == 0
    with_owner = set(spools_folder().iterdir())

    log(firms.relay, orders, f"{NAME} 3", wait_s=0)
    assert firms.run("logs", "ship", "--wait-s=1") == 1
    (spool,) = filter(lambda each: each.is_dir(), set(spools_folder().iterdir()) - with_owner)
    words = str(spool), f"--owner={firms.owner}", f"--wait-s={PATIENCE_S:.0f}"
    assert firms.run("logs", "ship", *words) == 0

    found = read(firms, orders)
    assert sorted(found["payload"]) == [f"{NAME} {number}".encode() for number in (1, 2, 3)]
    assert {dict(each)["logger"] for each in found["attributes"]} == {"shop"}
