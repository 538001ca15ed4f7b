"""Power cuts on a local disk, simulated by keeping only what was synced."""

import base64
import json
import os
import shutil
import uuid
import zlib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
from deltalake import DeltaTable, write_deltalake

from luxrelay.archive.rows.schema import PASSED
from luxrelay.archive.tables.batches import BatchTables
from luxrelay.archive.tables.checkpoint import drop_empty_end, sync_checkpoint
from luxrelay.archive.tables.commits import append, execute, table_name
from luxrelay.archive.tables.committer import Committer
from luxrelay.archive.tables.delta import all_rows
from luxrelay.archive.tables.folder import ArchiveFolder, open_folder, writing
from luxrelay.archive.tables.root import remove_files, remove_folder, write_whole
from luxrelay.base.os.files import DISK


class PowerCut:
    """Records the synced content of each file and the synced entries of each folder."""

    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root = root
        self.contents = {x.stat().st_ino: x.read_bytes() for x in root.rglob("*") if x.is_file()}
        self.entries: dict[Path, dict[str, int | None]] = {}
        self.before_sync: Callable[[], object] = lambda: None
        for folder, _, _ in root.walk():
            self.sync_folder(folder)
        monkeypatch.setattr(DISK, "sync", self.sync)
        monkeypatch.setattr(DISK, "sync_folder", self.sync_folder)

    def sync(self, handle: int) -> None:
        """Record a file."""
        self.before_sync()
        inode = os.fstat(handle).st_ino
        file = next(x for x in self.root.rglob("*") if x.stat().st_ino == inode)
        self.contents[inode] = file.read_bytes()

    def sync_folder(self, folder: Path) -> None:
        """Record a folder."""
        self.before_sync()
        self.entries[folder] = _entries(folder)

    def copy(self, to: Path, *, names: bool = False, folder: Path | None = None) -> Path:
        """Write what a cut leaves now; with ``names`` all entries, as a journal commits them."""
        folder = folder or self.root
        to.mkdir()
        for name, inode in (_entries(folder) if names else self.entries.get(folder, {})).items():
            if inode is None:
                self.copy(to / name, names=names, folder=folder / name)
            else:
                (to / name).write_bytes(self.contents.get(inode, b""))
        return to


def _entries(folder: Path) -> dict[str, int | None]:
    return {x.name: None if x.is_dir() else x.stat().st_ino for x in folder.iterdir()}


def write(folder: ArchiveFolder, seq: int, **options: Any) -> None:
    """Commit one row and sync nothing, as Spark and delta-rs do."""
    row = {"namespace_id": b"n" * 20, "first": seq, "last": seq, "ingested_at": 1}
    rows = pa.Table.from_pylist([row], schema=PASSED.arrow())
    write_deltalake(str(folder.table(PASSED)), rows, **{"mode": "append"} | options)


def after_restart(root: Path) -> list[int]:
    """Return the rows that the next writer finds; it must be able to add one."""
    with writing(root) as folder:
        found = sorted(row["first"] for row in all_rows(folder, PASSED))
        write(folder, 9)
        assert len(all_rows(folder, PASSED)) == len(found) + 1
    assert not [*root.glob(".pending*")]
    return found


@pytest.fixture
def folder(tmp_path: Path) -> ArchiveFolder:
    """An archive with one table, which has the row 1."""
    with writing(tmp_path / "archive") as made:
        write(made, 1, configuration={"delta.enableChangeDataFeed": "true"})
    return made


def by_delta_rs(folder: ArchiveFolder) -> None:
    """Add the row 2 as the driver does."""
    there = DeltaTable(str(folder.table(PASSED)))
    Committer(folder, PASSED).commit(there, lambda x: write(folder, 2, commit_properties=x))


def by_append(folder: ArchiveFolder) -> None:
    """Add it by a frame of Spark."""
    writer = SimpleNamespace(save=lambda *_, **__: write(folder, 2))
    writer.format = writer.options = lambda *_, **__: writer
    append(SimpleNamespace(columns=PASSED.names, write=writer), folder, PASSED)


def by_statement(folder: ArchiveFolder) -> None:
    """Add it by Spark's SQL."""
    conf = SimpleNamespace(get=lambda *_: None, set=lambda *_: None, unset=lambda _: None)
    spark = SimpleNamespace(conf=conf, sql=lambda _: write(folder, 2))
    execute(spark, folder, f"MERGE INTO {table_name(folder, PASSED)} AS t")


@pytest.mark.parametrize("commit", [by_delta_rs, by_append, by_statement])
def test_a_commit_is_whole_or_absent_and_stays_once_it_has_returned(
    folder: ArchiveFolder,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    commit: Callable[[ArchiveFolder], None],
) -> None:
    """The power is cut before each sync, and at the end."""
    during: list[Path] = []
    with monkeypatch.context() as patch:
        disk = PowerCut(folder.path, patch)
        disk.before_sync = lambda: during.extend(
            disk.copy(tmp_path / str(len(during)), names=names) for names in (False, True)
        )
        commit(folder)
        after = [disk.copy(tmp_path / str(names), names=names) for names in (False, True)]

    assert [after_restart(each) for each in after] == [[1, 2], [1, 2]]
    assert {tuple(after_restart(each)) for each in during} == {(1,), (1, 2)}


def interrupted(folder: ArchiveFolder, change: Callable[[], object] | None = None) -> Path:
    """Leave version 1 pending, by default with the row 2; return its file in the log."""
    with pytest.raises(KeyboardInterrupt), folder.committing(PASSED):  # noqa: PT012
        change() if change else write(folder, 2)
        raise KeyboardInterrupt
    return folder.table(PASSED) / "_delta_log" / f"{1:020}.json"


def data_of(commit: Path) -> Path:
    """Return the data file of a commit."""
    actions = map(json.loads, commit.read_text().splitlines())
    return commit.parent.parent / next(x["add"]["path"] for x in actions if "add" in x)


def checksum(file: Path, data: bytes) -> None:
    """Write Hadoop's checksum of some content beside a file."""
    sums = b"crc\0" + (2**20).to_bytes(4) + zlib.crc32(data).to_bytes(4)
    file.with_name(f".{file.name}.crc").write_bytes(sums)


def zero_pages(file: Path) -> None:
    """Keep a Parquet file's size and footer."""
    file.write_bytes(b"PAR1" + bytes(64) + file.read_bytes()[68:])


TORN: dict[str, Callable[[Path], object]] = {
    "empty data": lambda commit: data_of(commit).write_bytes(b""),
    "absent data": lambda commit: data_of(commit).unlink(),
    "a hole in the data": lambda commit: zero_pages(data_of(commit)),
    "data unlike its checksum": lambda commit: checksum(data_of(commit), b"other"),
    "half a commit": lambda commit: commit.write_bytes(commit.read_bytes()[:-20]),
    "only a checksum": lambda commit: (checksum(commit, commit.read_bytes()), commit.unlink()),
}


@pytest.mark.parametrize("case", TORN)
def test_a_torn_commit_is_rolled_back(folder: ArchiveFolder, case: str) -> None:
    """A disk may write files, and the blocks of one, in any order."""
    TORN[case](commit := interrupted(folder))

    assert after_restart(folder.path) == [1]
    assert not [*commit.parent.glob(".*.crc")]


def test_a_whole_commit_stays_without_its_torn_checkpoint(folder: ArchiveFolder) -> None:
    """Readers may have seen it, if its writer was only killed."""
    commit = interrupted(folder)
    checksum(commit, commit.read_bytes())
    DeltaTable(commit.parent.parent).create_checkpoint()
    commit.with_suffix(".checkpoint.parquet").write_bytes(b"")

    assert after_restart(folder.path) == [1, 2]


def test_a_deletion_vector_belongs_to_its_commit(folder: ArchiveFolder) -> None:
    """Its file is named by an encoded id."""
    commit, name = interrupted(folder), uuid.UUID(int=7)
    vector = {"storageType": "u", "pathOrInlineDv": "ab" + base64.z85encode(name.bytes).decode()}
    commit.write_text(json.dumps({"add": {"path": data_of(commit).name, "deletionVector": vector}}))
    write_whole(folder.table(PASSED) / "ab" / f"deletion_vector_{name}.bin", "rows")
    torn = Path(shutil.copytree(folder.path, folder.path.with_name("torn")))
    next(torn.rglob("*.bin")).write_bytes(b"")

    with writing(folder.path):
        assert commit.exists()
    assert after_restart(torn) == [1]


def test_files_that_another_program_has_vacuumed_are_no_damage(folder: ArchiveFolder) -> None:
    """A commit may stay pending for weeks after a kill."""
    commit = interrupted(folder)
    write(folder, 3, mode="overwrite")
    data_of(commit).unlink()

    assert after_restart(folder.path) == [3]


def test_an_old_pending_file_from_a_backup_rolls_nothing_back(folder: ArchiveFolder) -> None:
    """The copy lacks a file of an old commit, and the change feed that an erasure has removed."""
    commit = interrupted(folder)
    write(folder, 3)
    DeltaTable(table := folder.table(PASSED)).delete("first = 2")
    DeltaTable(table).update({"first": "4"}, predicate="first = 3")
    shutil.rmtree(table / "_change_data")
    data_of(commit).unlink()

    assert after_restart(folder.path) == [1, 4]


def test_an_empty_end_of_a_checkpoint_goes_with_its_checksum(folder: ArchiveFolder) -> None:
    """Spark would not write that file again."""
    write_whole(folder.checkpoint / "offsets" / "0", "{}")
    write_whole(commit := folder.checkpoint / "commits" / "0", "")
    checksum(commit, b"{}")

    drop_empty_end(folder.checkpoint)

    assert not [*commit.parent.iterdir()]


def test_removed_files_stay_removed(
    folder: ArchiveFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They have the rows of an erasure."""
    disk = PowerCut(folder.path, monkeypatch)
    for name in ("old/day/file", "_staged/batch/file"):
        write_whole(folder.path / name, "private")
    assert len([*disk.copy(tmp_path / "before").rglob("file")]) == 2

    remove_files(folder.path / "old", ["day/file", "absent/file"])
    remove_folder(folder.path / "_staged")

    assert not [*disk.copy(tmp_path / "after").rglob("file")]


def test_offsets_are_synced_before_their_batch(
    folder: ArchiveFolder, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the tables would have a batch that the checkpoint lacks."""
    disk = PowerCut(folder.path, monkeypatch)
    names = ["metadata", "offsets/0", "commits/0", "offsets/1", "commits/1"]

    def spark_writes(some: list[str]) -> None:
        for name in some:
            (folder.checkpoint / name).parent.mkdir(exist_ok=True)
            (folder.checkpoint / name).write_text("{}")

    def durable(to: str) -> list[str]:
        checkpoint = open_folder(disk.copy(tmp_path / to)).checkpoint
        return [x for x in names if (checkpoint / x).exists() and (checkpoint / x).read_bytes()]

    spark_writes(names[:-1])
    monkeypatch.setattr("luxrelay.archive.tables.batches.delivers_tasks", lambda _: 1 / 0)
    with pytest.raises(ZeroDivisionError):  # where Spark would begin
        BatchTables(folder=folder, numbered=True)._write(None, 1)
    assert durable("batch") == names[:-1]

    spark_writes(names[-1:])
    sync_checkpoint(folder)
    assert durable("run") == names
