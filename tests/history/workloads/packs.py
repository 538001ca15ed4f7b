"""Packing producers beside a plain one, with subscribers and a group, in Python and in Node."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from pathlib import Path

from ..clients import program
from ..events import Event, Finding, of_kind
from .messages import Messages

TOPIC = "/history/1/packs"
PYTHON = program("packer")
NODE = ("node", str(Path(__file__).parents[1] / "programs" / "packer.mjs"))


def _words(events: Sequence[Event], kind: str) -> set[str]:
    return {word for each in of_kind(events, kind) for word in each["words"]}


class Packs(Messages):
    """A record is ``writer.run.number``. The common faults kill writers and readers."""

    topics = (TOPIC,)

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

    def _acknowledged(self) -> set[str]:
        return _words([x for each in self.publishers for x in each.events()], "acknowledged")

    def findings(self) -> list[Finding]:
        words = self._acknowledged()
        return [
            Finding("every record arrives", f"{reader.name} lacks {len(lost)}, such as {min(lost)}")
            for reader in self.subscribers
            if (lost := words - _words(reader.events(), "records"))
        ]

    def verdicts(self, history: Sequence[Event]) -> Iterator[Finding]:  # noqa: ARG002
        acknowledged = self._acknowledged()
        for reader in self.subscribers:
            newest, seen = dict[str, int](), set()
            for event in of_kind(reader.events(), "records"):
                in_pack = dict[str, int]()
                for word in (x for x in event["words"] if x in acknowledged and x not in seen):
                    source, _, number = word.rpartition(".")
                    # A late pack follows later ones, but has its own records in order.
                    last = in_pack if event["late"] else newest
                    if int(number) < last.get(source, 0):
                        yield Finding("records keep their order", f"{reader.name} at {word}")
                        return
                    last[source] = int(number)
                    seen.add(word)

    def summary(self) -> str:
        delivered = of_kind(self.subscribers[0].events(), "records")
        return f"{len(self._acknowledged()):,} records, {len(delivered):,} messages"


WORKLOAD = Packs
