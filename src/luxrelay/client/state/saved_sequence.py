"""The highest acknowledged sequence of a lane, remembered in the user's state folder.

A relay that lost its store names an old head, and a sender that believed it would sign its own
sequences again. The saved sequence is the name of an empty file, ``NETWORK.SEQUENCE`` in a folder
of the lane. A writer renames the file, or creates the higher name before it removes lower
ones, so processes with one key need no lock, the saved sequence never goes back, and no file can be
half written. Nothing is synced: after a power cut the saved sequence may be old, and the relay's
head decides as it would without one.

The saved sequences of the 65,536 lanes that were written last are kept. A sender whose saved
sequence has gone follows the relay's head, and readers recognise a sequence that it signs again by
the newer timestamp.
"""

import heapq
import logging
import os
import re
import shutil
from collections.abc import Callable
from contextlib import suppress
from hashlib import sha3_256
from pathlib import Path
from typing import Final

from luxrelay.bus import NamespaceId

_LOG: Final = logging.getLogger("luxrelay.client")
_ANY: Final = "any"
"""The network of a sender whose relay names none. It shares a sequence with all networks, because
a needless gap is better than a sequence that is signed twice."""
_NAME: Final = re.compile(r"([0-9a-z]+)\.([0-9]{1,16})")
_SHARD_LANES_MAX: Final = 256
"""Lanes in each of 256 folders; beyond it the one that was written longest ago is forgotten."""
_WARNED_OF: Final[set[str]] = set()


def state_folder(warn: Callable[[str], None] = _LOG.warning) -> Path | None:
    """Return the user's state folder, which may not exist; None for a user without a home.

    A relative ``XDG_STATE_HOME`` is ignored, as the XDG specification says: each working folder
    would have a state of its own. If that path has a state, ``warn`` is called once.
    """
    named = os.environ.get("XDG_STATE_HOME", "")
    if named and not state_home() and named not in _WARNED_OF:
        _WARNED_OF.add(named)
        if os.path.isdir(Path(named, "luxrelay")):  # noqa: PTH112  it raises nothing
            warn(
                f"XDG_STATE_HOME is the relative path {named!r} and is ignored; to send the "
                f"messages and log records that wait there, set it to {Path(named).absolute()}"
            )
    # Path.expanduser raises for a user without a home, as in many containers.
    home = state_home() or os.path.expanduser("~/.local/state")  # noqa: PTH111
    return None if home.startswith("~") else Path(home, "luxrelay").absolute()


def state_home() -> str:
    """Return ``XDG_STATE_HOME``; empty unless it is an absolute path."""
    named = os.environ.get("XDG_STATE_HOME", "")
    return named if Path(named).is_absolute() else ""


class SavedSequence:
    """The saved sequence of one lane in one network. An unusable folder causes one warning.

    Args:
        lane: The sender's lane.
        network: Its `NetworkIdentity`, as text; empty when the relay does not say.
        home: Replaces the `state_folder`.

    """

    def __init__(self, lane: NamespaceId, network: str, home: Path | None = None) -> None:
        home = home or state_folder()
        self._folder = (home or Path("~")) / "lanes" / lane.hex()[:2] / lane.hex()
        encoded = network.encode(errors="replace")
        self._network = sha3_256(encoded).hexdigest()[:16] if network else _ANY
        self._usable = home is not None
        self._warned = False
        self._seen: list[int] = []
        """The saved sequences of this network at the last listing."""

    def read(self) -> int:
        """Return the highest sequence that any process has noted; 0 for none."""
        ours = (self._network, _ANY)
        saved = self._list()
        return max((seq for net, seq in saved if net in ours or self._network == _ANY), default=0)

    def noted_ms(self) -> int:
        """Return when the sequence was last raised, Unix milliseconds; 0 if that is not known."""
        try:
            return self._folder.stat().st_mtime_ns // 1_000_000
        except OSError:
            return 0

    def forget(self, seq: int) -> None:
        """Remove the saved sequence, unless another process has raised it above ``seq``."""
        with suppress(OSError):
            (self._folder / f"{self._network}.{seq}").unlink()

    def note(self, seq: int) -> None:
        """Raise the saved sequence to an acknowledged sequence."""
        if len(self._seen) == 1 and self._seen[0] < seq:
            prefix = f"{self._folder}{os.sep}{self._network}."
            with suppress(OSError):  # another process has moved it
                os.rename(f"{prefix}{self._seen[0]}", f"{prefix}{seq}")  # noqa: PTH104  at each batch
                self._seen = [seq]
                return
        own = [each for net, each in self._list() if net == self._network]
        if seq <= max(own, default=0):
            return
        if not self._usable:
            self._warn(OSError(0, "there is no home folder"))
            return
        try:
            if not own:
                self._make_folder()
            name = self._folder / f"{self._network}.{seq}"
            os.close(os.open(name, os.O_WRONLY | os.O_CREAT, 0o600))
        except OSError as error:
            self._warn(error)
            return
        for lower in own:
            with suppress(OSError):  # another process was faster
                (self._folder / f"{self._network}.{lower}").unlink()

    def _list(self) -> list[tuple[str, int]]:
        try:
            names = os.listdir(self._folder)  # noqa: PTH208 - no Path for each name, at each batch
        except FileNotFoundError:
            return []
        except OSError as error:
            self._warn(error)
            return []
        saved = [(found[1], int(found[2])) for found in map(_NAME.fullmatch, names) if found]
        self._seen = [seq for network, seq in saved if network == self._network]
        return saved

    def _make_folder(self) -> None:
        shard = self._folder.parent
        shard.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._folder.mkdir(parents=True, exist_ok=True)
        with suppress(OSError):
            others = [each for each in shard.iterdir() if each != self._folder]
            # All of the excess: processes that add lanes at once each remove the same one.
            if (excess := len(others) + 1 - _SHARD_LANES_MAX) > 0:
                for oldest in heapq.nsmallest(excess, others, key=lambda x: x.stat().st_mtime):
                    shutil.rmtree(oldest)

    def _warn(self, error: OSError) -> None:
        if not self._warned:
            self._warned = True
            _LOG.warning(
                "the last sequence cannot be remembered in %s (%s): a relay that has lost its "
                "store could make this sender sign sequences twice; set XDG_STATE_HOME",
                self._folder.parents[1],
                error.strerror,
            )
