"""An operator changes topics and tokens while relays fail, are wiped and come back from backups."""

import json
import shutil
import time
import urllib.error
from collections.abc import Sequence
from dataclasses import dataclass

from forked import run_command

from luxrelay import Client, connect

from ..events import Event, Finding
from ..faults import FAULTS, bring_back
from ..relays import Relay, wait_for
from ..workload import Run
from .messages import Messages

_FAULTS = "kill", "pause", "wipe", "old-disk", "isolate"
_DAY_MS = 86_400_000
_SHORT_MS = 20_000
"""Shorter than a run, so that a relay which keeps it by mistake loses messages."""


@dataclass
class _Topic:
    name: str
    ttl_ms: int
    """Confirmed, or the longer of two that were set at once."""
    payloads: list[bytes]


class Changes(Messages):
    """The clients of `messages` run meanwhile, and keep all their promises."""

    common_faults = False
    """Each of them comes with a change instead."""
    meets_every_fault = True

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        self._folder = run.cluster.relays[0].folder.parent
        self._topics: list[_Topic] = []
        self._tokens: dict[str, bool] = {}
        """Whether each is valid."""
        self._early: list[Finding] = []
        self.changes = 0
        for relay in run.cluster.relays:
            relay.set("store", expire_interval_ms=1000)

    def faults(self):
        own = {f"change-{name}": self._before(FAULTS[name]) for name in _FAULTS}
        return own | {
            "change-away": self._while_away,
            "change-backup": self._before_a_restore,
            "change-rivals": self._at_both_sides,
        }

    def _before(self, fault):
        def change(run: Run) -> None:
            relay = run.rng.choice(run.cluster.relays)
            self._lengthen(self._create(relay), relay)
            self._admit(relay)
            fault(run)
            self._require_known()

        return change

    def _while_away(self, run: Run) -> None:
        """The relay returns with a retention that has run out meanwhile."""
        away, other = run.rng.sample(run.cluster.relays, 2)
        topic = self._create(away)
        self._lengthen(topic, other, killed=away)
        self._admit(other)
        time.sleep(_SHORT_MS / 1000)
        bring_back(run, away)
        self._require_known()

    def _before_a_restore(self, run: Run) -> None:
        away, other = run.rng.sample(run.cluster.relays, 2)
        topic, token = self._create(other), self._admit(other)
        run.note("kill", relay=away.name)
        away.end()
        shutil.copytree(away.data, backup := away.data.with_name("backup"))
        bring_back(run, away)
        self._lengthen(topic, away)
        wait_for(
            lambda: not other.command("node", "token", "revoke", token[4:12]).returncode,
            "a revocation",
        )
        self._tokens[token] = False
        run.note("kill", relay=away.name)
        away.end()
        away.wipe()
        backup.rename(away.data)
        bring_back(run, away)
        self._require_known()

    def _at_both_sides(self, run: Run) -> None:
        """One side of a partition shortens a retention that the other lengthens."""
        site = run.rng.randrange(3)
        sides = [run.cluster.relays[site], run.cluster.relays[site - 1]]
        run.rng.shuffle(sides)
        self._lengthen(topic := self._create(sides[0]), sides[0])
        wait_for(lambda: not self._differences(), "the agreement of all relays")
        run.note("cut", sites=[site + 1], silently=False)
        for link in (links := run.cluster.peer_links(site)):
            link.cut(silently=False)
        with run.outage(each for each in run.clients if each.site == site):
            topic.ttl_ms += _DAY_MS
            for relay, ttl_ms in zip(sides, (1000, topic.ttl_ms), strict=True):
                words = "topic", "set", topic.name, "--retention", f"{ttl_ms}ms", "--yes"
                done = self._change(relay, *words, "--wait-s", 2, key="erase.key")
                assert "in force at" in done.stdout, done.stderr
        run.note("heal")
        for link in links:
            link.heal()
        wait_for(lambda: not self._differences(), "the agreement of all relays")

    def _change(self, relay: Relay, *words: object, key: str = "operator.key"):
        self.run.note("change", relay=relay.name, what=" ".join(map(str, words[:5])))
        self.changes += 1
        at = "--gateway", relay.gateway, "--token-file", self._folder / "app.token"
        return run_command(*words, *at, "--key", self._folder / key)

    def _confirm(self, relay: Relay, *words: object) -> None:
        wait_for(lambda: not self._change(relay, *words).returncode, "the confirmation of a change")

    def _create(self, relay: Relay) -> _Topic:
        name = f"/history/1/changed-{len(self._topics)}"
        # Every other one by a pattern.
        subject = f"{name}/*" if len(self._topics) % 2 else name
        self._confirm(relay, "topic", "create", subject, "--retention", f"{_SHORT_MS}ms")
        self._topics.append(topic := _Topic(subject, _SHORT_MS, []))
        return topic

    def _lengthen(self, topic: _Topic, relay: Relay, killed: Relay | None = None) -> None:
        """Publish under the short retention, and keep what was still due when it was lengthened."""
        payloads, began = [self.run.rng.randbytes(16) for _ in range(3)], time.monotonic()
        with self._client(relay) as client:
            for each in payloads:
                client.publish(topic.name.replace("*", "a"), each)
        if killed is not None:
            self.run.note("kill", relay=killed.name)
            killed.end()
        topic.ttl_ms = self.run.rng.randint(1, 30) * _DAY_MS
        self._confirm(relay, "topic", "set", topic.name, "--retention", f"{topic.ttl_ms}ms")
        if 1000 * (time.monotonic() - began) < _SHORT_MS:
            topic.payloads += payloads

    def _admit(self, relay: Relay) -> str:
        words = "token", "new", "--scope", "read", f"colleague-{self.changes}"
        while (done := self._change(relay, *words)).returncode:
            assert done.stdout, done.stderr
        self._tokens[token := done.stdout.strip()] = True
        return token

    def _client(self, relay: Relay) -> Client:
        return Client(connect(relay.gateway, self.run.cluster.token, timeout_s=60), replicas=2)

    def _require_known(self) -> None:
        """A relay that is ready and takes a token has every confirmed change."""
        self._early += self._differences()

    def _differences(self) -> list[Finding]:
        found = []
        for relay in self.run.cluster.relays:
            wait_for(lambda: _admits(relay, relay.token), "a token's admission")  # noqa: B023
            described = {x["name"]: x for x in relay.get("/v1/cluster/topics")["topics"]}
            for topic in self._topics:
                settings = described.get(topic.name, {}).get("settings", {})
                if (ttl_ms := settings.get("ttl_ms", {}).get("value")) != topic.ttl_ms:
                    what = f"{relay.name}: {topic.name} has {ttl_ms}, not {topic.ttl_ms}"
                    found.append(Finding("every relay has a confirmed retention", what))
            found += [
                Finding("every relay takes exactly the valid tokens", f"{relay.name}: {token[:12]}")
                for token, is_valid in self._tokens.items()
                if _admits(relay, token) != is_valid
            ]
        return found

    def findings(self) -> list[Finding]:
        found = [*super().findings(), *self._differences()]
        views = {json.dumps(self._view(each), sort_keys=True) for each in self.run.cluster.relays}
        found += [Finding("all relays agree", " | ".join(views))] * (len(views) > 1)
        for relay in self.run.cluster.relays:
            with self._client(relay) as client:
                for topic in self._topics:
                    stored = {x.payload for x in client.history(topic.name.replace("*", "a"))}
                    if lost := set(topic.payloads) - stored:
                        what = f"{relay.name} lacks {len(lost)} of {topic.name}"
                        found.append(Finding("no message goes before its retention", what))
        return found

    def _view(self, relay: Relay) -> list:
        kept = "name", "settings", "latest", "conflicts", "changes"
        return [[x[name] for name in kept] for x in relay.get("/v1/cluster/topics")["topics"]]

    def verdicts(self, history: Sequence[Event]) -> list[Finding]:
        return [*super().verdicts(history), *self._early]

    def summary(self) -> str:
        kept = sum(len(each.payloads) for each in self._topics)
        return f"{self.changes} changes, {kept} messages kept by them, {super().summary()}"


def _admits(relay: Relay, token: str) -> bool:
    try:
        relay.get("/v1/directory", token)
    except urllib.error.HTTPError as error:
        error.close()
        return False
    return True


WORKLOAD = Changes
