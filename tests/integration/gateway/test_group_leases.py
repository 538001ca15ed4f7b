"""A job stays with its member, and holds its key, whatever happens to the group."""

import pytest
from group_files import read_group

from luxrelay import Group
from luxrelay.bus import MsgHeader
from luxrelay.bus.erasure.listing import ListedMessage, encode_lists
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.model.groups import id_of_job
from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.bus.records.fields import encode_fields
from luxrelay.bus.records.pack import new_pack

from .conftest import PARENT, TOPIC, now_ms
from .test_consumer_groups import PRIVATE, delivered, one, relays  # noqa: F401
from .test_group_keys import finish, has_nothing_else, park, publish, shop, worker  # noqa: F401

# ruff: noqa: F811  the fixtures are imported


@pytest.mark.parametrize("ordered", ["key", True, False])
def test_after_a_reset_a_running_job_ends_first_and_then_runs_again(shop, ordered):
    publish(shop, "a0", "a1")
    group = Group("billing", ordered=ordered)
    with shop.client.subscribe(TOPIC, group=group, max_in_flight=64) as jobs:
        assert finish(jobs, 1) == ["a0"]
        running = one(jobs)
        shop.relay.admin("reset", "earliest")
        shop.relay.publish(b"of another sender")
        free = ["of another sender"] if ordered else ["a0", "of another sender"]
        assert finish(jobs, len(free)) == free
        running.ack()
        again = ["a0", "a1"] if ordered else ["a1"]
        assert finish(jobs, len(again)) == again


@pytest.mark.parametrize(
    "change", [{"dead_letters": PRIVATE}, {"ids_per_sender": True}, {"ordered": True}]
)
def test_a_member_that_changes_a_setting_takes_no_running_job(shop, change):
    publish(shop, "a0", "a1")
    with worker(shop) as first:
        running = one(first)
        with shop.client.subscribe(TOPIC, group=Group("billing", **change)) as second:
            shop.relay.publish(b"of another sender")
            assert finish(second, 1) == ["of another sender"]
        running.ack()
        job = one(first)
        assert (job.text, job.attempt) == ("a1", 1)


def test_a_record_that_a_member_names_holds_the_older_jobs_of_its_key(relays):
    relay = relays()
    keyed = (wrap(b"old", MessageEnvelope(key=key)) for key in "ab")
    cells = [encode_fields(key=key) for key in "cda"]
    signed = relay.publish(*keyed, new_pack(([b"new"] * 3, cells)))
    old_a, old_b, pack = (MsgHeader.decode(each.header).content_id for each in signed)
    running = id_of_job(pack, 2).hex()
    member = relay.socket(4, ordered="key", member="w", holding=[running])
    assert delivered(member, 1)[0]["contentId"] == "0x" + old_b.hex()
    member.send(type="report", ack=[running])
    assert delivered(member, 1)[0]["contentId"] == "0x" + old_a.hex()


@pytest.mark.parametrize("is_record", [False, True], ids=["message", "record"])
@pytest.mark.parametrize(
    ("erased_by", "free"), [("key", ["b1", "none"]), ("id", ["none"]), ("lane", ["none"])]
)
def test_an_erased_job_holds_its_key_at_a_new_coordinator(shop, erased_by, free, is_record):
    relay, store = shop.relay, shop.relay.stand.store
    if is_record:
        (signed,) = relay.publish(new_pack(([b"a0"], [encode_fields(key="a")])))
    else:
        (signed,) = relay.publish(wrap(b"a0", MessageEnvelope(key="a")))
    header = MsgHeader.decode(signed.header)
    running = id_of_job(header.content_id, 0 if is_record else None)
    (listing,) = encode_lists([ListedMessage.of(header, int(is_record))])
    order = {
        "key": Order.of_record_key(PARENT, "a", header.timestamp)._replace(listing=listing),
        "id": Order(OrderScope.MESSAGE, header.content_id, now_ms(), slot=header.message_id),
        "lane": Order(OrderScope.LANE, header.namespace_id, now_ms()),
    }[erased_by]
    store.eraser.enforce([order])
    store.eraser.sweep([order])
    publish(shop, "b1", "a1")
    shop.client.publish(TOPIC, "none")

    member = relay.socket(ordered="key", member="w", holding=[running.hex()])
    with worker(shop) as jobs:
        assert sorted(finish(jobs, len(free))) == free
        assert has_nothing_else(shop, jobs)
        member.send(type="report", ack=[running.hex()])
        held = sorted({"a1", "b1"}.difference(free))
        assert sorted(finish(jobs, len(held))) == held


def test_a_members_name_is_saved_before_its_join_is_confirmed(relays):
    relay = relays()
    relay.socket(member="w")
    (path,) = relay.folder.rglob("*.sqlite")
    assert read_group(path).holders == ["w"]


def test_a_reset_leaves_out_the_retry_of_a_job_that_it_runs_again(shop, eventually):
    publish(shop, "a0", "a1")
    with worker(shop) as jobs:
        park(shop, jobs, eventually)
        assert shop.retry("--all") == 1
        assert finish(jobs, 2) == ["a0", "a1"]
        shop.relay.admin("reset", "earliest")
        assert finish(jobs, 2) == ["a0", "a1"]
        assert has_nothing_else(shop, jobs)


def test_a_rejected_job_is_a_dead_letter_also_without_a_limit_of_attempts(shop, eventually):
    publish(shop, "a0")
    with worker(shop, max_attempts=0) as jobs:
        park(shop, jobs, eventually, "422")
    assert [each["error"] for each in shop.run("dead-letters")] == ["422"]
