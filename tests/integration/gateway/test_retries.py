"""``group retry``: which groups run a job again, and what keeps a job from running."""

import json
import random
from dataclasses import replace
from itertools import count, product

import pytest
from old_retries import retry_of

from luxrelay import Client, Group
from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.proofs.storage_receipt import peer_text
from luxrelay.bus.records.dead_letter import DeadLetter
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import new_pack
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.client.core.lanes.pending import PendingRecords
from luxrelay.node.core.groups.letters import dead_letters, retry_driver, retry_jobs
from luxrelay.node.store.config import take_cut_offs
from luxrelay.node.store.cut_offs import CutOff, CutOffs

from .conftest import TOPIC, now_ms
from .end_users import Issuer
from .test_consumer_groups import DEAD, WAIT_S, handle, one, relays  # noqa: F401
from .test_record_jobs import order_for

# ruff: noqa: F811  the fixtures are imported


class Shop:
    """A relay, a client, and a command that runs on a new machine each time."""

    def __init__(self, relay, client, tmp_path, *, monkeypatch, capsys, eventually):
        self.relay, self.client, self.token = relay, client, relay.token
        self._homes = (tmp_path / f"machine-{n}" for n in count())
        self._setenv, self._capsys, self._eventually = monkeypatch.setenv, capsys, eventually
        self._trusted = set()

    def run(self, *words, code=0):
        self._setenv("XDG_STATE_HOME", str(next(self._homes)))
        self._setenv("LUXRELAY_TOKEN", self.token)
        self._capsys.readouterr()
        stand = self.relay.stand  # it has a new identity after a restart
        self._trusted.add(f"--trust={peer_text(stand.relay.parts.identity.public_field[1:])}")
        common = "--gateway", stand.address, *self._trusted, "--json"
        assert main(["group", words[0], TOPIC, *words[1:], *common]) == code
        printed, self.warnings = self._capsys.readouterr()
        return printed and json.loads(printed)

    def post(self, path, **body):
        headers = {"Authorization": f"Bearer {self.token}", "Content_Type": "application/json"}
        data = json.dumps(body).encode()
        answer = self.relay.stand.fetch(path, method="POST", body=data, **headers)
        return answer.body and json.loads(answer.body)

    def retry(self, *words, **more):
        return len(self.run("retry", *words, **more)["retried"])

    def states(self):
        return [each["state"] for each in self.run("dead-letters")]

    def reject(self, *jobs):
        before = self.relay.status().dead_lettered
        for job in jobs:
            job.reject()
        self._eventually(lambda: self.relay.status().dead_lettered == before + len(jobs))

    def worker(self, ordered=False):
        group = Group("billing", ordered=ordered)
        return self.client.subscribe(TOPIC, group=group, max_in_flight=64)

    def is_idle(self, jobs):
        """Return whether a further job is the next, so that no other was due."""
        self.relay.signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
        self.relay.publish(b"further")
        (job := one(jobs)).ack(wait=True)
        return job.text == "further"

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
            has_end = False
            while not has_end or self._lag_of(group):
                if (job := jobs.receive(0.1 if has_end else WAIT_S)) is None and has_end:
                    continue  # a retry may still be on its way from the store
                job.ack(wait=True)
                has_end |= job.attributes.get("n") == n
                done += [(job.text, job.id, dict(job.attributes))] * (job.text != "end")
        return done

    def _lag_of(self, group):
        return self.relay.stand.relay.groups.runners[TOPIC, group].status().lag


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


def test_a_retry_outlasts_a_restart_and_runs_once_however_often_it_is_asked_for(shop, eventually):
    shop.client.publish(TOPIC, "order", id="Order-17")
    shop.fail("shipping")
    assert [shop.retry("--all"), shop.retry("--all"), shop.retry("Order-17")] == [1, 0, 0]
    shop.relay.stand.stop()
    shop.relay.start()
    assert (shop.states(), shop.relay.status().due) == (["retrying"], 1)
    assert len(shop.drain("shipping")) == 1
    eventually(lambda: shop.states() == ["retried"])

    (letter,) = shop.client.history(DEAD)
    named = {"deadLetters": DEAD, "letterIds": [letter.header.content_id.hex()]}
    trust = [each.removeprefix("--trust=") for each in shop._trusted]
    # So does a command that has listed the letters while the job was still running.
    receipt = shop.post("/v1/groups/retry", topic=TOPIC, group="shipping", trust=trust, **named)
    assert (receipt["refused"], shop.drain("shipping")) == ([], [])
    assert [shop.retry("--all"), shop.retry("Order-17")] == [0, 1]
    assert len(shop.drain("shipping")) == 1


def send_jobs(shop, kind):
    """Publish three jobs with one key, and return their payloads."""
    if kind == "records":
        with Client(shop.relay.stand.address, shop.token, pack=True) as client:
            client._send_records(
                TOPIC, PendingRecords([b"0", b"1", b"2"], [encode_fields(key="a")] * 3)
            )
        return [b"0", b"1", b"2"]
    size = MAX_BLOB_BYTES - 64 if kind == "large" else 8
    texts = [random.Random(1).randbytes(size), b"1", b"2"]
    for text in texts:
        shop.client.publish(TOPIC, text, key="a")
    return texts


def signed(job):
    return job.payload, job.header.encode(), job.header.content_id, job.index, job.key


@pytest.mark.parametrize(
    ("ordered", "kind"),
    [
        *product([False, True, "key"], ["plain", "records"]),
        pytest.param("key", "large", marks=pytest.mark.slow),
    ],
)
def test_the_original_runs_again_also_after_a_second_failure(shop, eventually, ordered, kind):
    texts = send_jobs(shop, kind)
    with shop.worker(ordered) as jobs:
        shop.reject(first := one(jobs))
        for _ in texts[1:] if ordered != "key" else ():
            one(jobs).ack(wait=True)
        assert shop.retry("--all") == 1
        shop.reject(second := one(jobs))
        left = "parked" if ordered == "key" else "dead"
        eventually(lambda: shop.states() == ["retried", left])
        assert shop.is_idle(jobs)
        assert shop.retry("--all") == 1
        (third := one(jobs)).ack(wait=True)
        assert signed(first) == signed(second) == signed(third)
        assert (third.attempt, third.late) == (2, ordered is True)
        for text in texts[1:] if ordered == "key" else ():
            (job := one(jobs)).ack(wait=True)
            assert (job.payload, job.late) == (text, False)
    eventually(lambda: shop.states() == ["retried"] * 2)
    assert len(shop.client.history(TOPIC)) == len(texts) + 1


@pytest.mark.parametrize("kind", ["records", pytest.param("large", marks=pytest.mark.slow)])
def test_letters_wait_for_their_retries_when_they_and_the_originals_expire(shop, eventually, kind):
    texts = send_jobs(shop, kind)
    with shop.worker() as jobs:
        shop.reject(*(one(jobs) for _ in texts))
    assert shop.retry("--all") == 3
    store = shop.relay.stand.store
    later_ms = now_ms() + 2 * store.config.cold_store_ttl_ms
    eventually(lambda: store.config.needed_letters)
    store.expire(later_ms)
    assert not shop.client.history(TOPIC).messages
    with shop.worker() as jobs:
        again = [one(jobs) for _ in texts]
        shop.reject(*again[1:])
        again[0].ack(wait=True)
    assert [each.payload for each in again] == texts
    letters = [DeadLetter.decode(each.payload) for each in shop.client.history(DEAD)]
    assert [each.payload for each in letters[-2:]] == texts[1:]
    eventually(lambda: store.expire(later_ms) and not shop.client.history(DEAD).messages)


@pytest.mark.parametrize("ordered", [True, "key"])
def test_a_late_retry_does_not_run_beside_a_job_of_its_lane_or_key(shop, ordered):
    send_jobs(shop, "plain")
    with shop.worker(ordered) as jobs:
        shop.reject(failed := one(jobs))
        shop.run("skip", "--all")
        running = one(jobs)
        assert shop.retry(failed.header.content_id.hex()) == 1
        assert shop.is_idle(jobs)
        running.ack()
        again = one(jobs)
        assert (again.payload, again.late, shop.is_idle(jobs)) == (failed.payload, True, True)
        again.ack()
        assert one(jobs).text == "2"


def test_retries_that_wait_for_their_next_attempt_keep_no_other_out(shop, monkeypatch):
    monkeypatch.setattr(retry_jobs, "LOADED_MAX", 1)
    send_jobs(shop, "records")
    with shop.worker() as jobs:
        shop.reject(*(one(jobs) for _ in range(3)))
        assert shop.retry("--all") == 3
        one(jobs).nak(3600)
        one(jobs).nak(0.2)
        (job := one(jobs)).ack(wait=True)
        (other := one(jobs)).ack(wait=True)
        assert {job.text, other.text} == {"1", "2"}
    assert ((status := shop.relay.status()).lag, status.delayed) == (1, 1)


def test_a_group_takes_only_so_many_retries(shop, monkeypatch):
    monkeypatch.setattr(retry_driver, "PENDING_MAX", 2)
    send_jobs(shop, "records")
    with shop.worker() as jobs:
        shop.reject(*(one(jobs) for _ in range(3)))
    assert shop.retry("--all", code=1) == 2
    assert "2 retries of the group have to run first" in shop.warnings


@pytest.mark.parametrize("how", ["reset", "skip", "no room for a new letter"])
def test_a_retry_that_is_cancelled_leaves_the_key_in_order(shop, eventually, monkeypatch, how):
    texts = send_jobs(shop, "records")
    with shop.worker("key") as jobs:
        shop.reject(one(jobs))
    assert shop.retry("--all") == 1
    assert shop.run("skip", "--all")["skipped"] == []
    if how == "reset":
        shop.relay.admin("reset", "earliest")
    elif how == "skip":
        shop.run("skip", "--record-key", "a")
        del texts[0]
    else:
        with shop.worker("key") as jobs, monkeypatch.context() as full:
            full.setattr(dead_letters.DeadLetters, "_why_full", lambda *_: "it is full")
            one(jobs).reject()
            eventually(lambda: shop.states() == ["parked"])
        assert shop.retry("--all") == 1
    with shop.worker("key") as jobs:
        for text in texts:
            (job := one(jobs)).ack(wait=True)
            assert (job.payload, job.late) == (text, False)
        assert shop.is_idle(jobs)


@pytest.mark.parametrize("to", ["earliest", "latest"])
def test_a_reset_that_cannot_replay_the_original_keeps_its_retry(shop, eventually, to):
    shop.client.publish(TOPIC, "old", key="a")
    with shop.worker("key") as jobs:
        shop.reject(one(jobs))
    assert shop.retry("--all") == 1
    store = shop.relay.stand.store
    eventually(lambda: store.config.needed_letters)
    store.expire(now_ms() + 2 * store.config.cold_store_ttl_ms)
    shop.relay.admin("reset", to)
    shop.client.publish(TOPIC, "new", key="a")
    with shop.worker("key") as jobs:
        for text in ["old"] * (to == "earliest") + ["new"]:
            (job := one(jobs)).ack(wait=True)
            assert (job.text, job.late) == (text, False)
    assert shop.relay.status().lag == 0


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("how", ["erased", "deleted", "shortened"])
def test_a_deleted_job_does_not_run_but_an_expired_one_does(shop, eventually, how, is_loaded):
    (sent,) = shop.relay.publish(b"order")
    header, store = MsgHeader.decode(sent.header), shop.relay.stand.store
    shop.fail("billing")
    assert shop.retry("--all") == 1
    if is_loaded:
        shop.relay.socket(window=0)
        (runner,) = shop.relay.stand.relay.groups.runners.values()
        eventually(lambda: runner._state.retry_jobs.by_id)
    if how == "erased":
        store.eraser.enforce([order_for(header.content_id)])
        store.eraser.sweep([order_for(header.content_id)])
    else:
        cut_off = CutOff(header.timestamp, header.timestamp if how == "deleted" else 0)
        cut_offs = {topic_namespace(TOPIC): cut_off}
        take_cut_offs(store.config, CutOffs(header.timestamp, lambda x: cut_offs.get(x, CutOff())))
    assert len(shop.drain("billing")) == (how == "shortened")
    eventually(lambda: shop.relay.status().lag == 0)
    if how == "deleted":
        assert shop.retry("--all", code=1) == 0
        assert "has been deleted or erased" in shop.warnings


def test_only_a_relays_letter_of_this_group_with_a_signed_job_is_run(shop):
    shop.client.publish(TOPIC, "order")
    shop.fail("billing")
    assert shop.drain("mail")
    (letter,) = shop.client.history(DEAD)
    genuine = DeadLetter.decode(letter.payload)
    key = SigningKey.generate()
    signer = LaneSigner(key, topic_namespace(DEAD))
    foreign = MsgHeader.decode(signer.sign(b"order", now_ms()).header)

    def refusal(letter_id, group="billing", **more):
        body = {"topic": TOPIC, "deadLetters": DEAD, "letterIds": [letter_id.hex()], **more}
        return shop.post("/v1/groups/retry", group=group, **body)["refused"][0]["reason"]

    def copy(**changes):
        with Client(shop.relay.stand.address, shop.token, key=key) as client:
            return client.publish(DEAD, replace(genuine, **changes).encode()).content_id

    trust = [peer_text(key.public_field[1:])]
    assert "no relay of this cluster" in refusal(copy())
    assert "does not match" in refusal(copy(payload=b"other"), trust=trust)
    assert "another topic or group" in refusal(copy(header=foreign), trust=trust)
    assert "another topic or group" in refusal(letter.header.content_id, "mail")
    assert "does not have" in refusal(bytes(32))
    assert shop.drain("billing") == shop.drain("mail") == []


def test_a_record_without_a_proof_runs_only_from_its_stored_pack(shop, eventually):
    shop.relay.publish(new_pack(([b"0", b"1"], None)))
    with shop.worker() as jobs:
        shop.reject(one(jobs), one(jobs))
        first, second = sorted(shop.run("dead-letters"), key=lambda each: each["index"])
        assert (first["proven"], shop.retry(first["id"])) == (False, 1)
        (job := one(jobs)).ack(wait=True)
        assert job.text == "0"
    store = shop.relay.stand.store
    assert shop.retry(second["id"]) == 1
    eventually(lambda: store.config.needed_letters)
    store.expire(now_ms() + 2 * store.config.cold_store_ttl_ms)
    assert shop.retry(second["id"], code=1) == 0
    assert "no proof" in shop.warnings
    assert shop.drain("billing") == []


def test_an_end_user_can_neither_retry_nor_skip(shop):
    shop.client.publish(TOPIC, "order")
    shop.fail("shipping")
    shop.token = shop.issuer.token("alice", topics=[TOPIC, DEAD])
    for command in "retry", "skip":
        shop.run(command, "--all", code=1)
        assert "only the operator's tokens" in shop.warnings
    shop.token = shop.relay.token
    assert shop.states() == ["dead"]


def test_the_letter_of_a_deleted_group_does_not_stop_the_others(shop, eventually):
    shop.client.publish(TOPIC, "order")
    shop.fail("billing")
    shop.fail("mail")
    eventually(lambda: not any(x.members for x in shop.relay.stand.relay.groups.statuses()))
    shop.relay.admin("delete")
    assert shop.retry("--all", code=1) == 1
    assert "the group billing no longer exists" in shop.warnings


# Up to 0.9.0, the command has published a message.


def test_a_stored_retry_runs_only_in_its_group_and_cluster_and_can_be_retried(shop, relays):
    (original,) = shop.relay.publish(b"order")
    shop.fail("billing")
    (letter,) = shop.client.history(DEAD)
    shop.relay.publish(blob := retry_of(letter, str(shop.relay.status().created_ms)))
    shop.run("skip", "--all")
    shop.fail("billing")
    assert shop.retry("--all") == 1
    assert [shop.drain(each) for each in ("billing", "audit")] == [[("order", None, {})]] * 2
    partner = relays("partner")
    partner.publish(original.blob, blob, b"last")
    assert handle(partner.member(), 2) == [b"order", b"last"]


def test_a_relay_that_a_retry_does_not_name_knows_its_group_by_the_creation(shop):
    member = shop.relay.member()
    created = str(shop.relay.status().created_ms)
    for name in "1", created:
        envelope = MessageEnvelope(retry=True, groups=("billing",), cluster=("12D3KooWfar", name))
        shop.relay.publish(wrap(name.encode(), envelope))
    assert handle(member, 1) == [created.encode()]


def test_a_retry_for_a_group_that_does_not_exist_fails(shop, capsys):
    shop.client.publish(TOPIC, "order")
    shop.fail("billing")
    words = ["group", "retry", TOPIC, "--all", "--gateway", shop.relay.stand.address]
    assert main([*words, "--group", "biling"]) == 1
    assert "neither dead letters nor the group biling" in capsys.readouterr().err
