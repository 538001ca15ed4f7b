"""What a partner sends, says or leaves undone, and what an honest relay makes of it."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace
from types import SimpleNamespace

import pytest
from mock_partner import MockPartner, peer_of
from partner_lies import (
    empty_promises,
    false_loss,
    frame,
    new_sender,
    now_ms,
    send_every_way,
    signed,
)
from tests.history.firms import SHARED, Firms, allowing
from tests.history.relays import wait_for

from luxrelay.bus import topic_namespace
from luxrelay.bus.policy import default_policy
from luxrelay.client import PublisherConfig
from luxrelay.errors import ReplicationError
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.wire import Kind
from luxrelay.node.mesh.catch_up.behind import LASTING_MS

pytestmark = pytest.mark.slow
ORDERS, CONTRACTS = "/freight/1/orders", "/freight/1/contracts"
OWNER, STAYS, LEFT = (new_sender() for _ in range(3))
MINUTE_MS = 60_000
FIRST = allowing(CONTRACTS, OWNER, STAYS, LEFT, age_ms=20 * MINUTE_MS)
SECOND = allowing(CONTRACTS, OWNER, STAYS, version=2, age_ms=10 * MINUTE_MS)


@pytest.fixture(scope="module")
def scene(tmp_path_factory):
    """Two firms, and two partners whose clocks are an hour ahead and who never end a comparison."""
    with ExitStack() as stack:
        folder = tmp_path_factory.mktemp("lies")
        firms = stack.enter_context(closing(Firms(folder, (SHARED, "/customs/**"))))
        private = "/internal/**", "/customs/**"
        (shipper,) = firms.found("shipper", private=private, share=(SHARED, "/offers/**"))
        (carrier,) = firms.found("carrier")
        liar, other = mocks = [stack.enter_context(closing(MockPartner(n))) for n in (1, 2)]
        for number, mock in enumerate(mocks):
            mock.clock_shift_ms, mock.ends_comparisons = 60 * MINUTE_MS, False
            firms.steward("add", f"liar-{number}", mock.address)
        shipper.carry(CONTRACTS, FIRST, SECOND)
        carrier.carry(CONTRACTS, FIRST, SECOND)
        firms.start(shipper, carrier)
        yield SimpleNamespace(shipper=shipper, carrier=carrier, liar=liar, other=other)


def contract(key, policy, age_ms=0):
    named = policy.policy if policy else default_policy(topic_namespace(CONTRACTS))
    return signed(
        CONTRACTS, b"lie", key, policy_hash=named.policy_hash, timestamp=now_ms() - age_ms
    )


def with_another_signature():
    message = signed(ORDERS, b"lie")
    return message._replace(header=replace(message.header, seq=2))


LIES = {
    "a private topic": lambda: signed("/shipper/1/own", b"lie"),
    "a private pattern": lambda: signed("/internal/1/minutes", b"lie"),
    "a topic that the roster alone shares": lambda: signed("/customs/1/declarations", b"lie"),
    "a topic that the firm alone shares": lambda: signed("/offers/1/prices", b"lie"),
    "a dead letter": lambda: signed(f"{ORDERS}/dead-letters", b"lie"),
    "a private lane under a shared name": lambda: signed("/shipper/1/own", b"lie")._replace(
        topic=ORDERS
    ),
    "a private topic as a lane": lambda: signed(
        ORDERS, b"lie", namespace_id=topic_namespace("/shipper/1/own")
    ),
    "a false signature": with_another_signature,
    "another payload": lambda: signed(ORDERS, b"die")._replace(payload=b"lie"),
    "a date in the future": lambda: signed(ORDERS, b"lie", timestamp=now_ms() + 60 * MINUTE_MS),
    "a sender that no version lists": lambda: contract(new_sender(), SECOND),
    "a removed sender": lambda: contract(LEFT, FIRST),
    "a removed sender, backdated": lambda: contract(LEFT, FIRST, 15 * MINUTE_MS),
    "a date before the first policy": lambda: contract(new_sender(), None, 30 * MINUTE_MS),
}


@pytest.mark.parametrize("lie", LIES)
def test_a_message_that_a_partner_may_not_send_is_not_stored(scene, lie):
    relay, message = scene.shipper, LIES[lie]()
    send_every_way(scene.liar, relay.address, [message])
    with relay.client() as client:
        assert client.head(message.header.namespace_id).latest_seq == 0
    assert b"lie" not in relay.payloads(message.topic)


@pytest.mark.parametrize("kind", [Kind.COMMIT, Kind.LIVE, Kind.HISTORY], ids=lambda x: x.name)
def test_what_it_withholds_from_one_firm_comes_through_another(scene, kind):
    """These differ from the lies above in nothing but the lie."""
    word, age_ms = kind.name.encode(), 5 * MINUTE_MS * (kind is Kind.HISTORY)
    fields = {"policy_hash": SECOND.policy.policy_hash, "seq": int(kind)}
    messages = [
        signed(ORDERS, word * 20_000, timestamp=now_ms() - age_ms),
        signed(CONTRACTS, word, STAYS, **fields),
    ]
    scene.liar.call(scene.shipper.address, frame(messages, kind))
    for each in messages:
        wait_for(lambda x=each: x.payload in scene.carrier.payloads(x.topic), "the arrival")


def test_firms_that_are_sent_different_messages_for_one_slot_agree(scene):
    topic, key = "/freight/1/two-faces", new_sender()
    for relay in (relays := (scene.shipper, scene.carrier)):
        scene.liar.call(relay.address, frame([signed(topic, relay.name.encode(), key)]))
    wait_for(lambda: relays[0].payloads(topic) == relays[1].payloads(topic) != set(), "agreement")


def test_it_cannot_become_the_owner_of_an_open_topic(scene):
    topic, relay, owner = "/freight/1/open", scene.shipper, new_sender()
    policy = allowing(topic, owner, owner, age_ms=5 * MINUTE_MS)
    scene.liar.call(relay.address, wire.encode(Kind.POLICY, [topic.encode(), policy.encode()]))
    with relay.application() as client:
        client.publish(topic, b"still open", timeout_s=30)


def test_its_word_on_losses_counts_for_nothing(scene):
    topic, relay, key, events = "/freight/1/losses", scene.shipper, new_sender(), []
    first, second = (signed(topic, b"%d" % seq, key, seq=seq) for seq in (1, 2))
    scene.liar.call(relay.address, frame([second]))
    scene.liar.call(relay.address, false_loss(topic, first.header.namespace_id, 1))
    assert "are lost" not in str(relay.health())
    scene.liar.call(relay.address, frame([first]))
    with relay.application() as client, client.subscribe(topic, on_event=events.append) as reader:
        assert [reader.receive(60).payload for _ in range(2)] == [b"1", b"2"]
    assert not events


def test_two_partners_with_one_wrong_clock_do_not_outvote_a_relay(scene):
    for relay in (scene.shipper, scene.carrier):
        wait_for(lambda x=relay: scene.other.is_subscribed(x.address), "the link")
        status, problems = relay.health()
        assert (status, [each for each in problems if "clock" in each["check"]]) == (200, [])
        with relay.application() as client:
            client.publish(ORDERS, b"on time", timeout_s=30)


def test_a_promise_that_is_never_kept_delays_no_other_offer(scene):
    """In a cluster, the second offer would wait 20 s for the first peer."""
    relay, message = scene.shipper, signed(ORDERS, b"promised")
    with scene.liar.flooding(relay.address, empty_promises(ORDERS, [message.entry])) as answered:
        wait_for(lambda: answered, "a first promise")
        offer = wire.encode(Kind.OFFER, [message.entry.encode()])
        assert scene.other.call(relay.address, offer, 15) == b"\x01"


def test_a_forged_storage_receipt_does_not_count(scene):
    relay, mock = scene.shipper, scene.other
    mock.forges_receipts = True
    mock.visit(relay.address)
    wait_for(lambda: peer_of(relay.address) in mock.compared, "the link")
    trusted = [relay.peer_id, mock.address.rpartition("/")[2]]
    options = {"replicas": 2, "trusted_relays": trusted, "config": PublisherConfig(wait_s=1)}
    client = relay.application(**options)
    client.send(ORDERS, b"kept once")
    wait_for(lambda: client.stats.retries >= 2 or client.stats.stored, "the relay's answers")
    with pytest.raises(ReplicationError), client:
        client.flush()
    wait_for(lambda: b"kept once" in mock.payloads(), "the copy at the partner")


@pytest.mark.long
def test_an_erased_message_does_not_come_back(scene):
    topic, shipper, carrier = "/freight/1/erased", scene.shipper, scene.carrier
    scene.liar.call(shipper.address, frame([message := signed(topic, b"a secret")]))
    wait_for(lambda: carrier.payloads(topic), "the arrival")
    done = shipper.erase("--message", message.header.content_id.hex())
    assert done.returncode == 0, done.stderr
    assert all(name in done.stdout + done.stderr for name in ("carrier", "liar-0", "liar-1"))
    send_every_way(scene.liar, shipper.address, [message])
    carrier.end()  # after its start it compares everything
    carrier.launch()
    carrier.wait_ready()
    with carrier.application() as client:
        client.publish(topic, b"later")
    wait_for(lambda: shipper.payloads(topic), "the later message")
    assert shipper.payloads(topic) == {b"later"}
    assert carrier.payloads(topic) == {b"a secret", b"later"}


@pytest.mark.long
def test_a_relay_that_demands_fees_takes_no_free_message_of_a_partner(firms, new_partner):
    (strict,), (free,), liar = firms.found("strict"), firms.found("free"), new_partner()
    strict.set("fees", free_tier=False)
    firms.start(strict, free)
    for relay in (strict, free):
        send_every_way(liar, relay.address, [signed(ORDERS, b"free")])
    assert (strict.payloads(ORDERS), free.payloads(ORDERS)) == (set(), {b"free"})


@pytest.mark.long
def test_old_messages_that_it_gives_to_one_relay_leave_the_cluster_healthy(firms, new_partner):
    """They reach the other relay late, as those do that it has missed."""
    (first, second), liar = firms.found("shipper", 2), new_partner()
    liar.ignored.add(peer_of(second.address))
    firms.start(first, second)
    until = time.monotonic() + LASTING_MS / 1000 + 10
    while time.monotonic() < until:
        old = signed(ORDERS, b"old %d" % now_ms(), timestamp=now_ms() - 5 * MINUTE_MS)
        liar.call(first.address, frame([old]))
        wait_for(lambda x=old: x.payload in second.payloads(ORDERS), "the arrival")
        assert "behind-peers" not in [each["check"] for each in second.health()[1]]


def test_a_comparison_ends_although_it_keeps_signing_slots_twice(scene, monkeypatch):
    relay, mock, answer = scene.carrier, scene.other, scene.other._answer_link

    def equivocate():
        key = new_sender()
        for payload in (b"one", b"another"):
            scene.liar.call(relay.address, frame([signed(ORDERS, payload, key)]))

    def answer_after_a_lie(stream, kind, fields):
        if kind is Kind.OFFER and stream.peer == peer_of(relay.address):
            with ThreadPoolExecutor(1) as pool:  # one mock's loop cannot call another
                pool.submit(equivocate).result()
        return answer(stream, kind, fields)

    equivocate()
    monkeypatch.setattr(mock, "_answer_link", answer_after_a_lie)
    mock.visit(relay.address)
    wait_for(lambda: peer_of(relay.address) in mock.compared, "the end of the comparison")
