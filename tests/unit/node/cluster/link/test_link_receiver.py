"""What a relay takes from a link, and for how long it keeps the names."""

from contextlib import ExitStack, closing
from dataclasses import replace
from itertools import compress

import pytest
from tests.support.ingest import IngestPaths, plain_validator

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.bus.policy import default_policy_hash
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.client import LaneSigner
from luxrelay.node.cluster.link import receiver
from luxrelay.node.cluster.link.parts import OwnSelection, StreamParts
from luxrelay.node.cluster.link.peer import LinkPeer
from luxrelay.node.cluster.link.receiver import Receiver
from luxrelay.node.cluster.link.wire import Disposition, Entry, Kind
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.core.membership import PeerMembership
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.core.topics.name_table import NameTable
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.node.store.queues import Releasable
from luxrelay.node.store.topic_rules import TopicRule, TopicRules
from luxrelay.sync.messages import WireMessage

NOW, HOUR = 1_700_000_000_000, 3_600_000
KEY = SigningKey.generate()


class DefaultPolicies(dict):
    def get(self, topic, _=None):
        return frozenset({default_policy_hash(topic)})


class Relay:
    """Keeps the topics of `/fleet/*` for five hours, and others for ten minutes."""

    def __init__(self, stack, path, **limits):
        rules = TopicRules((TopicRule("/fleet/*", 5 * HOUR),))
        config = replace(RelayStoreConfig.small(), topic_rules=rules, **limits)
        self.now = NOW
        self.store = store = stack.enter_context(RelayStore.open(path, config, now_ms=NOW))
        table = NameTable()
        self.names = TopicDirectory(store, table=table)
        hosted = HostedNamespaces(patterns=[TopicPattern.parse("/fleet/*")], names=table)
        judging = ValidatorConfig(
            ttl_ms=store.config.unnamed_ttl_ms(), namespace_ttls=store.config.namespace_ttls
        )
        validator = plain_validator(
            StoreKnowledge(store), DefaultPolicies(), judging, lambda: self.now
        )
        stack.enter_context(closing(validator))
        paths = IngestPaths(store, validator, lambda: self.now, ttl_ms=HOUR, names=self.names)
        self.parts = parts = StreamParts(
            store=store,
            names=self.names,
            hosted=hosted,
            policies=None,
            ingest=paths.ingest,
            own=OwnSelection(hosted, frozenset(), others_whole=True, fetches=True),
            membership=PeerMembership(b"own", [b"peer"]),
            meter=None,
            declined=None,
            resolved=None,
            sign=None,
            arrived=lambda _: None,
            shown=None,
            take_losses=None,
            exchange_policies=None,
            clock_ms=lambda: self.now,
        )
        self.receiver = Receiver(parts, LinkPeer(b"peer"))

    def name(self, *names):
        self.receiver.answer(Kind.NAMES, [each.encode() for each in names])

    def sweep(self, **how):
        self.names.sweep(**how), self.names.sweep(**how)

    def compare(self, messages):
        """Offer messages and send those wanted; return how many, and whether it asks again."""
        entries = [Entry.of(topic_namespace(x), MsgHeader.decode(y.header)) for x, y in messages]
        answer = self.receiver.answer(Kind.OFFER, [each.encode() for each in entries])
        wanted = [each == 1 for each in answer]
        fates = self.receiver.answer(Kind.HISTORY, fields_of(compress(messages, wanted)))
        self.receiver.answer(Kind.COMPARED, [])
        return sum(wanted), Disposition.AGAIN in fates

    def __len__(self):
        return self.store.stats().messages


@pytest.fixture
def relay_with(tmp_path):
    with ExitStack() as stack:
        yield lambda **limits: Relay(stack, tmp_path, **limits)


def fields_of(messages):
    return [each for name, x in messages for each in (name.encode(), x.header, x.blob, x.sidecar)]


def signed(name, at_ms, count=1, size=2):
    """Return the first messages of the lane of `KEY`."""
    signer, blob = LaneSigner(KEY, topic_namespace(name)), bytes(size)
    headers = [signer.sign(blob, at_ms + number).header for number in range(count)]
    return [(name, WireMessage(header=each, blob=blob)) for each in headers]


def test_a_message_is_judged_by_its_name_however_long_ago_that_came(relay_with):
    relay = relay_with()
    relay.name("/fleet/1", "/fleet/2")
    relay.sweep()
    assert not len(relay.names)
    relay.compare(signed("/fleet/1", NOW - 4 * HOUR) + signed("/fleet/2", NOW - 6 * HOUR))
    assert (len(relay), list(relay.store.topic_rows.read().values())) == (1, ["/fleet/1"])


def test_a_job_that_was_finished_before_it_came_is_asked_for_once_for_the_seals(relay_with):
    relay = relay_with(queues=frozenset({topic_namespace("/fleet/1")}))
    relay.store._seals.record_from(0)
    jobs = signed("/fleet/1", NOW, 3)
    relay.compare(jobs[::2])
    relay.store.queues.released = lambda *_: Releasable(elsewhere=[(2, 2)], settled_ms=NOW + 1)
    relay.store.close_finished_holes(MsgHeader.decode(jobs[0][1].header).namespace_id)

    assert [relay.compare(jobs), relay.compare(jobs), len(relay)] == [(1, False), (0, False), 2]


def test_names_that_came_ahead_stay_while_the_relay_refills(relay_with):
    relay = relay_with()
    relay.name("/fleet/1")
    relay.sweep(refilling=True)
    assert len(relay.names) == 1
    relay.sweep()
    assert not len(relay.names)


def test_names_that_came_ahead_are_limited_and_refuse_no_topic(relay_with):
    relay = relay_with(namespaces_max=4)
    relay.name(*(f"/fleet/empty-{number}" for number in range(20)))
    assert len(relay.names) == 4
    relay.compare([each for number in range(4) for each in signed(f"/fleet/{number}", NOW)])
    relay.sweep()
    assert (len(relay), len(relay.names), relay.names.unnamed()) == (4, 4, set())


def test_what_an_evicting_store_has_no_room_for_is_not_asked_for_again(relay_with):
    relay = relay_with(max_storage_bytes=100_000)
    newer, older = signed("/fleet/1", NOW, 12, 10_000), signed("/fleet/2", NOW - HOUR, 1, 30_000)
    assert relay.compare(newer) == (12, False)
    assert 0 < len(relay) < 12
    assert relay.compare(newer + older) == (1, False)
    assert not relay.receiver.lacking


@pytest.mark.parametrize(
    "limits", [{"namespaces_max": 1}, {"max_storage_bytes": 15_000, "when_full": "refuse"}]
)
def test_what_may_fit_later_is_lacking_until_it_is_stored(relay_with, limits):
    relay, later = relay_with(**limits), signed("/fleet/2", NOW, 1, 10_000)
    relay.compare(signed("/fleet/1", NOW - 4 * HOUR, 1, 10_000))
    assert (relay.compare(later), relay.receiver.lacking) == ((1, True), 1)
    relay.now += 2 * HOUR
    relay.store.expire(relay.now)
    assert (relay.compare(later), relay.receiver.lacking, len(relay)) == ((1, False), 0, 1)


def test_a_lane_that_began_again_is_wanted_also_in_a_full_store(relay_with):
    relay = relay_with(max_storage_bytes=100_000)
    relay.compare(evicted := signed("/fleet/1", NOW - HOUR, 3, 1_000))
    relay.compare(signed("/fleet/2", NOW - 1_000, 10, 10_000))
    assert relay.compare(evicted) == (0, False)
    assert relay.compare(again := signed("/fleet/1", NOW)) == (1, False)
    assert relay.store.has(MsgHeader.decode(again[0][1].header).content_id)


def test_a_lane_that_continues_after_it_was_forgotten_is_taken(relay_with):
    relay = relay_with()
    assert (relay.compare(signed("/fleet/1", NOW - 5_000, 1_100)[-1:]), len(relay)) == (
        (1, False),
        1,
    )


def test_the_names_level_off_while_topics_come_and_go(relay_with):
    relay, sizes = relay_with(namespaces_max=10), []
    for day in range(12):
        relay.compare([x for at in range(10) for x in signed(f"/fleet/{day}-{at}", relay.now)])
        assert len(relay) == 10
        relay.now += 24 * HOUR
        relay.store.expire(relay.now)
        relay.sweep()
        stored = relay.store.topic_rows.read()
        assert stored.keys() == relay.store.topics_with_heads()
        assert stored.keys() == relay.store.config.namespace_ttls.keys()
        sizes.append(len(relay.names))
    assert max(sizes[6:]) <= max(sizes[:6]) <= 40


def test_payloads_are_asked_for_in_frames_once_the_fetcher_is_crowded(relay_with, monkeypatch):
    monkeypatch.setattr(receiver, "WANTED_MAX", 2)
    relay = relay_with()
    bare = [(name, replace(each, blob=b"")) for name, each in signed("/fleet/1", NOW, 3)]
    assert relay.receiver.answer(Kind.LIVE, fields_of(bare[:2])) == b""
    assert relay.receiver.answer(Kind.LIVE, fields_of(bare[2:])) == bytes([Disposition.WHOLE])


def test_a_topic_that_the_relay_does_not_carry_is_dropped_for_good(relay_with):
    relay = relay_with()
    assert (relay.receiver.answer(Kind.LIVE, fields_of(signed("/other", NOW))), len(relay)) == (
        b"",
        0,
    )
