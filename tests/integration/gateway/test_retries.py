"""``group retry``: which groups run a job again, and who remembers that it was put back."""

import json
from itertools import count

import pytest

from luxrelay import Client
from luxrelay.bus._storage_receipt import peer_text
from luxrelay.cli.main import main

from .conftest import TOPIC
from .end_users import Issuer
from .test_consumer_groups import DEAD, WAIT_S, relays  # noqa: F401

# ruff: noqa: F811  the fixtures are imported


class Shop:
    """A relay, a client, and a command that runs on a new machine each time."""

    def __init__(self, relay, client, tmp_path, *, monkeypatch, capsys, eventually):
        self.relay, self.client, self.token = relay, client, relay.token
        self._homes = (tmp_path / f"machine-{n}" for n in count())
        self._setenv, self._capsys, self._eventually = monkeypatch.setenv, capsys, eventually
        self._key = str(tmp_path / "key.pem")
        self._own = peer_text(relay.stand.relay.parts.identity.public_field[1:])
        assert main(["keys", "new", self._key]) == 0

    def run(self, *words, home=None):
        self._setenv("XDG_STATE_HOME", str(home or next(self._homes)))
        self._setenv("LUXRELAY_TOKEN", self.token)
        self._capsys.readouterr()
        common = "--gateway", self.relay.stand.address, "--trust", self._own, "--json"
        assert main(["group", words[0], TOPIC, *words[1:], *common]) == 0
        return json.loads(self._capsys.readouterr().out)

    def retry(self, *words, **more):
        return len(self.run("retry", *words, "--key", self._key, **more)["retried"])

    def fail(self, group):
        before = len(self.run("dead-letters"))
        with self.client.subscribe(TOPIC, group=group) as jobs:
            while (job := jobs.receive(WAIT_S)).text == "end":
                job.ack()
            job.reject()
        self._eventually(lambda: len(self.run("dead-letters")) > before)

    def drain(self, group):
        """Finish a group's jobs, and return them."""
        n, done = str(next(_ENDS)), []
        self.client.publish(TOPIC, "end", attributes={"n": n})
        with self.client.subscribe(TOPIC, group=group) as jobs:
            while True:
                (job := jobs.receive(WAIT_S)).ack(wait=True)
                if job.attributes.get("n") == n:
                    return done
                done += [(job.text, job.id, dict(job.attributes))] * (job.text != "end")


_ENDS = count()


@pytest.fixture
def shop(relays, tmp_path, monkeypatch, capsys, eventually):
    issuer = Issuer(tmp_path)
    relay = relays(**issuer.settings)
    with Client(relay.stand.address, relay.token) as client:
        made = Shop(
            relay, client, tmp_path, monkeypatch=monkeypatch, capsys=capsys, eventually=eventually
        )
        made.issuer = issuer
        yield made


@pytest.mark.parametrize("job_id", [None, "17"])
def test_only_the_groups_that_have_failed_run_a_retry(shop, job_id):
    shop.client.publish(TOPIC, "order", id=job_id)
    job = [("order", job_id, {})]
    assert shop.drain("billing") == job
    shop.fail("shipping")
    shop.fail("mail")
    assert shop.retry("--all", "--group", "shipping") == 1
    assert [shop.drain(each) for each in ("billing", "shipping", "mail")] == [[], job, []]
    assert shop.retry("--all") == 1
    assert [shop.drain(each) for each in ("billing", "shipping", "mail")] == [[], [], job]


def test_the_relay_remembers_a_retry_and_a_named_letter_is_retried_regardless(shop):
    shop.client.publish(TOPIC, "order", id="Order-17")
    shop.fail("shipping")
    assert shop.retry("--all") == 1
    shop.fail("shipping")
    shop.relay.stand.stop()
    shop.relay.start()
    assert [each["state"] for each in shop.run("dead-letters")] == ["retried", "dead"]
    assert [shop.retry("--all"), shop.retry("--all")] == [1, 0]
    first = shop.run("dead-letters")[0]["id"][:12]
    assert [shop.retry("Order-17"), shop.retry(first)] == [1, 1]
    assert len(shop.drain("shipping")) == 3


def test_an_end_user_cannot_hide_a_dead_letter_from_the_operator(shop, tmp_path):
    shop.client.publish(TOPIC, "order")
    shop.fail("shipping")
    shop.token = shop.issuer.token("alice", topics=[TOPIC, DEAD])
    assert [shop.retry("--all", home=tmp_path / "alice") for _ in range(2)] == [1, 0]
    shop.token = shop.relay.token
    assert [each["state"] for each in shop.run("dead-letters")] == ["dead"]
