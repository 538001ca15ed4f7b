"""Asks the relay that runs on a data folder for its status; that needs no token."""

from pathlib import Path
from typing import Any

from luxrelay.errors import ClientRefusedError, ClientRemoteError, ClientUnreachableError
from luxrelay.node.folder import read_runtime


def status_of(data_dir: Path) -> dict[str, Any] | None:
    """Return ``/status``; None if no relay answers."""
    # `luxrelay node run` imports this module, and a relay loads no client.
    from luxrelay.cli.node.doctor_relay import local_address  # noqa: PLC0415
    from luxrelay.client import RelayClient  # noqa: PLC0415

    runtime = read_runtime(data_dir)
    if runtime is None:
        return None
    try:
        with RelayClient(local_address(runtime.http)) as pages:
            return pages.described("/status")
    except ClientRefusedError, ClientRemoteError, ClientUnreachableError:
        return None
