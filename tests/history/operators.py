"""An operator and some senders, who draw commands and writes for four topics of their own."""

import json
import os
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import count, islice
from pathlib import Path
from random import Random
from typing import NamedTuple
from urllib.parse import quote

from forked import ForkedCommand, run_command

from luxrelay import Client, connect
from luxrelay.bus import SigningKey
from luxrelay.errors import PublishError
from luxrelay.keyfile import create_key_file

from .events import Finding
from .fates import SETTINGS, SHORT_MS, SMALL_BYTES, Fates, Record, covers
from .relays import PATIENCE_S, Relay, StuckError, wait_for
from .shared_clock import HOOK, Clock
from .workload import Run

_DAY_MS = 86_400_000
_SENDERS = "owner", "owner", "packer", "packer", "new", "new", "slow", "fast"
"""Only the owner has a key file, so each other one is a new sender each time."""
_SKEWS_MS = {"slow": -3_000, "fast": 3_000}
_FILLING = 13
"""So many tenths of the small quota are offered to a topic that is to be full."""
_KEYS = "a", "b"
_VALUES = {
    "ttl_ms": (SHORT_MS, 2 * _DAY_MS, 30 * _DAY_MS),
    "quota_bytes": (SMALL_BYTES, SMALL_BYTES, 64 * SMALL_BYTES),
    "when_full": ("refuse", "evict"),
    "keep_latest": (True, False),
}
_ANY_STEP = "write", "delete_key", "create", "delete", "erase", "outlast", *SETTINGS
_DETOUR = 0.2
"""How often one of `_ANY_STEP` comes before a step of a plot."""


class Plot(NamedTuple):
    """The kinds of an operator's steps; their subjects, values and senders are drawn.

    If the kinds were drawn evenly too, the few that matter to each other would rarely meet.
    """

    settings: Mapping[str, object]
    """Those with which its first topics are created."""
    before: Sequence[str]
    during: Sequence[str]
    after: Sequence[str]


_SHORT_TABLE = {"ttl_ms": SHORT_MS, "keep_latest": True}
PLOTS = {
    "deleted": Plot({}, ["write"], ["delete", "write"], ["create", "write"]),
    "guarded": Plot({"keep_latest": True}, ["guard", "ttl_ms"], ["delete", "write"], ["create"]),
    "expired": Plot(
        {"ttl_ms": SHORT_MS}, [], ["delete_key", "outlast", "write", "ttl_ms"], ["keep_latest"]
    ),
    "switched": Plot(_SHORT_TABLE, ["keep_latest"], ["delete_key", "outlast", "keep_latest"], []),
    "replaced": Plot(_SHORT_TABLE, ["write"], ["write", "delete_key", "outlast"], ["write"]),
    "erased": Plot({"keep_latest": True}, ["write"], ["erase", "write"], ["erase"]),
    "full": Plot(
        {"quota_bytes": SMALL_BYTES, "when_full": "evict"}, ["when_full"], ["fill"], ["ttl_ms"]
    ),
}


def now_ms() -> int:
    return time.time_ns() // 10**6


def described(relay: Relay, name: str) -> dict:
    (found,) = relay.get(f"/v1/cluster/topics?name={quote(name)}")["topics"]
    return found


def settings_at(relay: Relay, name: str) -> dict[str, object]:
    settings = described(relay, name)["settings"]
    return {each: settings[each]["value"] for each in SETTINGS}


def _options(values: Mapping[str, object]) -> Iterator[str]:
    for name, value in values.items():
        yield {
            "ttl_ms": f"--retention={value}ms",
            "quota_bytes": f"--quota={value}B",
            "when_full": f"--when-full={value}",
            "keep_latest": "--keep-latest" if value else "--no-keep-latest",
        }[name]


class Operator:
    """Each step ends before the next begins, so that `fates` knows their order."""

    def __init__(self, run: Run, number: int, plot: str, defaults: Mapping[str, object]) -> None:
        self._run, self.plot, self._rng = run, PLOTS[plot], Random(run.rng.random())
        self._relay_rng = Random(self._rng.random())
        """Apart, so that a repeated command does not change the later steps."""
        self.name = f"{plot}-{number}"
        root = f"/{self.name}"
        self._wide, self._narrow = f"{root}/**", f"{root}/near/**"
        self._lone = f"/lone/{self.name}"
        topics = f"{root}/near/one", f"{root}/near/two", f"{root}/far", self._lone
        self._changed: set[str] = set()
        """The topics and patterns that its commands have named."""
        self._focus = self._rng.choice(topics)
        self.fates = Fates(topics, defaults)
        self.relays: Sequence[Relay] = run.cluster.relays
        """Those that it can reach."""
        self.found: list[Finding] = []
        self.steps = 0
        self._is_waiting = False
        """A change waits for a relay. Another command could withdraw it, so none is drawn."""
        self._has_policy = self._refuses_strangers = False
        """Whether `_focus` has been given a policy that admits only `_owner`, and must keep it."""
        self._names = (f"{self.name}.{each}" for each in count())
        self._cluster_folder = run.cluster.relays[0].folder.parent
        (folder := run.folder / self.name).mkdir()
        self._folder, self._owner = folder, folder / "owner.pem"
        create_key_file(self._owner, key := SigningKey.generate())
        self._owner_field = key.public_field.hex()

    # What the workload calls.

    def begin(self) -> None:
        """Create its topics, and take the steps before the fault."""
        first = self._lone if self._focus == self._lone else self._wide
        self._change("create", first, self.plot.settings)
        self.take(self.plot.before)

    def take(self, steps: Sequence[str]) -> None:
        for step in steps:
            if self._rng.random() < _DETOUR:
                self._step(self._rng.choice(_ANY_STEP))
            self._step(step)

    def write_through(self, relay: Relay) -> None:
        """Give each key a value that this relay is sure to have."""
        self._send(self._focus, [(key, False) for key in _KEYS], relay=relay)

    def await_changes(self) -> None:
        """Wait until its relays have the same changes, and check the settings if none waits."""

        def views() -> set[tuple]:
            subjects = ([described(x, name) for name in self._changed] for x in self.relays)
            changes = ((x for each in own for x in each["changes"]) for own in subjects)
            return {tuple(sorted((x["id"], x["waits"]) for x in each)) for each in changes}

        def agree() -> bool:
            first, *others = views()
            self._is_waiting = any(waits for _, waits in first)
            return not others and not (self._is_waiting and self._reaches_all)

        wait_for(agree, f"the agreement on the changes of {self.name}", every_s=0.3)
        if not self._is_waiting:
            self.fates.end_change(now_ms())
            self._check_settings()

    # The steps.

    def _step(self, kind: str) -> None:
        if kind in SETTINGS:
            self._set(kind)
        else:
            getattr(self, f"_{kind}")()

    def _relay(self) -> Relay:
        return self._relay_rng.choice(self.relays)

    def _topic(self) -> str:
        return self._focus if self._rng.random() < 0.9 else self._rng.choice(self.fates.topics)

    def _subject(self) -> str:
        topic = self._topic()
        patterns = [each for each in (self._wide, self._narrow) if covers(each, topic)]
        return self._rng.choice([topic, topic, *patterns, *patterns[1:]])

    def _create(self) -> None:
        if (subject := self._subject()) not in self.fates.created:
            named = self._rng.sample(SETTINGS, self._rng.randint(0, 2))
            self._change("create", subject, {x: self._rng.choice(_VALUES[x]) for x in named})

    def _set(self, setting: str) -> None:
        subject = self._subject()
        present = self.fates.settings(subject)[setting]
        value = self._rng.choice([each for each in _VALUES[setting] if each != present])
        self._change("set" if self._exists(subject) else "create", subject, {setting: value})

    def _delete(self) -> None:
        subject = self._subject()
        if self._exists(subject := subject if self._exists(subject) else self._focus):
            self._change("delete", subject, {})

    def _exists(self, subject: str) -> bool:
        is_pattern = subject.endswith("**")
        return subject in self.fates.created if is_pattern else self.fates.is_carried(subject)

    def _write(self) -> None:
        keys = self._rng.sample([*_KEYS, None], self._rng.randint(1, 3))
        self._send(self._topic(), [(key, False) for key in keys])

    def _delete_key(self) -> None:
        self._send(self._topic(), [(self._rng.choice(_KEYS), True)])

    def _outlast(self) -> None:
        """If its main topic has the short retention, wait until the relays have emptied it."""

        def is_empty() -> bool:
            listed = (x for relay in self.relays for x in relay.get("/v1/directory")["topics"])
            return not any(each["messages"] for each in listed if each["topic"] == self._focus)

        if self.fates.settings(self._focus)["ttl_ms"] == SHORT_MS and not self._is_waiting:
            self._note("outlast")
            wait_for(is_empty, f"the expiry of {self._focus}", every_s=1)

    def _erase(self) -> None:
        topic, key = self._topic(), self._rng.choice(_KEYS)
        if not self.fates.is_carried(topic):
            return
        relay = self._relay()
        words = "node", "erase", "--topic", topic, "--record-key", key, "--allow-unmatched"
        signing = "--key", self._cluster_folder / "erase.key", "--yes", "--wait-s", self._wait_s
        for _ in range(self._times()):
            done = run_command(*words, *signing, "--config", relay.config, timeout=PATIENCE_S)
            self._note("erase", topic=topic, key=key, relay=relay.name, code=done.returncode)
            # With a relay away it exits with 1, but has given the order if it names that relay.
            is_given = not done.returncode or "not connected" in done.stdout + done.stderr
            self.fates.erase(topic, key, is_certain=is_given)

    def _fill(self) -> None:
        """Offer a topic more than its quota."""
        topic = self._topic()
        if not self._takes_writes(topic) or self._is_waiting:
            return
        if self.fates.settings(topic)["quota_bytes"] != SMALL_BYTES:
            return
        self._note("fill", topic=topic)
        self.fates.is_full = True
        with suppress(PublishError), self._client(self._relay()) as client:
            for name in islice(self._names, _FILLING):
                payload = f"{name} ".encode() + Random(name).randbytes(SMALL_BYTES // 10)
                began_ms, has_receipt = now_ms(), False
                try:
                    has_receipt = client.publish(topic, payload, timeout_s=5).stored
                except PublishError as error:
                    if "is full" in str(error):  # any other is a slow machine's timeout
                        raise
                finally:
                    record = Record(name, topic, None, False, (began_ms, now_ms()))
                    self.fates.write(record, has_receipt=has_receipt)

    # Commands.

    @property
    def _reaches_all(self) -> bool:
        return len(self.relays) == len(self._run.cluster.relays)

    @property
    def _wait_s(self) -> int:
        return 60 if self._reaches_all else 3

    def _times(self) -> int:
        return 2 if self._rng.random() < 0.25 else 1

    def _note(self, kind: str, **fields: object) -> None:
        self.steps += 1
        self._run.note(kind, by=self.name, **fields)

    def _at(self, relay: Relay) -> tuple[object, ...]:
        return "--gateway", relay.gateway, "--token-file", self._cluster_folder / "app.token"

    def _confirm(self, *words: object) -> str:
        """Run a command, and again while it is unconfirmed; return why it has failed."""
        for _ in range(4):
            relay = self._relay()
            signing = "--key", self._cluster_folder / "erase.key", "--wait-s", self._wait_s
            done = run_command(*words, *self._at(relay), *signing, timeout=PATIENCE_S)
            self._note("command", line=" ".join(map(str, words)), code=done.returncode)
            if not done.returncode:
                return ""
        return done.stderr.strip() or done.stdout.strip()

    def _change(self, verb: str, subject: str, values: Mapping[str, object]) -> None:
        if self._is_waiting:
            return
        words = "topic", verb, subject, *_options(values), "--yes"
        self._changed.add(subject)
        self.fates.begin_change(now_ms())
        if error := self._confirm(*words):
            raise StuckError(f"{' '.join(words)} has failed: {error}")
        if self._times() == 2 and (error := self._confirm(*words)):
            self.found.append(Finding("repeating a command confirms it", f"{words}: {error}"))
        if verb == "delete":
            self.fates.delete(subject)
        else:
            getattr(self.fates, verb)(subject, values)
        if not self.fates.is_carried(self._focus):
            self._refuses_strangers = False  # the policy need not return with the topic
        self.await_changes()

    def _guard(self) -> None:
        """Let only the owner write its main topic, if that has no records of others."""
        topic = self._focus
        if self.fates.records or not self.fates.is_carried(topic):
            return
        self._changed.add(topic)
        owner = {"type": "raw_key", "value": self._owner_field}
        policy = json.dumps({"owner": owner, "writers": {"mode": "owner_only"}})
        signing = "--key", self._owner, "--network", "devnet", "--topic", topic
        path = self._folder / "signed.policy"
        path.write_text(run_command("policy", "sign", policy, *signing).stdout)
        if error := self._confirm("policy", "publish", path, "--topic", topic):
            raise StuckError(f"the policy of {topic} was refused: {error}")
        self._has_policy = self._refuses_strangers = True
        self.await_changes()

    def _check_settings(self) -> None:
        promise = "a command changes no value that it does not name"
        relay = self._relay()
        for topic in filter(self.fates.is_carried, self.fates.topics):
            shown, expected = settings_at(relay, topic), self.fates.settings(topic)
            self.found += [
                Finding(f"{promise} ({x})", f"{topic} has {shown[x]}, not {expected[x]}")
                for x in SETTINGS
                if shown[x] != expected[x]
            ]
        if self._refuses_strangers and self._takes_writes(self._focus):
            with suppress(PublishError), self._client(relay, key=None) as stranger:
                stranger.publish(self._focus, "stranger")
                self.found.append(Finding(f"{promise} (policy)", f"{self._focus} is open"))

    # Writes.

    def _takes_writes(self, topic: str) -> bool:
        return self.fates.is_carried(topic) and not self.fates.is_full

    def _client(self, relay: Relay, **options: object) -> Client:
        gateway = connect(relay.gateway, self._run.cluster.token, timeout_s=60)
        return Client(gateway, **{"key": self._owner} | options)

    def _send(
        self, topic: str, writes: Sequence[tuple[str | None, bool]], relay: Relay | None = None
    ) -> None:
        """Write records, each with its key and whether it deletes that, as a drawn sender."""
        if not self._takes_writes(topic):
            return
        relay, sender = relay or self._relay(), self._rng.choice(_SENDERS)
        is_owner = sender == "owner" or (self._has_policy and topic == self._focus)
        key_file, skew_ms = self._owner if is_owner else None, _SKEWS_MS.get(sender, 0)
        records = [Record(next(self._names), topic, *each) for each in writes]
        for batch in [[each] for each in records] if skew_ms else [records]:
            began_ms = now_ms()
            if skew_ms:
                error = self._publish_skewed(relay, batch[0], key_file, skew_ms)
            else:
                error = self._publish(relay, batch, key=key_file, pack=sender == "packer")
            for each in batch:
                each.signed_ms = began_ms + min(0, skew_ms), now_ms() + max(0, skew_ms)
                fields = {"key": each.key, "name": each.name, "sender": sender, "error": error}
                self._note("delete-key" if each.is_deletion else "write", topic=topic, **fields)
                self.fates.write(each, has_receipt=not error)

    def _publish(self, relay: Relay, records: Sequence[Record], **options: object) -> str:
        """Send records with a new client; return why that has failed."""
        try:
            with self._client(relay, **options) as client:
                for each in records:
                    payload = "" if each.is_deletion else each.name
                    client.send(each.topic, payload, key=each.key, deleted=each.is_deletion)
                client.flush()
        except PublishError as error:
            return str(error)
        return ""

    def _publish_skewed(
        self, relay: Relay, record: Record, key_file: Path | None, skew_ms: int
    ) -> str:
        """Run ``luxrelay pub`` with a wrong clock; return why it has failed."""
        words = ["pub", record.topic, "--delete" if record.is_deletion else record.name]
        words += ["--record-key", record.key] if record.key else []
        words += ["--key", key_file] if key_file else []
        (clock := Clock(self._folder / "clock")).advance(skew_ms)
        log = self._folder / f"{record.name}.log"
        command = ForkedCommand(
            [*map(str, (*words, *self._at(relay)))],
            log,
            os.environ | clock.variables,
            customize=Path(HOOK, "sitecustomize.py"),
        )
        try:
            return (log.read_text() or "no output") if command.wait(PATIENCE_S) else ""
        finally:
            command.kill()
