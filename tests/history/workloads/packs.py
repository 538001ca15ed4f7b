"""Packing producers beside a plain one, subscribers and an ordered group, in Python and Node."""

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path

from ..clients import Client, program
from ..events import Event, Finding, of_kind
from ..faults import restart_client
from ..relays import wait_for
from ..workload import Fault
from .messages import Messages

TOPIC = "/history/1/packs"
PYTHON = program("packer")
NODE = ("node", str(Path(__file__).parents[1] / "programs" / "packer.mjs"))


def _records(reader: Client) -> list[Event]:
    return list(of_kind(reader.events(), "record"))


def _with_wrong_ids(events: Sequence[Event]) -> Iterator[str]:
    words = dict[str, str]()
    return (x["word"] for x in events if words.setdefault(x["id"], x["word"]) != x["word"])


def _repeated(events: Sequence[Event]) -> Iterator[str]:
    """Only a record that a run has ended with may come again."""
    owed = Counter(x["id"] for x, y in pairwise(events) if x.run != y.run)
    counts = Counter(each["id"] for each in events)
    return (x["word"] for x in events if counts[x["id"]] > 1 + owed[x["id"]])


def _out_of_order(events: Sequence[Event], acknowledged: set[str]) -> Iterator[str]:
    newest, seen = dict[tuple[str, str], int](), set()
    for event in (x for x in events if x["word"] in acknowledged and x["word"] not in seen):
        source, _, number = event["word"].rpartition(".")
        # A late pack follows later ones, but has its own records in order.
        order = source, (event["pack"] or event["id"]) if event["late"] else ""
        if int(number) < newest.get(order, 0):
            yield event["word"]
        newest[order] = int(number)
        seen.add(event["word"])


def _resumes_inside(events: Sequence[Event]) -> bool:
    """Return whether a run has gone on in a pack that the run before had begun."""
    first_runs = dict[str, int]()
    return any(first_runs.setdefault(x["pack"], x.run) < x.run for x in events if x["pack"])


class Packs(Messages):
    """A record is ``writer.run.number``. Every client is killed at work, readers inside a pack."""

    topics = (TOPIC,)
    meets_every_fault = True

    def start(self) -> None:
        add = self.run.add_client
        self.publishers = [
            add("packer", PYTHON, 0, topic=TOPIC, pack=True, may_lose_files=True),
            add("node-packer", NODE, 1, topic=TOPIC, pack=True, may_lose_files=True),
            add("unpacked", PYTHON, 2, topic=TOPIC, pack=False, may_lose_files=True),
        ]
        self.subscribers = [
            add("pack-reader", PYTHON, 1, topic=TOPIC),
            add("node-pack-reader", NODE, 2, topic=TOPIC),
            add("pack-worker", PYTHON, 0, topic=TOPIC, group="packs"),
        ]
        self._wait_for_receipts()

    def faults(self) -> Mapping[str, Fault]:
        return {
            "kill-writers": lambda _: self._kill_writers(),
            "kill-readers": lambda _: self._kill_readers(),
        }

    def _kill_writers(self) -> None:
        """Kill each just after it begins to send, when it is most likely to lose work."""
        for client in self.publishers:
            now = time.monotonic()

            def is_at_work(client=client, now=now) -> bool:
                return any(x.at > now for x in of_kind(client.events(last_run=True), "sending"))

            wait_for(is_at_work, f"{client.name} at work", every_s=0.01)
            time.sleep(self.run.rng.uniform(0, 0.03))
            restart_client(self.run, client, client.site)

    def _kill_readers(self) -> None:
        """Kill each while it dwells on a record, and have it go on at another relay."""
        for client in self.subscribers:

            def is_inside(client=client) -> bool:
                last = client.events(last_run=True)[-1:]
                is_recent = last and last[0].at > time.monotonic() - 0.05
                return bool(is_recent and last[0].fields.get("dwells"))

            wait_for(is_inside, f"{client.name} inside a pack", every_s=0.01)
            restart_client(self.run, client, (client.site + self.run.rng.choice((1, 2))) % 3)

    def _acknowledged(self) -> set[str]:
        events = [x for each in self.publishers for x in of_kind(each.events(), "acknowledged")]
        return {word for each in events for word in each["words"]}

    def findings(self) -> list[Finding]:
        words = self._acknowledged()
        return [
            Finding("every record arrives", f"{reader.name} lacks {len(lost)}, such as {min(lost)}")
            for reader in self.subscribers
            if (lost := words - {each["word"] for each in _records(reader)})
        ]

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:  # noqa: ARG002
        acknowledged = self._acknowledged()
        for reader in self.subscribers:
            events = _records(reader)
            packers = {each["word"].partition(".")[0] for each in events if each["pack"]}
            if packers != {each.name for each in self.publishers if each.settings["pack"]}:
                yield Finding("who asks for it packs", f"{reader.name} has packs of {packers}")
            broken = {
                "an id names one record": _with_wrong_ids(events),
                "records keep their order": _out_of_order(events, acknowledged),
            }
            if not reader.settings.keys() & {"group", "sync"}:  # these repeat jobs and batches
                broken["a record comes once"] = _repeated(events)
            for promise, words in broken.items():
                if (word := next(words, None)) is not None:
                    yield Finding(promise, f"{reader.name} at {word}")

    def summary(self) -> str:
        inside = sum(_resumes_inside(_records(each)) for each in self.subscribers[:3])
        return f"{len(self._acknowledged()):,} records; {inside} readers went on inside a pack"


WORKLOAD = Packs
