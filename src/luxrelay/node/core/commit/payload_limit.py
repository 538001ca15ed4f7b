"""Refuses a client's message whose payload neither the store nor a peer would get.

The relay that a client publishes to is the only source of the payload, so a receipt for the header
alone would hide its loss.
"""

from luxrelay.bus import Code, Verdict
from luxrelay.bus.constants import MAX_BLOB_BYTES
from luxrelay.bus.verdict import ignore
from luxrelay.node.core.commit.audience import Audience
from luxrelay.node.core.commit.batch import Batch


class PayloadLimit:
    """Applies the store's limit on payloads before the write.

    Args:
        stored_max: Largest blob or sidecar that the store keeps, bytes.
        inline_max: Largest blob that travels inside an announcement, bytes.
        audience: Who would get the announcement.

    """

    def __init__(self, stored_max: int, inline_max: int, audience: Audience) -> None:
        self._stored_max, self._inline_max, self._audience = stored_max, inline_max, audience
        keys = "store.blob_bytes_max, blob_cache_bytes or blobs_enabled"
        reason = f"this relay keeps no payload above {stored_max:,} bytes ({keys})"
        self._too_large = ignore(Code.BLOB_TOO_LARGE, reason)
        # Clients wait out this code, and a peer may connect meanwhile.
        self._no_peer = ignore(Code.STORE_FULL, f"{reason}, and no peer follows the topic now")

    def check(self, batch: Batch, verdicts: list[Verdict]) -> list[Verdict]:
        """Return the verdicts with the refusals."""
        if self._stored_max >= MAX_BLOB_BYTES:
            return verdicts
        return [
            (verdict.accepted and self._refusal(batch, row)) or verdict
            for row, verdict in enumerate(verdicts)
        ]

    def _refusal(self, batch: Batch, row: int) -> Verdict | None:
        size = batch.headers[row].blob_len
        if len(batch.sidecars[row] or b"") > self._stored_max:
            return self._too_large
        if size <= self._stored_max:
            return None
        if size > self._inline_max or self._audience.is_standalone():
            return self._too_large
        # Only links and the topic's own gossip carry payloads; headers/global and catch-up do not.
        parent, audience = batch.parents[row], self._audience
        return None if audience.linked(parent) or audience.peer_follows(parent) else self._no_peer
