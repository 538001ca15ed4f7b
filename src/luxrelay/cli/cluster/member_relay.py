"""The configuration and the status of a consortium's relay on this machine."""

import os
import shlex
from pathlib import Path
from typing import Any

from luxrelay.cli.options.running_relay import status_of
from luxrelay.errors import UsageError
from luxrelay.node.config.loading import load_config


def member_config(path: Path) -> tuple[Path, Path]:
    """Return the roster and the data folder of a configuration; raises `LuxRelayError`."""
    config = load_config(path, os.environ)
    if config.consortium.roster is None:
        raise UsageError("the relay has no roster", where=str(path), hint="set consortium.roster")
    return config.consortium.roster, config.data_dir


def member_status(path: Path) -> dict[str, Any]:
    """Return the status of the relay of a configuration; raises `LuxRelayError`."""
    status, where = status_of(member_config(path)[1]) or {}, str(path)
    if not status.get("consortium"):
        hint = f"on its machine, start it: luxrelay node run --config {shlex.quote(where)}"
        raise UsageError("no relay with this roster answers", where=where, hint=hint)
    return status
