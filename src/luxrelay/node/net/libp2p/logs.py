"""Keeps py-libp2p's log output off the terminal.

At import the library sets its logger to WARNING without a handler, so Python's handler of last
resort prints every warning to standard error. Its connection module also calls `logging.debug`,
which installs a handler on the root logger. Peers cause most of these lines, so a hostile one could
fill a log with them; the relay counts the events instead.
"""

import logging
import os
from typing import Final

_NAME: Final = "libp2p"
_DEBUG_SWITCH: Final = "LIBP2P_DEBUG"


def quiet_libp2p() -> None:
    """Silence the library's logs unless the operator sets ``LIBP2P_DEBUG``; idempotent."""
    import libp2p.network.connection.swarm_connection as connection_module  # noqa: PLC0415 - heavy

    logger = logging.getLogger(_NAME)
    vars(connection_module)["logging"] = logger.getChild("connection")
    if os.environ.get(_DEBUG_SWITCH):
        return
    if not any(isinstance(handler, logging.NullHandler) for handler in logger.handlers):
        logger.addHandler(logging.NullHandler())
    logger.propagate = False
    logger.setLevel(logging.CRITICAL)
