"""Retiring relays and restricting topics between real firms; `make history` does much more."""

import re
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor
from itertools import count
from threading import Event

import pytest
from forked import run_command
from partner_lies import signed
from ports import held_ports
from tests.history.firms import FirmRelay
from tests.history.relays import wait_for
from tests.history.rights import now_ms

from luxrelay.bus import topic_namespace
from luxrelay.client import Outgoing

from .test_resolved import IDLE, ORDERS, exchange_marks, publish, reasons, resolved

pytestmark = pytest.mark.slow


def retire(relay, *words):
    return relay.command("cluster", "retire", *words)


def troubles(relay):
    return {each["check"] for each in relay.health()[1]}


def test_a_retired_relay_refuses_publishers_until_that_is_undone(firms):
    first, second = firms.found("shipper", 2)
    assert "does not answer" in retire(first).stderr
    firms.start(first, second)
    exchange_marks(first, second)
    advice = first.command("cluster", "can-stop", "--replicas", "1", "--wait-s", "120").stdout
    assert f"  luxrelay cluster retire --config {shlex.quote(str(first.config))}\n" in advice
    second.end()
    publish(first, b"only here")
    done = retire(first, "--wait-s", "5")
    assert (done.returncode, "--undo" in done.stdout) == (1, True), done.stderr
    first.end(), first.launch(), firms.start(second)
    assert retire(first).returncode == 0
    assert second.payloads(ORDERS) == {b"only here"}
    assert "retired" in troubles(first)
    assert first.get("/v1/status")["impaired"]["publish"]["refused"]
    assert retire(first, "--undo").returncode == 0
    first.wait_ready()
    publish(first, b"again")


@pytest.mark.regression
def test_a_cluster_without_partners_does_not_retire_all_its_relays(firms):
    first, second = firms.found("shipper", 2, share=None, listed=False)
    firms.start(first, second)
    assert retire(first).returncode == 0
    wait_for(lambda: "retired too" in retire(second, "--wait-s", "0").stdout, "the objection")
    assert retire(first, "--undo").returncode == 0
    assert retire(second).returncode == 0


@pytest.mark.long
@pytest.mark.parametrize("relays", [1, 2])
def test_a_retired_relay_gets_a_new_disk_and_its_firm_leaves_without_a_loss(firms, relays):
    (*_, wiped), (carrier,) = shippers, _ = firms.found("shipper", relays), firms.found("carrier")
    firms.start(*shippers, carrier)
    since = now_ms()
    assert resolved(carrier, since, since + 1).complete
    publish(wiped, b"small", bytes(200_000))
    assert retire(wiped).returncode == 0
    wiped.end(signal.SIGTERM), wiped.wipe(), firms.start(wiped)
    publish(wiped, b"after")
    for relay in (carrier, *shippers[:-1]):
        found = resolved(relay, since, now_ms(), members=["shipper"])
        assert found.complete, found
    publish(wiped, b"last")
    assert [retire(each).returncode for each in shippers] == [0] * relays
    firms.steward("remove", "shipper"), firms.hand_to(carrier), firms.wait_for_version(carrier)
    assert resolved(carrier, since, now_ms()).complete
    assert len(carrier.payloads(ORDERS)) == 4


@pytest.mark.long
@pytest.mark.parametrize("state", ["linked", "away"])
def test_a_limit_on_a_busy_topic_is_a_loss_only_where_messages_may_stay_behind(firms, state):
    (shipper,), (south,) = firms.found("shipper"), firms.found("south")
    firms.start(shipper, south)
    exchange_marks(shipper, south)
    since, stop = now_ms(), Event()
    if state == "away":
        shipper.end()

    def keep_publishing():
        with south.application() as client:
            for number in count():
                client.publish(ORDERS, b"%d" % number)
                if stop.wait(0.1):
                    return

    with ThreadPoolExecutor() as pool:
        publisher = pool.submit(keep_publishing)
        try:
            wait_for(lambda: south.payloads(ORDERS), "the first message")
            firms.steward("limit", ORDERS, "--to", "shipper")
            firms.hand_to(south if state == "away" else shipper), firms.wait_for_version(south)
        finally:
            stop.set()
        publisher.result()
    publish(south, b"limited")
    if state == "away":
        firms.start(shipper)
    found = resolved(shipper, since, now_ms(), topic="/freight/**")
    assert reasons(found) == (set() if state == "linked" else {("south", ORDERS, "removed")})
    assert found.state == ("complete" if state == "linked" else "lost")
    assert b"limited" not in shipper.payloads(ORDERS)


@pytest.mark.long
@pytest.mark.parametrize("change", [("limit", ORDERS, "--to", "shipper"), ("share", IDLE)])
def test_a_restriction_is_no_loss_if_one_relay_gets_it_late_under_traffic(firms, change):
    shippers, (south,) = firms.found("shipper", 2), firms.found("south")
    firms.start(*shippers, south)
    exchange_marks(*shippers, south)
    since, stop = now_ms(), Event()
    publish(shippers[0], b"first")

    def keep_publishing():
        with shippers[0].client() as client:  # it does not pause after a refusal
            while not stop.wait(0.02):
                header, parent = signed(ORDERS, b"next").header.encode(), topic_namespace(ORDERS)
                client.publish([Outgoing(header=header, blob=b"next", parent=parent)])

    with ThreadPoolExecutor() as pool:
        publisher = pool.submit(keep_publishing)
        try:
            exchange_marks(*shippers, south)
            firms.steward(*change)
            shippers[1].send_signal(signal.SIGSTOP)
            firms.hand_to(south), stop.wait(1.5)
            shippers[1].send_signal(signal.SIGCONT)
            firms.wait_for_version(*shippers, south)
        finally:
            stop.set()
        publisher.result()
    until = now_ms()
    for each in shippers[0], south:
        found = resolved(each, since, until, topic="/freight/**")
        assert (found.state, reasons(found)) == ("complete", set())


@pytest.mark.long
@pytest.mark.parametrize("size", [1, 2])
def test_a_relay_is_added_in_the_printed_order_without_waiting_for_the_steward(firms, size):
    shippers, (carrier,) = firms.found("shipper", size), firms.found("carrier")
    firms.start(*shippers, carrier)
    exchange_marks(*shippers, carrier)
    since, ports, home = now_ms(), held_ports(5), firms.folder / "shipper"
    publish(shippers[0], b"before")
    advice = run_command("cluster", "add", "--dir", home, "--port", ports[3]).stdout
    start, *checks, signing = map(shlex.split, re.findall(r"(?m)^  luxrelay (.*)$", advice))
    assert (start[:2], signing[:2]) == (["node", "run"], ["consortium", "add"])
    firms.relays.append(new := FirmRelay(home / f"relay-{size + 1}", ports, firms.token))
    new.launch()
    for relay, words in zip(shippers, checks, strict=True):
        done = run_command(*words, "--wait-s", 120, timeout=180)
        assert done.returncode == 0, done.stdout
        relay.end(signal.SIGTERM), relay.launch(), relay.wait_ready()
    new.wait_ready()
    publish(new, b"order")
    until = now_ms()
    for relay in carrier, shippers[0]:
        found = resolved(relay, since, until)
        assert (found.state, relay.payloads(ORDERS)) == ("complete", {b"before", b"order"}), found
    if size == 1:
        done = retire(shippers[0], "--wait-s", "10")
        assert (done.returncode, "have the steward list" in done.stdout) == (1, True), done.stdout
        firms.steward("add", "shipper", signing[-1]), firms.hand_to(carrier)
        assert retire(shippers[0]).returncode == 0
        shippers[0].end(signal.SIGTERM), shippers[0].wipe(), firms.start(shippers[0])
        assert (found := resolved(carrier, since, now_ms())).complete, found
