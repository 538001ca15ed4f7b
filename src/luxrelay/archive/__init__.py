"""The archive: a Spark pipeline from relays to Delta tables, its audit and its report.

Names load on first use, so that importing this package needs neither Spark nor Java.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from luxrelay.archive.channels import ChannelMessages, read_channel
    from luxrelay.archive.pipeline import ingest
    from luxrelay.archive.query.catalog import register_tables
    from luxrelay.archive.query.decryption import decrypt_arrow, decrypt_spark
    from luxrelay.archive.query.names import create_views
    from luxrelay.archive.query.reader import ArchiveReader
    from luxrelay.archive.query.reporting import report
    from luxrelay.archive.session import ArchiveSession, register_source
    from luxrelay.archive.upkeep.completeness import audit
    from luxrelay.archive.upkeep.maintenance import compact, erase, retain
    from luxrelay.archive.upkeep.recovery import restore
    from luxrelay.spark.rows.records import records_of
    from luxrelay.spark.sink.keys import task_key
    from luxrelay.spark.source.checkpoint.progress import StreamStatus, stream_status
    from luxrelay.spark.table import read_arrow

__all__ = [
    "ArchiveReader",
    "ArchiveSession",
    "ChannelMessages",
    "StreamStatus",
    "audit",
    "compact",
    "create_views",
    "decrypt_arrow",
    "decrypt_spark",
    "erase",
    "ingest",
    "read_arrow",
    "read_channel",
    "records_of",
    "register_source",
    "register_tables",
    "report",
    "restore",
    "retain",
    "stream_status",
    "task_key",
]

_HOMES = {
    "ArchiveReader": "archive.query.reader",
    "ArchiveSession": "archive.session",
    "ChannelMessages": "archive.channels",
    "StreamStatus": "spark.source.checkpoint.progress",
    "audit": "archive.upkeep.completeness",
    "compact": "archive.upkeep.maintenance",
    "create_views": "archive.query.names",
    "decrypt_arrow": "archive.query.decryption",
    "decrypt_spark": "archive.query.decryption",
    "erase": "archive.upkeep.maintenance",
    "ingest": "archive.pipeline",
    "read_arrow": "spark.table",
    "read_channel": "archive.channels",
    "records_of": "spark.rows.records",
    "register_source": "archive.session",
    "register_tables": "archive.query.catalog",
    "report": "archive.query.reporting",
    "restore": "archive.upkeep.recovery",
    "retain": "archive.upkeep.maintenance",
    "stream_status": "spark.source.checkpoint.progress",
    "task_key": "spark.sink.keys",
}


def __getattr__(name: str) -> object:
    """Load the module of a public name when the name is first used."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"luxrelay.{_HOMES[name]}"), name)
