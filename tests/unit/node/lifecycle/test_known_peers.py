"""The file of peers: what a restart finds in it."""

import json

import pytest

from luxrelay.bus import SigningKey
from luxrelay.gossip.peer_ids import peer_id_of
from luxrelay.node.lifecycle.known_peers import KnownPeers
from luxrelay.node.net.addresses import peer_text
from luxrelay.node.net.book import SavedPeer

ONE, OTHER = (peer_id_of(SigningKey.generate().public_field[1:]) for _ in range(2))
SAVED = {
    peer: SavedPeer((f"/ip4/10.0.0.1/tcp/9640/p2p/{peer_text(peer)}",), "10.0.0.1", True, 7_200.0)
    for peer in (ONE, OTHER)
}


def opened(folder):
    return KnownPeers(folder, "store", store_is_new=False)


def test_addresses_are_read_back(tmp_path):
    opened(tmp_path).update([], (), SAVED, 0.0, caught_up=True)
    assert opened(tmp_path).addresses == SAVED


def test_the_file_of_an_earlier_release_has_peers_and_no_addresses(tmp_path):
    (tmp_path / "peers.json").write_text('{"version": 1, "store": "store", "peers": ["a"]}')
    known = opened(tmp_path)
    assert (known.earlier, known.addresses, known.unknown) == ({"a"}, {}, False)


@pytest.mark.parametrize(
    "damage", [{"at": ["/ip4/x"]}, {"at": 3}, {"absent_h": "long"}, {"absent_h": None}]
)
def test_a_damaged_row_costs_only_its_peer(tmp_path, damage):
    opened(tmp_path).update([], (), SAVED, 0.0, caught_up=True)
    saved = json.loads((tmp_path / "peers.json").read_text())
    saved["addresses"][peer_text(ONE)] |= damage
    (tmp_path / "peers.json").write_text(json.dumps(saved))

    assert opened(tmp_path).addresses == {OTHER: SAVED[OTHER]}
