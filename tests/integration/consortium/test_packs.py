"""Packs between firms: who must allow them, and what an erasure leaves for a firm that was away."""

import json
import shlex
import signal
import tomllib
from functools import partial
from itertools import islice

import pytest
from forked import run_command
from packed import id_of, payloads_of, signed_pack
from partner_lies import new_sender, now_ms
from releases import source_of
from tests.history.firms import allowing
from tests.history.relays import wait_for

from luxrelay import Gap
from luxrelay.bus import MsgHeader, topic_namespace
from luxrelay.bus.records.excerpt import Excerpt
from luxrelay.bus.records.fields import encode_fields
from luxrelay.client import LaneSigner
from luxrelay.node.cluster.link import wire

pytestmark = pytest.mark.slow
ORDERS, LISTED, RAW = "/freight/1/orders", "/freight/1/listed", "/freight/1/raw"


def offer(relay, topic):
    with relay.application() as client:  # the relay learns the name
        client.publish(topic, b"", key="hello")
    return relay.get(f"/v1/namespaces/{topic_namespace(topic).hex()}/policy")


def said(relay, check):
    return " ".join(str(each) for each in relay.health()[1] if each["check"] == check)


def records_at(relay):
    found = (payloads_of(x.header, x.blob, x.excerpt) for x in relay.messages(ORDERS))
    return sorted(payload for each in found for payload in each)


def store_pack(relay, *payloads, once_signed=lambda: None):
    signer = LaneSigner(new_sender(), topic_namespace(ORDERS))
    rows = [(each, encode_fields(key=each.decode())) for each in payloads]
    pack = signed_pack(signer, *rows, version=2)
    once_signed()
    with relay.client() as raw:
        assert raw.publish([pack])[0].stored
    return pack


def test_senders_pack_by_default_where_every_firms_files_allow_it(firms, caplog):
    (shipper,), (carrier,) = map(firms.found, ("shipper", "carrier"))
    writer = new_sender()
    policy = allowing(LISTED, new_sender(), writer)
    for relay in firms.relays:
        relay.carry(LISTED, policy)
    carrier.carry(RAW, packs=False)
    firms.start(shipper, carrier)
    wait_for(lambda: offer(shipper, ORDERS)["packs"], "the carrier's consent", 90, every_s=0.5)
    carrier.end(signal.SIGTERM)  # its consent outlasts an outage

    with shipper.application(key=writer) as client:
        for topic, count in (ORDERS, 2_000), (LISTED, 2_000), (RAW, 20):
            for number in range(count):
                client.send(topic, b"%d" % number, id=f"{number}")
        client.flush()
    firms.start(carrier)

    with carrier.application() as client:
        for topic, count in (LISTED, 2_000), (RAW, 20):
            with client.subscribe(topic, start="earliest") as reader:
                got = list(islice(iter(partial(reader.receive, 60), None), count))
            assert [int(each.payload) for each in got] == list(range(count))
            assert sum(each.packed for each in got) >= 1_700 * (topic == LISTED)
    assert len(shipper.messages(ORDERS)) < 300
    assert len(shipper.messages(RAW)) == 20
    (warning,) = (x for x in caplog.messages if "not packed" in x)
    assert f"{RAW} are not packed" in warning
    assert "a firm that has not allowed packs" in warning


@pytest.mark.long
def test_one_firms_upgrade_brings_no_packs_to_a_firm_of_the_last_release(firms):
    (shipper,), (carrier,) = map(firms.found, ("shipper", "carrier"))
    carrier.source = source_of()
    firms.start(shipper, carrier)
    wait_for(lambda: "0.10.0" in offer(shipper, ORDERS)["packObstacle"], "the terms", 90, 0.5)
    assert not offer(shipper, ORDERS)["packsWithinBurst"]
    assert offer(shipper, "/shipper/1/own")["packs"]

    carrier.end(signal.SIGTERM)
    carrier.source = None
    firms.start(carrier)
    wait_for(lambda: offer(shipper, ORDERS)["packs"], "the consent", 90, 0.5)


def test_a_firm_that_was_away_gets_the_rest_of_a_pack_and_a_gap(firms):
    (shipper,), (carrier,) = map(firms.found, ("shipper", "carrier"))
    for relay in firms.relays:
        relay.carry(ORDERS, keep_latest=True)
    firms.start(shipper)
    pack = store_pack(shipper, b"first", b"secret", b"last")
    assert shipper.erase("--message", id_of(pack, 1)).returncode == 0
    firms.start(carrier)
    wait_for(lambda: id_of(pack, 1) in said(carrier, "member-erased"), "the warning", 90)

    with carrier.application() as client:
        for options in {"start": "earliest"}, {"group": "drivers"}:
            events = []
            with client.subscribe(ORDERS, on_event=events.append, **options) as reader:
                assert [reader.receive(60).payload for _ in range(2)] == [b"first", b"last"]
                assert reader.receive(0.5) is None
            assert [(x.first, x.last) for x in events if isinstance(x, Gap)] == [(1, 1)]
        assert client.get(ORDERS, "last").payload == b"last"
    assert not said(shipper, "member-refuses") + said(carrier, "declined")

    assert carrier.erase("--message", id_of(pack, 1), "--allow-unmatched").returncode == 0
    wait_for(lambda: not said(carrier, "member-erased"), "the end of the warning")

    # What the firm's own order for a record key cuts is not the partner's doing.
    erase = partial(carrier.erase, "--topic", ORDERS, "--record-key", "gone", "--allow-unmatched")
    store_pack(shipper, b"gone", b"kept", once_signed=erase)
    wait_for(lambda: records_at(carrier) == [b"first", b"kept", b"last"], "the second pack")
    assert not said(carrier, "member-erased")


@pytest.mark.long
def test_the_whole_pack_replaces_a_partners_excerpt_at_every_relay_of_a_firm(firms, new_partner):
    (shipper,), (listed, inner) = firms.found("shipper"), firms.found("carrier", 2, listed=False)
    firms.steward("add", "carrier", listed.address)
    other = new_partner("other")
    for relay in firms.relays:
        relay.carry(ORDERS, keep_latest=True)
    firms.start(shipper)
    pack = store_pack(shipper, b"a", b"b", b"c")
    shipper.end(signal.SIGTERM)
    firms.start(listed, inner)
    whole = Excerpt.of_pack(MsgHeader.decode(pack.header), pack.blob)

    def send(excerpt):
        topic = wire.topic_field(topic_namespace(ORDERS), ORDERS)
        message = wire.packed_message(topic, pack.header, b"", excerpt)
        return other.call(listed.address, wire.encode(wire.Kind.HISTORY, more=message))

    for useless in whole.only([0]).encode()[:-1], whole.encode(), whole.only([]).encode():
        assert send(useless) == bytes([wire.Disposition.DECLINED])
    for shown, expected in ([0], [b"a"]), ([0, 2], [b"a", b"c"]), ([1], [b"a", b"c"]):
        assert send(whole.only(shown).encode()) == b"", said(listed, "declined")
        wait_for(lambda x=expected: records_at(listed) == records_at(inner) == x, "the excerpt")
    assert "without 1 of their records" in said(listed, "member-erased")

    firms.start(shipper)
    wait_for(lambda: records_at(listed) == records_at(inner) == [b"a", b"b", b"c"], "the pack", 90)
    assert not said(listed, "member-erased")
    for relay in listed, inner:
        with relay.application() as client:
            assert client.get(ORDERS, "b").payload == b"b"


@pytest.mark.long
def test_the_proof_of_a_firm_that_was_away_has_the_rest_of_a_pack(firms, tmp_path):
    (shipper,), (carrier,) = map(firms.found, ("shipper", "carrier"))
    for relay in firms.relays:
        relay.carry(ORDERS)
    firms.start(shipper, carrier)

    def is_known():
        with carrier.application() as client:
            found = client.resolved(ORDERS, now_ms() - 1000, members=["shipper", "carrier"])
        return found.state == "open" and not found.reason

    wait_for(is_known, "the first marks", 120, 1)
    since_ms = now_ms()
    carrier.end(signal.SIGTERM)
    pack = store_pack(shipper, b"first", b"secret", b"last")
    until_ms = now_ms() + 1
    assert shipper.erase("--message", id_of(pack, 1)).returncode == 0
    firms.start(carrier)

    def prove(*options):
        period = "--since", since_ms, "--until", until_ms, "--wait", 200
        at = "--gateway", carrier.url, "--token-file", tmp_path / "shipper" / "app.token"
        export = run_command("prove", ORDERS, *period, *at, timeout=300)
        assert export.returncode in {0, 6}, export.stderr
        (file := tmp_path / "proof").write_text(export.stdout)
        printed = shlex.split(export.stderr.splitlines()[-1])[1:]
        return run_command(*(file if x == "FILE" else x for x in printed), *options).returncode

    records = tmp_path / "records.jsonl"
    assert prove("--records", records, "--allow-erased") == 6  # no order of this firm explains it
    assert [json.loads(each)["index"] for each in records.read_text().splitlines()] == [0, 2]
    assert carrier.erase("--message", id_of(pack, 1), "--allow-unmatched").returncode == 0
    (key,) = tomllib.loads(carrier.config.read_text())["node"]["erase_keys"]
    assert prove("--erased-by", key) == 0
