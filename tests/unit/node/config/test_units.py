"""Durations and sizes may be written with a unit, in the file and in the environment."""

import re
from pathlib import Path

import pytest

from luxrelay.base.settings.load import REPEATED, Document, variable
from luxrelay.errors import ConfigError
from luxrelay.node.config.loading import parse_config
from luxrelay.node.config.settings import KEYS


def read(section, name, text, source):
    """Return the value of one key, given as text in the file or in a variable."""
    toml = '[node]\ndata_dir = "d"\n'
    if source == "file":
        toml = f'{section}.{name} = "{text}"\n' + ("" if section == "node" else toml)
    environ = {variable(section, name): text} if source == "environment" else {}
    document = Document(toml, "relay.toml", environ, settings=KEYS, profiles={})
    value = document.section(section)[f"{section}.{name}"]
    return value, [each for each in document.problems if name in str(each)]


@pytest.mark.parametrize("source", ["file", "environment"])
@pytest.mark.parametrize(
    ("key", "text", "expected"),
    [
        ("store.ttl_ms", "7d", 604_800_000),
        ("store.ttl_ms", "90 days", 7_776_000_000),
        ("store.ttl_ms", "1h30m", 5_400_000),
        ("store.ttl_ms", " 1.5H ", 5_400_000),
        ("store.ttl_ms", "2w", 1_209_600_000),
        ("gossip.heartbeat_ms", "0.1s", 100),
        ("limits.burst_s", "2m", 120),
        ("store.max_storage_bytes", "2GiB", 2 * 2**30),
        ("store.max_storage_bytes", "2 GB", 2_000_000_000),
        ("store.max_storage_bytes", "512Mi", 2**29),
        ("store.max_storage_bytes", "1.1gib", 1_181_116_006),
        ("sync.out_bytes_per_s", "8MiB/s", 2**23),
        ("sync.out_bytes_per_s", "8MiB", 2**23),
    ],
)
def test_a_value_with_a_unit(source, key, text, expected):
    """It is converted to the unit of its key."""
    assert read(*key.split("."), text, source) == (expected, [])


@pytest.mark.parametrize("source", ["file", "environment"])
@pytest.mark.parametrize(
    ("key", "text", "said"),
    [
        ("store.ttl_ms", "2GiB", '"7d"'),
        ("store.ttl_ms", "3M", '"7d"'),
        ("store.ttl_ms", "-7d", '"7d"'),
        ("store.ttl_ms", "1,5h", '"7d"'),
        ("store.ttl_ms", "1h30", '"7d"'),
        ("store.ttl_ms", "1__0", '"7d"'),
        ("store.ttl_ms", "9" * 5000, '"7d"'),
        ("store.ttl_ms", "400d", "it is 34,560,000,000 milliseconds"),
        ("sync.reconcile_interval_ms", "0.5ms", '"7d"'),
        ("limits.burst_s", "1500ms", '"30s"'),
        ("store.max_storage_bytes", "2G", '"2GiB"'),
        ("store.max_storage_bytes", "2GiB/s", '"2GiB"'),
        ("sync.out_bytes_per_s", "100Mb/s", '"8MiB/s"'),
        ("gossip.connections_max", "5s", "a whole number"),
    ],
    ids=lambda value: value[:30],
)
def test_what_is_ambiguous_or_out_of_range_is_refused(source, key, text, said):
    """The error shows a form that is accepted, or what the text amounts to."""
    _, (problem,) = read(*key.split("."), text, source)
    assert said in f"{problem.what} {problem.hint}"


def test_every_duration_and_size_takes_a_unit():
    """A key is one by its name, so a new key with a misspelt unit is noticed."""
    suffixes = {r"_ms(_per_s)?$": "ms", r"(?<!_per)_s$": "s", r"bytes|blob_max|unread_max": "B"}
    tried = 0
    for key in KEYS:
        for pattern, suffix in suffixes.items():
            if re.search(pattern, key.name) and key.section not in REPEATED:
                text = f"{key.default}{suffix}"
                assert read(key.section, key.name, text, "environment") == (key.default, []), key
                tried += 1
    assert tried


def test_a_namespace_takes_a_size_and_an_error_names_its_line():
    """Tables that repeat are read like the others."""
    text = '[node]\ndata_dir = "d"\n[[namespace]]\ncontent_topic = "/a"\nquota_bytes = "{}"\n'
    config = parse_config(text.format("64MiB"), source="relay.toml", base=Path())
    assert config.namespaces[0].quota_bytes == 2**26
    with pytest.raises(ConfigError, match=r"relay\.toml:5"):
        parse_config(text.format("much"), source="relay.toml", base=Path())
