"""What is in force when a steward has signed on several copies of its roster."""

from functools import reduce
from itertools import count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.errors import ConfigError
from luxrelay.node.cluster.consortium.branches import BRANCHES_MAX, RosterBranches
from luxrelay.node.cluster.consortium.draft import REMOVALS_MAX, RosterDraft
from luxrelay.node.cluster.consortium.extension import PREFIX, STAMPS_MAX, RosterExtension
from luxrelay.node.cluster.consortium.files import SAVED_FILES, RosterFiles, write_branches
from luxrelay.node.cluster.consortium.roster import SHARED_MAX, Roster, overlapping
from luxrelay.node.folder import peer_id_of

KEYS = {x: SigningKey.from_seed(SignatureScheme.ED25519, x.encode() * 32) for x in "sabcde"}
ADDRESSES = {x: [f"/ip4/192.0.2.1/tcp/9640/p2p/{peer_id_of(key)}"] for x, key in KEYS.items()}
SHARE = "/freight/**", "/news"
CLOCK = count(1_700_000_000_000_000, 10**7)


def of_0_5_0(version, members, listed=SHARE):
    return Roster.signed(KEYS["s"], "freight", version, listed, {x: ADDRESSES[x] for x in members})


FIRST = of_0_5_0(4, "abc")


def after(roster, change, name="", now_us=None):
    draft = RosterDraft(roster if change == "merge" else RosterBranches(roster))
    match change:
        case "add":
            draft.members[name] = ADDRESSES[name]
        case "move":
            draft.members[name] = [x.replace("9640", "9650") for x in ADDRESSES[name]]
        case "remove":
            draft.members.pop(name, None)
        case "limit":
            draft.limits["/freight/x/**"] = frozenset(draft.members) - {name}
        case "lift":
            draft.limits.clear()
        case "share":
            draft.share = list(name)
    return draft.signed(KEYS["s"], now_us or next(CLOCK))


def seen(first, *later):
    return reduce(lambda state, each: state.joined([each]), later, RosterBranches(first))


def may_read(state, name):
    return name in state.members and all(name in to for to in state.limits.values())


CHANGES = st.sampled_from(("remove", "limit", "add", "lift"))
STEPS = st.tuples(st.integers(0, 6), CHANGES, st.sampled_from("abd"), st.booleans())


@settings(deadline=None)
@given(st.lists(STEPS, min_size=2, max_size=7), st.randoms(use_true_random=False))
def test_no_copy_undoes_a_restriction_and_all_relays_agree(steps, rng):
    """Only a change that was signed on a copy with the restriction may end it."""
    versions, ancestors, shut_out = [FIRST], [{0}], {}
    for number, (copy, change, name, clock_is_wrong) in enumerate(steps, 1):
        old = versions[copy % number]
        versions.append(new := after(old, change, name, 1000 * number * clock_is_wrong))
        ancestors.append(ancestors[copy % number] | {number})
        state = seen(new)
        for at, (how, who) in list(shut_out.items()):
            ends = who in state.members if how == "remove" else change in {"lift", "limit"}
            if at in ancestors[-1] and ends:
                del shut_out[at]
        if may_read(seen(old), name) and not may_read(state, name):
            shut_out[number] = change, name

    state = seen(*versions)
    assert seen(*rng.sample(versions, len(versions))) == state
    assert not [name for _, name in shut_out.values() if may_read(state, name)]
    removed = {name for _, change, name, _ in steps if change == "remove"}
    assert {x for each in versions for x in each.members} - removed <= state.members.keys()
    merged = seen(after(state, "merge"), *versions)
    assert (merged.others, merged.terms) == ((), state.terms)


def test_an_old_copy_drops_no_later_member_and_its_restrictions_count():
    main = after(FIRST, "add", "d")
    old = after(after(after(FIRST, "remove", "a"), "limit", "b"), "share", ["/freight/x/*", "/y"])
    state = seen(old, main)

    assert (list(state.members), set(state.share)) == (list("bcd"), {"/freight/x/*", "/y"})
    assert state.limits == {"/freight/x/**": {"c"}}


@pytest.mark.parametrize("is_abandoned", [True, False])
def test_a_stray_version_neither_displaces_others_nor_reverses_a_restriction(is_abandoned):
    def stray():
        return after(after(common, "add", "a"), "lift")

    common = after(after(FIRST, "remove", "a"), "limit", "b")
    early = stray()
    main = after(after(after(common, "add", "d"), "move", "c"), "share", [*SHARE, "/y"])
    state = seen(main, early if is_abandoned else stray())

    assert state.terms == seen(main).terms
    assert "the limit of /freight/x/** is taken" in state.differences


@pytest.mark.parametrize("has_history", [True, False])
def test_what_0_5_0_signs_on_an_old_copy_neither_displaces_nor_readmits(has_history):
    old = after(FIRST, "limit", "c") if has_history else FIRST
    without_a = of_0_5_0(old.version + 1, "bc", old.listed)
    main = after(after(without_a, "add", "d"), "share", [*SHARE, "/y"])
    assert seen(main, of_0_5_0(20, "abc", old.listed)).terms == seen(main).terms


def test_a_copy_from_before_the_upgrade_keeps_the_changes_that_0_5_0_made_later():
    main = after(of_0_5_0(6, "bcd"), "limit", "c")
    assert list(seen(main, after(after(FIRST, "add", "e"), "move", "a")).members) == list("bcde")


def test_a_narrower_share_drops_only_what_its_copy_had():
    main = after(FIRST, "share", ["/news", "/customs"])
    assert seen(main, after(FIRST, "share", ["/freight/x"])).share == ("/customs",)


def test_a_relay_that_has_missed_versions_takes_a_readmission():
    removed = after(FIRST, "remove", "a")
    state = seen(removed, after(after(removed, "add", "d"), "add", "a"))
    assert (list(state.members), state.others) == (list("abcd"), ())


def test_a_removal_holds_whichever_release_has_signed_on_either_copy():
    def twice(roster):
        return after(after(roster, "add", "d"), "share", [*SHARE, "/y"])

    extended = after(FIRST, "limit", "c")
    assert "a" not in seen(of_0_5_0(5, "bc"), twice(FIRST)).members
    assert "a" not in seen(after(FIRST, "remove", "a"), of_0_5_0(9, "abcd")).members
    assert "a" not in seen(of_0_5_0(6, "bc", extended.listed), twice(extended)).members
    assert seen(extended, of_0_5_0(9, "abcd")).single == extended


def test_relays_of_0_5_0_see_no_pattern_that_overlaps_a_limit():
    draft = RosterDraft(seen(FIRST))
    draft.limits[odd := "/freight/*/a:b,c&d=é %20+"] = frozenset("ab")
    roster = Roster.decode(draft.signed(KEYS["s"], 1).encoded, "")

    assert [x for x in roster.listed if not x.startswith(PREFIX)] == ["/news"]
    assert overlapping([odd], roster.share)
    assert seen(roster).limits == {odd: {"a", "b"}}


def test_too_many_branches_cost_no_restriction():
    idle = [after(FIRST, "add", "d") for _ in range(BRANCHES_MAX + 1)]
    state = seen(*idle, after(FIRST, "remove", "a"))
    assert (len(state.versions), list(state.members)) == (BRANCHES_MAX, list("bcd"))
    assert state.joined(idle) is state


def test_a_removal_can_be_signed_in_the_fullest_roster():
    stamps = tuple(range(1, STAMPS_MAX * 2**41, 2**41))
    removed = tuple(f"{x:064}" for x in range(REMOVALS_MAX))
    history = RosterExtension(stamps=stamps, removed=removed).entries(9)
    aged = of_0_5_0(9, "abc", ["/news", *history])
    with pytest.raises(ConfigError, match="too large"):
        after(aged, "share", [f"/{x:0200}" for x in range(SHARED_MAX)])
    share = [f"/{x:0190}" for x in range(SHARED_MAX)]
    last = after(after(aged, "share", share), "remove", "a")

    assert list(last.share) == share
    assert (len(last.extension.stamps), len(last.extension.removed)) == (STAMPS_MAX, REMOVALS_MAX)
    assert last.supersedes(aged)


@pytest.mark.parametrize(
    "text", ["x", "stamps=1", "stamps=1,0&version=1", "stamps=1&version=1&added=1", "a=%ff"]
)
def test_a_malformed_extension_is_refused(text):
    with pytest.raises(ConfigError, match="cannot be read"):
        of_0_5_0(1, "a", [PREFIX + text])


def test_all_branches_outlast_a_restart_until_they_are_merged(tmp_path):
    (path := tmp_path / "file").write_bytes(FIRST.encoded)
    state = seen(after(FIRST, "remove", "a"), after(FIRST, "remove", "b"))
    RosterFiles(path, tmp_path).save(state)
    files = RosterFiles(path, tmp_path)
    assert list(files.at_start.members) == ["c"]
    files.save(seen(after(state, "merge")))
    assert len({each.name for each in tmp_path.iterdir()} & set(SAVED_FILES)) == 2


def test_a_relay_without_its_data_folder_has_all_branches_of_a_fetched_file(tmp_path):
    state = seen(after(FIRST, "remove", "a"), after(FIRST, "remove", "b"))
    write_branches(path := tmp_path / "file", state)
    assert list(RosterFiles(path, tmp_path).at_start.members) == ["c"]
