"""A gap counts as erased only if an order of the archive can cover it."""

from dataclasses import replace

import pyarrow as pa
import pytest
from bare_relay import KEY, header_of, lane_of
from deltalake import write_deltalake

from luxrelay.archive.rows.schema import ERASURES
from luxrelay.archive.tables.folder import open_folder
from luxrelay.archive.upkeep.ordered_gaps import ordered
from luxrelay.bus import sender_address, topic_namespace
from luxrelay.bus.header import message_id
from luxrelay.spark.source.offsets import Span
from luxrelay.sync.messages import WireMessage

T0 = 1_704_067_200_000
LANE, TOPIC, OTHER = lane_of("/a"), topic_namespace("/a"), b"o" * 20
START, MIDDLE = Span(LANE, 1, 2), Span(LANE, 4, 6)


@pytest.mark.parametrize(
    ("order", "covered"),
    [
        (("topic", OTHER, T0), []),
        (("sender", OTHER, T0), []),
        (("topic", TOPIC, T0), [START, MIDDLE]),
        (("topic", TOPIC, T0 - 1), [START]),
        (("lane", LANE, T0 - 1), [START]),
        (("sender", sender_address(KEY.public_field), T0 - 1), [START]),
        (("message", message_id(LANE, 5), 0), [MIDDLE._replace(first=5, last=5)]),
        (("message", b"c" * 32, T0), []),
    ],
)
def test_an_order_must_fit_lane_sender_and_time(tmp_path, archive_of, order, covered):
    assert explained(tmp_path, archive_of, order, "/a") == covered


@pytest.mark.parametrize(
    ("order", "covered"),
    [
        (("topic", OTHER, T0), []),
        (("topic", topic_namespace("/jobs"), 1), [START, MIDDLE]),
        (("message", b"c" * 32, 1), [START, MIDDLE]),
    ],
)
def test_an_order_that_can_cover_a_job_explains_dead_letters(tmp_path, archive_of, order, covered):
    assert explained(tmp_path, archive_of, order, "/jobs/dead-letters") == covered


def explained(tmp_path, archive_of, order, name):
    third = WireMessage(header_of(LANE, 3, b"hello", T0).encode(), b"hello")
    path = archive_of(tmp_path / "archive", [replace(third, received_at=T0)], parents={LANE: TOPIC})
    folder, row = open_folder(path), dict(zip(ERASURES.names, (*order, None, None), strict=True))
    rows = pa.Table.from_pylist([row], schema=ERASURES.arrow())
    write_deltalake(str(folder.table(ERASURES)), rows, mode="append")

    return ordered(folder, [START, MIDDLE], {LANE.hex(): TOPIC.hex()}, {LANE: name})
