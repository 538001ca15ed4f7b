"""``group retry``: which groups run a job again, and who remembers that it was put back."""

import json
from itertools import count

import pytest

from luxrelay import Client
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.envelope import MessageEnvelope, unwrap, wrap
from luxrelay.bus.records.retry import originals_of
from luxrelay.cli.main import main

from .conftest import TOPIC
from .end_users import Issuer
from .test_consumer_groups import DEAD, WAIT_S, handle, relays  # noqa: F401

# ruff: noqa: F811  the fixtures are imported


class Shop:
    """A relay, a client, and a command that runs on a new machine each time."""

    def __init__(self, relay, client, tmp_path, *, monkeypatch, capsys, eventually):
        self.relay, self.client, self.token = relay, client, relay.token
        self._homes = (tmp_path / f"machine-{n}" for n in count())
        self._setenv, self._capsys, self._eventually = monkeypatch.setenv, capsys, eventually
        self._key = str(tmp_path / "key.pem")
        self._trusted = set()
        assert main(["keys", "new", self._key]) == 0

    def run(self, *words, home=None):
        self._setenv("XDG_STATE_HOME", str(home or next(self._homes)))
        self._setenv("LUXRELAY_TOKEN", self.token)
        self._capsys.readouterr()
        stand = self.relay.stand  # it has a new identity after a restart
        self._trusted.add(f"--trust={peer_text(stand.relay.parts.identity.public_field[1:])}")
        common = "--gateway", stand.address, *self._trusted, "--json"
        assert main(["group", words[0], TOPIC, *words[1:], *common]) == 0
        printed, self.warnings = self._capsys.readouterr()
        return json.loads(printed)

    def blobs(self):
        """Return the topic's messages as they are signed, the oldest first."""
        stored = self.relay.stand.relay.parts.store
        headers = (each.header for each in self.client.history(TOPIC))
        return [stored.get_blob(each.blob_commitment) for each in headers]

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


def test_a_group_that_is_made_later_runs_a_plain_job_once(shop):
    shop.client.publish(TOPIC, "order")
    shop.fail("shipping")
    assert shop.retry("--all") == 1
    assert [shop.drain(each) for each in ("shipping", "audit")] == [[("order", None, {})]] * 2


def test_a_partners_group_of_the_same_name_does_not_run_a_retry(shop, relays):
    shop.client.publish(TOPIC, "order")
    shop.fail("billing")
    assert shop.retry("--all") == 1
    partner = relays("partner")
    partner.publish(*shop.blobs(), b"last")
    assert handle(partner.member(), 2) == [b"order", b"last"]


def test_a_relay_that_a_retry_does_not_name_knows_its_group_by_the_creation(shop):
    member = shop.relay.member()
    created = str(shop.relay.status().created_ms)
    for name in "1", created:
        envelope = MessageEnvelope(retry=True, groups=("billing",), cluster=("12D3KooWfar", name))
        shop.relay.publish(wrap(name.encode(), envelope))
    assert handle(member, 1) == [created.encode()]


def test_a_retry_of_a_retry_names_both_originals(shop):
    shop.client.publish(TOPIC, "order")
    for _ in range(2):
        shop.fail("shipping")
        assert shop.retry("--all") == 1
    named = [
        (x.content_id, x.message_id, x.namespace_id, x.sender_address, x.timestamp)
        for x in (each.header for each in shop.client.history(TOPIC))
    ]
    assert list(map(originals_of, shop.blobs())) == [[], named[:1], named[:2]]


@pytest.mark.parametrize("name", [{}, {"member": "0f" * 16}])
def test_workers_that_know_no_envelopes_get_the_plain_bytes_until_they_are_upgraded(
    shop, eventually, name
):
    shop.client.publish(TOPIC, "order")
    old = shop.relay.socket(window=1, **name)
    old.until("message")  # a member can reject only what it has been given
    old.send(type="report", reject=[shop.client.history(TOPIC).messages[0].header.content_id.hex()])
    eventually(lambda: shop.run("dead-letters"))
    old.close()
    shop.relay.stand.stop()
    shop.relay.start()
    assert shop.retry("--all") == 1
    assert "the group billing has workers that know no envelopes" in shop.warnings
    assert shop.blobs() == [b"order"] * 2
    shop.fail("billing")
    assert (shop.retry("--all"), shop.warnings) == (1, "")
    assert unwrap(shop.blobs()[-1])[0].groups == ("billing",)


def test_a_retry_for_a_group_that_does_not_exist_fails(shop, capsys):
    shop.client.publish(TOPIC, "order")
    shop.fail("billing")
    words = ["group", "retry", TOPIC, "--all", "--gateway", shop.relay.stand.address]
    assert main([*words, "--group", "biling"]) == 1
    assert "neither dead letters nor the group biling" in capsys.readouterr().err
