"""Finds another running instance with our sender id, by challenge and response. Pure.

A message with our sender id that we did not make proves nothing: stores and repair bring back those
of earlier runs. It is answered with a sync message. The answer to a sync message ``sync-A`` has the
id ``sync-B-A``, and only a running instance can repeat an ``A`` of this run. Other participants
look only at how the id of a sync message ends.

*Bounds*: ``recent_max`` ids; one report in ``sync_interval_max_ms``. An answer is answered only
along with a report, so the exchange ends among any number of instances.

Source: SDS (participant id).
"""

import math
import re
from collections import OrderedDict
from typing import Final

from luxrelay.channel.params import SdsConfig

REMINDER: Final = "-reminder"
"""Ends the id of a sync message whose sender waits for the messages that it names."""
FETCHING: Final = "-fetching"
"""Ends the id of one whose sender is fetching segments that it has acknowledged."""
_SYNC_ID: Final = re.compile(
    rf"sync-([0-9a-f]{{16}})(?:-([0-9a-f]{{16}}))?(?:{REMINDER}|{FETCHING})?"
)


class InstanceCheck:
    """The ids of this run's sync messages, and the challenge that the next one answers.

    Args:
        config: ``recent_max`` and ``sync_interval_max_ms``.

    """

    def __init__(self, config: SdsConfig) -> None:
        self._config = config
        self._nonces: OrderedDict[str, None] = OrderedDict()
        self._response = ""
        self._quiet_until = -math.inf

    def sync_id(self, number: int) -> str:
        """Return the id of a new sync message, made of 64 random bits."""
        nonce = f"{number:016x}"
        self._nonces[nonce] = None
        if len(self._nonces) > self._config.recent_max:
            del self._nonces[next(iter(self._nonces))]
        response, self._response = self._response, ""
        return f"sync-{nonce}{response}"

    def heard(self, message_id: str, now: float) -> tuple[bool, bool]:
        """Return whether a sync message is to answer, and whether a clash is to be reported.

        Args:
            message_id: The id of a message with our sender id that is not in our log.
            now: Monotonic seconds.

        """
        match = _SYNC_ID.fullmatch(message_id)
        if match is None:
            return now >= self._quiet_until, False
        nonce, repeated = match.groups()
        report = repeated in self._nonces and now >= self._quiet_until
        if nonce in self._nonces or (repeated and not report):
            return False, False
        if report:
            self._quiet_until = now + self._config.sync_interval_max_ms / 1000
        self._response = f"-{nonce}"
        return True, report
