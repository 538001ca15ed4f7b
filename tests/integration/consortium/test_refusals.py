"""What one firm does not take: both are told why, and it comes once the cause is gone."""

import signal
import time

import pytest
from packed import signed_pack
from partner_lies import frame, mark, new_sender, now_ms, signed
from tests.history.relays import wait_for

from luxrelay.bus import topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.cluster.link.wire import Kind, encode

pytestmark = pytest.mark.slow
ORDERS = "/freight/1/orders"


def said(relay, check):
    return " ".join(str(each) for each in relay.health()[1] if each["check"] == check)


def until_said(relay, check, words):
    wait_for(lambda: words in said(relay, check), f"{check} at {relay.name}", 90)


def restart(firms, relay):
    relay.end(signal.SIGTERM)
    firms.start(relay)


@pytest.mark.parametrize(
    ("section", "key", "value", "cause"),
    [
        ("store", "blob_bytes_max", 1_000, "payloads are too large"),
        pytest.param("store", "ttl_ms", 1_000, "older than", marks=pytest.mark.long),
        pytest.param("node", "signing", "bound", "signatures", marks=pytest.mark.long),
    ],
)
def test_a_refusal_shows_at_both_firms_and_is_made_good(firms, section, key, value, cause):
    (shipper,), (carrier,) = map(firms.found, ("shipper", "carrier"))
    agreed, payloads = carrier.config.read_text(), {b"a" * 2_000, b"b" * 100_000}
    carrier.set(section, **{key: value})
    firms.start(shipper)
    with shipper.application() as client:
        for each in payloads:
            client.publish(ORDERS, each)
    time.sleep(key == "ttl_ms")
    firms.start(carrier)

    until_said(carrier, "declined", f"shipper has messages of {ORDERS}")
    until_said(shipper, "member-refuses", cause)
    for relay in firms.relays:
        until_said(relay, "member-settings", key)

    carrier.config.write_text(agreed)
    restart(firms, carrier)
    wait_for(lambda: carrier.payloads(ORDERS) == payloads, "the arrival", 90)
    checks = "declined", "member-refuses", "member-settings", "refill"
    wait_for(lambda: not any(said(x, y) for x in firms.relays for y in checks), "no warning", 90)


@pytest.mark.long
@pytest.mark.parametrize("cache_bytes", [None, 10_000])
def test_thousands_of_refused_payloads_come_and_an_erased_one_does_not(firms, cache_bytes):
    (shipper,), (carrier,) = map(firms.found, ("shipper", "carrier"))
    carrier.set("store", blob_bytes_max=10, blob_cache_bytes=cache_bytes)
    firms.start(shipper, carrier)
    payloads = {b"%20d" % number for number in range(2_500)}
    with shipper.application() as client:
        client.publish(erased := "/freight/1/erased", b"e" * 20)
        for each in payloads:
            client.send(ORDERS, each)
        client.flush()
    wait_for(lambda: len(carrier.messages(ORDERS)) == len(payloads), "the headers", every_s=2)
    done = carrier.erase("--topic", erased)
    assert done.returncode == 0, done.stderr

    carrier.set("store", blob_bytes_max=None)
    restart(firms, carrier)
    wait_for(lambda: carrier.payloads(ORDERS) == payloads, "the payloads", every_s=2)
    assert not carrier.messages(erased)
    assert not said(carrier, "declined") + said(shipper, "member-refuses")


def test_a_pack_of_the_new_format_crosses_once_the_partner_is_switched(firms):
    (shipper,), (carrier,) = map(firms.found, ("shipper", "carrier"))
    shipper.set("node", pack_format=2)
    carrier.set("node", pack_format=1)
    firms.start(shipper, carrier)
    with shipper.application() as client:
        client.publish(ORDERS, b"before")
    wait_for(lambda: carrier.payloads(ORDERS) == {b"before"}, "the link", 90)
    policy = f"/v1/namespaces/{topic_namespace(ORDERS).hex()}/policy"
    assert shipper.get(policy)["packFormat"] == 1
    signer = LaneSigner(new_sender(), topic_namespace(ORDERS))
    with shipper.client() as raw:
        assert raw.publish([signed_pack(signer, b"a", b"b", version=2)])[0].stored
    with shipper.application() as client:
        client.publish(ORDERS, b"after")

    until_said(shipper, "packs", "node.pack_format = 2")
    wait_for(lambda: carrier.payloads(ORDERS) == {b"before", b"after"}, "the others", 90)

    carrier.set("node", pack_format=2)
    restart(firms, carrier)
    wait_for(lambda: len(carrier.messages(ORDERS)) == 3, "the pack", 90)
    assert not said(shipper, "packs")
    assert shipper.get(policy)["packFormat"] == 2


@pytest.mark.long
def test_a_new_store_waits_for_each_member_and_then_names_the_absent(firms):
    (shipper,), (carrier,), (port,) = map(firms.found, ("shipper", "carrier", "port"))
    shipper.set("sync", refill_wait_ms=3_600_000)
    firms.hand_to(shipper)
    shipper.launch()
    firms.start(carrier)
    until_said(carrier, "refill", "port has not sent")
    wait_for(lambda: shipper.health()[0] and shipper.link_to(carrier) == "live", "the first link")
    time.sleep(3)
    assert shipper.health()[0] == 503

    firms.start(port)
    shipper.wait_ready()
    wait_for(lambda: not said(carrier, "refill"), "the end of the warning")


@pytest.mark.long
def test_a_queue_runs_older_jobs_after_newer_ones_have_filled_it_many_times(firms, new_partner):
    (carrier,), shipper = firms.found("carrier"), new_partner("shipper")
    carrier.carry(ORDERS, queue_groups=["drivers"], quota_bytes=2**20)
    carrier.set("gateway", gap_wait_ms=100)
    firms.start(carrier)
    senders, began_ms = [new_sender() for _ in range(16)], now_ms()

    def run_jobs(seq):
        with carrier.application() as client, client.subscribe(ORDERS, group="drivers") as jobs:
            for number, sender in enumerate(senders):
                payload = bytes([number, seq]) * 100_000
                job = signed(ORDERS, payload, sender, seq=seq, timestamp=began_ms + seq)
                sent = frame([job], Kind.HISTORY)
                wait_for(lambda x=sent: shipper.call(carrier.address, x) == b"", "room", 60, 0.5)
                taken = jobs.receive(60)
                assert taken.payload == payload
                taken.ack()

    run_jobs(3)
    restart(firms, carrier)
    run_jobs(2)
    run_jobs(1)


@pytest.mark.long
def test_an_expired_message_that_the_marks_have_passed_is_no_refusal(firms, new_partner):
    (carrier,), shipper = firms.found("carrier"), new_partner("shipper")
    carrier.carry(ORDERS, ttl_ms=1_000)
    firms.start(carrier)
    passed = signed(ORDERS, b"passed")
    time.sleep(31)
    shipper.call(carrier.address, mark(["shipper"], now_ms()))
    late = signed(ORDERS, b"late", timestamp=now_ms() - 2_000)
    with carrier.application() as client:
        # There is a resolved time before any mark, and a mark counts only once it is saved.
        passed_ms = passed.header.timestamp
        wait_for(lambda: client.resolved(ORDERS, 0).resolved_ms > passed_ms, "the mark")
    for message in (passed, late):
        assert not said(carrier, "declined")
        assert shipper.call(carrier.address, encode(Kind.OFFER, [message.entry.encode()])) != b"\1"
        time.sleep(2)
    until_said(carrier, "declined", "older than")
