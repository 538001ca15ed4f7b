"""`Sweeps`: how often a table of lanes is searched for those that the horizon has passed."""

from typing import Final

_ROWS_PER_NOTICE: Final = 1024
_ROWS_PER_NEW_ROW: Final = 4


class Sweeps:
    """A sweep reads every row, so it waits until enough notices and new rows share that cost."""

    def __init__(self) -> None:
        self._notices = self._rows = 0

    def is_due(self, rows: int) -> bool:
        """Count a notice of progress; return whether to sweep a table of this size now."""
        self._notices += 1
        self._rows = min(self._rows, rows)
        if rows > _ROWS_PER_NOTICE * self._notices + _ROWS_PER_NEW_ROW * (rows - self._rows):
            return False
        self._notices, self._rows = 0, rows
        return True
