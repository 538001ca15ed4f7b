"""`UserLaneFile`: which end user each lane is charged to, so that budgets outlast a restart.

After one line that names the format, each record is a user's key and a lane's id; the last record
of a lane counts. Records are appended without a sync, so a power cut loses the last ones. They need
no checksum: a damaged one names no lane with messages, and is dropped.

The file ``user-lanes`` keeps the budgets over a restart; a relay that has lost it counts a lane
again when its user next writes to it.
"""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final

from luxrelay.base.os.files import write_whole
from luxrelay.bus import NamespaceId
from luxrelay.bus.constants import NAMESPACE_BYTES
from luxrelay.node.core.log import field_log

log = field_log(logging.getLogger("luxrelay.node.gateway"))

LANES_FILE: Final = "user-lanes"
KEY_BYTES: Final = 16
SPARE_RECORDS: Final = 1024
"""The file is rewritten when it has this many records more than twice its lanes."""
_FORMAT: Final = b"luxrelay user lanes 1\n"
_RECORD_BYTES: Final = KEY_BYTES + NAMESPACE_BYTES


class UserLaneFile:
    """Saves which end user each lane is charged to, so that budgets outlast a restart.

    It is not thread-safe. No method raises: without the file, budgets hold until a restart.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._records: int | None = None
        """None while the file is absent or ends in a part of a record."""
        self._failing = False

    def read(self) -> dict[NamespaceId, bytes]:
        """Return the key of each lane's user."""
        try:
            data = self._path.read_bytes()
        except FileNotFoundError:
            return {}
        except OSError as error:
            self._fail(error)
            return {}
        if not data.startswith(_FORMAT):
            return {}
        count, rest = divmod(len(data) - len(_FORMAT), _RECORD_BYTES)
        self._records = None if rest else count
        starts = range(len(_FORMAT), len(data) - rest, _RECORD_BYTES)
        records = (data[at : at + _RECORD_BYTES] for at in starts)
        return {NamespaceId(each[KEY_BYTES:]): each[:KEY_BYTES] for each in records}

    def add(self, lanes: Sequence[NamespaceId], users: Mapping[NamespaceId, bytes]) -> None:
        """Record the users of some lanes; ``users`` has those of all."""
        records, self._records = self._records, None
        try:
            if records is None or records > 2 * len(users) + SPARE_RECORDS:
                write_whole(self._path, _FORMAT + b"".join(v + k for k, v in users.items()))
                self._records = len(users)
            else:
                with self._path.open("r+b") as file:
                    file.seek(len(_FORMAT) + records * _RECORD_BYTES)
                    file.write(b"".join(users[each] + each for each in lanes))
                self._records = records + len(lanes)
            self._failing = False
        except OSError as error:
            self._fail(error)

    def _fail(self, error: OSError) -> None:
        if not self._failing:
            words = "end users' budgets will not outlast a restart"
            log(logging.WARNING, words, file=str(self._path), error=error.strerror)
        self._failing = True
