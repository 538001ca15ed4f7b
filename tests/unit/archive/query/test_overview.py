"""The page about an archive, from tables written without Spark."""

import re
from collections.abc import Callable
from dataclasses import replace
from datetime import date
from pathlib import Path

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from luxrelay.archive.query.names import add_names
from luxrelay.archive.query.overview import overview
from luxrelay.archive.query.reporting import render
from luxrelay.archive.rows.schema import (
    DERIVED,
    GAPS,
    MESSAGES,
    MINUTES,
    NAMESPACES,
    SENDERS,
    TOPICS,
)
from luxrelay.archive.upkeep.completeness import ArchiveGap, AuditReport, Behind
from luxrelay.bus import MsgHeader, SigningKey, lane, sender_address, topic_namespace
from luxrelay.bus.records.pack import pack
from luxrelay.client import LaneSigner
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import Table
from luxrelay.sync.messages import WireMessage

T0 = 1_704_067_200_000
DAY = 86_400_000
A, B = b"\xaa" * 20, b"\xbb" * 20
CLEAN = AuditReport(
    namespaces=(),
    gaps=(),
    behind=(),
    rejected_by_code={},
    messages_by_copies={},
    messages_by_relay={},
)


def _write(path: Path, table: Table, *rows: dict[str, object]) -> None:
    whole = [{column.name: None for column in table.columns} | row for row in rows]
    data = pa.Table.from_pylist(whole, schema=table.arrow())
    write_deltalake(str(path / table.name), data, mode="append")


@pytest.fixture
def archive(
    archive_of: Callable[..., Path], forge: Callable[..., WireMessage], tmp_path: Path
) -> Path:
    """An archive of two namespaces with what is derived from it."""
    messages = [forge(A, seq, timestamp=T0 + seq) for seq in range(1, 6)]
    messages += [forge(B, 1, timestamp=T0 + 40 * DAY)]
    path = archive_of(tmp_path / "archive", messages)
    day = {"senders": 1, "first_seq": 1, "copies": 9}
    _write(
        path,
        NAMESPACES,
        day | {"date": date(2024, 1, 1), "namespace_id": A, "messages": 5, "slots": 5,
               "last_seq": 5, "blob_bytes": 4_096},
        day | {"date": date(2024, 2, 10), "namespace_id": B, "messages": 1, "slots": 1,
               "last_seq": 1, "blob_bytes": 5},
    )  # fmt: skip
    _write(
        path,
        SENDERS,
        {"date": date(2024, 1, 1), "sender_pub_key": b"k", "sender_address": b"\xcc" * 20,
         "messages": 5, "namespaces": 1, "blob_bytes": 10, "first_at": 1, "last_at": 2},
    )  # fmt: skip
    base = {"date": date(2024, 1, 1), "blob_bytes": 1, "latency_p50_ms": 40, "latency_p95_ms": 60,
            "latency_p99_ms": 70, "latency_max_ms": 80}  # fmt: skip
    _write(
        path,
        MINUTES,
        base | {"minute": T0, "messages": 3, "copies": 6, "rejected": 1},
        base | {"minute": T0 + 240_000, "messages": 2, "copies": 2, "rejected": 0},
        base | {"minute": T0 + 300_000, "messages": 1, "copies": 1, "rejected": 0},
    )
    _write(
        path,
        GAPS,
        {"namespace_id": A, "first": 7, "last": 9, "seen_at": T0},
        {"namespace_id": B, "first": 2, "last": 2, "seen_at": T0, "filled_at": T0 + 1},
    )
    return path


def test_numbers_at_the_top(archive: Path) -> None:
    """Messages, duplicates, invalid rows and open gaps are the sums of the tables."""
    page = overview(archive, now_ms=T0 + 45 * DAY)

    shown = {tile.label: (tile.value, tile.note) for tile in page.tiles}
    assert page.summary == "The folder archive as it was on 2024-02-15 at 00:00:00 UTC."
    assert shown["Records"] == ("6", "2024-01-01 to 2024-02-10")
    assert shown["Payloads"][0] == "4KiB"
    assert shown["Duplicates"] == ("33.33 %", "9 copies served by relays")
    assert shown["Invalid"] == ("10.00 %", "1 rows")
    assert shown["Missing"] == ("3", "signed messages, in 1 gaps")


@pytest.mark.parametrize("uncounted", [(), DERIVED, (*DERIVED, MESSAGES)], ids=len)
@pytest.mark.parametrize("has_columns", [True, False])
def test_packs_are_counted_by_their_records(archive_of, forge, tmp_path, uncounted, has_columns):
    """Also where the column is null, or absent until the next run."""
    packed = forge(B, 1, blob=pack([(b"x", b"")] * 10))
    path = archive_of(tmp_path / "archive", [forge(A, 1), forge(A, 2), packed])
    day = {"date": date(2024, 1, 1)}
    ones = day | {x.name: 1 for table in DERIVED for x in table.columns if x.kind.ddl == "BIGINT"}
    plain, ten = {"messages": 2, "records": 2}, {"messages": 1, "records": 10}
    both = {"messages": 3, "records": 12}
    _write(path, NAMESPACES, ones | plain | {"namespace_id": A}, ones | ten | {"namespace_id": B})
    key = MsgHeader.decode(packed.header).sender_pub_key
    _write(path, SENDERS, ones | both | {"sender_pub_key": key})
    later = (ones | {"minute": T0 + x, "messages": 0, "records": 0} for x in (60_000, 120_000))
    _write(path, MINUTES, ones | both | {"minute": T0}, *later)
    for table in (x for x in uncounted if "records" in x.names):
        rows = DeltaTable(path / table.name).to_pyarrow_dataset().to_table()
        nulls = pa.nulls(len(rows), rows["records"].type)
        rows = rows.drop_columns("records")
        rows = rows.append_column("records", nulls) if has_columns else rows
        write_deltalake(path / table.name, rows, mode="overwrite", schema_mode="overwrite")

    page = overview(path, now_ms=T0)

    tiles = {x.label: x.value for x in page.tiles}
    tables = {x.title: [row[1:3] for row in x.rows] for x in page.tables}
    assert (tiles["Records"], tiles["Signed messages"]) == ("12", "3")
    assert tables["Largest lanes"] == [("10", "1"), ("2", "2")]
    assert tables["Busiest senders"] == [("12", "3")]
    assert tables["Latency by day"][0][0] == tables["Retention forecast"][-1][0] == "12"
    assert page.throughput[0].points[0] == (0, 12 / 60)


def test_no_payload_is_read_once_a_run_has_counted(archive_of, forge, tmp_path, monkeypatch):
    path = archive_of(tmp_path / "archive", [forge(A, 1)])
    ones = {x.name: 1 for x in NAMESPACES.columns if x.kind.ddl == "BIGINT"}
    _write(path, NAMESPACES, ones | {"date": date(2024, 1, 1), "namespace_id": A})
    monkeypatch.delattr("luxrelay.archive.query.overview.packs_of")

    assert overview(path, now_ms=T0).tables[-1].rows[-1] == ("90 days", "1", "1B")


def test_tables_and_forecast(archive: Path) -> None:
    """Largest lanes and senders first, and what retention takes within some days."""
    tables = {part.title: part for part in overview(archive, now_ms=T0 + 45 * DAY).tables}

    assert [row[:2] for row in tables["Largest lanes"].rows] == [
        (A.hex(), "5"), (B.hex(), "1"),
    ]  # fmt: skip
    assert tables["Busiest senders"].rows == (("cc" * 20, "5", "5", "10B"),)
    assert tables["Latency by day"].rows == (("2024-01-01", "6", "40", "70", "80"),)
    forecast = {row[0]: row[1] for row in tables["Retention forecast"].rows}
    assert forecast == {"1 day": "5", "7 days": "5", "30 days": "6", "90 days": "6"}


def test_throughput_has_a_point_for_every_minute(archive: Path) -> None:
    """Minutes in which nothing came are points at zero; the newest is not whole and is left out."""
    (line,) = overview(archive).throughput

    assert [seconds for seconds, _ in line.points] == [0, 60, 120, 180, 240]
    assert [rate * 60 for _, rate in line.points] == [3, 0, 0, 0, 2]


def test_a_long_history_has_a_bound(archive: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Beyond POINTS_MAX minutes are summed; a last step that is shorter has its own length."""
    monkeypatch.setattr("luxrelay.archive.query.overview.POINTS_MAX", 3)

    (line,) = overview(archive).throughput

    assert [seconds for seconds, _ in line.points] == [0, 120, 240]
    assert [rate * 120 for _, rate in line.points] == [3, 0, 4]


def test_the_page_is_made_and_an_empty_archive_has_one(
    archive: Path,
    archive_of: Callable[..., Path],
    forge: Callable[..., WireMessage],
    tmp_path: Path,
) -> None:
    """An archive without derived rows shows what it can."""
    bare = archive_of(tmp_path / "bare", [forge(A, 1)])

    assert "Retention forecast" in render(overview(archive))
    assert "LuxRelay archive" in render(overview(bare))
    with pytest.raises(ArchiveError, match="not a LuxRelay archive"):
        overview(tmp_path / "nothing")


def test_names_are_shown_as_text_beside_their_ids(
    archive_of: Callable[..., Path], tmp_path: Path
) -> None:
    """A lane gets its topic and owner, in every table; a topic's name must give its id."""
    topic, key = "/chat/1/<b>room</b>", SigningKey.generate()
    parent, address = topic_namespace(topic), sender_address(key.public_field)
    own, sent = lane(parent, key.public_field), LaneSigner(key, parent).sign(b"hi", T0)
    message = WireMessage(header=sent.header, blob=b"hi", received_at=T0, expires_at=T0 + DAY)
    path = archive_of(tmp_path / "archive", [message], parents={own: parent})
    counts = ("messages", "slots", "senders", "first_seq", "last_seq", "blob_bytes", "copies")
    day = dict.fromkeys(counts, 1) | {"date": date(2024, 1, 1)}
    _write(path, NAMESPACES, *(day | {"namespace_id": name} for name in (own, A, address)))
    sums = dict.fromkeys(("messages", "namespaces", "blob_bytes", "first_at", "last_at"), 1)
    who = {"sender_pub_key": key.public_field, "sender_address": address}
    _write(path, SENDERS, sums | who | {"date": date(2024, 1, 1)})
    add_names(path, topics=[topic], people={address: "✓ <img src=x> & \u202eeve"})
    _write(path, TOPICS, {"namespace_id": A, "topic": "/not/its/name", "named_at": T0})
    found = replace(
        CLEAN,
        gaps=(ArchiveGap(namespace=own, first=2, last=3),),
        behind=(Behind(namespace=parent, archived=0, head=1),),
    )

    page = render(overview(path, found))

    room, eve = "/chat/1/&lt;b&gt;room&lt;/b&gt;", "✓ &lt;img src=x&gt; &amp; ·eve"
    assert re.findall(r"<td [^>]*><bdi>(.*?)</bdi><small>(\w+)</small>", page) == [
        (f"{room}, lane of {eve}", own.hex()),
        (room, parent.hex()),
        (f"{room}, lane of {eve}", own.hex()),
        (eve, address.hex()),
    ]
    assert f">{A.hex()}</td>" in page
    assert "are not verified" in page


@pytest.mark.parametrize(
    ("audit", "shown"),
    [
        (None, ("plain", "0")),
        (CLEAN, ("plain", "0")),
        (replace(CLEAN, compared=("a:1",), unreachable=("b:1",)), ("plain", "0")),
        (replace(CLEAN, compared=("a:1",)), ("good", "0")),
        (replace(CLEAN, gaps=(ArchiveGap(namespace=A, first=2, last=3),)), ("bad", "2")),
    ],
)
def test_nothing_missing_is_good_news_only_when_relays_confirm_it(
    archive_of: Callable[..., Path],
    forge: Callable[..., WireMessage],
    tmp_path: Path,
    audit: AuditReport | None,
    shown: tuple[str, str],
) -> None:
    page = overview(archive_of(tmp_path / "archive", [forge(A, 1)]), audit)

    assert [(t.tone, t.value) for t in page.tiles if t.label == "Missing"] == [shown]
