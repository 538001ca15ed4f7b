"""A period is complete only if the answers cover the whole question."""

from dataclasses import replace

import pytest

from luxrelay.bus.model.resolution import (
    DENIED,
    MemberShare,
    PossibleLoss,
    Resolution,
)
from luxrelay.bus.model.verdict import PeriodQuestion, judge

FLEET, EU, US = "/fleet/**", "/fleet/eu/**", "/fleet/us/**"
LOSS = PossibleLoss("eu2", "**", 12, 13, "reset")
UNKNOWN = {"state": "unknown", "reason": "no records"}
LOST, OPEN = {"state": "lost", "losses": (LOSS,)}, {"state": "open", "resolved_ms": 19}
NO_PART = UNKNOWN | {"resolved_ms": None, "topics": ()}
UNJUDGED = {"relay": "", "cluster": (), "topics": (), "since_ms": 0, "until_ms": 0}
DENIES = NO_PART | {"reason": DENIED, "cluster": ()}
YOUNG = UNKNOWN | {"topics": (EU, US), "added_ms": ((EU, 40), (US, 40))}


def added(part, at_ms):
    return {"added_ms": ((part, at_ms),)}


def answer(relay, /, **changes):
    """Return a complete one; eu1 and eu2 are a cluster, and so are us1 and us2."""
    region = relay[:2]
    cluster = f"{region}1", f"{region}2", f"{region}2:9641"
    found = Resolution(state="complete", resolved_ms=25, since_ms=10, until_ms=20, relay=relay)
    return replace(found, **{"cluster": cluster, "topics": (f"/fleet/{region}/**",)} | changes)


def verdict(absent=(), subject=FLEET, members=None, **said):
    answers = {relay: answer(relay, **changes) for relay, changes in said.items()}
    return judge(PeriodQuestion(10, 20, members), {subject: answers}, dict(absent))


CASES = {
    "two clusters": ({"eu1": {}, "us1": {}}, "complete"),
    "a cluster cannot tell": ({"eu1": {}, "us1": UNKNOWN}, "unknown"),
    "a cluster has no part": ({"eu1": {}, "us1": NO_PART}, "complete"),
    "no cluster has a part": ({"eu1": NO_PART, "us1": NO_PART}, "unknown"),
    "a cluster denies it": ({"eu1": {}, "us1": DENIES}, "unknown"),
    "a relay of the cluster denies it": ({"eu1": {}, "eu2": DENIES}, "complete"),
    "a new relay": ({"eu1": {}, "eu2": UNKNOWN}, "complete"),
    "a new relay carries more": ({"eu1": {}, "eu2": YOUNG}, "unknown"),
    "a new topic, then a new relay": ({"eu1": added(US, 30), "eu2": YOUNG}, "complete"),
    "a wider pattern, then a new relay": ({"eu1": added(FLEET, 30), "eu2": YOUNG}, "complete"),
    "another topic, then a new relay": ({"eu1": added("/fleet/us/1", 30), "eu2": YOUNG}, "unknown"),
    "a topic after its only carrier's wipe": ({"eu1": added(US, 50), "eu2": YOUNG}, "unknown"),
    "a topic that the other has always had": (
        {"eu1": added(US, 30), "eu2": YOUNG | {"added_ms": ()}},
        "unknown",
    ),
    "a new relay carries less": ({"eu1": {"topics": (FLEET,)}, "eu2": UNKNOWN}, "complete"),
    "a loss beside a wiped relay": ({"eu1": LOST, "eu2": UNKNOWN}, "lost"),
    "a loss beside an unknown cluster": ({"eu1": LOST, "us1": UNKNOWN}, "lost"),
    "only the wiped relay knows": ({"eu1": {}, "eu2": UNKNOWN | {"losses": (LOSS,)}}, "lost"),
    "one relay is behind": ({"eu1": {}, "eu2": OPEN}, "open"),
    "open without a time": ({"eu1": {}, "eu2": OPEN | {"resolved_ms": None}}, "open"),
    "complete before its time": ({"eu1": {"resolved_ms": 19}}, "open"),
    "another period": ({"eu1": {"since_ms": 11}}, "unknown"),
    "it claims a cluster": ({"eu1": {"cluster": ("eu1", "us1")}, "us1": UNKNOWN}, "unknown"),
    "a relay has not judged": ({"eu1": {}, "us1": UNJUDGED | UNKNOWN}, "unknown"),
    "complete without a period": ({"eu1": UNJUDGED}, "unknown"),
}


@pytest.mark.parametrize(("said", "state"), CASES.values(), ids=CASES)
def test_the_state_does_not_depend_on_the_order_of_the_relays(said, state):
    assert verdict(**said).state == verdict(**dict(reversed(said.items()))).state == state


@pytest.mark.parametrize(
    ("absent", "said", "subject", "state"),
    [
        ({"us1:9641": ""}, {}, FLEET, "unknown"),
        ({"us1:9641": ""}, {"topics": (FLEET,)}, FLEET, "unknown"),
        ({"us1:9641": "us1"}, {}, "/fleet/eu/1", "unknown"),
        ({"eu2:9641": ""}, {}, FLEET, "complete"),
        ({"proxy:443": "eu2"}, {}, FLEET, "complete"),
    ],
)
def test_an_absent_relay_must_be_of_a_cluster_that_answers(absent, said, subject, state):
    assert verdict(absent, subject, eu1=said).state == state


def test_each_topic_and_each_named_member_must_be_covered():
    north = {"firm": "shipper", "members": (MemberShare("north", (EU,)),)}
    assert verdict(members=["shipper", "north"], eu1=north).state == "complete"
    assert verdict(members=["north", "south"], eu1=north).state == "unknown"
    answers = {"/a": {"eu1": answer("eu1")}, "/b": {"eu1": answer("eu1", **NO_PART)}}
    assert judge(PeriodQuestion(10, 20), answers).state == "unknown"


@pytest.mark.parametrize(
    ("firm", "state"), [("north", "complete"), ("stranger", "unknown"), ("", "unknown")]
)
def test_only_a_partner_may_deny_a_private_topic(firm, state):
    own = answer("eu1", firm="shipper")
    shared = {"eu1": replace(own, members=(MemberShare("north", ("/a",)),))}
    answers = {
        "/a": shared | {"us1": answer("us1", firm=firm)},
        "/private": {"eu1": own, "us1": answer("us1", **DENIES)},
    }
    assert judge(PeriodQuestion(10, 20), answers).state == state


def test_a_loss_beside_an_unknown_cluster_closes_nothing():
    assert verdict(eu1=LOST, eu2=UNKNOWN).is_closed
    assert not verdict(eu1=LOST, us1=UNKNOWN).is_closed


def test_a_period_has_expired_if_no_relay_that_vouches_for_a_part_still_has_it():
    gone = {"expired": True}
    assert not verdict(eu1=gone, eu2={}).expired
    assert verdict(eu1=gone, eu2=UNKNOWN).expired
    assert verdict(eu1=gone, us1={}).expired
