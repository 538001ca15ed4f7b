"""`EarlierRun`: notices that the relays have lost a group since a worker's last run.

A relay cannot tell a lost group from a new one, so ``start="latest"`` would skip the jobs that
wait. The worker therefore saves when its group was created. If the next run joins a group that was
created later, and not after a deletion, it joins again as a member that reconnects. The relay then
moves the group back to the earliest stored message.
"""

import re

from luxrelay.bus.model.groups import JoinRequest
from luxrelay.client.core.activity import LOG
from luxrelay.client.core.firms import RelayMemory
from luxrelay.client.wire.groups import Joined


class EarlierRun:
    """The saved group of a worker that starts at ``latest``, by the first relay that it lists."""

    def __init__(self, memory: RelayMemory, relay: str, request: JoinRequest) -> None:
        self._memory, self._group = memory, request.group
        self._key = f"{relay} {request.topic} {request.group}"
        saved = re.fullmatch(r"([0-9]{1,15}) ([0-9]{1,15})", memory.recall(self._key))
        self.created_ms, self._generation = map(int, saved.groups()) if saved else (0, 0)

    def is_lost(self, joined: Joined) -> bool:
        """Return whether a group has replaced the saved one without a deletion, and warn if so."""
        if not 0 < self.created_ms < joined.created_ms:
            return False
        # A group that follows a deletion has a higher generation than the deleted one.
        if is_lost := joined.generation in {0, self._generation}:
            LOG.warning(
                "the relay no longer has the group %s of this worker's last run; the new group "
                "begins with the earliest stored message, and may repeat jobs",
                self._group,
            )
        return is_lost

    def save(self, joined: Joined) -> None:
        """Save the group for the next run."""
        self._memory.remember(self._key, f"{joined.created_ms} {joined.generation}")
