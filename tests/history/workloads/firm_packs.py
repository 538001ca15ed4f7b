"""Three firms whose senders pack unasked, and erasures while partners are away. It runs alone.

The shipper has relays 1 and 2, and erases. The carrier has relay 3, and the newcomer relay 4.
"""

import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager

from luxrelay.bus.records.pack import record_id
from luxrelay.bus.records.stored_records import rows_by_index

from ..clients import Client, program
from ..events import Event, Finding, of_kind
from ..faults import bring_back
from ..firms import FirmRelay
from ..relays import wait_for
from ..workload import Fault, Run, Workload
from .consortium import Network

TOPIC = "/freight/1/scans"
PARTNERS = 2, 3
AWAY_S = 3


class ThreeFirms(Network):
    def start(self, *relays: FirmRelay) -> None:
        super().start(*relays or self.relays)


def _word(payload: bytes) -> str:
    return payload.decode().strip()


def _words_at(relay: FirmRelay) -> set[str]:
    with relay.application() as client:
        words, cursor = set[str](), None
        while True:
            page = client.history(TOPIC, 10_000, cursor)
            words.update(_word(each.payload) for each in page.messages)
            if not (cursor := page.cursor):
                return words


class FirmPacks(Workload):
    """A record is ``writer.run.number``, and has two receipts of the shipper."""

    network = ThreeFirms
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.relays = run.cluster.relays
        run.cluster.steward("add", "newcomer", self.relays[3].address)
        self.erased: set[str] = set()

    def start(self) -> None:
        add = self.run.add_client
        self.packer = add("packer", program("packer"), 0, topic=TOPIC, pack=None)
        self.readers = [
            add("carrier-reader", program("packer"), 2, topic=TOPIC),
            add("newcomer-worker", program("packer"), 3, topic=TOPIC, group="scans", ordered=False),
        ]
        self._next_pack()

    def faults(self) -> Mapping[str, Fault]:
        return {
            "kill": lambda run: self._pause([run.rng.randrange(len(self.relays))]),
            "wipe-partner": lambda _: self._pause([2], wipe=True),
            "erase-while-one-is-away": lambda run: self._erase([run.rng.choice(PARTNERS)]),
            "erase-while-both-are-away": lambda _: self._erase(PARTNERS),
        }

    @contextmanager
    def _away(self, sites: Sequence[int], *, wipe: bool = False) -> Iterator[None]:
        relays = [self.relays[each] for each in sites]
        with self.run.outage(each for each in self.run.clients if each.site in sites):
            for relay in relays:
                self.run.note("wipe" if wipe else "kill", relay=relay.name)
                relay.end()
                if wipe:
                    relay.wipe()
            yield
            for relay in relays:
                bring_back(self.run, relay)

    def _pause(self, sites: Sequence[int], *, wipe: bool = False) -> None:
        with self._away(sites, wipe=wipe):
            time.sleep(AWAY_S)

    def _next_pack(self) -> tuple[bytes, Mapping[int, tuple[bytes, bytes]]]:
        """Return the id and the records of a pack that is signed from now on."""
        since_ms, found = time.time_ns() // 1_000_000, []

        def look() -> bool:
            for each in self.relays[0].messages(TOPIC):
                if each.header.timestamp > since_ms:
                    rows = rows_by_index(each.header, each.blob, each.excerpt)
                    found.extend([(each.header.content_id, rows)] * (len(rows) > 2))
            return bool(found)

        wait_for(look, "a pack that nobody has asked for", every_s=1)
        return found[0]

    def _erase(self, away: Sequence[int]) -> None:
        with self._away(away):
            pack_id, rows = self._next_pack()
            index = self.run.rng.choice(sorted(rows))
            self.erased.add(word := _word(rows[index][0]))
            self.run.note("erase", relay=self.relays[0].name, word=word)
            words = "--message", record_id(pack_id, index).hex()
            wait_for(lambda: not self.relays[0].erase(*words).returncode, "the confirmation")

    def stop(self) -> None:
        self.packer.ask_to_stop()
        wait_for(lambda: not self.packer.runs, "the packer's end")

    def _acknowledged(self) -> set[str]:
        return {word for x in of_kind(self.packer.events(), "acknowledged") for word in x["words"]}

    def _read_by(self, reader: Client) -> set[str]:
        return {each["word"] for each in of_kind(reader.events(), "record")}

    def findings(self) -> list[Finding]:
        due = self._acknowledged() - self.erased
        stored = {each.name: _words_at(each) for each in self.relays}
        first, second, carrier, newcomer = stored.values()
        had = stored | {each.name: self._read_by(each) for each in self.readers}
        broken = [
            *(("the rest of a pack reaches every firm", x, due - y) for x, y in had.items()),
            ("an erased record stays away", "the shipper", (first | second) & self.erased),
            ("the whole pack replaces an excerpt", "the partners", carrier ^ newcomer),
        ]
        return [
            Finding(promise, f"{who}: {len(words)} records, such as {min(words)}")
            for promise, who, words in broken
            if words
        ]

    def verdicts(self, _: Sequence[Event]) -> Iterator[Finding]:
        for reader in self.readers:
            if not any(each["pack"] for each in of_kind(reader.events(), "record")):
                yield Finding("a shared topic packs by default", f"{reader.name} has no pack")

    def summary(self) -> str:
        unseen = len(self.erased - self._read_by(self.readers[0]))
        erased = f"{len(self.erased)} erased, of which the carrier's reader never had {unseen}"
        return f"{len(self._acknowledged()):,} records; {erased}"


WORKLOAD = FirmPacks
