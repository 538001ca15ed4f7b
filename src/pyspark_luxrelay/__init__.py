"""Makes the format ``luxrelay`` known to Spark without a call.

Spark imports every top-level package named ``pyspark_*`` once and registers its `DefaultSource`.
An error there would take all such sources from the session, and every job waits for the import.
So nothing of LuxRelay is loaded until somebody reads the format.
"""

from collections.abc import MutableMapping

from pyspark.sql.datasource import DataSource

__all__ = ["DefaultSource"]


class DefaultSource(DataSource):
    """Stands for `luxrelay.spark.source.LuxRelaySource`; calling it returns one of those."""

    def __new__(cls, options: MutableMapping[str, str]) -> DataSource:  # type: ignore[misc]
        """Load the source and return it with these options."""
        try:
            from luxrelay.spark.source.pyspark import require_spark  # noqa: PLC0415

            require_spark()
            from luxrelay.spark.source.data_source import LuxRelaySource  # noqa: PLC0415
        except ImportError as error:
            error.add_note("the format luxrelay needs: pip install 'luxrelay[spark]'")
            raise
        return LuxRelaySource(options)

    @classmethod
    def name(cls) -> str:
        """The format name."""
        return "luxrelay"
