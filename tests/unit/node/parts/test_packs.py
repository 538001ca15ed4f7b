"""The warning of a relay whose peers keep senders from packing."""

from types import SimpleNamespace

import pytest

from luxrelay.bus import SigningKey
from luxrelay.node.folder import peer_id_of
from luxrelay.node.net.addresses import peer_id_from_text
from luxrelay.node.parts.packs import pack_problems_of


@pytest.mark.parametrize("packs", [True, False])
def test_the_peers_that_keep_packs_off_are_named_after_the_start(packs):
    texts = [str(peer_id_of(SigningKey.generate())) for _ in range(3)]
    own, met, absent = texts
    peers = [f"/ip4/127.0.0.1/tcp/1/p2p/{each}" for each in texts]
    host = SimpleNamespace(peer_id=peer_id_from_text(own), steady_ms=lambda: 0)
    known = SimpleNamespace(reading_records={met})
    config = SimpleNamespace(packs=packs, gossip_peers=peers)
    problems = pack_problems_of(SimpleNamespace(config=config, host=host, known=known))
    assert not list(problems())

    host.steady_ms = lambda: 15_000
    found = [([x for x in texts if x in each.text], each.failing) for each in problems()]
    assert found == packs * [([absent], False)]

    known.reading_records = {met, absent}
    assert not list(problems())
