"""Networks of one name are told apart by their ids."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest

from luxrelay import connect
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.node.config.loading import load_config
from luxrelay.node.folder import read_runtime

from .conftest import ROOM
from .test_get_started import Run, begin, run

__all__ = ["begin", "run"]


@pytest.mark.slow
def test_sequences_are_remembered_for_one_network(run: Run, begin: Any, eventually: Any) -> None:
    """A second relay of `dev` is another network; the first stays itself without its store."""

    def publish_at(name: str, log: str) -> int:
        relay = begin(["dev", "--dir", name, "--port", "0"], log, "ready;")
        eventually(lambda: read_runtime(Path(name, "data")))
        run("pub", ROOM, "one", "--key", "key.pem")
        last_seq = json.loads(run("pub", ROOM, "two", "--key", "key.pem", "--json"))["lastSeq"]
        relay.kill()
        relay.wait()
        return last_seq

    run("keys", "new", "key.pem")
    assert (publish_at("first", "1.log"), publish_at("second", "2.log")) == (2, 2)
    shutil.rmtree("first/data")
    assert publish_at("first", "3.log") == 4


@pytest.mark.slow
def test_a_folder_with_a_store_and_no_id_gets_none(run: Run, begin: Any) -> None:
    """Its senders would forget their sequences."""
    del run
    Path("old/data").mkdir(0o700, parents=True)
    begin(["dev", "--dir", "old", "--port", "0"], "dev.log", "ready;")
    with connect().client() as client:
        assert str(NetworkIdentity.of(client.described("/v1/limits"))) == "devnet"


def test_each_cluster_has_an_id_of_its_own(run: Run) -> None:
    """All its relays have the same."""
    ids = []
    for name in ("staging", "production"):
        run("cluster", "init", "--topic", ROOM, "--out", name)
        (only,) = {load_config(each).network_id for each in Path(name).glob("*/relay.toml")}
        ids.append(only)
    assert len({"", *ids}) == 3


@pytest.mark.parametrize(
    ("other", "differs"),
    [(("devnet", "a"), False), (("devnet", ""), False), (("devnet", "b"), True), (("x", ""), True)],
    ids=["same", "no id", "other id", "other name"],
)
def test_which_relays_may_be_listed_together(other: tuple[str, str], *, differs: bool) -> None:
    """A relay without an id may be part of a network that has one."""
    assert NetworkIdentity("devnet", "a").differs(NetworkIdentity(*other)) == differs
