"""What commands say of the time and the size for which a relay keeps messages."""

import json
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.cli.node import dev
from luxrelay.client import LaneSigner
from luxrelay.node.config.loading import load_config, parse_config
from luxrelay.node.folder import DataFolder
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store import IncomingMessage, RelayStore

DAY_MS = 86_400_000
BEFORE = """
[node]
data_dir = "data"
[store]
namespace_quota_bytes = "1MiB"
when_full = "evict"
[[namespace]]
pattern = "/fleet/**"
ttl_ms = "60d"
quota_bytes = "5MiB"
[[namespace]]
content_topic = "/empty/1/room"
ttl_ms = "2h"
"""
OWN_TABLE = '"2h"\n[[namespace]]\ncontent_topic = "/fleet/1"\n'


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("", "", []),
        ('"60d"', '"90d"', []),
        ('"2h"', '"1h"', []),
        (
            '"60d"',
            '"50d"',
            ["ttl_ms falls from 60d to 50d for 3 stored messages (1.4MiB) of /fleet/1: SIGHUP or"],
        ),
        ("/fleet/**", "/cars/**", ["from 60d to 7d", "quota_bytes"]),
        ('"60d"', '"1d"', ["from 60d to 1d", "older than 30d"]),
        ('"2h"\n', OWN_TABLE, ["namespace_quota_bytes is too low for 3 stored messages"]),
        ('"2h"\n', f'{OWN_TABLE}quota_bytes = "2MiB"', []),
        ("[store]", '[store]\nmax_storage_bytes = "1MiB"', ["is below the 1.4MiB"]),
        ('"evict"', '"refuse"\nmax_storage_bytes = "1MiB"', []),
    ],
)
def test_check_warns_of_a_change_that_would_delete_messages(tmp_path, capsys, old, new, expected):
    (path := tmp_path / "relay.toml").write_text(BEFORE)
    DataFolder(tmp_path / "data").identity()
    parent, then = topic_namespace("/fleet/1"), time.time_ns() // 1_000_000 - 40 * DAY_MS
    config, signer = store_config_of(load_config(path)), LaneSigner(SigningKey.generate(), parent)
    with RelayStore.open(tmp_path / "data" / "store", config, now_ms=then, apply_ttl=id) as running:
        running.topic_rows.write({parent: "/fleet/1"})
        for blob in (bytes([number]) * 500_000 for number in range(3)):
            header = MsgHeader.decode(signer.sign(blob, then).header)
            message = IncomingMessage(header=header, blob=blob, parent=parent, received_at=then)
            running.put_many([message], then)
        path.write_text(BEFORE.replace(old, new))
        assert main(["node", "check", "--config", str(path), "--json"]) == 0
    doubts = json.loads(capsys.readouterr().out)["doubts"]
    assert len(doubts) == len(expected), doubts
    assert all(map(str.__contains__, doubts, expected, strict=False)), doubts


def test_a_cluster_prints_both_bounds_and_one_topic_cannot_fill_its_store(tmp_path, capsys):
    assert main(["cluster", "init", "--pattern", "**", "--out", str(tmp_path / "cluster")]) == 0
    assert "kept for 7d, up to 40 % of the volume" in capsys.readouterr().out
    store = store_config_of(load_config(tmp_path / "cluster" / "relay-1" / "relay.toml"))
    assert store.default_quota_bytes() == store.max_storage_bytes // 4


def test_the_size_of_the_store_can_be_added_to_a_generated_file(tmp_path):
    assert main(["cluster", "init", "--pattern", "**", "--out", str(tmp_path / "cluster")]) == 0
    path = tmp_path / "cluster" / "relay-1" / "relay.toml"
    path.write_text(path.read_text().replace("[store]\n", '[store]\nmax_storage_bytes = "3GiB"\n'))
    assert load_config(path).max_storage_bytes == 3 * 2**30


def test_dev_changes_its_ports_and_keeps_the_bounds_of_its_file(tmp_path):
    dev._configure(path := tmp_path / "relay.toml", 7000)
    assert load_config(path).ttl_ms == 7 * DAY_MS
    path.write_text(path.read_text().replace("[store]\n", '[store]\nttl_ms = "1d"\n'))
    dev._configure(path, 7100)
    config = load_config(path)
    assert (config.ttl_ms, config.gateway.listen) == (DAY_MS, "127.0.0.1:7100")


def parsed(text, monkeypatch, gibibytes=100):
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=gibibytes * 2**30))
    return parse_config(f'[node]\ndata_dir = "data"\n{text}', source="relay.toml", base=Path("/"))


@pytest.mark.parametrize(
    ("text", "ttl_ms", "mebibytes", "quota_percent", "when_full"),
    [
        ("", 7 * DAY_MS, 40 * 1024, 25, "refuse"),
        ("[gossip]\nopen = true", 600_000, 1024, 10, "evict"),
        ("[gossip]\ndht = true\n[store]\nttl_ms = 5000", 5000, 1024, 10, "evict"),
        ('profile = "store"', 30 * DAY_MS, 64 * 1024, 25, "refuse"),
        ('profile = "store"\n[gossip]\nopen = true', 30 * DAY_MS, 64 * 1024, 10, "evict"),
        ('profile = "light"', 120_000, 64, 25, "evict"),
        ('[gossip]\nrole = "light"', 600_000, 1024, 25, "evict"),
    ],
)
def test_the_defaults_follow_the_network_the_profile_and_the_volume(
    monkeypatch, *, text, ttl_ms, mebibytes, quota_percent, when_full
):
    store = store_config_of(parsed(text, monkeypatch))
    assert (store.cold_store_ttl_ms, store.when_full) == (ttl_ms, when_full)
    assert store.max_storage_bytes == mebibytes * 2**20
    assert store.default_quota_bytes() == store.max_storage_bytes * quota_percent // 100


def test_a_small_volume_lowers_no_limit(monkeypatch):
    assert parsed("", monkeypatch, 1).max_storage_bytes == 2**30
    quota = '[store]\nnamespace_quota_bytes = "2GiB"'
    assert parsed(quota, monkeypatch, 10).max_storage_bytes == 8 * 2**30


@pytest.mark.parametrize(
    ("name", "store", "table", "fails"),
    [
        ("/fleet/1", "", "", True),
        ("/fleet/1", 'when_full = "refuse"', "", False),
        ("/fleet/1", "", 'when_full = "refuse"', False),
        ("/fleet/1", "", 'when_full = "evict"', False),
        ("/fleet/1/replies", "", "", False),
    ],
)
def test_check_fails_until_somebody_chooses_for_a_topic_that_evicts(
    tmp_path, capsys, *, name, store, table, fails
):
    text = '[node]\ndata_dir = "data"\n[store]\nnamespace_quota_bytes = "1MiB"\n{}\n'
    text += '[[namespace]]\npattern = "/fleet/**"\n{}\n'
    (path := tmp_path / "relay.toml").write_text(text.format('when_full = "evict"', ""))
    DataFolder(tmp_path / "data").identity()
    parent, now = topic_namespace(name), time.time_ns() // 1_000_000
    config, signer = store_config_of(load_config(path)), LaneSigner(SigningKey.generate(), parent)
    path.write_text(text.format(store, table))
    check = ["node", "check", "--config", str(path)]
    with RelayStore.open(tmp_path / "data" / "store", config, now_ms=now, apply_ttl=id) as running:
        running.topic_rows.write({parent: name})
        for blob in (bytes([number]) * 400_000 for number in range(3)):
            assert main(check) == 0
            header = MsgHeader.decode(signer.sign(blob, now).header)
            message = IncomingMessage(header=header, blob=blob, parent=parent, received_at=now)
            running.put_many([message], now)
        assert main(check) == fails
    said = capsys.readouterr().err
    assert ('when_full = "evict"' in said, 'when_full = "refuse"' in said) == (fails, fails)


@pytest.mark.parametrize(
    ("senders", "size", "store", "words"),
    [
        (1, 5_000, "", ""),
        (1, 20_000, "", "/fleet/1 would grow to"),
        (1, 20_000, 'ttl_ms = "1d"', ""),
        (1, 20_000, 'when_full = "refuse"', ""),
        (1, 20_000, 'when_full = "evict"', ""),
        (1, 80_000, 'namespace_quota_bytes = "1GiB"', "/fleet/1 would grow to"),
        (80, 1, 'when_full = "evict"', ""),
        (90, 1, 'when_full = "evict"', "to 90,720 lanes"),
        (90, 1, 'when_full = "evict"\nlanes_max = 100000', ""),
    ],
)
def test_check_projects_a_store_to_a_longer_retention(
    tmp_path, capsys, *, senders, size, store, words
):
    text = '[node]\ndata_dir = "data"\n[store]\nmax_storage_bytes = "64MiB"\n{}\n'
    text += '[[namespace]]\ncontent_topic = "/fleet/1"\n'
    (path := tmp_path / "relay.toml").write_text(text.format('ttl_ms = "10m"'))
    DataFolder(tmp_path / "data").identity()
    parent, now = topic_namespace("/fleet/1"), time.time_ns() // 1_000_000
    config, blob = store_config_of(load_config(path)), bytes(size)
    signed = [LaneSigner(SigningKey.generate(), parent).sign(blob, now) for _ in range(senders)]
    headers = [MsgHeader.decode(each.header) for each in signed]
    with RelayStore.open(tmp_path / "data" / "store", config, now_ms=now, apply_ttl=id) as running:
        running.put_many(
            [IncomingMessage(header=x, blob=blob, parent=parent, received_at=now) for x in headers],
            now,
        )
    path.write_text(text.format(store))
    assert main(["node", "check", "--config", str(path)]) == bool(words)
    assert words in capsys.readouterr().err


@pytest.mark.parametrize(
    ("options", "gibibytes"),
    [
        ([], 13),
        (["--host", "a.example", "--host", "a.example", "--host", "b.example"], 20),
        (["--compose"], 8),
        (["--kubernetes", "relays"], 8),
    ],
)
def test_relays_on_one_disk_do_not_each_take_its_share(tmp_path, monkeypatch, options, gibibytes):
    assert main(["cluster", "init", "--pattern", "**", "--out", str(tmp_path / "c"), *options]) == 0
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(total=100 * 2**30))
    assert load_config(tmp_path / "c/relay-1/relay.toml").max_storage_bytes == gibibytes * 2**30
