"""Takes what is erased out of a group's parks and out of its file.

A group stores no payload and no key. But a worker's error text often names the person whom a job is
about, and stays in the group's file while the job waits, and for some time after.
"""

from collections.abc import Callable, Mapping
from functools import cache, partial

from luxrelay.bus import NamespaceId, message_id
from luxrelay.bus.erasure.orders import Erasures
from luxrelay.bus.seq_ranges import SeqRanges, inside
from luxrelay.node.core.groups.keys.parks import ParkedKeys
from luxrelay.node.core.groups.lanes.lane import GroupLaneState
from luxrelay.node.core.groups.values import Park, SavedJob, SavedPack, WaitingRow
from luxrelay.node.store import RelayStore


def erased_parks(parks: ParkedKeys, erasures: Erasures, topic: bytes) -> list[Park]:
    """Return the parks whose jobs an order for their key has erased.

    An order has no hash for a group that keeps senders apart, but it lists the letter.
    """
    if topic not in erasures.keyed_topics:
        return []
    return [
        park
        for park in parks.parked()
        if park.job_ms <= erasures.group_hashes.get((topic, park.key), -1)
        or erasures.lists(park.letter_id)
    ]


class ErrorEraser:
    """Empties the error texts of erased jobs; it reads no disk."""

    def __init__(self, store: RelayStore) -> None:
        self._erasures = store.erasures
        self._erased_in: Callable[[NamespaceId], SeqRanges] = cache(lambda x: store.head(x).erased)

    def clear_lane(self, name: NamespaceId, lane: GroupLaneState) -> bool:
        """Change the saved jobs that a lane has not read again; return whether any has changed."""
        jobs = _cleared(lane.saved_jobs, partial(self._is_erased, name))
        packs = {x: self._cleared_pack(name, pack) for x, pack in lane.packs.items()}
        if has_changed := jobs != lane.saved_jobs or packs != lane.packs:
            lane.saved_jobs = jobs
            lane.packs = packs
        return has_changed

    def cleared_row(self, row: WaitingRow) -> WaitingRow:
        """Return a waiting job without such texts."""
        name, seq = row.slot
        error = "" if self._is_erased(name, seq) else row.error
        return row._replace(error=error, pack=row.pack and self._cleared_pack(name, row.pack))

    def _is_erased(self, name: NamespaceId, seq: int) -> bool:
        """Return whether a message, or a record of it, is erased."""
        is_named = self._erasures.names_slot(message_id(name, seq))
        return is_named or inside(self._erased_in(name), seq)

    def _cleared_pack(self, name: NamespaceId, pack: SavedPack) -> SavedPack:
        if named := self._erasures.records_of(pack.content_id):
            return pack._replace(states=_cleared(pack.states, named.__contains__))
        if self._is_erased(name, pack.seq):
            return pack._replace(states=_cleared(pack.states, lambda _: True))
        return pack


def _cleared(jobs: Mapping[int, SavedJob], is_erased: Callable[[int], bool]) -> dict[int, SavedJob]:
    return {
        at: job._replace(error="") if job.error and is_erased(at) else job
        for at, job in jobs.items()
    }
