"""An archive's tables in a catalog."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest
from archives import archive_of
from deltalake import DeltaTable
from enveloped_blobs import blobs, chat_row, pack_blobs, record_rows

from luxrelay.archive import ArchiveReader, register_tables
from luxrelay.archive.jars import find_jars, jar_folders
from luxrelay.archive.query.names import add_names
from luxrelay.archive.rows.schema import TABLES
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.errors import ArchiveArgumentError
from luxrelay.sync.messages import WireMessage

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
ROOM = "/chat/1/room"


def archive(path, more=()):
    parent, now_ms = topic_namespace(ROOM), time.time_ns() // 10**6
    signer = LaneSigner(SigningKey.generate(), parent)
    messages = [
        WireMessage(
            header=signer.sign(blob, now_ms).header,
            blob=blob,
            received_at=now_ms,
            expires_at=now_ms,
        )
        for blob in (b"hello", *more)
    ]
    archive_of(path, messages, parents={signer.namespace_id: parent})
    add_names(path, topics=[ROOM])
    return path


def versions(path):
    return [DeltaTable(path / table.name).version() for table in TABLES]


def test_tables_are_registered_once_and_the_archive_is_untouched(spark, tmp_path):
    """Also in a folder whose name SQL would interpret; dropping the schema leaves the files."""
    path, other = archive(tmp_path / "it's; ${x} é", blobs()), archive(tmp_path / "other")
    before, sql = versions(path), spark.spark.sql
    try:
        names = register_tables(spark.spark, path, schema="history")

        assert names == [
            *(f"history.{table.name}" for table in TABLES),
            "history.records",
            "history.chat",
        ]
        assert register_tables(spark.spark, path, schema="history") == names
        assert tuple(sql("SELECT room, text FROM history.chat WHERE seq = 1").first()) == (
            ROOM,
            "hello",
        )
        rows = sql("SELECT text, attributes, id, delay_s FROM history.chat ORDER BY seq").collect()
        assert [row.asDict() for row in rows[1:]] == list(map(chat_row, blobs()))
        with pytest.raises(ArchiveArgumentError, match="not from this archive"):
            register_tables(spark.spark, other, schema="history")
        sql("CREATE OR REPLACE VIEW history.chat AS SELECT 1 AS own")
        with pytest.raises(ArchiveArgumentError, match=r"history\.chat, and not from"):
            register_tables(spark.spark, path, schema="history")
    finally:
        sql("DROP SCHEMA IF EXISTS history CASCADE")
    assert versions(path) == before


def test_the_view_of_records_reads_packs_as_the_clients_do(spark, tmp_path):
    sql = spark.spark.sql
    try:
        register_tables(spark.spark, archive(tmp_path / "a", pack_blobs()), schema="packs")
        query = """SELECT index, payload, attributes, id, key, deleted FROM packs.records
            WHERE seq > 1 ORDER BY seq, 1"""
        assert list(map(tuple, sql(query).collect())) == record_rows(pack_blobs())
        query = "SELECT content_id, key_order FROM chat ORDER BY seq, index"
        ids = sql(query.replace("chat", "packs.chat")).collect()
        page = ArchiveReader(tmp_path / "a").search(limit=10_000)
        assert [x for x, _ in ids] == [each.place.content_id for each in page.messages]
        assert [x for _, x in ids] == ArchiveReader(tmp_path / "a").sql(query)[1].to_pylist()
    finally:
        sql("DROP SCHEMA IF EXISTS packs CASCADE")


def test_spark_sql_finds_what_the_command_has_registered(tmp_path):
    """With default settings, in another process of the same folder."""
    archive(tmp_path / "archive")
    programs = Path(sys.executable).parent

    def run(*command):
        variables = {
            "PATH": f"{programs}{os.pathsep}{os.environ['PATH']}",
            "SPARK_LOCAL_IP": "127.0.0.1",
            "SPARK_SUBMIT_OPTS": "-XX:TieredStopAtLevel=1",
        }
        done = subprocess.run(
            command, cwd=tmp_path, env=os.environ | variables,
            capture_output=True, text=True, timeout=900, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr[-3_000:]
        return done.stdout

    said = run(
        sys.executable, "-m", "luxrelay", "archive", "register", "--out", "archive", "--json"
    )
    answer = run(
        programs / "spark-sql", "--jars", ",".join(map(str, find_jars(jar_folders()))),
        "--conf", "spark.sql.extensions=io.delta.sql.DeltaSparkSessionExtension",
        "--conf", "spark.sql.catalog.spark_catalog=org.apache.spark.sql.delta.catalog.DeltaCatalog",
        "--conf", "spark.databricks.delta.snapshotPartitions=1",
        "-e", "SELECT room, text FROM luxrelay.chat",
    )  # fmt: skip

    assert "luxrelay.messages" in json.loads(said)["registered"]
    assert f"{ROOM}\thello" in answer
