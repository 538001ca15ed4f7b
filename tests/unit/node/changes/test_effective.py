"""What a topic keeps under a file and a sequence of commands, and which of them delete."""

from dataclasses import replace
from pathlib import Path

import pytest

from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.bus.changes.change import Change, ChangeSubject, latest
from luxrelay.bus.changes.cut_offs import joined
from luxrelay.node.changes.effective import EffectiveTopics
from luxrelay.node.changes.reductions import StoredTopics
from luxrelay.node.changes.topics import objection, values_of
from luxrelay.node.config.loading import parse_config
from luxrelay.node.store.config import with_names
from luxrelay.node.store.quotas import QuotaAccounts

NOW, HOUR, DAY, MIB = 1_800_000_000_000, 3_600_000, 86_400_000, 2**20
POLICY_HASH = "ab" * 32
FILE = parse_config(
    f"""
    [node]
    data_dir = "data"
    [store]
    ttl_ms = "7d"
    when_full = "refuse"
    [[namespace]]
    content_topic = "/orders"
    [[namespace]]
    content_topic = "/logs/signed"
    policy_hash = "{POLICY_HASH}"
    ttl_ms = "9d"
    [[namespace]]
    pattern = "/logs/**"
    ttl_ms = "1h"
    quota_bytes = "1MiB"
    when_full = "evict"
    """,
    source="relay.toml",
    base=Path("/nowhere"),
)


class Operator:
    """Makes changes as the commands do, a minute apart, each in force before the next."""

    def __init__(self):
        self.changes, self.now_ms, self.followed = [], NOW, set()
        self.file = FILE

    def topics(self, *more):
        return EffectiveTopics(self.file, [*self.changes, *more], self.followed.__contains__)

    def change(self, name, **values):
        self.now_ms += 60_000
        subject = ChangeSubject.of_topics(name)
        own = values_of(FILE, self.changes).get(subject, {})
        kept = {"carried": True, "cut_offs": [], "origin": "own"}
        kept |= {key: own[key] for key in ("cut_offs", "deleted_ms") if key in own}
        newest = latest([each for each in self.changes if each.subject == subject]).values()
        replaces = tuple(each.digest for rivals in newest for each in rivals)
        change = Change(
            subject=subject, values=kept | values, replaces=replaces, time_ms=self.now_ms
        )
        new = self.topics().cut_offs_for(change, self.topics(change), [], self.now_ms)
        cut_offs = joined(kept["cut_offs"], (each.to_json() for each in new))
        return replace(change, values={**change.values, "cut_offs": cut_offs})

    def set(self, name, **values):
        self.changes.append(change := self.change(name, **values))
        assert objection(change, "devnet") == ""
        return self.now_ms

    def delete(self, name):
        return self.set(name, carried=False, deleted_ms=self.now_ms + 60_000)

    def loses(self, stored, name, **values):
        """Return what a change would take from a topic of 2 MiB."""
        topic = topic_namespace(stored)
        store = StoredTopics({topic: 2 * MIB}, {}, {topic: stored})
        after = self.topics(self.change(name, **values))
        return " ".join(each.how for each in store.reductions(self.topics(), after, self.now_ms))

    def in_store(self, name):
        """Return the time to live, the quota, whether it evicts and the account, as enforced."""
        topic = topic_namespace(name)
        config, _ = with_names(self.topics().store, lambda: {topic: name})
        quotas = QuotaAccounts(config)
        account = quotas.account_of(topic, topic)
        found = config.ttl_ms_of(topic), quotas.quota(account), config.evicts(account), account
        asked = self.topics().settings(name)
        assert found == (
            asked.ttl_ms,
            asked.quota_bytes,
            asked.evicts,
            asked.shared_account or topic,
        )
        return found


@pytest.fixture
def operator():
    return Operator()


@pytest.mark.parametrize("name", ["/logs/web", "/logs/web/**"])
def test_one_value_of_its_own_leaves_the_others_to_the_pattern(operator, name):
    topic = name.replace("**", "a")
    _, *others = operator.in_store(topic)
    operator.set(name, ttl_ms=30 * DAY)
    assert operator.in_store(topic) == (30 * DAY, *others)
    operator.set(name, quota_bytes=5 * MIB)
    assert operator.in_store(topic)[:3] == (30 * DAY, 5 * MIB, True)


def test_a_topic_follows_later_changes_of_its_pattern(operator):
    operator.set("/logs/web", packs=False)
    operator.set("/logs/**", ttl_ms=2 * HOUR, quota_bytes=3 * MIB, when_full="refuse")
    assert operator.in_store("/logs/web")[:3] == (2 * HOUR, 3 * MIB, False)


def test_a_change_of_0_9_0_keeps_the_quota_that_it_gave(operator):
    subject = ChangeSubject.of_topics("/logs/web")
    operator.changes.append(Change(subject=subject, values={"carried": True, "packs": False}))
    ttl_ms, quota_bytes, evicts, _ = operator.in_store("/logs/web")
    assert (ttl_ms, evicts) == (HOUR, True)
    assert quota_bytes == operator.topics().store.default_quota_bytes()


@pytest.mark.parametrize("name", ["/logs/audit/a", "/logs/audit/**", "/logs/*/a"])
def test_what_is_set_to_refuse_never_evicts_under_a_wider_quota(operator, name):
    operator.set(name, when_full="refuse")
    assert operator.in_store("/logs/audit/a")[:3] == (HOUR, MIB, False)
    assert operator.in_store("/logs/web")[2]


def test_a_queue_counts_its_room_alone_and_does_not_inherit_eviction(operator):
    operator.set("/logs/jobs", queue_groups=["a"])
    assert operator.in_store("/logs/jobs") == (HOUR, MIB, False, topic_namespace("/logs/jobs"))


@pytest.mark.parametrize("jobs", ["/orders", "/logs/jobs"])
def test_dead_letters_stay_at_least_as_long_as_their_jobs(operator, jobs):
    letters = f"{jobs}/dead-letters"
    if jobs == "/orders":
        operator.set(letters, ttl_ms=DAY)
    operator.set(jobs, ttl_ms=30 * DAY)
    assert operator.in_store(letters)[0] == 30 * DAY
    assert "30d" in operator.loses(letters, jobs, ttl_ms=2 * DAY)
    operator.set(letters, ttl_ms=40 * DAY)
    assert operator.in_store(letters)[0] == 40 * DAY


@pytest.mark.parametrize("values", [{"queue_groups": ["a"]}, {"when_full": "refuse"}])
def test_a_pattern_does_not_evict_the_dead_letters_of_jobs_that_it_spares(operator, values):
    letters = "/logs/jobs/dead-letters"
    assert operator.in_store(letters) == operator.in_store("/logs/web")
    operator.set("/logs/jobs", **values)
    assert operator.in_store(letters) == (HOUR, MIB, False, topic_namespace(letters))
    assert "evicts" in operator.loses(letters, "/logs/jobs", **dict.fromkeys(values))
    operator.set(letters, when_full="evict")
    assert operator.in_store(letters) == operator.in_store("/logs/web")


def test_the_dead_letters_of_a_pattern_that_refuses_share_its_quota(operator):
    operator.set("/logs/jobs/*", when_full="refuse", quota_bytes=2 * MIB)
    assert operator.in_store("/logs/jobs/1/dead-letters") == operator.in_store("/logs/jobs/2")


def test_a_deleted_topic_of_a_pattern_keeps_only_its_policy(operator):
    operator.delete("/logs/signed")
    (entry,) = (x for x in operator.topics().config.namespaces if x.content_topic == "/logs/signed")
    assert entry.policy_hash.hex() == POLICY_HASH
    assert operator.in_store("/logs/signed") == operator.in_store("/logs/web")
    operator.delete("/logs/**")
    assert operator.topics().is_gone("/logs/signed")


@pytest.mark.parametrize(
    ("before", "after", "words"),
    [
        ({"queue_groups": ["a"]}, {"quota_bytes": MIB}, "a full queue deletes"),
        ({"queue_groups": ["a", "b"]}, {"queue_groups": ["a"]}, "what a has finished"),
        ({"queue_groups": ["a"]}, {"queue_groups": ["a", "b"]}, ""),
        ({"queue_groups": ["a"]}, {"queue_groups": []}, ""),
        ({}, {"queue_groups": ["a"]}, "a full queue deletes"),
        ({}, {"quota_bytes": MIB}, ""),
        ({}, {"when_full": "evict"}, "evicts"),
        ({"when_full": "evict"}, {"quota_bytes": MIB}, "evicts the oldest above 1MiB"),
        ({"when_full": "evict"}, {"quota_bytes": 2**40}, ""),
        ({"ttl_ms": 9 * DAY}, {"ttl_ms": None}, "keeps them 7d, not 9d"),
        ({"ttl_ms": HOUR, "shortened": True}, {"ttl_ms": DAY}, ""),
        ({}, {"carried": False, "deleted_ms": NOW}, "deleted"),
        ({}, {"deleted_ms": NOW}, "deleted"),
    ],
)
def test_a_change_deletes_if_the_topic_keeps_less_after_it(operator, before, after, words):
    operator.set("/orders", **before)
    found = operator.loses("/orders", "/orders", **after)
    assert words in found
    assert bool(words) == bool(found)


def test_a_cut_off_that_ends_unexpired_messages_counts_as_deleting(operator):
    change = operator.change("/orders")
    cut_off = {"topics": "/orders", "untilMs": NOW, "withTables": False, "spared": []}
    after = operator.topics(replace(change, values={**change.values, "cut_offs": [cut_off]}))
    topic = topic_namespace("/orders")
    assert StoredTopics({topic: 1}, {}, {}).reductions(operator.topics(), after, NOW)


def test_a_topic_that_is_made_again_begins_after_all_that_it_had(operator):
    operator.delete("/orders")
    assert operator.topics().is_gone("/orders")
    made_ms = operator.set("/orders")
    operator.set("/orders", ttl_ms=90 * DAY)
    assert operator.topics().cut_off("/orders") == (made_ms, made_ms)


@pytest.mark.parametrize("carrier", ["/logs/web", "/logs/*", "/logs/**", "/**"])
def test_whatever_carries_a_deleted_patterns_topic_again_keeps_it_empty(operator, carrier):
    operator.set("/logs/own", ttl_ms=DAY)
    operator.set("/logs/kept/*", ttl_ms=DAY)
    operator.delete("/logs/**")
    made_ms = operator.set(carrier)
    assert operator.topics().cut_off("/logs/web") == (made_ms, made_ms)
    for spared in "/logs/own", "/logs/kept/a", "/logs/signed", "/orders":
        assert operator.topics().cut_off(spared) == (0, 0)


def test_what_a_patterns_deletion_has_spared_stays_when_its_carrier_goes(operator):
    operator.set("/logs/kept/*")
    operator.delete("/logs/**")
    operator.set("/logs/**")
    assert "deleted" not in operator.loses(
        "/logs/kept/a", "/logs/kept/*", carried=False, deleted_ms=operator.now_ms
    )


def test_a_patterns_deletion_spares_what_this_relay_follows(operator):
    operator.followed.add(topic_namespace("/logs/web"))
    deleted_ms = operator.delete("/logs/**")
    assert operator.topics().cut_off("/logs/web") == (0, 0)
    assert operator.topics().cut_off("/logs/other") == (deleted_ms, deleted_ms)


def test_a_longer_retention_keeps_the_cut_off_of_a_shortened_one_for_the_log_only(operator):
    operator.set("/logs/audit", ttl_ms=90 * DAY)
    operator.set("/logs/web", packs=False)
    operator.set("/logs/**", ttl_ms=1000, shortened=True)
    longer_ms = operator.set("/logs/**", ttl_ms=30 * DAY, shortened=False)
    operator.set("/logs/audit", ttl_ms=None)
    operator.set("/logs/**", quota_bytes=2 * MIB)
    cut_off = operator.topics().cut_off
    assert cut_off("/logs/web") == cut_off("/logs/other") == (longer_ms - 1000, 0)
    assert cut_off("/logs/audit") == cut_off("/logs/signed") == (0, 0)


def test_a_shortened_retention_ends_only_what_had_expired_at_its_date(operator):
    set_ms = operator.set("/logs/**", ttl_ms=1000, shortened=True)
    ended_ms = operator.topics().ended_ms
    assert ended_ms("/logs/web", set_ms + DAY) == set_ms - 1000
    assert ended_ms("/logs/web", set_ms - DAY) == set_ms - DAY - 1000  # the operator's clock is off
    assert ended_ms("/logs/signed", set_ms) == 0


def test_a_topic_that_leaves_a_shortened_pattern_takes_the_cut_off_along(operator):
    operator.set("/logs/**", ttl_ms=1000, shortened=True)
    longer_ms = operator.set("/logs/web", ttl_ms=DAY)
    assert operator.topics().cut_off("/logs/web") == (longer_ms - 1000, 0)


def test_only_a_signed_retention_leaves_a_cut_off_when_it_is_lengthened(operator):
    operator.set("/logs/**", ttl_ms=DAY)  # the file has an hour
    assert operator.topics().cut_off("/logs/web") == (0, 0)
    longer_ms = operator.set("/logs/**", ttl_ms=30 * DAY)
    assert operator.topics().cut_off("/logs/web") == (longer_ms - DAY, 0)


def test_a_longer_retention_may_still_fetch_what_a_partner_has_kept(operator):
    operator.file = replace(FILE, consortium=replace(FILE.consortium, share=("/logs/eu/*",)))
    operator.set("/logs/**", ttl_ms=DAY)
    operator.set("/logs/**", ttl_ms=30 * DAY)
    assert operator.topics().cut_off("/logs/eu/web") == (0, 0)
    assert operator.topics().cut_off("/logs/us/web").log_ms


@pytest.mark.parametrize("had_table", [False, True])
def test_a_longer_retention_brings_no_expired_value_into_a_table(operator, had_table):
    operator.set("/logs/web", ttl_ms=DAY, keep_latest=had_table)
    longer_ms = operator.set("/logs/web", ttl_ms=30 * DAY, keep_latest=True)
    assert operator.topics().cut_off("/logs/web") == (longer_ms - DAY, 0)


@pytest.mark.parametrize("name", ["/logs/web", "/logs/**"])
def test_a_deletion_that_is_withdrawn_or_has_a_rival_sets_no_cut_off(operator, name):
    deletion = operator.change(name, carried=False, deleted_ms=NOW)
    rival = operator.change(name, packs=True)
    assert operator.topics(deletion).cut_off("/logs/web") == (NOW, NOW)
    for other in rival, replace(rival, replaces=(deletion.digest,)):
        assert operator.topics(deletion, other).cut_off("/logs/web") == (0, 0)


def test_the_deletion_of_a_pattern_by_0_9_0_lasts_through_later_changes(operator):
    operator.set("/logs/**", packs=True)
    for carried in False, True:
        replaces = tuple(each.digest for each in operator.changes)
        values = {"carried": carried, "deleted_ms": NOW}
        subject = ChangeSubject.of_topics("/logs/**")
        operator.changes.append(Change(subject=subject, values=values, replaces=replaces))
    assert operator.topics().cut_off("/logs/signed") == (0, 0)
    operator.set("/logs/web", packs=False)
    operator.set("/logs/**", packs=False)
    cut_off = operator.topics().cut_off
    assert cut_off("/logs/web") == cut_off("/logs/other") == (NOW, NOW)


def test_the_values_that_0_9_0_does_not_know_are_signed_outside_values(operator):
    change = operator.change("/logs/**", carried=False, deleted_ms=NOW).signed(
        SigningKey.generate()
    )
    assert "cut_offs" not in change.line
    assert Change.parse(change.line) == change
    assert Change.parse(change.line).is_genuine()
    assert not replace(change, values={**change.values, "cut_offs": []}).is_genuine()


@pytest.mark.parametrize(
    "values",
    [
        {"origin": ["own"]},
        {"shortened": 1},
        {"cut_offs": None},
        {"cut_offs": [{"topics": "/a"}]},
        {"cut_offs": [{"topics": "/**/a", "untilMs": 1, "withTables": True, "spared": []}]},
    ],
)
def test_a_malformed_value_is_refused(values):
    change = Change(subject=ChangeSubject.of_topics("/a"), values={"carried": True, **values})
    assert next(iter(values)) in objection(change, "devnet")
