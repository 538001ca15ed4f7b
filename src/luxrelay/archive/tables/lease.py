"""The lease of an archive on an object store: one writer at a time, without a shared clock.

Theory of operation
-------------------
*Decides* who may write. *Does not know* tables.
The lease is one object, changed by conditional puts only. Its holder rewrites it six times a term.
Who finds it held watches it: a change means that the holder lives, and a whole term without one,
on the watcher's own steady clock, that it does not. Each new holder raises the epoch, and a writer
compares the epoch before each statement (`require_epoch`), so one that was paused begins no other.
Delta's commit on S3 takes no condition of ours, so `fence` stops the batch that is under way.
*Bounds*: a term is ``LUXRELAY_LEASE_S`` seconds, ``TERM_S`` when not given.
"""

import json
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from typing import Final

from luxrelay.archive.tables.root import S3Path
from luxrelay.errors import ArchiveArgumentError, ArchiveError

TERM_S: Final = 30
"""Seconds without a renewal after which another writer takes over."""
TERM_MAX_S: Final = 3_600
TERM_VARIABLE: Final = "LUXRELAY_LEASE_S"
_RENEWALS: Final = 6
_POLLS_PER_TERM: Final = 24


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseState:
    """The contents of the lease object."""

    epoch: int = 0
    """How many holders there have been."""
    holder: str = ""
    """Host, process and a random part; empty when it was given back."""
    term_s: int = TERM_S
    """The holder's term, seconds."""
    renewals: int = 0
    """Makes each renewal another object, with another entity tag."""

    def encode(self) -> bytes:
        """Return it as JSON."""
        return json.dumps(asdict(self)).encode()


@contextmanager
def leased(path: S3Path, *, wait: Callable[[float], object] = time.sleep) -> Iterator[int]:
    """Hold the lease at ``path`` and yield its epoch.

    Args:
        path: The object.
        wait: Lets at least so many seconds pass, while another holder is watched.

    Raises:
        ArchiveError: ``archive.busy``: its holder lives; ``archive.foreign``: the object is no
            lease, or the server ignores conditions.
        OSError: the object store fails.

    """
    state, tag = _acquire(path, _term_s(), wait)
    ended = threading.Event()
    keeper = threading.Thread(
        target=_keep, args=(path, state, tag, ended), name="luxrelay-lease", daemon=True
    )
    keeper.start()
    try:
        yield state.epoch
    finally:
        ended.set()
        keeper.join()


def require_epoch(path: S3Path, epoch: int) -> None:
    """Return when the lease is still that of ``epoch``.

    Raises:
        ArchiveError: ``archive.busy``: it is not.
        OSError: the object store fails.

    """
    state, _ = _read(path)
    if state.epoch != epoch or not state.holder:
        raise ArchiveError(
            f"the lease of epoch {epoch} is lost; it is at epoch {state.epoch} now",
            where=str(path),
            hint="this process was paused or disconnected, and commits nothing more; run it again",
            code="archive.busy",
        )


def _has_holder(path: S3Path) -> bool:
    """Return whether the lease was taken and not given back."""
    return bool(_read(path)[0].holder)


def _term_s() -> int:
    text = os.environ.get(TERM_VARIABLE, str(TERM_S))
    if not (text.isdecimal() and 1 <= int(text) <= TERM_MAX_S):
        raise ArchiveArgumentError(
            f"a lease term must be 1 to {TERM_MAX_S} seconds", where=TERM_VARIABLE
        )
    return int(text)


def _read(path: S3Path) -> tuple[LeaseState, str | None]:
    try:
        data, tag = path.get()
    except FileNotFoundError:
        return LeaseState(), None
    if not data:  # the lock file of a folder that was copied into the bucket
        return LeaseState(), tag
    with suppress(ValueError, TypeError):
        state = LeaseState(**json.loads(data))
        if state.epoch >= 0 and 1 <= state.term_s <= TERM_MAX_S:
            return state, tag
    raise ArchiveError(
        "this object is not a lease",
        where=str(path),
        hint="remove it when no writer is running",
        code="archive.foreign",
    )


def _acquire(path: S3Path, term_s: int, wait: Callable[[float], object]) -> tuple[LeaseState, str]:
    found, tag = _read(path)
    # Waits are counted, not the time: a server that answers late would use up the term unwatched.
    for _ in range(_POLLS_PER_TERM):
        if not found.holder:
            break
        wait(found.term_s / _POLLS_PER_TERM)
        found, later = _read(path)
        if found.holder and later != tag:
            raise _busy(path, found)
        tag = later
    holder = f"{socket.gethostname()}, process {os.getpid()}, {uuid.uuid4().hex[:8]}"
    ours = LeaseState(epoch=found.epoch + 1, holder=holder, term_s=term_s)
    if (tag := _put(path, ours, tag)) is None:
        raise _busy(path, _read(path)[0])
    for false in (None, '"0"'):  # a server that accepts these would let every writer win
        with suppress(FileExistsError):
            path.put_if(replace(ours, holder="").encode(), false)
            raise ArchiveError(
                "the object store ignores conditional writes",
                where=str(path),
                hint="an archive needs If-None-Match and If-Match",
                code="archive.foreign",
            )
    return ours, tag


def _put(path: S3Path, state: LeaseState, tag: str | None) -> str | None:
    """Write a state over the one with ``tag``; return its tag, or None when the lease is lost."""
    try:
        return path.put_if(state.encode(), tag)
    except FileExistsError:
        found, now = _read(path)
        # An earlier renewal may have been stored when it could not be read back.
        return now if found.holder == state.holder else None


def _keep(path: S3Path, state: LeaseState, tag: str | None, ended: threading.Event) -> None:
    """Renew until the end, then give the lease back; after a failure the term does that."""
    while tag is not None and not ended.wait(state.term_s / _RENEWALS):
        state = replace(state, renewals=state.renewals + 1)
        with suppress(OSError, ArchiveError):  # the next commit checks the lease
            tag = _put(path, state, tag)
    if tag is not None:
        with suppress(OSError, ArchiveError):
            found, tag = _read(path)  # the last renewal may have been stored without an answer
            if found.holder == state.holder:
                path.put_if(replace(state, holder="").encode(), tag)


def _busy(path: S3Path, found: LeaseState) -> ArchiveError:
    return ArchiveError(
        f"another process writes to this archive: {found.holder!s:.120}, epoch {found.epoch}",
        where=str(path),
        hint=f"wait for it to end, or stop it; {found.term_s} s after that the archive is free",
        code="archive.busy",
    )
