"""One end user takes no more than a share of a quota, of the store, and of its lanes."""

import threading
from contextlib import ExitStack
from dataclasses import replace

import pytest

from luxrelay import Client, Group
from luxrelay.bus import Code, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.errors import PublishError
from luxrelay.node.core.access import lane_file
from luxrelay.node.core.access.budgets import UserBudgets
from luxrelay.node.core.access.lane_file import LANES_FILE, UserLaneFile
from luxrelay.node.core.commit.batch import Batch, Origin
from luxrelay.node.store import RelayStoreConfig
from luxrelay.sync import PublishItem

from .conftest import PARENT, TOPIC, TTL_MS, now_ms
from .end_users import Issuer
from .test_consumer_groups import DEAD, PRIVATE, WAIT_S, Relay

QUOTA = 200_000
PART = bytes(5500)
"""Three fit into a tenth of the quota."""
ALL = [TOPIC, DEAD, PRIVATE]
STORE = RelayStoreConfig(cold_store_ttl_ms=TTL_MS, namespace_quota_bytes=QUOTA, namespaces_max=100)


@pytest.fixture
def issuer(tmp_path):
    return Issuer(tmp_path)


@pytest.fixture
def relays(tmp_path, issuer):
    """Makes a relay whose room has a line of somebody else."""
    with ExitStack() as stack:

        def make(store=STORE, **settings):
            relay = Relay(tmp_path / "relay", stack, store, **issuer.settings, **settings)
            relay.publish(b"a line")
            return relay

        yield make


@pytest.fixture
def relay(relays):
    return relays()


def signed(*payloads, topic=TOPIC, signer=None):
    signer = signer or LaneSigner(SigningKey.generate(), topic_namespace(topic))
    return [signer.sign(each, now_ms()) for each in payloads]


def items_of(messages):
    return [PublishItem(header=x.header, blob=x.blob, parent_id=x.parent) for x in messages]


def receipts(relay, messages, user="ben"):
    return relay.stand.client_ingest.publish(items_of(messages), user=user)


def stored(relay, messages, user="ben"):
    return [each.stored for each in receipts(relay, messages, user)]


def fill(relay, token, count=8):
    """Publish with a new key each time until a refusal; return how many were stored, and why."""
    for taken in range(count):
        with Client(relay.stand.address, token(), key=SigningKey.generate()) as client:
            try:
                client.publish(TOPIC, PART)
            except PublishError as error:
                return taken, error
    return count, None


@pytest.mark.parametrize("kind", ["jwt", "stored"])
def test_new_tokens_and_keys_share_a_budget_that_the_refusal_names(relay, issuer, kind):
    def token():
        return issuer.token() if kind == "jwt" else relay.stand.token("publish", "read", topics=ALL)

    taken, error = fill(relay, token)

    assert (taken, error.verdict_code, error.payloads) == (3, Code.RATE_LIMITED, (PART,))
    assert "budget of 20,000 bytes" in error.what
    assert "gateway.user_storage_percent" in error.what
    assert "expire within 6" in error.what
    unit, limit, excess, frees_in_ms = error.budget
    assert (unit, limit, f"needs {excess:,} more" in error.what) == ("bytes", 20_000, True)
    assert TTL_MS - 60_000 < frees_in_ms < TTL_MS + 60_000
    assert fill(relay, lambda: issuer.token("bob"), 1) == (1, None)


def test_the_operator_has_no_budget(relay):
    assert fill(relay, lambda: relay.token, 5) == (5, None)


def test_a_full_share_is_no_limit(relays):
    relay = relays(user_storage_percent=100, user_lanes_percent=100)

    assert all(stored(relay, [each for _ in range(40) for each in signed(PART)]))


def test_a_client_goes_on_in_its_other_topics_and_with_smaller_messages(relay, issuer):
    with Client(relay.stand.address, issuer.token(topics=ALL)) as client:
        for _ in range(5):
            client.send(TOPIC, PART)
            client.send(PRIVATE, b"note")
        with pytest.raises(PublishError, match="budget") as refusal:
            client.flush()
        client.publish(TOPIC, b"short")

        assert list(refusal.value.payloads) == [PART] * 2
        assert len(client.history(PRIVATE)) == 5
        assert max(each.header.seq for each in client.history(TOPIC)) == 4


def test_a_queue_above_the_budget_costs_few_requests_and_loses_nothing_that_fits(
    relay, issuer, monkeypatch
):
    refusals, refusal = [], UserBudgets._refusal
    monkeypatch.setattr(UserBudgets, "_refusal", lambda *x: refusals.append(x) or refusal(*x))
    client = Client(relay.stand.address, issuer.token(topics=ALL))
    client.publish(TOPIC, PART)
    proceed = threading.Event()
    reserve = UserBudgets.reserve
    monkeypatch.setattr(UserBudgets, "reserve", lambda *x: proceed.wait(WAIT_S) and reserve(*x))

    with client:
        for payload in (*[PART] * 20, b"short", *[PART] * 300, b"last"):
            client.send(TOPIC, payload)
        proceed.set()
        with pytest.raises(PublishError, match="budget") as error:
            client.flush()
        own = [(x.header.seq, x.payload) for x in client.history(TOPIC) if x.payload != b"a line"]

    assert own == list(enumerate([PART, PART, PART, b"short", b"last"], 1))
    assert (error.value.verdict_code, error.value.payloads) == (Code.RATE_LIMITED, (PART,) * 318)
    assert len(refusals) == 1


def test_what_follows_a_refusal_in_its_lane_is_refused_too(relay):
    messages = [*signed(PART, PART, PART, PART, b"short"), *signed(b"of another lane")]

    assert stored(relay, messages) == [True, True, True, False, False, True]


def test_repeated_and_refused_messages_cost_nothing(relay):
    signer = LaneSigner(key := SigningKey.generate(), PARENT)
    first = signed(PART, signer=signer)
    for _ in range(5):
        assert stored(relay, first) == [True]
    for number in range(5):
        rival = signed(bytes([number + 1]) * len(PART), signer=LaneSigner(key, PARENT))
        assert receipts(relay, rival)[0].code == Code.CONTENTION

    assert stored(relay, signed(PART, PART, PART, signer=signer)) == [True, True, False]
    assert stored(relay, first) == [True]


def test_requests_under_way_count(relay):
    ingest = relay.stand.client_ingest
    batches = [Batch.from_items(items_of(signed(PART)), user="ben") for _ in range(5)]
    commit = ingest.commit([ingest.check(each) for each in batches])

    assert (commit.origin, len(commit.stored)) == (Origin.CLIENT, 3)


def test_a_user_alone_in_a_topic_keeps_its_newest_messages_until_the_share_of_the_store(relays):
    quotas = {topic_namespace(DEAD): 60_000}
    relay = relays(replace(STORE, max_storage_bytes=1_500_000, namespace_quotas=quotas))
    device = LaneSigner(SigningKey.generate(), topic_namespace(DEAD))

    assert all(stored(relay, signed(PART, signer=device))[0] for _ in range(40))
    last = receipts(relay, signed(*[PART] * 20, topic=PRIVATE))[-1]
    assert "store.max_storage_bytes" in last.reason


@pytest.mark.parametrize("photos", [5, 60], ids=["above the budget", "full topic"])
def test_a_reply_does_not_silence_a_user_who_was_alone(relays, photos):
    relay = relays(replace(STORE, max_storage_bytes=20 * QUOTA))
    pia = LaneSigner(SigningKey.generate(), topic_namespace(DEAD))
    quinn = LaneSigner(SigningKey.generate(), topic_namespace(DEAD))
    assert all(stored(relay, signed(PART, signer=pia), "pia")[0] for _ in range(photos))
    assert stored(relay, signed(b"lovely", signer=quinn), "quinn") == [True]

    assert all(stored(relay, signed(*[bytes(3000)] * 20, signer=pia), "pia"))
    assert stored(relay, signed(b"from a new key", topic=DEAD), "pia") == [True]
    assert stored(relay, signed(PART, signer=pia), "pia") == [False]
    assert relay.stand.store.head(quinn.namespace_id).messages == 1


def test_a_message_above_the_budget_is_refused_for_good(relay):
    (receipt,) = receipts(relay, signed(bytes(QUOTA // 5)))

    assert (receipt.retry_after_ms, "waiting does not help" in receipt.reason) == (0, True)


def test_what_a_lane_has_from_other_relays_counts(relay):
    signer = LaneSigner(SigningKey.generate(), PARENT)
    relay.stand.publish(signed(PART, PART, PART, signer=signer))

    assert stored(relay, signed(PART, signer=signer)) == [False]


def test_a_lane_that_was_filled_elsewhere_is_refused_only_until_it_expires(relay):
    signer = LaneSigner(SigningKey.generate(), PARENT)
    relay.stand.publish(signed(PART, PART, PART, signer=signer))
    (receipt,) = receipts(relay, signed(PART, signer=signer))
    assert "enough of its messages expire" in receipt.reason


def test_a_second_user_with_the_same_key_needs_room_for_the_whole_lane(relay):
    signer = LaneSigner(SigningKey.generate(), PARENT)
    assert all(stored(relay, signed(PART, PART, signer=signer)))
    assert all(stored(relay, signed(PART, PART), "eve"))

    assert stored(relay, signed(b"x", signer=signer), "eve") == [False]


def test_lanes_are_limited_and_open_ones_go_on(relay):
    signer = LaneSigner(SigningKey.generate(), PARENT)
    messages = [*signed(b"x", signer=signer), *(signed(b"x")[0] for _ in range(16))]
    *taken, refused = receipts(relay, messages)

    assert all(each.stored for each in taken)
    assert "budget of 16 lanes" in refused.reason
    assert stored(relay, signed(b"x", signer=signer)) == [True]
    assert stored(relay, signed(b"x"), "ann") == [True]


def test_a_restart_and_a_crowd_do_not_renew_a_budget(relay):
    assert all(stored(relay, signed(PART, PART, PART)))
    for number in range(50):
        assert stored(relay, signed(b"x"), f"visitor {number}") == [True]
    relay.stand.stop()
    with (relay.folder / LANES_FILE).open("ab") as file:
        file.write(b"a torn record")
    relay.start()

    assert stored(relay, signed(PART)) == [False]


def test_expiry_frees_the_budget_the_table_and_the_file(relay, tmp_path, monkeypatch):
    monkeypatch.setattr(lane_file, "SPARE_RECORDS", 4)
    stand, path = relay.stand, tmp_path / "lanes"
    budgets = UserBudgets(stand.store, stand.config, UserLaneFile(path), now_ms)

    def admits(user, *, commit):
        batch = Batch.from_items(items_of(signed(PART, PART)), user=user)
        budgets.reserve(checked := stand.ingest.check(batch, Origin.CLIENT))
        if commit:
            stand.ingest.commit([checked])
        budgets.settle(checked)
        return all(each.accepted for each in checked.verdicts)

    assert all(admits(f"user {number}", commit=True) for number in range(10))
    assert not admits("user 0", commit=False)
    stand.store.expire(now_ms() + 2 * TTL_MS, 0.0)
    assert all(admits("user 0", commit=False) for _ in range(20))

    assert len(budgets) == 0
    assert len(UserLaneFile(path).read()) < 10


def test_in_a_queue_a_user_waits_and_finished_jobs_are_free(relays, eventually):
    relay = relays(replace(STORE, queues=frozenset({PARENT})))
    assert all(stored(relay, signed(PART, PART, PART)))
    (refused,) = receipts(relay, signed(PART))
    assert (refused.code, refused.retry_after_ms) == (Code.RATE_LIMITED, 1000)

    member = relay.member()
    for _ in range(4):
        member.receive(WAIT_S)
        member.ack()

    eventually(lambda: stored(relay, signed(PART)) == [True])


def test_dead_letters_count_for_the_groups_user(relay, issuer, eventually):
    relay.stand.publish(signed(b"a note", topic=PRIVATE))
    relay.publish(*[PART] * 5)
    with Client(relay.stand.address, issuer.token(topics=ALL)) as client:
        member = client.subscribe(TOPIC, group=Group("mine", dead_letters=PRIVATE))
        for _ in range(6):
            member.receive(WAIT_S).reject("no")
        eventually(lambda: relay.status().blocked)

    assert "budget" in relay.status().blocked[0].detail
    assert relay.status().dead_lettered < 5


def test_send_gives_its_own_message_back_with_an_earlier_refusal(relay, issuer, eventually):
    with Client(relay.stand.address, issuer.token()) as client:
        client.send(TOPIC, bytes(QUOTA // 5))
        eventually(lambda: client.stats.refused)
        with pytest.raises(PublishError, match="not queued") as caught:
            client.send(TOPIC, "valid", id="7")
        error = caught.value
        assert (error.withdrawn, error.budget.frees_in_ms, error.topics) == (
            True,
            None,
            (TOPIC,) * 2,
        )
        client.publish(TOPIC, error.payloads[1], **error.options[1])

        assert [each.id for each in client.history(TOPIC) if each.text == "valid"] == ["7"]
