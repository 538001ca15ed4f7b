"""What the source reports of two relays that do not sync, when one fails; needs no JVM."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from bare_relay import bare_relay
from planned_stream import PlannedStream

from luxrelay.bus import topic_namespace
from luxrelay.node.store import RelayStoreConfig
from luxrelay.spark.source.planning import stream_reader

pytestmark = pytest.mark.slow
TOPIC, OTHER = "/freight/1/orders", "/freight/1/other"
TTL_MS = 600_000


@pytest.fixture
def relays(tmp_path, monkeypatch):
    config = RelayStoreConfig(cold_store_ttl_ms=TTL_MS)
    with ExitStack() as stack:
        own, partner = (stack.enter_context(bare_relay(tmp_path / x, config)) for x in "ab")
        now = SimpleNamespace(time_ns=lambda: own.now_ms * 10**6, monotonic=lambda: 0.0)
        monkeypatch.setattr(stream_reader, "time", now)
        yield own, partner


def begun(own, partner, **selection):
    """Return a stream that has read one lane at each relay."""
    own.publish([OTHER], 1)
    partner.publish([TOPIC], 1, 2)
    listed = f"{own.address},{partner.address}"
    stream = PlannedStream({"relays": listed, "rows": "messages"} | selection)
    assert len(stream.run()) == 3
    return stream


def test_a_restart_blames_no_relay_for_the_lanes_of_the_other(relays, caplog):
    begun(*relays).run()

    assert caplog.messages == []


def test_a_relay_that_dies_is_named_and_the_other_is_not(relays, caplog):
    own, partner = relays
    stream = begun(own, partner)
    partner.stop()
    own.publish([OTHER], 2)

    assert stream.run() == [(2, "hello")]
    partner.start()

    said, waiting = caplog.messages
    assert waiting.endswith("retrying for up to 300 s")
    assert own.address not in caplog.text
    assert f"relay {partner.address} cannot be read" in said
    assert "cannot be reached" in said


def test_a_lane_that_no_relay_knows_any_more_is_reported(relays, caplog):
    own, partner = relays
    stream = begun(own, partner)
    partner.reopen(wiped=True)

    stream.run()

    assert f"relay {partner.address} does not know 2 namespaces" in caplog.text


def expire_unread(own, partner, **selection):
    """Return a stream that has lost 3 to 7 at the partner, and one at the other relay."""
    stream = begun(own, partner, **selection)
    own._store([(b"x" * 20, topic_namespace(TOPIC), 1)], b"another sender")
    partner.publish([TOPIC], *range(3, 8))
    for relay in (own, partner):
        relay.wait(TTL_MS + 60_000)
    assert (stream.run(), stream.position.lost) == ([], 0)
    assert stream.status.disputed_losses == {own.address: 1, partner.address: 5}
    return stream


@pytest.mark.parametrize("selection", [{}, {"subscribe": f"{TOPIC},{OTHER}"}], ids=str)
def test_a_deletion_that_the_other_relay_cannot_confirm_is_lost_at_the_horizon(
    relays, caplog, selection
):
    stream = expire_unread(*relays, **selection)

    for relay in relays:
        relay.wait(30 * 86_400_000)
    stream.run()

    assert (stream.status.lost, stream.status.disputed_losses) == (6, {})
    assert "no longer waiting for 6 sequences" in caplog.text


def test_such_messages_are_read_if_the_other_relay_gets_them(relays):
    own, partner = relays
    stream = expire_unread(own, partner)

    own.publish([TOPIC], *range(3, 8))

    assert [seq for seq, _ in stream.run()] == [3, 4, 5, 6, 7]
    assert (stream.status.lost, stream.status.disputed_losses) == (0, {own.address: 1})
