"""The steward's commands, and what `node check` says of a member's configuration."""

import json
import re
import shutil
from pathlib import Path

import pytest

from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.cli.main import main
from luxrelay.errors import ConfigError
from luxrelay.node.cluster.consortium.roster import read_roster
from luxrelay.node.config.loading import load_config
from luxrelay.node.folder import peer_id_of

A, B, C = (
    f"/ip4/192.0.2.{x}/tcp/9640/p2p/"
    + peer_id_of(SigningKey.from_seed(SignatureScheme.ED25519, bytes([x]) * 32))
    for x in (1, 2, 3)
)
MEMBER = '[node]\ndata_dir = "data"\n[consortium]\nroster = "freight.roster"\n'
SHARING = MEMBER + 'share = ["/freight/**"]\n'
GATEWAY = '[gateway]\nlisten = "127.0.0.1:9643"\nbehind_proxy = true\n'


@pytest.fixture
def run(tmp_path, monkeypatch, capsys):
    def command(line, *, fails=False):
        assert bool(main(line.split())) == fails
        return "".join(capsys.readouterr())

    monkeypatch.chdir(tmp_path)
    command("consortium init freight --share /freight/**")
    return command


def current():
    return read_roster(Path("freight.roster"), "")


def test_each_change_is_one_version(run):
    run(f"consortium add carrier {A} {B}")
    assert json.loads(run(f"consortium add shipper {C} --json"))["members"]["shipper"] == [C]
    assert "already" in run(f"consortium add carrier {A}")
    moved = A.replace("/ip4/192.0.2.1", "/dns4/carrier.example")
    run(f"consortium add carrier {moved}")
    assert (current().version, current().members["carrier"]) == (4, (moved, B))

    assert "policy close" not in run(f"consortium remove carrier {B.rpartition('/')[2]}")
    assert "policy close" in run("consortium remove shipper")
    assert "no longer has '/freight/**'" in run("consortium share /customs/* /freight/1/orders")
    assert current().members == {"carrier": (moved,)}
    assert (current().version, current().share) == (7, ("/customs/*", "/freight/1/orders"))


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("init freight --share /x", "already exists"),
        ("init ../up --share /x", "not a valid name"),
        ("init other --share /a/**/b", "must be the last part"),
        ("remove nobody", "its members are: carrier"),
        ("limit /freight/a --to carrier nobody", "its members are: carrier"),
        ("limit /freight/a* --to carrier", "a whole part"),
        ("limit /freight/a --lift", "no such limit"),
        ("share luxrelay.roster?limit=", "reserved"),
        (f"add carrier {B} --replaces 12D3", "no such relay"),
        ("merge other.pem", "no roster"),
        ("remove carrier 12D3", "no such relay"),
        (f"add shipper {A}", "both carrier and shipper"),
        ("add shipper 192.0.2.9:9640", "node id --config FILE --address"),
        (f"add \x1b[2J {B}", "not a valid name"),
        (f"add shipper {B} --key other.pem", "has not signed"),
        (f"add shipper {B} --key absent.pem", "only the steward"),
    ],
)
def test_a_refused_command_changes_nothing(run, line, words):
    run(f"consortium add carrier {A}")
    run("keys new other.pem")
    before = {each: each.read_bytes() for each in Path().iterdir()}
    said = run(f"consortium {line}", fails=True)
    assert words in said
    assert "\x1b" not in said
    assert {each: each.read_bytes() for each in Path().iterdir()} == before


def test_only_lifting_ends_a_limit(run):
    for name, address in {"shipper": A, "north": B, "south": C}.items():
        run(f"consortium add {name} {address}")
    run("consortium limit /freight/n/** --to shipper north")
    run("consortium share /customs/**")
    run("consortium share **")
    run("consortium remove north")
    shown = json.loads(run(f"consortium add north {B} --json"))
    assert (shown["share"], shown["limits"]) == (["**"], {"/freight/n/**": ["shipper"]})
    assert "will cross to north, south" in run("consortium limit /freight/n/** --lift")
    assert "/freight/quote/replies" in run("consortium limit /freight/quote --to north")


def test_a_new_identity_replaces_the_old_one_in_one_version(run):
    run(f"consortium add carrier {A}")
    (place, _, old), new = A.rpartition("/"), B.rpartition("/")[2]
    assert f"No longer admitted: {old}" in run(f"consortium add carrier {place}/{new}")
    assert list(current().relays) == [new]
    run(f"consortium add carrier {C} --replaces {new}")
    assert (current().version, current().members) == (4, {"carrier": (C,)})


def test_the_steward_may_bring_a_key_and_must_choose_among_rosters(run):
    run("keys new own.pem --scheme ml-dsa-65")
    run("consortium init customs --share /customs/** --key own.pem")
    assert "--roster" in run(f"consortium add carrier {A}", fails=True)
    assert "version 2" in run(f"consortium add carrier {A} --roster customs.roster --key own.pem")


@pytest.mark.slow
def test_a_firm_has_its_address_before_it_has_a_roster(run):
    said = run("cluster init --relays 1 --roster theirs.roster --share /freight/** --out firm")
    config = "--config firm/relay-1/relay.toml"
    assert f"add MEMBER {run(f'node id {config} --address')}" in said
    assert "send the steward" in run(f"node check {config}", fails=True)
    shutil.copy("freight.roster", "theirs.roster")
    assert "does not list this relay" in run(f"node check {config}")


def test_relays_on_other_hosts_get_a_copy(run):
    hosts = "--host 192.0.2.1 --host b.example"
    said = run(f"cluster init {hosts} --roster freight.roster --share /freight/** --json")
    run(f"consortium add carrier {' '.join(json.loads(said)['addresses'])}")
    assert "consortium add MEMBER /ip4/192.0.2.3/" in run("cluster add --host 192.0.2.3")
    for number in (1, 2, 3):
        config = load_config(Path(f"cluster/relay-{number}/relay.toml"))
        assert config.consortium.roster.parent.name == f"relay-{number}"
        assert read_roster(config.consortium.roster, "").version == 1
    assert len(current().relays) == 2


@pytest.mark.parametrize(
    ("text", "key"),
    [
        (f'{SHARING}[gossip]\nbootstrap = ["{A}"]', "[gossip] bootstrap"),
        (f"{SHARING}[gossip]\ndht = true", "[gossip] dht"),
        (f'{SHARING}[sync]\nlisten = "0.0.0.0:9641"', "[sync] listen"),
        (f'{SHARING}[sync]\nlisten = "[::]:9641"\ntls_certificate = "c"\ntls_key = "k"', "listen"),
        ('[node]\ndata_dir = "d"\n[consortium]\nshare = ["/a"]', "[consortium] share"),
        (f'{MEMBER}share = ["/a*"]', "[consortium] share"),
    ],
)
def test_check_and_start_refuse_what_would_let_others_in(run, text, key):
    Path("relay.toml").write_text(text)
    assert key in run("node check --config relay.toml", fails=True)
    with pytest.raises(ConfigError, match=re.escape(key)):
        load_config(Path("relay.toml"))


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (MEMBER, "no topic crosses"),
        (f'{MEMBER}share = ["/freight/1/*", "**"]', "does not share all of **;"),
        (f'{SHARING}[gossip]\npeers = ["{A}"]', "a relay of carrier, which therefore gets every"),
        (f'{SHARING}[http]\nlisten = "0.0.0.0:9642"', "ids of private topics"),
        (f'{SHARING}{GATEWAY}anonymous = "anybody"', "lets anybody"),
    ],
)
@pytest.mark.slow
def test_check_warns(run, text, words):
    Path("relay.toml").write_text(text)
    run(f"consortium add carrier {A}")
    run(f"consortium add shipper {run('node id --config relay.toml --address')}")
    assert words in run("node check --config relay.toml")


def test_what_is_shared_is_carried_and_keeps_the_settings_of_its_table(tmp_path):
    (path := tmp_path / "relay.toml").write_text(
        f'{MEMBER}share = ["/a/**", "/b/**", "/c", "/d", "/a/1"]\n'
        '[[namespace]]\npattern = "/a/**"\nttl_ms = "7d"\n'
        '[[namespace]]\ncontent_topic = "/c"\nttl_ms = "1d"\n'
    )
    config = load_config(path)
    assert [x[:2] for x in config.topic_rules.patterns] == [("/a/**", 7 * 86_400_000), ("/b/**", 0)]
    assert {x.content_topic: x.ttl_ms for x in config.namespaces} == {"/c": 86_400_000, "/d": 0}


def test_a_merge_has_the_changes_of_both_copies_and_names_them(run):
    assert "stored past" in run(f"consortium add shipper {A}")
    run(f"consortium add north {B}")
    run("consortium limit /freight/n/** --to shipper north")
    shutil.copy("freight.roster", "freight.old")
    run("consortium share /freight/** /customs/**")
    assert "stored past" not in run(f"consortium add north {C} --replaces {B} --roster freight.old")
    run("consortium share /freight/n/** --roster freight.old")

    said = run("consortium merge freight.old")
    assert f"the relay {B.rpartition('/')[2]} of north is not taken" in said
    assert f"the relay {C.rpartition('/')[2]} of north is taken" in said
    assert current().members == {"north": (C,), "shipper": (A,)}
    assert current().extension.limits == {"/freight/n/**": {"north", "shipper"}}
    assert set(current().share) == {"/freight/n/**", "/customs/**"}


def test_copies_that_leave_no_shared_topic_are_not_merged(run):
    shutil.copy("freight.roster", "freight.old")
    run("consortium share /freight/a")
    run("consortium share /freight/b --roster freight.old")
    assert "in common" in run("consortium merge freight.old", fails=True)
    run("consortium share /freight/** --roster freight.old")
    assert "share    '/freight/**'" in run("consortium merge freight.old")
