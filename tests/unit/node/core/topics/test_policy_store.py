"""Stores of policy versions converge, within limits, and keep what is final."""

import shutil
from itertools import permutations
from random import Random

import pytest

from luxrelay.bus.policies import policy_chain
from luxrelay.bus.policies.policy_chain import OPEN_MAX, Version
from luxrelay.bus.policy import Identity, IdentityType, WritersMode
from luxrelay.errors import GatewayError, NodeError, PolicyError
from luxrelay.node.core.topics.policy_store import PolicyStore
from luxrelay.sync.policy_exchange import DOCUMENTS_MAX, encode, openings
from luxrelay.testing.cases.policy_sync import offer, version
from luxrelay.testing.messages import NAMESPACE


def trust(store, *documents):
    store.trust({NAMESPACE: tuple(Version.decode(each.encode()).record for each in documents)})


def store_with(*documents, folder=None, **options):
    store = PolicyStore(**options)
    if folder:
        store.open(folder)
    trust(store, version(1))
    store.publish(NAMESPACE, [each.encode() for each in documents], 0, backdate=False)
    return store


def held(store):
    return [each.document for each in store.chains[NAMESPACE].versions[1:]]


def exchange(one, other, *, configured=True):
    """Return the number of requests."""
    (request,), sent = map(encode, openings(one.chains)), [encode(())]
    while request not in sent:
        sent.append(request)
        request = other.answer(request, "one", configured=configured)
        request = one.answer(request, "other", configured=configured)
    return len(sent) - 1


@pytest.mark.parametrize("transfer", [False, True])
def test_branches_converge_in_any_order(transfer):
    best = [version(2, owner=2, start_ms=29)] if transfer else [version(2), version(3)]
    branches = [best, [version(2, start_ms=11)], [version(2, start_ms=21), version(3)], []]
    for order in permutations(branches):
        stores = [store_with(*each) for each in order]
        for left in (0, 1, 2, 1, 0):
            exchange(stores[left], stores[left + 1])
        assert [held(each) for each in stores] == [best] * 4
        assert exchange(stores[0], stores[3]) == 1


def test_a_former_owner_cannot_take_a_namespace_back():
    """Two changes of owner with one number stay apart until an operator decides."""
    now, sold = [0.0], version(2, owner=2)
    one = store_with(sold, clock=lambda: now[0])
    one.answer(encode([offer([version(2, by=3)])]), "a forger")
    assert not one.troubles()
    other = store_with(version(2, owner=3, start_ms=11), version(3, by=3))
    exchange(one, other)
    assert held(one) == [sold]
    assert "another version 2" in one.troubles()[0][1]
    trust(other, version(1), sold)
    assert held(other) == [sold]
    now[0] = 121
    assert not one.troubles()


def test_configured_and_old_versions_are_final():
    configured, old = store_with(), store_with(*map(version, range(2, 3 + OPEN_MAX)))
    trust(configured, version(1), version(2))
    rival = [version(2, start_ms=11), *map(version, range(3, 12))]
    for store in (configured, old):
        exchange(store, store_with(*rival))
        assert held(store) == [version(2), *rival[1:]]


@pytest.mark.parametrize(("count", "writers"), [(DOCUMENTS_MAX + 1, 0), (14, 15)])
def test_a_long_history_takes_several_frames(count, writers):
    names = tuple(Identity(IdentityType.DID, bytes([each]) * 4096) for each in range(writers))
    rules = {"writers_mode": WritersMode.ALLOWLIST, "writers": names}
    documents, behind = [version(2 + each, **rules) for each in range(count)], store_with()
    assert exchange(behind, store_with(*documents)) == 2
    assert held(behind) == documents


@pytest.mark.parametrize(("limit", "value"), [("VERSIONS_MAX", 2), ("CHAIN_BYTES_MAX", 500)])
def test_a_chain_has_limits(monkeypatch, limit, value):
    monkeypatch.setattr(policy_chain, limit, value)
    store_with(version(2))
    with pytest.raises(GatewayError, match="at most"):
        store_with(version(2), version(3))


def test_a_version_that_cannot_be_saved_is_not_in_force(tmp_path):
    store = store_with(folder=tmp_path / "policies")
    shutil.rmtree(tmp_path / "policies")
    (tmp_path / "policies").touch()
    with pytest.raises(GatewayError, match="cannot be saved"):
        store.publish(NAMESPACE, [version(2).encode()], 0, backdate=False)
    exchange(store, store_with(version(2)))
    assert not held(store)
    assert "cannot be saved" in store.troubles()[0][1]


def test_saved_versions_return_with_their_namespace_and_a_newer_format_is_refused(tmp_path):
    store = store_with(version(2), folder=tmp_path)
    store.trust({})
    trust(store, version(1))
    assert held(store) == held(store_with(folder=tmp_path)) == [version(2)]
    (tmp_path / f"{NAMESPACE.hex()}.json").write_text('{"version": 2}')
    with pytest.raises(NodeError, match="format version 2"):
        store_with(folder=tmp_path)


def test_a_changed_frame_brings_no_other_version():
    rng, genuine, store = Random(1), version(2), store_with()
    for _ in range(200):
        frame = bytearray(encode([offer([genuine])]))
        frame[rng.randrange(len(frame))] ^= rng.randrange(1, 256)
        try:
            store.answer(bytes(frame), "a peer")
        except PolicyError:
            continue
        if held(store):
            assert held(store) == [genuine]
            store = store_with()


@pytest.mark.parametrize("numbers", [(1, 3), (3,), (1, 3, 4)])
def test_a_skipped_number_that_keeps_a_peer_behind_is_reported(numbers, caplog):
    ahead, behind = store_with(), store_with()
    trust(ahead, *map(version, numbers))
    exchange(ahead, store_with(version(2)))
    assert not ahead.troubles()
    for pair in permutations((ahead, behind)):
        exchange(*pair)
        assert "needs version 2" in ahead.troubles()[0][1]
    assert not held(behind)
    assert [each.levelname for each in caplog.records].count("WARNING") == 1


def test_a_document_refused_as_late_does_not_replace_the_one_signed_again():
    late, again = version(2, start_ms=1_000), version(2, start_ms=600_000)
    store, third = store_with(now_ms=lambda: 900_000), version(3, start_ms=900_000)
    with pytest.raises(GatewayError, match="its start was"):
        store.publish(NAMESPACE, [late.encode()], 600_000, backdate=False)
    store.publish(NAMESPACE, [again.encode()], 600_000, backdate=False)
    store.answer(encode([offer([version(2, by=3, owner=1)])]), "a forger")
    assert not store.troubles()
    exchange(store, store_with(late))
    assert held(store) == [again]
    assert "another version 2" in store.troubles()[0][1]
    with pytest.raises(GatewayError, match="takes precedence"):
        store.publish(NAMESPACE, [late.encode()], 900_000, backdate=True)
    exchange(store, store_with(late, third))
    assert held(store) == [again, third]


def test_a_scheduled_version_can_be_brought_forward():
    store = store_with(version(2, start_ms=600_000), now_ms=lambda: 599_999)
    exchange(store, store_with(version(2)))
    assert held(store) == [version(2)]


def test_a_former_owner_cannot_rewrite_a_version_before_the_transfer():
    history = [version(2), version(3, owner=2), version(4, by=2)]
    for rival in (version(2, start_ms=11, burst_messages=1), version(2, owner=3, start_ms=11)):
        store = store_with(*history[:2])
        for offered in ([rival], [rival, *history[1:]]):
            store.answer(encode([offer(offered)]), "the former owner")
        assert held(store) == history
