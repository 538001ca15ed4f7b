"""What a relay has acknowledged stays valid, and a timestamp grants no right."""

from dataclasses import replace
from itertools import count

import pytest
from tests.support.ingest import plain_validator
from tests.unit.node.core.topics.test_policy_store import exchange, trust

from luxrelay.bus import ChannelTerms, Code, FeePayer, OnChain, StateChannel, VerdictKind
from luxrelay.bus.policies.closure import ENTRIES_MAX, PARTS_MAX, Closure, ClosurePart
from luxrelay.bus.policies.policy_chain import Version
from luxrelay.bus.policy import Identity, IdentityType, TokenGate, TokenKind, WritersMode
from luxrelay.bus.proofs.id_list import SignedNode, node_hash
from luxrelay.errors import GatewayError, PolicyError
from luxrelay.gossip import topic_for_namespace
from luxrelay.node.core.commit.fees import FeeCollector
from luxrelay.node.core.commit.validate import StoreKnowledge, ValidatorConfig
from luxrelay.node.core.provider.checks import ProviderChecks
from luxrelay.node.core.provider.config import ProviderConfig
from luxrelay.node.core.provider.verifiers import verifiers_of
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.node.store import RelayStore, RelayStoreConfig
from luxrelay.sync import PublishItem
from luxrelay.sync.messages import WireMessage
from luxrelay.sync.policy_exchange import encode
from luxrelay.testing.cases.owners import retiring
from luxrelay.testing.cases.policy_sync import offer, version
from luxrelay.testing.cases.validity import JOINS, LEAVES, OUTSIDER, STAYS, header, listing
from luxrelay.testing.messages import NAMESPACE, signing_key

from .conftest import NOW, Bench

MINUTE = 60_000
ONE = listing(1, STAYS, LEAVES, start_ms=NOW - 5 * MINUTE)
TWO = listing(2, STAYS, start_ms=NOW - 2 * MINUTE)
BEFORE = NOW - 3 * MINUTE
GATE = TokenGate(kind=TokenKind.FUNGIBLE, chain_id=1, contract=b"\x0c" * 20, min_balance=5)
LISTED, UNLISTED = "listed", "unlisted"


class Relay(Bench):
    def __init__(self, folder, documents, provider=None, **fees):
        store = RelayStore.open(folder / "store", RelayStoreConfig.small(), now_ms=NOW)
        self.chains = PolicyStore(now_ms=lambda: NOW)
        self.chains.open(folder / "policies")
        trust(self.chains, *documents)
        checks = provider and ProviderChecks(provider, ProviderConfig())
        verifiers = verifiers_of("test", ProviderConfig(), checks.lookups if checks else ())
        self.fees = FeeCollector("test", store.documents, verifiers=verifiers, **fees)
        self.validator = plain_validator(
            StoreKnowledge(store),
            {},
            ValidatorConfig(ttl_ms=600_000, configured_peers=frozenset({LISTED.encode()})),
            lambda: NOW,
            signed=self.chains.history,
            fees=self.fees,
            provider=checks,
        )
        super().__init__(store, self.validator, self.fees)
        self.topic = topic_for_namespace("test", NAMESPACE)
        self.is_unlisted = UNLISTED.__eq__

    def history(self, message, peer):
        (verdict,) = self.ingest.history(NAMESPACE, [WireMessage(message.encode(), b"hello")], peer)
        assert verdict.kind is not VerdictKind.REJECT, "the peer would be penalised"
        return verdict.code

    def gossip(self, message, peer):
        item = self.validate(self.envelope(message.encode()), peer=peer.encode())
        return self.gossip_ingest.read([item])[0]

    def publish(self, message, **options):
        item = PublishItem(header=message.encode(), blob=b"hello", parent_id=NAMESPACE)
        for _ in range(1000):  # each attempt waits a moment for the provider
            (receipt,) = self.client_ingest.publish([item], **options)
            if not (receipt.code == Code.UNCHECKABLE and receipt.retry_after_ms):
                break
        return receipt.code

    def take(self, *documents):
        self.chains.publish(NAMESPACE, [each.encode() for each in documents], NOW, backdate=True)


@pytest.fixture
def relay(tmp_path):
    made, numbers = [], count()

    def make(*documents, **options):
        made.append(Relay(tmp_path / str(next(numbers)), documents, **options))
        return made[-1]

    yield make
    for each in made:
        each.validator.close()
        each.store.close()


def closure(*listed, named=TWO, by=1, since_ms=0):
    ids = frozenset(getattr(each, "content_id", each) for each in listed)
    made = Closure(named.policy.policy_hash, since_ms, {}, ids)
    return made.sign(signing_key(number=by), "test", NAMESPACE)


@pytest.mark.parametrize(("sender", "named"), [(LEAVES, ONE), (OUTSIDER, None)])
def test_a_former_writers_history_comes_only_from_a_configured_peer(relay, sender, named):
    at, old = relay(ONE, TWO), header(sender, named, BEFORE if named else NOW - 6 * MINUTE)

    assert at.history(old, UNLISTED) is Code.POLICY_VIOLATION
    assert at.history(old, LISTED) is Code.OK
    assert at.validator.in_order(old, NAMESPACE, 0, None).accepted
    assert at.history(header(STAYS, named, old.timestamp), UNLISTED) is Code.OK


def test_the_grace_ends_by_the_relays_clock(relay):
    at = relay(ONE, listing(2, STAYS, start_ms=NOW - MINUTE))
    backdated = header(LEAVES, ONE, NOW - 20_000)

    assert at.publish(backdated) == Code.POLICY_VIOLATION
    assert at.gossip(backdated, UNLISTED) is VerdictKind.IGNORE
    assert at.gossip(backdated, LISTED) is VerdictKind.ACCEPT


def test_an_old_sequence_selects_no_earlier_policy(relay):
    by_sequence = replace(TWO, activation_seq=3, activation_ms=ONE.activation_ms)
    at = relay(ONE, by_sequence.signed_by(signing_key()))

    def shared(sender, seq):
        plain = replace(header(sender, ONE, NOW, seq), namespace_id=NAMESPACE)
        return signing_key(number=sender).sign_header(plain)

    assert [at.publish(shared(STAYS, seq)) for seq in (1, 2)] == [Code.OK] * 2
    assert at.history(shared(LEAVES, 1), UNLISTED) is Code.POLICY_VIOLATION


def test_a_first_policy_admits_only_its_writers_at_once(relay):
    """And until it starts, everybody under the default policy."""
    started, scheduled = (relay(listing(1, STAYS, start_ms=NOW + ms)) for ms in (0, 1))

    assert started.publish(header(OUTSIDER, None, NOW)) == Code.POLICY_VIOLATION
    assert started.publish(header(OUTSIDER, None, NOW - 1)) == Code.POLICY_VIOLATION
    assert started.publish(header(STAYS, None, NOW)) == Code.POLICY_VIOLATION
    assert started.publish(header(STAYS, None, NOW - 1)) == Code.OK
    assert scheduled.publish(header(OUTSIDER, None, NOW)) == Code.OK


def test_rival_versions_both_stay_valid_and_the_conflict_shows_until_the_next(relay, tmp_path):
    adds = listing(2, STAYS, JOINS, start_ms=NOW - MINUTE)
    left, right, empty = relay(ONE), relay(ONE), relay(ONE)
    left.take(TWO)
    right.take(adds)
    with pytest.raises(GatewayError, match="has started"):
        right.take(TWO)
    assert right.publish(joined := header(JOINS, adds, NOW)) == Code.OK

    for other in (right, empty):
        exchange(left.chains, other.chains, configured=False)

    for each in (left, right, empty):
        assert "two documents were signed as version 2" in each.chains.troubles()[0][1]
        assert each.publish(header(JOINS, adds, NOW, 2)) == Code.POLICY_VIOLATION
    assert empty.history(joined, LISTED) is Code.OK
    again = PolicyStore()
    again.open(tmp_path / "2" / "policies")
    trust(again, ONE)
    assert again.chains == empty.chains.chains
    left.take(listing(3, STAYS, JOINS, start_ms=NOW))
    assert not left.chains.troubles()


def test_a_policy_file_that_is_signed_again_keeps_the_old_ones_messages(relay):
    at, edited = relay(ONE), listing(1, STAYS, start_ms=NOW)
    trust(at.chains, edited)
    exchange(at.chains, (empty := relay(edited)).chains)

    assert empty.history(header(LEAVES, ONE, BEFORE), LISTED) is Code.OK


def test_a_closed_lane_takes_only_what_the_owner_listed(relay):
    """Whoever brings it; the closure has more parts than one frame, and counts once it is whole."""
    kept, at, empty = header(LEAVES, ONE, BEFORE), relay(ONE, TWO), relay(ONE, TWO)
    *parts, last = closure(kept, *(each.to_bytes(32) for each in range(12 * ENTRIES_MAX)))
    at.take(*parts)
    assert not at.chains.history(NAMESPACE).closures
    at.take(last)
    exchange(empty.chains, at.chains, configured=False)

    assert empty.history(header(LEAVES, ONE, BEFORE, 2), LISTED) is Code.POLICY_VIOLATION
    assert empty.history(kept, LISTED) is Code.OK
    assert empty.history(header(STAYS, ONE, BEFORE), LISTED) is Code.OK


def test_closing_an_open_topic_also_stops_batches_that_look_plain(relay):
    at = relay(ONE, TWO)
    at.take(*closure(since_ms=NOW - 7 * MINUTE))

    assert at.history(header(OUTSIDER, None, NOW - 6 * MINUTE), LISTED) is Code.POLICY_VIOLATION
    assert at.history(header(OUTSIDER, None, NOW - 8 * MINUTE), LISTED) is Code.EXPIRED


def test_closing_again_adds_what_a_forgotten_relay_held(relay):
    at, forgotten = relay(ONE, TWO), header(LEAVES, ONE, BEFORE)
    at.take(*closure())
    terms = at.ingest.policy_terms(NAMESPACE)
    assert at.history(forgotten, LISTED) is Code.POLICY_VIOLATION

    at.take(*closure(forgotten))

    assert at.ingest.policy_terms(NAMESPACE) != terms, "catch-up would not ask again"
    assert at.history(forgotten, LISTED) is Code.OK


def test_closures_are_the_owners_and_come_after_the_grace(relay):
    recent = listing(3, STAYS, start_ms=NOW - MINUTE + 1)
    at = relay(ONE, TWO, recent)
    (part,) = closure()
    for parts, words in (
        (closure(by=STAYS), "not the owner"),
        ([replace(part, since_ms=5)], "does not verify"),
        ([replace(part, network="other")], "for namespace"),
        (closure(named=recent), "has not ended"),
        (closure(named=version(9)), "does not have the version"),
    ):
        with pytest.raises(GatewayError, match=words):
            at.take(*parts)
    at.take(*(closure(since_ms=each)[0] for each in range(1, 3)))
    for size in range(len(part.encode())):
        with pytest.raises(PolicyError):
            ClosurePart.decode(part.encode()[:size])


def test_closures_and_rivals_have_limits(relay, monkeypatch):
    monkeypatch.setattr("luxrelay.bus.policies.policy_chain.PARTS_MAX", 1)
    monkeypatch.setattr("luxrelay.bus.policies.policy_chain.RIVALS_MAX", 1)
    chain = relay(ONE, TWO).chains.chains[NAMESPACE]
    rivals = [Version.decode(version(2, start_ms=each).encode()) for each in (1, 2)]

    full = chain.with_others([*rivals, *closure(), *closure(since_ms=1)], vouched=True)

    assert (len(full.rivals), len(full.closures)) == (1, 1)
    monkeypatch.setattr("luxrelay.bus.policies.closure.ENTRIES_MAX", 1)
    with pytest.raises(PolicyError, match="closures list at most"):
        closure(*(each.to_bytes(32) for each in range(PARTS_MAX + 1)))


def test_a_former_owner_can_neither_void_history_nor_add_any(relay):
    """What it signed in its time still reaches an empty relay, through a configured peer."""
    sold = listing(3, STAYS, start_ms=NOW - MINUTE, owner=9)
    at, empty = relay(ONE, TWO), relay(ONE)
    at.take(*closure(kept := header(LEAVES, ONE, BEFORE)))
    at.take(sold)
    rival = listing(2, 1, start_ms=BEFORE)
    late = (rival.encode(), closure(named=sold)[0].encode(), closure(since_ms=1)[0].encode())
    frame = encode([offer([sold])._replace(other_documents=late)])

    at.chains.answer(frame, "the former owner")
    exchange(empty.chains, at.chains)

    for each in (at, empty):
        assert len(each.chains.chains[NAMESPACE].others) == 1
        assert each.history(header(1, rival, BEFORE), LISTED) is Code.POLICY_VIOLATION
        assert each.history(header(LEAVES, ONE, BEFORE, 2), LISTED) is Code.POLICY_VIOLATION
        assert each.history(kept, LISTED) is Code.OK


def test_only_clients_and_unlisted_peers_need_todays_fee(relay):
    at, free = relay(ONE, free_tier=False), [header(STAYS, ONE, NOW, seq) for seq in (1, 2, 3)]

    assert at.publish(free[0]) == at.history(free[0], UNLISTED) == Code.FEE_TOO_LOW
    assert at.gossip(free[0], UNLISTED) is VerdictKind.IGNORE
    assert at.history(free[0], LISTED) is Code.OK
    assert at.gossip(free[1], LISTED) is VerdictKind.ACCEPT
    assert at.publish(free[2], own=True) == Code.OK


class Chain:
    """A provider as they were written before they got the time."""

    def paid(self, _address, _payment):
        return True

    def channel(self, _address, _channel_id):
        return ChannelTerms(100, NOW + MINUTE)


@pytest.mark.parametrize(
    "body",
    [
        StateChannel(channel_id=bytes(32), cumulative=2),
        OnChain(chain_id=1, contract=bytes(20), tx_hash=bytes(32), log_index=0, amount=2),
    ],
)
def test_credit_spent_at_two_relays_is_stored_and_reported_as_a_debt(relay, body, caplog):
    at, without, key = relay(ONE, provider=Chain()), relay(ONE), signing_key(number=STAYS)
    payer = FeePayer(key, body, "test")
    paid = [
        key.sign_header(payer.pay(header(STAYS, ONE, NOW, seq), key.public_field))
        for seq in range(1, 6)
    ]

    assert [at.publish(each) for each in paid[:3]] == [Code.OK, Code.OK, Code.FEE_TOO_LOW]
    for each in (at, without):
        assert [each.history(x, LISTED) for x in paid[2:4]] == [Code.OK] * 2
    assert at.publish(paid[4]) == Code.FEE_TOO_LOW
    (use,) = at.ingest.quotas([at.fees.verifiers.account(paid[0])])
    assert (use.bytes_limit, use.bytes_used) == (2, 4)
    assert caplog.text.count("overdrawn") == 1
    stolen = WireMessage(replace(paid[4], fee_proof=paid[0].fee_proof).encode(), b"hello")
    assert at.ingest.history(NAMESPACE, [stolen], LISTED)[0].kind is VerdictKind.REJECT


@pytest.mark.parametrize("method", ["holds", "has_name"])
def test_a_provider_gets_the_time_and_a_lost_right_keeps_its_history(relay, method):
    asked, lost_ms = [], NOW - 2 * MINUTE

    def answer(_self, _who, _what, at_ms):
        asked.append(at_ms)
        return at_ms <= lost_ms

    rules = {"writers_mode": WritersMode.TOKEN_GATED, "token_gate": GATE}
    if method == "has_name":
        names = (Identity(IdentityType.ENS, b"a.eth"),)
        rules = {"writers_mode": WritersMode.ALLOWLIST, "writers": names}
    policy = version(1, **rules)
    at = relay(policy, provider=type("Provider", (), {method: answer})())
    old = header(LEAVES, policy, BEFORE)

    assert at.publish(header(STAYS, policy, NOW - 5)) == Code.POLICY_VIOLATION
    while (code := at.history(old, UNLISTED)) is Code.UNCHECKABLE:
        pass
    assert (code, at.history(old, LISTED)) == (Code.POLICY_VIOLATION, Code.OK)
    assert set(asked) == {NOW - 5, NOW - MINUTE}


def test_a_decorated_method_without_the_time_keeps_working(relay):
    def holds(_self, _address, _gate):
        return True

    def forwarding(*arguments, **keywords):
        return holds(*arguments, **keywords)

    policy = version(1, writers_mode=WritersMode.TOKEN_GATED, token_gate=GATE)
    at = relay(policy, provider=type("Provider", (), {"holds": forwarding})())

    assert at.publish(header(STAYS, policy, NOW)) == Code.OK


def retired(at, *listed):
    retirement, nodes = retiring(ONE, LEAVES, *listed)
    at.take(*(SignedNode.of(each, signing_key()) for each in nodes), retirement)
    return nodes


def test_a_retired_key_adds_nothing_even_while_a_version_lists_it(relay):
    at, past = relay(ONE), header(LEAVES, ONE, BEFORE)
    assert at.publish(header(LEAVES, ONE, NOW, 2)) is Code.OK

    retired(at, past)

    assert at.publish(header(LEAVES, ONE, NOW, 3)) is Code.POLICY_VIOLATION
    assert at.history(header(LEAVES, ONE, BEFORE - 1), LISTED) is Code.POLICY_VIOLATION
    assert at.publish(header(STAYS, ONE, NOW)) is Code.OK
    at.take(TWO)
    assert at.history(past, UNLISTED) is Code.OK
    at.take(three := listing(3, LEAVES, start_ms=NOW - MINUTE))
    assert at.publish(header(LEAVES, three, NOW, 3)) is Code.OK


def test_only_the_owner_gives_a_relay_nodes(relay):
    _, (node,) = retiring(ONE, LEAVES, header(LEAVES, ONE, BEFORE))
    of_writer = SignedNode.of(node, signing_key(number=LEAVES))
    for each in (of_writer, of_writer._replace(signer=signing_key().public_field)):
        with pytest.raises(GatewayError, match="the owner has not signed it"):
            relay(ONE).take(each)


def test_a_peer_gets_a_retired_keys_list_and_replaces_a_damaged_node(relay, monkeypatch, tmp_path):
    monkeypatch.setattr("luxrelay.bus.proofs.id_list.ENTRIES_MAX", 3)
    home, peer = relay(ONE, TWO), relay(ONE, TWO)
    past = [header(LEAVES, ONE, BEFORE, seq) for seq in range(1, 61)]
    nodes = retired(home, *past)

    exchange(home.chains, peer.chains)

    assert len(peer.chains.history(NAMESPACE).nodes) == len(nodes) == 31
    for each in (tmp_path / "1/policies").glob("*.ids"):
        each.write_bytes(b"damaged")
    peer.chains.open(tmp_path / "1/policies")
    trust(peer.chains, ONE, TWO)
    assert peer.history(past[0], UNLISTED) is Code.POLICY_VIOLATION
    assert peer.history(past[0], LISTED) is Code.OK
    assert peer.history(header(LEAVES, ONE, BEFORE, 61), LISTED) is Code.POLICY_VIOLATION
    nodes_of = peer.chains.history(NAMESPACE).nodes
    assert not any(nodes_of.get(node_hash(each)) for each in nodes)
    exchange(peer.chains, home.chains)
    assert {peer.history(each, UNLISTED) for each in past[1:]} == {Code.OK}
