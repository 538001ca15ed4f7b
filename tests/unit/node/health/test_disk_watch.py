"""What a relay observes of its disk."""

import errno
import os
import shutil
import threading
from types import SimpleNamespace

import pytest
from relay_pages import PARENT, messages, now_ms

from luxrelay.base.os.files import DISK
from luxrelay.node.health import disk
from luxrelay.node.health.disk import RESERVE_BYTES, WRITE_S, DiskWatch
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.store.queues import Releasable
from luxrelay.node.store.rocks import Database


class Bench:
    def __init__(self, folder, store):
        self.now, self.free, self.store, self.folder = 0.0, 10 * RESERVE_BYTES, store, folder
        anchors = [folder / "luxrelay-store", folder / "db" / "LOCK"]
        folders = [folder / "db", folder / "not yet"]
        self.watch = DiskWatch(store, folders, anchors, stall_s=10, clock=lambda: self.now)

    def observed(self):
        return [each.check for each in self.watch.problems()]

    def look(self):
        self.now += WRITE_S
        self.watch.look()
        return self.observed()


@pytest.fixture
def bench(tmp_path, monkeypatch):
    config = RelayStoreConfig(queues=frozenset({PARENT}))
    with RelayStore.open(tmp_path / "store", config, now_ms=now_ms()) as store:
        made = Bench(tmp_path / "store", store)
        usage = lambda _: SimpleNamespace(free=made.free, total=100 * RESERVE_BYTES)  # noqa: E731
        monkeypatch.setattr(disk.shutil, "disk_usage", usage)
        monkeypatch.setattr(os, "posix_fallocate", lambda *_: None, raising=False)
        assert made.look() == []
        yield made
        made.watch._drop_ballast()


def failing(number):
    def fail(*_):
        raise OSError(number, os.strerror(number))

    return fail


def test_a_disk_is_full_until_there_is_clearly_room_again(bench):
    found = []
    for reserves in (1.1, 0.9, 1.4, 1.5, 1.1):
        bench.free = int(reserves * RESERVE_BYTES)
        found.append(bench.look())
    assert found == [[], ["disk-full"], ["disk-full"], [], []]
    assert bench.watch.stats.free_bytes == bench.free


def test_a_quota_is_a_full_disk_until_the_room_can_be_had(bench, monkeypatch):
    with monkeypatch.context() as quota:
        quota.setattr(os, "posix_fallocate", failing(errno.EDQUOT))
        with monkeypatch.context() as used_up:
            used_up.setattr(DISK, "write", failing(errno.EDQUOT))
            assert bench.look() == ["disk-full"]
        assert bench.look() == ["disk-full"]
    assert bench.look() == []


def test_a_read_only_volume_is_reported_while_it_is(bench, monkeypatch):
    with monkeypatch.context() as read_only:
        read_only.setattr(DISK, "write", failing(errno.EROFS))
        assert bench.look() == ["disk-failed"]
    assert bench.look() == []


def test_a_failed_store_is_reopened_although_nobody_writes(bench):
    bench.store._database.write_error = "Input/output error"
    assert [bench.look(), bench.look()] == [["disk-failed"], []]


@pytest.mark.parametrize("part", ["", "db"])
def test_a_folder_that_is_moved_or_replaced_is_reported_until_it_is_back(bench, tmp_path, part):
    folder = bench.folder / part
    folder.rename(tmp_path / "aside")
    assert bench.look() == ["data-folder"]
    shutil.copytree(tmp_path / "aside", folder)
    assert bench.look() == ["data-folder"]
    shutil.rmtree(folder)
    (tmp_path / "aside").rename(folder)
    assert bench.look() == []


@pytest.mark.parametrize("of_store", [False, True])
def test_one_long_sync_is_a_stall_and_many_slow_ones_are_not(bench, monkeypatch, of_store):
    entered, leave = threading.Semaphore(0), threading.Semaphore(0)
    owner = Database if of_store else DISK
    call, sync = bench.store._durable.sync if of_store else bench.look, owner.sync

    def held(*arguments):
        if threading.current_thread().name == "held":
            entered.release()
            assert leave.acquire(timeout=60)
        sync(*arguments)

    monkeypatch.setattr(owner, "sync", held)
    for seconds, expected in [(9, []), (9, []), (10, ["disk-stalled"])]:
        (thread := threading.Thread(target=call, name="held")).start()
        assert entered.acquire(timeout=60)
        assert bench.observed() == []
        bench.now += seconds
        assert bench.observed() == expected
        leave.release()
        thread.join()
    assert bench.observed() == []


def test_room_is_made_of_what_is_finished_and_archived_only(bench):
    store, some = bench.store, messages([b"job"] * 10)
    store.put_many(some, now_ms())
    lane = some[0].header.namespace_id
    store.queues.released = lambda _queue, _head: Releasable(6, now_ms())
    store.set_watermark(lane, PARENT, 4)

    def first_after_making_room(free):
        bench.free = free
        bench.watch.make_room()
        return store.head(lane).earliest_seq

    assert first_after_making_room(2 * RESERVE_BYTES) == 1
    assert first_after_making_room(0) == 1  # what is left is for the groups' files
    assert first_after_making_room(RESERVE_BYTES) == 5
    store.set_watermark(lane, PARENT, 10)
    assert first_after_making_room(RESERVE_BYTES) == 7
