"""Catching up beside gossip on a slow link, in virtual time."""

import pytest

from luxrelay.sync.handover import LISTING_MIN_MS, SEGMENT_BYTES, GossipHandover, HandoverConfig
from luxrelay.sync.params import CatchUpConfig

USUAL = CatchUpConfig()


class Link:
    """What a node knows of its link."""

    def __init__(self, *, pulls: bool, drain_ms: int = 10_000) -> None:
        self.pulls, self.came, self.now_ms = pulls, 0, 0
        self.handover = GossipHandover(
            lambda: self.pulls,
            lambda: self.came,
            lambda: self.now_ms,
            HandoverConfig(drain_ms=drain_ms),
        )

    def gives_way(self, *listings: tuple[int, int], level: bool = True) -> bool:
        """Run a catch-up; each parent's listing takes so many ms, beside so many bytes."""
        self.handover.begin(level=level)
        for took_ms, beside in listings:
            self.handover.listing(USUAL)
            self.now_ms, self.came = self.now_ms + took_ms, self.came + beside
            if self.handover.gives_way():
                return True
        return False


def test_pages_wait_until_only_control_frames_come_beside_a_listing() -> None:
    """The next catch-up follows at once: the listing is what waits."""
    link = Link(pulls=True)

    assert link.gives_way((1_000, 25_000))
    assert (link.handover.pause_ms, link.handover.waits) == (0, True)
    assert link.gives_way((100, SEGMENT_BYTES))
    assert not link.gives_way((100, SEGMENT_BYTES - 1))
    assert (link.handover.pause_ms, link.handover.waits) == (None, False)


def test_a_message_whose_last_bytes_come_beside_a_listing_is_not_asked_for() -> None:
    """Our heads were read before it was stored; a quick listing is not repeated at once."""
    accepted = iter([0, 1, 1, 1])
    handover = GossipHandover(lambda: True, accepted=lambda: next(accepted))
    pauses = []

    for _ in range(2):
        handover.begin(level=True)
        handover.listing(USUAL)
        handover.gives_way()
        pauses.append(handover.pause_ms)

    assert pauses == [LISTING_MIN_MS, None]


@pytest.mark.parametrize("drain_ms", [0, 3_000])
def test_a_peer_that_keeps_sending_delays_catching_up_once(drain_ms: int) -> None:
    """By ``drain_ms``, each time that the node leaves the meshes."""
    link = Link(pulls=True, drain_ms=drain_ms)
    for _ in range(2):
        gave = [link.gives_way((1_000, 25_000)) for _ in range(6)]
        assert gave == [1_000 * second < drain_ms for second in range(6)]
        link.pulls = False
        assert not link.gives_way((100, 0))
        link.pulls = True


def test_before_the_node_pulls_one_slow_listing_gives_way_and_the_next_does_not() -> None:
    """Whichever parent it is of, and however much slower it is."""
    link = Link(pulls=False)
    quick = (0, 25_000)

    gave = [link.gives_way(quick, (1_000 * turn, 25_000)) for turn in range(1, 5)]

    assert gave == [True, False, True, False]


@pytest.mark.parametrize(
    ("listing", "level", "drain_ms", "gives_way"),
    [
        ((251, 25_000), True, 1, True),
        ((250, 25_000), True, 1, False),
        ((501, 0), True, 1, False),
        ((501, 25_000), False, 1, False),
        ((501, 25_000), True, 0, False),
    ],
)
def test_what_makes_a_listing_give_way_before_the_node_pulls(
    listing: tuple[int, int], *, level: bool, drain_ms: int, gives_way: bool
) -> None:
    """It is slow beside gossip, and only the newest messages may lack."""
    link = Link(pulls=False, drain_ms=drain_ms)

    assert link.gives_way(listing, level=level) is gives_way
    assert link.handover.pause_ms == (500 if gives_way else None)


def test_listings_that_are_always_slow_give_way_once() -> None:
    """A node of many lanes would list everything twice."""
    link = Link(pulls=False)

    assert sum(link.gives_way((2_000, 25_000)) for _ in range(10)) == 1


def test_only_a_node_that_pulls_has_other_bounds() -> None:
    """A link with room is asked as before."""
    assert Link(pulls=False).handover.listing(USUAL) is USUAL
    narrow = Link(pulls=True).handover.listing(USUAL)
    assert (narrow.turn_s, narrow.lists_ahead) == (15.0, True)
