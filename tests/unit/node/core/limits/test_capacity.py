"""The limits of a gateway follow from its settings and from the limit on open files."""

import subprocess
import sys

import pytest

from luxrelay.node.core.config import GatewayConfig
from luxrelay.node.core.limits.capacity import Capacity


@pytest.mark.parametrize(
    ("settings", "descriptors", "limits", "warned"),
    [
        ({}, 65_536, (512, 10_000, 256), False),
        ({}, 4_096, (512, 2_048, 256), True),
        ({}, 1_024, (512, 256, 256), True),
        ({"subscribers_max": 8}, 1_024, (512, 8, 8), False),
        ({"subscribers_max": 900, "connections_max": 950}, 1_024, (950, 900, 900), True),
        ({"subscribers_max": 900, "anonymous_subscribers_max": 9}, 65_536, (512, 900, 9), False),
    ],
)
def test_a_limit_that_is_set_applies_to_everybody(settings, descriptors, limits, warned):
    """The default is cut to the descriptors; a limit that is set only causes the warning."""
    capacity = Capacity.of(GatewayConfig(**settings), descriptors)
    assert capacity[:3] == limits
    assert ("ulimit -n" in capacity.warning) == warned


@pytest.mark.skipif(sys.platform == "win32", reason="no resource limits")
def test_the_soft_limit_is_raised_to_the_hard_one():
    """In a process of its own, because a hard limit cannot be raised again."""
    program = (
        "import resource; from luxrelay.base.limits import descriptors as d;"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (100, 200));"
        "d.raise_descriptor_limit(); print(d.descriptors_max())"
    )
    assert subprocess.check_output([sys.executable, "-c", program], text=True) == "200\n"
