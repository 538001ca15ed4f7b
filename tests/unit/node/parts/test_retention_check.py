"""What commands say of the time and the size for which a relay keeps messages."""

import json
import time

import pytest

from luxrelay.bus import MsgHeader, SigningKey, topic_namespace
from luxrelay.cli import dev
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.node._parts.store import store_config_of
from luxrelay.node.config import load_config
from luxrelay.node.folder import DataFolder
from luxrelay.store import IncomingMessage, RelayStore

DAY_MS = 86_400_000
BEFORE = """
[node]
data_dir = "data"
[store]
namespace_quota_bytes = "1MiB"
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
            ["ttl_ms falls from 60d to 50d for 3 stored messages (1.4MiB) of /fleet/1"],
        ),
        ("/fleet/**", "/cars/**", ["from 60d to 10m", "quota_bytes"]),
        ('"60d"', '"1d"', ["from 60d to 1d", "older than 30d"]),
        ('"2h"\n', OWN_TABLE, ["namespace_quota_bytes is too low for 3 stored messages"]),
        ('"2h"\n', f'{OWN_TABLE}quota_bytes = "2MiB"', []),
        ("[store]", '[store]\nmax_storage_bytes = "1MiB"', ["is below the 1.4MiB"]),
        ("[store]", '[store]\nmax_storage_bytes = "1MiB"\nwhen_full = "refuse"', []),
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
    assert all(map(str.__contains__, doubts, expected)), doubts


def test_a_cluster_prints_both_bounds_and_one_topic_cannot_fill_its_store(tmp_path, capsys):
    assert main(["cluster", "init", "--pattern", "**", "--out", str(tmp_path / "cluster")]) == 0
    assert "kept for 1d, up to 2GiB a topic and 8GiB in all" in capsys.readouterr().out
    store = store_config_of(load_config(tmp_path / "cluster" / "relay-1" / "relay.toml"))
    assert store.default_quota_bytes() == store.max_storage_bytes // 4 == 2 * 2**30


def test_the_size_of_the_store_can_be_added_to_a_generated_file(tmp_path):
    assert main(["cluster", "init", "--pattern", "**", "--out", str(tmp_path / "cluster")]) == 0
    path = tmp_path / "cluster" / "relay-1" / "relay.toml"
    path.write_text(path.read_text().replace("[store]\n", '[store]\nmax_storage_bytes = "3GiB"\n'))
    assert load_config(path).max_storage_bytes == 3 * 2**30


@pytest.mark.parametrize(("edit", "gibibytes"), [("", 8), ("# mine\n", 1)])
def test_dev_raises_the_bounds_of_an_earlier_file_unless_it_was_edited(tmp_path, edit, gibibytes):
    dev._configure(path := tmp_path / "relay.toml", 7000)
    earlier = [x for x in path.read_text().splitlines(keepends=True) if "_bytes" not in x]
    path.write_text("".join(earlier) + edit)
    dev._configure(path, None)
    config = load_config(path)
    assert (config.max_storage_bytes >> 30, config.gateway.listen) == (gibibytes, "127.0.0.1:7000")
