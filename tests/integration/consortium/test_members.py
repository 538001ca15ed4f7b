"""Honest firms: what crosses between them, and who is let in while the roster changes."""

import time
from itertools import count
from random import Random

import pytest
from forked import run_command
from mixed_traffic import SIZES
from old_retries import retry_of
from partner_lies import frame, new_sender, now_ms, send_every_way, signed
from tests.history.firms import Firms, allowing
from tests.history.relays import wait_for
from traces import Traces

from luxrelay.bus import topic_namespace
from luxrelay.keyfile import create_key_file, read_key_file
from luxrelay.node.cluster.consortium.branches import SEPARATOR
from luxrelay.node.cluster.consortium.versions import BRANCHES
from luxrelay.node.cluster.link.wire import Kind

pytestmark = pytest.mark.slow
ORDERS, CONTRACTS = "/freight/1/orders", "/freight/1/contracts"
MINUTE_MS = 60_000


def publish(relay, *payloads, topic=ORDERS, **options):
    with relay.application(**options) as client:
        return [client.publish(topic, each) for each in payloads]


def until_stored(payloads, *relays, topic=ORDERS):
    wait_for(lambda: all(x.payloads(topic) >= set(payloads) for x in relays), "the arrival")


def command(firms, relay, *words):
    variables = {"LUXRELAY_TOKEN": firms.token, "XDG_CONFIG_HOME": str(firms.folder / "config")}
    return run_command(*words, "--gateway", relay.gateway, variables=variables)


def offer_roster(mock, relay, roster):
    """Return the answer; None if the offer is refused."""
    return mock.ask(relay.address, BRANCHES, [b"{}" + SEPARATOR + roster])


def test_a_new_topic_crosses_with_all_sizes_and_packs_and_partners_sign_for_it(firms):
    (shipper,), (carrier,) = firms.found("shipper"), firms.found("carrier")
    firms.start(shipper, carrier)
    payloads = [(b"p" + Random(size).randbytes(size))[:size] for size in SIZES]
    both = [shipper.peer_id, carrier.peer_id]
    for receipt in publish(shipper, *payloads, replicas=2, trusted_relays=both):
        assert sorted(receipt.stored_by) == sorted(both)
    assert carrier.payloads(ORDERS) == set(payloads)

    records = [b"record %d" % number for number in range(5_000)]
    with carrier.application(pack=True) as client:
        for each in records:
            client.send("/freight/1/scans", each)
    with shipper.application() as client, client.subscribe(pattern="/freight/*/scans") as reader:
        got = []
        while len(got) < len(records):
            got += [each.payload for each in reader.receive(60).records]
    assert got == records


def test_members_join_and_leave_without_a_restart(firms, new_partner):
    (shipper,), liar = firms.found("shipper"), new_partner()
    firms.start(shipper)
    liar.visit(shipper.address)
    publish(shipper, b"before")
    wait_for(lambda: b"before" in liar.payloads(), "the liar's link")

    (carrier,), with_liar = firms.found("carrier"), firms.roster.read_bytes()
    assert offer_roster(liar, shipper, with_liar) is not None  # any member may bring a version
    firms.start(carrier)
    liar.visit(carrier.address)
    until_stored([b"before"], carrier)
    wait_for(lambda: len(liar.compared) == 2, "its second link")

    firms.steward("remove", "liar")
    firms.hand_to(carrier)
    firms.wait_for_version(shipper, carrier)
    publish(shipper, b"after the removal")
    until_stored([b"after the removal"], carrier)
    liar.call(carrier.address, frame([signed(ORDERS, b"of the removed")]), 1)
    offer_roster(liar, shipper, with_liar)

    shipper.end()  # its own file is older still, and lists the liar
    shipper.launch()
    shipper.wait_ready()
    publish(shipper, b"after the restart")
    until_stored([b"after the restart"], carrier)
    assert shipper.roster_version() == firms.version
    assert liar.payloads() == {b"before"}
    assert b"of the removed" not in shipper.payloads(ORDERS) | carrier.payloads(ORDERS)


@pytest.mark.long
def test_a_member_cannot_bring_an_older_roster_or_one_of_its_own(firms, new_partner, tmp_path):
    (shipper,), liar, removed = firms.found("shipper"), new_partner(), new_partner("removed")
    older = firms.roster.read_bytes()
    firms.steward("remove", "removed")
    firms.start(shipper)
    foreign = Firms(tmp_path / "foreign")
    for number, each in enumerate((shipper, liar, removed)):
        foreign.steward("add", f"member-{number}", each.address)
    for number in range(firms.version):
        foreign.steward("share", f"/freight/{number}/*", "/**")
    changed = older.replace(b'"version": 4', b'"version": 9')
    assert changed != older
    for roster in (older, changed, foreign.roster.read_bytes()):
        assert offer_roster(liar, shipper, roster) is not None
    for mock in (removed, liar):
        mock.visit(shipper.address)
    publish(shipper, b"for members")
    wait_for(liar.payloads, "the member's link")
    assert (shipper.roster_version(), removed.payloads()) == (firms.version, set())


@pytest.mark.long
def test_a_topic_that_the_roster_stops_sharing_stops_crossing(firms, new_partner):
    (shipper,), liar = firms.found("shipper"), new_partner()
    firms.start(shipper)
    liar.visit(shipper.address)
    publish(shipper, b"shared")
    wait_for(liar.payloads, "the link")
    firms.steward("share", CONTRACTS)
    firms.hand_to(shipper)
    firms.wait_for_version(shipper)
    publish(shipper, b"private now")
    send_every_way(liar, shipper.address, [signed(ORDERS, b"unwanted")])
    publish(shipper, b"still shared", topic=CONTRACTS)
    wait_for(lambda: b"still shared" in liar.payloads(), "the link")
    assert liar.payloads() == {b"shared", b"still shared"}
    assert shipper.payloads(ORDERS) == {b"shared", b"private now"}

    firms.steward("share", "/freight/**")
    firms.hand_to(shipper)
    wait_for(lambda: b"private now" in liar.payloads(), "the topic's history")


@pytest.mark.long
def test_a_removed_relay_and_an_uninvited_one_store_nothing_new(firms):
    """Both carry the private topic, and the uninvited one lists the firm as its cluster."""
    secret, traces = "/internal/1/minutes", Traces()
    (shipper,), (carrier,), (removed,) = (
        firms.found(name, private=["/internal/**"]) for name in ("shipper", "carrier", "removed")
    )
    (uninvited,) = firms.found("uninvited", private=["/**"], share=None, listed=False)
    uninvited.set("gossip", peers=[shipper.address], carry="open")
    uninvited.launch()
    firms.start(shipper, carrier, removed)
    publish(shipper, b"before")
    until_stored([b"before"], carrier, removed)
    firms.steward("remove", "removed")
    firms.hand_to(shipper)
    firms.wait_for_version(shipper, carrier)
    publish(removed, b"of the removed")
    publish(shipper, Random(1).randbytes(40), topic=secret)
    publish(shipper, after := Random(2).randbytes(40))
    until_stored([after], carrier)
    uninvited.wait_ready()  # it has given up its refill
    traces.add_topic(secret)
    traces.add("new", after)
    for each in shipper.messages(secret):
        traces.add_message(each.header, each.payload)

    def found_at(relay):
        files = [each.read_bytes() for each in relay.data.rglob("*") if each.is_file()]
        return traces.found_in({"files": files}).keys()

    assert shipper.payloads(ORDERS) == {b"before", after}
    firms.close()
    assert (found_at(uninvited), found_at(removed), found_at(carrier)) == (set(), set(), {"new"})
    assert found_at(shipper) >= {"name", "topic id", "header", "payload"}


@pytest.mark.long
def test_a_relay_that_has_lost_its_disk_is_ready_with_what_a_partner_had(firms, new_partner):
    (shipper,), (carrier,), silent = firms.found("shipper"), firms.found("carrier"), new_partner()
    silent.ends_comparisons = False
    firms.start(shipper, carrier)
    payloads = [b"p" + Random(size).randbytes(size) for size in (*range(100), 70_000, 600_000)]
    publish(carrier, *payloads)
    until_stored(payloads, shipper)
    carrier.end()
    carrier.wipe()
    firms.start(carrier)
    assert carrier.payloads(ORDERS) == set(payloads)


@pytest.mark.long
def test_each_firm_has_its_own_group_and_a_cluster_passes_on_what_a_partner_sends(firms):
    (first, second), (carrier,) = firms.found("shipper", 2), firms.found("carrier")
    firms.steward("remove", "shipper", second.peer_id)
    firms.start(first, second, carrier)
    publish(carrier, b"job")
    for relay in (carrier, second):
        with relay.application() as client, client.subscribe(ORDERS, group="workers") as jobs:
            job = jobs.receive(60)
            assert job.payload == b"job"
            job.reject(relay.name)
    publish(second, b"answer")
    until_stored([b"answer"], carrier)
    for relay in (first, carrier):
        wait_for(lambda x=relay: len(x.messages(f"{ORDERS}/dead-letters")) == 1, "one dead letter")


@pytest.mark.long
def test_a_first_policy_crosses_if_the_steward_has_signed_it(firms, new_partner):
    (shipper,), (carrier,), liar = firms.found("shipper"), firms.found("carrier"), new_partner()
    steward, writer = read_key_file(firms.roster.with_suffix(".key")), new_sender()
    shipper.carry(CONTRACTS, allowing(CONTRACTS, steward, writer))
    shipper.carry(ORDERS, allowing(ORDERS, writer, writer))
    firms.start(shipper, carrier)
    publish(shipper, b"signed", topic=CONTRACTS, key=writer)
    until_stored([b"signed"], carrier, topic=CONTRACTS)
    send_every_way(liar, carrier.address, [signed(CONTRACTS, b"not listed")])
    assert carrier.payloads(CONTRACTS) == {b"signed"}
    wait_for(lambda: ORDERS in str(carrier.health()), "the warning")


@pytest.mark.long
def test_a_closure_holds_at_every_firm_and_a_newcomer_gets_what_it_lists(firms, new_partner):
    owner, stays, leaves = (new_sender() for _ in range(3))
    first = allowing(CONTRACTS, owner, stays, leaves, age_ms=20 * MINUTE_MS)
    second = allowing(CONTRACTS, owner, stays, version=2, age_ms=10 * MINUTE_MS)
    (shipper,), (carrier,), (newcomer,) = map(firms.found, ("shipper", "carrier", "newcomer"))
    liar, fields = new_partner(), {"policy_hash": first.policy.policy_hash}
    listed, backdated = (
        signed(CONTRACTS, x, leaves, seq=seq, timestamp=now_ms() - 15 * MINUTE_MS, **fields)
        for seq, x in enumerate((b"listed", b"backdated"), 1)
    )
    for relay in firms.relays:
        relay.carry(CONTRACTS, first)
    firms.start(shipper, carrier)
    send_every_way(liar, shipper.address, [listed])
    until_stored([b"listed"], carrier, topic=CONTRACTS)
    with shipper.client() as client:
        client.publish_policy(topic_namespace(CONTRACTS), [second.encode()], backdate=True)
    path = f"/v1/namespaces/{topic_namespace(CONTRACTS).hex()}/policy"
    wait_for(lambda: len(carrier.get(path)["versions"]) == 2, "the second version")
    create_key_file(key := firms.folder / "owner.pem", owner)
    words = "policy", "close", "--topic", CONTRACTS, "--key", key, "--gateway", shipper.gateway
    done = run_command(*words, variables={"LUXRELAY_TOKEN": firms.token})
    assert done.returncode == 0, done.stderr
    firms.start(newcomer)
    until_stored([b"listed"], newcomer, topic=CONTRACTS)
    for relay in firms.relays:
        send_every_way(liar, relay.address, [backdated])
        assert relay.payloads(CONTRACTS) == {b"listed"}


@pytest.mark.long
@pytest.mark.parametrize("wiped", [False, True])
def test_a_partner_that_makes_up_history_does_not_prolong_a_start(firms, new_partner, wiped):
    (shipper,), liar = firms.found("shipper"), new_partner()
    firms.start(shipper)
    publish(shipper, b"kept")
    shipper.end()
    if wiped:
        shipper.wipe()
    # Only a new store waits so long, and the flood never pauses for as much.
    shipper.set("sync", refill_wait_ms=3_000 if wiped else 3_600_000)
    liar.ends_comparisons = False
    frames = (time.sleep(0.1) or frame([signed(ORDERS, b"old")], Kind.HISTORY) for _ in count())
    with liar.flooding(shipper.address, frames) as answered:
        firms.start(shipper)
        assert len(answered) < 300
        wait_for(lambda: "history may lack" in str(shipper.health()), "the mark")


@pytest.mark.long
def test_a_retry_of_the_last_release_stays_within_its_firm(firms, new_partner):
    (first, second), partner, late = firms.found("shipper", 2), new_partner(), new_partner("late")
    firms.start(first, second)
    for relay in (first, second):
        partner.visit(relay.address)
    publish(first, *(payloads := {b"small", b"large" * 20_000}))
    with first.application() as client, client.subscribe(ORDERS, group="night-shift") as jobs:
        for _ in payloads:
            jobs.receive(60).reject("no")
        wait_for(lambda: len(first.messages(f"{ORDERS}/dead-letters")) == 2, "the dead letters")
        for letter in client.history(f"{ORDERS}/dead-letters"):
            client._call(client._inner._publish_blob, ORDERS, retry_of(letter))
        assert {jobs.receive(60).payload for _ in payloads} == payloads
    until_stored(first.payloads(ORDERS), second)
    assert command(firms, first, "pub", ORDERS, "later").returncode == 0
    late.visit(second.address)
    for mock in (partner, late):
        wait_for(lambda x=mock: x.compared and b"later" in x.payloads(), "the later message")
        assert mock.payloads() == payloads | {b"later"}
        assert {each.header.seq for each in mock.received if each.payload == b"later"} == {1}


@pytest.mark.long
def test_a_lone_relay_that_has_lost_its_data_folder_takes_no_erased_message_back(firms):
    (shipper,), (carrier,) = firms.found("shipper"), firms.found("carrier")
    firms.start(shipper, carrier)
    publish(carrier, b"secret", b"other")
    until_stored([b"secret", b"other"], shipper)
    done = shipper.erase("--message", shipper.messages(ORDERS)[0].header.content_id.hex())
    assert done.returncode == 0, done.stderr
    shipper.end()
    shipper.wipe()
    firms.start(shipper)
    until_stored([b"other"], shipper)
    assert shipper.payloads(ORDERS) == {b"other"}


@pytest.mark.long
def test_a_wiped_relay_waits_for_its_clusters_orders_before_it_serves_what_partners_send(firms):
    wiped, _ = firms.found("shipper", 2)
    firms.hand_to(wiped)
    wiped.launch()
    wait_for(lambda: '"event": "ready"' in wiped.log.read_text(), "its open ports")
    assert "no peer has sent its erasure orders yet" in wiped.log.read_text()


def test_the_refusal_of_a_withheld_name_says_why_no_pattern_matches(firms):
    (shipper,) = firms.found("shipper")
    firms.start(shipper)
    for words in (("pub", ORDERS, "text"), ("sub", ORDERS, "--count", 1)):
        done = command(firms, shipper, *words, "--withhold-topics")
        assert "leave out --withhold-topics" in done.stderr
