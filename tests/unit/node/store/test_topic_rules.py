"""Times to live and quotas by pattern and prefix, for the topics whose names a store has."""

from dataclasses import replace

import pytest

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig, TimeQuery
from luxrelay.node.store.topic_rules import TopicRule, TopicRules
from luxrelay.node.store.topic_settings import settings_of

NOW, MINUTE = 1_700_000_000_000, 60_000
RULES = TopicRules(
    patterns=(TopicRule("/fleet/**", 20 * MINUTE, 500), TopicRule("/fleet/vans/*", 30 * MINUTE)),
    prefixes=(TopicRule("/", 1 * MINUTE, 1), TopicRule("/fleet/alarms/", 40 * MINUTE, 700)),
    exempt=frozenset({topic_namespace("/fleet/listed")}),
)


def opened(path, *patterns, now_ms=NOW, report=lambda _: None, exempt=()):
    rules = TopicRules(patterns, exempt=frozenset(map(topic_namespace, exempt)))
    config = replace(RelayStoreConfig.small(), topic_rules=rules)
    return RelayStore.open(path, config, now_ms=now_ms, apply_ttl=report)


def put(store, name, count=1, size=1, *, named=True):
    parent = topic_namespace(name)
    store.topic_rows.write({parent: name} if named else {})
    signer = LaneSigner(SigningKey.generate(), parent)
    for number in range(count):
        header = MsgHeader.decode(signer.sign(bytes(size), NOW + number).header)
        message = IncomingMessage(header=header, blob=bytes(size), parent=parent, received_at=NOW)
        store.put_many([message], NOW)
    return header.namespace_id


def minutes_to_live(store):
    found = store.query_time(TimeQuery(), NOW).messages
    return sorted((each.expires_at - NOW) // MINUTE for each in found)


@pytest.mark.parametrize(
    ("name", "minutes", "shared", "quota"),
    [
        ("/fleet/cars/1", 20, True, 500),
        ("/fleet/vans/1", 30, True, 500),
        ("/fleet/alarms/1", 40, False, 700),
        ("/fleet/listed", 20, False, 1),
        ("/other", 25, False, 0),
    ],
)
def test_the_longest_literal_beginning_decides_each_value(name, minutes, shared, quota):
    topic = topic_namespace(name)
    account = RULES.patterns[0].account if shared else None
    for rules in (RULES, TopicRules.decode(RULES.encode())):
        found = settings_of(rules, TopicRule("", 25 * MINUTE), topic, name)
        assert (found.ttl_ms, found.quota_bytes) == (minutes * MINUTE, quota)
        assert found.shared_account == account


@pytest.mark.parametrize("record", [b"", b"[", b"[1, 2, 3]", b'[[["a*", 1, 1]], [], []]'])
def test_a_damaged_record_counts_as_none(record):
    assert TopicRules.decode(record) == TopicRules()


def test_a_changed_time_to_live_reaches_topics_that_were_named_after_the_start(tmp_path):
    with opened(tmp_path, TopicRule("/fleet/*", 60 * MINUTE)) as store:
        put(store, "/fleet/1"), put(store, "/other")
        assert minutes_to_live(store) == [10, 60]
    reports = []
    with opened(tmp_path, TopicRule("/fleet/*", 60 * MINUTE), report=reports.append):
        assert not reports
    for patterns, minutes in (([TopicRule("/fleet/*", 30 * MINUTE)], 30), ([], 10)):
        with opened(tmp_path, *patterns) as store:
            assert minutes_to_live(store) == [10, minutes]


def test_a_message_that_comes_before_its_name_gets_the_longest_time_to_live(tmp_path):
    rules = TopicRule("/fleet/*", 60 * MINUTE), TopicRule("/brief/*", 2 * MINUTE)
    with opened(tmp_path, *rules) as store:
        put(store, "/fleet/1", named=False), put(store, "/other"), put(store, "/brief/1")
        assert minutes_to_live(store) == [2, 10, 60]
        store.topic_rows.write({}, gone=[brief := topic_namespace("/brief/1")])
        assert store.config.ttl_ms_of(brief) == 60 * MINUTE
        assert store.config.ttl_ms_of(brief, "/brief/1") == 2 * MINUTE
        store.topic_rows.write({brief: "/brief/1"})
    with opened(tmp_path, TopicRule("/fleet/*", 30 * MINUTE), rules[1]) as store:
        assert minutes_to_live(store) == [2, 10, 30]


def test_a_table_with_only_an_id_inherits_a_longer_time_once_the_name_is_known(tmp_path):
    rules = TopicRule("/fleet/*", 60 * MINUTE), TopicRule("/brief/*", 2 * MINUTE)
    with opened(tmp_path, *rules, exempt=["/fleet/1", "/brief/1"]) as store:
        put(store, "/fleet/1", named=False), put(store, "/fleet/1"), put(store, "/brief/1")
        assert minutes_to_live(store) == [10, 10, 60]
    for _ in range(2):
        reports = []
        with opened(tmp_path, *rules, exempt=["/fleet/1", "/brief/1"], report=reports.append) as x:
            assert minutes_to_live(x) == [10, 60, 60]
    assert not reports


def test_the_largest_topic_of_a_pattern_is_evicted_from_and_no_other_topic(tmp_path):
    rule = TopicRule("/users/*", quota_bytes=100_000)
    with opened(tmp_path, rule) as store:
        kept = [put(store, "/operator", 20, 10_000), put(store, "/users/quiet", 3, 1_000)]
    with opened(tmp_path, rule) as store:
        floods = [put(store, f"/users/{number}", 40, 1_000) for number in range(5)]
        assert [store.head(each).messages for each in kept] == [20, 3]
        assert sum(store.head(each).size_bytes for each in (kept[1], *floods)) <= 100_000
        assert all(store.head(each).messages for each in floods)
        assert not store.verify()


def test_the_timeline_is_read_in_ranges_without_what_has_expired(tmp_path):
    with opened(tmp_path, TopicRule("/long", 60 * MINUTE)) as store:
        put(store, "/long", 5), put(store, "/short", 5)
        end, later = (NOW + MINUTE).to_bytes(8, "big"), NOW + 20 * MINUTE
        first, reached = store.timeline(b"", end, 4, later)
        rest, last = store.timeline(reached, end, 100, later)
        assert store.timeline(b"", reached, 100, later) == (first, reached)
    assert last == end
    assert [parent for parent, _ in first + rest] == [topic_namespace("/long")] * 5
