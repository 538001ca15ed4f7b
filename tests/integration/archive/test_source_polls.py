"""What a survey learns of forgotten lanes and deleted payloads, and what it costs a relay."""

from collections import Counter
from dataclasses import replace

import pytest
from bare_relay import bare_relay, lane_of, rivals

from luxrelay.bus import topic_namespace
from luxrelay.bus.erasure.orders import Order, OrderScope
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.store import RelayStoreConfig, forgotten_list, layout
from luxrelay.node.store.horizons import KnownLoss
from luxrelay.node.store.topic_rules import TopicRule, TopicRules
from luxrelay.node.sync import horizon_answers
from luxrelay.spark.source.options import SourceOptions
from luxrelay.spark.source.relays.contests import Contests
from luxrelay.spark.source.relays.pacing import INTERVAL_MAX_S, IdlePace
from luxrelay.spark.source.relays.survey import Surveyor
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.rpc import recalled_lanes

TTL_MS = 600_000
CONFIG = RelayStoreConfig(cold_store_ttl_ms=TTL_MS, namespaces_max=9)
"""With so few lanes, no head stays listed after its horizon."""
A, B, OTHER = "/fleet/a", "/fleet/b", "/other/c"
NAMED, PATTERN = {"subscribe": f"{A},{B}"}, {"subscribePattern": "/fleet/*"}
LANES = {"namespaces": f"{lane_of(A).hex()},{lane_of(B).hex()}"}
selections = pytest.mark.parametrize("selection", [NAMED, PATTERN, LANES], ids=[*"npl"])


@pytest.fixture
def relay(tmp_path):
    with bare_relay(tmp_path, CONFIG) as made:
        yield made


def surveyor_of(relay, selection):
    return Surveyor(SourceOptions.parse({"relays": relay.address} | selection))


def come_and_go(relay, *topics, seq=1, **more):
    """Return a time before the arrival of messages whose lanes the relay has forgotten."""
    before_ms = relay.now_ms
    relay.publish(topics, seq, **more)
    relay.wait(2 * TTL_MS)
    return before_ms


def recalled(surveyor, since_ms):
    """Return the topics of the forgotten lanes, and whether others may have gone too."""
    surveyor.recall(since_ms)
    surveyor.survey()
    (horizon,) = surveyor.horizons.values()
    return sorted(x.topic for x in horizon.last_forgotten), horizon.forgotten_ms > since_ms


@selections
def test_an_idle_survey_is_one_call_beside_a_busy_topic(relay, selection):
    relay.publish([A, B, OTHER], 1)
    surveyor = surveyor_of(relay, selection)
    contests = Contests(surveyor.options)
    first = surveyor.survey()
    contests.poll(first.heads, first.versions)
    before, clients = relay.server.stats(), set()
    for seq in range(2, 7):
        relay.publish([OTHER], seq)
        assert surveyor.survey() is first
        assert contests.poll(first.heads, first.versions) == [relay.address]
        clients.add(surveyor._listings[relay.address]._connection._client)
    after = relay.server.stats()
    assert Counter(after.requests) - Counter(before.requests) == {("ListChangedHeads", "OK"): 5}
    assert (after.heads_sent, len(clients), None in clients) == (before.heads_sent, 1, False)

    winner, loser = rivals(lane_of(A), 2)
    for payload, contested in ((winner, 0), (loser, 1)):
        relay.publish([A], 2, payload=payload)
        survey = surveyor.survey()
        contests.poll(survey.heads, survey.versions)
        assert (survey.reach[lane_of(A).hex()].last, len([*contests])) == (2, contested)

    relay.reopen()
    assert surveyor.survey().reach == survey.reach


@selections
def test_forgotten_lanes_are_recalled_and_leave_the_heads(relay, selection, monkeypatch):
    monkeypatch.setattr(horizon_answers, "_LANES_MAX", 1)
    monkeypatch.setattr(forgotten_list, "SCANNED_MAX", 1)
    surveyor, created_ms = surveyor_of(relay, selection), relay.now_ms
    first_ms = come_and_go(relay, A, OTHER)
    second_ms = relay.now_ms
    relay.publish([B], 1)
    assert recalled(surveyor, second_ms) == ([], False)

    relay.wait(2 * TTL_MS)
    assert recalled(surveyor, second_ms) == ([B], False)
    assert surveyor.recall(first_ms)
    assert recalled(surveyor, first_ms) == ([A, B], False)
    assert not surveyor.recall(first_ms)
    horizon = surveyor.horizons[relay.address]
    assert {x.horizon_ms for x in horizon.last_forgotten} == {relay.now_ms - 3 * TTL_MS // 2}
    assert horizon.store_since_ms == created_ms
    assert bool(surveyor.last.reach) == (selection is LANES)
    assert recalled(surveyor, second_ms) == ([B], False)


def test_a_reader_that_recalls_nothing_gets_the_whole_mark(relay):
    since_ms = come_and_go(relay, A)
    surveyor = surveyor_of(relay, PATTERN)
    surveyor.survey()
    assert surveyor.horizon.forgotten_ms == since_ms + 1


def test_only_a_pattern_cannot_account_for_a_topic_without_a_name(relay):
    since_ms = come_and_go(relay, A, named=False)
    assert recalled(surveyor_of(relay, PATTERN), since_ms) == ([], True)
    assert recalled(surveyor_of(relay, NAMED), since_ms) == ([""], False)
    assert recalled(surveyor_of(relay, {}), since_ms) == ([""], False)


def test_a_peers_mark_counts_although_the_relays_own_is_later(relay):
    since_ms = come_and_go(relay, OTHER)
    come_and_go(relay, A)
    relay.store._horizons.hear({topic_namespace(A)[:2]: since_ms + 1}, {}, KnownLoss())
    assert recalled(surveyor_of(relay, NAMED), since_ms) == ([A], True)


def test_the_mark_covers_what_is_beyond_the_limit_of_the_store_or_the_reader(tmp_path, monkeypatch):
    with bare_relay(tmp_path, replace(CONFIG, forgotten_max=2)) as relay:
        times = [come_and_go(relay, x, seq=seq) for seq, x in enumerate((A, B, B), 1)]
        assert recalled(surveyor_of(relay, PATTERN), times[0]) == ([B, B], True)
        assert recalled(surveyor_of(relay, PATTERN), times[1]) == ([B, B], False)
        assert len([*relay.store._database.keys(layout.FORGOTTEN_LIST, b"g", b"h")]) == 1

        monkeypatch.setattr(horizon_answers, "_LANES_MAX", 1)
        monkeypatch.setattr(recalled_lanes, "RECALLED_MAX", 1)
        surveyor = surveyor_of(relay, PATTERN)
        assert [recalled(surveyor, times[1]) for _ in range(2)] == [([B], True)] * 2
        assert recalled(surveyor, times[2]) == ([B], False)


def test_the_list_outlasts_a_restart_and_begins_again_after_an_earlier_release(relay):
    surveyor, first_ms = surveyor_of(relay, PATTERN), come_and_go(relay, A)
    relay.publish([OTHER], 1)  # so that the restart follows no long silence
    relay.reopen()
    assert recalled(surveyor, first_ms) == ([A], False)

    relay.store._database.drop(layout.FORGOTTEN_LIST)  # as an earlier release does
    relay.reopen()
    second_ms = come_and_go(relay, B)
    assert recalled(surveyor, first_ms) == ([B], True)
    assert recalled(surveyor, second_ms) == ([B], False)
    assert surveyor.horizons[relay.address].store_since_ms == 0

    relay.reopen(wiped=True)
    assert recalled(surveyor, second_ms) == ([], True)
    assert surveyor.horizons[relay.address].store_since_ms == relay.now_ms


def test_a_restored_store_is_whole_only_from_its_opening(relay, tmp_path):
    come_and_go(relay, A)
    (tmp_path / "luxrelay-original").write_text("the identity of another file")
    relay.reopen()
    assert relay.store._horizons.forgotten.store_since_ms == relay.now_ms


@pytest.mark.parametrize("is_forgotten", [True, False])
def test_the_name_of_an_erased_topic_is_not_kept(relay, is_forgotten):
    since_ms = relay.now_ms
    relay.publish([A], 1)
    relay.wait(2 * TTL_MS * is_forgotten)
    orders = [Order(OrderScope.TOPIC, topic_namespace(A), relay.now_ms)]
    relay.store.eraser.enforce(orders)
    relay.store.eraser.sweep(orders)
    relay.wait(2 * TTL_MS)
    assert recalled(surveyor_of(relay, PATTERN), since_ms) == ([], True)
    assert set(recalled(surveyor_of(relay, NAMED), since_ms)[0]) == {""}


def test_each_topic_has_the_horizon_of_its_own_retention(tmp_path):
    rules = TopicRules((TopicRule("/fleet/*"), TopicRule("/other/**", 100 * TTL_MS)))
    with bare_relay(tmp_path, replace(CONFIG, topic_rules=rules)) as relay:
        since_ms = come_and_go(relay, B)
        relay.publish([A], 1)
        pattern, every = surveyor_of(relay, PATTERN), surveyor_of(relay, {})
        for _ in range(2):
            assert recalled(pattern, since_ms) == recalled(every, since_ms) == ([B], False)
            own_ms = relay.now_ms - 3 * TTL_MS // 2
            assert pattern.horizons[relay.address][1::5] == (own_ms, {})
            horizon = every.horizons[relay.address]
            assert horizon.topics == dict.fromkeys(map(topic_namespace, (A, B)), own_ms)
            assert horizon.horizon_ms < own_ms
            relay.wait(1_000)


@pytest.mark.parametrize(
    ("pattern", "ttl_ms"),
    [("/logs/*", 30), ("/logs/web/*", 3), ("/logs/audit", 30), ("/**", 70), ("x/*", 10)],
)
def test_a_pattern_has_the_longest_retention_of_the_rules_that_can_apply(pattern, ttl_ms):
    rules = TopicRules(
        (TopicRule("/**", 70), TopicRule("/logs/**", 3)), (TopicRule("/logs/a", 30),)
    )
    assert rules.longest_ttl_ms_of(TopicPattern.parse(pattern), 10) == ttl_ms


def test_a_page_tells_a_deleted_payload_from_one_that_never_came(tmp_path):
    config = replace(CONFIG, blob_ttl_ms=1_000)
    with bare_relay(tmp_path, config) as relay, RelaySyncClient(relay.address) as client:
        relay.put(lane := lane_of(A), 1)
        relay.put(lane, 2, bare=True)
        relay.wait(2_000)
        relay.put(lane, 3)
        relay.reopen()
        found = [(x.blob, x.blob_deleted) for x in client.sync_page(lane, 0, 0).messages]
        assert found == [(b"", True), (b"", False), (b"hello", False)]


def test_an_idle_stream_slows_down_and_rows_end_its_pauses():
    pace, now, times = IdlePace(), 0.0, []
    while now < 60:
        now += pace.pause_s(now) + 0.01
        pace.planned(now, has_rows=False)
        times.append(now)
    assert len(times) < 60 / INTERVAL_MAX_S + 25
    assert pace.pause_s(now) == pytest.approx(INTERVAL_MAX_S)
    assert pace.pause_s(now + 1) == 0
    pace.planned(now, has_rows=True)
    assert pace.pause_s(now) == 0
