"""Real chat and the packed logs of short-lived senders go from three relays into Delta.

The stream outlives a killed driver, a narrowed token and a stop that outlasts the retention. The
senders count what the relays have acknowledged, and the table is read without Spark.
``LUXRELAY_CHAT_FILE`` names the chat messages, and ``LUXRELAY_CHAT_LINES`` takes only the first.
"""

import gzip
import json
import os
import time
from collections import Counter
from contextlib import closing, contextmanager
from itertools import islice
from pathlib import Path

import pytest
import tomlkit
from clusters import Cluster
from deltalake import DeltaTable
from ports import held_port

from luxrelay import Client, connect
from luxrelay.bus import SigningKey, namespace, topic_namespace
from luxrelay.cli.main import main
from luxrelay.node.core.access.tokens import TokenFile
from luxrelay.node.folder import read_runtime
from luxrelay.sync import RelaySyncClient

from .test_spark_versions import ROOT, WAIT_S, environment, job, log_of

DATA = Path(os.environ.get("LUXRELAY_CHAT_FILE", ""))
LINES = int(os.environ.get("LUXRELAY_CHAT_LINES", "1000000"))
CHAT, LOGS = "/chat/1/ubuntu", ["/logs/1/web", "/logs/1/mail"]
CHAT_SENDERS, LOG_SENDERS, LOG_LINES = 6, 30, 400
LONG_MS, SHORT_MS = 86_400_000, 60_000
pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not DATA.is_file(), reason="LUXRELAY_CHAT_FILE names no file"),
]


class Relays:
    """Three relays of a cluster, and the files with the job's token for each."""

    def __init__(self, folder):
        assert not main(["cluster", "init", f"--out={folder}", "--pattern=**"])
        self.cluster, self.homes = Cluster(folder), sorted(folder.glob("relay-*"))
        self.app_token = (folder / "app.token").read_text().strip()
        for home in self.homes:
            self._configure(home, "gateway", grpc_listen=f"127.0.0.1:{held_port()}")
            # With so few lanes, a relay forgets most senders once their messages have expired.
            self._configure(home, "store", ttl_ms=LONG_MS, expire_interval_ms=1_000, lanes_max=250)
        self.cluster.start(1, 2, 3)
        self.allow("/chat/", "/logs/")

    @staticmethod
    def _configure(home, section, **values):
        config = tomlkit.parse((home / "relay.toml").read_text())
        config.setdefault(section, {}).update(values)
        (home / "relay.toml").write_text(tomlkit.dumps(config))

    @property
    def addresses(self):
        return [read_runtime(home / "data") for home in self.homes]

    def allow(self, *prefixes):
        """Give the job new tokens, for the topics with these prefixes."""
        now_ms = time.time_ns() // 10**6
        for home in self.homes:
            tokens = TokenFile(home / "keys", 10)
            text, _ = tokens.new("spark", ["read"], now_ms, read_topic_prefixes=prefixes)
            (home / "new.token").write_text(text)
        for home in self.homes:
            (home / "new.token").replace(home / "spark.token")

    def source_options(self):
        ports = [each.grpc for each in self.addresses]
        files = {x: str(home / "spark.token") for x, home in zip(ports, self.homes, strict=True)}
        return {
            "relays": ",".join(ports),
            "subscribePattern": "/chat/**,/logs/**",
            "tokenFile": json.dumps(files),
            "maxRowsPerTrigger": min(LINES, 200_000) // 10,
        }

    def retain(self, ttl_ms):
        """Restart one relay after the other with another retention."""
        for number, home in enumerate(self.homes, 1):
            self._configure(home, "store", ttl_ms=ttl_ms)
            self.cluster.stop(number)
            self.cluster.start(number)

    def heads(self):
        for at in self.addresses:
            with RelaySyncClient(at.sync) as client:
                yield from client.list_heads()

    def close(self):
        self.cluster.close()


class Senders:
    """They count the records and the messages for which all three relays have signed."""

    def __init__(self, relays):
        self._relays, self.records, self.messages = relays, Counter(), 0
        self._chat_keys = [SigningKey.generate() for _ in range(CHAT_SENDERS)]
        with gzip.open(DATA, "rt", encoding="utf-8") as file:
            self._lines = [line.rstrip("\n") for line in islice(file, LINES)]

    def chat(self, first_percent, last_percent):
        first, last = (len(self._lines) * each // 100 for each in (first_percent, last_percent))
        for number, key in enumerate(self._chat_keys):
            lines = self._lines[first + number : last : CHAT_SENDERS]
            self._send(number, key, CHAT, lines, pack=False)
            self.messages += len(lines)

    def logs(self, part):
        for number in range(LOG_SENDERS):
            key, topic = SigningKey.generate(), LOGS[number % len(LOGS)]
            lines = [f"{part} {number} {n}".ljust(n % 200) for n in range(LOG_LINES)]
            at = self._send(number, key, topic, lines, pack=True)
            with RelaySyncClient(at.sync) as client:  # only the lane shows the number of packs
                lane = namespace.lane(topic_namespace(topic), key.public_field)
                self.messages += client.get_head(lane).latest_seq

    def _send(self, number, key, topic, lines, *, pack):
        at = self._relays.addresses[number % 3]
        gateway = connect(at.gateway, self._relays.app_token, connect_s=120)
        with Client(gateway, key=key, pack=pack, replicas=3) as client:
            for line in lines:
                client.send(topic, line)
            client.flush()
        self.records.update((topic, line.encode()) for line in lines)
        return at


class Stream:
    def __init__(self, folder, options):
        self._folder, self._variables, self._options = folder, environment(folder), options
        del self._variables["PYTHONPATH"]  # it hides Delta

    @contextmanager
    def running(self, **more):
        """Run the job until the block ends, and then kill it with its JVM."""
        (self._folder / "status").unlink(missing_ok=True)
        words = ROOT / "tests/support/delta_copy_job.py", json.dumps(self._options | more)
        with job(self._folder, self._variables, *words) as self.process:
            yield

    def wait_until(self, reached, every_s=1.0):
        deadline = time.monotonic() + WAIT_S
        while not reached():
            assert self.process.poll() is None, log_of(self._folder)[-8_000:]
            assert time.monotonic() < deadline, (self.status, log_of(self._folder)[-8_000:])
            time.sleep(every_s)

    def batches(self, log):
        """Return the number of micro-batches that Spark has planned, or committed."""
        return len([*self._folder.glob(f"checkpoint/{log}/[0-9]*")])

    def is_in_batch(self):
        return self.batches("offsets") > self.batches("commits")

    @property
    def status(self):
        path = self._folder / "status"
        return json.loads(path.read_text()) if path.exists() else {}

    def records(self):
        table = DeltaTable(self._folder / "table").to_pyarrow_dataset().to_table()
        return Counter(zip(table["topic"].to_pylist(), table["payload"].to_pylist(), strict=True))

    def catch_up(self, count):
        def is_idle():
            return (self.status.get("lag"), self.status.get("missing")) == (0, 0)

        self.wait_until(lambda: is_idle() and self.records().total() >= count, every_s=5)


def test_each_acknowledged_record_is_in_delta_once_or_in_a_reported_loss(tmp_path: Path):
    with closing(Relays(tmp_path / "relays")) as relays:
        senders, stream = Senders(relays), Stream(tmp_path, relays.source_options())
        senders.chat(0, 50)
        senders.logs("before the kill")
        with stream.running():
            stream.wait_until(lambda: stream.batches("offsets") > 2, every_s=0.02)
        assert stream.is_in_batch()

        with stream.running():
            senders.chat(50, 80)
            senders.logs("before the token is narrowed")
            stream.wait_until(lambda: stream.batches("commits") > 3)
            relays.allow("/chat/")
            senders.logs("while the token is narrow")
            stream.wait_until(lambda: stream.status.get("refused") or stream.is_in_batch())
            senders.chat(80, 90)
            relays.allow("/chat/", "/logs/")
            stream.catch_up(senders.records.total())
        read, messages_read = stream.records(), senders.messages
        assert ((senders.records - read).total(), (read - senders.records).total()) == (0, 0)
        assert not any(stream.status[x] for x in ("lost", "missed", "disputed_losses"))

        # A shorter retention for this stop alone keeps a slow machine from losing anything else.
        relays.retain(SHORT_MS)
        senders.chat(90, 95)
        senders.logs("during the stop")
        unread, messages_unread = senders.records - read, senders.messages - messages_read
        deadline = time.monotonic() + WAIT_S
        while len(heads := [*relays.heads()]) > 3 * LOG_SENDERS or any(x.messages for x in heads):
            assert time.monotonic() < deadline
            time.sleep(2)
        relays.retain(LONG_MS)
        senders.chat(95, 100)
        senders.logs("after the stop")

        with stream.running():
            assert stream.process.wait(WAIT_S) == 3, log_of(tmp_path)[-8_000:]
        assert stream.records() == read
        with stream.running(failOnDataLoss="false"):
            stream.catch_up(senders.records.total() - unread.total())

    read = stream.records()
    print(f"{read.total():,} records in Delta; {messages_unread:,} messages lost; {stream.status}")
    assert (senders.records - read == unread, (read - senders.records).total()) == (True, 0)
    assert stream.status["lost"] == messages_unread
