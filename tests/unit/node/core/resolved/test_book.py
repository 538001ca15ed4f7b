"""Unknown periods, limits and the encoding, which the histories do not reach."""

import json
import random
from contextlib import suppress

import pytest

from luxrelay.node.cluster.link.wire import Entry
from luxrelay.node.core.resolved import codec
from luxrelay.node.core.resolved.answer import PeriodQuery, resolve
from luxrelay.node.core.resolved.book import KEPT_MS, RUNS_MAX, ResolvedBook
from luxrelay.node.core.resolved.marking import MarkReader, mark_for
from luxrelay.node.core.resolved.owed import OwedMessages
from luxrelay.node.core.resolved.sharing import SHARINGS_MAX
from luxrelay.node.core.resolved.spans import SPANS_MAX, merged
from luxrelay.node.core.resolved.values import (
    ANY,
    HELD_MAX,
    LossReason,
    LostSpan,
    Mark,
    MarkCursor,
    MarkSource,
    Sharing,
    SharingTerms,
    SourceRow,
    TopicCover,
    parsed,
)
from luxrelay.node.store.routes import AcceptedBy

NOW, MINUTE = 1_800_000_000_000, 60_000
OWN, PEER, NORTH = MarkSource("own"), MarkSource("peer"), MarkSource("north", is_member=True)
ORDERS, FREIGHT = TopicCover.named("/freight/orders"), TopicCover(pattern="/freight/**")


def started(*sources, own=OWN, saved=None, at_ms=NOW):
    book = ResolvedBook(own, saved, at_ms)
    book.follow(sources, {each.name: each for each in sources}, at_ms)
    book.carry([FREIGHT], at_ms)
    for member in (each for each in sources if each.is_member):
        book.share(member, Sharing(SharingTerms((FREIGHT.pattern,))), at_ms)
    return book


def table_at(book, now_ms):
    book.publish(book.seal(book.draft(now_ms), {}))
    return book.table


def state(book, since_ms, *, topics=ORDERS, members=None, now_ms=NOW + 10 * MINUTE):
    question = PeriodQuery({topics: 2 * KEPT_MS}, since_ms, since_ms + 1000, members)
    return resolve(table_at(book, now_ms), question).state


def mark(book, sender, receiver, now_ms=NOW + 10 * MINUTE):
    """Carry one over a link that owes nothing."""
    owed = OwedMessages(lambda _: "")
    owed.begin_comparison(), owed.end_comparison([])
    owed.moved(receiver.position(sender, sender.name), now_ms)
    reader = MarkReader(receiver.table.own.name, "south" * sender.is_member, lambda _: True)
    sent = codec.encode_mark(mark_for(reader, owed, [table_at(book, now_ms)]))
    receiver.take(sender, sender.name, codec.decode_mark(sent), now_ms)


def test_a_source_is_unknown_without_marks_and_before_its_records():
    book = started(NORTH)
    assert state(book, NOW) == "open"
    book.unmarked(NORTH)
    assert (state(book, NOW), state(book, NOW, members=[])) == ("unknown", "complete")
    mark(started(at_ms=NOW + MINUTE), NORTH, book)
    assert [state(book, NOW + MINUTE + each) for each in (-1, 0)] == ["unknown", "complete"]


def test_an_older_relay_in_a_cluster_makes_its_firm_unknown_to_partners():
    book, theirs = started(NORTH), started(PEER)
    theirs.unmarked(PEER)
    mark(theirs, NORTH, book)
    assert state(book, NOW) == "unknown"


@pytest.mark.parametrize(("lasts", "behind_ms"), [(1, 1000), (3, 3000), (10, 10_000)])
def test_a_cursor_advances_although_some_payload_is_always_missing(lasts, behind_ms):
    """Each second a header arrives, whose payload follows some seconds later."""
    book, peer = started(PEER), started(OWN, own=PEER)
    for second in range(11):
        table_at(peer, now_ms := NOW + MINUTE + 1000 * second)
        mark(peer, PEER, book, now_ms)
        headers = set(range(max(1, second - lasts + 1), second + 1))
        lacking = {PEER: [(ORDERS, now_ms)]} if headers else {}
        book.publish(book.seal(book.draft(now_ms), lacking, headers))
    assert book.table.cursors[PEER.name].answered_ms == book.table.whole_ms == now_ms - behind_ms


@pytest.mark.parametrize("beyond", [MarkSource("third"), NORTH])
def test_the_end_of_a_chain_does_not_know(beyond):
    mark(started(OWN, beyond, own=PEER), PEER, book := started(PEER))
    assert state(book, NOW) == "unknown"


def test_a_new_member_reopens_no_period_and_vouches_for_none():
    (book := started()).follow([NORTH], {}, NOW + MINUTE)
    assert (state(book, NOW), state(book, NOW, members=["north"])) == ("complete", "unknown")


def test_a_member_that_never_started_is_no_loss_and_vouches_for_no_period():
    (book := started(NORTH)).follow([], {}, NOW + MINUTE)
    assert (state(book, NOW), state(book, NOW, members=["north"])) == ("complete", "unknown")


@pytest.mark.parametrize(("carried_ms", "found"), [(NOW, "complete"), (NOW + MINUTE, "open")])
def test_a_peer_passes_on_no_row_for_the_time_before_it_carried_a_topic(carried_ms, found):
    third, later = MarkSource("third"), TopicCover.named("/later")
    book, peer = started(PEER, third), started(OWN, third, own=PEER)
    book.carry([FREIGHT, later], NOW), peer.carry([FREIGHT, later], carried_ms)
    mark(started(OWN, PEER, own=third), third, peer)
    mark(peer, PEER, book)
    assert state(book, NOW, topics=later) == found


def test_a_topic_is_known_from_when_it_is_carried():
    book, later = started(), TopicCover.named("/later")
    assert state(book, NOW, topics=later) == "unknown"
    book.carry([FREIGHT, later], NOW + MINUTE)
    assert [state(book, NOW + x, topics=later) for x in (0, MINUTE)] == ["unknown", "complete"]
    assert {state(book, NOW, topics=each) for each in (FREIGHT, ANY)} == {"complete"}
    for since_ms, covered in (NOW, (FREIGHT.pattern,)), (NOW + MINUTE, (FREIGHT.pattern, "/later")):
        question = PeriodQuery({ANY: KEPT_MS}, since_ms, NOW + 2 * MINUTE)
        assert resolve(book.table, question).topics == covered


@pytest.mark.parametrize("pattern", ["**", "/freight/*", "/*/orders", ORDERS.name])
def test_a_topic_keeps_its_start_when_another_pattern_carries_it(pattern):
    (book := started()).carry([TopicCover.matching(parsed(pattern))], NOW + MINUTE)
    other = TopicCover.named("/other/orders")
    assert (state(book, NOW), state(book, NOW, topics=other)) == ("complete", "unknown")


def test_a_partner_cannot_vouch_for_the_future():
    book = started(NORTH)
    book.take(NORTH, "north", Mark(MarkCursor(), {NORTH: SourceRow(2 * NOW)}, {}), NOW + MINUTE)
    assert [state(book, NOW + each) for each in (0, MINUTE)] == ["complete", "open"]


def test_records_that_began_by_a_wrong_clock_begin_again():
    saved = table_at(book := started(at_ms=NOW + KEPT_MS), NOW + KEPT_MS)
    assert state(started(saved=saved), NOW) == "complete"
    table_at(book, NOW)
    assert state(book, NOW) == "complete"


def test_the_table_of_a_long_life_is_bounded_and_forgets_no_loss_in_silence():
    (book := started(NORTH)).hear([NORTH])
    saved = table_at(book, NOW)
    for run in range(1, 2 * RUNS_MAX):
        table = table_at(book := started(saved=saved, at_ms=NOW + run), NOW + run)
        saved = codec.decode_table(codec.encode_times(table), codec.encode_records(table))
        assert saved == table
    assert (len(saved.runs), saved.reset(NOW), state(book, NOW)) == (RUNS_MAX, [], "lost")
    table_at(book, NOW + 12 * KEPT_MS)  # a wrong clock
    assert state(book, NOW + 10_000) == "lost"
    for later_ms in range(0, 2 * MINUTE, 1000):
        table_at(book, NOW + KEPT_MS + later_ms)
    assert state(book, NOW, now_ms=NOW + KEPT_MS + 2 * MINUTE) == "unknown"
    assert not book.table.losses


@pytest.mark.parametrize(("topics", "apart_ms"), [(1, 10_000), (1000, 1), (3, 10**7)])
def test_merged_losses_cover_each_loss(topics, apart_ms):
    times = [(TopicCover.named(f"/t/{x % topics}"), x * apart_ms) for x in range(2 * SPANS_MAX)]
    spans = merged(LostSpan(topic, LossReason.DELETED, ms, ms + 1) for topic, ms in times)
    assert len(spans) <= SPANS_MAX
    for topic, ms in times:
        assert any(x.since_ms <= ms < x.until_ms and x.topics.overlaps(topic) for x in spans)


def test_too_many_held_topics_hold_the_whole_row():
    holds = [(TopicCover.named(f"/t/{each}"), each) for each in range(2 * HELD_MAX)]
    assert SourceRow(NOW).holding(holds[:HELD_MAX]).at(ORDERS) == NOW
    row = SourceRow(NOW).holding(holds)
    assert len(row.held) == HELD_MAX
    assert all(row.at(topic) <= ms for topic, ms in holds)


def test_a_malformed_mark_is_refused_or_can_be_saved():
    rng, span = random.Random(1), LostSpan(FREIGHT, LossReason.DELETED, NOW, NOW + 9)
    good = Mark(MarkCursor(1, 2), {NORTH: SourceRow(NOW, {ORDERS: 5})}, {NORTH: (span,)})
    values = [None, -1, 2**64, 0.5, "", "id zz", "pattern a*", "name \ud800", [], {}, [[]] * 300]

    def damaged(value):
        if not (value and isinstance(value, list | dict)) or rng.random() < 0.1:
            return rng.choice(values)
        key = rng.choice(list(value) if isinstance(value, dict) else range(len(value)))
        value[key] = damaged(value[key])
        return value

    for _ in range(1000):
        data, found = json.dumps(damaged(json.loads(codec.encode_mark(good)))).encode(), None
        with suppress(ValueError):
            found = codec.decode_mark(data)
        if found is not None:
            (book := started(NORTH)).take(NORTH, "north", found, NOW)
            table = table_at(book, NOW)
            assert (
                codec.decode_table(codec.encode_times(table), codec.encode_records(table)) == table
            )


@pytest.mark.parametrize("refused", [False, True])
def test_an_overflow_makes_a_link_behind_unless_the_peer_refuses_that_topic(refused):
    owed = OwedMessages(lambda _: "")
    owed.begin_comparison(), owed.end_comparison([])
    first, second = jobs = [Entry(ORDERS.id, NOW, ORDERS.id, seq, b"") for seq in (1, 2)]
    owed.owe(jobs, AcceptedBy.SELF, NOW)
    if refused:
        owed.postpone(first)
    owed.leave_to_comparison(second)
    assert owed.debts(NOW, NOW)[AcceptedBy.SELF].behind != refused


def test_a_link_is_behind_until_it_has_sent_what_a_short_break_has_left():
    owed, missed = OwedMessages(lambda _: ""), Entry(ORDERS.id, NOW, ORDERS.id, 1, b"")
    owed.begin_comparison(), owed.end_comparison([])
    owed.owe([missed], AcceptedBy.SELF, NOW)
    seen = []
    for step in lambda: None, lambda: owed.opened(NOW + 1), lambda: owed.settle([missed]):
        step()
        seen.append(owed.debts(NOW, NOW + 2)[AcceptedBy.SELF].behind)
    assert seen == [False, True, False]


def level(name_of=lambda _: ORDERS.name):
    """Return the list of a partner's link that has compared."""
    owed = OwedMessages(name_of)
    owed.begin_comparison(), owed.end_comparison([])
    owed.moved(started(NORTH).position(NORTH, "north"), NOW)
    return owed


def to_partner(book, owed, now_ms=NOW + 10 * MINUTE):
    """Return the time and the number of losses that a mark has for the orders."""
    reader = MarkReader("south", "south", lambda topics: topics.name == ORDERS.name)
    found = mark_for(reader, owed, [table_at(book, now_ms)])
    return found.rows[NORTH].at(ORDERS) - NOW, len(found.losses.get(NORTH, ()))


ORDER = Entry(ORDERS.id, NOW + 5, b"lane", 1, b"")


def test_a_topic_is_held_and_lost_after_the_relay_has_forgotten_its_name():
    names = {ORDERS.id: ORDERS.name}
    (owed := level(lambda topic: names.get(topic, ""))).owe([ORDER], AcceptedBy.SELF, NOW)
    names.clear()
    for other in (ORDER._replace(parent=b"%d" % each) for each in range(3000)):
        owed.owe([other], AcceptedBy.SELF, NOW), owed.settle([other])
    assert to_partner(started(), owed) == (5, 0)
    owed.lose([ORDER], LossReason.DELETED)
    assert to_partner(started(), owed)[1] == 1


def test_own_messages_count_although_a_third_firm_has_brought_them_first():
    (owed := level()).owe([ORDER, lost := ORDER._replace(seq=2)], AcceptedBy.PARTNER, NOW)
    owed.postpone(ORDER), owed.lose([lost], LossReason.REFUSED)
    assert to_partner(started(), owed) == (9.5 * MINUTE, 0)
    owed.reclaim({b"lane"}.__contains__)
    assert to_partner(started(), owed) == (5, 1)


def test_what_one_relay_has_missed_is_the_firms_loss_only_if_no_other_has_delivered_it():
    book, owed = started(PEER), level()
    book.lose(PEER, [LostSpan(ORDERS, LossReason.DELETED, NOW + 5, NOW + 9)], NOW)
    mark(started(OWN, own=PEER), PEER, book)
    assert to_partner(book, owed) == (5, 0)
    assert to_partner(book, owed, NOW + 11 * MINUTE) == (9.5 * MINUTE, 1)


def test_the_wait_before_a_relays_losses_begins_again_whenever_another_has_delivered():
    book, owed = started(PEER), level()
    for minute in range(1, 6):
        dated_ms = NOW + minute * MINUTE
        book.lose(PEER, [LostSpan(ORDERS, LossReason.PAYLOAD, dated_ms, dated_ms + 1)], dated_ms)
        mark(started(OWN, own=PEER), PEER, book, dated_ms + 31_000)
        owed.moved(owed.position._replace(floors={NORTH: dated_ms - 1000}), dated_ms)
        assert to_partner(book, owed, dated_ms + 31_000) == (minute * MINUTE, 0)


def test_a_refused_message_keeps_only_its_own_period_open():
    book, owed, later = started(NORTH), level(), ORDER._replace(timestamp=NOW + 3 * MINUTE, seq=2)
    theirs = started()

    def states(minute):
        table = table_at(theirs, now_ms := NOW + minute * MINUTE)
        sent = mark_for(MarkReader("own", "south", lambda _: True), owed, [table])
        book.take(NORTH, "north", codec.decode_mark(codec.encode_mark(sent)), now_ms)
        return [state(book, NOW + x * MINUTE, topics=FREIGHT, now_ms=now_ms) for x in (0, 1, 3, 4)]

    owed.owe([ORDER], AcceptedBy.SELF, NOW), owed.postpone(ORDER)
    assert states(2) == ["open", "complete", "open", "open"]
    owed.owe([later], AcceptedBy.SELF, later.timestamp), owed.postpone(later)
    assert states(5) == ["open", "complete", "open", "complete"]
    after = resolve(book.table, PeriodQuery({ORDERS: KEPT_MS}, NOW + MINUTE, NOW + 9 * MINUTE))
    assert after.resolved_ms == ORDER.timestamp  # a stream's watermark must not pass the message
    owed.settle([ORDER, later])
    assert states(6) == ["complete"] * 4


def test_a_member_or_its_relay_that_starts_late_makes_no_period_unknown():
    (book := started()).follow([NORTH], {"north": NORTH, "added": NORTH}, NOW + MINUTE)
    mark(theirs := started(at_ms=NOW + 3 * MINUTE), NORTH, book, NOW + 5 * MINUTE)
    early = LostSpan(ANY, LossReason.UNRECORDED, 0, added_ms := NOW + 5 * MINUTE)
    first = Mark(MarkCursor(1), {NORTH: SourceRow(added_ms)}, {NORTH: (early,)})
    book.take(NORTH, "added", first, added_ms)
    mark(theirs, NORTH, book)
    assert [state(book, x) for x in (NOW + 2 * MINUTE, added_ms - 1000)] == ["complete"] * 2


@pytest.mark.parametrize(("minutes", "found"), [(3, "complete"), (4, "unknown")])
def test_a_member_keeps_the_start_that_was_known_before_its_row_became_unknown(minutes, found):
    book = started(NORTH)
    mark(started(at_ms=NOW + 3 * MINUTE), NORTH, book, NOW + 3 * MINUTE)
    book.unmarked(NORTH)
    mark(started(at_ms=NOW + minutes * MINUTE), NORTH, book)
    assert state(book, NOW + 3 * MINUTE - 1000) == found


def test_a_peer_that_adds_topics_explains_no_time_in_which_a_member_sent_no_marks():
    (book := started()).follow([PEER, NORTH], {"peer": PEER}, NOW)
    carried = LostSpan(ANY, LossReason.JOINED, 0, NOW + 5 * MINUTE)
    upgraded = LostSpan(ANY, LossReason.UNRECORDED, 0, NOW + 4 * MINUTE)
    for row, spans in [
        (SourceRow(NOW, unknown=True), (carried,)),
        (SourceRow(NOW + 9 * MINUTE), (carried, upgraded)),
    ]:
        rows = {PEER: SourceRow(NOW + 9 * MINUTE), NORTH: row}
        book.take(PEER, "peer", Mark(MarkCursor(1), rows, {NORTH: spans}), NOW + 10 * MINUTE)
    assert state(book, NOW + MINUTE) == "unknown"


@pytest.mark.parametrize("is_stated", [True, False])
@pytest.mark.parametrize("how", ["share", "limit", "their share"])
def test_a_period_is_judged_by_what_was_shared_then(how, is_stated):
    book, wide, narrow = started(NORTH), (FREIGHT.pattern,), ("/freight/other/**",)

    def share(minute, row_minute, *, whole):
        ours, theirs = (wide if whole or how != x else narrow for x in ("share", "their share"))
        closed, now_ms = (ORDERS.name,) * (how == "limit" and not whole), NOW + minute * MINUTE
        book.share(NORTH, Sharing(SharingTerms(ours, closed, theirs)), now_ms)
        row = {NORTH: SourceRow(NOW + row_minute * MINUTE)}
        book.take(NORTH, "north", Mark(MarkCursor(), row, {}), now_ms, [NORTH] * (not is_stated))
        table_at(book, now_ms)

    def states(asked):
        return [
            state(book, NOW + x * MINUTE, topics=asked, members=["north"]) for x in (0, 2, 5, 8)
        ]

    share(2, 1, whole=True), share(4, 3, whole=False), share(7, 6, whole=True)
    share(10, 9, whole=True)
    # A member without terms does not say whether it had messages left when the topic stopped.
    before = "complete" if is_stated else "lost"
    assert states(ORDERS) == ["complete", before, "unknown", "complete"]
    assert states(FREIGHT) == ["complete", before, "complete", "complete"]
    for turn in range(2 * SHARINGS_MAX):
        share(10, 9, whole=turn % 2)
    assert len(book.table.shared[NORTH]) == SHARINGS_MAX
    assert states(TopicCover(pattern="/freight/other/*"))[0::3] == ["complete"] * 2
    assert (states(ORDERS)[2], state(book, NOW + 2 * MINUTE)) == ("unknown", before)
    assert (
        codec.decode_table(codec.encode_times(book.table), codec.encode_records(book.table))
        == book.table
    )


def test_a_relays_own_absence_is_no_silence_of_its_peers():
    (book := started(PEER)).hear([PEER])
    book = started(PEER, saved=table_at(book, NOW), at_ms=(back_ms := NOW + 60 * MINUTE))
    question = PeriodQuery({ORDERS: MINUTE}, NOW, NOW + 1)
    states = [resolve(table_at(book, back_ms + x), question).state for x in (1000, MINUTE)]
    assert states == ["open", "lost"]


def test_only_a_limit_that_0_6_0_has_applied_waits_for_no_absent_member():
    def limit(book, minute, *closed):
        terms, now_ms = SharingTerms((FREIGHT.pattern,), closed), NOW + minute * MINUTE
        book.share(NORTH, Sharing(terms), now_ms)
        return table_at(book, now_ms)

    def restarted(table, records):
        return ResolvedBook(OWN, codec.decode_table(codec.encode_times(table), records), NOW)

    table, bills = limit(started(NORTH), 2, ORDERS.name), TopicCover.named("/freight/bills")
    records = json.loads(codec.encode_records(table))
    records = {key: records[key] for key in ("losses", "carried", "shared", "shares")}
    records["shared"]["member north"][0][4] = NOW  # the first format has the row there
    table = limit(restarted(table, json.dumps(records).encode()), 4, ORDERS.name, bills.name)
    book = restarted(table, codec.encode_records(table))

    assert [state(book, NOW + x * MINUTE) for x in (1, 2)] == ["lost", "complete"]
    assert state(book, NOW + 4 * MINUTE, topics=bills) == "open"
