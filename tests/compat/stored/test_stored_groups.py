"""The groups of each release that had any are converted and go on, and their files shrink."""

import shutil
import sqlite3
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest
from group_files import read_group

from luxrelay.bus.constants import MAX_U64
from luxrelay.client import Client
from luxrelay.errors import NodeError
from luxrelay.node.core.groups.storage.database import GroupDatabase, OpenFiles
from luxrelay.node.core.groups.storage.file import GroupFile
from luxrelay.node.core.groups.storage.folder import load_folder
from luxrelay.node.core.groups.storage.migration import read_log

from .recorded import stored_since

pytestmark = pytest.mark.slow
JOBS, NOTES = "/jobs/1/work", "/visits/1/notes"


def enter(stored, part, monkeypatch):
    monkeypatch.chdir(part)
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected[part]["tokens"]["app"])


def saved(name, topic=JOBS):
    path = GroupFile.new(Path("data/groups"), (topic, name), OpenFiles()).path
    log = path.with_suffix(".group")
    return read_log(log)[0] if log.exists() else read_group(path)


def work(relay, key, *groups):
    """Publish one job more; return the jobs that each group finishes before that one."""
    done = []
    with Client(relay.gateway, key=key) as client:
        client.publish(JOBS, "last")
        for group in groups:
            texts = []
            with client.subscribe(JOBS, group=group) as member:
                while "last" not in texts:
                    job = member.receive(120)
                    texts.append(job.text)
                    job.ack(wait=True)
            done.append(texts[:-1])
    return done


def jobs(*numbers):
    return [f"job {number}" for number in numbers]


@stored_since("e2253339")
@pytest.mark.parametrize("in_time", [True, False], ids=["finished", "expired"])
def test_groups_go_on_and_drop_their_lanes(stored, eventually, monkeypatch, in_time):
    """If the upgrade comes too late for the waiting jobs, each counts as expired first."""
    enter(stored, "applications", monkeypatch)
    groups = "packers", "ordered"
    assert [len(saved(name).lanes) for name in groups] == [1, 1]
    if in_time:
        with stored.running_relay(eventually, "applications") as relay:
            assert work(relay, "bob.pem", *groups) == [jobs(3, 4, 5, 6), jobs(4, 5, 6)]

    with stored.days_later(2, monkeypatch).running_relay(eventually, "applications") as relay:
        eventually(lambda: not any(saved(name).lanes for name in groups), every_s=0.2)
        assert work(relay, "bob.pem", *groups) == [[], []]

    assert [saved(name).counts.expired for name in groups] == ([0, 0] if in_time else [4, 3])


@pytest.mark.parametrize("stored", ["f31dd203"], indirect=True)
def test_a_queue_drops_the_lanes_of_each_day(stored, eventually, monkeypatch):
    """Fifteen are of the first day. Nobody takes the one note of the user's group."""
    enter(stored, "fleet", monkeypatch)
    lanes = stored.expected["fleet"]["lanes"]
    first_day = {bytes.fromhex(name[2:]) for name in (*lanes["empty"], *lanes["unlisted"])}
    before = saved("packers").lanes.keys()
    assert len(before & first_day) == 15

    with stored.running_relay(eventually, "fleet") as relay:
        assert work(relay, "lasting.pem", "packers") == [stored.expected["fleet"]["unread"]]
        eventually(lambda: not saved("packers").lanes.keys() & first_day, every_s=0.2)
    assert saved("packers").lanes.keys() >= before - first_day

    with stored.days_later(2, monkeypatch).running_relay(eventually, "fleet") as relay:
        eventually(lambda: not (saved("packers").lanes or saved("mine", NOTES).lanes), every_s=0.2)
        assert work(relay, "lasting.pem", "packers") == [[]]

    assert (saved("packers").counts.expired, saved("mine", NOTES).counts.expired) == (0, 1)


def loaded(folder):
    """Return the state, the waiting rows and the totals of the ids of each group in a folder."""
    found = {}
    for file, state in load_folder(folder, OpenFiles()).groups:
        with closing(file.database):
            slots = (
                x for name in state.lanes for x in file.table.slots(name, [(1, MAX_U64)], 9999)
            )
            found[file.path.stem] = state, list(map(file.table.rows, slots)), file.ids.totals
    return found


@stored_since("e2253339")
def test_every_file_is_converted_whole(stored):
    for folder in stored.folder.glob("**/data/groups"):
        logs = {each.stem: read_log(each) for each in folder.glob("*.group")}
        groups = loaded(folder)

        assert {each.suffix for each in folder.iterdir()} <= {".sqlite", ".json"}
        assert groups.keys() == logs.keys()
        for name, (state, rows, ids) in groups.items():
            assert state == logs[name][0]
            assert len(rows) == sum(lane.on_disk.rows for lane in state.lanes.values())
            assert (ids.without_keys_ms > 0) == (ids.size_bytes > 0) == bool(logs[name][1])


@stored_since("5c3ce7e3")
def test_a_conversion_that_stops_at_any_step_loses_nothing(stored, monkeypatch):
    folder = stored.folder / "jobs/data/groups"
    whole = loaded(shutil.copytree(folder, Path("whole")))

    def stopping(call, steps):
        def step(*values, **named):
            if not next(steps):
                raise OSError(28, "No space left on device")
            return call(*values, **named)

        return step

    for number in count():
        copy, steps = shutil.copytree(folder, Path(str(number))), count(-number)
        with monkeypatch.context() as patched:
            patched.setattr(Path, "unlink", stopping(Path.unlink, steps))
            patched.setattr(GroupDatabase, "save", stopping(GroupDatabase.save, steps))
            try:
                loaded(copy)
                break
            except NodeError as error:
                said = error.what
        assert "No space left" in said
        assert loaded(copy) == whole
    assert number > 6


@pytest.mark.parametrize("stored", ["d3d46012"], indirect=True)
@pytest.mark.parametrize(
    ("change", "is_kept"),
    [
        ("UPDATE jobs SET taken = 99999; UPDATE version SET newest = 99999", True),
        ("INSERT INTO jobs (slot, added, taken) SELECT slot, 99999, 0 FROM jobs", True),
        ("UPDATE version SET oldest = 99999, newest = 99999", False),
        ("DROP TABLE id_state", False),
    ],
    ids=["taken later", "added later", "of another time", "damaged"],
)
def test_an_old_table_counts_as_it_was_at_the_last_line_of_its_log(stored, change, is_kept):
    folder = stored.folder / "jobs/data/groups"
    (whole,) = loaded(shutil.copytree(folder, Path("whole"))).values()
    with closing(sqlite3.connect(*folder.glob("*.waiting"))) as table:
        table.executescript(change)

    ((state, rows, _),) = loaded(folder).values()

    assert rows == (whole[1] if is_kept else [])
    ((lane, before),) = zip(state.lanes.values(), whole[0].lanes.values(), strict=True)
    assert (lane.unfinished, lane.on_disk.rows) == (before.unfinished, len(rows))
