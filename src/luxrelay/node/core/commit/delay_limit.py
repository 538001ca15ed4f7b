"""Refuses a client's job that is delayed by more than half of its time to live.

The other half is for the workers. Peers' messages are not judged: the time to live differs between
relays and over time, and a refusal would leave a hole in what a client was told is stored.
"""

from collections.abc import Callable
from typing import Final

from luxrelay.bus import Code, NamespaceId, Verdict
from luxrelay.bus.records.envelope import ENVELOPE_BYTES_MAX, MARKER, read_envelope
from luxrelay.bus.verdict import ignore
from luxrelay.node.core.commit.batch import Batch

_AFTER_REFUSED: Final = ignore(
    Code.SEQUENCE_GAP, "an earlier message of its lane was refused for its delay; sign it again"
)


def within_half_the_ttl(ttl_ms_of: Callable[[NamespaceId], int], batch: Batch) -> Batch:
    """Return a batch without such jobs, and without the later messages of their lanes.

    Those would be stored above a hole, for which every reader would wait.
    """
    refused: dict[int, Verdict] = {}
    lanes: set[NamespaceId] = set()
    for row in [row for row, blob in enumerate(batch.blobs) if blob and blob.startswith(MARKER)]:
        header, blob = batch.headers[row], batch.blobs[row] or b""
        found = read_envelope(blob[: min(header.blob_len, ENVELOPE_BYTES_MAX)])
        delay_ms = found[0].delay_ms if found else 0
        if delay_ms and 2 * delay_ms > (ttl_ms := ttl_ms_of(batch.parents[row])):
            refused[row] = _too_long(delay_ms, ttl_ms)
    if not refused:
        return batch
    for row, header in enumerate(batch.headers):
        if row in refused:
            lanes.add(header.namespace_id)
        elif header.namespace_id in lanes:
            refused[row] = _AFTER_REFUSED
    return batch.without(refused)


def _too_long(delay_ms: int, ttl_ms: int) -> Verdict:
    return ignore(
        Code.POLICY_VIOLATION,
        f"a delay of {delay_ms / 1000:,.12g} s is more than half of the topic's time to live, "
        f"{ttl_ms / 1000:,.12g} s: shorten it, or set the topic's ttl_ms to {2 * delay_ms} or more",
    )
