"""What depends on the version of Spark; test_spark_versions.py runs the real ones."""

from unittest.mock import Mock

import pyspark
import pytest
from pyspark.sql.datasource import EqualTo
from pyspark.sql.types import StructType

from luxrelay.archive import ArchiveSession, register_source
from luxrelay.errors import ArchiveError
from luxrelay.spark.source.data_source import LuxRelaySource
from pyspark_luxrelay import DefaultSource


def test_no_filter_is_pushed_where_scans_share_their_plan():
    reader = LuxRelaySource({"relays": "a:1"}).reader(StructType())
    filters = [EqualTo(("seq",), 2)]

    assert list(reader.pushFilters(filters)) == filters


@pytest.mark.parametrize(
    "use", [ArchiveSession, lambda: register_source(None), lambda: DefaultSource({})]
)
def test_an_older_pyspark_is_refused_with_both_versions(monkeypatch, use):
    monkeypatch.setattr(pyspark, "__version__", "4.1.4")
    with pytest.raises(ArchiveError, match=r"Spark 4\.2 or later, and this is 4\.1\.4"):
        use()


def test_an_older_server_is_refused_whatever_the_client_has():
    """Its trigger availableNow would end an ingest after one batch, with success."""
    ArchiveSession.attach(Mock(version="4.2.0-amzn-0"))
    with pytest.raises(ArchiveError, match=r"this is 4\.1\.0-amzn-0"):
        ArchiveSession.attach(Mock(version="4.1.0-amzn-0"))
