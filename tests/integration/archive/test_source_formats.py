"""The versions of offsets and of relays; needs no JVM."""

import pytest
from bare_relay import bare_relay, lane_of
from planned_stream import PlannedStream, batch

from luxrelay.errors import ArchiveArgumentError, SyncUnreachableError
from luxrelay.node.sync.changed_heads_answers import ChangedHeadsAnswers

TOPIC = "/shop/a"


@pytest.fixture
def relay(tmp_path):
    with bare_relay(tmp_path / "relay") as made:
        made.publish([TOPIC], 1, 2)
        yield made


def sequences(stream):
    """Run one micro-batch, with whatever columns."""
    reader = stream.reader()
    tasks = reader.partitions(stream.offset, reader.latestOffset(stream.offset, None))
    return [seq for task in tasks for rows in reader.read(task) for seq in rows["seq"].to_pylist()]


@pytest.mark.parametrize("selection", [{}, {"namespaces": f"topic:{TOPIC}"}], ids=str)
@pytest.mark.parametrize("marks", [{}, {"version": 1, "rows:raw": 0}], ids=str)
def test_a_checkpoint_of_raw_rows_keeps_its_columns_or_fails(relay, selection, marks):
    offset = {lane_of(TOPIC).hex(): 1, **marks}
    stream = PlannedStream({"relays": relay.address, **selection}, offset)

    with pytest.raises(ArchiveArgumentError, match="give rows=raw"):
        sequences(stream)
    with pytest.raises(ArchiveArgumentError, match="give rows=raw"):
        stream.reader().partitions(offset, offset)  # as Spark repeats an interrupted batch
    for rows in ("raw", "records"):
        stream.options["rows"] = rows
        assert sequences(stream) == [2]


def test_a_stream_records_that_its_rows_are_raw(relay):
    options = {"relays": relay.address, "subscribe": TOPIC}
    offset = PlannedStream(options | {"rows": "raw"}).plan()

    with pytest.raises(ArchiveArgumentError, match="give rows=raw"):
        PlannedStream(options, offset).run()


def test_an_offset_without_a_version_gets_one_with_its_next_batch(relay):
    stream = PlannedStream({"relays": relay.address, "subscribe": TOPIC}, {lane_of(TOPIC).hex(): 1})

    assert stream.run() == [(2, "hello")]
    assert (stream.offset["version"], stream.position.unknown) == (2, set())


def test_an_offset_of_a_later_version_is_refused(relay):
    with pytest.raises(ArchiveArgumentError, match=r"version 3.*upgrade LuxRelay"):
        PlannedStream({"relays": relay.address}, {"version": 3, "new:kind": 1}).run()


@pytest.mark.parametrize("selection", [{}, {"subscribe": TOPIC}], ids=str)
def test_a_relay_that_is_too_old_is_named(relay, selection, monkeypatch):
    """It does not know the field ``selected``."""
    answer = ChangedHeadsAnswers.page

    def without_selection(*arguments):
        page, heads = answer(*arguments)
        page.selected = False
        return page, heads

    monkeypatch.setattr(ChangedHeadsAnswers, "page", without_selection)

    with pytest.raises(SyncUnreachableError, match=f"older than .* 0.7.0; {relay.address}; upgr"):
        batch({"relays": relay.address, **selection})
