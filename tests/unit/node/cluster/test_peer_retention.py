"""How a peer's times to live, quotas and patterns differ from this relay's."""

import json

import pytest

from luxrelay.node.cluster.retention import KeptTopics, difference, kept_in

OURS = {"aa": (1000, 0), "pattern /t/**": (5000, 0)}


@pytest.mark.parametrize(
    ("theirs", "said"),
    [
        (OURS | {"bb": (7, 7)}, ""),
        (OURS | {"aa": (2000, 0)}, "has ttl_ms 2000 for /orders, and this relay 1000"),
        (OURS | {"aa": (1000, 9)}, "has the quota 9 for /orders, and this relay the default"),
        ({"aa": (1000, 0)}, "lacks the pattern /t/**"),
        (OURS | {"pattern /u/*": (1, 0)}, "has the pattern /u/*"),
    ],
)
def test_a_difference_is_named(theirs, said):
    sent = kept_in(json.loads(json.dumps({"retention": theirs})))
    assert difference(KeptTopics(OURS, {"aa": "/orders"}, is_whole=True, version=""), sent) == said


@pytest.mark.parametrize(
    ("name", "said"), [("/new", "has the topic /new, which this relay lacks"), ("/t/1", "")]
)
def test_a_topic_that_no_pattern_makes_up_for_is_named(name, said):
    ours = KeptTopics(OURS, {}, is_whole=True, version="")
    theirs = ours._replace(retention=OURS | {"bb": (7, 7)}, names={"bb": name})
    assert difference(ours, theirs) == said


@pytest.mark.parametrize("value", [None, [], {"aa": 1}, {"aa": [1]}, {"aa": [float("inf"), 0]}])
def test_anything_else_is_no_retention(value):
    assert kept_in({"retention": value}) is None
