"""Whatever the limits are, partners' floods cost a firm none of its messages, and leave it room."""

from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from partner_lies import signed

from luxrelay.bus import SignatureScheme, SigningKey, topic_namespace
from luxrelay.node.config.loading import load_config
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig, WhenFull
from luxrelay.node.store.routes import Provenance

NOW, STORE = 1_700_000_000_000, 1_200_000
PRIVATE, *SHARED = TOPICS = "/payroll", "/freight/a", "/freight/b", "/freight/c"
OWN_BYTES, OWN_CHARGE = 9_000, 10_000
"""The payload of an own message, and more than the store charges for it."""
ROUTES = ("north",), ("south",), ("north", "south")


@cache
def message(topic, sender, seq, size):
    key = SigningKey.from_seed(SignatureScheme.ED25519, sender.to_bytes(32))
    _, header, blob = signed(topic, bytes(size), key, seq=seq, timestamp=NOW - 10_000 + seq)
    parent = topic_namespace(topic)
    return IncomingMessage(
        header=header, blob=blob, parent=parent, received_at=NOW, replicated=bool(sender)
    )


class Firm:
    def __init__(self, store):
        self.store, self.own, self._seqs = store, {each: [] for each in TOPICS}, Counter()

    def _next(self, topic, sender, size):
        self._seqs[topic, sender] += 1
        return message(topic, sender, self._seqs[topic, sender], size)

    def publish(self, topic, count):
        messages = [self._next(topic, 0, OWN_BYTES) for _ in range(count)]
        assert set(self.store.put_many(messages, NOW)) <= {PutOutcome.STORED}
        self.own[topic] += messages

    def room(self, topic):
        """Return how many more own messages fit below the low-water marks, were it alone."""
        quota = self.store.config.namespace_quotas[topic_namespace(topic)]
        limits = (quota, len(self.own[topic])), (STORE, sum(map(len, self.own.values())))
        return min(limit * 9 // 10 // OWN_CHARGE - held for limit, held in limits)

    def flood(self, topic, route, keys, size, at_once):
        senders = (100 * (1 + ROUTES.index(route)) + n % keys for n in range(40))
        messages, outcomes = [self._next(topic, each, size) for each in senders], []
        for at in range(0, len(messages), at_once):
            part = messages[at : at + at_once]
            routes = {each.header.namespace_id: route for each in part}
            outcomes += self.store._put_routed(part, NOW, Provenance(routes, 3))
        return outcomes

    def lost(self):
        self.store.expire(NOW)
        own = (x for each in self.own.values() for x in each)
        return sum(not self.store.has(each.header.content_id) for each in own)


def opened(folder, quotas=(STORE,) * 4, queues=(), when_full=WhenFull.EVICT, **limits):
    config = replace(
        RelayStoreConfig.small(),
        max_storage_bytes=STORE,
        namespace_quota_bytes=STORE,
        namespace_quotas=dict(zip(map(topic_namespace, TOPICS), quotas, strict=True)),
        queues=frozenset(map(topic_namespace, queues)),
        when_full=when_full,
        **limits,
    )
    return RelayStore.open(folder, config, now_ms=NOW)


FLOODS = st.tuples(
    *map(st.sampled_from, (SHARED, ROUTES, (1, 40), (30_000, 3_000, 150_000), (40, 3)))
)


@pytest.mark.slow
@settings(max_examples=settings.default.max_examples // 3, deadline=None)
@given(
    quotas=st.tuples(*[st.sampled_from((STORE, STORE // 2, STORE // 5))] * 4),
    queues=st.one_of(st.just(()), st.sets(st.sampled_from(TOPICS))),
    when_full=st.sampled_from(WhenFull),
    own=st.lists(st.tuples(st.sampled_from(TOPICS), st.sampled_from((30, 70, 100))), max_size=3),
    floods=st.lists(FLOODS, min_size=1, max_size=4),
    later=st.sampled_from(TOPICS),
)
@example(
    quotas=(STORE,) * 4,
    queues=(),
    when_full=WhenFull.EVICT,
    own=[(PRIVATE, 70)],
    floods=[(SHARED[0], ROUTES[0], 1, 30_000, 3)],
    later=PRIVATE,
)
def test_floods_delete_no_own_message_and_leave_room(
    *, quotas, queues, when_full, own, floods, later
):
    with TemporaryDirectory() as folder, opened(Path(folder), quotas, queues, when_full) as store:
        firm = Firm(store)
        for topic, percent in own:
            firm.publish(topic, firm.room(topic) * percent // 100)
        own_bytes = store.stats().size_bytes
        for each in floods:
            firm.flood(*each)
        assert firm.lost() == 0

        has_both_kinds = when_full is WhenFull.EVICT and not set(SHARED).isdisjoint(queues)
        assert store.stats().size_bytes - own_bytes <= STORE * (0.55 if has_both_kinds else 0.5)
        firm.publish(later, firm.room(later))
        assert firm.lost() == 0


@pytest.mark.parametrize("topic", [PRIVATE, SHARED[0]])
def test_a_partner_gets_through_a_store_that_the_firm_keeps_full(tmp_path, topic):
    with opened(tmp_path) as store:
        firm = Firm(store)
        firm.flood(SHARED[0], ROUTES[0], 1, 3_000, 40)
        for _ in range(3):
            firm.publish(topic, 70)
            assert set(firm.flood(SHARED[0], ROUTES[0], 1, 3_000, 3)) == {PutOutcome.STORED}


@pytest.mark.parametrize("topic", [PRIVATE, SHARED[0]])
def test_a_flood_takes_nothing_from_a_nearly_full_store(tmp_path, topic):
    with opened(tmp_path) as store:
        firm = Firm(store)
        firm.publish(topic, STORE // OWN_CHARGE)
        assert set(firm.flood(SHARED[0], ROUTES[0], 1, 150_000, 3)) == {PutOutcome.FULL}
        assert firm.lost() == 0


KINDS = {"evict": {}, "queue": {"queues": SHARED}, "refuse": {"when_full": WhenFull.REFUSE}}


@pytest.mark.parametrize("topic", [PRIVATE, SHARED[0]])
@pytest.mark.parametrize("kind", ["queue", "refuse"])
def test_what_cannot_be_evicted_takes_none_of_the_firms_room(tmp_path, kind, topic):
    with opened(tmp_path, **KINDS[kind]) as store:
        firm = Firm(store)
        outcomes = [x for each in ROUTES for x in firm.flood(SHARED[0], each, 1, 30_000, 3)]
        firm.publish(topic, count := STORE // OWN_CHARGE)
    with opened(tmp_path, **KINDS[kind]) as firm.store:
        assert firm.lost() == 0
        assert firm.store.stats().messages == count + outcomes.count(PutOutcome.STORED)
        firm.store.put_many([message(topic, 0, count + x, 90_000) for x in range(1, 9)], NOW)
        assert STORE < firm.store.stats().size_bytes <= 1.5 * STORE


@pytest.mark.parametrize("here", [{1}, {12}, set(range(1, 60, 5))], ids=["first", "later", "often"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_key_that_also_floods_at_a_partner_costs_no_other_key_a_message(tmp_path, kind, here):
    with opened(tmp_path, **KINDS[kind]) as store:
        firm = Firm(store)
        firm.publish(PRIVATE, 20)
        for seq in range(1, 60):
            if seq in here:
                assert store.put_many([message(SHARED[0], 7, seq, 1)], NOW) == [PutOutcome.STORED]
            else:
                sent = message(SHARED[0], 7, seq, 30_000)
                store._put_routed([sent], NOW, Provenance({sent.header.namespace_id: ROUTES[0]}, 3))
    with opened(tmp_path, **KINDS[kind]) as firm.store:
        firm.publish(PRIVATE, firm.room(PRIVATE) - 2)
        assert firm.lost() == 0
        firm.store.expire(NOW + store.config.cold_store_ttl_ms + 1)
        assert not firm.store._ledger.quotas.brought


def test_one_message_by_a_partner_does_not_expose_an_own_lane(tmp_path):
    with opened(tmp_path) as store:
        firm = Firm(store)
        lane = [message(SHARED[0], 7, 1_000 + x, OWN_BYTES) for x in range(40)]
        store.put_many(lane[:-1], NOW)
        store._put_routed(lane[-1:], NOW, Provenance({lane[0].header.namespace_id: ROUTES[0]}, 3))
        firm.flood(SHARED[0], ROUTES[0], 40, 30_000, 3)
        assert all(store.has(each.header.content_id) for each in lane)
        firm.publish(PRIVATE, 120)  # these are older, and more than fit
        assert all(store.has(each.header.content_id) for each in lane[1:])


def test_what_partners_have_brought_into_a_lane_in_use_lapses(tmp_path):
    with opened(tmp_path, when_full=WhenFull.REFUSE, cold_store_ttl_ms=10_000) as store:
        for seq in range(1, 120):  # each lives for ten rounds
            sent, now = message(SHARED[0], 7, seq, OWN_BYTES), NOW + seq - 10
            routes = {} if seq % 10 else {sent.header.namespace_id: ROUTES[0]}
            assert store._put_routed([sent], now, Provenance(routes, 3)) == [PutOutcome.STORED]
            store.expire(now)
        assert 0 < store.stats().size_bytes - store._ledger.counted_bytes < 3 * OWN_CHARGE


TABLES = (
    '[[namespace]]\npattern = "/freight/*/photos"\nquota_bytes = "700MiB"\n',
    '[[retention]]\nprefix = "/fr"\nquota_bytes = "800MiB"\n',
    "",
)


@pytest.mark.parametrize("default", ["10MiB", "900MiB"])
@pytest.mark.parametrize("table", TABLES)
def test_a_wider_share_lowers_no_quota(tmp_path, table, default):
    def quota(share, name):
        (path := tmp_path / "relay.toml").write_text(
            f'[node]\ndata_dir = "d"\n[consortium]\nroster = "r"\nshare = {share}\n'
            f'[store]\nmax_storage_bytes = "1GiB"\nnamespace_quota_bytes = "{default}"\n'
            f'[[namespace]]\npattern = "/freight/**"\n{table}'
        )
        config = store_config_of(load_config(path))
        found = config.settings_of(topic_namespace(name), name)
        return found.shared_account is None, found.quota_bytes

    for name in ("/freight/1/photos", "/freight/1/orders"):
        shares = [], ["/freight/1/**"], ["/freight/1/**", "/freight/2/**", "/customs/**"]
        is_alone, sizes = zip(*(quota(each, name) for each in shares), strict=True)
        assert (list(is_alone), list(sizes)) == (sorted(is_alone), sorted(sizes))
        assert sizes[1] >= 2**29  # what 0.5.0 allowed


@pytest.mark.parametrize("queues", [(), SHARED])
def test_partners_take_nothing_from_the_blob_cache_and_their_blobs_still_age(tmp_path, queues):
    def with_blobs(messages):
        return [store.has_payload(each.header.content_id) for each in messages]

    limits = {"blob_cache_bytes": 5 * OWN_BYTES, "blob_ttl_ms": 20_000}
    with opened(tmp_path, queues=queues, **limits) as store:
        firm, theirs = Firm(store), [message(SHARED[0], 100, x, 3_000) for x in range(1, 41)]
        firm.publish(PRIVATE, 5)
        firm.flood(SHARED[0], ROUTES[0], 1, 3_000, 3)
        assert all(with_blobs(firm.own[PRIVATE] + theirs))
        firm.publish(PRIVATE, 20)
        own = with_blobs(firm.own[PRIVATE])
        assert (any(own[:15]), all(own[-5:]), all(with_blobs(theirs))) == (False, True, True)
        store.expire(NOW + 20_000)
        assert not any(with_blobs(theirs))
