"""Which readers hear of a member's losses, and how often."""

from types import SimpleNamespace

import pytest

from luxrelay import Missed
from luxrelay.bus.model.events import unheard
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.core.groups.coordination import frames
from luxrelay.node.core.groups.jobs.records import Output
from luxrelay.node.core.resolved.notices import EARLIER_MAX, PAUSE_MS, LossNotices
from luxrelay.node.core.resolved.outlook import JOINING_MS, STALE_MS, PartnerOutlook
from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    MarkSource,
    ResolvedTable,
    SourceRow,
    TopicCover,
)
from luxrelay.node.core.topics.selection import TopicSelection
from luxrelay.node.store import RelayStoreConfig

ORDERS, PRIVATE = map(TopicCover.named, ("/freight/orders", "/payroll/salaries"))
SHIPPER = MarkSource("shipper", is_member=True)


class Relay:
    joined_ms, is_retired, pauses = ResolvedTable.joined_ms, ResolvedTable.is_retired, ()

    def __init__(self):
        self.now_ms, self.losses, self.woken = 1_000_000, {}, []
        self.since_ms, self.rows, self.config = 1, {}, RelayStoreConfig()
        self.peer_floors = {}
        resolved = SimpleNamespace(
            book=SimpleNamespace(table=self),
            links_through=lambda _: [],
            losses=lambda _: [],
            clock_ms=lambda: self.now_ms,
            topic={each.id: each for each in (ORDERS, PRIVATE)}.get,
            crosses=lambda _, topics: topics.overlaps(TopicCover(pattern="/freight/**")),
        )
        self.notices = LossNotices(resolved, self.config)
        store = SimpleNamespace(
            config=self.config, _route_of={b"own": (), b"theirs": ("shipper",)}.get
        )
        self.outlook = PartnerOutlook(resolved, store)
        self.notices.changed.subscribe(lambda: self.woken.append(self.now_ms))

    def lose(self, name, topics=ORDERS, reason=LossReason.DELETED, *, is_member=True):
        self.now_ms += 1
        span = LostSpan(topics, reason, 5, self.now_ms, self.now_ms)
        self.losses[MarkSource(name, is_member)] = (span,)
        self.notices.look()


def test_a_liar_wakes_readers_seldom_and_delays_no_other_member():
    relay = Relay()
    for _ in range(100):
        relay.lose("liar")
    _, told = relay.notices.missed([ORDERS.id], {})
    relay.lose("shipper")
    events, told = relay.notices.missed([ORDERS.id], told)
    assert (len(relay.woken), events) == (2, [Missed(5, "shipper")])

    relay.now_ms += PAUSE_MS
    relay.notices.look()
    assert relay.notices.missed([ORDERS.id], told)[0] == [Missed(5, "liar")]
    assert unheard(relay.notices.earlier([ORDERS.id]), relay.now_ms) == [Missed(5, "liar")]


@pytest.mark.parametrize(("prefix", "hears"), [("/freight/or", True), ("/freight/sc", False)])
def test_a_reader_hears_only_of_topics_that_its_token_allows(prefix, hears):
    relay = Relay()
    relay.lose("shipper")
    selection = TopicSelection(frozenset({TopicPattern.parse("/freight/*")}), prefixes=(prefix,))
    assert bool(relay.notices.earlier(selection)) == hears


def test_a_private_topic_a_later_group_and_what_is_no_members_loss_get_no_notice():
    relay = Relay()
    relay.lose("newcomer", ANY, LossReason.JOINED)
    relay.lose("relay", ANY, LossReason.RESET, is_member=False)
    assert not relay.woken
    relay.lose("liar", ANY)
    assert not relay.notices.earlier([PRIVATE.id])
    assert not relay.notices.missed([ORDERS.id], {}, since_ms=relay.now_ms + 1)[0]


@pytest.mark.parametrize("missed", [[], [Missed(5, "shipper")]])
def test_an_output_passes_its_losses_to_a_peer(missed):
    encoded = frames.encode(sent := frames.OutputFrame(1, Output(missed=missed), None))
    assert frames.decode(encoded) == sent


@pytest.mark.parametrize(("joined_ms", "is_loss"), [(1, True), (5, False)])
def test_a_member_without_records_has_lost_them_only_if_it_had_sent_marks(joined_ms, is_loss):
    relay = Relay()
    relay.since_ms, relay.rows[SHIPPER] = joined_ms, SourceRow(relay.now_ms)
    relay.lose("shipper", ANY, LossReason.UNRECORDED)
    assert (bool(relay.woken), relay.outlook.settled_ms(ORDERS.id) == 0) == (is_loss, is_loss)


def test_a_silence_beyond_the_time_to_live_is_reported_once():
    relay, told, heard = Relay(), {}, []
    relay.rows[SHIPPER] = SourceRow(since_ms := relay.now_ms)
    for step_ms in (0, STALE_MS, *[relay.config.cold_store_ttl_ms] * 2):
        relay.now_ms += step_ms
        relay.notices.look()
        events, told = relay.notices.missed([ORDERS.id], told)
        heard.append(events)
    assert heard == [[], [], [Missed(since_ms, "shipper")], []]


def test_a_member_that_never_connects_stops_marking_the_time_before_it_joined():
    relay = Relay()
    relay.since_ms, relay.rows[SHIPPER] = relay.now_ms, SourceRow(relay.now_ms)
    assert relay.outlook.impairment(ORDERS.id, 7)
    relay.now_ms += JOINING_MS
    assert not relay.outlook.impairment(ORDERS.id, 7)
    assert relay.outlook.impairment(ORDERS.id, relay.now_ms)


def test_a_partners_lane_is_known_after_its_topic_has_stopped_crossing():
    relay = Relay()
    relay.rows[SHIPPER] = SourceRow(relay.now_ms)
    asked = (ORDERS.id, b"theirs"), (PRIVATE.id, b"own"), (PRIVATE.id, b"theirs")
    assert [relay.outlook.is_unshared(*each) for each in asked] == [False, False, True]


def test_a_loss_is_news_after_a_failover_until_every_peer_has_had_time_to_report_it():
    relay, peer, heard = Relay(), MarkSource("peer"), []
    relay.rows = dict.fromkeys([SHIPPER, peer], SourceRow(passed_ms := relay.now_ms + 9))
    relay.peer_floors[peer] = {SHIPPER: 5}
    relay.lose("shipper")
    for floor_ms, pauses in (5, 100), (passed_ms, 1), (passed_ms, 2):
        relay.peer_floors[peer], relay.now_ms = (
            {SHIPPER: floor_ms},
            relay.now_ms + pauses * PAUSE_MS,
        )
        relay.notices.look()
        heard.append(unheard(relay.notices.earlier([ORDERS.id]), relay.now_ms))
    assert heard == [[Missed(5, "shipper")], [Missed(5, "shipper")], []]


def test_only_other_losses_of_a_member_have_another_id():
    def ids(relay):
        (live,), _ = relay.notices.missed([ORDERS.id], {})
        return {live._loss_id, *(each.loss_id for each in relay.notices.earlier([ORDERS.id]))}

    relay, peer = Relay(), Relay()
    relay.lose("shipper")
    peer.losses[SHIPPER] = [each._replace(learned_ms=7) for each in relay.losses[SHIPPER]]
    peer.notices.look()
    assert len(first := ids(relay) | ids(peer)) == 1
    relay.now_ms += PAUSE_MS
    relay.lose("shipper")  # with the same beginning
    assert not ids(relay) & first


def test_an_absent_reader_hears_where_the_losses_of_its_absence_begin():
    relay, left = Relay(), {}
    for since_ms in range(2 * EARLIER_MAX):
        left[since_ms] = relay.now_ms = relay.now_ms + PAUSE_MS
        span = LostSpan(ORDERS, LossReason.DELETED, since_ms, since_ms + 1, relay.now_ms)
        relay.losses[SHIPPER] = *relay.losses.get(SHIPPER, ()), span
        relay.notices.look()
    assert len(earlier := relay.notices.earlier([ORDERS.id])) == EARLIER_MAX
    for since_ms, left_ms in left.items():
        assert unheard(earlier, left_ms) == [Missed(since_ms * (since_ms > EARLIER_MAX), "shipper")]
