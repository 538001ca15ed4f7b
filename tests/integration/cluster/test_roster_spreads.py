"""A version of the roster reaches every member from any one, and no relay takes an older one."""

import json
import shutil
import urllib.request
from contextlib import ExitStack, closing

import pytest
from clusters import Cluster  # in tests/support
from forked import run_command
from relay_pages import get

from luxrelay import Client
from luxrelay.cli.main import main
from luxrelay.node.cluster.consortium.files import SAVED_ROSTER
from luxrelay.node.deployment.folder import members_of
from luxrelay.node.folder import read_runtime

pytestmark = [pytest.mark.slow, pytest.mark.long]
WAIT_S = 120


class Firm(Cluster):
    """Has a roster file of its own, as on another machine."""

    def __init__(self, folder, relays=1):
        self.roster = folder.with_suffix(".copy")
        words = ["--relays", str(relays), "--roster", str(self.roster), "--share", "/freight/**"]
        assert main(["cluster", "init", *words, "--out", str(folder)]) == 0
        super().__init__(folder)
        self.addresses = [each.gossip for each in members_of(folder)]
        self.data = folder / "relay-1" / "data"

    def at(self, number=1):
        return read_runtime(self.folder / f"relay-{number}" / "data")

    def status(self, number=1):
        return get(self.at(number).http, "/status")[1]

    def version(self, number=1):
        return self.status(number)["consortium"]["version"]

    def table(self):
        return {
            x["member"]: (x["link"], x["version"]) for x in self.status()["consortium"]["relays"]
        }

    def warnings(self):
        return {x["check"]: x["text"] for x in self.status()["problems"] if not x["failing"]}

    def client(self):
        return Client(self.at().gateway, (self.folder / "app.token").read_text().strip())


class Steward:
    def __init__(self, folder, stack):
        self.folder, self.roster, self._stack = folder, folder / "freight.roster", stack
        self.sign("init", "freight", "--share", "/freight/**")

    def sign(self, *words):
        assert main(["consortium", *words, "--roster", str(self.roster)]) == 0

    def admit(self, name, relays=1):
        firm = self._stack.enter_context(closing(Firm(self.folder / name, relays)))
        self.sign("add", name, *firm.addresses)
        return firm

    def send(self, *firms):
        for each in firms:
            shutil.copy(self.roster, each.roster)


@pytest.fixture
def steward(tmp_path):
    with ExitStack() as stack:
        yield Steward(tmp_path, stack)


@pytest.fixture
def until(eventually):
    return lambda condition: eventually(condition, WAIT_S)


def test_a_firm_joins_and_one_is_removed_without_a_restart(steward, until):
    a, b = steward.admit("a", relays=2), steward.admit("b")
    steward.send(a, b)
    a.start(1, 2)
    b.start(1)
    c = steward.admit("c")
    steward.send(c)
    c.start(1)
    assert a.version() == 3  # it does not let the newcomer in, whatever that one knows

    steward.send(b)
    everybody = {"a": ("live", 4), "b": ("live", 4), "c": ("self", 4)}
    until(lambda: c.table() == everybody and a.version(1) == a.version(2) == 4)
    with a.client() as sender, c.client() as reader:
        sender.publish("/freight/1/orders", "two crates")
        assert reader.subscribe("/freight/1/orders").receive(WAIT_S).text == "two crates"
    assert not [x for x in c.warnings() if x.startswith(("roster", "member"))]

    config = c.folder / "relay-1" / "relay.toml"
    shown = run_command("consortium", "status", "--config", config, "--json").stdout
    assert [x["member"] for x in json.loads(shown)["relays"]] == ["a", "a", "b", "c"]
    with urllib.request.urlopen(f"http://{c.at().http}/metrics", timeout=90) as page:
        metrics = page.read().decode()
    assert f'luxrelay_member_roster_version{{member="b",peer="{b.at().peer_id}"}} 4' in metrics

    steward.sign("remove", "c")
    steward.send(b)
    until(lambda: a.version() == a.version(2) == 5 and "roster-unlisted" in c.warnings())
    assert (
        "does not list this relay" in run_command("consortium", "status", "--config", config).stdout
    )
    assert get(c.at().http, "/healthz")[0] == 200


def test_a_removal_outlasts_a_kill_an_old_file_and_a_restored_backup(steward, until, tmp_path):
    a, b, gone = (steward.admit(name) for name in ("a", "b", "gone"))
    steward.send(a, b, gone)
    for each in (a, b):
        each.start(1)
    until((a.data / SAVED_ROSTER).exists)
    a.stop(1)
    shutil.copytree(a.data, tmp_path / "backup")

    steward.sign("remove", "gone")
    steward.send(b)
    until(lambda: b.version() == 5)
    gone.start(1)
    a.start(1)  # it was down meanwhile
    until(lambda: a.version() == 5)
    a.kill(1)
    b.kill(1)
    a.start(1)  # alone, and its configured file is the old one
    assert a.version() == 5
    until(lambda: "no link to b" in a.warnings().get("member-absent", ""))
    assert get(a.at().http, "/healthz")[0] == 200
    rows = a.status()["consortium"]["relays"]
    assert {each["member"]: each["lag_messages"] for each in rows} == {"a": 0, "b": None}

    a.destroy(1)
    shutil.copytree(tmp_path / "backup", a.data)
    b.start(1)
    a.start(1)
    until(lambda: a.table() == {"a": ("self", 5), "b": ("live", 5)})


def test_another_steward_a_damaged_file_and_a_number_signed_twice(steward, until, tmp_path):
    a, b = steward.admit("a"), steward.admit("b")
    steward.send(a, b)
    for each in (a, b):
        each.start(1)
    (tmp_path / "other").mkdir()
    other = Steward(tmp_path / "other", None)
    for name, firm in (("a", a), ("b", b)):
        other.sign("add", name, *firm.addresses)
    other.sign("share", "**")

    other.send(b)
    until(lambda: "ignored" in b.warnings().get("roster-file", ""))
    assert b.version() == 3
    b.stop(1)
    b.start(1)  # a member cannot make itself the steward of the others
    until(lambda: "of b is of another steward" in a.warnings().get("roster-conflict", ""))
    assert (a.version(), b.version()) == (3, 4)
    b.stop(1)
    steward.send(b)
    b.start(1)

    a.roster.write_bytes(steward.roster.read_bytes()[:100])
    until(lambda: "no roster" in a.warnings().get("roster-file", ""))

    stale = steward.roster.read_bytes()
    steward.admit("c")
    steward.send(a)
    until(lambda: b.version() == 4)
    steward.roster.write_bytes(stale)
    steward.sign("share", "/freight/1/*")
    steward.send(b)
    until(lambda: all("on different" in x.warnings().get("roster-conflict", "") for x in (a, b)))
    # The old copy does not undo the addition, and its narrower share counts.
    until(lambda: set(a.table()) == set(b.table()) == {"a", "b", "c"})
    assert "roster-share" in a.warnings()
    assert "roster-file" not in a.warnings()
