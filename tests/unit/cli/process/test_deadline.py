"""How long commands such as `cluster can-stop --wait-s` go on asking."""

import pytest

from luxrelay.cli.process.deadline import Deadline


@pytest.mark.parametrize(("seconds", "pauses"), [(0, []), (4, [2, 2]), (5, [2, 2, 1])])
def test_the_last_attempt_is_made_at_the_end_and_not_after_it(seconds, pauses):
    slept = []
    deadline = Deadline(seconds, clock=lambda: 100 + sum(slept), sleep=slept.append)

    while deadline.pause(2):
        pass

    assert slept == pauses
