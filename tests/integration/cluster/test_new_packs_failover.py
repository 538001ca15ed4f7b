"""The ids of packed records count at the relay that takes a group over."""

from contextlib import closing

import pytest
from packed import signed_pack

from luxrelay import connect
from luxrelay.bus import SigningKey, topic_namespace
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner

from .test_group_replication import GROUP, TOPIC, Relays

pytestmark = pytest.mark.slow


@pytest.fixture
def relays(tmp_path, eventually):
    words = ["cluster", "init", "--relays", "2", "--queue", f"{TOPIC}={GROUP}"]
    assert main([*words, "--out", str(tmp_path / "cluster")]) == 0
    with closing(Relays(tmp_path / "cluster", eventually)) as cluster:
        cluster.start(1, 2)
        yield cluster


def submit(relays, number, ids):
    signer = LaneSigner(SigningKey.generate(), topic_namespace(TOPIC))
    rows = [(each.encode(), b"R%b\0" % each.encode()) for each in ids]
    with connect(relays.at(number).gateway, relays.token).client() as client:
        message = signed_pack(signer, *rows, version=2)
        assert client.publish([message])[0].stored


@pytest.mark.parametrize("is_away", [False, True])
def test_no_id_runs_again_after_a_failover(relays, eventually, is_away):
    if is_away:
        relays.stop(2)
    submit(relays, 1, "abc")
    submit(relays, 1, "def")
    assert relays.work(1, 5) == list("abcde")
    if is_away:
        relays.start(2)
    eventually(lambda: relays.lags(2) == {GROUP: 1})
    relays.stop(1)
    submit(relays, 2, "abcdefg")
    assert relays.work(2, 2) == ["f", "g"]
    eventually(lambda: relays.lags(2) == {GROUP: 0})


def test_the_format_is_offered_once_every_peer_is_known_to_take_it(relays, eventually):
    def offered():
        with connect(relays.at(1).gateway, relays.token).client() as client:
            path = f"/v1/namespaces/{topic_namespace(TOPIC).hex()}/policy"
            return client.described(path)["packFormat"]

    eventually(lambda: offered() == 2)
    relays.stop(2)
    assert offered() == 2
    relays.stop(1)
    super(Relays, relays).start(1)  # alone it does not get ready
    assert offered() == 1
