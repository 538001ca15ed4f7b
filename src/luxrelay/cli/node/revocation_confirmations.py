"""Waits until the peers of a running relay have saved its revocations."""

from typing import Final

from luxrelay.cli.options.running_relay import status_of
from luxrelay.cli.process.deadline import Deadline
from luxrelay.node.changes.revoking import unconfirming
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.access.revocations import Revocations

_LOOK_S: Final = 0.2


def unconfirmed(config: NodeConfig, revocations: Revocations, wait_s: int) -> list[str]:
    """Return a line for each relay at which the revocations may not hold yet."""
    if not config.gossip_peers:
        return []
    deadline = Deadline(wait_s)
    while (status := status_of(config.data_dir)) is not None:
        lines = unconfirming(status["revocations"], revocations)
        if not (lines and deadline.pause(_LOOK_S)):
            return lines
    return ["this relay does not run here, so its peers have not been told"]
