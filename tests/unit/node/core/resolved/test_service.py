"""How the answers follow the roster's limits, and what the store has deleted."""

from contextlib import ExitStack
from dataclasses import replace
from types import SimpleNamespace

import pytest
from tests.unit.node.store.test_deletions import NOW, TTL_MS, messages, opened

from luxrelay.bus import topic_namespace
from luxrelay.bus.model.resolution import MemberShare, Resolution
from luxrelay.bus.topics.patterns import EVERY_NAME, TopicPattern
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.membership import Firm, PeerMembership
from luxrelay.node.core.resolved import codec
from luxrelay.node.core.resolved.answer import PASSING_MS
from luxrelay.node.core.resolved.keeper import spans_by_source
from luxrelay.node.core.resolved.marking import MarkReader
from luxrelay.node.core.resolved.owed import OwedMessages
from luxrelay.node.core.resolved.payloads import LackingPayloads
from luxrelay.node.core.resolved.report import ResolvedReport
from luxrelay.node.core.resolved.service import RECORDS_KEY, TIMES_KEY, ResolvedTime
from luxrelay.node.core.resolved.spans import SPANS_MAX
from luxrelay.node.core.resolved.values import (
    ANY,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkPosition,
    MarkSource,
    Pause,
    SharingTerms,
    SourceRow,
    TopicCover,
    reset_between,
)
from luxrelay.node.core.topics.directory import TopicDirectory
from luxrelay.node.deployment.can_stop import _members_behind
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.store import RelayStore
from luxrelay.node.store.routes import Provenance

FIRMS = [
    Firm(name, (), frozenset({peer_id_of(bytes([number]) * 32)}))
    for number, name in enumerate(("shipper", "north", "south"))
]
SHARE, ORDERS, OF_NORTH = ["/freight/**"], "/freight/orders", "/freight/north/orders"
SCANS, PEER = "/freight/scans", peer_id_of(b"p" * 32)


class Shipper:
    def __init__(self, store, cluster=(), share=SHARE, headers_only=()):
        (own,), self.now_ms, self.names = FIRMS[0].peers, NOW, TopicDirectory(store)
        self.store, self.membership = store, PeerMembership(own, cluster, share)
        self.take_roster(FIRMS)
        self.resolved = ResolvedTime(
            store,
            self.membership,
            self.names,
            own=own,
            carried=lambda: [ANY],
            headers_only=headers_only,
            is_open=False,
            clock_ms=lambda: self.now_ms,
        )
        self.now_ms += 60_000

    def take_roster(self, firms):
        to = frozenset(each.name for each in firms) - {"south"}
        self.membership.update(firms, SHARE, limits={"/freight/north/**": to})

    def ask(self, topic, since_ms=NOW):
        book = self.resolved.book
        book.publish(book.seal(self.resolved.draft(), {}))
        return self.resolved.ask([TopicPattern.parse(topic)], (since_ms, since_ms + 1))


@pytest.fixture
def shipper(tmp_path):
    with opened(tmp_path, namespace_quota_bytes=10_000, lasting_heads_max=1) as store:
        yield Shipper(store)


@pytest.mark.parametrize(
    ("topic", "members"),
    [
        (ORDERS, {"north", "south"}),
        ("**", {"north", "south"}),
        (OF_NORTH, {"north"}),
        ("/freight/north/*", {"north"}),
        ("/own/**", set()),
    ],
)
def test_only_the_members_of_a_topic_hold_it_back_or_leave_a_loss(shipper, topic, members):
    assert {each.source for each in shipper.ask(topic).holders} == members
    shipper.resolved.book.hear(shipper.resolved.book.table.rows)
    shipper.take_roster(FIRMS[:1])
    assert {each.source for each in shipper.ask(topic).losses} == members


def test_a_period_has_expired_by_eviction_or_by_age(shipper):
    shipper.names.learn([ORDERS])
    shipper.store.put_many(messages(20), NOW)
    topics = ORDERS, "/freight/*", OF_NORTH, "/freight/north/*"
    assert [shipper.ask(each).expired for each in topics] == [True, True, False, False]
    assert not shipper.ask(ORDERS, NOW + 19).expired
    shipper.now_ms = NOW + TTL_MS
    assert all(shipper.ask(each).expired for each in topics)


def test_a_forgotten_topic_has_expired_although_the_time_to_live_is_longer_now(shipper):
    shipper.names.learn(names := [f"/freight/north/{each}" for each in range(5)])
    stored = [each for name in names for each in messages(1, topic_namespace(name))]
    shipper.store.put_many([replace(each, expires_at=NOW + 1) for each in stored], NOW)
    shipper.store.expire(NOW + 10 * TTL_MS)
    assert all(shipper.ask(each).expired for each in (*names, "**"))
    assert not shipper.ask(ORDERS).expired


def say(relay, peer, time_ms=NOW + 9, **fields):
    rows = dict.fromkeys(relay.resolved.book.table.rows, SourceRow(time_ms))
    relay.resolved.take(peer, Mark(MarkCursor(), rows, {}, **fields))


@pytest.mark.parametrize(
    ("shares", "state"), [("/freight/**", "complete"), ("/**", "complete"), (ORDERS, "open")]
)
def test_only_a_relay_with_the_wider_share_speaks_for_another(shipper, shares, state):
    say(relay := Shipper(shipper.store, [PEER]), PEER, shares=(shares,))
    assert relay.ask("/freight/x").state == state


def test_a_relay_says_which_part_of_its_firms_share_it_passes_on_and_knows_no_other(shipper):
    relay, mark = Shipper(shipper.store, [PEER], share=[ORDERS]), Mark(MarkCursor(), {}, {})
    relay.take_roster([replace(FIRMS[0], peers=FIRMS[0].peers | {PEER}), *FIRMS[1:]])
    assert not relay.resolved.exchange.terms.is_known
    say(relay, PEER, shares=(SCANS, OF_NORTH, "/of/a/later/roster"))
    said = relay.resolved.exchange.terms.for_partner("south", mark)
    assert (said.shares, said.passes) == ((ORDERS, SCANS), (ORDERS,))
    states = [relay.ask(each).state for each in (ORDERS, SCANS, "**", "/own")]
    assert states == ["open", "unknown", "unknown", "complete"]


@pytest.mark.parametrize("listed", [True, False])
def test_the_time_advances_when_each_shared_pattern_has_come_from_some_relay(shipper, listed):
    peers, states = {ORDERS: PEER, SCANS: peer_id_of(b"q" * 32)}, []
    relay = Shipper(shipper.store, () if listed else peers.values())
    firms = FIRMS[:2]
    firms[listed] = replace(firms[listed], peers=frozenset(peers.values()))
    relay.take_roster([*firms, FIRMS[2]])
    for topic, time_ms in (SCANS, NOW), (ORDERS, NOW + 9), (SCANS, NOW + 9):
        fields = {"shares": (*peers,), "passes": (topic,)} if listed else {"shares": (topic,)}
        say(relay, peers[topic], time_ms, **fields)
        states.append("north" in {each.source for each in relay.ask(SCANS).holders})
    assert states == [True, True, False]


def test_no_period_closes_without_a_member_that_others_had_while_this_relay_was_apart(shipper):
    late, partners = Firm("late", (), frozenset({PEER})), FIRMS[1].peers | FIRMS[2].peers
    for holders in {"north", "south"}, {"late"}:
        for peer in partners:
            say(shipper, peer, members=("shipper", "north", "south", "late"))
        assert {each.source for each in shipper.ask(ORDERS).holders} == holders
        shipper.take_roster([*FIRMS, late])
    say(shipper, PEER)
    assert shipper.ask(ORDERS).complete


def test_a_member_learns_only_of_the_patterns_that_it_shares(shipper):
    patterns = [TopicCover(pattern=x) for x in ("/freight/a/*", "/freight/north/**", "/**")]
    assert [shipper.resolved.exchange.may_tell("south", each) for each in patterns] == [
        True,
        False,
        False,
    ]


@pytest.mark.parametrize(("route", "firms"), [((), {""}), (("south",), {"south"}), (("",), None)])
def test_a_missing_payload_counts_against_the_firms_of_its_lane_and_is_given_up(
    shipper, route, firms
):
    (bare,), store, clock = messages(blob=None, source=b"peer"), shipper.store, [0.0]
    store._put_routed([bare], NOW, Provenance({bare.header.namespace_id: route}))
    wanted, named = WantedBlobs(ttl_ms=TTL_MS), shipper.resolved.topic
    (payloads := LackingPayloads(store, wanted, lambda *_: True, named, lambda: clock[0])).search(
        0, NOW
    )
    period = {(TopicCover.named(ORDERS), firms and frozenset(firms)): (NOW, NOW)}
    for is_linked, expected in (False, (period, {})), (True, ({}, period)):
        clock[0] += 100
        assert payloads.survey(shipper.now_ms, is_linked=is_linked) == expected


@pytest.mark.parametrize(
    ("prefix", "told"),
    [
        ("/own/", []),
        ("own-", []),
        ("/freight/north/", ["north"]),
        ("/freight/", ["north", "south"]),
    ],
)
def test_merged_losses_concern_only_the_members_of_their_topics(shipper, prefix, told):
    relay = Shipper(shipper.store, [PEER])
    (source, _), book = relay.resolved.links[PEER], relay.resolved.book
    topics = [TopicCover.named(f"{prefix}{each}") for each in range(2 * SPANS_MAX)]
    book.lose(source, [LostSpan(x, LossReason.DELETED, NOW, NOW + 1) for x in topics], NOW)
    assert all(relay.ask(each.name).losses for each in topics[::16])
    (wide,) = (each.topics for each in book.table.losses[source] if not each.topics.id)
    assert [
        x for x in ("north", "south") if wide == ANY or relay.resolved.exchange.may_tell(x, wide)
    ] == told


def test_can_stop_warns_of_what_either_side_lacks(shipper):
    book, (north,) = shipper.resolved.book, FIRMS[1].peers
    shipper.now_ms = NOW + 100_000
    say(shipper, north, shipper.now_ms)
    book.peer_floors[MarkSource("north", is_member=True)] = {book.table.own: NOW}
    shipper.ask(ORDERS)
    assert [each.partition(";")[0] for each in _members_behind(book.table)] == [
        "north may lack this firm's messages of the last 100 s",
        "this relay may lack messages of south of the last 100 s",
    ]


@pytest.mark.parametrize(
    ("route", "after_ms", "members"),
    [("south", 200_000, {"north", "south"}), ("south", 50_000, {"south"}), ("", 200_000, set())],
)
def test_a_missing_payload_counts_for_each_member_that_may_be_its_author(
    shipper, route, after_ms, members
):
    relay = Shipper(shipper.store, [PEER])
    relay.now_ms = NOW + 100_000
    say(relay, *FIRMS[1].peers, relay.now_ms)
    relay.ask(ORDERS)
    periods = {(TopicCover.named(ORDERS), frozenset([route])): (NOW + after_ms,) * 2}
    found = spans_by_source(relay.resolved, relay.resolved.book.table, periods)
    assert {source.name for source, spans in found if spans and source.is_member} == members


def ask_of(relay, topics, members, **more):
    """Return the answer when North shares everything, and South only the scans."""
    for firm, shares in zip(FIRMS[1:], (SHARE[0], SCANS), strict=True):
        say(relay, *firm.peers, shares=(shares,))
    relay.ask(ORDERS)
    wanted = list(map(TopicPattern.parse, topics))
    return relay.resolved.ask(wanted, (NOW, NOW + 1), members, **more)


@pytest.mark.parametrize(
    ("topics", "members", "reason"),
    [
        ([SCANS], ["north", "south", "shipper"], ""),
        (["/freight/*"], ["north", "south"], ""),
        ([ORDERS], ["north", "south"], f"{ORDERS} was not shared with south then"),
        ([ORDERS, SCANS], ["south"], f"{ORDERS} was not shared with south then"),
        (["/freight/*", "/own/*"], ["north"], "/own/* was not shared with north then"),
    ],
)
def test_each_named_member_must_share_each_named_topic(shipper, topics, members, reason):
    found = ask_of(shipper, topics, members)
    assert (found.complete, found.reason) == (not reason, reason)
    assert (found.resolved_ms is None) == bool(reason)


def test_an_answer_names_its_relay_its_period_and_what_each_member_shares(shipper):
    found = ask_of(shipper, ["**"], None)
    assert (found.firm, found.cluster) == ("shipper", (found.relay,))
    assert (found.since_ms, found.until_ms, found.topics) == (NOW, NOW + 1, ("**",))
    assert found.members == (MemberShare("north", (*SHARE,)), MemberShare("south", (SCANS,)))
    assert Resolution.of(found.to_json()) == found


def test_an_answer_shows_what_a_limit_keeps_from_a_member(shipper):
    (_, south) = shipper.ask("/freight/*/orders").members
    assert south == MemberShare("south", ("/freight/*/orders",), (OF_NORTH,))


def test_a_token_that_narrows_a_pattern_needs_a_part_and_learns_no_name(shipper):
    found = ask_of(shipper, ["/freight/*", "/own/*"], ["south"], confined=[EVERY_NAME])
    assert found.complete
    assert found.members == (MemberShare("south", ("/freight/*",)),)


def test_an_answer_says_that_a_stalled_member_needs_a_direct_link(shipper):
    say(shipper, *FIRMS[1].peers)
    found = shipper.ask(ORDERS, NOW + 10)
    assert (found.state, len(found.holders)) == ("open", 2)
    assert found.reason == "no link to south; firms need a direct link to close a period"


def test_a_member_without_marks_hides_no_loss_of_another(shipper):
    lost = LostSpan(ANY, LossReason.DELETED, NOW, NOW + 1)
    shipper.resolved.book.lose(MarkSource("south", is_member=True), [lost], NOW)
    shipper.resolved.unmarked(*FIRMS[1].peers)
    found = shipper.ask(ORDERS)
    assert (found.state, [each.source for each in found.losses]) == ("unknown", ["south"])


def mark_to(relay, firm, answered_ms, gets=lambda _: False):
    """Return the relay's mark for a firm that has answered all that arrived before a time."""
    (peer,), exchange, owed = firm.peers, relay.resolved.exchange, OwedMessages(relay.names.name_of)
    owed.begin_comparison(), owed.end_comparison([])
    row = MarkSource("shipper", is_member=True)
    exchange.answered(peer, MarkPosition(MarkCursor(0, answered_ms), {row: NOW}), owed)
    relay.ask(ORDERS)
    reader = MarkReader(peer_text(peer), firm.name, gets)
    return exchange.mark(peer, reader, owed, [relay.resolved.book.table])


def test_a_relay_states_no_time_for_a_firm_with_a_relay_outside_its_cluster(shipper):
    shipper.take_roster([replace(FIRMS[0], peers=FIRMS[0].peers | {PEER}), *FIRMS[1:]])
    assert [*mark_to(shipper, FIRMS[2], NOW).rows.values()] == [SourceRow(0, unknown=True)]


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize(("answered_ms", "lost"), [(NOW, [ORDERS]), (NOW + 6000, [])])
def test_a_topic_that_stops_crossing_loses_only_what_the_member_has_not_answered(
    tmp_path, is_restarted, answered_ms, lost
):
    with ExitStack() as stack:
        relay = Shipper(stack.enter_context(opened(tmp_path)))
        relay.names.learn([ORDERS, SCANS])
        relay.store.put_many([*messages(3), *messages(3, topic_namespace(SCANS))], NOW)
        assert not mark_to(relay, FIRMS[2], answered_ms).losses
        if is_restarted:
            table = relay.resolved.book.table
            saved = {TIMES_KEY: codec.encode_times(table), RECORDS_KEY: codec.encode_records(table)}
            relay.store._deliveries.save(saved), stack.close()
            store = RelayStore.open(tmp_path, relay.store.config, now_ms=NOW + 9000)
            relay = Shipper(stack.enter_context(store), share=[SCANS])
        else:
            relay.membership.update(FIRMS, SHARE, limits={ORDERS: frozenset({"shipper"})})
        spans = [x for each in mark_to(relay, FIRMS[2], NOW + 9000).losses.values() for x in each]
        assert [each.topics.name for each in spans] == lost


@pytest.mark.parametrize(
    ("answered_ms", "forwards", "lost"),
    [(NOW + 6000, True, []), (NOW, True, [ORDERS]), (NOW + 6000, False, [ORDERS])],
)
def test_an_unlisted_relay_loses_only_what_no_listed_peer_has_taken_over(
    shipper, answered_ms, forwards, lost
):
    relay, firms = (
        Shipper(shipper.store, [PEER]),
        [Firm("shipper", (), frozenset({PEER})), FIRMS[2]],
    )
    relay.take_roster(firms), say(relay, PEER, shares=(*SHARE,))
    relay.names.learn([ORDERS]), relay.store.put_many(messages(3), NOW)
    answer = codec.encode_position(MarkPosition(MarkCursor(0, answered_ms), {}, forwards))
    relay.resolved.exchange.answered(PEER, codec.decode_position(answer), OwedMessages(str))
    relay.membership.update(firms, SHARE, limits={ORDERS: frozenset({"shipper"})})
    spans = relay.resolved.draft().undelivered.get(MarkSource("south", is_member=True), ())
    assert [each.topics.name for each in spans] == lost


def test_a_relay_takes_over_from_an_unlisted_peer_only_while_its_own_terms_are_as_wide(shipper):
    (relay := Shipper(shipper.store, [PEER])).ask(ORDERS)
    terms = relay.resolved.book.table.terms
    mark = Mark(MarkCursor(), {}, {}, shares=(*SHARE,), heard=(), cluster_terms=terms)
    assert relay.resolved.take(PEER, mark).forwards
    relay.membership.update(FIRMS, SHARE, limits={ORDERS: frozenset({"shipper"})})
    assert not relay.resolved.take(PEER, mark).forwards


def test_a_member_keeps_its_share_for_a_moment_after_the_link_that_stated_it_has_ended(shipper):
    (older,), south = FIRMS[2].peers, replace(FIRMS[2], peers=FIRMS[2].peers | {PEER})
    shipper.take_roster([*FIRMS[:2], south])
    say(shipper, PEER, shares=(*SHARE,)), shipper.resolved.closed(PEER)
    for theirs in (SHARE[0], ORDERS), (ORDERS,):
        say(shipper, older, shares=(ORDERS,))
        assert shipper.resolved.draft().terms["south"].terms.theirs == theirs
        shipper.now_ms += 30_000


def test_a_change_at_a_member_whose_row_has_not_moved_yet_leaves_a_period_open(shipper):
    say(shipper, *FIRMS[1].peers), mark_to(shipper, FIRMS[2], NOW)
    changing = {MarkSource("south", is_member=True): SourceRow(0, unknown=True)}
    shipper.resolved.take(*FIRMS[2].peers, Mark(MarkCursor(), changing, {}))
    assert shipper.ask(ORDERS).state == "open"
    shipper.now_ms += PASSING_MS
    assert shipper.ask(ORDERS).state == "unknown"


def test_a_mark_that_counts_on_a_dropped_topic_moves_no_row_and_the_answer_says_why(shipper):
    for closed, state in ((), "open"), (("/freight/north/**",), "complete"):
        say(shipper, *FIRMS[1].peers)
        say(
            shipper,
            *FIRMS[2].peers,
            shares=(*SHARE,),
            terms=SharingTerms((*SHARE,), closed, (*SHARE,)),
        )
        found = shipper.ask(ORDERS)
        assert (found.state, "another version of the roster" in found.reason) == (state, not closed)


@pytest.mark.parametrize(("heard", "state"), [((), "complete"), (("south",), "lost")])
def test_a_removed_member_owes_nothing_unless_some_relay_has_seen_it_run(shipper, heard, state):
    say(shipper, *FIRMS[1].peers, heard=tuple(MarkSource(x, is_member=True) for x in heard))
    shipper.take_roster(FIRMS[:2])
    assert shipper.ask(ORDERS).state == state


def test_a_stalled_member_hides_no_late_message_of_another(shipper):
    say(shipper, *FIRMS[1].peers)
    shipper.ask(ORDERS)
    report, (header,) = ResolvedReport(shipper.resolved), (each.header for each in messages())
    for firm in FIRMS[1:]:
        routes = Provenance({header.namespace_id: (firm.name,)})
        batch = SimpleNamespace(sources=[*firm.peers], headers=[header], provenance=routes)
        report.committed(SimpleNamespace(stored=batch))
    assert {name: count for name, count in report.metrics().late.items() if count} == {"north": 1}


@pytest.mark.parametrize(
    ("wiped", "replicas", "says_lost"),
    [("a", 2, [False]), ("a", 1, [True]), ("ab", 2, [False, True]), ("ab", 3, [False, False])],
)
def test_the_log_says_lost_only_if_a_default_receipt_may_be_broken(
    caplog, wiped, replicas, says_lost
):
    table = SimpleNamespace(losses={})
    listeners = []
    lost = SimpleNamespace(subscribe=listeners.append)
    ResolvedReport(SimpleNamespace(book=SimpleNamespace(table=table), lost=lost), lambda: replicas)
    for name in wiped:
        source, span = MarkSource(name), reset_between(NOW, NOW + 1000)
        table.losses[source] = (span,)
        listeners[0](source, span)
    assert ["may be lost" in each.getMessage() for each in caplog.records] == says_lost


@pytest.mark.parametrize(
    ("north", "state"), [("away", "lost"), ("retired", "open"), ("new", "open")]
)
def test_only_a_member_that_may_have_messages_is_lost_by_its_silence(shipper, north, state):
    shipper.take_roster(FIRMS[:2])
    pauses = {MarkSource("north", is_member=True): Pause(NOW)} if north == "retired" else {}
    if north != "new":
        say(shipper, *FIRMS[1].peers, heard=(), pauses=pauses)
    shipper.now_ms += 2 * TTL_MS
    found = shipper.ask(ORDERS, NOW + 10)
    assert (found.state, "has retired" in found.reason) == (state, north == "retired")


def test_a_new_member_reopens_no_period_although_another_has_long_been_away(shipper):
    say(shipper, *FIRMS[1].peers, heard=())
    assert shipper.ask(OF_NORTH).complete
    limits = {"/freight/north/**": frozenset({"shipper", "north", "late"})}
    shipper.membership.update([*FIRMS, Firm("late", (), frozenset({PEER}))], SHARE, limits=limits)
    assert shipper.ask(OF_NORTH).complete


def test_a_relay_counts_as_retired_until_its_peer_has_saved_a_later_mark(shipper):
    relay = Shipper(shipper.store, [PEER])
    book, exchange, owed = relay.resolved.book, relay.resolved.exchange, OwedMessages(str)
    owed.begin_comparison(), owed.end_comparison([])
    exchange.answered(PEER, MarkPosition(MarkCursor(), {book.table.own: NOW}), owed)
    book.retire(NOW), relay.ask(ORDERS)
    exchange.mark(PEER, MarkReader(peer_text(PEER), "", lambda _: True), owed, [book.table])
    book.resume(book.table.own, relay.now_ms), relay.ask(ORDERS)
    for yours_ms, is_believed in (0, True), (relay.now_ms, False):
        say(relay, PEER, yours_ms=yours_ms)
        assert exchange.is_believed_retired() == is_believed


def test_a_period_stays_unknown_for_which_the_relay_kept_only_headers(shipper):
    shipper.names.learn([ORDERS])
    relay = Shipper(shipper.store, headers_only=[topic_namespace(ORDERS)])
    for run in "bare", "whole", "whole again":
        for firm in FIRMS[1:]:
            say(relay, *firm.peers, time_ms=NOW + 29_000)
        assert "only the topic's headers" in relay.ask(ORDERS).reason, run
        assert relay.ask(SCANS).complete
        table = relay.resolved.book.table
        saved = {TIMES_KEY: codec.encode_times(table), RECORDS_KEY: codec.encode_records(table)}
        relay.store._deliveries.save(saved)
        relay = Shipper(shipper.store)
    assert relay.ask(ORDERS, NOW + 30_000).state == "open"
    spans = [x for each in mark_to(relay, FIRMS[1], 0, bool).losses.values() for x in each]
    assert LostSpan(TopicCover.named(ORDERS), LossReason.UNRECORDED, 0, NOW + 30_000) in spans


@pytest.mark.parametrize(
    ("began_h", "now_h", "is_needed"), [(0, 2, False), (1, 2, True), (1, 50, False)]
)
def test_a_relay_is_needed_for_recent_periods_before_its_peers_stores(
    shipper, began_h, now_h, is_needed
):
    relay, began_ms = Shipper(shipper.store, [PEER]), NOW + 5000 + began_h * 3_600_000
    relay.now_ms = NOW + now_h * 3_600_000
    mark = Mark(MarkCursor(), {}, {}, records_ms=began_ms)
    relay.resolved.take(PEER, codec.decode_mark(codec.encode_mark(mark))), relay.ask(ORDERS)
    assert relay.resolved.exchange.sole_records_until_ms() == began_ms * is_needed
