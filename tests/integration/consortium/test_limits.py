"""A topic that is limited to some members, and what a change of the roster or the share opens."""

import json
import signal
from contextlib import closing
from random import Random

import pytest
from clusters import vouch_for
from mock_partner import MockPartner
from partner_lies import frame, mark, now_ms, send_every_way, signed
from partner_questions import Target, ask_everything
from tests.history.firms import SHARED
from tests.history.relays import wait_for
from traces import Traces

from luxrelay.bus.records.envelope import MessageEnvelope, wrap
from luxrelay.client import Outgoing
from luxrelay.errors import RequestTimeoutError
from luxrelay.node.cluster.consortium.versions import BRANCHES
from luxrelay.node.cluster.link.terms_exchange import TERMS

pytestmark = pytest.mark.slow
NORTH, ORDERS, NEWS = "/freight/north/**", "/freight/north/rush-orders", "/freight/all/news"


def publish(relay, topic, payload):
    with relay.application() as client:
        client.publish(topic, payload)


def warning(relay, check):
    return " ".join(x["text"] for x in relay.health()[1] if x["check"] == check)


def start(firms, *relays):
    for each in relays:
        each.set("sync", refill_wait_ms=1, start_wait_ms=0)  # a mock completes no refill
    firms.start(*relays)


def test_a_member_outside_a_limit_obtains_only_its_entry_and_cannot_write(firms, new_partner):
    (shipper,), (north,) = firms.found("shipper", share=(ORDERS, NEWS)), firms.found("north")
    south, secret, traces = new_partner("south"), b"p" + Random(1).randbytes(60), Traces()
    firms.steward("limit", NORTH, "--to", "shipper", "north")
    start(firms, shipper, north)
    claim = json.dumps({NORTH: ["north", "shipper"]}).encode() + b"\0" + firms.roster.read_bytes()
    south.guesses = [ORDERS]
    for relay in firms.relays:
        assert south.ask(relay.address, BRANCHES, [claim])
        south.visit(relay.address)
    publish(shipper, ORDERS, secret)
    wait_for(lambda: north.payloads(ORDERS), "the order")
    traces.add_topic(ORDERS)
    traces.add_message(header := north.messages(ORDERS)[0].header, secret)

    ask_everything(south, shipper.address, [Target(ORDERS, header)])
    send_every_way(south, shipper.address, [signed(ORDERS, b"forged")])
    publish(shipper, NEWS, b"for all")
    wait_for(south.payloads, "the news")
    assert traces.found_in(south.recording()) == {}
    assert shipper.payloads(ORDERS) == {secret}

    firms.steward("limit", NORTH, "--lift")
    firms.hand_to(north)
    wait_for(lambda: secret in south.payloads(), "the stored past")


def test_a_firm_is_warned_of_its_write_to_a_topic_of_other_members(firms):
    (shipper,), (south,) = firms.found("shipper"), firms.found("south", share=(ORDERS, NEWS))
    start(firms, shipper, south)
    publish(shipper, NEWS, b"before the limit")
    wait_for(lambda: south.payloads(NEWS), "the shipper's message")
    firms.steward("limit", "/freight/**", "--to", "shipper")
    firms.hand_to(shipper, south)
    firms.wait_for_version(shipper, south)
    publish(shipper, ORDERS, b"allowed")
    for topic in ("/south/1/own", ORDERS):
        publish(south, topic, b"own")
    wait_for(lambda: "stay in" in warning(south, "roster-limit"), "the warning")
    assert f"the topic {ORDERS} stay in this firm" in warning(south, "roster-limit")
    assert not warning(shipper, "roster-limit")


@pytest.mark.long
def test_marks_losses_refusals_and_settings_keep_to_a_limit(firms, new_partner):
    (shipper,) = firms.found("shipper", share=(ORDERS, NEWS, alone := "/freight/drafts"))
    firms.steward("limit", alone, "--to", "shipper")
    north, south, traces = new_partner("north"), new_partner("south"), Traces()
    firms.steward("limit", NORTH, "--to", "shipper", "north")
    shipper.set("store", namespace_quota_bytes=4 * 2**20, when_full="evict")
    start(firms, shipper)
    for topic in (ORDERS, NEWS) * 5:  # the quotas evict before anybody has subscribed
        publish(shipper, topic, bytes(2**20))
    claim = json.dumps({NORTH: ["north", "shipper"]}).encode() + b"\0" + firms.roster.read_bytes()
    for mock in (north, south):
        mock.marks = []
        mock.ask(shipper.address, BRANCHES, [claim])
        mock.visit(shipper.address)
        mock.call(shipper.address, frame([signed(ORDERS, b"early", timestamp=2**45)]))

    def is_told(mock, topic):
        terms = b"".join(mock.recording().get(TERMS, ()))
        return all(topic.encode() in each for each in (terms, b"".join(mock.marks)))

    wait_for(lambda: is_told(north, ORDERS) and is_told(south, NEWS), "the losses and the terms")
    traces.add_topic(ORDERS)
    assert traces.found_in(south.recording()) == {}
    with shipper.application() as client:
        period = now_ms(), now_ms() + 10**6
        asked = (alone, None), (ORDERS, ["north"]), (NEWS, ["south"])

        def answers():
            return [client.resolved(x, *period, members=y, timeout_s=0) for x, y in asked]

        # A member that has sent no mark yet is only behind.
        found = answers()
        assert [(each.state, each.reason) for each in found] == [("open", "")] * 3
        holders = [{x.source for x in each.holders} - {each.relay} for each in found]
        assert holders == [set(), {"north"}, {"south"}]
        # These are the marks of a firm in the middle of a change.
        for name, mock in (("north", north), ("south", south)):
            mock.call(shipper.address, mark([name], 0, unknown=True))
        wait_for(lambda: all(each.reason for each in answers()[1:]), "the marks")
        found = answers()
    assert [each.state for each in found] == ["open"] * 3
    assert [each.reason.partition(":")[0] for each in found] == [
        "",
        "north states no time",
        "south states no time",
    ]


@pytest.mark.long
def test_a_relay_of_the_cluster_gets_nothing_until_it_has_the_limit(firms):
    (shipper,), (north,) = firms.found("shipper"), firms.found("north")
    before = firms.roster.read_bytes()
    firms.steward("limit", NORTH, "--to", "shipper", "north")
    with closing(MockPartner()) as twin:
        north.set("gossip", peers=[twin.address])
        north.set("node", default_replicas=1)  # the mock signs no receipts
        start(firms, shipper, north)
        assert twin.ask(north.address, BRANCHES, [b"{}\0" + before])
        twin.visit(north.address)
        wait_for(lambda: north.peer_id in warning(shipper, "roster-limit"), "the warning")
        publish(north, ORDERS, b"own")
        publish(shipper, ORDERS, b"held back")
        publish(shipper, NEWS, b"for all")
        wait_for(lambda: north.payloads(NEWS), "the news")
        assert (north.payloads(ORDERS), twin.payloads()) == ({b"own"}, set())

        limits = json.dumps({NORTH: ["north", "shipper"]}).encode()
        assert twin.ask(north.address, BRANCHES, [limits + b"\0" + firms.roster.read_bytes()])
        wait_for(lambda: twin.payloads() >= {b"own", b"held back"}, "the orders")


@pytest.mark.long
def test_removals_on_two_copies_both_hold_and_the_steward_merges_them(firms, new_partner):
    def members(relay):
        return {each["member"] for each in relay.get("/v1/status")["consortium"]["relays"]}

    (a,), (b,), _, _ = firms.found("a"), firms.found("b"), new_partner("c"), new_partner("d")
    start(firms, a, b)
    old = firms.roster.read_bytes()
    for relay, name in (a, "c"), (b, "d"):
        firms.roster.write_bytes(old)
        firms.steward("remove", name)
        firms.hand_to(relay)
    wait_for(lambda: members(a) == members(b) == {"a", "b"}, "both removals")
    wait_for(lambda: "not taken" in warning(b, "roster-conflict"), "the report")

    firms.roster.unlink()
    firms.steward("fetch", "--config", a.config)
    firms.steward("merge")
    firms.hand_to(a)
    wait_for(lambda: not warning(b, "roster-conflict"), "the end of the conflict")
    assert members(b) == {"a", "b"}
    b.roster.write_bytes(old)
    wait_for(lambda: "not taken" in warning(b, "roster-file"), "the report of an old file")

    firms.steward("remove", "a")
    firms.hand_to(a)
    firms.wait_for_version(a, b)


@pytest.mark.long
def test_a_cluster_names_its_relay_without_a_roster(firms):
    first, second = firms.found("shipper", 2, private=[SHARED])
    second.set("consortium", roster=None, share=None)
    firms.start(first, second)
    wait_for(lambda: second.peer_id in warning(first, "roster-missing"), "the warning")


@pytest.mark.long
def test_a_firm_learns_that_replies_stay_and_what_a_wider_share_opens(firms, new_partner):
    (shipper,), south = firms.found("shipper", private=[SHARED], share=[NEWS]), new_partner("south")
    start(firms, shipper)
    with shipper.client() as client:
        retry = signed(ORDERS, wrap(b"again", MessageEnvelope(retry=True, groups=("audit",))))
        publish(shipper, ORDERS, b"private")
        client.publish(
            [Outgoing(header=retry.header.encode(), blob=retry.payload, parent=retry.entry.parent)]
        )
    with (
        shipper.application() as client,
        pytest.raises(RequestTimeoutError, match="replies do not"),
    ):
        client.request(NEWS, b"?", timeout_s=8)
    assert "will cross" not in shipper.command("node", "check").stderr

    shipper.set("consortium", share=[SHARED])
    said = shipper.command("node", "check").stderr
    assert f"2 stored messages of {ORDERS} will cross to south;" in said
    shipper.end(signal.SIGTERM)
    firms.start(shipper)
    south.visit(shipper.address)
    wait_for(lambda: south.compared, "the comparison")
    assert south.payloads() & {b"private", retry.payload} == {b"private"}
    assert "will cross" not in shipper.command("node", "check").stderr


@pytest.mark.long
def test_a_new_stewards_roster_without_the_limit_opens_nothing_in_a_cluster(firms, new_partner):
    (first, second), south = firms.found("shipper", 2), new_partner("south")
    firms.steward("limit", NORTH, "--to", "shipper")
    for relay in firms.relays:
        relay.carry(ORDERS)  # so that gossip and the sync port have it too
        relay.set("sync", interval_ms=1_000)
    start(firms, first)
    vouch_for(first.data)
    publish(first, ORDERS, b"stored")
    firms.roster = firms.folder / "new.roster"
    firms.steward("init", "freight", "--share", SHARED)
    firms.steward("add", "shipper", first.address, second.address)
    firms.steward("add", "south", south.address)
    start(firms, second)
    south.visit(second.address)
    publish(first, ORDERS, b"live")
    wait_for(
        lambda: second.messages(ORDERS) or second.metrics().get("luxrelay_catch_up_failures_total"),
        "an attempt to catch up",
    )
    assert not second.messages(ORDERS)
    wait_for(lambda: second.peer_id in warning(first, "roster-limit"), "the warning")

    firms.steward("limit", NORTH, "--to", "shipper")
    firms.hand_to(second)
    wait_for(lambda: second.payloads(ORDERS) == {b"stored", b"live"}, "the orders")
    publish(first, NEWS, b"for all")
    wait_for(south.payloads, "the news")
    assert south.payloads() == {b"for all"}


@pytest.mark.long
def test_a_wider_share_that_would_evict_is_refused(firms):
    (relay,) = firms.found("shipper", share=[NORTH])
    table = '\n[[namespace]]\npattern = "/freight/*/rush-orders"\nquota_bytes = "4MiB"\n'
    relay.config.write_text(relay.config.read_text() + table)
    relay.set("store", when_full="evict")
    start(firms, relay)
    for _ in range(5):
        publish(relay, ORDERS, bytes(2**20))
    relay.end(signal.SIGTERM)
    relay.set("consortium", share=[SHARED])
    assert f"keep {NORTH} beside" in relay.command("node", "check").stderr
    (relay.folder / "data" / "share.json").unlink()  # as in a folder from before that file
    relay.launch()
    wait_for(lambda: not relay.runs, "the refusal")

    relay.set("consortium", share=[SHARED, NORTH])
    firms.start(relay)
    assert len(relay.messages(ORDERS)) == 5


@pytest.mark.long
def test_a_wider_share_that_would_shorten_a_life_is_refused(firms):
    (relay,) = firms.found("shipper", share=[NEWS])
    start(firms, relay)
    publish(relay, NEWS, b"for a day")
    relay.end(signal.SIGTERM)
    relay.set("consortium", share=[SHARED])
    rule = '\n[[retention]]\nprefix = "/freight/"\nttl_ms = "1h"\n'
    relay.config.write_text(relay.config.read_text() + rule)
    assert f"keep {NEWS} beside" in relay.command("node", "check").stderr


@pytest.mark.long
@pytest.mark.parametrize("change", [("limit", NORTH, "--to", "shipper"), ("remove", "south")])
def test_a_partner_that_names_the_sync_port_is_not_served(firms, change):
    (shipper,), (south,) = firms.found("shipper"), firms.found("south")
    firms.steward(*change)
    for relay in firms.relays:
        relay.carry(ORDERS)
    south.set("sync", peers=[shipper.sync], interval_ms=1_000)
    start(firms, shipper)
    publish(shipper, ORDERS, b"limited")
    firms.hand_to(south)
    south.launch()
    wait_for(lambda: "serves only the relays in its gossip.peers" in south.log.read_text(), "it")
