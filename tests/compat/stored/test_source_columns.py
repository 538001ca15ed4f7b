"""The Spark sources give the columns that stored tables have."""

import pytest

from luxrelay.spark.source.data_source import LuxRelaySource
from luxrelay.spark.source.segments import SegmentSource


@pytest.mark.parametrize(("options", "count"), [({}, 10), ({"sidecar": "false"}, 9)])
def test_the_sidecar_is_the_last_column(tmp_path, options, count):
    """No relay is asked for a schema."""
    names = "relay namespace seq header blob received_at expires_at finality parent sidecar"

    relays = LuxRelaySource({"relays": "relay.invalid:1", "rows": "raw", **options}).schema().names
    segments = SegmentSource({"path": str(tmp_path), **options}).schema().names

    assert relays == segments == names.split()[:count]
