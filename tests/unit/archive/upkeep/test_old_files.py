"""Only files that a table has replaced are removed: none that it has, or is about to get."""

import json
import os
import shutil
import time
from urllib.parse import quote

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from luxrelay.archive.rows.schema import PEOPLE, RUNS
from luxrelay.archive.tables import delta
from luxrelay.archive.tables.commits import Run
from luxrelay.archive.tables.folder import ArchiveFolder, Marker
from luxrelay.archive.upkeep import old_files
from luxrelay.archive.upkeep.old_files import COMMIT_HOURS, purge, vacuum


def add(run, name):
    row = {"sender_address": name.encode(), "name": name, "named_at": 1}
    rows = pa.Table.from_pylist([row], schema=PEOPLE.arrow())
    write_deltalake(run.folder.table(PEOPLE), rows, mode="append")


@pytest.fixture
def run(tmp_path, monkeypatch):
    """A table whose one row was deleted, and a copy of that row's file that no commit names."""
    monkeypatch.setattr(delta, "TABLES", (PEOPLE, RUNS))
    run = Run(None, ArchiveFolder(tmp_path, Marker()), "erase", 0)
    delta.prepare_tables(run.folder)
    add(run, "ann")
    shutil.copy(next(tmp_path.glob("people/*.parquet")), tmp_path / "people/theirs.parquet")
    DeltaTable(tmp_path / "people").delete("name = 'ann'")
    return run


def files(run):
    found = run.folder.table(PEOPLE).rglob("*")
    return {each.name for each in found if each.is_file() and "_delta_log" not in each.parts}


@pytest.mark.parametrize("clock_s", [0, -10 * 86_400], ids=["same clock", "storage is behind"])
def test_an_uncommitted_file_is_left_and_named(run, clock_s):
    place = run.folder.table(PEOPLE)
    (place / "metadata").mkdir()
    kept = [place / x for x in (".theirs.parquet.crc", "metadata/v1.json", "deletion_vector_1.bin")]
    for file in kept:
        file.touch()
    for file in run.folder.path.rglob("*"):
        os.utime(file, (time.time() + clock_s,) * 2)

    assert purge(run, PEOPLE) == [place / "theirs.parquet"]
    assert files(run) == {"theirs.parquet", *(file.name for file in kept)}


@pytest.mark.parametrize(("hours", "only_writer"), [(COMMIT_HOURS + 1, False), (0, True)])
def test_what_a_dead_writer_has_left_is_removed(run, hours, only_writer):
    os.utime(run.folder.table(PEOPLE) / "theirs.parquet", (time.time() - 3_600 * hours,) * 2)

    assert purge(run, PEOPLE, only_writer=only_writer) == []
    assert files(run) == set()


@pytest.mark.parametrize("call", ["modified_below", "open_table", "_named"])
def test_a_file_that_is_committed_meanwhile_stays(run, monkeypatch, call):
    original, added = getattr(old_files, call), []

    def after_a_commit(*arguments):
        add(run, "bob")
        added.append("bob")
        return original(*arguments)

    monkeypatch.setattr(old_files, call, after_a_commit)
    purge(run, PEOPLE)

    assert [row["name"] for row in delta.all_rows(run.folder, PEOPLE)] == added != []


def age(run, days):
    """Let so many days pass for all files."""
    for file in run.folder.path.rglob("*"):
        os.utime(file, (file.stat().st_mtime - days * 86_400,) * 2)


def names(run, version=None):
    table = DeltaTable(run.folder.table(PEOPLE), version=version)
    return table.to_pyarrow_dataset().to_table()["name"].to_pylist()


@pytest.mark.parametrize(("hours", "kept"), [(24, False), (200, False), (300, True), (720, True)])
def test_the_hours_count_from_when_a_file_was_replaced(run, hours, kept):
    """Bob's file is 50 days old, and was replaced 10 days ago: past the table's own week."""
    place = run.folder.table(PEOPLE)
    add(run, "bob")
    version = DeltaTable(place).version()
    age(run, 40)
    DeltaTable(place).delete("name = 'bob'")
    add(run, "eve")
    DeltaTable(place).create_checkpoint()
    age(run, 10)
    (place / "theirs-new.parquet").touch()

    vacuum(run, PEOPLE, hours)

    assert names(run) == ["eve"]
    assert files(run) & {"theirs.parquet", "theirs-new.parquet"} == {"theirs-new.parquet"}
    if kept:
        assert names(run, version) == ["bob"]
    else:
        assert len(files(run)) == 2


@pytest.mark.parametrize("form", ["file:{}", "file://{}", "{}", "file:{}/../people", "link", "."])
@pytest.mark.parametrize("remove", [purge, lambda *given: vacuum(*given, 24)], ids=["purge", "age"])
def test_a_live_file_stays_however_the_log_spells_its_path(run, form, remove, tmp_path_factory):
    place = run.folder.table(PEOPLE)
    add(run, "bob")
    (link := tmp_path_factory.mktemp("other") / "a link").symlink_to(place)
    prefix = f"file:{quote(str(link))}" if form == "link" else form.format(quote(str(place)))
    commit = max(place.glob("_delta_log/*.json"))
    actions = [*map(json.loads, commit.read_text().splitlines())]
    (added,) = (each["add"] for each in actions if "add" in each)
    live, added["path"] = added["path"], f"{prefix}/{added['path']}"
    commit.write_text("\n".join(map(json.dumps, actions)))
    age(run, 2)
    os.utime(max(run.folder.table(RUNS).glob("_delta_log/*.json")))

    remove(run, PEOPLE)

    assert files(run) == {live}
    assert [row["name"] for row in delta.all_rows(run.folder, PEOPLE)] == ["bob"]
