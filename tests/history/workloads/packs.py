"""Packing producers beside a plain one, subscribers and an ordered group, in Python and Node."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping, Sequence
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


def _words(events: Sequence[Event], kind: str) -> set[str]:
    return {word for each in of_kind(events, kind) for word in each["words"]}


class Packs(Messages):
    """A record is ``writer.run.number``. Every client is killed at work, at least once."""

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
            "kill-writers": lambda _: self._kill(self.publishers, "sending"),
            "kill-readers": lambda _: self._kill(self.subscribers, "records"),
        }

    def _kill(self, clients: Sequence[Client], kind: str) -> None:
        """Kill each just after its next event of a kind, when it is most likely to lose work."""
        for client in clients:
            now = time.monotonic()

            def is_at_work(client=client, now=now) -> bool:
                return any(each.at > now for each in of_kind(client.events(last_run=True), kind))

            wait_for(is_at_work, f"{client.name} at work", every_s=0.01)
            time.sleep(self.run.rng.uniform(0, 0.03))
            restart_client(self.run, client, client.site)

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
            newest, seen, events = dict[str, int](), set(), of_kind(reader.events(), "records")
            packers = {x["words"][0].partition(".")[0] for x in events if len(x["words"]) > 1}
            if packers != {each.name for each in self.publishers if each.settings["pack"]}:
                yield Finding("who asks for it packs", f"{reader.name} has packs of {packers}")
            for event in events:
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
