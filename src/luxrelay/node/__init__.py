"""One relay process: its configuration, the assembly of its parts, health and metrics."""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from luxrelay.node.config.loading import load_config

__all__ = ["load_config"]


def __getattr__(name: str) -> object:
    """Load the configuration on first use, since it imports most of the relay."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("luxrelay.node.config.loading"), name)
