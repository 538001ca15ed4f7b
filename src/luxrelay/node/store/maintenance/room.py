"""Gives disk space back when the volume is nearly full, without dropping an unfinished message.

RocksDB writes before it frees: a deletion is a row in the log, and the log and the table files
shrink only by being rewritten. A write that meets a full disk stops all further ones, deletions
too. So each step here is taken only if its output fits, and the log is flushed while it still does.
"""

from collections.abc import Callable
from typing import Final

from luxrelay.node.store.ledger import Ledger
from luxrelay.node.store.rocks import MIB, Database
from luxrelay.node.store.writing.writer import StoreWriter

_CHUNKS_MAX: Final = 100
"""Most chunks deleted in one call, so that a shutdown does not wait long."""
_DELETING_SHARE: Final = 16
"""Deletions leave this part of the reserve to the consumer groups' files."""


def make_room(
    database: Database,
    writer: StoreWriter,
    ledger: Ledger,
    *,
    free_bytes: Callable[[], int],
    reserve_bytes: int,
) -> int:
    """Return the number of finished messages of queues that were deleted."""
    # A compaction that fails for lack of room stops all writes, and begins again after a reopening.
    database.pause_compactions_above(free_bytes() - reserve_bytes // 2)
    if database.failed:
        return 0
    removed = 0
    for _ in range(_CHUNKS_MAX):
        if not reserve_bytes // _DELETING_SHARE < free_bytes() < 2 * reserve_bytes:
            break
        run = writer.release_finished()
        removed += run.removed
        if run.done:
            break
    log_bytes, free = database.file_bytes()[0], free_bytes()
    # During a flush the rows are on the disk twice, and new ones keep coming.
    presses = log_bytes > MIB and 3 * log_bytes > free - reserve_bytes
    if presses and min(log_bytes, ledger.size_bytes) < free * 3 // 4:
        with writer.lock:
            database.flush()
    for each in ledger.slices.live if free < 2 * reserve_bytes else ():
        # A message's indexes are not in its size, hence the wide margin.
        if 4 * each.size_bytes < min(free_bytes(), each.table.file_bytes() - MIB):
            database.compact(each.table)
    return removed
