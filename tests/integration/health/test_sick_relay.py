"""Of two relays, a sick one steps aside only while the other can serve, and returns by itself."""

from contextlib import closing

import pytest
from clusters import Cluster  # in tests/support
from relay_pages import get, is_ready

from luxrelay import Client, connect
from luxrelay.cli.main import main
from luxrelay.node.folder import read_runtime

pytestmark = pytest.mark.slow
TOPIC = "/jobs/1/mail"


def test_a_relay_without_its_folder_yields_only_to_a_peer_that_serves(tmp_path, eventually, capsys):
    folder = tmp_path / "cluster"
    assert main(["cluster", "init", "--relays", "2", "--topic", TOPIC, "--out", str(folder)]) == 0
    stores = {n: folder / f"relay-{n}" / "data" / "store" for n in (1, 2)}
    with closing(Cluster(folder, one_disk=True)) as cluster:
        cluster.start(1, 2)
        at = {n: read_runtime(stores[n].parent) for n in stores}
        eventually(lambda: all(map(is_ready, at.values())))

        def refused(number):
            impaired = get(at[number].http, "/healthz")[1]["impaired"]
            return {name for name, each in impaired.items() if each["refused"]}

        always, token = {"publish", "receipts"}, (folder / "app.token").read_text().strip()
        stores[1].rename(tmp_path / "1")
        eventually(lambda: refused(1) == always | {"groups"})
        with Client(connect([each.gateway for each in at.values()], token)) as client:
            assert client.publish(TOPIC, b"at the second").stored
        assert (
            main(
                [
                    "cluster",
                    "can-stop",
                    "--config",
                    str(folder / "relay-2" / "relay.toml"),
                    "--replicas",
                    "1",
                ]
            )
            == 1
        )
        assert (
            main(["doctor", "--gateway", at[1].gateway, "--token-file", str(folder / "app.token")])
            == 1
        )
        assert "groups is refused (data-folder)" in capsys.readouterr().out

        stores[2].rename(tmp_path / "2")
        eventually(lambda: refused(1) == refused(2) == always)
        (tmp_path / "2").rename(stores[2])
        eventually(lambda: is_ready(at[2]) and "groups" in refused(1))
        cluster.kill(2)
        eventually(lambda: refused(1) == always)
        (tmp_path / "1").rename(stores[1])
        eventually(lambda: not refused(1))
