"""Who a peer is to a relay, and which topics cross."""

from hypothesis import given
from hypothesis import strategies as st

from luxrelay.base.limits.peer_meter import MEMBER_US_PER_S, PeerMeter, peer_payer
from luxrelay.bus.topics.patterns import TopicPattern
from luxrelay.node.core.membership import Firm, PeerMembership

MEMBERS = [
    Firm("shipper", (), frozenset({b"own", b"twin"})),
    Firm("carrier", (), frozenset({b"one", b"two"})),
    Firm("port", (), frozenset({b"three"})),
]
PARTS = st.lists(st.sampled_from("ab*"), min_size=1, max_size=3)
PATTERNS = st.builds(lambda x, end: "/".join(x) + end, PARTS, st.sampled_from(["", "/**"]))
NAMES = st.lists(st.sampled_from("abc"), min_size=1, max_size=5).map("/".join)


def joined(offered=("/freight/**",), shared=("/freight/**",), members=MEMBERS):
    membership = PeerMembership(b"own", [b"twin", b"unlisted twin"], offered)
    membership.update(members, shared)
    return membership


@given(st.lists(PATTERNS, max_size=3), st.lists(PATTERNS, max_size=3), NAMES)
def test_a_topic_crosses_if_and_only_if_both_share_it(offered, shared, name):
    def matches(texts):
        return any(TopicPattern.parse(each).matches(name) for each in texts)

    membership = joined(offered, shared)

    assert membership.shares(name) == (matches(offered) and matches(shared))
    assert matches(membership.crossing) == membership.shares(name)


def test_partners_do_not_see_what_only_the_configuration_shares():
    membership = joined(offered=["/freight/*/orders", "/merger/acme"], shared=["/freight/1/**"])

    assert membership.crossing == ("/freight/1/orders",)


def test_each_kind_of_peer_gets_its_own():
    membership = joined()
    names = "/freight/orders", "/freight/orders/dead-letters", "/payroll", ""

    def reach(peer):
        return membership.admits(peer), [x for x in names if membership.may_have(peer, x)]

    assert reach(b"twin") == reach(b"unlisted twin") == (True, list(names))
    assert reach(b"one") == (True, ["/freight/orders"])
    assert reach(b"stranger") == (False, [])
    membership.update(MEMBERS[::2], ["/freight/**"])
    assert reach(b"one") == (False, [])


LIMITS = st.dictionaries(PATTERNS, st.frozensets(st.sampled_from([x.name for x in MEMBERS])))


@given(LIMITS, NAMES)
def test_a_limited_topic_crosses_between_firms_that_are_in_all_its_limits(limits, name):
    membership = joined(offered=["**"])
    membership.update(MEMBERS, ["**"], limits=limits)
    membership.confirm(b"one", limits)
    matching = [to for x, to in limits.items() if TopicPattern.parse(x).matches(name)]
    crosses = all({"shipper", "carrier"} <= to for to in matching)

    assert membership.shares_with("carrier", name) == membership.may_have(b"one", name) == crosses
    assert membership.may_have(b"two", name) == (not matching)
    assert membership.may_have(b"twin", name)


def test_a_limit_with_a_further_member_is_no_confirmation():
    membership, pair = joined(), frozenset({"shipper", "carrier"})
    membership.update(MEMBERS, ["/freight/**"], limits={"/freight/a": pair})
    membership.confirm(b"one", {"/freight/a": pair | {"port"}})

    assert not membership.may_have(b"one", "/freight/a")
    assert (membership.withheld(b"one"), membership.withheld(b"three")) == (("/freight/a",), ())


def test_a_subscription_names_no_topic_that_is_limited_to_others():
    membership = joined(offered=["/freight/a/merger", "/freight/all"])
    limits = {"/freight/a/**": frozenset({"shipper", "carrier"})}
    membership.update(MEMBERS, ["/freight/**"], limits=limits)

    assert membership.crossing_with("port") == ("/freight/all",)
    assert membership.crossing_with("carrier") == ("/freight/a/merger", "/freight/all")


def test_a_relay_that_the_roster_does_not_list_has_no_partners():
    assert not joined(members=MEMBERS[1:]).admits(b"one")


def test_a_cluster_admits_only_its_own_relays():
    membership = PeerMembership(b"own", [b"twin"])

    assert (membership.admits(b"twin"), membership.admits(b"stranger")) == (True, False)


def test_on_the_open_network_everybody_is_let_in():
    membership = PeerMembership(b"own", [], is_open=True)

    assert membership.admits(b"stranger")
    assert membership.may_have(b"stranger", "/payroll")


def test_the_relays_of_one_firm_share_a_budget_that_costs_no_other_firm():
    now = [0.0]
    meter = PeerMeter(clock=lambda: now[0], member_of=joined().firm_of)

    meter.settle(peer_payer(b"one", "192.0.2.1"), 3 * MEMBER_US_PER_S)

    assert meter.take(peer_payer(b"two", "192.0.2.2"), 0.0) == 2.0
    assert meter.take(peer_payer(b"three", "192.0.2.1"), 0.0) == 0.0
    now[0] = 2.0
    assert meter.take(peer_payer(b"one", "192.0.2.1"), 0.0) == 0.0
