"""The metrics of a running archive: counters over its runs, in Prometheus's format.

The text format is written here by hand: the archive's extra brings no Prometheus client, and one
small page needs none. Labels are bounded: verdict codes and the relays of the command.

Source: Prometheus text exposition format 0.0.4.
"""

import threading
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final

from luxrelay.archive.loopback import LoopbackServer
from luxrelay.archive.pipeline import IngestReport
from luxrelay.archive.tables.batches import BatchReport
from luxrelay.base.http.pages import Page
from luxrelay.spark.source.offsets import RelayStanding
from luxrelay.spark.source.options import RELAYS_MAX

READERS_MAX: Final = 16
"""Readers of the page at once."""
_TEXT: Final = "text/plain; version=0.0.4; charset=utf-8"
_HELP: Final = {
    "rows_total": ("counter", "Raw rows read, all relays together."),
    "messages_total": ("counter", "Signed messages written, each counted once."),
    "records_total": ("counter", "Records in the messages that micro-batches have written."),
    "batches_total": ("counter", "Micro-batches written."),
    "batch_seconds_total": ("counter", "Time spent in micro-batches."),
    "runs_total": ("counter", "Successful runs."),
    "failed_runs_total": ("counter", "Failed runs."),
    "rejected_total": ("counter", "Rejected rows by the code of their verdict."),
    "unread_total": ("counter", "Tasks that could not read a relay, by relay."),
    "relay_rows_total": ("counter", "Raw rows read, by relay."),
    "relay_rejected_total": ("counter", "Rejected rows, by relay."),
    "relay_lag_sequences": ("gauge", "Sequences that a relay has above the checkpoint."),
    "relay_behind_sequences": ("gauge", "Sequences by which a relay was below the checkpoint."),
    "relay_unknown_namespaces": ("gauge", "Namespaces of the checkpoint unknown to a relay."),
    "lost_sequences_total": ("counter", "Sequences that had expired before they were read."),
    "refetched_total": ("counter", "Messages that came too late for their batch and were fetched."),
    "open_gaps": ("gauge", "Open gaps in the archive."),
    "missing_sequences": ("gauge", "Sequences in open gaps."),
    "unserved_namespaces": ("gauge", "Topics that only unreadable relays have."),
    "last_batch_timestamp_seconds": ("gauge", "When the last micro-batch was written."),
}
"""Every metric once: kind and help."""
_STANDINGS: Final[dict[str, Callable[[RelayStanding], int]]] = {
    "relay_lag_sequences": lambda stands: stands.lag,
    "relay_behind_sequences": lambda stands: stands.behind,
    "relay_unknown_namespaces": lambda stands: stands.unknown_namespaces,
}
"""Gauges of the end of the last run; a relay that did not answer then has none."""


_OTHERS: Final = "others"
"""The label of relays beyond `RELAYS_MAX`: segment files name whom they like."""


def _label(text: str) -> str:
    """Return the value of a label, escaped."""
    return text.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


class ArchiveProgress:
    """Counters of an archive that runs; any thread may read them."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._values: Counter[str] = Counter()
        self._rejected: Counter[int] = Counter()
        self._by_relay: dict[str, Counter[str]] = {
            name: Counter()
            for name in ("unread_total", "relay_rows_total", "relay_rejected_total", *_STANDINGS)
        }
        self._seconds = 0.0

    def batch(self, report: BatchReport, now_ms: int) -> None:
        """Count a micro-batch when it is written."""
        with self._lock:
            self._values["rows_total"] += report.rows
            self._values["messages_total"] += report.messages
            self._values["records_total"] += report.records
            self._values["lost_sequences_total"] += report.lost
            self._values["batches_total"] += 1
            self._values["last_batch_timestamp_seconds"] = now_ms // 1000
            self._seconds += report.seconds

    def run(self, report: IngestReport) -> None:
        """Count a run that ended well."""
        with self._lock:
            self._values["runs_total"] += 1
            self._values["refetched_total"] += report.refetched
            self._values["messages_total"] += report.refetched
            self._values["unserved_namespaces"] = len(report.unserved)
            self._rejected.update(report.rejected_by_code)
            self._add("unread_total", report.unread)
            self._add("relay_rows_total", report.rows_by_relay)
            self._add("relay_rejected_total", report.rejected_by_relay)
            for name, value in _STANDINGS.items():
                self._by_relay[name].clear()
                self._add(name, {relay: value(each) for relay, each in report.standings.items()})
            if report.derived is not None:
                self._values["open_gaps"] = report.derived.open_gaps
                self._values["missing_sequences"] = report.derived.missing

    def _add(self, name: str, counts: Mapping[str, int]) -> None:
        values = self._by_relay[name]
        for relay, count in counts.items():
            values[relay if relay in values or len(values) < RELAYS_MAX else _OTHERS] += count

    def failed(self) -> None:
        """Count a run that did not."""
        with self._lock:
            self._values["failed_runs_total"] += 1

    def page(self) -> str:
        """Return what Prometheus reads."""
        with self._lock:
            return "\n".join(self._lines()) + "\n"

    def _lines(self) -> Iterator[str]:
        for name, (kind, text) in _HELP.items():
            full = f"luxrelay_archive_{name}"
            yield f"# HELP {full} {text}"
            yield f"# TYPE {full} {kind}"
            if name == "rejected_total":
                for code, count in sorted(self._rejected.items()):
                    yield f'{full}{{code="{code}"}} {count}'
            elif name in self._by_relay:
                for relay, count in sorted(self._by_relay[name].items()):
                    yield f'{full}{{relay="{_label(relay)}"}} {count}'
            elif name == "batch_seconds_total":
                yield f"{full} {self._seconds:.3f}"
            else:
                yield f"{full} {self._values[name]}"


class MetricsServer(LoopbackServer):
    """Serves ``/metrics``; a context manager.

    Args:
        progress: What is served.
        port: TCP port; 0 lets the system choose.
        host: Where it listens.
        names: Further names by which it may be asked.

    Raises:
        ArchiveError: ``archive.argument``: the port cannot be had.

    """

    def __init__(
        self,
        progress: ArchiveProgress,
        port: int,
        host: str = "127.0.0.1",
        names: Sequence[str] = (),
    ) -> None:
        def answer(path: str) -> Page:
            if path != "/metrics":
                return 404, _TEXT, b"see /metrics\n"
            return 200, _TEXT, progress.page().encode()

        busy = 503, _TEXT, b"too many readers at once\n"
        super().__init__(
            answer, port, busy=busy, calls_max=READERS_MAX, timeout_s=5, host=host, names=names
        )
