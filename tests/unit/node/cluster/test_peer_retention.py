"""How a peer's times to live, quotas and patterns differ from this relay's."""

import json

import pytest

from luxrelay.node.cluster.retention import difference, retention_in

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
    sent = retention_in(json.loads(json.dumps(theirs)))
    assert difference(OURS, sent, {"aa": "/orders"}) == said


@pytest.mark.parametrize("value", [None, [], {"aa": 1}, {"aa": [1]}, {"aa": [float("inf"), 0]}])
def test_anything_else_is_no_retention(value):
    assert retention_in(value) is None
