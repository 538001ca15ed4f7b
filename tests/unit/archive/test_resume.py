"""A checkpoint that does not fit the tables is replaced, and the tables say where to go on."""

import json
import shutil
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pyarrow as pa
import pytest
from deltalake import CommitProperties, Transaction, write_deltalake
from planned_stream import lanes_of

from luxrelay.archive.resume import resume, resume_offsets
from luxrelay.archive.rows.schema import PASSED
from luxrelay.archive.tables.checkpoint import GENERATION, clear_if_damaged
from luxrelay.archive.tables.folder import open_folder, writing
from luxrelay.errors import SyncUnreachableError
from luxrelay.spark.rows.schema import MAX_I64
from luxrelay.spark.source.offsets import Reach
from luxrelay.spark.source.options import SourceOptions
from luxrelay.sync.messages import WireMessage

NS = b"n" * 20
OPTIONS = SourceOptions(relays=("a:1",))


def put(file: Path, text: str) -> None:
    """Write a file with its checksum, as Hadoop does."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(text)
    sums = b"crc\0" + (512).to_bytes(4, "big") + zlib.crc32(text.encode()).to_bytes(4, "big")
    file.with_name(f".{file.name}.crc").write_bytes(sums)


def plan(checkpoint: Path, batch: int, *, commit: bool = True) -> None:
    """Add a batch of two sequences."""
    put(checkpoint / "offsets" / str(batch), "v1\n{}\n" + json.dumps({NS.hex(): 2 * batch + 2}))
    if commit:
        put(checkpoint / "commits" / str(batch), "v1\n{}")


def remove(checkpoint: Path, *names: str) -> None:
    """Remove files."""
    for name in names:
        (checkpoint / name).unlink()


@pytest.fixture
def checkpoint(
    tmp_path: Path,
    archive_of: Callable[..., Path],
    forge: Callable[..., WireMessage],
    memory_relays: Any,
) -> Path:
    """Batches 0 to 2 have archived 1 to 5 and passed over 6; the relay has 3 to 9."""
    folder = open_folder(archive_of(tmp_path, [forge(NS, seq) for seq in range(1, 6)]))
    memory_relays.put("a:1", *(forge(NS, seq) for seq in range(3, 10)))
    write_deltalake(
        str(folder.table(PASSED)),
        pa.Table.from_pylist(
            [{"namespace_id": NS, "first": 6, "last": 6, "ingested_at": 1}], schema=PASSED.arrow()
        ),
        mode="append",
        commit_properties=CommitProperties(app_transactions=[Transaction("made", 2)]),
    )
    made = Path(str(folder.checkpoint))
    put(made / "metadata", '{"id": "x"}')
    for batch in range(3):
        plan(made, batch)
    return made


SOUND: dict[str, Callable[[Path], object]] = {
    "as it is": lambda _: None,
    "killed before a commit": lambda path: remove(path, "commits/2"),
    "killed before a write": lambda path: plan(path, 3, commit=False),
    "a power cut after a commit": lambda path: put(path / "commits/2", ""),
    "a power cut before a write": lambda path: put(path / "offsets/3", ""),
    "a power cut between": lambda path: (put(path / "commits/2", ""), plan(path, 3, commit=False)),
}
UNSOUND: dict[str, Callable[[Path], object]] = {
    "a batch removed": lambda path: remove(path, "commits/2", "offsets/2"),
    "an older copy": lambda path: remove(path, "commits/2", "offsets/2", "commits/1"),
    "a newer copy": lambda path: plan(path, 3),
    "offsets removed": lambda path: remove(path, "offsets/2"),
    "earlier offsets removed": lambda path: remove(path, "offsets/1"),
    "empty offsets": lambda path: put(path / "offsets/2", ""),
    "cut offsets": lambda path: put(path / "offsets/2", 'v1\n{}\n{"6e'),
    "other offsets": lambda path: (path / "offsets/2").write_text("v1\n{}\n{}"),
    "a cut commit": lambda path: put(path / "commits/2", "v1\n{"),
    "empty metadata": lambda path: put(path / "metadata", ""),
    "no metadata": lambda path: remove(path, "metadata"),
    "emptied": lambda path: (shutil.rmtree(path), path.mkdir()),
}


@pytest.mark.parametrize("case", SOUND)
def test_a_sound_checkpoint_is_continued(checkpoint: Path, tmp_path: Path, case: str) -> None:
    """A crash is no damage."""
    SOUND[case](checkpoint)
    with writing(tmp_path) as folder:
        assert resume(folder, OPTIONS) == (folder, None)


@pytest.mark.parametrize("case", UNSOUND)
def test_any_other_is_replaced(
    checkpoint: Path, tmp_path: Path, case: str, caplog: pytest.LogCaptureFixture
) -> None:
    """Under a new name, so that no table takes its batches for written."""
    UNSOUND[case](checkpoint)
    with writing(tmp_path) as folder:
        resumed, offsets = resume(folder, OPTIONS)

    assert lanes_of(offsets) == {NS.hex(): 6}
    assert resumed.marker == open_folder(tmp_path).marker
    assert (resumed.checkpoint != checkpoint, resumed.marker.checkpoints) == (True, 2)
    assert "is replaced" in caplog.text


def test_an_old_marker_with_its_checkpoint_is_replaced(checkpoint: Path, tmp_path: Path) -> None:
    """The two agree with the tables' numbers, and would append what later checkpoints have read."""
    write_deltalake(
        tmp_path / PASSED.name,
        PASSED.arrow().empty_table(),
        mode="append",
        commit_properties=CommitProperties(app_transactions=[Transaction(GENERATION, 3)]),
    )
    with writing(tmp_path) as folder:
        resumed, offsets = resume(folder, OPTIONS)
        assert resume(resumed, OPTIONS) == (resumed, None)

    assert (resumed.checkpoint != checkpoint, resumed.marker.checkpoints) == (True, 4)
    assert lanes_of(offsets) == {NS.hex(): 6}


def test_nothing_is_replaced_while_no_relay_answers(
    checkpoint: Path, tmp_path: Path, memory_relays: Any
) -> None:
    """The next run finds the same fault."""
    remove(checkpoint, "metadata")
    memory_relays.down.add("a:1")
    with writing(tmp_path) as folder, pytest.raises(SyncUnreachableError):
        resume(folder, OPTIONS)
    assert open_folder(tmp_path).checkpoint == checkpoint


def test_latest_applies_to_the_first_run_only(checkpoint: Path, tmp_path: Path) -> None:
    """After a lost checkpoint it would skip all that came since the last run."""
    shutil.rmtree(checkpoint)
    with writing(tmp_path) as folder:
        _, offsets = resume(folder, SourceOptions(relays=("a:1",), starting="latest"))
        assert lanes_of(offsets) == {NS.hex(): 6}
        assert resume(folder, OPTIONS)[1] is None


@pytest.mark.parametrize(
    ("archived", "held", "starting", "offset"),
    [
        ([(1, 4), (7, 8)], (2, 9), "earliest", 4),  # a gap that the relays can fill
        ([(1, 2), (5, 8)], (6, 9), "earliest", 8),  # one that they cannot
        ([(1, 4)], (7, 9), "earliest", 4),  # 5 and 6 are reported as lost
        ([(1, 4)], None, "earliest", 4),
        ([(5, 6)], (1, 9), "earliest", 0),
        ([(5, 6)], (1, 9), "latest", 6),
        ([(5, 6)], (1, 9), {"n": 2}, 2),
        ([], (3, 9), "latest", 2),
        ([(1, MAX_I64)], (3, 9), "earliest", 2),  # erased
    ],
)
def test_reading_goes_on_before_the_first_message_that_is_missing(
    archived: list[tuple[int, int]], held: tuple[int, int] | None, starting: Any, offset: int
) -> None:
    """Of those that the relays hold, or have lost since the last archived one."""
    reach = {"n": Reach(held[1], (held,))} if held else {}
    assert resume_offsets({"n": archived} if archived else {}, reach, starting) == {"n": offset}


def test_a_new_lane_whose_start_may_still_come_has_no_offset() -> None:
    """The first batch then adds it, and enters that start into the account."""
    reach = dict.fromkeys("no", Reach(9, ((5, 9),), expected=1))

    assert resume_offsets({"o": [(5, 6)]}, reach, "earliest") == {"o": 6}


def test_segments_are_remembered_without_their_checkpoint(checkpoint: Path, tmp_path: Path) -> None:
    """A damaged one is emptied; rows of relays are still merged when it is gone."""
    with writing(tmp_path) as folder:
        folder.mark_mixed()
    segments = Path(shutil.copytree(checkpoint, str(folder.segments_checkpoint)))
    assert clear_if_damaged(segments) is None
    put(segments / "offsets/2", "")

    assert "offsets/2" in str(clear_if_damaged(segments))
    assert not [each for each in segments.rglob("*") if each.is_file()]
    shutil.rmtree(segments)
    assert open_folder(tmp_path).mixed
