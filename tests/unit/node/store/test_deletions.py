"""What the store knows of the messages that a peer can no longer get."""

from dataclasses import replace

import pytest

from luxrelay.bus import MsgHeader, SignatureScheme, SigningKey, topic_namespace
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.client import LaneSigner
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.node.store.routes import AcceptedBy, Provenance
from luxrelay.node.store.topic_rules import TopicRule, TopicRules

NOW, TTL_MS, ORDERS = 1_800_000_000_000, 600_000, topic_namespace("/freight/orders")
KEY = SigningKey.from_seed(SignatureScheme.ED25519, bytes(32))


def opened(path, **limits):
    rules = TopicRules((TopicRule("/freight/**"),))
    config = replace(
        RelayStoreConfig.small(), topic_rules=rules, cold_store_ttl_ms=TTL_MS, **limits
    )
    return RelayStore.open(path, config, now_ms=NOW)


def messages(count=1, topic=ORDERS, **fields):
    """Return some that are dated a millisecond apart, and have arrived 5 s later."""
    signer, fields = LaneSigner(KEY, topic), {"blob": bytes(1000), "parent": topic, **fields}
    headers = [MsgHeader.decode(signer.sign(bytes(1000), NOW + x).header) for x in range(count)]
    return [IncomingMessage(header=x, received_at=x.timestamp + 5000, **fields) for x in headers]


@pytest.mark.parametrize(
    ("source", "route", "by"),
    [
        (b"", (), AcceptedBy.SELF),
        (b"peer", ("",), AcceptedBy.CLUSTER),
        (b"peer", ("north",), AcceptedBy.PARTNER),
    ],
)
def test_an_eviction_counts_for_peers_that_had_not_answered_it(tmp_path, source, route, by):
    with opened(tmp_path, namespace_quota_bytes=10_000) as store:
        for each in messages(20, source=source):
            store._put_routed([each], NOW, Provenance({each.header.namespace_id: route}))
        newest_ms = NOW + store.head(each.header.namespace_id).floor - 1
    with opened(tmp_path) as store:
        gone = store._deliveries.gone
        assert gone(newest_ms + 5000, newest_ms, NOW) == {(ORDERS, by): newest_ms}
        assert gone(newest_ms + 5001, 0, NOW) == gone(0, newest_ms + 1, NOW) == {}


@pytest.mark.parametrize("later_ms", [TTL_MS, 10 * TTL_MS])
def test_an_expired_message_is_gone_before_and_after_its_deletion(tmp_path, later_ms):
    with opened(tmp_path) as store:
        store.put_many(messages(), NOW)
        assert not store._deliveries.gone(0, 0, NOW + TTL_MS - 1)
        for _ in range(2):
            gone = store._deliveries.gone(NOW + 5000, NOW, NOW + later_ms)
            assert gone == {(ORDERS, AcceptedBy.SELF): NOW}
            store.expire(NOW + later_ms)


@pytest.mark.parametrize(("limit", "row"), [("/other/**", "/freight/**"), ("/*/*", "/freight/*")])
def test_forgotten_topics_share_the_row_of_their_pattern_and_limit(tmp_path, limit, row):
    names = {topic_namespace(x): x for x in map("/freight/{}".format, range(30))}
    with opened(tmp_path, lasting_heads_max=1) as store:
        store._deliveries.divide([TopicPattern.parse(limit)])
        store.topic_rows.write(names, ())
        store.put_many([each for topic in names for each in messages(1, topic)], NOW)
        store.expire(NOW + 10 * TTL_MS)
    with opened(tmp_path) as store:
        gone = store._deliveries.gone(0, 0, NOW)
        assert (len(gone), gone[row, AcceptedBy.SELF]) == (2, NOW)


def test_a_restart_finds_the_headers_that_lack_their_payloads(tmp_path):
    bare = messages(3, blob=None, source=b"peer")
    with opened(tmp_path) as store:
        store.put_many([*bare, messages(3)[2]], NOW)
    with opened(tmp_path) as store:
        assert list(store._deliveries.lacking(NOW + 1)) == [(bare[1].header, ORDERS, b"peer")]
