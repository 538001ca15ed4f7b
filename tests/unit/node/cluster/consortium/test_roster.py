"""A roster counts only as its steward signed it, and a relay never goes back to an older one."""

import json
from itertools import product

import pytest

from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.bus.crypto.vouching import vouch
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.errors import ConfigError
from luxrelay.node.cluster.consortium.branches import RosterBranches
from luxrelay.node.cluster.consortium.files import SAVED_ROSTER, RosterFiles
from luxrelay.node.cluster.consortium.roster import (
    ADDRESSES_MAX,
    BYTES_MAX,
    SHARED_MAX,
    Roster,
    read_roster,
)
from luxrelay.node.folder import peer_id_of


def key(number):
    return SigningKey.from_seed(SignatureScheme.ED25519, number.to_bytes(32))


def address(number, host="/ip4/192.0.2.1"):
    return f"{host}/tcp/9640/p2p/{peer_id_of(key(number))}"


def roster(version=1, members=None, share=("/freight/**",), steward=0, name="freight"):
    members = {"carrier": [address(1)]} if members is None else members
    return Roster.signed(key(steward), name, version, share, members)


def test_the_signature_covers_the_documented_bytes():
    text = (
        '{"consortium":"freight","format":1,"members":{"carrier":["' + address(1) + '"]},'
        '"share":["/tr\\u00e4ger/**"],"version":7}'
    )
    made = json.loads(roster(7, share=["/träger/**"]).encoded)
    assert made["signature"] == vouch(key(0), b"lux.relay.roster.v1\0", text.encode()).hex()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_it_may_be_saved_anew(tmp_path, encoding):
    made = roster(share=["/träger/**"])
    text = json.dumps(json.loads(made.encoded), indent=8, sort_keys=True, ensure_ascii=False)
    (tmp_path / "file").write_bytes(text.replace("\n", "\r\n").encode(encoding))
    assert read_roster(tmp_path / "file", "") == made


@pytest.mark.parametrize(
    "change",
    [
        {"version": 2},
        {"share": ["**"]},
        {"consortium": "other"},
        {"members": {"carrier": [address(1), address(2)]}},
        {"extra": 1},
        {"signature": "00"},
    ],
)
def test_a_changed_roster_is_refused(change):
    with pytest.raises(ConfigError, match="changed after it was signed"):
        Roster.decode(json.dumps(json.loads(roster().encoded) | change), "file")


@pytest.mark.parametrize(
    "text",
    [b"", b"[]", b"7", b'"x"', b"{}", b"\xff", b"[" * 9999, b'{"format":1,"signature":7}'],
    ids=lambda text: repr(text[:30]),
)
def test_other_text_is_no_roster(text):
    with pytest.raises(ConfigError, match="no roster"):
        Roster.decode(text, "file")


def test_a_newer_format_asks_for_an_upgrade():
    with pytest.raises(ConfigError, match=r"format version 2.*upgrade"):
        Roster.decode('{"format": 2}', "file")


@pytest.mark.parametrize(
    "change",
    [
        {"version": True},
        {"version": 2**64},
        {"share": "**"},
        {"share": [7]},
        {"members": []},
        {"members": {"a": "x"}},
        {"members": {"a": [None]}},
        {"members": {"\x1b[2J": [address(1)]}},
        {"consortium": None},
        {"extra": 1},
    ],
)
def test_a_signature_does_not_make_it_valid(change):
    content = json.loads(roster().encoded) | change
    del content["signature"]
    signed = json.dumps(content, sort_keys=True, separators=(",", ":")).encode()
    content["signature"] = vouch(key(0), b"lux.relay.roster.v1\0", signed).hex()
    with pytest.raises(ConfigError) as refusal:
        Roster.decode(json.dumps(content), "file")
    assert "changed after" not in refusal.value.what
    assert refusal.value.what.isprintable()


@pytest.mark.parametrize(
    ("members", "words"),
    [
        ({"<b>": [address(1)]}, "not a valid name"),
        ({"a\n": [address(1)]}, "not a valid name"),
        ({"a": [address(1)], "A": [address(2)]}, "only in case"),
        ({"a": [address(1)], "b": [address(1, "/dns4/b.example")]}, "both a and b"),
        ({"a": ["/ip4/192.0.2.1/tcp/9640"]}, "with the peer's id"),
        ({"a": [address(1, "/ip4/0.0.0.0")]}, "nobody can dial"),
        ({"a": [address(1, "/dns4/a\u200b.example")]}, "ASCII"),
        ({"a": [address(x) for x in range(ADDRESSES_MAX + 1)]}, "at most"),
    ],
)
def test_what_a_steward_cannot_sign(members, words):
    with pytest.raises(ConfigError, match=words):
        roster(members=members)


def test_the_largest_roster_can_be_read():
    host = "/dns4/" + ".".join(["a" * 62] * 4)
    members = {f"{x:064}": [address(x, host)] for x in range(ADDRESSES_MAX)}
    share = [f"{x:0512}" for x in range(SHARED_MAX)]
    assert len(roster(members=members, share=share).encoded.decode().encode("utf-16")) <= BYTES_MAX
    with pytest.raises(ConfigError, match="too large"):
        roster(share=[each[-2:] + "\x01" * 500 for each in share])


def test_of_two_with_one_number_the_removal_wins():
    three = {name: [address(x)] for x, name in enumerate("abc")}
    assert roster(5, {"a": three["a"]}).rank > roster(5, three).rank > roster(4, {}).rank


def test_a_pattern_covers_another_if_it_matches_all_its_names():
    def texts(parts, most):
        return ["/".join(x) for count in range(1, most + 1) for x in product(parts, repeat=count)]

    plain = texts("ab*", 3)
    patterns = list(map(TopicPattern.parse, ["**", *plain, *(f"{x}/**" for x in texts("ab*", 2))]))
    names = {each: set(filter(each.matches, texts("abc", 4))) for each in patterns}
    for one, other in product(patterns, repeat=2):
        assert one.covers(other) == (names[one] >= names[other]), (one.text, other.text)


@pytest.fixture
def start(tmp_path):
    def with_file(configured):
        (tmp_path / "file").write_bytes(configured.encoded)
        return RosterFiles(tmp_path / "file", tmp_path)

    return with_file


def test_a_start_takes_the_newer_of_the_two_files(start):
    files = start(roster(1))
    files.save(RosterBranches(roster(3)))
    files.save(RosterBranches(roster(2)))
    assert start(roster(1)).at_start.newest == roster(3)
    assert start(roster(4)).at_start.newest == roster(4)


def test_a_lost_data_folder_does_not_bring_an_older_version_back(tmp_path):
    (tmp_path / "file").write_bytes(roster(1).encoded)
    for name in ("keys", "data", "new-data"):
        (tmp_path / name).mkdir()

    def start(data):
        return RosterFiles(tmp_path / "file", tmp_path / data, spare_dir=tmp_path / "keys")

    start("data").save(RosterBranches(roster(3)))
    assert start("new-data").at_start.newest == roster(3)


def test_the_configured_file_names_the_steward(start):
    start(roster(9)).save(RosterBranches(roster(9)))
    files = start(successor := roster(1, steward=5))
    assert files.at_start.newest == successor
    files.save(RosterBranches(roster(2, steward=5)))
    assert start(successor).at_start.newest.version == 2


def test_a_damaged_saved_version_stops_the_start(start, tmp_path):
    (tmp_path / SAVED_ROSTER).write_bytes(roster(3).encoded[:-40])
    with pytest.raises(ConfigError, match="copy the steward's newest roster over it"):
        start(roster(1))
