"""Updates the list of missing blobs and sidecars after each commit."""

from collections.abc import Callable, Sequence

from luxrelay.bus import Code, MsgHeader, Verdict
from luxrelay.errors import StoreError
from luxrelay.node.core.blobs.missing import WantedBlobs
from luxrelay.node.core.commit.batch import NO_MESSAGES, Batch


class BlobArrivals:
    """Lists what stored headers lack, and takes off the list what has arrived.

    Args:
        wanted: The list.
        has_payload: The store's method of that name.

    """

    def __init__(self, wanted: WantedBlobs, has_payload: Callable[..., bool]) -> None:
        self._wanted = wanted
        self._has_payload = has_payload

    def record(
        self, batch: Batch, checked: Sequence[Verdict], verdicts: Sequence[Verdict]
    ) -> Batch:
        """Return the rows, stored earlier, whose blob or sidecar has arrived with a write.

        ``checked`` are the verdicts from before the write, and ``verdicts`` the final ones.
        """
        completed = []
        for row, header in enumerate(batch.headers):
            if not checked[row].accepted:
                continue
            arrived, verdict = False, verdicts[row]
            if (sidecar := header.tfhe_sidecar) is not None:
                arrived = self._record(batch, row, verdict, sidecar.commitment, sidecar=True)
            if header.blob_len:
                arrived |= self._record(batch, row, verdict, header.blob_commitment, sidecar=False)
            if arrived:
                completed.append(row)
        return batch.select(completed) if completed else NO_MESSAGES

    def _record(
        self, batch: Batch, row: int, verdict: Verdict, commitment: bytes, *, sidecar: bool
    ) -> bool:
        """Return whether the row brought the payload of a header that was stored earlier."""
        header = batch.headers[row]
        if (batch.sidecars if sidecar else batch.blobs)[row] is None and not batch.excerpt(row):
            if verdict.accepted:
                parent, source = batch.parents[row], batch.sources[row]
                self._wanted.add(
                    header, parent, _holders(batch, row), source=source, sidecar=sidecar
                )
            return False
        # Ask the store, not the list: that is bounded, and the fetcher may have removed the entry.
        arrived = verdict.code is Code.DUPLICATE and self._is_stored(header, sidecar=sidecar)
        if commitment in self._wanted.named and (arrived or verdict.accepted):
            self._wanted.arrived(commitment, header.content_id, sidecar=sidecar)
        return arrived

    def _is_stored(self, header: MsgHeader, *, sidecar: bool) -> bool:
        """Whether the payload is stored now; the store may have been too full for it."""
        try:
            return self._has_payload(header.content_id, sidecar=sidecar)
        except StoreError:
            return False  # it stays on the list, and the fetcher checks again


def _holders(batch: Batch, row: int) -> tuple[bytes, ...]:
    """Return the peers that may have a missing blob: the announcer, and the one that sent it."""
    announcement = batch.announcements[row]
    announcer = b"" if announcement is None else announcement.source
    return tuple(dict.fromkeys(filter(None, (announcer, batch.sources[row]))))
