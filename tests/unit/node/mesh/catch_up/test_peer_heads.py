"""A starting relay lists its peers' heads only until it has caught up."""

from types import SimpleNamespace

from luxrelay.node.mesh.catch_up.peer_heads import PeerHeads


class Peer:
    """Is ahead in 1,000 lanes."""

    address = "peer"
    listed = fetches = 0

    def list_heads(self, parent):
        for self.listed in range(1, 1_001):
            lane = self.listed.to_bytes(20, "big")
            yield SimpleNamespace(namespace_id=lane, parent_id=parent, latest_seq=1)

    def sync_lanes(self, ranges, **_):
        self.fetches += 1
        return [SimpleNamespace(messages=[]) for _ in ranges]


def learn(peer, caught_up):
    store = SimpleNamespace(head=lambda _: SimpleNamespace(latest_seq=0))
    PeerHeads(store, print).learn(peer, [bytes(20)], caught_up)


def test_all_heads_are_listed_while_the_relay_is_behind():
    learn(peer := Peer(), lambda: False)
    assert peer.listed == 1_000
    assert peer.fetches


def test_the_listing_ends_when_the_relay_has_caught_up():
    learn(peer := Peer(), lambda: peer.listed >= 10)
    assert (peer.listed, peer.fetches) == (10, 0)
