"""How many bytes a link has under way."""

from random import Random
from statistics import median

import pytest

from luxrelay.node.cluster.link.window import LEAST_BYTES, QUEUED_S, AnswerWindow

MOST = 1_000_000


def sizes(window, count, delay_of):
    """Keep the window full; return its size after each answer."""
    found = []
    for _ in range(count):
        window.answered(window.size_bytes, delay_of(window.size_bytes))
        found.append(window.size_bytes)
    return found


def test_the_window_follows_the_queue_and_not_the_distance():
    window = AnswerWindow(MOST)
    assert sizes(window, 10, lambda _: 3.0)[-1] == MOST
    assert sizes(window, 80, lambda _: 3.1 + QUEUED_S)[-1] == LEAST_BYTES


@pytest.mark.parametrize(("bytes_per_s", "answers"), [(20_000, 7), (200_000, 4), (600_000, 20)])
def test_the_queue_of_a_path_that_slows_down_becomes_short_again(bytes_per_s, answers):
    window = AnswerWindow(MOST)
    assert sizes(window, 10, lambda _: 0.01)[-1] == MOST
    later = sizes(window, 100, lambda size: 0.01 + size / bytes_per_s)[answers - 1 :]
    assert max(later) / bytes_per_s <= QUEUED_S


def test_a_busy_peer_that_answers_half_of_all_frames_late_still_gets_large_ones():
    window, rng = AnswerWindow(MOST), Random(1)
    window.answered(100, 0.01)
    found = sizes(window, 500, lambda size: rng.uniform(0.1, 0.9) + size / 2_000_000)
    assert median(found) > 16 * LEAST_BYTES
