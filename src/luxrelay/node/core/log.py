"""Log lines with fields, under a logger name that does not depend on the module's path.

Logger names are public (``node.log_levels``), so code that moves keeps the name that it had.
"""

import logging
from collections.abc import Callable


def field_log(logger: logging.Logger) -> Callable[..., None]:
    """Return ``log(level, event, **fields)``, which writes to ``logger``."""

    def log(level: int, event: str, **fields: object) -> None:
        logger.log(level, event, extra={"fields": fields})

    return log
