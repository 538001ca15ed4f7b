"""Why a gap exists, and whether it is final."""

from dataclasses import replace

import pytest

from luxrelay.bus.answers import Gap, Head
from luxrelay.client.core.reader.verdicts import RangeAnswer, judge

LANE = bytes(20)
HOLE = Gap(LANE, 3, 4, "missing", newest_ms=50)
EXPECTS, EXPIRED, EVICTED = RangeAnswer(), RangeAnswer(expired_to=9), RangeAnswer(deleted_to=9)
ERASED, FORGOTTEN = RangeAnswer(erased=[(3, 4)]), RangeAnswer(window_ms=51)
BEHIND = RangeAnswer(held_to=2)


@pytest.mark.parametrize(
    ("answers", "reason", "is_confirmed", "after_the_wait"),
    [
        ([EXPIRED], "expired", True, "expired"),
        ([EXPIRED, EVICTED], "evicted", True, "evicted"),
        ([ERASED, ERASED], "erased", True, "erased"),
        ([ERASED, EXPIRED], "expired", True, "expired"),
        ([EXPIRED, EXPIRED, EXPECTS], "missing", False, "missing"),
        ([EXPIRED, None], "missing", False, "expired"),
        ([EXPIRED, EXPIRED, None], "expired", False, "expired"),
        ([EXPIRED, FORGOTTEN], "expired", False, "expired"),
        ([EXPIRED, RangeAnswer(window_ms=50)], "missing", False, "missing"),
        ([None, None], "missing", False, "missing"),
    ],
)
def test_the_answers_decide(answers, reason, is_confirmed, after_the_wait):
    (now,), (later,) = judge(HOLE, answers), judge(HOLE, answers, waited_to=4)
    reasons = ["erased" if each.gap.erased else each.gap.reason for each in (now, later)]

    assert (reasons, now.is_confirmed) == ([reason, after_the_wait], is_confirmed)
    assert later.is_confirmed == later.gap.final


@pytest.mark.parametrize(
    ("answers", "is_erased"),
    [([ERASED, BEHIND], True), ([ERASED, BEHIND, EXPECTS], False), ([EXPIRED, BEHIND], False)],
)
def test_a_relay_that_is_behind_keeps_a_gap_open_but_hides_no_erasure(answers, is_erased):
    (verdict,) = judge(HOLE, answers, waited_to=4)
    assert (verdict.gap.erased, verdict.gap.final) == (is_erased, is_erased)
    assert not verdict.is_confirmed


@pytest.mark.parametrize(("earliest", "expired_ms"), [(5, 20), (7, 99)])
def test_what_has_expired_is_dated_by_the_floor_unless_more_awaits_deletion(earliest, expired_ms):
    """The window moves on, so by it a new reader would report what expired before its first run."""
    held = {"earliest_seq": earliest, "contiguous_seq": 9, "latest_seq": 9, "window_start_ms": 100}
    head = Head(namespace_id=LANE, parent_id=LANE, floor_seq=4, floor_ms=20, **held)
    assert RangeAnswer.of_head(Head.of(head.to_json())).expired_ms == expired_ms


def test_a_gap_is_cut_where_the_verdict_changes():
    declared = replace(HOLE, first=1, last=9, reason="expired")
    other = RangeAnswer(expired_to=2, deleted_to=4, erased=[(7, 7)])

    parts = [each.gap for each in judge(declared, [RangeAnswer.of_gap(declared), other])]

    assert [(x.first, x.last, x.final) for x in parts] == [
        (1, 4, True),
        (5, 6, False),
        (7, 7, True),
        (8, 9, False),
    ]


def test_what_expires_later_is_not_given_up_with_the_first():
    parts = judge(HOLE, [EXPIRED, None], waited_to=3)
    assert [(each.gap.last, each.is_confirmed) for each in parts] == [(3, True), (4, False)]


@pytest.mark.parametrize(("messages", "reason"), [(5, "missing"), (3, "evicted")])
def test_a_relay_that_counts_a_message_has_not_deleted_it(messages, reason):
    counts = {"earliest_seq": 1, "contiguous_seq": 5, "latest_seq": 5, "messages": messages}
    answer = RangeAnswer.of_head(Head(namespace_id=LANE, parent_id=LANE, **counts))
    assert [each.gap.reason for each in judge(HOLE, [answer])] == [reason]
