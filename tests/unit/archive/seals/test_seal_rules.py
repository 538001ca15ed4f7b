"""Which seals an archive keeps, when it asks again, and which it deletes."""

import random
from dataclasses import replace

import pytest

from luxrelay.archive.seals import stream
from luxrelay.archive.seals.kept import KEPT_MAX, KeptSeal, SealContent, exported, with_answers
from luxrelay.archive.seals.schedule import (
    PAUSE_MAX_MS,
    Backoff,
    TopicDay,
    unneeded,
    unrecorded,
)
from luxrelay.bus.seals.seal import SealDoubt, SealPeriod

SILENT, DELETED = "possible loss (silent) from b", "possible loss (deleted) from b"


def seal(messages, *doubts):
    found = frozenset(SealDoubt(*(*each, "why")[:4]) for each in doubts)
    content = SealContent(SealPeriod(0, 100), found, messages, bytes([messages]), has_retries=True)
    return KeptSeal(signer="a", asked_ms=0, notes=("note",), content=content)


def after(*answers):
    kept = []
    for each in answers:
        kept = with_answers(kept, [each])
    return kept


@pytest.mark.parametrize(
    ("earlier", "later", "kept", "in_export"),
    [
        (seal(1, ("open", 50, 100)), seal(2), [2], [2]),
        (seal(1), seal(2), [1, 2], [2]),
        (seal(1, ("open", 50, 100)), seal(2, ("unknown", 0, 60)), [1, 2], [2, 1]),
        (seal(2, ("open", 50, 100)), seal(1), [2, 1], [1, 2]),
        (seal(1, ("lost", 5, 9, DELETED), ("open", 50, 100)), seal(2), [1, 2], [2, 1]),
        (seal(1, ("lost", 5, 9, SILENT)), seal(2), [1, 2], [2]),
        (seal(1), KeptSeal(signer="a", asked_ms=9, reason="down"), [1], [1]),
    ],
    ids=["final", "late", "wiped", "denies", "hides a loss", "withdraws a silence", "absent"],
)
def test_a_later_seal_takes_away_no_evidence(earlier, later, kept, in_export):
    found = after(earlier, later)

    assert [x.content.messages for x in found] == kept
    assert [x.content.messages for x in exported(found)] == in_export


@pytest.mark.parametrize(
    ("doubts", "is_pending"),
    [
        ([], False),
        ([("unknown", 0, 50)], False),
        ([("lost", 5, 9, DELETED)], False),
        ([("unknown", 0, 100)], True),
        ([("open", 99, 100)], True),
        ([("lost", 5, 9, SILENT)], True),
    ],
)
def test_a_seal_is_pending_while_its_doubts_can_change(doubts, is_pending):
    assert after(seal(1, *doubts))[0].is_pending == is_pending


def test_answers_without_news_change_nothing_and_a_liar_fills_no_table():
    absent = KeptSeal(signer="a", asked_ms=1, reason="down")
    assert after(absent, replace(absent, asked_ms=2, reason="still down")) == [absent]
    first = seal(1, ("open", 50, 100, "waiting for 5 s"))
    assert after(absent, first, seal(1, ("open", 50, 100, "waiting for 9 s"))) == [first]

    found = after(*(seal(200 - n, ("open", 50, 100)) for n in range(100)))
    assert (len(found), found[0].content.messages) == (KEPT_MAX, 200)


def test_the_days_of_a_topic_get_no_hole():
    recorded = {b"idle": (90, 97), b"late": (99, 100)}
    active = [TopicDay(97, b"late"), TopicDay(10, b"new"), TopicDay(99, b"unread")]

    found = [*unrecorded(100, [b"idle", b"late", b"new", b"quiet"], recorded, active)]

    assert found[:4] == [(98, b"idle"), (99, b"idle"), (97, b"late"), (98, b"late")]
    assert found[4:] == [(day, b"new") for day in range(70, 100)]


def test_pauses_double_up_to_an_hour():
    backoff, asked, subject = Backoff(), [], TopicDay(1, b"t")
    for minute in range(1_000, 1_200):
        if due := backoff.due([subject], minute * 60_000):
            backoff.asked(due, minute * 60_000)
            asked.append(minute - 1_000)

    assert asked == [0, 1, 3, 7, 15, 31, 63, 123, 183]
    assert backoff.due([subject], 1_183 * 60_000 - PAUSE_MAX_MS), "the clock was set back"


def test_retention_takes_the_seals_of_days_that_it_empties_and_of_old_idle_days():
    def left(*messages):
        sealed = {TopicDay(day, b"t") for day in range(60, 75)}
        given = [(TopicDay(day, b"t"), keep_days, goes) for day, keep_days, goes in messages]
        return sorted(x.day for x in sealed - unneeded(100, sealed, given, 30))

    assert left() == left((62, 30, True), (70, 30, False)) == [*range(70, 75)]
    assert left((72, None, False)) == [*range(60, 75)]
    assert left((60, None, False), (62, 30, True)) == [60, 61, *range(63, 75)]
    assert 62 in left((62, 30, True), (62, 365, False))


def test_a_day_is_sorted_in_pieces_and_each_message_comes_once(monkeypatch):
    monkeypatch.setattr(stream, "PIECE_BYTES", 50_000)
    rng = random.Random(1)
    rows = [((n,), (rng.randbytes(rng.choice([0, 9, 20_000])), None)) for n in range(500)]

    assert [*stream.in_order(rng.sample(rows * 2, 1_000))] == rows
