"""`RetirementOrder`: the operator's order that a relay accept no more messages.

The order is an empty file in the store's folder. So it needs no token, outlasts a restart, and ends
with the store when the disk is replaced.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.node.core.fitness.assessment import Problem
from luxrelay.node.core.fitness.rules import RETIRED

RETIRED_FILE: Final = "luxrelay-retired"


class RetirementOrder:
    """Follows the operator's order that a relay accept no more messages.

    It is thread-safe. After an undo the relay refuses publishers until ``is_believed`` is false.
    """

    def __init__(self, store_folder: Path, is_believed: Callable[[], bool]) -> None:
        self._is_believed = is_believed
        self._path, self.is_ordered = store_folder / RETIRED_FILE, False
        self.look()

    def look(self) -> None:
        """Read the order from the disk."""
        with suppress(OSError):  # health reports the disk
            self.is_ordered = fs.exists(self._path)

    def problems(self) -> Iterator[Problem]:
        """Report the order as the trouble that makes the relay refuse publishers."""
        if self.is_ordered:
            remedy = "remove it or replace its disk, or run `luxrelay cluster retire --undo`"
            yield Problem(RETIRED, "this relay is retired, and accepts no messages", remedy)
        elif self._is_believed():
            text = "this relay accepts no messages until its cluster has heard that it resumes"
            yield Problem(RETIRED, text, "start the other relays, or remove those that are lost")
