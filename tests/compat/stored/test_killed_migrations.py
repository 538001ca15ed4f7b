"""What converts stored data at its opening is killed before each write, and loses nothing.

tests/integration/archive/test_archive_of_releases.py does so for the archive.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from group_files import read_group

from luxrelay.client import Client

pytestmark = [pytest.mark.slow, pytest.mark.long]
ROOM = "/chat/1/room"
RUN = "node", "run", "--config=relay.toml"


def killed(stored, folder, *words):
    """Return the copies of a folder, each left by another kill; the last run was not killed."""
    copies = stored.folder.parent / "killed"
    line = [sys.executable, Path(__file__).with_name("killed_opening.py"), folder, copies, *words]
    subprocess.run(list(map(str, line)), env=stored.environment, check=True, timeout=900)
    found = sorted(filter(Path.is_dir, copies.iterdir()), key=lambda each: int(each.name))
    assert len(found) > 2
    return found


def only(*names):
    """Return a folder with copies of some files and folders."""
    Path("only").mkdir()
    for name in names:
        (shutil.copytree if Path(name).is_dir() else shutil.copy)(name, Path("only", name))
    return "only"


def test_a_store_is_whole(stored, cli):
    """The command opens it for writing, as a relay does."""
    opening = "store", "import", "data", "export.jsonl", "--ttl-hours", 24

    for copy in killed(stored, only("data", "export.jsonl"), *opening):
        (copy / "nothing.jsonl").touch()
        cli("store", "import", copy / "data", copy / "nothing.jsonl", "--ttl-hours", 24)
        cli("store", "verify", copy / "data")
        lines = map(json.loads, cli("store", "export", copy / "data").splitlines())
        assert [(x["header"], x["blob"]) for x in lines] == [
            (x["header"], x["blob"]) for x in stored.messages
        ]


@pytest.mark.parametrize("stored", ["e2253339", "68c428c2"], indirect=True)
def test_a_relays_folder_is_whole(stored, cli):
    """Messages, groups, policies and tokens are as after a start without a kill."""

    def contents(folder):
        data = folder / "data"
        groups = map(read_group, sorted(data.glob("groups/*.sqlite")))
        files = [data / "tokens.json", *sorted(data.glob("policies/*.json"))]
        found = cli("store", "export", data), [*groups], [each.read_text() for each in files]
        assert all(found)
        return found

    *copies, whole = killed(stored, "applications", *RUN)

    for copy in copies:
        assert contents(copy) == contents(whole), copy


@pytest.mark.parametrize(
    ("stored", "name"),
    [("482efbd", "place.json"), ("68c428c2", "place.json"), ("ba98f2a9", "position.json")],
    indirect=["stored"],
)
def test_a_position_goes_on(stored, name, cli, eventually):
    """Only the message that the killed command has printed may come again."""

    def slots(printed):
        headers = (x["header"] for x in map(json.loads, printed.splitlines()) if "header" in x)
        return [[each["namespaceId"], each["seq"]] for each in headers]

    unread = [each for each in stored.slots if each not in stored.expected["read"][name]]
    with stored.running_relay(eventually) as relay:
        sub = "sub", ROOM, "--gateway", relay.gateway, "--json", "--position"
        for copy in killed(stored, only(name), *sub, name, "--count", 1):
            found = slots(Path(f"{copy}.out").read_text())
            while count := len([each for each in unread if each not in found]):
                found += slots(cli(*sub, copy / name, "--count", count))
            assert all(each in unread for each in found), copy
            assert len(found) <= len(unread) + 1


@pytest.mark.parametrize("stored", ["e0d429f9", "68c428c2"], indirect=True)
def test_a_spool_keeps_its_records(stored, cli, eventually, monkeypatch):
    """Each copy is shipped with a key of its own, so that the relay keeps them apart."""
    (spool,) = stored.folder.glob("periods/state/luxrelay/logs-*/*")
    monkeypatch.setenv("LUXRELAY_TOKEN", stored.expected["periods"]["single"]["token"])
    monkeypatch.setenv("XDG_STATE_HOME", str(stored.folder / "new-state"))
    shutil.copytree(spool, "only/spool")
    for number in range(40):
        cli("keys", "new", f"{number}.pem")

    with stored.running_relay(eventually, "periods/single") as relay:
        ship = "logs", "ship", "--gateway", relay.gateway, "--new-key"
        copies = killed(stored, "only", *ship, stored.folder / "{N}.pem", "spool")
        for copy in copies:
            cli(*ship, stored.folder / f"{copy.name}.pem", copy / "spool")
        with Client(relay.gateway) as client:
            messages = list(client.history(ROOM, 1000))

    shipped = {}
    for message in messages:
        texts = (each.text for each in message.records if each.attributes)
        shipped.setdefault(message.sender, []).extend(texts)
    queued = [f"queued {number}" for number in range(3)]
    assert list(filter(None, shipped.values())) == [queued] * len(copies)
