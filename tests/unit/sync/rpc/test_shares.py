"""Peers and subscriptions pay for themselves, and free identities multiply no budget."""

from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from luxrelay.base.limits.cost import CostConfig, Payer, price_of_delivery
from luxrelay.base.limits.peer_meter import PeerMeter, peer_payer
from luxrelay.bus import SignatureScheme, SigningKey
from luxrelay.node.net.config import NetConfig
from luxrelay.node.net.host import RelayHost
from luxrelay.sync.rpc.identity_proof import IDENTITY_METADATA, identity_proof, proven_peer

PUBLIC, PRIVATE = "11.1.0.1", "10.0.0.1"
RATE, BURST, KNOWN = 40_000, 100_000, 1_000_000
PIECE = 1_000
SECONDS = 20


class Meter(PeerMeter):
    """A meter on a clock that the test moves."""

    def __init__(self, **named):
        self.now = 0.0
        config = CostConfig(stranger_us_per_s=RATE, stranger_burst_us=BURST, known_us_per_s=KNOWN)
        super().__init__(config, lambda: self.now, **named)

    def ticks(self):
        """Yield a hundred times a second."""
        for _ in range(100 * SECONDS):
            self.now += 0.01
            yield

    def drain(self, payer):
        """Work for a payer until it has to wait; return what that cost."""
        spent = 0
        while not self.take(payer, PIECE):
            spent += PIECE
        return spent

    def peer(self, name, host):
        """Connect a peer; return who pays for it."""
        self.connected(name, host)
        return peer_payer(name, host)


@pytest.mark.parametrize("neighbour", [PUBLIC, "11.1.9.9"], ids=["address", "network"])
def test_a_peer_within_its_share_never_waits_for_a_neighbour(neighbour):
    """However deep their common buckets are in debt."""
    meter = Meter()
    honest, greedy = meter.peer(b"honest", PUBLIC), meter.peer(b"greedy", neighbour)
    meter.settle(Payer.at(neighbour), 1e9)
    for _ in meter.ticks():
        meter.drain(greedy)
        assert meter.take(honest, 90) == 0
    delays = {each.peer: each.delays for each in meter.peers()}
    assert delays == {b"honest": 0, b"greedy": 100 * SECONDS}


def test_a_peer_earns_its_copy_of_any_traffic_while_its_address_owes():
    """Ten thousand messages a second cost many times its share."""
    meter = Meter()
    peer = meter.peer(b"honest", PUBLIC)
    meter.settle(Payer.at(PUBLIC), 1e12)
    for _ in meter.ticks():
        meter.stored(100, 100_000)
        assert meter.take(peer, price_of_delivery(100, 100_000)) == 0


def test_an_address_that_reads_pages_earns_one_copy_of_the_traffic():
    """Beside its budget, and no more."""
    meter, copy = Meter(), price_of_delivery(100, 100_000)
    spent = 0
    for _ in meter.ticks():
        meter.stored(100, 100_000)
        spent += meter.drain(Payer.at(PUBLIC))
    assert spent == pytest.approx(BURST + SECONDS * (RATE + 100 * copy), rel=0.01)


def test_new_identities_one_after_another_cost_what_their_address_may():
    """Each needs a handshake, which waits for the debt that the one before has left."""
    meter, spent = Meter(), 0
    for number, _ in enumerate(meter.ticks()):
        if not meter.take(Payer.at(PUBLIC), 0):
            name = b"%d" % number
            payer = meter.peer(name, PUBLIC)
            meter.settle(payer, 50_000)
            spent += 50_000
            meter.disconnected(name, PUBLIC)
    assert spent == pytest.approx(BURST + SECONDS * RATE, abs=50_000)
    assert meter.peers() == []


@pytest.mark.parametrize(("host", "budgets"), [(PUBLIC, 1), (PRIVATE, 10)])
def test_peers_that_say_they_name_us_share_one_pool_and_only_on_a_private_network(host, budgets):
    """Eight keys get eight small shares, not eight budgets."""
    meter = Meter()
    payers = [meter.peer(b"%d" % number, host) for number in range(8)]
    for payer in payers:
        meter.names_us(payer.share, host)
    spent = sum(meter.drain(payer) for _ in meter.ticks() for payer in payers)
    shares = 8 * RATE / 4 * SECONDS
    assert spent == pytest.approx(budgets * (BURST + SECONDS * RATE) + shares, rel=0.01)


@pytest.mark.parametrize("named", [{"known_peers": [b"named"]}, {"known_hosts": [PUBLIC]}])
def test_a_named_peer_has_the_budget_of_a_token_for_itself(named):
    """Named by its peer id or by its address."""
    meter = Meter(**named)
    peer = meter.peer(b"named", PUBLIC)
    meter.drain(Payer.at(PUBLIC))
    assert meter.drain(peer) == KNOWN + PIECE


def test_the_proof_of_a_named_peer_is_worth_nothing_from_another_address():
    """Whoever copied it pays as its own address."""
    meter = Meter(known_peers=[b"named"])
    meter.peer(b"named", PUBLIC)
    assert meter.drain(peer_payer(b"named", "12.1.0.1")) == BURST + PIECE


def test_subscriptions_of_one_address_earn_half_a_token_together():
    """However many there are, and however busy their topic is."""
    meter, spent = Meter(), 0
    with ExitStack() as stack:
        payers = [stack.enter_context(meter.subscription(Payer.at(PUBLIC))) for _ in range(64)]
        for _ in meter.ticks():
            for payer in payers:
                meter.notified(payer, 100, 0)
                spent += meter.drain(payer)
    earned = KNOWN / 2 * (1 + SECONDS)
    assert spent == pytest.approx(earned + BURST + SECONDS * RATE * (1 + 64 / 200), rel=0.02)


def test_a_proof_names_the_peer_id_of_its_key_and_a_changed_one_nobody():
    """The id is the one that libp2p derives."""
    seed = bytes(range(32))
    proof = identity_proof(SigningKey.from_seed(SignatureScheme.ED25519, seed))

    def shown(value):
        return proven_peer(
            SimpleNamespace(invocation_metadata=lambda: [(IDENTITY_METADATA, value)])
        )

    assert shown(proof) == RelayHost(seed, NetConfig()).peer_id
    for place in range(len(proof)):
        assert shown(proof[:place] + bytes([proof[place] ^ 1]) + proof[place + 1 :]) == b""
    assert shown(b"") == shown(proof + b"x") == b""
