"""Patterns of topic names, and their indexes against a plain filter."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from luxrelay.bus.topics.patterns import NameIndex, PatternIndex, TopicPattern
from luxrelay.errors import BusArgumentError

# Characters on both sides of "/" in the order of names.
PARTS = st.sampled_from(["", "a", "a-", "a0", "b", "é"])
NAMES = st.lists(PARTS | st.just("*"), min_size=1, max_size=4).map("/".join).filter(bool)
PATTERNS = (
    st.tuples(st.lists(PARTS | st.just("*"), max_size=3), PARTS | st.sampled_from(["*", "**"]))
    .map(lambda drawn: "/".join([*drawn[0], drawn[1]]))
    .filter(bool)
    .map(TopicPattern.parse)
)


@pytest.mark.parametrize(
    ("pattern", "matched", "others"),
    [
        ("/fleet/1/*", ["/fleet/1/a", "/fleet/1/*"], ["/fleet/1", "/fleet/1/a/b", "/fleet/2/a"]),
        ("/fleet/**", ["/fleet/1", "/fleet/1/a/b"], ["/fleet", "/fleets/1"]),
        ("/*/1/alarm", ["/a/1/alarm"], ["/a/b/1/alarm", "a/1/alarm"]),
        ("**", ["orders", "/a/b"], []),
        ("/a", ["/a"], ["/a/b", "/b"]),
    ],
)
def test_what_a_pattern_matches(pattern, matched, others):
    parsed = TopicPattern.parse(pattern)
    assert list(filter(parsed.matches, matched + others)) == matched
    assert parsed.text == pattern


@pytest.mark.parametrize("text", ["", "/a/**/b", "/a/dev-*", "/a/***", "\ud800", "a" * 513, 7])
def test_an_invalid_pattern_is_refused_with_a_hint(text):
    with pytest.raises(BusArgumentError) as raised:
        TopicPattern.parse(text)
    assert raised.value.hint


@given(st.sets(NAMES, max_size=40), PATTERNS, NAMES | st.just(""))
def test_the_name_index_finds_what_a_filter_finds(names, pattern, after):
    expected = sorted(name for name in names if name > after and pattern.matches(name))
    assert list(NameIndex(names).matching(pattern, after)) == expected


@given(st.sets(PATTERNS, max_size=20), st.sets(PATTERNS, max_size=20), NAMES)
def test_the_pattern_index_finds_what_a_filter_finds(kept, removed, name):
    index = PatternIndex()
    for each in kept | removed:
        index.add(each, each)
    for each in removed:
        index.remove(each, each)
    assert index.match(name) == {each for each in kept - removed if each.matches(name)}
    assert bool(index) == bool(kept - removed)


@given(PATTERNS, NAMES, NAMES, st.integers(1, 12))
def test_narrowing_by_a_prefix_loses_no_name_and_adds_none(pattern, name, other, length):
    narrowed = pattern.under(name[:length])
    assert (narrowed is not None and narrowed.matches(name)) == pattern.matches(name)
    assert narrowed is None or pattern.matches(other) or not narrowed.matches(other)


def test_a_search_looks_at_no_unrelated_branch(monkeypatch):
    unrelated = [f"/{a}/{n}/x" for a in ("chat", "fleet/1/deep", "zoo") for n in range(1000)]
    index, looked_at = NameIndex([*unrelated, "/fleet/1/a", "/fleet/2/a"]), []
    matches = TopicPattern.matches
    monkeypatch.setattr(TopicPattern, "matches", lambda *x: looked_at.append(x) or matches(*x))
    assert list(index.matching(TopicPattern.parse("/fleet/*/a"))) == ["/fleet/1/a", "/fleet/2/a"]
    assert len(looked_at) < 10


@given(PATTERNS, PATTERNS)
def test_patterns_overlap_if_a_name_matches_both(one, other):
    literals = [
        {"x", *(x for p in (one, other) for x in p.parts[at : at + 1] if isinstance(x, str))}
        for at in range(5)
    ]
    names = ("/".join(parts) for size in range(1, 6) for parts in product(*literals[:size]))
    assert one.overlaps(other) == any(one.matches(x) and other.matches(x) for x in names)
