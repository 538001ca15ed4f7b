"""Topics, bounds and decoded messages of the source; a value that names nothing is an error."""

import json
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from enveloped_blobs import blobs, columns, pack_blobs, record_rows
from planned_stream import lanes_of
from pyspark.sql.types import StructType

from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.errors import ArchiveArgumentError, ArchiveError
from luxrelay.spark.rows import records
from luxrelay.spark.source.data_source import LuxRelaySource
from luxrelay.sync.messages import WireMessage

T0 = 1_704_067_200_000
KEY = SigningKey.generate()
FIELDS = {"includeAttributes": "true", "includeKey": "true"}
TOPICS = ("/a", "/b", "/c,d")
A, B, C = (bytes(LaneSigner(KEY, topic_namespace(name)).namespace_id) for name in TOPICS)


@pytest.fixture(autouse=True)
def relays(memory_relays: Any) -> Any:
    """Two relays have three messages of each topic, a second apart, and received in one moment."""
    for topic in TOPICS:
        signer = LaneSigner(KEY, topic_namespace(topic))
        memory_relays.parents[bytes(signer.namespace_id)] = bytes(topic_namespace(topic))
        for seq in (1, 2, 3):
            one = signer.sign(f"{topic}{seq}".encode(), T0 + 1_000 * seq + 10_000 * (topic == "/a"))
            served = WireMessage(header=one.header, blob=one.blob, received_at=T0, expires_at=T0)
            for relay in ("a:1", "b:1"):
                memory_relays.put(relay, served)
    return memory_relays


def source(**options: str) -> Any:
    """Return the source of messages."""
    return LuxRelaySource({"relays": "a:1,b:1", "rows": "messages"} | options)


def rows(**options: str) -> list[dict[str, Any]]:
    """Return a batch read."""
    made = source(**options)
    reader = made.reader(made.schema())
    return [x for part in reader.partitions() for got in reader.read(part) for x in got.to_pylist()]


def payloads(**options: str) -> str:
    """Return those of a batch read, sorted."""
    return " ".join(sorted((row["payload"] or b"-").decode() for row in rows(**options)))


def test_a_message_is_one_decoded_row() -> None:
    """Although both relays serve it."""
    first, _, _ = rows(subscribe="/b")
    assert (first["topic"], first["payload"], first["seq"]) == ("/b", b"/b1", 1)
    assert first["sender"] == sender_address(KEY.public_field).hex()
    assert first["timestamp"] == datetime(2024, 1, 1, tzinfo=UTC) + timedelta(seconds=1)


def test_records_are_rows_in_batches_of_bounded_size(relays, monkeypatch) -> None:
    signer = LaneSigner(KEY, topic_namespace("/e"))
    relays.parents[bytes(signer.namespace_id)] = bytes(topic_namespace("/e"))
    for one in (signer.sign(blob, T0) for blob in pack_blobs()):
        relays.put("a:1", WireMessage(header=one.header, blob=one.blob, received_at=T0))
    monkeypatch.setattr(records, "BATCH_BYTES", 500)
    made = source(subscribe="/e", rows="records", numPartitions="1", **FIELDS)
    reader = made.reader(made.schema())

    batches = [got for part in reader.partitions() for got in reader.read(part)]

    found = [row for batch in batches for row in batch.to_pylist()]
    assert [
        (
            x["index"],
            x["payload"],
            x["attributes"] and dict(x["attributes"]),
            x["id"],
            x["key"],
            x["deleted"],
        )
        for x in found
    ] == record_rows(pack_blobs())
    assert len(batches) > 3
    assert len({row["content_id"] for row in found}) == len(found)
    assert [x["payload"] for x in rows(subscribe="/e")] == [x["payload"] for x in found]


def test_the_payload_is_the_applications_and_attributes_come_on_request(relays: Any) -> None:
    signer = LaneSigner(KEY, topic_namespace("/e"))
    relays.parents[bytes(signer.namespace_id)] = bytes(topic_namespace("/e"))
    for one in (signer.sign(blob, T0) for blob in blobs()):
        relays.put("a:1", WireMessage(header=one.header, blob=one.blob, received_at=T0))
    expected = list(map(columns, blobs()))

    plain, full = (
        sorted(rows(subscribe="/e", **more), key=lambda row: row["seq"])
        for more in ({}, {"includeAttributes": "true"})
    )

    assert [row["payload"] for row in plain] == [each[0] for each in expected]
    assert "attributes" not in plain[0]
    assert [
        (x["payload"], x["attributes"] and dict(x["attributes"]), x["id"], x["delay_s"])
        for x in full
    ] == expected
    assert {row["attributes"] for row in rows(subscribe="/b", includeAttributes="true")} == {None}
    with pytest.raises(ArchiveArgumentError, match="rows=messages"):
        rows(rows="raw", includeAttributes="true")


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"subscribe": "/a, /b,/a"}, "/a1 /a2 /a3 /b1 /b2 /b3"),
        ({"subscribe": '["/c,d"]'}, "/c,d1 /c,d2 /c,d3"),
        ({"namespaces": "topic:/c,d,topic:/b"}, "/b1 /b2 /b3 /c,d1 /c,d2 /c,d3"),
        ({"subscribe": "/a,/b", "startingTimestamp": str(T0 + 3_000)}, "/a1 /a2 /a3 /b3"),
        ({"startingTimestamp": "2024-01-01T01:00:11.001+01:00"}, "/a2 /a3"),
        ({"endingOffsets": json.dumps({A.hex(): 1, B.hex(): 2})}, "/a1 /b1 /b2"),
        ({"subscribe": "/b,/none", "failOnUnknown": "false"}, "/b1 /b2 /b3"),
    ],
)
def test_what_is_named_is_read(options: dict[str, str], expected: str) -> None:
    """And nothing else."""
    assert payloads(**options) == expected


@pytest.mark.parametrize(
    "options",
    [
        {"subscribe": "/a,/typo"},
        {"subscribe": "/a,"},
        {"subscribe": "[]"},
        {"subscribe": "/a", "namespaces": "all"},
        {"namespaces": "topic:/a,/b"},
        {"namespaces": topic_namespace("/a").hex()},
        {"startingOffsets": json.dumps({"00" * 20: 1})},
        {"startingTimestamp": "1704067200"},
        {"startingTimestamp": "2024-01-01T00:00"},
        {"startingTimestamp": "9999-01-01T00:00Z"},
        {"startingTimestamp": "0", "startingOffsets": "latest"},
        {"endingOffsets": "{}"},
        {"endingOffsets": json.dumps({A.hex(): 4})},
        {"endingOffsets": json.dumps({A.hex(): 1}), "subscribe": "/b"},
        {"endingOffsets": json.dumps({A.hex(): 1}), "startingOffsets": json.dumps({A.hex(): 2})},
        {"boundNetwork": "main", "rows": "raw"},
    ],
    ids=",".join,
)
def test_what_names_nothing_is_refused(options: dict[str, str]) -> None:
    """By the name of the option."""
    with pytest.raises(ArchiveArgumentError, match=next(iter(options))):
        rows(**options)


def test_a_stream_refuses_an_unknown_topic_and_an_end(caplog: pytest.LogCaptureFixture) -> None:
    """One that uses ``namespaces`` waits for the first message, with a warning."""
    with pytest.raises(ArchiveArgumentError, match="/typo"):
        source(subscribe="/typo").streamReader(StructType()).initialOffset()
    with pytest.raises(ArchiveArgumentError, match="endingOffsets"):
        source(endingOffsets=json.dumps({A.hex(): 1})).streamReader(StructType())

    assert not lanes_of(source(namespaces="topic:/new").streamReader(StructType()).initialOffset())
    assert "/new" in caplog.text


def test_a_backlog_of_messages_is_read_by_signing_time() -> None:
    """Topic /a was signed last."""
    stream = source(maxRowsPerTrigger="6").streamReader(StructType())
    end = stream.latestOffset(stream.initialOffset(), stream.getDefaultReadLimit())
    assert (lanes_of(end), end["behind"]) == ({A.hex(): 0, B.hex(): 3, C.hex(): 3}, 3)


def test_the_valid_copy_with_a_payload_is_taken(relays: Any) -> None:
    """A header alone is a row without payload; a sequence with invalid copies only is a loss."""
    first, second = relays.held["a:1"][B], relays.held["b:1"][B]
    first[0] = replace(first[0], blob=b"/b9")
    first[1] = replace(first[1], blob=b"")
    first[2] = second[2] = replace(first[2], blob=b"")
    assert payloads(subscribe="/b") == "- /b1 /b2"

    second[0] = first[0]
    with pytest.raises(ArchiveError, match="1 sequences have no valid message"):
        rows(subscribe="/b")
    assert payloads(subscribe="/b", failOnDataLoss="false") == "- /b2"
    with pytest.raises(ArchiveError, match="bound signature"):
        rows(subscribe="/a", boundNetwork="main")
