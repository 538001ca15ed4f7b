"""`LaneLock`: lets spools that share a key sign in one lane, a batch at a time.

Spools of different users or state folders have only the key file in common. So the lock is beside
that file if possible, and it carries the last sequence from one state folder to another.
"""

import os
import stat
from contextlib import suppress
from hashlib import sha3_256
from pathlib import Path
from typing import Final

import anyio

from luxrelay.base.os.files import read_bounded
from luxrelay.base.os.system import HAS_FLOCK, FileLock, open_file
from luxrelay.client.logs.location import spools_folder
from luxrelay.client.logs.spool import try_lock, write_private

_POLL_S: Final = 0.01
_BYTES_MAX: Final = 256


def _create_for_users_of(key: Path, path: Path) -> None:
    """Create a file that whoever may read the key can write; raises OSError if it exists."""
    found = key.stat()
    handle = open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
    try:
        # Root may read its key, then fork workers that run as the owner of the key's folder.
        owner = -1 if os.geteuid() else found.st_uid or key.parent.stat().st_uid
        os.fchown(handle, owner, found.st_gid)
        if found.st_mode & stat.S_IRGRP:
            os.fchmod(handle, 0o660)
    finally:
        os.close(handle)


class LaneLock:
    """Lets log spools that share a signing key write to one lane, a batch at a time.

    It does nothing where no file can be locked.

    Args:
        lane: Identifies the lane and its network.
        spools: The folder that has the spool.
        key_file: Empty if the key has no file of the user's choice.
    """

    def __init__(self, lane: bytes, spools: Path, key_file: str) -> None:
        self._lane = sha3_256(lane).hexdigest()
        self._spools, self._key_file = spools, key_file
        self._writer = "none"
        with suppress(OSError):  # by inode: each container of an image has the same path
            # The two differ when an operator, who has another `SavedSequence`, ships a named spool.
            found = (each.stat() for each in dict.fromkeys((spools, spools_folder(key_file))))
            self._writer = "+".join(f"{each.st_dev}:{each.st_ino}" for each in found)
        self._held: tuple[FileLock, Path] | None = None

    def _paths(self) -> list[Path]:
        # Lanes are hashed to 4,096 lock files, so that none ever has to be deleted.
        name, paths = f"lane-{self._lane[:3]}.lock", []
        if self._key_file and HAS_FLOCK:
            key = Path(os.path.realpath(self._key_file))
            shared = key.with_name(f".{key.name}.{name}")
            with suppress(OSError):
                _create_for_users_of(key, shared)
            if os.path.lexists(shared):
                paths.append(shared)
        return [*paths, self._spools / name]

    async def acquire(self) -> None:
        """Wait until no other spool has a batch in the lane; the caller's wait has the deadline."""
        for path in self._paths() if self._held is None else ():
            with suppress(OSError):
                while (lock := try_lock(path)) is None:  # noqa: ASYNC110  another process has it
                    await anyio.sleep(_POLL_S)
                self._held = lock, path
                return

    def last_seq(self, *, with_own: bool) -> int:
        """Return the sequence in the lock file, or 0.

        A sequence that our own state folder has written is returned only if ``with_own`` is set.
        """
        if self._held is not None and HAS_FLOCK:
            with suppress(OSError, ValueError):
                lane, writer, seq = read_bounded(self._held[1], _BYTES_MAX).decode().split()
                if lane == self._lane and (with_own or writer != self._writer):
                    return int(seq)
        return 0

    def note(self, seq: int) -> None:
        """Record a sequence that is used up."""
        # Without flock the lock is SQLite's, which needs the file to be empty.
        if self._held is not None and HAS_FLOCK:
            with suppress(OSError):
                write_private(self._held[1], f"{self._lane} {self._writer} {seq}".encode())

    def release(self) -> None:
        """Let other spools sign in the lane."""
        held, self._held = self._held, None
        if held is not None:
            held[0].release()
