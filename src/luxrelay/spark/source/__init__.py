"""The data sources for Spark: relays and segment files.

The source's class loads on first use, because offsets and options are needed without PySpark.
"""

from importlib import import_module

__all__ = ["LuxRelaySource"]


def __getattr__(name: str) -> object:
    """Load the source when one of its names is first used."""
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.data_source"), name)
