"""Messages that lost their slot: kept apart, within a limit, until they expire."""

from collections import Counter

from luxrelay.bus import MsgHeader, SigningKey, sender_address, topic_namespace
from luxrelay.bus.answers import DisplacedLoss
from luxrelay.client import LaneSigner
from luxrelay.node.store import IncomingMessage, PutOutcome, RelayStore, RelayStoreConfig

NOW = 1_800_000_000_000
PARENT = topic_namespace("/chat/1/room")
KEY = SigningKey.generate()


def rivals(seq, key=KEY, parent=PARENT, size=10_000):
    """Return the winner and the loser of a slot."""
    found = []
    for blob in (b"a" * size, b"b" * size):
        header = MsgHeader.decode(LaneSigner(key, parent, next_seq=seq).sign(blob, NOW).header)
        found.append(IncomingMessage(header=header, blob=blob, parent=parent, received_at=NOW))
    return sorted(found, key=lambda each: each.header.content_id)


def test_they_are_outside_the_compared_set(tmp_path):
    """A store that never saw the loser has the same root."""
    winner, loser = rivals(1)
    with (
        RelayStore.open(tmp_path / "both", now_ms=NOW) as both,
        RelayStore.open(tmp_path / "one", now_ms=NOW) as one,
    ):
        both.put_many([loser], NOW)
        both.put_many([winner], NOW)
        one.put_many([winner], NOW)
        assert both.tree_root() == one.tree_root()
        assert both.verify() == []
        assert both.displaced(loser.header.digest, NOW)[1].blob == loser.blob


def test_the_oldest_make_room_and_the_rest_expire(tmp_path):
    """Both last over a restart."""
    config = RelayStoreConfig(
        max_storage_bytes=400_000, namespace_quota_bytes=400_000, cold_store_ttl_ms=60_000
    )
    with RelayStore.open(tmp_path / "store", config, now_ms=NOW) as store:
        for seq in range(1, 6):
            for message in reversed(rivals(seq)):
                store.put_many([message], NOW + seq)
    with RelayStore.open(tmp_path / "store", config, now_ms=NOW) as store:
        assert [each.seq for each in store.displacements(NOW)] == [3, 4, 5]
        assert store.displacements(NOW + 60_000) == []
        store.expire(NOW + 60_000)
    with RelayStore.open(tmp_path / "store", config, now_ms=NOW) as store:
        assert store.displacements(NOW) == []


def lose(store, key, parent, count):
    """Have a sender displace so many of its messages, the loser arriving last."""
    for seq in range(1, count + 1):
        winner, loser = rivals(seq, key, parent)
        assert store.put_many([winner, loser], NOW) == [PutOutcome.STORED, PutOutcome.LOST_SLOT]
        store.keep_losers([loser], NOW)


def test_a_full_list_costs_the_largest_topic_and_there_the_largest_senders(tmp_path):
    """Many keys in one topic take nothing from another, and the loss lasts over a restart."""
    config = RelayStoreConfig(max_storage_bytes=1_500_000, namespace_quota_bytes=1_500_000)
    flooded, modest = topic_namespace("/chat/1/flooded"), SigningKey.generate()
    with RelayStore.open(tmp_path / "store", config, now_ms=NOW) as store:
        lose(store, KEY, PARENT, 5)
        lose(store, modest, flooded, 1)
        for _ in range(3):
            lose(store, SigningKey.generate(), flooded, 8)
    with RelayStore.open(tmp_path / "store", config, now_ms=NOW) as store:
        kept = Counter(each.sender for each in store.displacements(NOW))
        lost = [x for x in store.losers.since(0, NOW)[1] if isinstance(x, DisplacedLoss)]
    assert (kept[sender_address(KEY.public_field)], kept[sender_address(modest.public_field)]) == (
        5,
        1,
    )
    assert kept.total() <= 13
    assert [(each.parent, each.first) for each in lost] == [(flooded, 1)] * 3


def test_a_large_payload_is_kept_when_both_come_in_one_batch(tmp_path):
    winner, loser = rivals(1, size=100_000)
    with RelayStore.open(tmp_path / "store", now_ms=NOW) as store:
        store.put_many([loser, winner], NOW)
        assert store.get_blob(loser.header.blob_commitment, NOW) == loser.blob
        assert store.sync_messages([loser.header.content_id], NOW) == [0]
