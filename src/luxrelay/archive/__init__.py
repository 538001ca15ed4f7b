"""The archive: a Spark pipeline from relays to Delta tables, its audit and its report.

Names load on first use, so that importing this package needs neither Spark nor Java.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from luxrelay.archive._sink.keys import task_key
    from luxrelay.archive.channels import ChannelMessages, read_channel
    from luxrelay.archive.pipeline import ingest
    from luxrelay.archive.query._catalog import register_tables
    from luxrelay.archive.query.names import create_views
    from luxrelay.archive.query.reader import ArchiveReader
    from luxrelay.archive.query.reporting import report
    from luxrelay.archive.rows.records import records_of
    from luxrelay.archive.session import ArchiveSession, register_source
    from luxrelay.archive.source._checkpoint.progress import StreamStatus, stream_status
    from luxrelay.archive.upkeep.completeness import audit
    from luxrelay.archive.upkeep.maintenance import compact, erase, retain
    from luxrelay.archive.upkeep.recovery import restore

__all__ = [
    "ArchiveReader",
    "ArchiveSession",
    "ChannelMessages",
    "StreamStatus",
    "audit",
    "compact",
    "create_views",
    "erase",
    "ingest",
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
    "ArchiveReader": "query.reader",
    "ArchiveSession": "session",
    "ChannelMessages": "channels",
    "StreamStatus": "source._checkpoint.progress",
    "audit": "upkeep.completeness",
    "compact": "upkeep.maintenance",
    "create_views": "query.names",
    "erase": "upkeep.maintenance",
    "ingest": "pipeline",
    "read_channel": "channels",
    "records_of": "rows.records",
    "register_source": "session",
    "register_tables": "query._catalog",
    "report": "query.reporting",
    "restore": "upkeep.recovery",
    "retain": "upkeep.maintenance",
    "stream_status": "source._checkpoint.progress",
    "task_key": "_sink.keys",
}


def __getattr__(name: str) -> object:
    """Load the module of a public name when the name is first used."""
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOMES[name]}"), name)
