"""A partner that floods or stalls takes neither the store nor the time of the others."""

import time
from random import Random

import psutil
import pytest
from partner_lies import FLOODS, frame, signed
from tests.history.relays import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.long]
ORDERS, OWN = "/freight/1/orders", "/shipper/1/own"
MIB = 2**20
FLOOD_S = 15
BOUND_S = 15


def reaches(source, target, topic, payload):
    with source.application() as client:
        client.publish(topic, payload, timeout_s=BOUND_S)
    wait_for(lambda: payload in target.payloads(topic), f"the arrival of {topic}", BOUND_S)


@pytest.mark.parametrize("when_full", ["refuse", "evict"])
@pytest.mark.parametrize("flood", FLOODS)
def test_a_flood_evicts_nothing_of_others_and_leaves_them_room(
    firms, new_partner, flood, when_full
):
    (shipper,), (carrier,), liar = firms.found("shipper"), firms.found("carrier"), new_partner()
    for relay in firms.relays:
        relay.set("store", max_storage_bytes=24 * MIB, namespace_quota_bytes=12 * MIB)
        relay.set("store", lanes_max=800, when_full=when_full)
    firms.start(shipper)
    reaches(shipper, shipper, OWN, b"private")
    reaches(shipper, shipper, ORDERS, b"history")
    firms.start(carrier)
    reaches(shipper, carrier, ORDERS, b"of the shipper")
    reaches(carrier, shipper, ORDERS, b"of the carrier")

    enough = 80 if flood == "many-bytes" else 12  # for more than the store has room
    with liar.flooding(shipper.address, FLOODS[flood](ORDERS)) as answered:
        wait_for(lambda: len(answered) > enough, "the flood")
        # Each needs a new lane, and most a new topic.
        reaches(shipper, shipper, OWN, b"private, later")
        reaches(shipper, carrier, "/freight/1/new-at-shipper", b"new")
        reaches(carrier, shipper, "/freight/1/new-at-carrier", b"new")
        reaches(carrier, shipper, ORDERS, b"later")
    assert shipper.payloads(OWN) == {b"private", b"private, later"}
    for relay in firms.relays:
        honest = {b"history", b"of the shipper", b"of the carrier", b"later"}
        assert honest - relay.payloads(ORDERS) == set(), relay.name
        assert relay.health()[0] == 200


def small_lanes(count):
    """Return a frame of lanes that are each smaller than an honest one."""
    return frame([signed(ORDERS, b"flood " * 2_000) for _ in range(count)])


@pytest.mark.parametrize("first", ["carrier", "liar"])
def test_a_flood_evicts_no_refilled_lane_whoever_brings_either(firms, new_partner, first):
    (shipper,), (carrier,), liar = firms.found("shipper"), firms.found("carrier"), new_partner()
    third, old = new_partner("third"), signed(ORDERS, b"history " * 7_000)
    for relay in firms.relays:
        relay.set("store", max_storage_bytes=8 * MIB, namespace_quota_bytes=4 * MIB)
        relay.set("store", when_full="evict")
    firms.start(carrier)
    third.call(carrier.address, frame([old]))
    if first == "liar":
        carrier.end()
        firms.start(shipper)
        liar.call(shipper.address, frame([old]))
    firms.start(carrier if first == "liar" else shipper)
    wait_for(lambda: shipper.link_to(carrier) == "live", "the comparison")

    entry = shipper if first == "liar" else carrier
    for number in range(6):
        last = signed(f"{ORDERS}-rounds", b"round %d" % number)
        liar.call(entry.address, small_lanes(100) + last.packed())
        wait_for(lambda x=last: x.payload in shipper.payloads(x.topic), "the flood")
    assert len(shipper.messages(ORDERS)) < 400
    assert all(old.payload in each.payloads(ORDERS) for each in firms.relays)


def test_a_partner_cannot_fill_a_queue_and_its_jobs_wait_for_the_workers(firms, new_partner):
    (shipper,), (carrier,), liar = firms.found("shipper"), firms.found("carrier"), new_partner()
    shipper.carry(ORDERS)
    with shipper.config.open("a") as file:
        file.write(f'queue_groups = ["workers"]\nquota_bytes = {2 * MIB}\n')
    firms.start(shipper, carrier)
    for relay in (shipper, carrier):
        liar.call(relay.address, small_lanes(100))
        liar.call(relay.address, small_lanes(100))
    reaches(shipper, shipper, ORDERS, b"own " * 10_000)
    reaches(carrier, shipper, ORDERS, b"honest " * 5_000)

    due = {b"%d " % number * 10_000 for number in range(80)}  # more than the queue holds
    with carrier.application() as client:
        for each in due:
            client.send(ORDERS, each)
    with shipper.application() as client, client.subscribe(ORDERS, group="workers") as jobs:
        while due:
            due.discard((job := jobs.receive(90)).payload)
            job.ack()


@pytest.mark.parametrize("flood", ["false-signatures", "endless-comparison"])
def test_a_flood_that_stores_nothing_gets_a_part_of_one_core(firms, new_partner, flood):
    """A busy machine can only make it pass. Without a limit the relay uses all that it gets."""
    (shipper,), liar = firms.found("shipper"), new_partner()
    firms.start(shipper)
    with shipper.application() as client:
        for number in range(5_000):
            client.send(ORDERS, b"%d" % number)
    process = psutil.Process(shipper.pid)
    with liar.flooding(shipper.address, FLOODS[flood](ORDERS)) as answered:
        time.sleep(FLOOD_S / 3)  # its first burst is free
        before = sum(process.cpu_times()[:2])
        time.sleep(FLOOD_S)
        assert sum(process.cpu_times()[:2]) - before < 0.7 * FLOOD_S
    assert answered


@pytest.mark.parametrize("habit", ["reads", "keeps"])
def test_a_partner_that_takes_nothing_delays_nobody_and_catches_up(firms, new_partner, habit):
    (shipper,), (carrier,), slow = firms.found("shipper"), firms.found("carrier"), new_partner()
    firms.start(shipper, carrier)
    slow.visit(shipper.address)
    wait_for(lambda: slow.compared, "its link")
    setattr(slow, habit, False)
    payloads = {b"p" + Random(number).randbytes(60_000) for number in range(300)}
    with shipper.application() as client:  # twice what a link keeps for a peer
        for each in payloads:
            client.send(ORDERS, each)
    reaches(shipper, carrier, "/freight/1/beside", b"in time")
    wait_for(lambda: carrier.payloads(ORDERS) == payloads, "the arrival", every_s=1)
    assert shipper.health()[0] == 200
    slow.received.clear()
    setattr(slow, habit, True)
    wait_for(lambda: slow.payloads() >= payloads, "its catching up")
