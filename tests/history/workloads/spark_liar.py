"""A streaming query and a standing ingest list three relays, of which the first lies; needs Java.

Each fault begins with new lies, and the last ones stay. Neither reader allows a loss, so the faults
are those in which no relay loses data.
"""

import json
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from random import Random

from lying_sync_port import LIES, STALLS, LyingSyncPort

from luxrelay.archive import ArchiveReader
from luxrelay.errors import ArchiveError

from ..clients import program
from ..events import Event, Finding, of_kind
from ..faults import FAULTS
from ..relays import StuckError, wait_for
from ..workload import Fault, Run, Workload
from .archive import COMMAND_S, archive_command

SITE = 2
TOPIC = "/history/1/lake"
HARMLESS_TO_DATA = ("kill", "pause", "restart", "link", "client")
AT_ONCE = 3
LIE_S = 8
"""How long lies last at least, so that both readers plan a batch meanwhile."""


class SparkBesideLiar(Workload):
    """Two senders of packs, and two of plain messages from 20 bytes to 600 kB."""

    topics = (TOPIC,)
    common_faults = False

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._rng, self._due = Random(f"liar {run.seed}"), list[str]()
        self._liar = LyingSyncPort(run.cluster.relays[SITE].sync)
        self._honest = [each.sync for each in run.cluster.relays[:SITE]]
        self._out, self._audit = run.folder / "archive", None

    def start(self) -> None:
        add = partial(self.run.add_client, topic=TOPIC)
        plain = {"state": True, "without": (), "pause_s": 0.5}
        self._writers = [
            add("packer", program("packer"), 0, pack=True),
            add("second-packer", program("packer"), SITE, pack=True),
            add("single", program("publisher"), 1, batch=1, **plain),
            add("batches", program("publisher"), SITE, batch=4, **plain),
        ]
        listed = [self._liar.address, *self._honest]
        self._words = [*self._place(listed), "--hole-patience-ms", "5000"]
        self._spark = add("spark", program("spark_records"), 0, sync=",".join(listed), strict=True)
        self._service = add("archiver", program("archiver"), 0, words=self._words)
        wait_for(lambda: self._delivered() and self._archived(), "the first batches", COMMAND_S)

    def _place(self, relays: Sequence[str]) -> list[str]:
        return ["--out", str(self._out), *(word for each in relays for word in ("--relay", each))]

    def faults(self) -> Mapping[str, Fault]:
        return {name: partial(self._with_lies, FAULTS[name]) for name in HARMLESS_TO_DATA}

    def _with_lies(self, fault: Fault, run: Run) -> None:
        known = LIES | STALLS
        self._due = self._due or self._rng.sample(sorted(known), len(known))
        kinds, self._due = self._due[:AT_ONCE], self._due[AT_ONCE:]
        run.note("lie", relay=run.cluster.relays[SITE].name, kinds=kinds)
        self._liar.lies = [known[each] for each in kinds]
        time.sleep(LIE_S)
        fault(run)

    def stop(self) -> None:
        for each in self._writers:
            each.ask_to_stop()
        wait_for(lambda: not any(each.runs for each in self._writers), "the writers' end")
        for each in (self._spark, self._service):
            if not each.runs:
                raise StuckError(f"{each.name} has stopped by itself")

    def findings(self) -> list[Finding]:
        words, counts = self._acknowledged(), self._archived()
        wrong = {
            "Spark reads every record": words - self._delivered(),
            "the archive has every record once": {x for x in words if counts[x] != 1},
        }
        found = [Finding(x, f"not {len(y)}, such as {min(y)}") for x, y in wrong.items() if y]
        if found or not self._service.runs:
            return found
        self._service.ask_to_stop()
        wait_for(lambda: not self._service.runs, "the archive's end", COMMAND_S)
        self._audit = json.loads(
            archive_command("audit", *self._place(self._honest), codes=(0, 1, 3, 5))
        )
        return []

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:  # noqa: ARG002
        if (audit := self._audit) and not audit["complete"]:
            lacks = {key: audit[key] for key in ("gaps", "behind", "missed")}
            yield Finding("the audit at the honest relays is complete", json.dumps(lacks)[:600])
        logs = [x for each in (self._spark, self._service) for x in each.home.glob("*.log")]
        text = "".join(each.read_text(errors="replace") for each in logs)
        for relay in self._honest:
            if f"relay {relay} has served" in text:
                yield Finding("no honest relay is named", relay)

    def _acknowledged(self) -> set[str]:
        events = (x for each in self._writers for x in of_kind(each.events(), "acknowledged"))
        return {word for each in events for word in each.fields.get("words") or [each["word"]]}

    def _delivered(self) -> set[str]:
        return {each["word"] for each in of_kind(self._spark.events(), "record")}

    def _archived(self) -> Counter[str]:
        try:
            rows = ArchiveReader(self._out).sql("SELECT payload FROM records").to_pylist()
        except ArchiveError:  # it has no tables yet
            return Counter()
        return Counter((x["payload"] or b"").partition(b" ")[0].decode() for x in rows)

    def summary(self) -> str:
        return f"{self._liar.changes:,} false answers, {len(self._acknowledged()):,} records"

    def close(self) -> None:
        self._liar.__exit__()


WORKLOAD = SparkBesideLiar
