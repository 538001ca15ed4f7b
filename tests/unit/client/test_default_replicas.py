"""Without the caller's number, a client asks for as many replicas as its relay announces."""

import pytest

from luxrelay.client.core.client import ClientCore
from luxrelay.client.core.ports import Limits
from luxrelay.client.core.relay_choice import RelayChoice
from luxrelay.client.io.runtime import AnyioRuntime


@pytest.mark.parametrize(
    ("said", "expected"),
    [
        ([{"defaultReplicas": 2}, {"defaultReplicas": 1}], [2, 1]),
        ([{"defaultReplicas": 99}, {"defaultReplicas": 2}], [16, 2]),
        ([{"defaultReplicas": -1}, {"defaultReplicas": "2"}], [1, 1]),
    ],
    ids=["light node", "too many", "nonsense"],
)
def test_each_relay_is_asked_for_what_it_can_give(said, expected):
    names = [str(n) for n in range(len(said))]
    core = ClientCore(AnyioRuntime(), RelayChoice(names, names))
    for known, document in zip(core._known, said, strict=True):
        known.limits = Limits(document)
    assert [core.announced_replicas(n) for n in range(len(said))] == expected
