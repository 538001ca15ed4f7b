"""`PublisherOutbox`: a publisher's record in the user's state folder, kept without being asked for.

Each publisher has a record of its own, ``LANE.RANDOM.json`` in the format of a state file, and
holds the lock on ``LANE.RANDOM.lock`` while it is open. A record whose lock is free was left by a
process that has ended. Any publisher of that lane and network takes it over, and deletes it once
its own record has the messages.

Between the batches of a busy lane the record is an empty file. Its name is on the disk already, so
the next batch is written into it with one sync. If that write is cut, nothing is lost: the batch
has not left. A record that still has messages is replaced atomically, and an idle lane has none.

A key or a topic may never be used again, so each of the 256 folders keeps `_SHARD_RECORDS_MAX`
records. Beyond that, those of ended processes go: first the empty ones, then the oldest, with a
warning. No relay has acknowledged their messages to the application.

The application has not chosen this folder, so a failure causes one warning and no error.
"""

import logging
import os
import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import make_folder, read_bounded, write_whole
from luxrelay.base.os.system import FileLock, open_file, sync
from luxrelay.base.parsing.text import parse_json
from luxrelay.bus import NamespaceId
from luxrelay.client.core.network import NetworkIdentity
from luxrelay.client.state.saved_sequence import state_folder
from luxrelay.client.state.state_file import STATE_BYTES_MAX, StateFile, in_thread
from luxrelay.errors import ClientFileError

_LOG: Final = logging.getLogger("luxrelay.client")
_WHAT: Final = "recorded messages"
_TAKEN_BYTES_MAX: Final = 32 * 1024 * 1024
"""Bytes of records after which no more are taken over at once."""
_SHARD_RECORDS_MAX: Final = 256
_NAME: Final = re.compile(r"([0-9a-f]{40}\.[0-9a-f]{16})\.(?:json|lock)")
_BEGINNING: Final = b'{"version": 1,'


def _is_unfinished(data: bytes) -> bool:
    """Return whether a record is empty, or its writer ended before it had written all."""
    return _BEGINNING.startswith(data[: len(_BEGINNING)]) and not data.endswith(b"}")


class _Record:
    """The files of one publisher, whose lock this process holds."""

    def __init__(self, stem: Path, lock: FileLock) -> None:
        self.path = stem.with_name(f"{stem.name}.json")
        self._lock_path = stem.with_name(f"{stem.name}.lock")
        self._lock = lock

    @classmethod
    def claim(cls, stem: Path) -> _Record | None:
        """Return a record; None while its publisher is open."""
        path = stem.with_name(f"{stem.name}.lock")
        handle = open_file(path, os.O_RDWR | os.O_CREAT, follow_links=False)
        lock, held = FileLock(handle, path), False
        try:
            # Its last holder may have deleted the file between the opening and the lock.
            held = lock.acquire() and os.fstat(handle).st_nlink > 0
        finally:
            if not held:
                lock.close()
        return cls(stem, lock) if held else None

    def fill(self, data: bytes) -> bool:
        """Write into the empty file, durably; False if another process has deleted that."""
        try:
            handle = open_file(self.path, os.O_WRONLY | os.O_TRUNC, follow_links=False)
        except FileNotFoundError:
            return False
        with open(handle, "wb") as file:  # noqa: PTH123  a descriptor
            file.write(data)
            file.flush()
            sync(handle)
        return True

    def release(self) -> None:
        """Leave it to others, with any draft of a killed process removed."""
        with suppress(OSError):
            for draft in fs.glob(self.path.parent, f".{self.path.name}.*.new"):
                draft.unlink()
            self._lock_path.unlink()
        self._lock.close()


class PublisherOutbox:
    """The record of one publisher, and those that it has taken over."""

    def __init__(
        self, lane: NamespaceId, network: NetworkIdentity, *, keeps_lock: bool = True
    ) -> None:
        self._keeps_lock = keeps_lock
        """False frees the descriptor while there is no record, for a client of many lanes."""
        self._lane = lane
        self._network = network
        self._folder = (state_folder() or Path("~")) / "outbox" / lane.hex()[:2]
        self._own: _Record | None = None
        self._emptied: Path | None = None
        """The own record while it is an empty file, which needs no lock."""
        self._taken: list[_Record] = []
        """Records of others whose messages are not in the own one yet."""
        self._passed: set[str] = set()
        """Names that are not looked at again: held here, damaged, or of another network."""
        self.has_failed = False

    def has_records(self) -> bool:
        """Return whether any publisher of the lane has one; it creates nothing."""
        with suppress(OSError):
            return any(fs.glob(self._folder, f"{self._lane.hex()}.*.json"))
        return False

    async def open(self) -> None:
        """Take a lock, which shows whether the folder can be written."""

        def try_lock() -> None:
            self._own_record()
            self._let_go()

        await self._do(try_lock)

    async def take_over(self, restore: Callable[[Any], None]) -> bool:
        """Give ``restore`` the states that ended processes have left; return whether any."""
        found: list[tuple[_Record, bytes]] = []
        await self._do(lambda: self._claim_left(found))
        before = len(self._taken)
        for record, data in found:
            file = StateFile(record.path, _WHAT, self._lane)
            try:
                with file.errors():
                    state = file.check(parse_json(data))
                    if self._network.owns(NetworkIdentity.of(state)):
                        restore(state)
                        self._taken.append(record)
                        continue
            except ClientFileError as error:
                _LOG.warning("%s: %s; its messages are not sent", error.where, error.what)
            record.release()
        return len(self._taken) > before

    async def save(self, state: dict[str, Any] | None) -> None:
        """Replace the record durably, or delete it for None."""

        def write() -> None:
            if state is not None:
                data = StateFile(None, _WHAT, self._lane).encode(state | self._network.to_json())
                own = self._own_record()
                # After a failure, the file's name may not be on the disk.
                is_empty, self._emptied = self._emptied == own.path and not self.has_failed, None
                if not (is_empty and own.fill(data)):
                    write_whole(own.path, data)
            elif path := self._own.path if self._own else self._emptied:
                path.unlink(missing_ok=True)  # not synced: what comes back is a duplicate
                self._emptied = None
                self._let_go()
            while self._taken:
                self._taken[-1].path.unlink(missing_ok=True)
                self._passed.discard(self._taken[-1].path.stem)
                self._taken.pop().release()

        await self._do(write)

    def clear(self) -> None:
        """Empty the own record at once; `save` reports a failure."""
        if self._own is not None:
            with suppress(OSError):
                os.truncate(self._own.path, 0)
                self._emptied = self._own.path
                self._let_go()

    def _let_go(self) -> None:
        if not self._keeps_lock and (own := self._own) is not None:
            self._own = None
            self._passed.discard(own.path.stem)
            own.release()

    def close(self) -> None:
        """Release the locks; what is recorded stays for the next publisher."""
        for record in filter(None, (self._own, *self._taken)):
            record.release()

    def _own_record(self) -> _Record:
        if state_folder() is None:
            raise OSError(0, "there is no home folder")
        make_folder(self._folder.parent)
        make_folder(self._folder)
        if self._own is None and self._emptied is not None:
            self._passed.add(self._emptied.stem)
            self._own = _Record.claim(self._emptied.with_suffix(""))
        while self._own is None:
            name = f"{self._lane.hex()}.{secrets.token_hex(8)}"
            self._passed.add(name)
            self._own = _Record.claim(self._folder / name)
        return self._own

    def _claim_left(self, found: list[tuple[_Record, bytes]]) -> None:
        matches = (_NAME.fullmatch(each.name) for each in self._folder.iterdir())
        names = {each[1] for each in matches if each}
        own = {each for each in names if each.startswith(self._lane.hex())}
        self._trim(names - own, len(names) - _SHARD_RECORDS_MAX)
        for name in sorted(own - self._passed - {self._emptied.stem if self._emptied else ""}):
            if sum(len(data) for _, data in found) >= _TAKEN_BYTES_MAX:
                return
            if (record := _Record.claim(self._folder / name)) is None:
                continue
            try:
                if _is_unfinished(data := read_bounded(record.path, STATE_BYTES_MAX)):
                    record.path.unlink()
                    record.release()
                    continue
                found.append((record, data))
            except FileNotFoundError:  # it had no messages when it ended
                record.release()
                continue
            except OSError as error:
                _LOG.warning("%s: %s; its messages are not sent", record.path, error.strerror)
                record.release()
            self._passed.add(name)

    def _trim(self, names: set[str], excess: int) -> None:
        """Delete ``excess`` of the oldest records that ended processes left for other lanes."""

        def written_at(name: str) -> float:
            try:
                found = (self._folder / f"{name}.json").stat()
            except OSError:
                return 0.0
            return found.st_mtime if found.st_size else 0.0

        for name in sorted(names, key=written_at) if excess > 0 else ():
            if excess and (record := _Record.claim(self._folder / name)) is not None:
                excess -= 1
                with suppress(OSError):
                    had_messages = record.path.stat().st_size > 0
                    record.path.unlink()
                    if had_messages:
                        words = (
                            "%s: deleted unsent, as the oldest of too many records of ended runs"
                        )
                        _LOG.warning(words, record.path)
                record.release()

    async def _do(self, work: Callable[[], object]) -> None:
        try:
            await in_thread(work)
        except OSError as error:
            if not self.has_failed:
                _LOG.warning(
                    "messages cannot be recorded in %s (%s): if this process and its relay fail "
                    "together, the next run may sign a sequence twice; set XDG_STATE_HOME",
                    self._folder.parent,
                    error.strerror,
                )
            self.has_failed = True
