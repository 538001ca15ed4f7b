"""Finds *stranded* spools: those with records that no running process will ship.

A handler ships only the spool of its own user and settings, so a redeployment that changes either
leaves the old spool behind. Nothing here ships such a spool, because its records may be meant for
another network, or may not be ours to sign. They are named until an operator ships them.
"""

import math
import os
import re
import shlex
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.system import open_file
from luxrelay.client.blocking.threads import start_beside
from luxrelay.client.logs.destination import LogDestination
from luxrelay.client.logs.location import (
    empty_marker,
    link_spools,
    linked_spools,
    other_state_folders,
    spools_folder,
    spools_link,
)
from luxrelay.client.logs.reports import report
from luxrelay.client.logs.spool import LogSpool, spools_in
from luxrelay.errors import ClientFileError

USER_FOLDER: Final = re.compile(r"logs(-[0-9]+)?")
"""The name of any user's `spools_folder`."""
_COUNTED_MAX: Final = 10_000
_NAMED_MAX: Final = 64
_SETTLE_S: Final = 1.0
"""Time after a handler's start in which the application may start its other handlers."""
_AGAIN_S: Final = 60.0


def spools_of_all_users(own: Path, key_file: str = "") -> Iterator[LogSpool]:
    """Yield the spools in a `spools_folder`, beside it, in `other_state_folders` and by links.

    A user's folder that cannot be listed is yielded as one spool, which cannot be read either.
    Raises OSError if the state folder cannot be listed.
    """
    folders: list[Path] = []
    with suppress(FileNotFoundError):
        folders += sorted(own.parent.iterdir()) if own.is_absolute() else ()
    for state in other_state_folders(own, key_file):
        with suppress(OSError):  # such as the home of root, which HOME may name for any user
            folders += sorted(state.iterdir())
    for folder in dict.fromkeys([*folders, *linked_spools(key_file)]):
        if USER_FOLDER.fullmatch(folder.name):
            try:
                yield from spools_in(folder, of_any_user=True)
            except FileNotFoundError, NotADirectoryError:
                continue
            except OSError:
                if folder == own or not os.path.exists(empty_marker(folder)):  # noqa: PTH110  it may be unreadable
                    yield LogSpool(folder, of_any_user=True)


def is_stranded(spool: LogSpool) -> bool:
    """Return whether a spool has records and no process; True also if it cannot be read."""
    try:
        return spool.has_unstored() and not spool.is_served()
    except FileNotFoundError:
        return False
    except OSError:
        return True


def describe_stranded(spool: LogSpool) -> str:
    """Return the line that names a stranded spool, and the command that ships it."""
    folder, command = spool.folder, f"`luxrelay logs ship {shlex.quote(str(spool.folder))}`"
    try:
        spool.has_unstored()
    except OSError as error:
        return (
            f"{folder} may have log records that are not stored, but cannot be read "
            f"({error.strerror}); run {command} as its owner or as root"
        )
    count, topic, relays = spool.count(_COUNTED_MAX), "", ""
    with suppress(ClientFileError):
        destination = LogDestination.read(folder)
        topic = f" for {destination.topic}"
        relays = f"they were logged for {','.join(destination.relays)}; "
    return (
        f"{'at least ' * (count == _COUNTED_MAX)}{count} log records{topic} wait in {folder}, and "
        f"no running handler has that spool's user and settings; {relays}send them with {command}"
    )


class StrandedReport:
    """Names the stranded spools on standard error, once for the handlers that start together.

    An application with two handlers starts one after the other, and the first must not name the
    spool of the second. So the report waits for the first log call, fork or exit, or `_SETTLE_S`.

    Args:
        own_spools: Returns the folders of this process's open handlers, with their key files.
    """

    def __init__(self, own_spools: Callable[[], Mapping[Path, str]]) -> None:
        self._own_spools = own_spools
        self._due_at = math.inf
        self._looked_at = time.monotonic()
        self._named: set[Path] = set()
        self.pending: list[None] = []
        """Has an item while a report is due: `pop` is atomic, so one caller gets it."""

    def postpone(self) -> None:
        """Hold the report back while a handler starts, which may take seconds."""
        self._due_at = math.inf

    def schedule(self, *, may_start_thread: bool) -> None:
        """Look for stranded spools, after a handler has started."""
        due_at = self._due_at = time.monotonic() + _SETTLE_S

        def write_later() -> None:
            time.sleep(_SETTLE_S)
            if self._due_at == due_at:
                self.write()

        if next(self._stranded(), None) is not None:
            self.pending[:] = [None]
            if may_start_thread:
                with suppress(RuntimeError):  # no thread can be started
                    start_beside(write_later, "luxrelay-stranded")

    def write(self) -> None:
        """Write the report now, if one is pending."""
        try:
            self.pending.pop()
        except IndexError:
            return
        stranded = list(self._stranded())
        self._named = {each.folder for each in stranded}
        self._name(stranded)

    def look_again(self) -> None:
        """Name the spools that have become stranded since the last look, every `_AGAIN_S`.

        In a rolling update the old processes still serve their spools when the new ones start.
        """
        if (now := time.monotonic()) >= self._looked_at + _AGAIN_S:
            self._looked_at = now
            with suppress(RuntimeError):  # another thread is opening a handler
                stranded = list(self._stranded())
                named, self._named = self._named, {each.folder for each in stranded}
                self._name([each for each in stranded if each.folder not in named])

    def _name(self, stranded: list[LogSpool]) -> None:
        for spool in stranded[:_NAMED_MAX]:
            report(describe_stranded(spool))
        if (more := len(stranded) - _NAMED_MAX) > 0:
            report(f"log records wait in {more} more spools; `luxrelay logs list` shows them")

    def _stranded(self) -> Iterator[LogSpool]:
        served = self._own_spools()
        seen: set[Path] = set()
        for key_file in set(served.values()) or {""}:
            with suppress(OSError):  # without a state folder there is no spool; the writer says so
                for spool in spools_of_all_users(spools_folder(key_file), key_file):
                    is_known = spool.folder in seen or (spool.folder in served and spool.is_own())
                    seen.add(spool.folder)
                    if not is_known and is_stranded(spool):
                        yield spool


def note_if_empty(own: Path, key_file: str = "") -> None:
    """Create the `empty_marker` of a `spools_folder` and remove its link, if it has no segment."""

    def is_empty() -> bool:
        return not any(each.slots() for each in spools_in(own, of_any_user=True))

    with suppress(OSError):
        if key_file and (link := spools_link(own, key_file)).readlink() == own and is_empty():
            link.unlink()
            if not is_empty():  # a writer has found the link, and made a segment meanwhile
                link_spools(own, key_file)
    marker = empty_marker(own)
    with suppress(OSError):
        if own.is_absolute() and not fs.exists(marker) and is_empty():
            handle = open_file(marker, os.O_WRONLY | os.O_CREAT | os.O_EXCL)
            with suppress(OSError, AttributeError):  # the user must be able to remove root's marker
                os.fchown(handle, own.stat().st_uid, -1)
            os.close(handle)
            # Check again: a writer may have made a segment and removed the marker before this
            # process created it.
            has_stayed_empty = False
            try:
                has_stayed_empty = is_empty()
            finally:
                if not has_stayed_empty:
                    marker.unlink()
