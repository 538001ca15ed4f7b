"""Every paged call returns what the store has, whatever the lanes, the sizes and the limits."""

import tempfile
from collections import Counter
from contextlib import ExitStack, closing
from pathlib import Path

from hypothesis import example, given, settings
from hypothesis import strategies as st
from mixed_traffic import SIZES, Pack, busy_senders, signed

from luxrelay.base.limits.fairness import FairnessConfig
from luxrelay.bus import message_id
from luxrelay.bus.records.pack import ENDS_AT, PACK_MARKERS, rows_of
from luxrelay.spark.source import LuxRelaySource
from luxrelay.sync import SyncClientConfig
from luxrelay.sync.messages import LaneRange, PageFlow
from luxrelay.sync.rpc.config import SyncServerConfig

from .conftest import BASE_MS, PARENT, SyncHarness

MIB = 1 << 20
_PACKS = st.builds(Pack, st.sampled_from([1, 3, 500]), st.sampled_from([0, 100]))
SHAPES = st.lists(
    st.lists(st.sampled_from(SIZES) | st.sampled_from(SIZES[:4]) | _PACKS, min_size=1, max_size=6),
    min_size=1,
    max_size=4,
)
BYTES = st.sampled_from([1, 600, 5_000, 100_000, MIB, 3 * MIB, 16 * MIB])
COUNTS = st.sampled_from([1, 2, 5, 1_000])
SERVERS = st.builds(
    SyncServerConfig,
    page_messages_max=COUNTS,
    page_bytes_max=BYTES,
    read_messages=COUNTS,
    read_bytes=BYTES,
    frame_bytes=st.sampled_from([1, 5_000, 320 * 1024]),
    gaps_max=COUNTS,
    heads_read=COUNTS,
    ids_read=COUNTS,
    fairness=st.just(FairnessConfig(out_bytes_per_s=0)),
)
FEWER = settings(max_examples=settings().max_examples // 4)


def serving(stack, messages, config):
    """Return a harbour, and the address of a relay in it that has these messages."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    harbour = stack.enter_context(closing(SyncHarness(folder)))
    return harbour, harbour.serve(harbour.store(messages), config)


def served(pages):
    return [(x.header, x.blob) for page in pages for x in page.messages]


def mark(blob):
    """Return a blob's first byte, or a pack up to its counts."""
    return blob[: blob.index(PACK_MARKERS[0]) + ENDS_AT] if rows_of(blob) else blob[:1]


def wire(messages, blob=lambda whole: whole):
    return [(x.header.encode(), blob(x.blob)) for x in messages]


@FEWER
@given(SHAPES, SERVERS, st.tuples(COUNTS, BYTES, COUNTS), st.sets(st.integers(1, 5), max_size=2))
@example([[1, 5_000], [1]], SyncServerConfig(), (1_000, 5_000, 1_000), set())
@example([[1] * 5, [1]], SyncServerConfig(gaps_max=1), (1_000, MIB, 1_000), {2, 4})
def test_each_call_returns_the_store(shapes, config, limits, holes):
    count, size, frame = limits
    lanes = [
        kept
        for sent in signed(PARENT, shapes, BASE_MS)
        if (kept := [x.stored for x in sent if x.stored.header.seq not in holes])
    ]
    stored = [x for messages in lanes for x in messages]
    names = [messages[0].header.namespace_id for messages in lanes]
    ranges = [LaneRange(namespace_id=name) for name in names]
    with ExitStack() as stack:
        harbour, address = serving(stack, stored, config)
        relay = harbour.client(address, SyncClientConfig(frame_messages=frame, heads_page=count))

        def by_lanes(**flow):
            limits = PageFlow(silence_s=60, **flow) if flow else None
            return served(relay.iter_lanes(ranges, count, max_bytes=size, flow=limits))

        assert by_lanes() == wire(stored)
        assert by_lanes(blob_marks=True) == wire(stored, mark)
        assert by_lanes(blob_bytes=100) == wire(stored, lambda x: x if len(x) <= 100 else b"")
        for name, messages in zip(names, lanes, strict=True):
            asked = {"page_messages": count, "max_bytes": size}
            assert served(relay.iter_pages(name, **asked)) == wire(messages)
            assert served(relay.iter_pages(name, descending=True, **asked)) == wire(messages)[::-1]
            recent = relay.iter_pages(name, from_time=BASE_MS + 3, **asked)
            assert served(recent) == wire(x for x in messages if x.header.seq >= 3)
        slots = [message_id(x.header.namespace_id, x.header.seq) for x in stored]
        contents = [x.header.content_id for x in stored]
        for found, missing in (relay.get_messages(slots), relay.get_contents(contents)):
            assert (sorted((x.header, x.blob) for x in found), missing) == (
                sorted(wire(stored)),
                [],
            )
        counts = {x.namespace_id: x.messages for x in relay.list_heads(PARENT) if x.messages}
        assert counts == dict(zip(names, map(len, lanes), strict=True))
        held = {(x.namespace_id, n) for x in relay.list_held() for n in sequences(x.spans)}
        assert held == {(x.header.namespace_id, x.header.seq) for x in stored}


def sequences(spans):
    return [seq for first, last in spans for seq in range(first, last + 1)]


@FEWER
@given(SHAPES, SERVERS, BYTES)
@example([[1, 5_000], [1]], SyncServerConfig(), 5_000)
def test_only_the_last_lane_of_a_page_has_more(shapes, config, size):
    """Clients refuse any other page."""
    stored = [x.stored for sent in signed(PARENT, shapes, BASE_MS) for x in sent]
    ranges = [LaneRange(namespace_id=x.header.namespace_id) for x in stored if x.header.seq == 1]
    with ExitStack() as stack:
        harbour, address = serving(stack, stored, config)

        assert served(harbour.client(address).iter_lanes(ranges, max_bytes=size)) == wire(stored)


@FEWER
@given(SHAPES, SERVERS, COUNTS, st.sampled_from(["all", "any"]))
@example(busy_senders(), SyncServerConfig(), 1, "all")
def test_spark_reads_each_record_once(shapes, config, tasks, mode):
    sent = [x for messages in signed(PARENT, shapes, BASE_MS) for x in messages]
    records = Counter(record for x in sent for record in x.records)
    with ExitStack() as stack:
        _, address = serving(stack, [x.stored for x in sent], config)
        options = {"rows": "records", "numPartitions": str(tasks), "readMode": mode}
        source = LuxRelaySource({"relays": address} | options)
        batch, stream = source.reader(source.schema()), source.streamReader(source.schema())
        start = stream.initialOffset()
        planned = stream.partitions(start, stream.latestOffset(start, None))

        for reader, parts in ((batch, batch.partitions()), (stream, planned)):
            batches = (rows for part in parts for rows in reader.read(part))
            assert Counter(x for rows in batches for x in rows["payload"].to_pylist()) == records
