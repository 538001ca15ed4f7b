"""node repair: brings a relay with a damaged store back, whether it runs or not."""

import argparse
import os
import shlex
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.cli.options.arguments import SubParsers, add_command, local_path, whole_number
from luxrelay.cli.process.deadline import Deadline
from luxrelay.cli.process.output import ProgressDisplay, print_json, printable
from luxrelay.errors import StoreError, UsageError
from luxrelay.node.config.loading import NodeConfig, load_config
from luxrelay.node.folder import STORE_FOLDER, DataFolder, read_runtime
from luxrelay.node.lifecycle.repair import (
    REPORT_FILE,
    REQUEST_FILE,
    RepairReport,
    read_report,
    repair_store,
)
from luxrelay.node.store.maintenance.in_place import damaged_copy, finish_swap

_LOOK_S: Final = 0.5
_NOTICE_S: Final = 30.0
"""Time for a running relay to see the request."""


def register(actions: SubParsers) -> None:
    """Add the action."""
    parser = add_command(
        actions,
        "repair",
        "replace a damaged store with what is intact of it; a running relay does so in place and "
        "refills from its peers",
        "luxrelay node repair --config relay.toml",
        _run,
    )
    parser.add_argument(
        "--config", type=local_path, required=True, metavar="FILE", help="the TOML file"
    )
    parser.add_argument(
        "--wait-s",
        type=whole_number(1, 7 * 86_400),
        default=3_600,
        metavar="N",
        help="seconds to wait until a running relay is ready again (default %(default)s)",
    )
    parser.add_argument("--json", action="store_true", help="print JSON")


def _run(arguments: argparse.Namespace) -> int:
    config = load_config(arguments.config, os.environ)
    require_owner(config)
    deadline, waits_for = Deadline(arguments.wait_s), ""
    try:
        finish_swap(config.data_dir / STORE_FOLDER)
        report, running = repair_store(config), False
        (config.data_dir / REQUEST_FILE).unlink(missing_ok=True)
        DataFolder(config.data_dir, config.keys_dir)  # makes the new files private
    except StoreError as error:
        if error.code != "store.locked":
            raise
        runtime = read_runtime(config.data_dir)
        # In another container the relay's process id means nothing.
        pid = runtime.pid if runtime is not None and _is_alive(runtime.pid) else None
        report, running = _by_the_relay(config, pid, deadline, error), True
        waits_for = _wait(pid, deadline, lambda: _why_unready(config))
    old = damaged_copy((config.data_dir / STORE_FOLDER).resolve())
    if arguments.json:
        counts = {"messages": report.messages, "fewer": report.fewer}
        state = {"running": running, "ready": running and not waits_for}
        print_json({**counts, "blobsLost": report.blobs_lost, "oldStore": str(old), **state})
        return 1 if waits_for else 0
    lines = [
        f"{report.messages:,} messages were intact, {report.fewer:,} fewer than were counted",
        f"{report.blobs_lost:,} of them lost their payload",
        f"the old store is in {old}; delete it when you no longer need it",
    ]
    if not running:
        command = f"luxrelay node run --config {shlex.quote(str(arguments.config))}"
        lines += [f"start the relay, which fetches the rest from any peers: {command}"]
    else:
        lines += [f"the relay is not ready: {waits_for}" if waits_for else "the relay is ready"]
    print("\n".join(map(printable, lines)))
    return 1 if waits_for else 0


def require_owner(config: NodeConfig) -> None:
    """Raise `UsageError` unless this process runs as the owner of the data folder."""
    with suppress(OSError):  # the repair says that there is no store
        if config.data_dir.stat().st_uid != os.geteuid():
            raise UsageError(
                "the data folder belongs to another user, who could not open the new files",
                where=str(config.data_dir),
                hint="run this command as the relay's user",
            )


def _by_the_relay(
    config: NodeConfig, pid: int | None, deadline: Deadline, locked: StoreError
) -> RepairReport:
    """Have the process that holds the store repair it."""
    folder, request = config.data_dir, config.data_dir / REQUEST_FILE
    try:
        if not fs.exists(request):  # or it is under way
            (folder / REPORT_FILE).unlink(missing_ok=True)
            write_whole(request, b"")
    except OSError as error:
        what = f"cannot write the data folder: {error.strerror}"
        raise StoreError(what, where=str(folder)) from error
    if _wait(pid, Deadline(_NOTICE_S), lambda: "" if read_report(folder) else "asking the relay"):
        request.unlink(missing_ok=True)
        hint = "it is no relay, or it hangs: stop it, and run this command again"
        raise StoreError(locked.what, where=locked.where, code=locked.code, hint=hint)
    if why := _wait(pid, deadline, lambda: "the relay is repairing" * fs.exists(request)):
        hint = "see the relay's log; it finishes the repair by itself, or at its next start"
        raise StoreError(f"the repair has not ended: {why}", where=str(folder), hint=hint)
    report = read_report(folder) or RepairReport()
    if report.error:
        raise StoreError(f"the repair has failed: {report.error}", where=str(folder))
    return report


def _why_unready(config: NodeConfig) -> str:
    from luxrelay.cli.options.running_relay import status_of  # noqa: PLC0415  `node run` loads no client

    status = status_of(config.data_dir)
    if status is None:
        return "the relay is starting"
    failing = [each["text"] for each in status["problems"] if each["failing"]]
    return "" if status["ready"] else "; ".join(failing) or "see /healthz"


def _wait(pid: int | None, deadline: Deadline, why: Callable[[], str]) -> str:
    """Poll until ``why`` returns empty; if the wait fails, return the last reason."""
    progress = ProgressDisplay()
    try:
        while text := why():
            if pid is not None and not _is_alive(pid):
                return "its process has ended"
            progress.update(printable(text))
            if not deadline.pause(_LOOK_S):
                break
    finally:
        progress.close()
    return text


def _is_alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return True
