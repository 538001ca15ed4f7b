"""Replaces a damaged store with what can be salvaged of it, and keeps the old one beside it.

The new store is built under another name and takes the old one's place by two renames, so a crash
at any point leaves one of the two whole; `finish_swap` completes the renames.
"""

import fcntl
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import sync_folder
from luxrelay.errors import StoreError
from luxrelay.node.store import layout
from luxrelay.node.store.config import RelayStoreConfig
from luxrelay.node.store.durability.folder import DATABASE, MARKER, Folder
from luxrelay.node.store.maintenance.repair import Salvage, salvage_database

_NEW: Final = ".repaired"
_OLD: Final = ".damaged"


def damaged_copy(store: Path) -> Path:
    """Return where the last repair has left the old store."""
    return store.with_name(store.name + _OLD)


def repair_in_place(store: Path, config: RelayStoreConfig, *, or_empty: bool) -> Salvage:
    """Repair the store in a folder.

    Args:
        store: The store's folder.
        config: As for `salvage`.
        or_empty: Leave no store if nothing can be read, because peers will refill a new one.

    Raises:
        StoreError: ``store.locked``, ``store.foreign``, ``store.version``, ``store.corrupt`` or
            ``store.io``; the store is as it was.

    """
    store = store.resolve()  # a link to another disk stays one
    new, old = store.with_name(store.name + _NEW), damaged_copy(store)
    try:
        with _locked(store):
            for leftover in (new, old):
                shutil.rmtree(leftover, ignore_errors=True)
            try:
                found = _salvaged(store, new, config, or_empty=or_empty)
                store.rename(old)
            except BaseException:
                shutil.rmtree(new, ignore_errors=True)
                raise
            new.rename(store)
            sync_folder(store.parent)
    except OSError as error:
        what = f"the store cannot be replaced: {error.strerror}"
        raise StoreError(what, where=str(store)) from error
    return found


def finish_swap(store: Path) -> None:
    """Put the repaired store in place if a crash came between the two renames."""
    store = store.resolve()
    new = store.with_name(store.name + _NEW)
    if fs.is_dir(new) and fs.is_dir(damaged_copy(store)) and not fs.exists(store):
        new.rename(store)


def _salvaged(store: Path, new: Path, config: RelayStoreConfig, *, or_empty: bool) -> Salvage:
    try:
        return salvage_database(store / DATABASE, new, config)
    except StoreError as error:
        if not or_empty or error.code != "store.corrupt":
            raise
    shutil.rmtree(new)
    new.mkdir(mode=0o700)
    return Salvage(damaged=1)


@contextmanager
def _locked(store: Path) -> Iterator[None]:
    """Hold the store's lock, also if the text of its marker is what was damaged."""
    if not fs.is_dir(store / DATABASE):
        raise StoreError("there is no store here", where=str(store), code="store.foreign")
    try:
        release = Folder.claim(store, layout.LAYOUT_VERSION).release
    except StoreError as error:
        if error.code != "store.foreign" or not fs.is_file(store / MARKER):
            raise
        with (store / MARKER).open("rb") as marker:
            fcntl.flock(marker, fcntl.LOCK_EX | fcntl.LOCK_NB)
            yield
        return
    try:
        yield
    finally:
        release()
