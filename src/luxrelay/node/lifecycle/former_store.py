"""Whether a relay may have acknowledged messages or revocations on a store that it has lost."""

from typing import Final

from luxrelay.base.os import fs
from luxrelay.base.os.files import write_whole
from luxrelay.node.config.loading import NodeConfig
from luxrelay.node.lifecycle.known_peers import KnownPeers

HAS_RUN_FILE: Final = "has-run"
"""An empty file in ``node.keys_dir``, which outlasts the data folder."""


def has_run_before(config: NodeConfig, known: KnownPeers) -> bool:
    """Return False only if the relay's identity is known to be unused; note this run."""
    if config.keys_dir is None:
        return known.unknown or known.names_another_store
    if fs.exists(path := config.keys_dir / HAS_RUN_FILE):
        return True
    try:
        write_whole(path, b"")
    except OSError:  # an earlier run could not write it either
        return True
    return False
