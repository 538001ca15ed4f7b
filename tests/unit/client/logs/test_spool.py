"""The files of the logging handler: cut, damaged, full and foreign ones."""

import json
import logging
import os
import shutil
from dataclasses import replace
from datetime import UTC, datetime

import anyio
import pytest

from luxrelay import LogHandler
from luxrelay.base.os.files import DISK
from luxrelay.bus.records.pack import decode_attributes, encode_attributes
from luxrelay.client.logs import location, stranded
from luxrelay.client.logs import writer as writing
from luxrelay.client.logs.destination import LogDestination, NewerSpoolError
from luxrelay.client.logs.lane_lock import LaneLock
from luxrelay.client.logs.location import spools_folder
from luxrelay.client.logs.migration import migrate
from luxrelay.client.logs.records import RecordEncoder, as_repeated, dropped_in
from luxrelay.client.logs.segment import FRAME_BYTES, SEGMENT_BYTES
from luxrelay.client.logs.spool import LogSpool
from luxrelay.client.logs.writer import SpoolWriter
from luxrelay.errors import ClientFileError

DESTINATION = LogDestination(topic="/audit/1/web", relays=["127.0.0.1:1"])
FRAME = FRAME_BYTES + 1


@pytest.fixture
def spool(tmp_path):
    return LogSpool(tmp_path / "logs" / "spool")


def write(spool, *texts, bytes_max=10**9):
    """Do as a process that logs and ends."""
    writer = SpoolWriter(spool, DESTINATION, bytes_max)
    for text in texts:
        if writer.has_room():
            writer.put((text, b""))
        else:
            writer.drop(full=True)
    writer.release()
    return writer


def ship(spool):
    """Return the texts, and the count in place of each notice."""
    rows, ends = spool.read(10**9)
    spool.mark_stored(ends)
    spool.sweep()
    assert not spool.slots()
    return [dropped_in(each) or each[0] for each in rows]


def test_a_write_that_was_cut_costs_no_other_record(spool):
    for cut in range(1, FRAME):
        write(spool, b"a", b"b")
        (file,) = spool.folder.glob("*.records")
        os.truncate(file, file.stat().st_size - cut)
        next(spool.folder.glob("*.length")).unlink()  # it never got so far
        write(spool, b"c")
        assert ship(spool) == [b"a", b"c"]


def test_a_file_that_has_become_shorter_is_counted_and_costs_no_later_record(spool):
    for size in range(48 + 2 * FRAME):
        write(spool, b"a", b"b")
        os.truncate(next(spool.folder.glob("*.records")), size)
        write(spool, b"c")
        assert ship(spool) == [b"a"] * (size >= 48 + FRAME) + [1, b"c"]


@pytest.mark.parametrize("index", range(3))
def test_a_file_that_has_vanished_is_counted_in_its_place(spool, capfd, index):
    texts = [bytes([number]) * SEGMENT_BYTES for number in range(3)]
    write(spool, *texts)
    (file := sorted(spool.folder.glob("*.records"))[index]).unlink()
    texts[index] = 1
    assert ship(spool) == texts
    assert f"{file} has vanished" in capfd.readouterr().err


def test_a_file_that_0_6_0_has_shipped_is_no_loss_but_a_later_one_is(spool):
    write(spool, b"a" * SEGMENT_BYTES, b"b" * SEGMENT_BYTES, b"c")
    for each in spool.folder.iterdir():
        os.utime(each, (1, 1))
    os.utime(spool.folder / "turn.lock", (2, 2))
    min(spool.folder.glob("*.records")).unlink()
    migrate(spool)
    rows, ends = spool.read(1)
    spool.mark_stored(ends)
    assert (rows[0][0][:1], ship(spool)) == (b"b", [b"c"])

    os.utime(spool.folder / "stored", (1, 1))
    os.utime(spool.folder / "turn.lock", (2, 2))
    write(spool, b"d")
    next(spool.folder.glob("*.records")).unlink()
    migrate(spool)
    assert ship(spool) == [1]


def test_files_that_a_power_cut_has_emptied_are_counted(spool):
    write(spool, b"a")
    for each in spool.folder.glob("*.records*"):
        each.write_bytes(b"")
    assert ship(spool) == [1]


def test_a_file_that_is_emptied_while_it_is_open_costs_no_later_record(spool):
    writer = SpoolWriter(spool, DESTINATION, 10**9)
    writer.put((b"a", b""))
    spool.mark_stored(spool.read(10**9)[1])
    os.truncate(next(spool.folder.glob("*.records")), 48)
    writer.put((b"b", b""))
    writer.release()
    assert ship(spool) == [b"b"]


def test_no_record_is_written_below_the_end_of_the_saved_batch(spool):
    write(spool, b"a")
    synced = {each: each.read_bytes() for each in spool.folder.glob("*.records*")}
    write(spool, b"b")
    ends = spool.read(10**9)[1]
    (spool.folder / "batch.json").write_text(json.dumps({"ends": ends}))
    for file, data in synced.items():
        file.write_bytes(data)
    write(spool, b"c")
    spool.mark_stored(ends)
    assert ship(spool) == [b"c"]


def test_an_empty_description_has_a_copy_and_a_newer_one_is_refused(spool):
    write(spool, b"a")
    (spool.folder / "spool.json").write_bytes(b"")
    assert LogDestination.read(spool.folder).topic == DESTINATION.topic
    (spool.folder / "spool.json").write_text('{"version": 2}')
    with pytest.raises(NewerSpoolError):
        LogDestination.read(spool.folder)


def test_a_spool_is_stranded_while_it_has_records_and_no_process(spool):
    writer = SpoolWriter(spool, DESTINATION, 10**9)
    writer.put((b"a", b""))
    assert not stranded.is_stranded(spool)
    writer.release()
    assert stranded.is_stranded(spool)
    lock = spool.lock_serving()
    assert not stranded.is_stranded(spool)
    lock.release()
    ship(spool)
    assert not stranded.is_stranded(spool)


def test_a_folder_that_cannot_be_read_is_named_unless_its_user_has_left_it_empty(
    spool, monkeypatch
):
    def seen_by_another_user():
        def refuse(folder, **_):
            raise PermissionError(13, "Permission denied", folder)

        stranded.note_if_empty(spool.folder.parent)
        with monkeypatch.context() as patch:
            patch.setattr(stranded, "spools_in", refuse)
            return len(list(stranded.spools_of_all_users(spool.folder.parent.with_name("logs-7"))))

    for _ in range(2):
        write(spool, b"a")
        assert seen_by_another_user() == 1
        ship(spool)
        assert seen_by_another_user() == 0


@pytest.fixture
def homeless(tmp_path, monkeypatch):
    """The key file of a user who has no home, and a private temporary folder."""
    for name in ("XDG_STATE_HOME", "STATE_DIRECTORY"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HOME", os.devnull)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    monkeypatch.setattr(location, "_TEMPORARY", ())
    return str(tmp_path / "key.pem")


def test_a_user_without_a_home_needs_a_folder_that_lasts(homeless, tmp_path, monkeypatch):
    with pytest.raises(ClientFileError, match="XDG_STATE_HOME"):
        LogHandler("/audit/1/web", "127.0.0.1:1")
    assert not list(tmp_path.iterdir())
    assert spools_folder(homeless).parents[1] == tmp_path
    monkeypatch.setenv("STATE_DIRECTORY", f"{tmp_path / 'a'}:{tmp_path / 'b'}")
    assert spools_folder(homeless).parents[1] == tmp_path / "a"


@pytest.mark.parametrize("was_writable", [True, False])
def test_a_spool_is_found_after_the_home_has_changed_its_mode(
    homeless, tmp_path, monkeypatch, was_writable
):
    home = tmp_path / "home"
    monkeypatch.setenv("HOME", str(home))
    monkeypatch.setattr(
        location, "_can_hold_files", lambda x: was_writable or home not in x.parents
    )
    write(old := LogSpool(spools_folder(homeless) / "old"), b"a")
    was_writable = not was_writable

    assert (own := spools_folder(homeless)) != old.folder.parent
    assert [x.folder for x in stranded.spools_of_all_users(own, homeless)] == [old.folder]


def test_the_next_user_of_a_key_finds_a_spool_in_another_home(homeless, tmp_path):
    theirs = LogSpool(tmp_path / "home" / "logs-7" / "spool")
    writer = SpoolWriter(theirs, replace(DESTINATION, key_file=homeless), None)
    writer.put((b"a", b""))
    writer.release()

    def found():
        return [x.folder for x in stranded.spools_of_all_users(spools_folder(homeless), homeless)]

    stranded.note_if_empty(theirs.folder.parent, homeless)
    assert found() == [theirs.folder]
    ship(theirs)
    stranded.note_if_empty(theirs.folder.parent, homeless)
    assert found() == []


def test_a_spool_moves_out_of_the_temporary_folder_once_it_is_not_served(homeless, tmp_path):
    new = LogSpool(spools_folder(homeless) / "spool")
    old = LogSpool(tmp_path / f"luxrelay-{os.geteuid()}" / new.folder.parent.name / "spool")
    write(old, b"a", b"b")
    lock = old.lock_serving()
    migrate(new)
    assert not new.folder.exists()
    lock.release()

    migrate(new)

    assert (ship(new), old.folder.exists()) == ([b"a", b"b"], False)


@pytest.mark.parametrize(("in_pod", "dropped"), [(False, 60), (True, 210)])
def test_the_queue_grows_until_the_disk_is_nearly_full(spool, monkeypatch, in_pod, dropped):
    """5 % stay free, and less than a step; in a pod 20 %, since the kubelet evicts it at 15 %."""

    def disk_usage(_):
        used = sum(each.stat().st_size for each in spool.folder.glob("*.records"))
        return 100_000, used, 100_000 - used

    monkeypatch.setattr(shutil, "disk_usage", disk_usage)
    monkeypatch.setenv("KUBERNETES_SERVICE_HOST", "127.0.0.1")
    if not in_pod:
        monkeypatch.delenv("KUBERNETES_SERVICE_HOST")
    monkeypatch.setattr(writing, "_MEMORY_BYTES_MAX", 10_000)
    monkeypatch.setattr(writing, "_STEP_BYTES", 1_000)
    write(spool, *[bytes(100 - FRAME_BYTES)] * 1_000, bytes_max=None)
    assert ship(spool)[1_000 - dropped :] == [dropped]

    spool.folder.parent.rename(spool.folder.parent.with_name("gone"))
    spool.folder.parent.touch()
    in_memory = write(spool, *[bytes(1_000)] * 100, bytes_max=None).take_memory(10**9)[0]
    assert dropped_in(in_memory[-1]) >= 90


def test_a_sync_covers_what_is_new_and_not_stored(spool, monkeypatch):
    def synced():
        inodes.clear()
        spool.sync()
        return sorted(x.suffix for x in spool.folder.iterdir() if x.stat().st_ino in inodes)

    inodes = set()
    monkeypatch.setattr(DISK, "sync", lambda handle: inodes.add(os.fstat(handle).st_ino))
    write(spool, b"a")
    assert (synced(), synced()) == ([".copy", ".length", ".records"], [])
    write(spool, b"b")
    assert synced() == [".length", ".records"]
    write(spool, b"c")
    spool.mark_stored(spool.read(10**9)[1])
    assert synced() == []


def test_a_spool_whose_process_ends_later_is_named_once(tmp_path, monkeypatch, capfd):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.setattr(stranded, "_AGAIN_S", 0)
    writer = SpoolWriter(LogSpool(spools_folder() / "old"), DESTINATION, 10**9)
    writer.put((b"a", b""))
    (report := stranded.StrandedReport(dict)).look_again()
    assert not capfd.readouterr().err
    writer.release()
    report.look_again()
    report.look_again()
    assert capfd.readouterr().err.count("they were logged for 127.0.0.1:1;") == 1


def test_the_sequence_in_a_spool_of_another_state_folder_counts(tmp_path, monkeypatch):
    def lock_in(state):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / state))
        spools_folder().mkdir(parents=True)
        anyio.run((lock := LaneLock(b"lane", tmp_path, "")).acquire)
        return lock

    (theirs := lock_in("application")).note(7)
    assert theirs.last_seq(with_own=False) == 0
    theirs.release()
    ours = lock_in("operator")
    assert ours.last_seq(with_own=False) == 7
    ours.release()


@pytest.mark.parametrize("has_state", [False, True])
def test_a_relative_state_folder_is_ignored(tmp_path, monkeypatch, capfd, has_state):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("XDG_STATE_HOME", tmp_path.name)
    if has_state:
        (tmp_path / tmp_path.name / "luxrelay").mkdir(parents=True)
    assert {spools_folder().parent for _ in range(2)} == {tmp_path / "home/.local/state/luxrelay"}
    assert capfd.readouterr().err.count(f"set it to {tmp_path / tmp_path.name}") == has_state


def test_a_damaged_byte_costs_at_most_its_record_which_is_counted(spool):
    for at in range(48 + FRAME):
        write(spool, b"a", b"b")
        (file,) = spool.folder.glob("*.records")
        (data := bytearray(file.read_bytes()))[at] ^= 0x41
        file.write_bytes(data)
        assert ship(spool) == [b"a" if at < 48 else 1, b"b"]


def test_successive_processes_share_one_file_and_one_limit(spool):
    for _ in range(50):
        write(spool, b"a", bytes_max=10 * FRAME)
    assert len(list(spool.folder.glob("*.records"))) == 1
    assert ship(spool) == [b"a"] * 10 + [40]


def test_a_busy_writer_keeps_only_what_is_not_stored(spool):
    writer = SpoolWriter(spool, DESTINATION, SEGMENT_BYTES)
    for number in range(20):
        assert writer.has_room()
        writer.put(row := (bytes([number]) * (SEGMENT_BYTES // 3), b""))
        rows, ends = spool.read(10**9)
        spool.mark_stored(ends)
        spool.sweep()
        assert (rows, len(spool.slots()[0])) == ([row], 1)
    writer.maintain()
    assert not spool.slots()


def test_records_move_from_memory_to_a_folder_that_works_again(spool):
    spool.folder.parent.touch()
    writer = write(spool, b"a", b"b")
    spool.folder.parent.unlink()
    writer.put((b"c", b""))
    writer.release()
    assert (ship(spool), writer.has_memory) == ([b"a", b"b", b"c"], False)


def test_a_new_spool_deletes_unused_spools(spool):
    others = [LogSpool(spool.folder.with_name(str(number))) for number in range(67)]
    write(others[0], b"left")
    for number, other in enumerate(others):
        other.folder.mkdir(exist_ok=True)
        other.create(DESTINATION)
        os.utime(other.folder / "turn.lock", (1, 1 + number))
    write(spool, b"new")
    assert [each.folder.name for each in others if not each.folder.exists()] == ["1", "2"]


def test_another_user_s_folder_is_neither_read_nor_written(spool, monkeypatch, capfd):
    write(spool, b"theirs")
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    assert write(spool, b"ours").has_memory
    assert spool.read(10**9) == ([], {})
    assert "belongs to user" in capfd.readouterr().err


@pytest.mark.parametrize("created", [0.0, 1_777_777_777.000_001, 1_777_777_777.999_999])
def test_attributes_are_encoded_as_in_any_pack(created):
    record = logging.makeLogRecord({"name": "000000", "levelname": "INFO", "created": created})
    moment = datetime.fromtimestamp(created, UTC).isoformat(timespec="microseconds")
    expected = encode_attributes({"level": "INFO", "logger": "000000", "time": moment})
    assert RecordEncoder((), host=False).row(record, "") == (b"", expected)


def test_the_largest_attributes_fit_an_envelope():
    names, huge = [f"{number:0255}" for number in range(32)], "\U0001f600" * 2**19
    record = logging.makeLogRecord(dict.fromkeys([*names, "name", "levelname"], huge))
    row = as_repeated(RecordEncoder(names, host=huge).row(record, huge))
    assert len(decode_attributes(row[1])) == 32 + 6
