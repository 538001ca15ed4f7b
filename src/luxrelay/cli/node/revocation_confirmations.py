"""Waits until the peers of a running relay have saved its revocations."""

from typing import Final

from luxrelay.cli.options.running_relay import status_of
from luxrelay.cli.process.deadline import Deadline
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.access.revocations import Revocations, digest_of

_LOOK_S: Final = 0.2
_AGAIN: Final = "the revocation is kept and passed on; repeat this command until it succeeds"


def unconfirmed(config: NodeConfig, revocations: Revocations, wait_s: int) -> list[str]:
    """Return a line for each relay at which the revocations may not hold yet, and the remedy."""
    if not config.gossip_peers:
        return []
    deadline = Deadline(wait_s)
    while (status := status_of(config.data_dir)) is not None:
        revocations.check()  # the relay adds what its peers send
        digest = digest_of(revocations.current())
        obstacles = {
            peer: each["obstacle"] or "it has not answered yet"
            for peer, each in status["revocations"][revocations.subjects].items()
            if each["confirmed"] != digest
        }
        if not obstacles:
            return []
        if not deadline.pause(_LOOK_S):
            return [*(f"{x} has not confirmed: {why}" for x, why in obstacles.items()), _AGAIN]
    return ["this relay does not run here, so its peers have not been told", _AGAIN]
