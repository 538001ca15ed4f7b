"""A setting takes effect, or `node check` says why not."""

import json
from fnmatch import filter as matching

import pytest

from luxrelay.cli.main import main
from luxrelay.node.config.settings import KEYS, PROFILES
from luxrelay.node.config.warnings import CAPPED_BY, NEEDS

OPEN = "gossip.open = true\n"


@pytest.fixture
def check(tmp_path, capsys):
    """Return the warnings of `node check` for some lines of a valid file."""

    def run(lines):
        path = tmp_path / "relay.toml"
        path.write_text(f'node.data_dir = "d"\n{lines}\n', encoding="utf-8")
        status = main(["node", "check", "--config", str(path), "--json"])
        said = json.loads(capsys.readouterr().out)
        assert (status, said["problems"]) == (0, [])
        return said["doubts"]

    return run


def namespace(topic="/a/1/b", more=""):
    """Return the table of one namespace."""
    return f"[[namespace]]\ncontent_topic = {json.dumps(topic, ensure_ascii=False)}\n{more}"


@pytest.mark.parametrize(
    ("lines", "said"),
    [
        (
            'gossip.open = true\nstore.blob_ttl_ms = "1h"',
            "blob_ttl_ms: 3,600,000 is limited to 600,000 by store.ttl_ms",
        ),
        (
            'store.namespace_quota_bytes = "2GiB"\nstore.max_storage_bytes = "1GiB"',
            "by store.max_storage_bytes",
        ),
        (namespace(more=f"quota_bytes = {2**50}"), "relay.toml:4 [namespace] quota_bytes"),
        ("gossip.outbound_target = 30", "30 is limited to 16"),
        ('gateway.listen = "127.0.0.1:0"\ngateway.event_id_lanes_max = 999', "limited to 167"),
        ('gateway.anonymous = "anybody"', "no effect without gateway.listen"),
        ("gossip.regions_min = 2", "no effect without gossip.places"),
        ("channel.messages_per_epoch = 5", "without channel.rate_limit_enabled"),
        ('store.thin_after_ms = "1m"', "thin_ratio"),
        ('store.ttl_ms = "5m"\n' + namespace(more="thin_ratio = 2"), "before store.thin_after_ms"),
        ("gossip.follow_demands_per_minute = 5", "gossip.carry"),
        ('store.ttl_ms = "90d"\nsync.allow_handoff = true', "keeps nothing beyond"),
        ('sync.known_hosts = ["10.0.1"]', "'10.0.1' is no IP address"),
        ('node.log_levels = ["node.catchup=debug"]', "'node.catchup'"),
        ('node.log_levels = ["net=debug", "net=error"]', "'net' is given twice"),
        *((namespace(each), "no wildcards") for each in ("/a/*", "/a/#", "/a/+/b", "a.>", "a.#")),
        *((namespace(each), "stray space") for each in ("/a ", " /a", "/a /b", "/a\n", "/a\xa0")),
        *((namespace(each), "invisible") for each in ("\ufeff/a", "/a\u200bb", "/a\tb")),
    ],
)
def test_a_setting_without_its_effect_is_reported(check, lines, said):
    """With its place, and without refusing the file."""
    (warning,) = check(lines)
    assert said in warning


@pytest.mark.parametrize(
    "lines",
    [
        *(f'node.profile = "{profile}"' for profile in PROFILES),
        'store.ttl_ms = "90d"\nstore.blob_ttl_ms = "1h"',
        'store.ttl_ms = "5s"',
        "limits.node_messages_per_s = 0\nlimits.peer_messages_per_s = 5000",
        'gateway.admin_listen = ""',
        'node.log_levels = ["net=debug", "node.catch_up=debug"]',
        *map(namespace, ("/c++/1/a", "/chat/#general", "/küche/1/my room", "/a/می\u200cروم")),
    ],
)
def test_what_takes_effect_is_not_reported(check, lines):
    """Nor is a default that another key limits."""
    assert check(lines) == []


def test_a_warning_names_the_variable_on_standard_error(tmp_path, capsys, monkeypatch):
    """The plain command says it too, and still succeeds."""
    path = tmp_path / "relay.toml"
    path.write_text('node.data_dir = "d"\n')
    monkeypatch.setenv("LUXRELAY_STORE_HOT_TTL_MS", "10d")
    assert main(["node", "check", "--config", str(path)]) == 0
    assert "LUXRELAY_STORE_HOT_TTL_MS: 864,000,000 is limited" in capsys.readouterr().err


def test_every_rule_names_keys_that_exist():
    """A rule whose key was renamed would never apply."""
    names = [f"{key.section}.{key.name}" for key in KEYS]
    assert [each for rule in CAPPED_BY + NEEDS for each in rule if not matching(names, each)] == []


def test_commands_warn_of_a_topic_in_their_arguments(tmp_path, capsys):
    """Given once or several times; the command still does its work."""
    assert main(["namespace", "derive", "--topic", "/chat/1/room "]) == 0
    assert "stray space" in capsys.readouterr().err
    topics = ["--topic", "/a", "--topic", "/shop/*"]
    assert main(["node", "init", *topics, "--out", str(tmp_path / "relay.toml")]) == 0
    assert capsys.readouterr().err.count("no wildcards") == 1


@pytest.mark.parametrize(
    ("before", "inside", "after", "warns"),
    [
        ("", "", "", True),
        ("", 'ttl_ms = "10m"', "", False),
        ('store.ttl_ms = "1d"', "", "", False),
        ("", "", '[[retention]]\nprefix = "/a/"\nttl_ms = "7d"', False),
    ],
)
def test_a_queue_on_the_default_time_to_live_is_pointed_out(check, before, inside, after, warns):
    queue = namespace(more=f'queue_groups = ["g"]\n{inside}')
    said = check(f'{OPEN}gateway.listen = "127.0.0.1:0"\n{before}\n{queue}\n{after}')
    assert ["/a/1/b expire after the default of 10m" in each for each in said] == [True] * warns
