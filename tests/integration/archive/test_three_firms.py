"""Real chat goes through an encrypted topic of three firms, and no relay ever has its texts.

The shipper owns the topic, the carrier reads it, and the host only relays. The relays have the
generated files, and a table. ``LUXRELAY_CHAT_FILE`` names the messages, and ``LUXRELAY_CHAT_LINES``
takes only the first. What is expected is computed from that file alone.
"""

import gzip
import json
import re
import threading
from collections import defaultdict
from contextlib import ExitStack, chdir, closing
from itertools import islice
from typing import NamedTuple

import pyarrow as pa
import pytest
from clusters import Cluster
from deltalake import DeltaTable

from luxrelay import Client, Group, connect
from luxrelay.archive import ArchiveReader, decrypt_arrow, decrypt_spark, ingest, read_arrow
from luxrelay.bus import SigningKey, sender_address, topic_namespace
from luxrelay.bus.records.pack import rows_of
from luxrelay.cli.main import main
from luxrelay.client import DeadLetter, Query
from luxrelay.errors import DecryptionError
from luxrelay.keyfile import create_key_file, read_key_file
from luxrelay.node.folder import read_runtime

from .test_source_real_input import DATA, LINES

pytestmark = [
    pytest.mark.spark,
    pytest.mark.slow,
    pytest.mark.long,
    pytest.mark.skipif(not DATA.is_file(), reason="LUXRELAY_CHAT_FILE names no file"),
]
CHAT, PLAIN = "/freight/1/chat", "/freight/1/plain"
LETTERS = f"{CHAT}/dead-letters"
RELAYS = {"shipper": 3, "carrier": 1, "host": 1}
WAIT_S = 900
SOUGHT_BYTES = 32
PRINTABLE = re.compile(rb"[ -~]{%d,}" % SOUGHT_BYTES)


class Line(NamedTuple):
    id: str
    key: str
    text: bytes
    channel: str


class Firms:
    """The relays of a consortium, and the keys of the topic's owner and readers."""

    def __init__(self, folder, stack, capsys):
        self.folder, self.clusters, self._capsys = folder, {}, capsys
        with chdir(folder):
            assert not main(["consortium", "init", "freight", "--share=/freight/**"])
            for firm, count in RELAYS.items():
                capsys.readouterr()
                words = f"--relays={count}", "--roster=freight.roster", "--share=/freight/**"
                assert not main(["cluster", "init", *words, f"--out={firm}"])
                addresses = {x for x in capsys.readouterr().out.split() if "/p2p/" in x}
                cluster = self.clusters[firm] = stack.enter_context(closing(Cluster(folder / firm)))
                assert not main(["consortium", "add", firm, *map(cluster.moved, addresses)])
        for path in folder.glob("*/relay-*/relay.toml"):
            table = '\n[[namespace]]\npattern = "/freight/*/chat"\nkeep_latest = true\n'
            path.write_text(path.read_text() + table)
        for firm, count in RELAYS.items():
            self.clusters[firm].start(*range(1, count + 1))
        for name in ("owner", "carrier", "laptop", "insurer"):
            create_key_file(self.key(name), SigningKey.generate())
        self.owners = {CHAT: sender_address(read_key_file(self.key("owner")).public_field).hex()}

    def key(self, name):
        return self.folder / f"{name}.pem"

    def source(self, reader):
        """Return a reader's options for Spark."""
        access = {"owners": json.dumps(self.owners), "keyFile": str(self.key(reader))}
        return access | {"includeKey": True, "includeAttributes": True}

    def running(self, firm):
        homes = sorted((self.folder / firm).glob("relay-*"))
        return [*filter(None, (read_runtime(home / "data") for home in homes))]

    def token(self, firm):
        return (self.folder / firm / "app.token").read_text().strip()

    def client(self, firm, key=None, **options):
        gateways = [each.gateway for each in self.running(firm)]
        relays = connect(gateways, self.token(firm), connect_s=WAIT_S)
        return Client(relays, key=key and self.key(key), owners=self.owners, **options)

    def run(self, firm, *words):
        """Return what a command prints at a firm."""
        gateways = ",".join(each.gateway for each in self.running(firm))
        access = f"--gateway={gateways}", f"--token-file={self.folder / firm / 'app.token'}"
        self._capsys.readouterr()
        assert not main([*words, *access]), self._capsys.readouterr().err
        return self._capsys.readouterr().out

    def readers(self, action, name, *more):
        words = [read_key_file(self.key(name)).public_field.hex(), f"--key={self.key('owner')}"]
        self.run("shipper", "readers", action, CHAT, *words, *more, f"--wait-s={WAIT_S}")

    def records(self, firm, relay, topic):
        """Yield the payloads and cells that a relay's gateway serves, with packs expanded."""
        with connect(relay.gateway, self.token(firm), connect_s=WAIT_S).client() as client:
            for head in list(client.heads(topic_namespace(topic))):
                for each in client.messages(Query(namespace_id=head.namespace_id)):
                    yield from map(b"\n".join, rows_of(each.blob) or [(each.blob,)])

    def have(self, topic, count):
        """Return whether each running relay has so many records of a topic."""
        relays = ((firm, relay) for firm in RELAYS for relay in self.running(firm))
        return all(sum(1 for _ in self.records(*each, topic)) == count for each in relays)

    def answers(self, *topics):
        for firm in RELAYS:
            for relay in self.running(firm):
                yield from (x for topic in topics for x in self.records(firm, relay, topic))
        for words in (("dead-letters", CHAT), ("list",)):
            yield self.run("carrier", "group", *words, "--json").encode()

    def files(self):
        """Yield the relays' files, with their logs and those of the relay that was lost."""
        for path in self.folder.glob("*/relay-*/**/*"):
            try:
                yield path.read_bytes() if path.is_file() else b""
            except FileNotFoundError:  # the store has replaced it
                continue


def beginnings(lines):
    """Return the starts of those texts that are too long and varied to occur by chance."""
    starts = {line.text[:SOUGHT_BYTES] for line in lines}
    return {x for x in starts if PRINTABLE.match(x) and x.count(b" ") >= 3 and len({*x}) >= 12}


def search(sought, sources):
    """Return which of the `beginnings`, and of the attribute, occur anywhere in some bytes."""
    found = set()
    for data in sources:
        found |= {b"#ubuntu"} if b"#ubuntu" in data else set()
        for run in PRINTABLE.findall(data):
            windows = (run[at : at + SOUGHT_BYTES] for at in range(len(run) - SOUGHT_BYTES + 1))
            found |= sought.intersection(windows if b" " in run else ())
    return found


def send(client, topic, lines):
    for line in lines:
        client.send(topic, line.text, id=line.id, key=line.key, attributes={"in": line.channel})


def lines_of(table):
    rows = table.select(["id", "key", "payload", "attributes", "key_order"]).to_pylist()
    rows.sort(key=lambda row: row["key_order"])
    return [
        Line(x["id"], x["key"], x["payload"], dict(x["attributes"] or {}).get("in")) for x in rows
    ]


def by_author(lines):
    found = defaultdict(list)
    for line in lines:
        found[line.key].append(line)
    return found


def work(client, count, rejected):
    """Return the jobs of a group that is ordered by key, as it ran them."""
    ran, stop = {}, threading.Event()

    def handle(job):
        ran.setdefault(job.id, Line(job.id, job.key, job.payload, job.attributes["in"]))
        if job.id == rejected.id:
            job.reject(job.text)
        if len(ran) == count:
            stop.set()

    (deadline := threading.Timer(WAIT_S, stop.set)).start()
    client.work(CHAT, handle, group=Group("billing", ordered="key"), stop=stop)
    deadline.cancel()
    return [*ran.values()]


def publish(firms, lines):
    """Send from one client, which stays open while the readers change and its relay dies."""
    third, first = len(lines) // 3, firms.folder / "chat.policy"
    operator = f"--operator-key={firms.folder / 'shipper/operator.key'}"
    firms.readers("add", "carrier", operator, f"--save={first}")
    for firm in ("carrier", "host"):
        key = f"--key={firms.folder / firm / 'operator.key'}"
        firms.run(firm, "policy", "publish", str(first), f"--topic={CHAT}", key)
    firms.readers("add", "laptop")
    with firms.client("shipper") as shop:
        send(shop, CHAT, lines[:third])
        shop.flush()
        firms.readers("remove", "laptop")
        firms.readers("add", "insurer")
        send(shop, CHAT, lines[third : 2 * third])
        firms.clusters["shipper"].kill(1)
        send(shop, CHAT, lines[2 * third :])


def check_group_and_table(firms, lines):
    authors = by_author(lines)
    newest = {key: own[-1] for key, own in authors.items()}
    # The last line of its author, since a dead letter holds back the later jobs of its key.
    rejected = next(x for x in newest.values() if beginnings([x]) and len(x.text) < 80)
    with firms.client("carrier", "carrier") as carrier:
        assert by_author(work(carrier, len(lines), rejected)) == authors
        stored = carrier.subscribe(LETTERS).receive(WAIT_S).payload
        letter = carrier.decrypt_letter(DeadLetter.decode(stored))
        assert (letter.payload, letter.error.encode()) == (rejected.text, rejected.text)
    with firms.client("host", "carrier") as carrier, carrier.table(CHAT) as table:
        found = {each.key: each.payload for each in table.values()}
    assert found == {key: line.text for key, line in newest.items()}


def check_changed_readers(firms, relays, lines):
    third = len(lines) // 3
    late = lines_of(read_arrow(relays, CHAT, **firms.source("insurer")))
    assert late == [x._replace(text=None, channel=None) for x in lines[:third]] + lines[third:]
    with pytest.raises(DecryptionError, match="has removed"):
        read_arrow(relays, CHAT, **firms.source("laptop"))


def check_delta(firms, relays, lines, spark, capsys):
    delta, checkpoint = firms.folder / "delta", firms.folder / "checkpoint"
    source = firms.source("carrier") | {"relays": ",".join(relays), "subscribe": CHAT}
    rows = spark.readStream.format("luxrelay").options(**source).load()
    writer = rows.writeStream.format("delta").option("checkpointLocation", str(checkpoint))
    query = writer.trigger(availableNow=True).start(str(delta))
    assert query.awaitTermination(WAIT_S)
    assert lines_of(pa.table(DeltaTable(delta).scan())) == lines

    query.explain(extended=True)
    shown = [capsys.readouterr().out.encode(), str(query.recentProgress).encode()]
    shown += [path.read_bytes() for path in checkpoint.rglob("*") if path.is_file()]
    seed, pem = read_key_file(firms.key("carrier")).seed, firms.key("carrier").read_bytes()
    for secret in (seed, seed.hex().encode(), pem.splitlines()[1]):
        assert not any(secret in each for each in shown)


def test_readers_get_every_line_and_relays_none(spark, tmp_path, capsys, eventually):
    with gzip.open(DATA) as file:
        said = enumerate(map(json.loads, islice(file, LINES)))
        lines = [Line(f"{n}", x["sender"], x["text"].encode(), x["channel"]) for n, x in said]
    sought, archive = beginnings(lines), tmp_path / "archive"

    with ExitStack() as stack:
        firms = Firms(tmp_path, stack, capsys)
        publish(firms, lines)
        eventually(lambda: firms.have(CHAT, len(lines)), WAIT_S, every_s=1)
        relays = [firms.running(firm)[0].sync for firm in ("host", "carrier")]
        check_group_and_table(firms, lines)
        check_changed_readers(firms, relays, lines)
        check_delta(firms, relays, lines, spark.spark, capsys)
        ingest(spark, relays=relays, out=archive, namespaces=f"topic:{CHAT}")

        assert not search(sought, firms.files())
        assert not search(sought, firms.answers(CHAT, LETTERS))

        # The same search finds the texts of a plain topic; in files, those that no pack compresses.
        sample = lines[:300]
        with firms.client("shipper", pack=False) as shop:
            send(shop, PLAIN, sample)
        eventually(lambda: firms.have(PLAIN, len(sample)), WAIT_S)
        assert search(sought, firms.files()) > beginnings(sample)
        assert search(sought, firms.answers(PLAIN)) > beginnings(sample)

    stored = ArchiveReader(archive).rows(["blob", "remainder"]).to_pydict().values()
    assert not search(sought, (each for column in stored for each in column if each))
    assert lines_of(decrypt_arrow(archive, CHAT, firms.key("carrier"))) == lines
    opened = decrypt_spark(spark.spark, archive, CHAT, firms.key("owner"))
    assert lines_of(opened.toArrow()) == lines
    with capsys.disabled():
        print(f"{len(lines):,} lines, {len(by_author(lines)):,} authors, {len(sought):,} sought")
