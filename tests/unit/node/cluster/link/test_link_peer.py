"""The relays of one member wait for its budget together, in virtual time."""

import trio
from trio.testing import MockClock

from luxrelay.base.limits.peer_meter import PeerMeter
from luxrelay.node.cluster.link.peer import LinkPeer

MEMBERS = {b"first": "liar", b"second": "liar", b"third": "carrier"}


def test_a_member_gets_half_a_core_and_delays_no_other():
    async def main():
        meter = PeerMeter(clock=trio.current_time, member_of=MEMBERS.get)
        first, second, other = (LinkPeer(peer, name, meter) for peer, name in MEMBERS.items())
        first.charge(10_000_000)
        await other.pace(1_000)
        assert trio.current_time() == 0
        await second.pace()
        assert 19 <= trio.current_time() <= 20

    trio.run(main, clock=MockClock(autojump_threshold=0))
