"""Files: atomic durable writes, bounded reads, locks with a deadline, private folders.

*Write*: to a draft beside the target with mode 0600, then fsync of the file, rename, and fsync of
the folder. After any failure, either the old or the new file is complete. A draft left by a killed
process is no longer locked, so the next write of that file removes it.
*Read*: regular files only, up to a limit; opening a pipe does not block.
*Lock*: on a file of mode 0600, with a deadline; the error names the holder.
*Private*: a folder and its contents belong to this user, and no other user may open them.

Every function raises OSError with a readable ``strerror``; the caller adds what the file is for.

Source: docs/development/attacks.md.
"""

import errno
import logging
import os
import re
import secrets
import stat
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.system import (
    HAS_FLOCK,
    OTHERS,
    FileLock,
    exposes_secret,
    open_file,
    open_to_others,
    sync,
)

_LOG: Final = logging.getLogger("luxrelay.client")
LOCK_WAIT_S: Final = 5.0
"""Seconds to wait for a lock."""
PRIVATE_UMASK: Final = 0o077
"""Files that our processes create are accessible only to their user."""
_DRAFT_AGE_S: Final = 3600
_RENAME_RETRIES: Final = 20
_LOCK_PAUSE_S: Final = 0.05
_HOLDERS: Final = Path("/proc/locks")
_HOLDERS_MAX: Final = 1024 * 1024
_URI: Final = re.compile(r"\s*([A-Za-z][A-Za-z0-9+.-]*):(?:/|$)")
"""Matches a URI's scheme with one slash or none, because `Path` makes ``s3a:/bucket`` of
``s3a://bucket``."""


def uri_fault(path: Path | str) -> str:
    """Return why a URI cannot stand for a file or folder; empty for a path.

    The system would read ``s3a://bucket/x`` as a folder named ``s3a:`` in the current one, and
    write the data where no user expects it. To use a folder with such a name, give its absolute
    path.
    """
    found = _URI.match(str(path))
    if found is None:
        return ""
    return f"the URI scheme {found[1]!r} is not supported: give a local or mounted path"


class Disk:
    """The system calls of `write_whole`, in one class so that tests can replace them."""

    def create(self, path: Path) -> int:
        """Open a new file of mode 0600."""
        return open_file(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL)

    def write(self, handle: int, data: bytes | memoryview) -> int:
        """Write some of the bytes; return how many."""
        return os.write(handle, data)

    def sync(self, handle: int) -> None:
        """Flush the file to disk."""
        sync(handle)

    def rename(self, draft: Path, path: Path) -> None:
        """Replace ``path`` with the draft."""
        # Windows refuses while another program, such as a virus scanner, has either file open.
        for _ in range(0 if HAS_FLOCK else _RENAME_RETRIES):
            with suppress(PermissionError):
                draft.replace(path)
                return
            time.sleep(_LOCK_PAUSE_S)
        draft.replace(path)

    def link(self, draft: Path, path: Path) -> None:
        """Link the draft as ``path``, which must not exist."""
        os.link(draft, path)

    def sync_folder(self, folder: Path) -> None:
        """Flush a folder's entries to disk."""
        if not hasattr(os, "O_DIRECTORY"):  # Windows cannot open a folder
            return
        handle = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
        try:
            sync(handle)
        finally:
            os.close(handle)


DISK: Final = Disk()


def write_whole(
    path: Path,
    data: bytes | Iterable[bytes | memoryview],
    *,
    fresh: bool = False,
    mode: int = 0o600,
    disk: Disk = DISK,
) -> None:
    """Write a file atomically and durably; on failure the old file is unchanged.

    Args:
        path: The file; its folder exists.
        data: Its bytes, or parts of them.
        fresh: Refuse a file that exists already.
        mode: Its permission bits.
        disk: The operating system.

    Raises:
        OSError: It cannot be written; FileExistsError: ``fresh`` and it exists. No draft is left.

    """
    _forget_drafts(path)
    draft = path.with_name(f".{path.name}.{secrets.token_hex(8)}.new")
    handle = disk.create(draft)
    lock = FileLock(handle, draft)
    try:
        if HAS_FLOCK:
            with suppress(OSError):  # a disk without locks keeps drafts of killed processes
                lock.acquire()
        for part in (data,) if isinstance(data, bytes) else data:
            rest = memoryview(part)
            while rest:
                rest = rest[disk.write(handle, rest) :]
        if mode != 0o600:
            draft.chmod(mode)
        disk.sync(handle)
        if not HAS_FLOCK:  # Windows renames no open file
            lock.close()
        if fresh:  # unlike rename, link refuses to replace
            disk.link(draft, path)
            draft.unlink()
        else:
            disk.rename(draft, path)
    except BaseException:
        lock.close()
        with suppress(OSError):
            draft.unlink()
        raise
    finally:
        lock.close()
    disk.sync_folder(path.parent)


def move_whole(draft: Path, path: Path, *, disk: Disk = DISK) -> None:
    """Durably rename a file that was written in parts: sync the file, then the folder.

    Args:
        draft: The file, closed by its writer, in the same folder or file system.
        path: Its new name; an existing file is replaced.
        disk: The operating system.

    Raises:
        OSError: The sync or rename failed; the draft stays.

    """
    handle = open_file(draft, os.O_RDONLY if HAS_FLOCK else os.O_RDWR)  # as Windows' fsync needs
    try:
        disk.sync(handle)
    finally:
        os.close(handle)
    disk.rename(draft, path)
    disk.sync_folder(path.parent)


def sync_folder(folder: Path) -> None:
    """Flush a folder's entries to disk.

    Raises:
        OSError: The folder cannot be opened, or the disk refuses.

    """
    DISK.sync_folder(folder)


def keep_secret(handle: int, status: os.stat_result, path: Path) -> bool:
    """Return whether an open file is private enough for a key or a token, after one kind of repair.

    With ``fsGroup``, Kubernetes opens every file of a volume to that group at each mount. So this
    process's own file that is open only to one of its groups is set to 0600, with a warning.
    """
    if not exposes_secret(status):
        return True
    is_ours = status.st_uid == os.geteuid() and status.st_gid in {os.getegid(), *os.getgroups()}
    if not is_ours or status.st_mode & stat.S_IRWXO:
        return False
    # Root's 0640 for an application's group is a key that the application accepts, as is 0440.
    is_shared = not status.st_uid and status.st_gid != os.getegid()
    mode = 0o440 if is_shared and stat.S_IMODE(status.st_mode) == 0o640 else 0o600
    try:
        os.fchmod(handle, mode)
    except OSError:  # a read-only volume
        return False
    if exposes_secret(os.fstat(handle)):  # some file systems ignore modes
        return False
    words = "%s was open to group %d (mode %04o), and now has mode %04o"
    _LOG.warning(words, path, status.st_gid, stat.S_IMODE(status.st_mode), mode)
    return True


def read_bounded(
    path: Path,
    bytes_max: int,
    *,
    private: bool = False,
) -> bytes:
    """Return the bytes of a regular file; the checks apply to the opened descriptor.

    Args:
        path: The file.
        bytes_max: The largest allowed size.
        private: Refuse a file that others may open, as ssh does with keys; see `keep_secret`.

    Raises:
        OSError: It cannot be read, is no regular file, too large, or open to others.

    """
    handle = open_file(path, os.O_RDONLY)
    try:
        found = os.fstat(handle)
        if stat.S_ISDIR(found.st_mode):
            raise IsADirectoryError(errno.EISDIR, "it is a folder", str(path))
        if not stat.S_ISREG(found.st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file", str(path))
        if private and not keep_secret(handle, found, path):
            shown = (
                f"other users can open it (mode {stat.S_IMODE(found.st_mode):04o}): chmod 600 it"
            )
            raise PermissionError(errno.EPERM, shown, str(path))
        with os.fdopen(handle, "rb", closefd=False) as file:
            # A read allocates all that it is asked for, and the limit may be far above the size.
            data = file.read(min(found.st_size, bytes_max) + 1)
            if len(data) > found.st_size:
                data += file.read(bytes_max + 1 - len(data))
    finally:
        os.close(handle)
    if len(data) > bytes_max:
        raise OSError(errno.EFBIG, f"it is larger than {bytes_max} bytes", str(path))
    return data


@contextmanager
def locked(
    path: Path,
    *,
    wait_s: float = LOCK_WAIT_S,
    clock: Callable[[], float] = time.monotonic,
    sleep: Callable[[float], None] = time.sleep,
) -> Iterator[None]:
    """Lock a file exclusively, against other threads and processes.

    Args:
        path: The lock file; created if missing, and made private to this user.
        wait_s: Seconds to wait for the lock.
        clock: Monotonic seconds.
        sleep: Waits for the given seconds.

    Raises:
        TimeoutError: The lock stayed taken; ``strerror`` names the holder and a remedy.
        OSError: The lock file cannot be used.

    """
    handle = open_file(path, os.O_RDWR | os.O_CREAT, follow_links=False)
    with closing(FileLock(handle, path)) as lock:
        found = os.fstat(handle)
        if not stat.S_ISREG(found.st_mode):
            raise OSError(errno.EINVAL, "it is not a regular file", str(path))
        if open_to_others(found):
            os.fchmod(handle, 0o600)  # so that other users cannot lock it
        until = clock() + wait_s
        while not lock.acquire():
            if clock() >= until:
                words = f"{holder(handle)} has locked it for {wait_s:g} s: wait for it or end it"
                raise TimeoutError(errno.ETIMEDOUT, words, str(path))
            sleep(_LOCK_PAUSE_S)
        yield


def holder(handle: int) -> str:
    """Name the process that has locked an open file, if the system reports it."""
    found = os.fstat(handle)
    with suppress(OSError, AttributeError), _HOLDERS.open("rb") as file:  # both are Linux's
        name = f"{os.major(found.st_dev):02x}:{os.minor(found.st_dev):02x}:{found.st_ino}"
        text = file.read(_HOLDERS_MAX).decode("ascii", "replace")
        held = re.search(rf"^\d+: FLOCK +\S+ +\S+ +([1-9]\d*) {name} ", text, re.MULTILINE)
        if held:
            return f"process {held[1]}"
    return "another process"


def make_private(
    folder: Path, *, owner: int | None = None, apart: Collection[Path] = ()
) -> list[str]:
    """Make a folder tree private; return the paths that had to be changed (``.`` for itself).

    A link is left as it is when what it points to is private.

    Args:
        folder: The folder.
        owner: The user it has to belong to; this process's user by default.
        apart: Subfolders that belong to another owner and are left unchanged.

    Raises:
        OSError: Something belongs to another user, or its mode cannot be changed, or a link
            points to what others may open; ``strerror`` says what to do.

    """
    user = os.geteuid() if owner is None else owner
    changed = [] if _made_private(folder, folder.stat(), user) else ["."]
    waiting = [folder]
    while waiting:
        with os.scandir(waiting.pop()) as entries:
            for entry in entries:
                path = Path(entry.path)
                if path in apart:
                    continue
                try:
                    found = entry.stat(follow_symlinks=False)
                    if entry.is_symlink():
                        _check_link(path)
                        continue
                    if not _made_private(path, found, user):
                        changed.append(str(path.relative_to(folder)))
                except FileNotFoundError:  # a database removes files while it runs
                    continue
                if entry.is_dir(follow_symlinks=False):
                    waiting.append(path)
    return sorted(changed)


def make_folder(folder: Path) -> None:
    """Create a folder and its missing parents; the folder itself is private to this user.

    Raises:
        OSError: It cannot be made.

    """
    if not fs.is_dir(folder):
        folder.parent.mkdir(parents=True, exist_ok=True)
        folder.mkdir(mode=0o700, exist_ok=True)
        sync_folder(folder.parent)


def _made_private(path: Path, found: os.stat_result, user: int) -> bool:
    """Make a path private to ``user``; return whether it already was."""
    if found.st_uid != user:
        words = f"it belongs to user {found.st_uid}, not to {user}: run as that user, or chown it"
        raise PermissionError(errno.EPERM, words, str(path))
    if not found.st_mode & OTHERS or stat.S_ISSOCK(found.st_mode):
        return True
    path.chmod(stat.S_IMODE(found.st_mode) & ~OTHERS)
    return False


def _check_link(path: Path) -> None:
    found = path.stat()
    if exposes_secret(found):
        words = (
            "it links to a file that other users can open: chmod the target, or put the file "
            "itself here"
        )
        raise PermissionError(errno.EPERM, words, str(path))


def _forget_drafts(path: Path) -> None:
    """Remove the drafts of this file that killed processes have left."""
    form = re.compile(rf"\.{re.escape(path.name)}\.[0-9a-f]{{16}}\.new")
    with suppress(OSError):
        for name in [each.name for each in path.parent.iterdir() if form.fullmatch(each.name)]:
            draft = path.with_name(name)
            with suppress(OSError):
                if _abandoned(draft):
                    draft.unlink()


def _abandoned(draft: Path) -> bool:
    if not HAS_FLOCK:
        return time.time() - draft.stat().st_mtime > _DRAFT_AGE_S
    with closing(FileLock(open_file(draft, os.O_RDWR, follow_links=False), draft)) as lock:
        return lock.acquire()
