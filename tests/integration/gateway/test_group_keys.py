"""Groups that are ordered by key, and a start at a time, through the client and the command."""

import shutil
from datetime import UTC, datetime, timedelta

import pytest
import trio
from old_retries import retry_of

from luxrelay import Client, Group
from luxrelay.bus import MsgHeader, SigningKey
from luxrelay.bus.records.dead_letter import REFUSED_JOB
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import new_pack
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.errors import ClientRefusedError
from luxrelay.node.core.groups import runner
from luxrelay.node.core.groups.keys import parked_jobs, parks
from luxrelay.node.core.groups.waiting import jobs as waiting
from luxrelay.node.health.groups import group_problems
from luxrelay.node.store.durability import copies

from .conftest import PARENT, TOPIC, now_ms
from .test_consumer_groups import DEAD, PRIVATE, WAIT_S, delivered, one, relays  # noqa: F401
from .test_retries import Shop

# ruff: noqa: F811  the fixture is imported


@pytest.fixture
def shop(relays, tmp_path, monkeypatch, capsys, eventually):
    monkeypatch.setattr(waiting, "IN_MEMORY_MAX", 4)
    relay = relays(group_unacknowledged_max=16)
    with Client(relay.stand.address, relay.token) as client:
        yield Shop(
            relay, client, tmp_path, monkeypatch=monkeypatch, capsys=capsys, eventually=eventually
        )


def worker(shop, **settings):
    group = Group("billing", ordered="key", **settings)
    return shop.client.subscribe(TOPIC, group=group, max_in_flight=64)


def publish(shop, *words, client=None, **options):
    """The first letter of each is its key."""
    for word in words:
        (client or shop.client).publish(TOPIC, word, key=word[0], **options)


def finish(jobs, count):
    done = []
    for _ in range(count):
        (job := one(jobs)).ack(wait=True)
        done.append(job.text + " late" * job.late)
    return done


def park(shop, jobs, eventually, error=""):
    before = shop.relay.status().dead_lettered
    one(jobs).reject(error)
    eventually(lambda: shop.relay.status().dead_lettered > before)


def has_nothing_else(shop, jobs):
    shop.client.publish(TOPIC, "no key")
    return finish(jobs, 1) == ["no key"]


def attempts(shop, count, name="billing"):
    seen = []
    with shop.client.subscribe(TOPIC, group=Group(name, ordered="key")) as jobs:
        for _ in range(count):
            (job := one(jobs)).ack(wait=True)
            seen.append(job.attempt)
    return seen


@pytest.mark.parametrize("restored", ["store", "groups", None])
def test_a_restored_relay_marks_what_may_have_run(shop, restored):
    relay = shop.relay
    with worker(shop):
        pass
    publish(shop, "a0", "a1")
    relay.stand.stop()
    copies.claim(relay.folder / "store")
    if restored:
        folder = relay.folder / restored
        shutil.copytree(folder.rename(relay.folder / "backup"), folder)
    relay.start()
    publish(shop, "a2")
    expected = [2, 2, 1] if restored else [1, 1, 1]
    assert attempts(shop, 3, "unknown-to-the-backup") == expected

    relay.stand.stop()
    copies.claim(relay.folder / "store")
    relay.start()
    assert attempts(shop, 3) == expected
    assert attempts(shop, 3, "new") == [1, 1, 1]


def test_a_lost_group_marks_its_jobs_when_an_earlier_member_returns(shop, eventually):
    (signed,) = shop.relay.publish(b"finished in the lost group")
    sent_ms = MsgHeader.decode(signed.header).timestamp
    eventually(lambda: now_ms() > sent_ms)
    shop.relay.socket(memberSince=sent_ms)
    assert attempts(shop, 1) == [2]


def test_a_parked_key_waits_on_disk_through_a_restart_and_its_retry_runs_first(shop, eventually):
    later = [f"a{number}" for number in range(1, 40)]
    publish(shop, "a0")
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        publish(shop, *later, "b0")
        assert finish(jobs, 1) == ["b0"]
    (group,) = shop.relay.stand.relay.groups.runners.values()
    assert len(group._state.jobs) <= waiting.IN_MEMORY_MAX
    assert len(shop.run("dead-letters")) == 1
    shop.relay.stand.stop()
    shop.relay.start()

    with worker(shop) as jobs:
        assert has_nothing_else(shop, jobs)
        # A count is no snapshot: it can meet a job on its way between memory and disk.
        eventually(lambda: ((x := shop.relay.status()).lag, x.delayed) == (39, 39), 20)
        assert [each.key for each in shop.relay.status().parked] == ["a"]
        assert "group-parked" in repr(list(group_problems(shop.relay.stand.relay.groups, now_ms)))
        assert [(x["key"], x["state"]) for x in shop.run("dead-letters")] == [("a", "parked")]
        assert shop.retry("--record-key", "a") == 1
        assert finish(jobs, 40) == ["a0", *later]
    assert not shop.relay.status().parked_keys


def test_a_notice_that_comes_after_its_job_has_left_memory_adds_no_job(
    shop, eventually, monkeypatch
):
    notices, note = [], runner.GroupRunner.note
    monkeypatch.setattr(runner.GroupRunner, "note", lambda *x: (notices.append(x), note(*x)))
    publish(shop, "a0")
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        publish(shop, *(f"a{number}" for number in range(1, 20)))
        assert has_nothing_else(shop, jobs)
        eventually(lambda: len(notices[0][0]._state.jobs) <= waiting.IN_MEMORY_MAX)
        for each in notices:
            trio.from_thread.run_sync(note, *each, trio_token=shop.relay.stand._token)
        assert has_nothing_else(shop, jobs)
        eventually(lambda: shop.relay.status().lag == 19, 20)


def test_a_key_whose_letter_is_skipped_goes_on(shop, eventually, capsys):
    """The group has a topic of its own for letters, which no command is told."""
    publish(shop, "a0", "a1")
    with worker(shop, dead_letters=PRIVATE) as jobs:
        park(shop, jobs, eventually)
        (letter,) = shop.run("dead-letters")
        assert main(["group", "list", "--gateway", shop.relay.stand.address]) == 0
        assert "has parked keys: 'a'" in capsys.readouterr().out
        assert shop.run("skip", letter["id"][:12])["skipped"] == [letter["id"]]
        assert finish(jobs, 1) == ["a1"]
        assert shop.retry("--all") == 0
        assert shop.retry(letter["id"]) == 1
        assert finish(jobs, 1) == ["a0 late"]


def test_a_retry_of_the_last_release_that_was_published_twice_runs_once(shop, eventually):
    publish(shop, "a0", "a1")
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        (letter,) = shop.client.history(DEAD)
        shop.relay.publish(*[retry_of(letter, str(shop.relay.status().created_ms))] * 2)
        assert has_nothing_else(shop, jobs)
        shop.post("/v1/retries", topic=DEAD, contentIds=[letter.header.content_id.hex()])
        assert finish(jobs, 2) == ["a0", "a1"]


@pytest.mark.slow
def test_a_retry_asks_before_it_passes_lost_jobs_and_a_key_outlasts_its_letter(
    shop, eventually, monkeypatch, capsys
):
    monkeypatch.setattr(runner, "EXPIRY_CHECK_S", 0.1)
    publish(shop, "a0", "a1")
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
    shop.run("dead-letters")
    (group,) = shop.relay.stand.relay.groups.runners.values()
    with monkeypatch.context() as lost:
        lost.setattr(group.keys, "lost_ms", now_ms)
        words = ["group", "retry", TOPIC, "--all", "--gateway", shop.relay.stand.address]
        assert main([*words, *shop._trusted]) == 1
        assert "confirm with --yes" in capsys.readouterr().err

    store = shop.relay.stand.relay.parts.store
    store.expire(now_ms() + 2 * store.config.cold_store_ttl_ms)
    eventually(lambda: shop.relay.status().expired == 1)
    assert group.keys.lost_ms() >= group.keys.parked()[0].job_ms
    assert [each.key for each in shop.relay.status().parked] == [None]
    assert len(shop.run("skip", "--record-key", "a")["skipped"]) == 1
    assert not shop.relay.status().parked_keys


def test_senders_keys_are_kept_apart_and_a_forged_retry_takes_no_place(shop, eventually):
    publish(shop, "a0", "a1")
    with worker(shop, ids_per_sender=True) as jobs:
        park(shop, jobs, eventually)
        forged = MessageEnvelope(retry=True, key="a", letters=("00" * 32,))
        shop.relay.publish(wrap(b"other", MessageEnvelope(key="a")), wrap(b"forged", forged))
        assert finish(jobs, 2) == ["other", "forged late"]
        assert shop.retry("--all") == 1
        assert finish(jobs, 2) == ["a0", "a1"]


def test_beyond_the_limit_on_parked_keys_a_failed_job_holds_its_key(shop, eventually, monkeypatch):
    monkeypatch.setattr(parks, "PARKS_MAX", 1)
    publish(shop, "a0", "b0", "b1")
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        one(jobs).reject()
        assert "parked keys" in eventually(lambda: shop.relay.status().blocked)[0].detail
        assert list(shop.relay.status().blocked_keys.values()) == ["b"]
        assert has_nothing_else(shop, jobs)


def test_a_refused_job_holds_no_key_even_without_a_letter(shop):
    publish(shop, "a0", "a1")
    group = Group("billing", ordered="key")
    reader = shop.relay.stand.token("read")
    with shop.relay.subscriber(token=reader, group=group, ack=None) as jobs:
        assert not shop.relay.status().dead_letters
        one(jobs).reject(f"{REFUSED_JOB}no writer")
        assert finish(jobs, 1) == ["a1"]


@pytest.mark.parametrize("packed", [False, True], ids=["plain", "packed"])
@pytest.mark.parametrize("copy_waits", [False, True], ids=["copy comes later", "copy waits"])
@pytest.mark.parametrize("ordered", [False, "key"])
def test_a_refused_job_does_not_count_for_its_id(shop, eventually, packed, copy_waits, ordered):
    def send(text):
        if packed:
            cells = [encode_fields(id="1", key="a"), encode_fields(key="b")]
            shop.relay.publish(new_pack(([text, b"beside"], cells)))
        else:
            shop.relay.publish(wrap(text, MessageEnvelope(id="1", key="a")))

    def take():
        while (job := one(jobs)).text == "beside":
            job.ack()
        return job

    send(b"forged")
    group = Group("billing", ordered=ordered)
    with shop.client.subscribe(TOPIC, group=group, max_in_flight=64) as jobs:
        forged = take()
        if copy_waits:
            send(b"genuine")
        forged.reject(f"{REFUSED_JOB}no writer")
        eventually(lambda: shop.relay.status().dead_lettered)
        if not copy_waits:
            send(b"genuine")
        assert take().text == "genuine"


def test_a_refused_retry_parks_its_key_again(shop, eventually):
    publish(shop, "a0", "a1")
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        assert shop.retry("--all") == 1
        park(shop, jobs, eventually, f"{REFUSED_JOB}no writer")
        assert has_nothing_else(shop, jobs)
        with pytest.raises(ClientRefusedError, match="cannot change"):
            worker(shop, ids_per_sender=True)
        assert shop.retry("--all") == 1
        assert finish(jobs, 2) == ["a0", "a1"]


def test_a_key_waits_for_the_member_that_runs_its_job(shop):
    publish(shop, "a0", "a1")
    with worker(shop) as jobs:
        job = one(jobs)
        timed_out = shop.relay.socket()
        timed_out.send(type="report", ack=[job.header.content_id.hex()], id=1, sync=True)
        timed_out.until("saved")
        assert has_nothing_else(shop, jobs)
        job.ack()
        assert finish(jobs, 1) == ["a1"]


def test_a_delayed_job_does_not_hold_its_key(shop):
    publish(shop, "a0", delay_s=600)
    publish(shop, "a1")
    with worker(shop) as jobs:
        assert finish(jobs, 1) == ["a1"]


def test_a_group_that_gives_up_its_order_runs_the_parked_jobs(shop, eventually):
    later = [f"a{number}" for number in range(1, 20)]
    publish(shop, "a0", *later)
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        assert has_nothing_else(shop, jobs)
    with shop.client.subscribe(TOPIC, group=Group("billing", ordered=False)) as jobs:
        assert sorted(finish(jobs, 19)) == sorted(later)


@pytest.mark.parametrize(("acknowledged", "runs"), [([1], [0, 1, 2]), ([0, 1], [2])])
def test_a_key_that_goes_back_after_a_failover_runs_on_to_its_end(relays, acknowledged, runs):
    """A worker brings acknowledgements to a coordinator that has not read their jobs."""
    relay = relays()
    blobs = (wrap(b"%d" % number, MessageEnvelope(key="a")) for number in range(3))
    ids = ["0x" + MsgHeader.decode(each.header).content_id.hex() for each in relay.publish(*blobs)]
    group = relay.socket(ordered="key")
    group.send(type="report", ack=[ids[number] for number in acknowledged], window=4)
    for number in runs:
        (job,) = delivered(group, 1)
        assert (job["contentId"], job["attempt"]) == (ids[number], 1 + (number in acknowledged))
        group.send(type="report", ack=[ids[number]])


def test_a_group_starts_and_is_reset_at_a_time(shop, monkeypatch):
    began = datetime.now(UTC).replace(microsecond=0) - timedelta(seconds=5)
    _, second, third = times = [began + timedelta(seconds=number) for number in range(3)]
    signed = (
        shop.relay.signer.sign(b"a%d" % number, 1000 * int(time.timestamp()))
        for number, time in enumerate(times)
    )
    shop.relay.stand.publish(list(signed))
    with pytest.raises(ClientRefusedError, match="in the future"):
        shop.client.subscribe(TOPIC, group="billing", start=third + timedelta(hours=1))
    with shop.client.subscribe(TOPIC, group="billing", start=third) as jobs:
        assert finish(jobs, 1) == ["a2"]

    monkeypatch.setenv("LUXRELAY_TOKEN", shop.relay.stand.token("admin"))
    admin = "--gateway", shop.relay.stand.admin_address
    assert main(["group", "reset", TOPIC, "billing", "--to", second.isoformat(), *admin]) == 0
    with shop.client.subscribe(TOPIC, group="billing", start=third) as jobs:
        assert finish(jobs, 2) == ["a1", "a2"]


def test_the_list_counts_the_jobs_behind_each_parked_key(shop, eventually, capsys):
    """Also those in the failed job's own pack, and those that came while no worker was there."""
    keys = "abaab"
    cells = [encode_fields(key=key) for key in keys]
    signer = LaneSigner(SigningKey.generate(), PARENT)
    shop.relay.stand.publish([signer.sign(new_pack(([b"job"] * 5, cells)), now_ms())])
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        park(shop, jobs, eventually)

    def listed():
        answer = shop.relay.stand.fetch("/v1/groups", Authorization=f"Bearer {shop.relay.token}")
        return answer.json["groups"][0]

    def counts():
        return {x["key"]: (x["jobs"], x["hasUnreadJobs"]) for x in listed()["parked"]}

    assert counts() == {"a": (2, False), "b": (1, False)}
    publish(shop, *(f"b{number}" for number in range(9)), "c0")
    assert counts() == {"a": (2, False), "b": (10, False)}
    assert listed()["oldest"]["isParked"]
    assert all(len(each["letterCursor"]) == 136 for each in listed()["parked"])
    assert main(["group", "list", "--gateway", shop.relay.stand.address]) == 0
    printed = capsys.readouterr().out
    assert "'a' (2 jobs behind it)" in printed
    assert "'b' (10 jobs behind it)" in printed


def test_a_long_backlog_behind_a_parked_key_is_counted_in_steps(shop, eventually, monkeypatch):
    monkeypatch.setattr(parked_jobs, "READ_MAX", 4)
    publish(shop, *(f"a{number}" for number in range(7)))
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
    relay = shop.relay.stand.relay

    def count():
        (parks,) = relay.parked_jobs.describe(relay.groups.statuses(), now_ms()).values()
        return sum(parks.jobs.values()), parks.has_unread

    assert [count() for _ in range(3)] == [(3, True), (6, False), (6, False)]
