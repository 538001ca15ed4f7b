"""The topics that follow from a file and a set of changes."""

from dataclasses import replace
from itertools import permutations
from pathlib import Path

import pytest

from luxrelay.bus import SigningKey
from luxrelay.bus.changes.change import Change, ChangeSubject
from luxrelay.errors import NodeError
from luxrelay.node.changes import book
from luxrelay.node.changes.topics import (
    as_written,
    depends_on_unlisted,
    unlisted_key_warnings,
    with_changes,
)
from luxrelay.node.config.loading import parse_config

HOUR = 3_600_000
FILE = parse_config(
    """
    [node]
    data_dir = "data"
    [[namespace]]
    content_topic = "/orders"
    ttl_ms = "9h"
    [[namespace]]
    pattern = "/logs/**"
    ttl_ms = "1h"
    when_full = "evict"
    """,
    source="relay.toml",
    base=Path("/nowhere"),
)


def change(*replaced, name="/orders", time_ms=0, **values):
    return Change(
        subject=ChangeSubject.of_topics(name),
        values={"carried": True, **values},
        replaces=tuple(each.digest for each in replaced),
        time_ms=time_ms,
    )


def entry(*changes, name="/orders"):
    """Return a topic's entry, which the order of arrival must not change."""
    configs = [with_changes(FILE, each) for each in permutations(changes)]
    found = [
        next((x for x in each.namespaces if x.content_topic == name), None) for each in configs
    ]
    assert len({repr(each) for each in found}) == 1
    assert as_written(configs[0]) == FILE
    return found[0]


@pytest.mark.parametrize(
    ("key", "less", "more", "in_force"),
    [
        ("ttl_ms", HOUR, 2 * HOUR, 2 * HOUR),
        ("ttl_ms", HOUR, None, 9 * HOUR),
        ("ttl_ms", None, 10 * HOUR, 10 * HOUR),
        ("quota_bytes", 2**20, 2**30, 2**30),
        ("when_full", "evict", "refuse", "refuse"),
        ("queue_groups", ["a"], ["a", "b"], ("a", "b")),
        ("queue_groups", ["a"], [], ()),
        ("keep_latest", False, True, True),
    ],
)
def test_of_rivals_the_one_that_keeps_more_counts_whatever_their_times(key, less, more, in_force):
    assert getattr(entry(change(time_ms=9, **{key: less}), change(**{key: more})), key) == in_force


def test_a_change_replaces_only_the_values_that_it_has_and_only_those_that_it_has_seen():
    first = change(time_ms=9, ttl_ms=30 * HOUR, quota_bytes=2**30)
    second = change(first, ttl_ms=20 * HOUR)
    third = change(second, ttl_ms=HOUR)
    assert entry(first, second, third).ttl_ms == HOUR
    assert entry(first, second, third).quota_bytes == 2**30
    assert entry(first, second, third, change(first, ttl_ms=2 * HOUR)).ttl_ms == 2 * HOUR


def test_a_deletion_overrides_the_file_and_loses_against_any_rival():
    assert entry(change(carried=False, deleted_ms=5)) is None
    assert entry(change(carried=False, deleted_ms=5), change(packs=True)).ttl_ms == 9 * HOUR


def test_a_queue_does_not_evict_for_a_rival():
    assert entry(change(queue_groups=["a"]), change(when_full="evict")).when_full == "refuse"


def test_a_topic_of_a_pattern_keeps_what_no_change_sets():
    found = entry(change(name="/logs/web", quota_bytes=2**30), name="/logs/web")
    assert (found.ttl_ms, found.when_full) == (HOUR, "evict")


def test_a_key_that_a_file_has_lost_is_named():
    key = SigningKey.generate()
    (warning,) = unlisted_key_warnings(FILE, [change(ttl_ms=HOUR).signed(key)])
    assert key.public_field.hex() in warning
    assert "luxrelay cluster adopt" in warning


def test_a_change_that_only_an_unlisted_key_has_replaced_must_be_replaced_again():
    listed, gone = SigningKey.generate(), SigningKey.generate()
    first = change(ttl_ms=30 * HOUR).signed(listed)
    second = change(first, ttl_ms=20 * HOUR).signed(gone)
    for replaced, depends in ([second], True), ([first, second], False):
        third = change(*replaced, ttl_ms=HOUR).signed(listed)
        assert depends_on_unlisted([first, second, third], {listed.public_field}) is depends


def test_a_full_book_warns_refuses_and_has_room_again_with_a_new_key(tmp_path, monkeypatch):
    monkeypatch.setattr(book, "CHANGES_MAX", 3)
    old, new = SigningKey.generate(), SigningKey.generate()

    def book_of(key):
        return book.ChangeBook(replace(FILE, data_dir=tmp_path, operator_keys=(key.public_field,)))

    full, changes = book_of(old), [change(time_ms=each).signed(old) for each in range(3)]
    full.add(changes)
    full.note_in_force([each.digest for each in changes])
    assert "100 %" in next(full.problems()).text
    with pytest.raises(NodeError, match="replace the signing key"):
        full.add([change(time_ms=3).signed(old)])
    book_of(new).add([adopted := change(*changes).signed(new)])
    assert book_of(new).state.digests == {adopted.digest}
