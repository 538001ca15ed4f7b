"""What the files for Compose and for Kubernetes have in common.

Those files name the relays' folders and copy nothing from them, so the folders stay the only record
of a cluster, and the commands that change tokens and certificates work on them as they are.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from luxrelay.node.core.access.tokens import TOKENS_FILE
from luxrelay.node.deployment.plan import (
    AUTHORITY_FILE,
    CERTIFICATE_FILE,
    CERTIFICATE_KEY_FILE,
    KEYS_FOLDER,
    ClusterPlan,
    PlannedRelay,
)
from luxrelay.node.folder import IDENTITY_FILE

USER: Final = 10641
"""The user and group of the image."""
VOLUME: Final = "/var/lib/luxrelay"
DATA_DIR: Final = f"{VOLUME}/data"
"""The data folder is below the mount point, which may belong to root and contain ``lost+found``."""
SPARE_VOLUME: Final = "/var/lib/luxrelay-spare"
"""A second volume, since the keys are mounted read-only; it stays when the first is replaced."""
CONFIG_DIR: Final = "/etc/luxrelay"
STOP_S: Final = 30
"""The time from SIGTERM to SIGKILL, which is above the default of ``node.stop_grace_ms``."""
COMPOSE_FILE: Final = "compose.yaml"
KUSTOMIZATION_FILE: Final = "kustomization.yaml"


@dataclass(frozen=True, slots=True, kw_only=True)
class Deployment:
    """What a platform adds to a cluster's folder."""

    files: Mapping[str, str]
    """Texts by file name."""
    start: Sequence[str]
    """The commands that start the relays, in that folder."""
    published: Sequence[str] = ()
    """The gateways' addresses on the machine that runs the containers."""


def secret_files(plan: ClusterPlan, relay: PlannedRelay) -> dict[str, str]:
    """Return a relay's secrets in the cluster's folder, by their paths in its own."""
    own = f"{KEYS_FOLDER}/{IDENTITY_FILE}", CERTIFICATE_FILE, CERTIFICATE_KEY_FILE, AUTHORITY_FILE
    tokens = f"{KEYS_FOLDER}/{TOKENS_FILE}"
    # All get the first relay's tokens, so that one command creates or revokes a token everywhere.
    return {x: f"{relay.name}/{x}" for x in own} | {tokens: f"{plan.relays[0].name}/{tokens}"}


def can_stop_command(plan: ClusterPlan, config: str, wait_s: int) -> str:
    """Return the command that waits until the cluster can do without a relay."""
    replicas = " --replicas 1" * (len(plan.relays) == 2)
    return f"luxrelay cluster can-stop --config {config} --wait-s {wait_s}{replicas}"
