"""A mirror of a relay's heads costs by what has changed."""

import pytest
from bare_relay import bare_relay

from luxrelay.bus import NamespaceId
from luxrelay.errors import SyncRemoteError
from luxrelay.node.store.head_log import HeadLog
from luxrelay.sync import RelaySyncClient, SyncClientConfig
from luxrelay.sync.messages import Watermark
from luxrelay.sync.rpc.head_mirror import HeadMirror

LANES = [NamespaceId(number.to_bytes(20, "big")) for number in range(1, 3_001)]


def latest(mirror):
    return {name: head.latest_seq for name, head in mirror.heads.items()}


def test_only_changes_are_sent_and_another_store_replaces_them_all(tmp_path):
    mirror = HeadMirror()
    with bare_relay(tmp_path / "a") as relay, RelaySyncClient(relay.address) as client:
        for lane in LANES[:3]:
            relay.put(lane, 1)
        mirror.refresh(client)
        mirror.refresh(client)
        assert not mirror.changed

        relay.put(LANES[1], 2)
        mirror.refresh(client)
        assert latest(mirror) == {LANES[0]: 1, LANES[1]: 2, LANES[2]: 1}
        assert relay.server.stats().heads_sent == 4

    with bare_relay(tmp_path / "b") as relay, RelaySyncClient(relay.address) as client:
        relay.put(LANES[3], 1)
        mirror.refresh(client)
        assert latest(mirror) == {LANES[3]: 1}


def test_many_watermarks_take_one_sync_and_their_heads_come_in_pages(tmp_path):
    mirror = HeadMirror()
    with bare_relay(tmp_path / "a") as relay, RelaySyncClient(relay.address) as client:
        syncs = relay.store.stats().syncs
        for some in (LANES[:1_000], LANES[1_000:1_500]):
            client.set_watermarks([Watermark(namespace_id=x, parent_id=x, seq=0) for x in some])
        assert relay.store.stats().syncs - syncs <= 2

        mirror.refresh(client)
        assert sorted(mirror.heads) == LANES[:1_500]
        assert relay.server.stats().requests["ListChangedHeads", "OK"] == 2

        with (
            RelaySyncClient(relay.address, config=SyncClientConfig(heads_max=1_200)) as small,
            pytest.raises(SyncRemoteError, match="more than 1200 heads"),
        ):
            HeadMirror().refresh(small)


def test_heads_with_many_erasures_come_in_smaller_pages(tmp_path):
    """Together they are more than a gRPC client accepts."""
    mirror = HeadMirror()
    with bare_relay(tmp_path / "a") as relay, RelaySyncClient(relay.address) as client:
        client.set_watermarks([Watermark(namespace_id=x, parent_id=x, seq=0) for x in LANES[:500]])
        erasures = [(seq, seq, 1_800_000_000_000) for seq in range(1_000, 2_000)]
        for state in relay.store._ledger.states.values():
            state.date_erasures(erasures)

        mirror.refresh(client)

        assert [len(mirror.heads[lane].erasures) for lane in LANES[:500]] == [1_000] * 500


def test_a_cursor_outlasts_compaction_but_not_the_loss_of_a_namespace():
    log = HeadLog()
    log.note(LANES)
    cursor = log.after(b"", len(LANES)).cursor
    log.note([LANES[0], *[LANES[1]] * 10_000])
    assert log.after(cursor, 10) == (
        [LANES[0], LANES[1]],
        log.after(cursor, 2).cursor,
        False,
        False,
    )

    log.trim({LANES[5]})
    changed = log.after(cursor, 10)
    assert (changed.names, changed.restarted) == ([LANES[5]], True)
