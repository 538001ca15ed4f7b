"""`KnownIds` finds the repeats that a plain list of all delivered records would."""

from random import Random

import numpy as np
import pytest

from luxrelay.spark.source.planning.known_ids import Ids, KnownIds

WINDOW_MS = 100_000


def ids_of(records):
    digests, times_ms, marks = zip(*records, strict=True)
    return Ids(np.array(digests, "S16"), np.array(times_ms), np.array(marks, np.uint64))


@pytest.mark.parametrize("seed", range(5))
def test_a_record_is_a_repeat_if_a_delivered_one_is_near(seed):
    rng, known, delivered, now_ms = Random(seed), KnownIds(WINDOW_MS), [], 10**9
    for number in range(0, 6_000, 40):
        now_ms += rng.choice([0, 10_000, WINDOW_MS])
        batch = [
            (rng.randrange(80).to_bytes(16, "little"), now_ms + rng.randrange(-3, 3) * 50_000, mark)
            for mark in range(number, number + rng.randint(1, 40))
        ]
        for record in sorted(batch, key=lambda each: each[1]):
            if not any(x[0] == record[0] and abs(x[1] - record[1]) < WINDOW_MS for x in delivered):
                delivered.append(record)

        for _ in range(rng.choice([1, 1, 2])):  # Spark may plan a batch again
            assert known.repeats(ids_of(batch)).tolist() == [x not in delivered for x in batch]
    assert len(known) < len(delivered) / 3
