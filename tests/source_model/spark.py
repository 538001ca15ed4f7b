"""The calls that Spark makes to a Python data source, without a JVM."""

import json
import pickle
from dataclasses import replace
from functools import partial

from pyspark.sql.streaming.datasource import ReadAllAvailable

from luxrelay.archive import stream_status
from luxrelay.errors import LuxRelayError
from luxrelay.spark.source import LuxRelaySource
from luxrelay.spark.source.checkpoint.packed_lanes import unpacked

_ATTEMPTS = 2
_KINDS_OF_KEYS = {
    "0.2": "owed scope pattern left late read lost",
    "0.3": "at again horizon complete missed",
    "0.5": "open gone policy",
    "0.6": "began lanes plain away refused behind resolved served token",
}
"""The kinds of keys that each release has added to the offsets, beside the lanes."""
CHECKPOINTS = tuple(_KINDS_OF_KEYS)


class Killed(Exception):  # noqa: N818  it is no error
    """The driver has died."""


class Query:
    """A streaming query with its checkpoint, over all of its runs.

    Args:
        world: Learns when a task runs.
        between: Called with the name of each step of a micro-batch before it; may raise `Killed`.
    """

    def __init__(self, world, between):
        self._world, self._between = world, between
        self.committed = None
        self.logged = None
        """The end of a micro-batch that is planned and not committed."""
        self.reader = None
        self._lost_before = 0
        self.is_once = False
        """With the trigger `once`, Spark fixes no end and runs one batch without a limit."""

    def start(self, options, *, once, available_now):
        source = LuxRelaySource(options)
        self.is_once, self.reader = once, source.streamReader(source.schema())
        # Executors get a reader of their own, which has planned nothing.
        self._for_tasks = pickle.dumps(source.streamReader(source.schema()))
        if available_now and not once:
            self._call("prepareForTriggerAvailableNow")
        if (newest := self.logged or self.committed) is not None:
            self._call("partitions", newest, newest)

    def _call(self, method, *arguments):
        self._world.calls = 0
        copies = (dict(each) if isinstance(each, dict) else each for each in arguments)
        return getattr(self.reader, method)(*copies)

    def _start_offset(self):
        return _saved(self._call("initialOffset")) if self.committed is None else self.committed

    def plan(self):
        """Log the end of the next micro-batch, and return whether there is one."""
        limit = ReadAllAvailable() if self.is_once else self.reader.getDefaultReadLimit()
        end = _saved(self._call("latestOffset", self._start_offset(), limit))
        self.logged = None if end == self.committed else end
        return self.logged is not None

    def run(self):
        """Run and commit the logged micro-batch, and return its rows."""
        self._between("partitions")
        tasks = self._call("partitions", self._start_offset(), self.logged)
        rows = run_tasks(self._world, self._for_tasks, tasks, self._between)
        self._between("the commit")
        self.committed, self.logged = self.logged, None
        self._call("commit", self.committed)
        return rows

    @property
    def status(self):
        found = stream_status({"sources": [{"endOffset": self.committed}]})
        return found and replace(found, lost=found.lost + self._lost_before)

    @property
    def away(self):
        """The relays that the last planning has gone without, as far as an offset says."""
        found = stream_status({"sources": [{"endOffset": self.logged or self.committed}]})
        return found.away if found else {}

    def begin_again(self):
        """Delete the checkpoint, and return its offset; `status` goes on counting its losses."""
        self._lost_before, offset = self.status.lost, self.committed
        self.committed = self.reader = None
        return json.dumps(offset)

    def rewrite_as(self, release):
        """Leave only those keys in the checkpoint that a release wrote."""
        kinds = {x for each, new in _KINDS_OF_KEYS.items() if each <= release for x in new.split()}
        offset = dict(unpacked(self.committed))
        if of_topics := [offset.pop(key) for key in [*offset] if key.startswith("horizon:")]:
            offset.setdefault("horizon", min(of_topics))
        self.committed = {
            key: value
            for key, value in offset.items()
            if key.partition(":")[0] in kinds or (len(key) == 40 and key.isalnum())
        }


def plan_batch(world, options):
    """Plan a batch read; return a function that runs its tasks, as each action does."""
    source = LuxRelaySource(options)
    reader = source.reader(source.schema())
    for_tasks, world.calls = pickle.dumps(reader), 0
    return partial(run_tasks, world, for_tasks, reader.partitions())


def run_tasks(world, reader, tasks, between):
    rows = []
    for task in map(pickle.dumps, tasks):
        for attempt in range(1, _ATTEMPTS + 1):
            between("a task")
            world.is_in_task, world.calls = True, 0
            try:
                parts = pickle.loads(reader).read(pickle.loads(task))  # noqa: S301  our own
                rows += [x for part in parts for x in part.select(_COLUMNS).to_pylist()]
                break
            except LuxRelayError as error:
                if attempt == _ATTEMPTS:
                    raise
                world.tell(f"a task fails with {error.code}, and is repeated")
            finally:
                world.is_in_task = False
    return rows


_COLUMNS = ["content_id", "payload"]


def _saved(offset):
    return json.loads(json.dumps(offset))
