"""The bytes of a repair notice, and when it is sent."""

from types import SimpleNamespace

import pytest
import trio
from trio.testing import MockClock

from luxrelay.node.mesh.repair.notices import TOPICS_MAX, RepairNotices, decode, encode
from luxrelay.node.net.guarded import Faults

TOPICS = [number.to_bytes(20) for number in range(TOPICS_MAX + 1)]


def test_a_notice_names_its_topics():
    assert encode({b"b" * 20, b"a" * 20}) == b"\x01" + b"a" * 20 + b"b" * 20
    assert decode(encode(set(TOPICS[:TOPICS_MAX]))) == TOPICS[:TOPICS_MAX]


@pytest.mark.parametrize("topics", [{None}, {None, TOPICS[0]}, set(TOPICS)])
def test_a_notice_without_ids_stands_for_all(topics):
    assert decode(encode(topics)) == [None]


@pytest.mark.parametrize("notice", [b"", b"\x02", b"\x01short", b"\x01" + bytes(21)])
def test_a_malformed_notice_asks_for_nothing(notice):
    assert decode(notice) == []


async def sent_when_slow_for(slow_s):
    began, sent = trio.current_time(), []

    class Recorded(RepairNotices):
        async def _send(self, _peer, notice):
            sent.append((round(trio.current_time() - began), decode(notice)))

    host = SimpleNamespace(
        handle=lambda *_: None, connections=list, is_connected=bool, faults=Faults()
    )
    notices = Recorded(host, list, lambda: trio.current_time() - began < slow_s)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(notices.keep)
        for topic in TOPICS[:5]:
            await trio.sleep(0.1)
            notices.tell(b"peer", topic)
        await trio.sleep(2 * slow_s)
        nursery.cancel_scope.cancel()
    return sent


@pytest.mark.parametrize(("slow_s", "sent_at"), [(10.5, 11), (999.5, 1_000)])
def test_notices_wait_together_while_our_link_is_slow(slow_s, sent_at):
    sent = trio.run(sent_when_slow_for, slow_s, clock=MockClock(autojump_threshold=0))
    assert sent == [(sent_at, TOPICS[:5])]
