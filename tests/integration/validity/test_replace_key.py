"""`policy replace-key` retires a writer's key; a version that merely drops one revokes it."""

import time
from functools import partialmethod
from types import SimpleNamespace

import pytest

from luxrelay import Client, connect
from luxrelay.cli import _policy_close, _policy_replace
from luxrelay.cli.main import main
from luxrelay.client import RelayClient
from luxrelay.errors import PublishError
from luxrelay.keyfile import create_key_file
from luxrelay.testing.cases._owners import JOINS, OUTSIDER, OWNER, STAYS, address
from luxrelay.testing.cases._validity import listing
from luxrelay.testing.messages import NAMESPACE, signing_key

from .test_owners import publish
from .test_policy_spread import TOPIC, Relay

pytestmark = pytest.mark.slow
OWNERS = {TOPIC: address(OWNER)}
UNUSED = "--allow-unused"


class Firm:
    """A relay whose topic lists `STAYS` and `OUTSIDER`."""

    def __init__(self, node, folder):
        self.first = listing(1, STAYS, OUTSIDER, start_ms=1)
        self.relay = Relay(node, self.first)
        self.connection = connect(self.relay.at.gateway, self.relay.token)
        self.key = folder / "owner.pem"
        create_key_file(self.key, signing_key(number=OWNER))
        self.while_waiting = lambda: None

    def publish(self, sender, *texts):
        publish(self.connection, sender, TOPIC, *texts)

    def replace(self, old, new, *more):
        keys = "--old", address(old).hex(), "--new", address(new).hex(), "--key", str(self.key)
        where = "--topic", TOPIC, "--gateway", self.relay.at.gateway
        return main(["policy", "replace-key", *where, *keys, *more])

    def closures(self):
        with self.connection.client() as client:
            return [each["messages"] for each in client.policy(NAMESPACE)["closures"]]

    def counted(self):
        with Client(self.connection, owners=OWNERS) as client:
            return sorted(each.text for each in client.history(TOPIC))


@pytest.fixture
def firm(new_node, tmp_path, monkeypatch):
    made = Firm(new_node("home"), tmp_path)
    monkeypatch.setenv("LUXRELAY_TOKEN", made.relay.token)
    # The command's clock begins an hour ago, so that each grace has ended at the relay.
    behind_s = [3600.0]

    def sleep(seconds):
        behind_s[0] -= seconds
        made.while_waiting()

    clock = SimpleNamespace(time_ns=lambda: time.time_ns() - int(behind_s[0] * 1e9), sleep=sleep)
    monkeypatch.setattr(_policy_replace, "time", clock)
    backdating = partialmethod(RelayClient.publish_policy, backdate=True)
    monkeypatch.setattr(RelayClient, "publish_policy", backdating)
    return made


def test_the_past_counts_after_every_step_and_the_old_key_is_refused(firm, monkeypatch):
    def checked(step):
        def run(*arguments):
            result = step(*arguments)
            seen.append(firm.counted())
            return result

        return run

    seen, last = [], ["b"]
    for name in ("_publish", "publish_closure"):
        monkeypatch.setattr(_policy_replace, name, checked(getattr(_policy_replace, name)))
    firm.publish(STAYS, "a")
    firm.while_waiting = lambda: last and firm.publish(STAYS, last.pop())

    assert firm.replace(STAYS, JOINS, UNUSED) == 0

    assert seen == [["a"], ["a", "b"], ["a", "b"], ["a", "b"]]
    with pytest.raises(PublishError, match="1003"):
        firm.publish(STAYS, "too late")
    firm.publish(JOINS, "c")
    assert firm.replace(JOINS, STAYS + 100, UNUSED) == 0
    with Client(firm.connection, owners=OWNERS) as client:
        jobs = client.subscribe(TOPIC, group="workers")
        assert sorted(jobs.receive(120).text for _ in range(3)) == ["a", "b", "c"]


def test_a_key_that_goes_on_publishing_is_not_retired(firm, capsys):
    firm.while_waiting = lambda: firm.publish(STAYS, "more")

    assert firm.replace(STAYS, JOINS, UNUSED, "--wait-s", "1") == 1

    assert "both keys stay listed" in capsys.readouterr().err
    firm.publish(STAYS, "old")
    firm.publish(JOINS, "new")
    assert {"old", "new"} <= set(firm.counted())


def test_a_revoked_key_stays_revoked(firm, capsys):
    firm.publish(STAYS, "honest")
    firm.publish(OUTSIDER, "stolen")
    with firm.connection.client() as client:
        client.publish_policy(NAMESPACE, [listing(2, STAYS, start_ms=2).encode()])

    assert firm.replace(OUTSIDER, JOINS) == firm.replace(STAYS, JOINS) == 1
    errors = capsys.readouterr().err
    assert "does not list this key" in errors
    assert "--close-others" in errors
    assert firm.replace(STAYS, JOINS, "--close-others", UNUSED) == 0

    assert firm.replace(OUTSIDER, JOINS) == 1  # it is not taken for an interrupted run

    assert "policy close" in capsys.readouterr().err
    assert firm.counted() == ["honest"]


def test_a_silent_key_is_retired_only_once_the_new_one_has_published(firm, capsys):
    firm.publish(STAYS, "a")
    firm.while_waiting = lambda: time.sleep(0.3)

    assert firm.replace(STAYS, JOINS, "--wait-s", "1") == 1

    assert "the new key has published nothing" in capsys.readouterr().err
    firm.publish(STAYS, "b")
    firm.while_waiting = lambda: firm.publish(JOINS, "new")
    assert firm.replace(STAYS, JOINS, "--quiet-s", "1") == 0
    assert sorted(firm.closures()) == [0, 2]


def test_an_interrupted_run_can_be_repeated(firm):
    def interrupt():
        if firm.closures():
            raise KeyboardInterrupt

    firm.publish(STAYS, "a")
    firm.while_waiting = interrupt
    assert firm.replace(STAYS, JOINS, UNUSED) != 0
    assert firm.closures() == [1]
    firm.while_waiting = lambda: None

    assert firm.replace(STAYS + 100, JOINS) == 1  # a mistyped key
    assert firm.replace(STAYS, JOINS) == 0

    assert (sorted(firm.closures()), firm.counted()) == ([0, 1], ["a"])


def test_a_closure_that_does_not_fit_is_not_begun(firm, monkeypatch, capsys):
    monkeypatch.setattr("luxrelay.bus._closure.ENTRIES_MAX", 2)
    monkeypatch.setattr(_policy_replace, "_RESERVED_PARTS", 251)
    firm.publish(STAYS, "a", "b", "c")
    firm.publish(OUTSIDER, "d", "e", "f")
    assert firm.replace(STAYS, JOINS, UNUSED) == 0

    assert firm.replace(OUTSIDER, JOINS, UNUSED) == 1
    assert "needs 3 of the topic's 256 closure parts, and 2 are" in capsys.readouterr().err
    monkeypatch.setattr(_policy_close, "PARTS_MAX", 4)
    where = "--topic", TOPIC, "--gateway", firm.relay.at.gateway
    assert main(["policy", "close", *where, "--key", str(firm.key)]) == 1
    assert "no closure was published" in capsys.readouterr().err

    assert sorted(firm.closures()) == [0, 3]
