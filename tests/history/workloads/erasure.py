"""An operator erases messages, senders, topics and dead letters while relays fail."""

from __future__ import annotations

import shutil
from contextlib import suppress

from luxrelay import Client, connect
from luxrelay.bus.seq_ranges import minus
from luxrelay.client import Gap, Withheld

from ..events import Finding
from ..faults import FAULTS, bring_back
from ..relays import Relay, wait_for
from ..workload import Run
from .messages import Messages

ROOM, PURGED, JOBS = (f"/history/1/{name}" for name in ("moderated", "purged", "private-jobs"))
LETTERS = f"{JOBS}/dead-letters"
_SIZES = 0, 6_000, 70_000
_WAIT_S = 20


class Erasure(Messages):
    """The clients of `messages` run meanwhile, and keep all their promises."""

    topics = (*Messages.topics, ROOM, PURGED, JOBS, LETTERS)
    common_faults = False
    """Each of them comes with an order instead."""

    def start(self) -> None:
        self.erased: list[bytes] = []
        self.kept: set[bytes] = set()
        self.orders = 0
        super().start()

    def faults(self):
        common = {name: each for name, each in FAULTS.items() if name != "lost-files"}
        own = {f"erase-{name}": self._during(fault) for name, fault in common.items()}
        return own | {"erase-away": self._while_away, "erase-backup": self._before_a_restore}

    def _during(self, fault):
        def erase(run: Run) -> None:
            self._order(words := self._publish_secret(), run.rng.choice(run.cluster.relays))
            fault(run)
            self._until_confirmed(words)

        return erase

    def _while_away(self, run: Run, *, restored: bool = False) -> None:
        words, (away, other) = self._publish_secret(), run.rng.sample(run.cluster.relays, 2)
        run.note("kill", relay=away.name)
        away.end()
        backup = away.data.with_name("backup")
        if restored:
            shutil.copytree(away.data, backup)
            bring_back(run, away)
            self._until_confirmed(words)
            away.end()
            away.wipe()
            backup.rename(away.data)
        else:
            self._order(words, other)
        bring_back(run, away)
        # No new order: the relay has to learn of the one that it has missed.
        wait_for(lambda: self._erase(other, "--wait-s", _WAIT_S), "the confirmation of all")

    def _before_a_restore(self, run: Run) -> None:
        self._while_away(run, restored=True)

    def _client(self, *sites: int, **options) -> Client:
        cluster = self.run.cluster
        relays = [cluster.relays[site].gateway for site in sites or range(3)]
        return Client(connect(relays, cluster.token, timeout_s=60), **options)

    def _publish_secret(self) -> tuple[str, str]:
        """Return the arguments that erase it."""
        rng, kind = self.run.rng, ("message", "sender", "topic", "job")[len(self.erased) % 4]
        self.erased.append(secret := rng.randbytes(48))
        topic = {"topic": PURGED, "job": JOBS}.get(kind, ROOM)
        payload = secret + rng.randbytes(rng.choice(_SIZES))
        with self._client(replicas=2) as client:
            neighbours = [rng.randbytes(16) for _ in range(rng.randint(1, 2) * (kind == "message"))]
            self.kept.update(neighbours)
            payloads = [*neighbours[:1], payload, *neighbours[1:]]
            receipt = [client.publish(topic, each) for each in payloads][payloads.index(payload)]
            if kind == "job":
                with client.subscribe(JOBS, group="rejecting") as jobs:
                    jobs.receive(60).reject("it is private")
                    wait_for(lambda: list(client.history(LETTERS)), "a dead letter")
            named = {"sender": ("--sender", client.sender), "topic": ("--topic", PURGED)}
        return named.get(kind, ("--message", receipt.content_id.hex()))

    def _erase(self, relay: Relay, *words: object) -> bool:
        for each in self.run.cluster.relays:  # as the command says
            shutil.rmtree(each.data / "store.damaged", ignore_errors=True)
        key = relay.folder.with_name("erase.key")
        return not relay.command("node", "erase", "--key", key, "--yes", *words).returncode

    def _order(self, words: tuple[str, str], relay: Relay, wait_s: int = 0) -> bool:
        self.run.note("erase", relay=relay.name, what=" ".join(words))
        self.orders += 1
        return self._erase(relay, *words, "--wait-s", wait_s)

    def _until_confirmed(self, words: tuple[str, str]) -> None:
        """Give the order again, since the only relay that had it may have lost its disk."""
        relay = self.run.rng.choice(self.run.cluster.relays)
        wait_for(lambda: self._order(words, relay, _WAIT_S), "the confirmation of all")

    def findings(self) -> list[Finding]:
        found = super().findings()
        for site, relay in enumerate(self.run.cluster.relays):
            if files := self._files_with_secrets(relay):
                found.append(Finding("no file has an erased payload", f"{relay.name}: {files}"))
            if warnings := [x for x in relay.health()[1] if x["check"] == "refill"]:
                found.append(Finding("no relay waits for erased messages", f"{warnings}"))
            found += self._read(site)
        return found + self._read(0, 1, 2)

    def _files_with_secrets(self, relay: Relay) -> list[str]:
        found = []
        for path in relay.data.rglob("*"):
            with suppress(FileNotFoundError, IsADirectoryError):
                content = path.read_bytes()
                found += [path.name] * any(each in content for each in self.erased)
        return found

    def _read(self, *sites: int) -> list[Finding]:
        payloads, events = [], []
        with (
            self._client(*sites) as client,
            client.subscribe([ROOM, PURGED, JOBS, LETTERS], on_event=events.append) as reader,
        ):
            while (message := reader.receive(2)) is not None:
                payloads.append(message.payload)
        broken = {
            "a new reader gets nothing erased": len(set(payloads) - self.kept),
            "a new reader gets everything else": len(self.kept - set(payloads)),
            "the gaps of erased messages are final, and blame no relay": [
                each
                for each in events
                if isinstance(each, Withheld)
                or (isinstance(each, Gap) and not (each.erased or self._is_unknown(each, sites)))
            ],
        }
        return [Finding(x, f"at sites {sites}: {what}") for x, what in broken.items() if what]

    def _is_unknown(self, gap: Gap, sites: tuple[int, ...]) -> bool:
        """Return whether a gap is open because a relay has never had the erased end of its lane.

        A reader cannot tell that relay from one that lags behind two liars, so it keeps asking.
        """
        cluster, heads = self.run.cluster, []
        for site in sites:
            with connect(cluster.relays[site].gateway, cluster.token).client() as relay:
                heads.append(relay.head(gap.namespace_id))
        knowing = [each for each in heads if each.latest_seq >= gap.first]
        is_erased = all(not minus([(gap.first, gap.last)], each.erased) for each in knowing)
        return gap.reason == "unanswered" and 0 < len(knowing) < len(heads) and is_erased

    def summary(self) -> str:
        return f"{len(self.erased)} secrets erased by {self.orders} orders, {super().summary()}"


WORKLOAD = Erasure
