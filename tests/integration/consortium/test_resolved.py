"""The resolved time between real firms. A period closes 30 s after its end, so tests are few."""

import json
import shutil
import signal

import pytest
from forked import run_command
from partner_lies import frame, new_sender, signed
from tests.history.relays import wait_for
from tests.history.rights import now_ms

from luxrelay import Client, connect
from luxrelay.base.times import utc_text
from luxrelay.bus import topic_namespace
from luxrelay.client import Outgoing
from luxrelay.errors import ClientArgumentError, ClientRefusedError, SyncRemoteError
from luxrelay.sync import RelaySyncClient

pytestmark = pytest.mark.slow
ORDERS, IDLE, WAIT_S = "/freight/1/orders", "/freight/1/idle", 180


def publish(relay, *payloads, topic=ORDERS):
    with relay.application() as client:
        return [client.publish(topic, each) for each in payloads]


def resolved(relay, *period, topic=ORDERS, timeout_s=WAIT_S, **options):
    with relay.application() as client:
        return client.resolved(topic, *period, timeout_s=timeout_s, **options)


def command(relay, *words):
    token = relay.folder.parent.with_name("shipper") / "app.token"
    return run_command("resolved", *words, "--gateway", relay.gateway, "--token-file", token)


def exchange_marks(*relays):
    """Wait until each has sent a few further marks, and saved those of the others."""
    wait_for(lambda: all(x.link_to(y) in {"live", "self"} for x in relays for y in relays), "links")

    def sent(relay):
        return relay.metrics()["luxrelay_link_marks_total"] / (len(relays) - 1)

    goals = {each: sent(each) + 3 for each in relays}
    wait_for(lambda: all(sent(each) >= goal for each, goal in goals.items()), "marks")


def reasons(found):
    return {(each.source, each.topic, each.reason) for each in found.losses}


def test_every_interface_names_the_holders_and_refuses_a_bad_question(firms):
    (shipper,), _ = firms.found("shipper"), firms.found("carrier")
    firms.start(shipper)
    period = since, until = now_ms(), now_ms() + 3_600_000

    def holders(**options):
        return {each.source for each in resolved(shipper, *period, timeout_s=0, **options).holders}

    assert holders() == holders(topic="/freight/**") == {"carrier", shipper.peer_id}
    assert holders(members=[]) == holders(topic="/shipper/1/own") == {shipper.peer_id}
    assert resolved(shipper, *period, topic="/not/1/carried").resolved_ms is None
    early = resolved(shipper, since - 10**9, until)
    assert (early.state, early.expired, early.known_since_ms <= since) == ("unknown", True, True)
    with pytest.raises(ClientRefusedError, match="'nobody' is not a member"):
        holders(members=["nobody"])
    for wrong in (until, since), (since // 1000, until), ("yesterday", until):
        with pytest.raises(ClientArgumentError):
            resolved(shipper, *wrong)
    with RelaySyncClient(shipper.sync) as client:
        own = topic_namespace("/shipper/1/own")
        found = client.resolved([own], [ORDERS], since_ms=since, until_ms=until)
        assert (found.state, len(found.holders), found.expired) == ("open", 2, False)
        with pytest.raises(SyncRemoteError, match="not a member"):
            client.resolved(members=["nobody"])
    done = command(shipper, ORDERS, "--since", str(since), "--until", str(until))
    assert (done.returncode, "held by carrier" in done.stdout) == (3, True), done.stderr
    assert f"period {utc_text(since)} to {utc_text(until)} UTC" in done.stdout
    assert f"relay {shipper.peer_id} of shipper\n" in done.stdout
    assert f"covers {ORDERS} from carrier\n" in done.stdout
    done = command(shipper, "/freight/**", "--since", "yesterday", "--json")
    assert "wildcard" not in done.stderr
    assert (done.returncode, json.loads(done.stdout)["state"]) == (5, "unknown")


@pytest.mark.long
def test_a_period_waits_for_the_relay_with_the_only_copy_and_survives_restarts(firms):
    (first, second), (carrier,) = firms.found("shipper", 2), firms.found("carrier")
    firms.start(first, second, carrier)
    since, payloads = now_ms(), {b"small", bytes(200_000)}
    first.end(), carrier.end()
    publish(second, *payloads)
    period = since, now_ms()
    second.end()
    first.launch(), firms.start(carrier)  # without its peer, the first does not become ready
    assert resolved(carrier, *period, members=[]).complete
    exchange_marks(first, carrier)
    for relay, holder in (carrier, "shipper"), (first, second.peer_id):
        found = resolved(relay, *period, timeout_s=0)
        assert (found.state, found.holders[0].source) == ("open", holder)
    firms.start(second)
    for relay in carrier, first:
        assert resolved(relay, *period).complete
        assert relay.payloads(ORDERS) == payloads
    exchange_marks(first, second, carrier)
    rows = {x["member"]: x for x in first.get("/v1/status")["consortium"]["relays"]}
    assert min(rows["carrier"][f"{x}_until_ms"] for x in ("received", "delivered")) >= period[1]
    firms.close()
    firms.start(carrier)
    assert (
        command(carrier, ORDERS, "--since", str(since), "--until", str(period[1])).returncode == 0
    )


@pytest.mark.long
@pytest.mark.parametrize(("brief", "reason"), [("shipper", "deleted"), ("carrier", "refused")])
def test_what_expires_during_an_outage_is_a_loss_of_its_topic_alone(firms, brief, reason):
    relays = {name: firms.found(name)[0] for name in ("shipper", "carrier")}
    relays[brief].set("store", ttl_ms=5_000)
    shipper, carrier = relays.values()
    file, limit = carrier.folder / "user.token", ("--topic-prefix", IDLE, "--scope", "read")
    assert carrier.command("node", "token", "new", *limit, "--out", file, "user").returncode == 0
    firms.start(shipper, carrier)
    exchange_marks(shipper, carrier)
    carrier.end()
    since = now_ms()
    publish(shipper, b"order"), publish(shipper, b"secret", topic="/shipper/1/own")
    until = now_ms()
    shipper.end()
    wait_for(lambda: now_ms() > until + 5_000, "the time to live")
    firms.start(shipper, carrier)
    exchange_marks(shipper, carrier)
    found = resolved(carrier, since, until, topic="**")
    assert (found.state, reasons(found)) == ("lost", {("shipper", ORDERS, reason)})
    assert found.expired == (brief == "carrier")
    assert resolved(carrier, since, until, topic=IDLE).complete
    assert resolved(carrier, since, until, members=[]).complete
    assert f"possible loss ({reason}): {ORDERS}" in carrier.command("consortium", "status").stdout
    with Client(connect(carrier.url, file.read_text().strip())) as user:
        assert ORDERS not in str(user.resolved("**", since, until))
        with pytest.raises(ClientRefusedError, match="allows no topic"):
            user.resolved(ORDERS, since, until)


@pytest.mark.long
def test_a_wiped_partner_is_a_loss_and_knows_nothing_of_that_period(firms):
    (shipper,), (carrier,) = firms.found("shipper"), firms.found("carrier")
    firms.start(shipper, carrier)
    exchange_marks(shipper, carrier)
    carrier.end()
    since = now_ms()
    publish(shipper, b"order")
    period = since, now_ms()
    shipper.end()
    shipper.wipe()
    firms.start(shipper, carrier)
    found = resolved(carrier, *period)
    assert (found.state, reasons(found)) == ("lost", {("shipper", "**", "reset")})
    assert resolved(carrier, *period, topic="/carrier/1/own").complete
    assert resolved(shipper, *period).state == "unknown"


@pytest.mark.long
def test_a_payload_that_the_receiver_does_not_keep_is_a_loss(firms):
    (first, second), (carrier,) = firms.found("shipper", 2), firms.found("carrier")
    for each in second, carrier:
        each.set("store", blob_bytes_max=1_000)
    firms.start(first, second, carrier)
    since = now_ms()
    publish(first, bytes(200_000))
    until = now_ms()
    assert ("shipper", ORDERS, "refused") in reasons(resolved(carrier, since, until))
    assert (first.peer_id, ORDERS, "payload") in reasons(resolved(second, since, until))
    assert resolved(first, since, until).complete


@pytest.mark.long
def test_a_frozen_relay_is_away_and_an_idle_one_is_live(firms):
    def links():
        return {x["member"]: x["link"] for x in shipper.get("/v1/status")["consortium"]["relays"]}

    (shipper,), (frozen,), (idle,) = map(firms.found, ("shipper", "frozen", "idle"))
    firms.start(shipper, frozen, idle)
    linked = {"shipper": "self", "frozen": "live", "idle": "live"}
    wait_for(lambda: links() == linked, "the links")
    frozen.send_signal(signal.SIGSTOP)
    try:
        # Three missed pings would show the same, but take 45 s or more.
        wait_for(lambda: links() == linked | {"frozen": "away"}, "the frozen relay's absence", 40)
    finally:
        frozen.send_signal(signal.SIGCONT)
    wait_for(lambda: links() == linked, "the link's return")


@pytest.mark.long
def test_a_lone_relay_reports_a_restore_and_no_restart(firms, tmp_path):
    (shipper,), own = firms.found("shipper"), "/shipper/1/own"
    firms.start(shipper)
    wait_for(lambda: list(shipper.folder.rglob("luxrelay-original")), "the first save")
    shipper.end()
    backup = shutil.copytree(store := shipper.folder / "data" / "store", tmp_path / "backup")
    firms.start(shipper)
    since = now_ms()
    publish(shipper, b"salary", topic=own)
    assert resolved(shipper, *(period := (since, now_ms())), topic=own).complete
    shipper.end(), shutil.rmtree(store), shutil.copytree(backup, store)
    for _ in range(2):
        firms.start(shipper)
        assert reasons(resolved(shipper, *period, topic=own)) == {(shipper.peer_id, "**", "reset")}
        shipper.end()


@pytest.mark.long
def test_a_period_closes_although_a_firms_relays_share_different_topics(firms):
    shippers, (carrier,) = firms.found("shipper", 2), firms.found("carrier")
    for relay, topic in zip(shippers, (ORDERS, IDLE), strict=True):
        relay.set("consortium", share=[topic])
        relay.carry(ORDERS), relay.carry(IDLE)
    firms.start(*shippers, carrier)
    since = now_ms()
    publish(shippers[1], b"order"), publish(shippers[0], b"other", topic=IDLE)
    assert resolved(carrier, since, topic="/freight/**", members=["shipper"]).complete
    assert carrier.payloads(ORDERS) | carrier.payloads(IDLE) == {b"order", b"other"}
    assert [resolved(each, since, since + 1).state for each in shippers] == ["complete", "unknown"]


@pytest.mark.long
def test_an_own_message_counts_although_another_firm_has_used_its_key_since(firms, new_partner):
    (first, second), (carrier,) = firms.found("shipper", 2), firms.found("carrier")
    port, key = new_partner("port"), new_sender()
    carrier.set("store", blob_bytes_max=1_000), second.carry(ORDERS)
    firms.start(first, second, carrier)
    wait_for(lambda: all(x.link_to(carrier) == "live" for x in (first, second)), "the links")
    first.end(), carrier.end()
    header = signed(ORDERS, payload := bytes(2_000), key).header
    with second.client() as client:
        client.publish(
            [Outgoing(header=header.encode(), blob=payload, parent=topic_namespace(ORDERS))]
        )
    port.call(second.address, frame([signed(ORDERS, b"theirs", key, seq=2)]))
    assert second.payloads(ORDERS) == {payload, b"theirs"}
    firms.start(first)
    period = header.timestamp, header.timestamp + 1
    assert resolved(first, *period, members=[]).complete
    second.end()  # so that only the relay which has it at second hand speaks for the firm
    firms.start(carrier)
    assert resolved(carrier, *period, members=["shipper"]).state == "lost"


@pytest.mark.long
def test_a_thousand_idle_topics_cost_one_mark_and_one_write_a_second(firms):
    (shipper,), (carrier,) = firms.found("shipper"), firms.found("carrier")
    firms.start(shipper, carrier)
    since, names = now_ms(), ("luxrelay_link_marks_total", "luxrelay_resolved_writes_total")
    before = shipper.metrics()
    with shipper.application() as client:
        for number in range(1_000):
            client.send(f"/freight/1/{number}", b"once")
        client.flush()
    assert resolved(carrier, since, topic="/freight/**").complete
    after = shipper.metrics()
    assert all(0 < after[x] - before[x] <= (now_ms() - since) / 1000 + 5 for x in names)
