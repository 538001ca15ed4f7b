"""Signed statements meet the messages of an archive."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable

from luxrelay.archive import ArchiveSession
from luxrelay.archive.pipeline import derive, ingest_segments
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.upkeep.maintenance import erase
from luxrelay.archive.upkeep.statements import FinalityReport, Statements, apply_finality
from luxrelay.bus import MsgHeader, NamespaceId, SignatureScheme, SigningKey, sha3_commitment
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.spark.rows.schema import RAW
from luxrelay.spark.source.segment_files import write_segments

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
NOW = 1_785_974_400_000
A, C = NamespaceId(b"\x0a" * 20), NamespaceId(b"\x0c" * 20)
KEY, RIVAL, CONSENSUS = (
    SigningKey.from_seed(SignatureScheme.ED25519, bytes([number]) * 32) for number in (33, 34, 35)
)


def _header(namespace: NamespaceId, seq: int, key: SigningKey = KEY) -> MsgHeader:
    return key.sign_header(
        MsgHeader(
            namespace_id=namespace,
            seq=seq,
            timestamp=NOW + seq,
            blob_commitment=sha3_commitment(b"hello"),
            blob_len=5,
            policy_hash=b"p" * 32,
        )
    )


def _segment(folder: Path, claims: dict[bytes, int] | None = None, relay: str = "1") -> Path:
    """Write three messages in a row, and two senders' messages of one slot.

    Args:
        folder: Where to.
        claims: Finality that the relay claims of a content id, 0 of the others.
        relay: Its name, and the file's.

    """
    headers = [_header(A, seq) for seq in (1, 2, 3)] + [_header(C, 1), _header(C, 1, RIVAL)]
    rows = [
        {"relay": f"f:{relay}", "namespace": header.namespace_id, "seq": header.seq,
         "header": header.encode(), "blob": b"hello", "received_at": NOW + 9,
         "expires_at": NOW + 900, "finality": (claims or {}).get(header.content_id, 0)}
        for header in headers
    ]  # fmt: skip
    write_segments(folder, [pa.RecordBatch.from_pylist(rows, schema=RAW.arrow())], prefix=relay)
    return folder


def _statements(path: Path) -> Statements:
    """Write what consensus says of three messages, and what a stranger says."""
    said = (
        FinalityRow(A, 1, _header(A, 1).header_hash, FinalityState.FINALIZED),
        FinalityRow(A, 2, _header(A, 2).header_hash, FinalityState.REJECTED),
        FinalityRow(A, 99, b"h" * 32, FinalityState.FINALIZED),
        FinalityRow(C, 1, _header(C, 1, RIVAL).header_hash, FinalityState.FINALIZED),
    )
    statement = FinalityStatement(network="main", number=1, issued_ms=NOW, rows=said)
    lines = [statement.signed_by(key).encode().hex() for key in (CONSENSUS, KEY)]
    path.write_text("\n".join(lines) + "\n")
    return Statements(path=path, network="main", signers=(CONSENSUS.public_field,))


def _rows(out: Path, table: str, *names: str) -> list[tuple[Any, ...]]:
    read = (
        DeltaTable(str(out / table)).to_pyarrow_dataset().to_table(columns=list(names)).to_pylist()
    )
    return [tuple(row[name] for name in names) for row in read]


def test_statements_give_archived_messages_their_state(
    spark: ArchiveSession, tmp_path: Path
) -> None:
    """One of two contents of a slot is final, and alone is kept (J9, P40).

    Senders of equal headers share a hash: the lower content id counts, as in a relay's store.
    """
    winner, loser = sorted((_header(C, 1), _header(C, 1, RIVAL)), key=lambda each: each.content_id)
    out, statements = tmp_path / "archive", _statements(tmp_path / "statements")
    ingest_segments(spark, segments=_segment(tmp_path / "segments"), out=out)
    before = dict(_rows(out, "contention", "sender_pub_key", "kept"))

    wrong = apply_finality(spark, out=out, statements=replace(statements, network="test"))
    done = apply_finality(spark, out=out, statements=statements)

    assert wrong == FinalityReport(refused=2)  # which does not use the file up
    assert done == FinalityReport(applied=1, refused=1, messages=3)
    rows = _rows(out, "messages", "namespace_id", "seq", "sender_pub_key", "finality")
    assert sorted(rows) == [
        (A, 1, KEY.public_field, FinalityState.FINALIZED),
        (A, 2, KEY.public_field, FinalityState.REJECTED),
        (A, 3, KEY.public_field, FinalityState.PENDING),
        *sorted(
            [
                (C, 1, loser.sender_pub_key, FinalityState.PENDING),
                (C, 1, winner.sender_pub_key, FinalityState.FINALIZED),
            ]
        ),
    ]
    assert before == {KEY.public_field: True, RIVAL.public_field: True}
    assert dict(_rows(out, "contention", "sender_pub_key", "kept")) == {
        loser.sender_pub_key: False,
        winner.sender_pub_key: True,
    }
    assert [DeltaTable(out / name).version() for name in ("messages", "finality")] == [2, 1]
    again = apply_finality(spark, out=out, statements=statements)
    assert again == FinalityReport(applied=1, refused=1, messages=0)
    assert [DeltaTable(out / name).version() for name in ("messages", "finality")] == [2, 1]
    gone = erase(spark, out=out, namespace_id=A)
    assert (gone.messages, _rows(out, "finality", "content_id")) == (3, [(winner.content_id,)])


def test_segments_are_joined_in_the_run_that_reads_them(
    spark: ArchiveSession, tmp_path: Path
) -> None:
    """Who archives files gives the statements with them, as who reads relays does (J9)."""
    out, statements = tmp_path / "archive", _statements(tmp_path / "statements")

    ingest_segments(spark, segments=_segment(tmp_path / "segments"), out=out, statements=statements)

    states = dict(_rows(out, "messages", "content_id", "finality"))
    winner = min(_header(C, 1).content_id, _header(C, 1, RIVAL).content_id)
    assert {name for name, state in states.items() if state == FinalityState.FINALIZED} == {
        _header(A, 1).content_id,
        winner,
    }
    assert states[_header(A, 2).content_id] == FinalityState.REJECTED
    assert derive(spark, out=out).days == 0  # new states change no summary


def test_an_append_only_table_keeps_its_rows(
    spark: ArchiveSession, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """Queries see the states all the same; the column follows once it may be updated."""
    out, statements = tmp_path / "archive", _statements(tmp_path / "statements")
    alter = f"ALTER TABLE delta.`{out}/messages` SET TBLPROPERTIES (delta.appendOnly = %s)"
    ingest_segments(spark, segments=_segment(tmp_path / "segments"), out=out)
    spark.spark.sql(alter % "true")

    assert apply_finality(spark, out=out, statements=statements).messages == 3
    assert "delta.appendOnly" in caplog.text
    assert _rows(out, "messages", "finality") == [(0,)] * 5
    asked = ArchiveReader(out).sql("SELECT finality FROM messages ORDER BY finality")
    assert asked.column(0).to_pylist() == [0, 0, 3, 3, 4]

    spark.spark.sql(alter % "false")
    derive(spark, out=out)
    assert sorted(_rows(out, "messages", "finality")) == [(0,), (0,), (3,), (3,), (4,)]


def test_what_a_relay_claims_decides_nothing(spark: ArchiveSession, tmp_path: Path) -> None:
    """Only signed statements move a state and what is kept; a claim stands in raw alone (J9)."""
    winner, loser = sorted((_header(C, 1), _header(C, 1, RIVAL)), key=lambda each: each.content_id)
    out, segments = tmp_path / "archive", tmp_path / "segments"
    claims = {loser.content_id: int(FinalityState.FINALIZED)}
    ingest_segments(spark, segments=_segment(segments, claims), out=out)

    before = _rows(out, "messages", "finality"), _rows(out, "contention", "kept")
    apply_finality(spark, out=out, statements=_statements(tmp_path / "statements"))
    claims[winner.content_id] = 255  # a second relay, after the statement was applied
    ingest_segments(spark, segments=_segment(segments, claims, relay="2"), out=out)

    assert before == ([(FinalityState.PENDING,)] * 5, [(True,)] * 2)
    rows = _rows(out, "messages", "content_id", "copies", "finality")
    assert {row[0]: row[1:] for row in rows if row[0] in claims} == {
        loser.content_id: (2, FinalityState.PENDING),
        winner.content_id: (2, FinalityState.FINALIZED),
    }
    assert dict(_rows(out, "contention", "content_id", "kept")) == {
        loser.content_id: False,
        winner.content_id: True,
    }
    assert sorted(row for row in _rows(out, "raw", "relay", "finality") if row[1]) == [
        ("f:1", 3),
        ("f:2", 3),
        ("f:2", 255),
    ]


def test_a_new_file_takes_back_what_an_earlier_one_finalized(
    spark: ArchiveSession, tmp_path: Path
) -> None:
    out, statements = tmp_path / "archive", _statements(tmp_path / "statements")
    ingest_segments(spark, segments=_segment(tmp_path / "segments"), out=out)
    apply_finality(spark, out=out, statements=statements)
    row = FinalityRow(A, 1, _header(A, 1).header_hash, FinalityState.REORGED)
    later = FinalityStatement(network="main", number=2, issued_ms=NOW, rows=(row,))
    statements.path.write_text(later.signed_by(CONSENSUS).encode().hex())

    done = apply_finality(spark, out=out, statements=statements)

    assert done == FinalityReport(applied=1, messages=1)
    states = set(_rows(out, "messages", "namespace_id", "seq", "finality"))
    assert {(A, 1, FinalityState.REORGED), (A, 2, FinalityState.REJECTED)} <= states

    def warnings_after(number: int) -> tuple[str, ...]:
        only = replace(later, number=number, rows=())  # it changes no table
        statements.path.write_text(only.signed_by(CONSENSUS).encode().hex())
        return apply_finality(spark, out=out, statements=statements).warnings

    assert warnings_after(3) == ()
    (missed,) = warnings_after(5)
    assert "begin at number 5" in missed
    assert "read before was number 3" in missed
