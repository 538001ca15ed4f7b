"""The archive's clients and an S3 server that is slow, loses answers or keeps folder markers."""

import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from object_store import ObjectStore

from luxrelay.archive.query.names import add_names
from luxrelay.archive.rows.schema import GAPS, MINUTES, TOPICS
from luxrelay.archive.tables import delta
from luxrelay.archive.tables.commits import change_rows
from luxrelay.archive.tables.delta import all_rows, open_table, prepare_tables
from luxrelay.archive.tables.folder import LOCK, MARKER, ArchiveFolder, writing
from luxrelay.archive.tables.root import locate, remove_folder, s3a_settings, write_whole
from luxrelay.archive.upkeep import old_files
from luxrelay.errors import ArchiveError
from luxrelay.spark.rows.schema import Column, ColumnKind, Table

pytestmark = [pytest.mark.spark, pytest.mark.long]


class Proxy(ThreadingHTTPServer):
    """Passes requests on to the server, unless a test says otherwise."""

    upstream = ""
    slow_for = 0
    """Requests that are answered with SlowDown."""
    lose = ""
    """The next put of a key with this end meets the fault `how`."""
    how = "500"
    """``500``: stored, and answered so. ``cut``: stored, without an answer. ``absent``: refused.
    ``late``: refused, and stored once it has been read back. ``taken``: another's is stored.
    ``down``: stored, and all is refused from then on."""
    late: Callable[[], object] | None = None
    down = False
    requests = 0


def exchange(upstream: str, *request: Any) -> tuple[int, list[tuple[str, str]], bytes]:
    """Return the server's answer."""
    with closing(HTTPConnection(upstream, timeout=60)) as connection:
        connection.request(*request)
        got = connection.getresponse()
        return got.status, got.getheaders(), got.read()


class Forwarder(BaseHTTPRequestHandler):
    """One request."""

    server: Proxy

    def forward(self) -> None:
        """Answer as the server does, or with a fault."""
        proxy, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        proxy.requests += 1
        if proxy.slow_for:
            proxy.slow_for -= 1
            return self.answer(503, [], b"<Error><Code>SlowDown</Code></Error>")
        if proxy.down:
            return self.answer(403, [], b"<Error><Code>AccessDenied</Code></Error>")
        send = partial(exchange, proxy.upstream, self.command, self.path, body, dict(self.headers))
        if self.command == "PUT" and proxy.lose and self.path.endswith(proxy.lose):
            proxy.lose = ""
            return self.fail(send)
        answer = send()
        if proxy.late and answer[0] == 404:
            late, proxy.late = proxy.late, None
            late()
        return self.answer(*answer)

    def fail(self, send: Callable[[], object]) -> None:
        """Treat a put as `Proxy.how` says; the clients do not retry a 400."""
        proxy = self.server
        if proxy.how == "taken":
            write_whole(locate(f"s3:/{self.path}"), '{"commitInfo":{"operation":"WRITE"}}')
        if proxy.how not in {"absent", "late"}:
            send()
        proxy.late = send if proxy.how == "late" else None
        proxy.down = proxy.how == "down"
        if proxy.how != "cut":
            self.answer(500 if proxy.how == "500" else 400, [], b"")

    def answer(self, status: int, headers: list[tuple[str, str]], body: bytes) -> None:
        """Send it; the connection's end is the body's."""
        self.send_response_only(status)
        for name, value in headers:
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_HEAD = do_POST = do_DELETE = forward  # noqa: N815  # http.server's names


@pytest.fixture
def proxy(s3: ObjectStore, monkeypatch: pytest.MonkeyPatch) -> Iterator[Proxy]:
    """The environment names the proxy."""
    with Proxy(("127.0.0.1", 0), Forwarder) as made:
        made.upstream = s3.environ["AWS_ENDPOINT_URL"].removeprefix("http://")
        monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://127.0.0.1:{made.server_port}")
        monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        thread = threading.Thread(target=made.serve_forever, args=(0.01,))
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@pytest.mark.parametrize(
    ("winner", "loser"),
    [("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL"), ("AWS_ENDPOINT_URL", "AWS_ENDPOINT")],
)
def test_all_clients_use_one_endpoint(
    s3: ObjectStore, proxy: Proxy, monkeypatch: pytest.MonkeyPatch, winner: str, loser: str
) -> None:
    """The variable that loses names the proxy, which sees nothing."""
    monkeypatch.setenv(loser, os.environ["AWS_ENDPOINT_URL"])
    monkeypatch.setenv(winner, s3.environ["AWS_ENDPOINT_URL"])

    with writing(s3.root()) as folder:
        prepare_tables(folder)

    assert proxy.requests == 0
    assert dict(s3a_settings(os.environ))["spark.hadoop.fs.s3a.endpoint"] == os.environ[winner]


def test_the_keys_of_a_profile_serve_lease_and_tables(
    s3: ObjectStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As they serve Spark."""
    lines = ["[team]"]
    for name in ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        lines.append(f"{name.lower()} = {s3.environ[name]}")
        monkeypatch.delenv(name)
    (tmp_path / "keys").write_text("\n".join(lines))
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "keys"))
    monkeypatch.setenv("AWS_PROFILE", "team")
    # A client that misses the keys must not leave this machine in search of a role.
    for name in ("AWS_METADATA_ENDPOINT", "AWS_EC2_METADATA_SERVICE_ENDPOINT"):
        monkeypatch.setenv(name, s3.environ["AWS_ENDPOINT_URL"])

    with writing(s3.root()) as folder:
        assert set(prepare_tables(folder).values()) == {0}


def test_the_lease_check_outlasts_slow_down(s3: ObjectStore, proxy: Proxy) -> None:
    """Six answers in a row."""
    with writing(s3.root()) as folder:
        proxy.slow_for = 6
        folder.require_lease()
        assert proxy.slow_for == 0


LOST = ["500", "cut", "absent", "late"]
GAP = dict.fromkeys(GAPS.names) | {"namespace_id": b"n" * 20, "first": 1, "last": 2, "seen_at": 3}


def change_gaps(folder: ArchiveFolder, before: list[Any], after: list[Any]) -> None:
    """Commit by delta-rs, as a run does."""
    run: Any = SimpleNamespace(folder=folder)
    change_rows(run, GAPS, before, after)


@pytest.mark.parametrize("how", LOST)
@pytest.mark.parametrize("key", [LOCK, MARKER])
def test_lease_and_marker_outlast_a_lost_answer(
    s3: ObjectStore, proxy: Proxy, key: str, how: str
) -> None:
    """The lease is taken once, and given back."""
    out, proxy.lose, proxy.how = s3.root(), key, how
    with writing(out) as folder:
        assert (proxy.lose, folder.epoch) == ("", 1)
        proxy.lose = LOCK
    assert not proxy.lose
    assert not json.loads((s3.on_disk(out) / LOCK).read_text())["holder"]


@pytest.mark.parametrize("how", LOST)
def test_each_kind_of_commit_is_made_once(s3: ObjectStore, proxy: Proxy, how: str) -> None:
    """A new table, an append, a merge, a new column, and a table that is written anew.

    Not a new property: delta-rs sets it without releasing the GIL, which the proxy needs.
    """
    out, proxy.how, later = s3.root(), how, GAP | {"filled_at": 4}

    def expect(table: Table, version: int, change: Callable[[], object]) -> None:
        proxy.lose = f"/{table.name}/_delta_log/{version:020}.json"
        change()
        assert (proxy.lose, proxy.late) == ("", None)
        assert open_table(folder, table).version() == version

    with writing(out) as folder, pytest.MonkeyPatch.context() as patch:
        expect(GAPS, 0, lambda: prepare_tables(folder))
        expect(GAPS, 1, lambda: change_gaps(folder, [], [GAP]))
        expect(GAPS, 2, lambda: change_gaps(folder, [GAP], [later]))
        wider = replace(GAPS, columns=(*GAPS.columns, Column("new", ColumnKind.LONG, "")))
        patch.setattr(delta, "TABLES", [wider])
        expect(GAPS, 3, lambda: prepare_tables(folder))
    expect(TOPICS, 1, lambda: add_names(out, topics=["/a/1/b"]))
    assert all_rows(folder, GAPS) == [later]


@pytest.mark.parametrize(
    ("how", "words", "rows"),
    [("taken", "another program has committed version 1", 0), ("down", "not known whether", 1)],
)
def test_a_commit_that_is_not_recognised_is_reported(
    s3: ObjectStore, proxy: Proxy, how: str, words: str, rows: int
) -> None:
    """Without advice about a disk, and without a second commit."""
    with writing(s3.root()) as folder:
        prepare_tables(folder)
        proxy.lose, proxy.how = "1.json", how
        with pytest.raises(ArchiveError, match=words) as caught:
            change_gaps(folder, [], [GAP])
        proxy.down = False
    assert "disk" not in str(caught.value)
    assert (open_table(folder, GAPS).version(), len(all_rows(folder, GAPS))) == (1, rows)


def test_spark_follows_a_profile_and_outlasts_lost_answers(
    s3: ObjectStore, proxy: Proxy, tmp_path: Path
) -> None:
    """Spark's put has no condition, so its client's retry stores the same commit again."""
    profile = f"[profile team]\nregion = us-east-1\nendpoint_url = {os.environ['AWS_ENDPOINT_URL']}"
    (tmp_path / "config").write_text(profile)
    environ = {k: v for k, v in os.environ.items() if k not in {"AWS_ENDPOINT_URL", "AWS_REGION"}}
    environ |= {"AWS_PROFILE": "team", "AWS_CONFIG_FILE": str(tmp_path / "config")}
    environ |= {"AWS_EC2_METADATA_DISABLED": "true"}
    # Checked first, because a Spark without an endpoint would dial AWS.
    assert dict(s3a_settings(environ))["spark.hadoop.fs.s3a.endpoint"] in profile
    out = s3.root()
    with writing(out) as folder:
        prepare_tables(folder)
    proxy.lose, proxy.how = "/gaps/_delta_log/00000000000000000001.json", "cut"
    subprocess.run([sys.executable, "-c", APPEND, out], env=environ, check=True, timeout=600)
    assert not proxy.lose
    assert (open_table(folder, GAPS).version(), len(all_rows(folder, GAPS))) == (1, 1)


APPEND = f"""
import sys
import pyarrow as pa
from luxrelay.archive import ArchiveSession
from luxrelay.archive.rows.schema import GAPS
from luxrelay.archive.tables.commits import append
from luxrelay.archive.tables.folder import writing

with ArchiveSession() as session, writing(sys.argv[1]) as folder:
    rows = pa.Table.from_pylist([{GAP!r}], schema=GAPS.arrow())
    append(session.spark.createDataFrame(rows), folder, GAPS)
"""


def test_folder_markers_are_no_files_of_a_table(
    s3: ObjectStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This server lists none, so they are added to its listing."""
    listed: Callable[[Any], Iterator[str]] = old_files.files_below
    more = ["_delta_log", "_change_data", "_change_data/date=2024-01-01", "date=2024-01-01"]
    more.append("date=2024-01-01/old")
    monkeypatch.setattr(old_files, "files_below", lambda place: [*listed(place), *more])
    with writing(s3.root()) as folder:
        prepare_tables(folder)
        run: Any = SimpleNamespace(folder=folder)
        assert old_files.old_files(run, MINUTES) == ["date=2024-01-01/old"]


def test_files_are_removed_a_thousand_with_each_request(s3: ObjectStore, proxy: Proxy) -> None:
    root = s3.root()
    s3.on_disk(root).mkdir(parents=True)
    for number in range(1_500):
        (s3.on_disk(root) / f"{number}.parquet").touch()

    remove_folder(locate(root))

    assert not [*s3.on_disk(root).glob("*")]
    assert proxy.requests == 2 + 2  # pages of the list, and deletions
