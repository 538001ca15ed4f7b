"""``rows=latest`` reads a topic's table; the test plays Spark's part, without a JVM."""

import pickle
from contextlib import closing

import pytest
from ports import held_port
from pyspark import cloudpickle
from pyspark.sql.types import StringType, StructField, StructType

from luxrelay import Client
from luxrelay.archive import read_arrow
from luxrelay.errors import ArchiveArgumentError, ArchiveError, ClientRefusedError
from luxrelay.spark.source import LuxRelaySource

from .test_patterns_carried import ROOM, Relays
from .test_tables import SHIPMENTS


def read(options, schema=None):
    source = LuxRelaySource({"rows": "latest", "subscribe": SHIPMENTS} | options)
    reader = source.reader(schema or source.schema())
    task = pickle.loads(cloudpickle.dumps(reader))  # noqa: S301  our bytes
    return [x for part in reader.partitions() for rows in task.read(part) for x in rows.to_pylist()]


@pytest.mark.slow
def test_the_rows_are_the_newest_of_the_log(tmp_path, eventually):
    with closing(Relays(tmp_path / "relays", 2, eventually)) as relays:
        relays.edit(r'(?m)^pattern = "/fleet/\*\*"', r"\g<0>\nkeep_latest = true")
        relays.start(1, 2)
        (tmp_path / "token").write_text(relays.token)
        options = {"gateway": relays.at(1).gateway, "tokenFile": str(tmp_path / "token")}
        with Client(relays.relay(1), pack=True) as client:
            for n in range(30):
                client.send(SHIPMENTS, f"v{n}", key=f"S{n % 4}", id=f"{n}", attributes={"a": "1"})
            client.delete(SHIPMENTS, key="S1")

        found = read(options)

        log = read_arrow(relays.at(1).sync, SHIPMENTS, includeKey=True, includeAttributes=True)
        newest = {x["key"]: x for x in log.sort_by("key_order").select(found[0]).to_pylist()}
        assert {row["key"]: row for row in found} == {x: newest[x] for x in ("S0", "S2", "S3")}
        assert len(found) == 3
        assert {"KEY": "S0"} in read(options, StructType([StructField("KEY", StringType())]))
        with pytest.raises(ArchiveError, match="other senders have overwritten"):
            read(options | {"senders": "00" * 20})
        assert read(options | {"senders": "00" * 20, "failOnDataLoss": "false"}) == []
        with pytest.raises(ClientRefusedError, match="table"):
            read(options | {"subscribe": ROOM})

        options["gateway"] += f",127.0.0.1:{held_port()}"
        options["senders"] = client.address.hex()
        with pytest.raises(ArchiveError, match="may be stale"):
            read(options)
        assert len(read(options | {"failOnDataLoss": "false"})) == 3


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"relays": "127.0.0.1:9641"}, "give gateway"),
        ({"startingOffsets": "latest"}, "unknown option .*known: .*senders"),
        ({"senders": "me"}, "40 hex digits"),
        ({"owners": '{"/other": "' + "00" * 20 + '"}'}, "only topics that are read"),
    ],
)
def test_mistakes_are_refused_at_planning(options, words):
    with pytest.raises(ArchiveArgumentError, match=words):
        read(options)


def test_a_table_is_no_stream():
    source = LuxRelaySource({"rows": "latest", "subscribe": SHIPMENTS})

    with pytest.raises(ArchiveArgumentError, match="includeKey"):
        source.streamReader(source.schema())
