"""What a comparison costs, in round trips and in listed messages."""

from random import Random
from types import SimpleNamespace

import pytest
import trio

from luxrelay.bus import topic_namespace
from luxrelay.node.cluster.link import wire
from luxrelay.node.cluster.link.comparison import Comparison
from luxrelay.node.cluster.link.parts import StreamMetrics
from luxrelay.node.cluster.link.window import LEAST_BYTES

TOPIC, PAGE = topic_namespace("/fleet/1"), range(wire.ENTRIES_MAX)
KEYS = [wire.Entry(TOPIC, 1 + n, TOPIC, n, bytes(32)).encode().removeprefix(TOPIC) for n in PAGE]


class Peer:
    """It stands in for `PeerCalls` on a slow link, and lacks some messages of one page."""

    entries_max = LEAST_BYTES // wire.ENTRY_BYTES

    def __init__(self, lacking):
        self.keys = [KEYS[n] for n in sorted(set(PAGE).difference(lacking))]
        self.questions, self.offers, self.confirmed = 0, [], []

    async def call(self, _, fields):
        after, last, digest = fields
        keys = [each for each in self.keys if after < each <= last]
        self.questions += 1
        return bytes([wire.digest(keys) == digest]) + len(keys).to_bytes(4)

    async def offer(self, _, entries):
        if entries:
            self.offers.append([each.seq for each in entries])

    async def confirm(self, entries):
        self.confirmed += [each.seq for each in entries]

    async def name(self, _):
        pass

    async def in_thread(self, call):
        return call()


def compared(lacking, store=None):
    store = store or SimpleNamespace(
        timeline=lambda _, end, *__: ([(TOPIC, x) for x in KEYS], end),
        timeline_end=lambda: KEYS[-1],
    )
    parts = SimpleNamespace(store=store, metrics=StreamMetrics(), clock_ms=lambda: 0)
    backlog = SimpleNamespace(selection=True, terms=lambda topics, _: topics)
    peer = Peer(lacking)
    assert trio.run(Comparison(parts, peer, backlog).run, 0)
    return peer


@pytest.mark.parametrize(
    ("lacking", "questions", "listed"),
    [
        pytest.param([], 1, 0, id="nothing"),
        pytest.param(PAGE, 1, 4096, id="all"),
        pytest.param(PAGE[::7], 5, 4096, id="a private topic, after partners have sent the rest"),
        pytest.param(set(PAGE) - set(PAGE[::50]), 5, 4096, id="all but a quiet topic"),
        pytest.param(PAGE[-300:], 13, 320, id="the newest"),
        pytest.param(PAGE[::1024], 37, 256, id="a few, far apart"),
    ],
)
def test_a_range_is_divided_only_where_that_spares_listing(lacking, questions, listed):
    peer = compared(lacking)
    assert (peer.questions, sum(map(len, peer.offers))) == (questions, listed)


@pytest.mark.parametrize("count", [1, 10, 100, 300, 4000])
def test_one_offer_has_all_that_a_page_lacks_in_order_and_the_rest_is_confirmed(count):
    peer = compared(lacking := Random(count).sample(PAGE, count))
    (offered,) = peer.offers
    assert set(lacking) <= set(offered)
    assert offered == sorted(offered)
    assert sorted(offered + peer.confirmed) == list(PAGE)


def test_it_ends_although_messages_are_stored_faster_than_it_sends_them():
    keys = KEYS[:10]

    def timeline(after, last, *_):
        keys.extend(KEYS[len(keys) : len(keys) + 8])
        page = [each for each in keys if after < each <= last][:4]
        return [(TOPIC, each) for each in page], page[-1] if len(page) == 4 else last

    store = SimpleNamespace(timeline=timeline, timeline_end=lambda: keys[-1])
    assert compared(PAGE, store).offers == [[0, 1, 2, 3], [4, 5, 6, 7], [8, 9]]
