"""Spark's loop over a stream of the source, without a JVM."""

import json

from luxrelay.archive import stream_status
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.checkpoint.position import Position


class PlannedStream:
    """Each run has a new reader, as after a restart."""

    def __init__(self, options, offset=None):
        self.options, self.offset, self.batches = options, offset, []

    def reader(self):
        source = LuxRelaySource({x: y for x, y in self.options.items() if y is not None})
        return source.streamReader(source.schema())

    def run(self, limit=None, reader=None):
        reader, found = reader or self.reader(), []
        start = reader.initialOffset() if self.offset is None else self.offset
        while (end := reader.latestOffset(start, limit)) != self.offset:
            end = json.loads(json.dumps(end))
            found += rows(reader, reader.partitions(start, end))
            self.batches.append((start, end))
            self.offset = start = end
        return found

    @property
    def position(self):
        return Position.parse(self.offset)

    @property
    def status(self):
        return stream_status({"sources": [{"endOffset": self.offset}]})

    def replay(self, end, reader=None):
        """Restart with a batch that was logged and not committed, and run on."""
        reader = reader or self.reader()
        reader.partitions(end, end)
        found = rows(reader, reader.partitions(self.offset or reader.initialOffset(), end))
        self.offset = end
        return found + self.run(reader=reader)

    def plan(self):
        """Return the end of a batch that never runs."""
        reader = self.reader()
        return reader.latestOffset(self.offset or reader.initialOffset(), None)


def batch(options):
    """Return the rows of a batch read."""
    source = LuxRelaySource(options)
    reader = source.reader(source.schema())
    return rows(reader, reader.partitions())


def rows(reader, parts):
    """Return the sequence and the text of each row that some tasks read."""
    found = (row for part in parts for got in reader.read(part) for row in got.to_pylist())
    return sorted((row["seq"], row["payload"].decode(errors="replace")) for row in found)


def last_offset(checkpoint):
    """Return the offset at which the last batch of a Spark checkpoint has ended."""
    batch = max(int(path.name) for path in (checkpoint / "commits").glob("[0-9]*"))
    return json.loads((checkpoint / "offsets" / str(batch)).read_text().splitlines()[-1])


def lanes_of(offset):
    """Return the last sequence of each lane in an offset."""
    return dict(Position.parse(offset).lasts)
