"""Senders that come and go: their tables level off, and a forgotten lane is continued."""

import os
from dataclasses import replace

import pytest
import trio
import trio.lowlevel

from luxrelay.channel.runtime import lanes as channel_lanes
from luxrelay.client.core.lanes import table
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.state import outbox, saved_sequence
from luxrelay.client.state.saved_sequence import SavedSequence

from .test_core import TOPIC, virtual
from .virtual import EPOCH_MS, MemoryRelay, opened

TTL_MS = 60_000


class ExpiringRelay(MemoryRelay):
    def _head(self, lane):
        return replace(super()._head(lane), window_start_ms=EPOCH_MS - TTL_MS)


@pytest.fixture(autouse=True)
def state(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    return tmp_path / "luxrelay"


@pytest.mark.parametrize(
    ("age_ms", "begun_again", "seq", "warned"),
    [(2 * TTL_MS, False, 8, False), (2 * TTL_MS, True, 2, False), (TTL_MS // 2, True, 8, True)],
)
@virtual
async def test_only_an_unexpired_sequence_shows_a_loss(
    state, caplog, *, age_ms, begun_again, seq, warned
):
    core, lanes = await opened(relay := ExpiringRelay())
    if begun_again:
        await lanes.lane(TOPIC).publish(b"from another machine")
    SavedSequence(lanes.lane(TOPIC).id, "").note(7)
    (folder,) = state.glob("lanes/*/*")
    os.utime(folder, (0, (EPOCH_MS - age_ms) / 1000))
    config = replace(lanes.sender.config, remember=True)
    returned = table.PublishLaneTable(core, replace(lanes.sender, config=config, key_is_new=False))

    await returned.lane(TOPIC).publish(b"back")

    assert (relay.log[-1].header.seq, "was acknowledged" in caplog.text) == (seq, warned)


@virtual
async def test_lanes_with_unclaimed_failures_keep_no_others(monkeypatch):
    monkeypatch.setattr(table, "LANES_MAX", 20)
    _, lanes = await opened(MemoryRelay())
    for n in range(100):
        lane = lanes.lane(f"/order/{n}")
        if n < 10:
            lane._backlog.failed.append(None)
        await trio.lowlevel.checkpoint()
    assert len(lanes._lanes) <= 22


@virtual
async def test_a_channels_transport_takes_any_number_of_topics(monkeypatch):
    monkeypatch.setattr(channel_lanes, "TOPICS_MAX", 3)
    _, own = await opened(relay := MemoryRelay())
    own.sender.key_is_new = False
    lanes = channel_lanes.ChannelLanes(own.sender, lambda _: RelayChoice([relay], ["a"], (), 5.0))
    for n in (*range(10), 0):
        await lanes.send(f"/order/{n}", b"%d" % len(relay.log))
    assert (len(lanes._topics), relay.log[-1].header.seq) == (3, 2)


def test_remembered_sequences_return_to_their_limit(state, monkeypatch):
    for n in range(10):
        SavedSequence(n.to_bytes(20), "").note(1)
    monkeypatch.setattr(saved_sequence, "_SHARD_LANES_MAX", 4)
    SavedSequence((10).to_bytes(20), "").note(1)
    assert len(list(state.glob("lanes/*/*"))) == 4


@virtual
async def test_records_of_ended_runs_level_off(state, monkeypatch, caplog):
    """The empty ones go first, and that of a running publisher stays."""
    monkeypatch.setattr(outbox, "_SHARD_RECORDS_MAX", 4)
    running = outbox.PublisherOutbox(bytes(20), NetworkIdentity())
    await running.save({})
    (state / "outbox" / "00" / f"{99:040x}.{0:016x}.lock").touch()
    for n in range(1, 10):
        ended = outbox.PublisherOutbox(n.to_bytes(20), NetworkIdentity())
        await ended.open()
        await ended.take_over(lambda _: None)
        await ended.save({})
        ended.close()
        os.utime(next(state.glob(f"outbox/00/{n:040x}.*.json")), (n, 2e9 + n))
    running.close()
    assert sorted(int(x.name[:40], 16) for x in state.glob("outbox/00/*")) == [0, 7, 8, 9]
    assert caplog.text.count("deleted unsent") == 6
