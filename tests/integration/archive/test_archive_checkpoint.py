"""Every message is archived or counted once, whatever happens to a checkpoint or a relay."""

import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ports import held_port  # in tests/support
from pyspark.sql import functions as f

from luxrelay.archive import ArchiveSession, ingest
from luxrelay.archive.rows.schema import MESSAGES, SERVED
from luxrelay.archive.tables.delta import all_rows
from luxrelay.archive.tables.folder import MARKER, committed_offsets, open_folder
from luxrelay.bus import MsgHeader, NamespaceId, SigningKey, sha3_commitment
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.store import IncomingMessage, RelayStore
from luxrelay.sync.rpc.config import SyncServerConfig

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
KEY = SigningKey.generate()
BUSY, QUIET = NamespaceId(b"b" * 20), NamespaceId(b"q" * 20)


class Relay:
    """A store, served on one port."""

    def __init__(self, path: Path) -> None:
        """Open the store and serve it."""
        self.now = time.time_ns() // 1_000_000
        self.store = RelayStore.open(path, now_ms=self.now)
        self._port = held_port()
        self.address = f"127.0.0.1:{self._port}"
        self.serve()

    def serve(self) -> None:
        """Start a server."""
        config = SyncServerConfig(port=self._port)
        self.server = RelaySyncServer(self.store, config, clock_ms=lambda: self.now)
        self.server.start()

    def put(self, *seqs: int, lane: NamespaceId = BUSY, ago_ms: int = 0) -> None:
        """Store messages."""
        at = self.now - ago_ms
        fields = {"blob_commitment": sha3_commitment(b"a"), "blob_len": 1, "policy_hash": b"p" * 32}
        for seq in seqs:
            header = KEY.sign_header(MsgHeader(namespace_id=lane, seq=seq, timestamp=at, **fields))
            one = IncomingMessage(header=header, blob=b"a", parent=lane, received_at=at)
            self.store.put_many([one], self.now)


@pytest.fixture
def relay(spark: ArchiveSession, tmp_path: Path) -> Iterator[Relay]:
    """Spark comes first, because starting it forks."""
    del spark
    made = Relay(tmp_path / "relay")
    yield made
    made.server.stop(0)
    made.store.close()


def test_a_checkpoint_that_goes_back_loses_nothing(
    spark: ArchiveSession, relay: Relay, tmp_path: Path
) -> None:
    """An older copy while batches are appended and while they are merged, none, an old marker."""
    out, copy = tmp_path / "Räume {a,b} *", tmp_path / "copy"

    def run(*seqs: int) -> Path:
        relay.put(*seqs)
        done = ingest(spark, relays=[relay.address], out=out, derived=False, starting="latest")
        folder = open_folder(out)
        assert done.messages == len(seqs)
        last = max(seqs, default=1)
        assert committed_offsets(folder.checkpoint) == {BUSY.hex(): last}
        for table in (MESSAGES, SERVED):
            assert sorted(row["seq"] for row in all_rows(folder, table)) == [*range(2, last + 1)]
        return Path(str(folder.checkpoint))

    relay.put(1)
    checkpoint = run()
    marker, first_checkpoint = (out / MARKER).read_bytes(), checkpoint
    for first in (2, 5):
        shutil.copytree(checkpoint, copy)
        assert run(first) == checkpoint
        shutil.copytree(checkpoint, tmp_path / checkpoint.name)
        shutil.rmtree(checkpoint)
        copy.rename(checkpoint)
        before, checkpoint = checkpoint, run(first + 1, first + 2)
        assert checkpoint != before
    shutil.rmtree(checkpoint)
    run(8)
    shutil.rmtree(out / "checkpoints")
    shutil.copytree(tmp_path / first_checkpoint.name, first_checkpoint)
    (out / MARKER).write_bytes(marker)
    assert run(9) != first_checkpoint


def test_messages_are_read_between_a_time_and_an_offset(
    spark: ArchiveSession, relay: Relay
) -> None:
    """Decoded; a topic that no relay has is an error."""
    for seq in range(1, 6):
        relay.put(seq, ago_ms=1_000 * (6 - seq))
    relay.put(1, lane=QUIET, ago_ms=9_000)
    options = {"relays": relay.address, "rows": "messages", "startingTimestamp": relay.now - 4_000}

    def read(**more: str) -> list[Any]:
        rows = spark.spark.read.format("luxrelay").options(**options, **more).load()
        return sorted(rows.select("seq", f.unix_millis("timestamp"), "payload").collect())

    expected = [(seq, relay.now - 1_000 * (6 - seq), b"a") for seq in (2, 3, 4, 5)]
    assert read() == expected
    assert read(endingOffsets=f'{{"{BUSY.hex()}": 3}}') == expected[:2]
    with pytest.raises(Exception, match="no relay has a message of topic '/typo'"):
        read(subscribe="/typo")


def test_a_windowed_count_is_whole_over_a_backlog_and_a_restart(
    spark: ArchiveSession, relay: Relay, tmp_path: Path, eventually: Any
) -> None:
    """The watermark drops no row of the busy lane, and the query waits for its relay."""
    for second in range(12):
        relay.put(*range(5 * second + 1, 5 * second + 6), ago_ms=1_000 * (12 - second))
        relay.put(second + 1, lane=QUIET, ago_ms=1_000 * (12 - second))
    options = {"relays": relay.address, "timeType": "timestamp", "maxRowsPerTrigger": "20"}
    options["rows"] = "raw"
    rows = spark.spark.readStream.format("luxrelay").options(**options).load()
    counts = rows.withWatermark("received_at", "1 second")
    counts = counts.groupBy(f.window("received_at", "1 second")).count()
    writer = counts.writeStream.format("memory").queryName("windows").outputMode("update")
    query = writer.option("checkpointLocation", str(tmp_path / "checkpoint")).start()

    def counted() -> int:
        query.processAllAvailable()
        return sum(dict(sorted(spark.spark.table("windows").collect())).values())

    try:
        assert counted() == 72
        relay.server.stop(0)
        query.processAllAvailable()  # returns after a trigger that found the relay away
        relay.put(61)
        relay.serve()
        eventually(lambda: counted() == 73, 600)
    finally:
        query.stop()
