"""Waits until the peers of a running relay have saved its revocations."""

from typing import Final

from luxrelay.cli.common.deadline import Deadline
from luxrelay.cli.common.running_relay import status_of
from luxrelay.node.cluster.revocations import NEEDS_UPGRADE
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.core.access.revocations import Revocations, digest_of

_LOOK_S: Final = 0.2
_AGAIN: Final = "the revocation is kept and passed on; repeat this command until it succeeds"
_BY_HAND: Final = (
    "run this command at each relay of 0.7.0 too, or the token works there; here it exits with 1 "
    "until they are upgraded"
)


def unconfirmed(config: NodeConfig, revocations: Revocations, wait_s: int) -> list[str]:
    """Return a line for each relay at which the revocations may not hold yet, and the remedy."""
    if not config.gossip_peers:
        return []
    deadline = Deadline(wait_s)
    while (status := status_of(config.data_dir)) is not None:
        if "revocations" not in status:
            return ["this relay runs 0.7.0, and cannot tell what its peers have", _BY_HAND]
        revocations.check()  # the relay adds what its peers send
        digest = digest_of(revocations.current())
        obstacles = {
            peer: each["obstacle"] or "it has not answered yet"
            for peer, each in status["revocations"][revocations.subjects].items()
            if each["confirmed"] != digest
        }
        remedies = {_BY_HAND if each == NEEDS_UPGRADE else _AGAIN for each in obstacles.values()}
        if _AGAIN not in remedies or not deadline.pause(_LOOK_S):
            lines = [f"{peer} has not confirmed: {why}" for peer, why in obstacles.items()]
            return lines + sorted(remedies)
    return ["this relay does not run here, so its peers have not been told", _AGAIN]
