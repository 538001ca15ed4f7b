"""What a relay can do now, from what its checks observe and its peers offer."""

from itertools import product

import pytest

from luxrelay.bus.model.fitness import Service
from luxrelay.node.core.fitness.assessment import QUIET_MAX_S, Assessor, Offers, Problem
from luxrelay.node.core.fitness.rules import RULES

ALL, NONE = Offers(set(Service)), Offers()


def seen(*checks, failing=True):
    return [Problem(each, "what", "remedy", failing) for each in checks]


def settled(*checks, offered=NONE, has_peers=True):
    assessor = Assessor(has_peers=has_peers)
    assessor.assess(seen(*checks), offered, 0)
    return assessor.assess(seen(*checks), offered, 10)


def refused(fitness):
    return " ".join(each for each in Service if fitness.refuses(each))


@pytest.mark.parametrize(
    ("trouble", "beside_a_healthy_peer", "without_one"),
    [
        ("disk-full", "publish groups subscribe history", "publish"),
        ("disk-stalled", "publish receipts groups subscribe history", "publish receipts"),
        ("disk-failed", "publish groups subscribe history", ""),
        ("data-folder", "publish receipts groups", "publish receipts"),
        ("damage", "receipts groups", "receipts"),
        ("clock", "publish", "publish"),
        ("refill", "groups history", ""),
        ("cut-off", "", ""),
        ("behind-peers", "", ""),
        ("certificate", "", ""),
    ],
)
def test_what_each_trouble_refuses(trouble, beside_a_healthy_peer, without_one):
    assert refused(settled(trouble, offered=ALL)) == beside_a_healthy_peer
    assert refused(fitness := settled(trouble)) == without_one
    assert fitness.impaired
    assert not fitness.ready


def test_two_relays_never_leave_a_service_to_each_other():
    for ours, theirs in product(RULES, repeat=2):
        one = settled(ours, offered=Offers(*[settled(theirs).offered()] * 2))
        other = settled(theirs, offered=Offers(*[settled(ours).offered()] * 2))
        for service in filter(one.refuses, filter(other.refuses, Service)):
            assert settled(ours).refuses(service)
            assert settled(theirs).refuses(service)


def test_only_a_refill_leaves_history_to_a_peer_that_has_not_answered():
    connected = Offers(presumed=set(Service))
    assert refused(settled("refill", offered=connected)) == "history"
    assert refused(settled("refill", "cut-off", offered=connected)) == ""
    assert refused(settled("disk-failed", offered=connected)) == ""


def test_a_lone_relay_with_a_full_disk_lacks_nothing_for_its_readers():
    assert set(settled("disk-full", has_peers=False).impaired) == {"publish", "receipts"}


def test_a_warning_or_an_unknown_check_impairs_nothing():
    fitness = Assessor(has_peers=True).assess(seen("refill", "lanes", failing=False), ALL, 0)
    assert (fitness.to_json(), len(fitness.problems)) == ({"ready": True}, 2)
    assert settled("throttled-peer").to_json() == {"ready": False}


def test_a_damaged_lone_relay_stays_ready_and_signs_nothing():
    fitness = Assessor(has_peers=False).assess(seen("damage", failing=False), NONE, 0)
    assert (fitness.ready, refused(fitness)) == (True, "receipts")


def test_the_reason_is_the_trouble_that_refuses():
    fitness = settled("damage", "clock", "refill")
    assert fitness.impaired[Service.PUBLISH] == ("clock", "its clock is wrong", True)
    assert [each.check for each in fitness.problems] == ["damage", "clock"]


def test_what_ends_within_its_grace_period_never_counts():
    assessor = Assessor(has_peers=True)
    for now in range(60):
        assert assessor.assess(seen("clock") if now % 3 else (), ALL, now).ready


@pytest.mark.parametrize("period_s", [4, 8, 15, 30])
def test_a_trouble_that_comes_and_goes_does_not_flap_and_ends_by_itself(period_s):
    assessor = Assessor(has_peers=True)
    ready = [
        assessor.assess(() if now % period_s or now > 600 else seen("disk-failed"), ALL, now).ready
        for now in range(700)
    ]
    assert not any(ready[4 * period_s : 600])
    assert all(ready[600 + int(QUIET_MAX_S) :])


def test_in_the_quiet_period_only_what_a_peer_offers_is_refused():
    assessor = Assessor(has_peers=True)
    assessor.assess(seen("disk-full"), NONE, 0)
    assert refused(assessor.assess((), NONE, 1)) == ""
    assert refused(assessor.assess((), Offers({Service.PUBLISH}), 2)) == "publish"
