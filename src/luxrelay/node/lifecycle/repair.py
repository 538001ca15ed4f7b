"""Repairs the store of a relay, and lets a command ask a running relay to do that.

The command creates `REQUEST_FILE`. The relay notes in `REPORT_FILE` that it has seen it, stops,
repairs, writes the result there, removes the request and starts again in the same process. A relay
that is killed meanwhile finds the request at its next start. Files need no token, and only the
relay's user can write them.
"""

import gc
import json
import logging
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import read_bounded, write_whole
from luxrelay.base.parsing.text import parse_json
from luxrelay.errors import StoreError
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.log import field_log
from luxrelay.node.folder import STORE_FOLDER
from luxrelay.node.parts.store import store_config_of
from luxrelay.node.store.maintenance.in_place import finish_swap, repair_in_place

log = field_log(logging.getLogger("luxrelay.node._repair"))

REQUEST_FILE: Final = "repair.request"
REPORT_FILE: Final = "repair.json"
_REPORT_BYTES_MAX: Final = 64 * 1024


@dataclass(frozen=True, slots=True, kw_only=True)
class RepairReport:
    """The result of a repair; all zeros while it runs."""

    messages: int = 0
    """Messages that were intact."""
    fewer: int = 0
    """Messages that the store had counted and that are lost."""
    blobs_lost: int = 0
    error: str = ""
    """Why the store is as it was."""


def names_peers(config: NodeConfig) -> bool:
    """Return whether the configuration leads to any other relay."""
    return bool(config.sync_peers or config.gossip_peers or config.peering.bootstrap)


def repair_store(config: NodeConfig) -> RepairReport:
    """Repair the store of a relay that does not run.

    Raises:
        StoreError: as `repair_in_place`.

    """
    found = repair_in_place(
        config.data_dir / STORE_FOLDER, store_config_of(config), or_empty=names_peers(config)
    )
    fewer = max(0, found.expected - found.messages)
    return RepairReport(messages=found.messages, fewer=fewer, blobs_lost=found.blobs_lost)


def accept_request(data_dir: Path) -> bool:
    """Return whether a repair is requested; if so, tell the command that it was seen."""
    requested = fs.exists(data_dir / REQUEST_FILE)
    if requested:
        _write(data_dir, RepairReport())
    return requested


def repair_if_requested(config: NodeConfig) -> None:
    """Run a requested repair before the store is opened; a failure is only reported."""
    finish_swap(config.data_dir / STORE_FOLDER)
    if not accept_request(config.data_dir):
        return
    # A scan that the stopped relay left unfinished keeps the old database locked in this process.
    gc.unfreeze()
    gc.collect()
    try:
        report = repair_store(config)
        log(logging.INFO, "the store is repaired", **asdict(report))
    except StoreError as error:
        if error.code == "store.locked":  # the request is for the relay that holds it
            raise
        report = RepairReport(error=error.what)
        log(logging.ERROR, "the store cannot be repaired", error=error.what)
    _write(config.data_dir, report)
    (config.data_dir / REQUEST_FILE).unlink(missing_ok=True)


def read_report(data_dir: Path) -> RepairReport | None:
    """Return what the relay has written last; None if nothing."""
    try:
        return RepairReport(**parse_json(read_bounded(data_dir / REPORT_FILE, _REPORT_BYTES_MAX)))
    except OSError, ValueError, TypeError:
        return None


def _write(data_dir: Path, report: RepairReport) -> None:
    with suppress(OSError):  # a full disk; the log has it too
        write_whole(data_dir / REPORT_FILE, json.dumps(asdict(report)).encode())
