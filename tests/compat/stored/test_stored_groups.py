"""The groups of each release that had any go on, and their files shrink."""

from pathlib import Path

import pytest

from luxrelay.client import Client
from luxrelay.node.core.groups.storage.file import GroupFile, read_group

from .recorded import stored_since

pytestmark = pytest.mark.slow
JOBS, NOTES = "/jobs/1/work", "/visits/1/notes"


def enter(stored, part, monkeypatch):
    monkeypatch.chdir(part)
    monkeypatch.setenv("XDG_STATE_HOME", str(Path("state").absolute()))
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected[part]["tokens"]["app"])


def saved(name, topic=JOBS):
    return read_group(GroupFile(Path("data/groups"), topic, name).path)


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
