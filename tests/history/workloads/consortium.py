"""Firms on one roster, one of them lying, while members join and are removed. It runs alone.

The shipper has the cluster of relays 1 and 2 and the private topics, the carrier has relay 3, and
relay 4 joins later. The liar and a peer outside the roster record all that they can obtain.
"""

import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from itertools import islice
from pathlib import Path

from mock_partner import MockPartner, peer_of
from partner_lies import FLOODS, Message, new_sender, now_ms
from partner_questions import Target, ask_everything
from traces import Traces

from luxrelay.bus import topic_namespace
from luxrelay.keyfile import create_key_file

from .. import progress, promises
from ..clients import Client, program
from ..events import Event, Finding, of_kind
from ..faults import bring_back
from ..firms import SHARED, FirmRelay, Firms, allowing
from ..links import Link
from ..lying_firm import CONTRACTS, FORBIDDEN, MINUTES, ORDERS, LyingFirm
from ..open_network import Announced, links_between
from ..relays import wait_for
from ..stored import stored_at
from ..workload import Run, Workload

SCANS, MODERATED, FLOODED = (f"/freight/1/{x}" for x in ("scans", "moderated", "flooded"))
PRIVATE = MINUTES, f"{MINUTES}/dead-letters", f"{ORDERS}/dead-letters"
SHIPPER, CARRIER, NEWCOMER = (0, 1), (2,), (3,)
"""The sites of each firm."""
SIZES = [(20, 85), (6_000, 10), (70_000, 4), (600_000, 1)]
AWAY_S = 6


class Network(Firms):
    """It stands in for `Cluster`. A site's clients know the relays of its own firm alone."""

    def __init__(
        self, folder: Path, *_: object, written_by: Path | None = None, **__: object
    ) -> None:
        self._announced: list[Announced] = []
        super().__init__(folder, front=self._announce, written_by=written_by)
        self.variables: dict[str, str] = {}
        self.found("shipper", 2, private=["/internal/**"])
        self.found("carrier", share=(SHARED, "/internal/**"))
        self.found("newcomer", listed=False)
        for number, relay in enumerate(self.relays, 1):
            relay.name = f"relay-{number}"

    def _announce(self, port: int) -> int:
        self._announced.append(Announced(port, self.relays, 4))
        return self._announced[-1].port

    def gateways(self, site: int) -> list[str]:
        sites = (site, 1 - site) if site in SHIPPER else (site,)
        return [self.relays[each].gateway for each in sites]

    def site_of(self, address: str) -> int | None:
        return next((n for n, x in enumerate(self.relays) if address.endswith(x.gateway)), None)

    def links_between(self, sites: Sequence[int]) -> list[Link]:
        return links_between(self._announced, sites)

    def start(self, *relays: FirmRelay) -> None:
        super().start(*relays or self.relays[:3])

    def close(self) -> None:
        super().close()
        for link in (x for each in self._announced for x in (each, *each.ways)):
            link.close()


class Consortium(Workload):
    """Writers ask for two receipts of the first three relays, so one lost disk loses nothing."""

    network = Network
    common_faults = False
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self.firms, self.relays = run.cluster, run.cluster.relays
        self.owner, self.notary = new_sender(), new_sender()
        self.policy = allowing(CONTRACTS, self.owner, self.notary)
        for relay in self.relays:
            relay.carry(CONTRACTS, self.policy)
        self.liar = LyingFirm(self.relays, run.seed, lambda: self.policy)
        self.outsider = MockPartner(2)
        self.firms.steward("add", "liar", self.liar.mock.address)
        self.private, self.shared = Traces(), Traces()
        self.members, self.readers = self.relays[:3], list[Client]()
        self._found: list[Finding] = []

    def start(self) -> None:
        add, trusted = self.run.add_client, [each.peer_id for each in self.members]
        for site in (1, 2):
            self._add_reader(site)
        (home := self.run.folder / "notary").mkdir()
        create_key_file(home / "key.pem", self.notary)
        options = {"sizes": SIZES, "options": {"replicas": 2, "trusted_relays": trusted}}
        self.writers = [
            add("shipper", program("firm"), 0, topic=ORDERS, **options),
            add("carrier", program("firm"), 2, topic=ORDERS, **options),
            add("notary", program("firm"), 2, topic=CONTRACTS, **options),
        ]
        self.clerk = add("clerk", program("firm"), 1, topic=MINUTES, sizes=SIZES)
        self.packer = add("packer", program("packer"), 0, topic=SCANS, pack=True)
        self.unpacker = add("unpacker", program("packer"), 2, topic=SCANS)
        for name, site, topic in (("minutes", 0, MINUTES), ("orders", 2, ORDERS)):
            self.private.add("group", group := f"{name}-{self.run.rng.randbytes(6).hex()}")
            rules = {"group": group, "ordered": False, "max_attempts": 1, "failing_percent": 10}
            add(f"{name}-worker", program("worker"), site, topic=topic, **rules)
        self.private.add("job", "this job always fails")
        for mock in (self.liar.mock, self.outsider):
            mock.guesses = PRIVATE
        self.liar.start()
        for relay in self.relays:
            self.outsider.visit(relay.direct, AWAY_S)
        wait_for(
            lambda: all(of_kind(x.events(), "acknowledged") for x in self._all_writers()),
            "the first receipts",
        )

    def _all_writers(self) -> list[Client]:
        return [*self.writers, self.clerk, self.packer]

    def _add_reader(self, site: int) -> None:
        pattern = {"topic": [ORDERS, CONTRACTS], "beside": True}
        reader = self.run.add_client(f"reader-{site + 1}", program("subscriber"), site, **pattern)
        self.readers.append(reader)
        wait_for(reader.events, f"the start of {reader.name}")
        reader.outages[-1].ended = time.monotonic()

    def _at(self, sites: Sequence[int]) -> list[Client]:
        return [each for each in self.run.clients if each.site in sites]

    def faults(self):
        def then_level(fault):
            return lambda run: (fault(), run.wait_for_progress())

        faults = {
            "kill": lambda: self._last(self._killed()),
            "wipe-in-cluster": lambda: self._last(self._killed(SHIPPER, wipe=True)),
            "wipe-lone": lambda: self._last(self._killed(CARRIER, wipe=True)),
            "cut": lambda: self._last(self._cut()),
            "join": self._join,
            "remove-liar": self._remove_liar,
            "remove-honest": self._remove_newcomer,
            "policy": self._new_policy,
            "erase": self._erase,
            "flood": self._flood,
            "stall": self._stall,
            "questions": self._ask,
        }
        return {name: then_level(fault) for name, fault in faults.items()}

    def _last(self, fault) -> None:
        with fault:
            time.sleep(AWAY_S)

    @contextmanager
    def _killed(self, sites: Sequence[int] = SHIPPER + CARRIER, *, wipe: bool = False):
        """Yield the relays that are left."""
        relay = self.relays[site := self.run.rng.choice(sites)]
        with self.run.outage(self._at(CARRIER) if site in CARRIER else ()):
            self.run.note("wipe" if wipe else "kill", relay=relay.name)
            relay.end()
            if wipe:
                relay.wipe()
            yield [each for each in self.relays[:3] if each is not relay]
            bring_back(self.run, relay)

    @contextmanager
    def _cut(self):
        """Cut off a firm from the other honest ones; yield the relays of one side."""
        sites = self.run.rng.choice((SHIPPER, CARRIER))
        links, silently = self.firms.links_between(sites), self.run.rng.random() < 0.5
        # The carrier's second receipt can only come from the shipper.
        with self.run.outage(self._at(sites + CARRIER)):
            self.run.note("cut", sites=[each + 1 for each in sites], silently=silently)
            for link in links:
                link.cut(silently=silently)
            yield [self.relays[each] for each in sites]
            self.run.note("heal")
            for link in links:
                link.heal()

    def _some_fault(self):
        return self.run.rng.choice((self._killed, self._cut))()

    def _change_roster(self, *words: str) -> dict[FirmRelay, int]:
        """Give one relay a new version during a fault; return by when each member had it."""
        self.run.note("roster", change=" ".join(words[:2]))
        self.firms.steward(*words)
        with self._some_fault() as reached:
            self.firms.hand_to(first := self.run.rng.choice(reached))
            self.firms.wait_for_version(first)
            times = {first: now_ms()}
            time.sleep(AWAY_S / 2)
        for relay in self.members:
            self.firms.wait_for_version(relay)
            times.setdefault(relay, now_ms())
        return times

    def _join(self) -> None:
        """A relay that is a member already leaves first, and returns with an empty disk."""
        relay = self.relays[3]
        if relay in self.members:
            self._remove_newcomer(wipe=True)
            return
        self._admit(relay)
        self._add_reader(3)

    def _admit(self, relay: FirmRelay) -> None:
        self._change_roster("add", "newcomer", relay.address)
        self.firms.hand_to(relay)  # a relay that is not listed has no peer to learn it from
        if not relay.runs:
            self.firms.start(relay)
        self.firms.wait_for_version(relay)
        self.members.append(relay)

    def _remove_newcomer(self, *, wipe: bool = False) -> None:
        if (relay := self.relays[3]) not in self.members:
            self._join()
        with self.run.outage(self._at(NEWCOMER)):
            self.members.remove(relay)
            since_ms = max(self._change_roster("remove", "newcomer").values())
            time.sleep(AWAY_S)
            dates = (x.header.timestamp for x in relay.messages(CONTRACTS))
            self._check_nothing_new(relay.name, sum(each > since_ms for each in dates))
            if wipe:
                relay.end()
                relay.wipe()
            self._admit(relay)

    def _remove_liar(self) -> None:
        mock, before = self.liar.mock, len(self.liar.mock.received)
        since_ms = {peer_of(k.direct): v for k, v in self._change_roster("remove", "liar").items()}
        time.sleep(AWAY_S)
        got = (x for x in mock.received[before:] if x.topic == CONTRACTS.encode())
        self._check_nothing_new("the liar", sum(x.header.timestamp > since_ms[x.peer] for x in got))
        self._change_roster("add", "liar", mock.address)

    def _check_nothing_new(self, who: str, count: int) -> None:
        if count:
            what = f"{who} got {count} messages that were signed after the version had arrived"
            self._found.append(Finding("a removed member gets nothing new", what))

    def _new_policy(self) -> None:
        """Messages that name the new version reach the other firms before or after it."""
        version = self.policy.policy.version + 1
        self.policy = allowing(CONTRACTS, self.owner, self.notary, new_sender(), version=version)
        with self._some_fault() as reached, self.run.rng.choice(reached).client() as client:
            self.run.note("policy", version=version)
            client.publish_policy(self.policy.namespace_id, [self.policy.encode()])
            time.sleep(AWAY_S)

    def _erase(self) -> None:
        """The shipper erases; the other firms keep the message, and offer it again."""
        secret, (first, _, carrier, _) = self.run.rng.randbytes(48), self.relays
        with carrier.application() as client:
            client.publish(MODERATED, secret)
        wait_for(lambda: secret in first.payloads(MODERATED), "the secret's arrival")
        header = next(x.header for x in first.messages(MODERATED) if x.payload == secret)
        self.run.note("erase", relay=first.name)
        words = "--message", header.content_id.hex()
        wait_for(lambda: not first.erase(*words).returncode, "the cluster's confirmation")
        self.liar.erased.append(Message(MODERATED, header, secret))
        self._last(self._killed(SHIPPER, wipe=True))
        if secret not in carrier.payloads(MODERATED):
            self._found.append(Finding("an erasure stays within its firm", carrier.name))

    def _flood(self) -> None:
        for name in self.run.rng.sample(sorted(FLOODS), 3):
            relay = self.run.rng.choice(self.members)
            self.run.note("flood", of=name, to=relay.name)
            frames = islice(FLOODS[name](FLOODED), 10 if name.startswith("many") else None)
            with self.liar.mock.flooding(relay.direct, frames):
                time.sleep(AWAY_S / 2)

    def _stall(self) -> None:
        self.liar.mock.reads = False
        self._last(self._some_fault())
        self.liar.mock.reads = True

    def _ask(self) -> None:
        relay = self.relays[self.run.rng.choice(SHIPPER)]
        targets = [
            Target(topic, max(messages, key=lambda each: each.header.blob_len).header)
            for topic in PRIVATE
            if (messages := relay.messages(topic))
        ]
        for mock in (self.liar.mock, self.outsider):
            ask_everything(mock, relay.direct, targets)

    def stop(self) -> None:
        if self.relays[3] not in self.members:
            self._join()
        self.liar.stop()
        for each in self._all_writers():
            each.ask_to_stop()
        wait_for(lambda: not any(x.runs for x in self._all_writers()), "the writers' end")
        self._note_traces()

    def _note_traces(self) -> None:
        for topic in (*PRIVATE, ORDERS):
            traces = self.shared if topic == ORDERS else self.private
            traces.add_topic(topic)
            for each in (x for relay in self.relays[:3] for x in relay.messages(topic)):
                if topic == PRIVATE[-1]:  # such a letter contains a shared message
                    traces.add("job", each.header.signature)
                elif topic == PRIVATE[1]:  # a relay's key signs it, and is no secret
                    traces.add("job", each.header.content_id)
                else:
                    traces.add_message(each.header, each.payload)

    def waits(self, history: Sequence[Event]) -> Iterator[progress.Wait]:
        names = [each.name for each in self.writers]
        for name in (*names, self.clerk.name):
            yield from progress.answers(history, name, asked="sending")
        for reader in self.readers:
            for wait in progress.deliveries(history, names, reader.name):
                # An outage at either end excuses the wait.
                yield wait._replace(clients=(reader.name, wait.since.who))

    def findings(self) -> list[Finding]:
        stores = {each.name: stored_at(each, ORDERS, CONTRACTS) for each in self.relays}
        names = {"faults", *(each.name for each in (*self.writers, *self.readers))}
        self.history = [each for each in self.run.history() if each.who in names]
        found = promises.check(self.history, stores, [each.name for each in self.readers])
        return found + [Finding(*x) for x in self._broken(stores).items() if x[1]]

    def _broken(self, stores) -> dict[str, object]:
        shipper, others = self.relays[:2], self.relays[2:]
        stored = [x for each in shipper for x in stored_at(each, MINUTES).values()]
        stored += [x for each in stores.values() for x in each.values()]
        ends = {each.name: self._lane_ends(each) for each in self.relays}
        return {
            "honest firms have the same shared lanes": len(set(ends.values())) > 1
            and {name: len(each) for name, each in ends.items()},
            "every packed record arrives": len(
                self._records(self.packer, "acknowledged")
                - {each["word"] for each in of_kind(self.unpacker.events(), "record")}
            ),
            "no lie is stored": sum(x.word == FORBIDDEN.decode().strip() for x in stored),
            "an erased message stays away": [x.name for x in shipper if x.messages(MODERATED)],
            "a private topic stays within its firm": [
                x.name for x in others if x.messages(MINUTES)
            ],
        }

    def _lane_ends(self, relay: FirmRelay) -> frozenset:
        with relay.client() as client:
            heads = (x for each in (SCANS, FLOODED) for x in client.heads(topic_namespace(each)))
            return frozenset((each.namespace_id, each.contiguous_seq) for each in heads)

    def _records(self, client: Client, kind: str) -> set[str]:
        return {word for each in of_kind(client.events(), kind) for word in each["words"]}

    def verdicts(self, _: Sequence[Event]) -> Iterator[Finding]:
        yield from self._found
        recording = self.liar.mock.recording()
        if found := self.private.found_in(recording):
            yield Finding("the liar's recording has no trace of a private topic", f"{found}")
        if obtained := self.outsider.recording():
            yield Finding("a peer outside the roster obtains nothing", f"{sorted(obtained)}")
        if self.shared.kinds and "payload" not in self.shared.found_in(recording):
            yield Finding("the search finds the shared topic", "not in the liar's recording")

    def summary(self) -> str:
        recorded = sum(len(x) for each in self.liar.mock.recording().values() for x in each)
        return (
            f"{len(of_kind(self.history, 'acknowledged')):,} acknowledged, "
            f"{len(self._records(self.packer, 'acknowledged')):,} packed records, "
            f"{self.firms.version} versions of the roster, {self.liar.told.total():,} lies, "
            f"{recorded / 1e6:,.0f} MB recorded"
        )

    def close(self) -> None:
        self.liar.stop()
        self.liar.mock.close()
        self.outsider.close()


WORKLOAD = Consortium
