"""Each of the manual's Spark programs gives what a dictionary says, in one session.

Two senders take turns at the same keys of two topics, and repeat some records. A program reads both
topics in several tasks and micro-batches; beyond that only its addresses, paths and waits change.
"""

import json
import re
import time
from collections import Counter
from contextlib import nullcontext
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pyarrow.parquet as pq
import pytest
from sink_relay import SinkRelay
from tests.integration.manual.test_docs_commands import blocks

from luxrelay import Client
from luxrelay.archive import ingest
from luxrelay.archive.query.names import add_names
from luxrelay.bus import SigningKey
from luxrelay.cli.main import main
from luxrelay.keyfile import create_key_file

pytestmark = [pytest.mark.spark, pytest.mark.slow, pytest.mark.long]
TOPICS = "/shop/1/orders", "/shop/1/customers"
KEYS = [f"crate-{number}" for number in range(10, 22)]
CHANGE_FEED = "docs/how-to/change-feed.md"


class Sent(NamedTuple):
    topic: str
    key: str
    payload: bytes
    """Empty for a deletion."""


class Shop:
    """A relay, what its senders have published apart from repeats, and a folder for a program."""

    def __init__(self, node, spark):
        self.spark, self.folder, self.node = spark, node.folder, node
        self.sent: list[Sent] = []
        self.names = {"spark": spark}
        self._rng, self._ids = Random(1), count()
        node.folder.mkdir(parents=True, exist_ok=True)
        create_key_file(self.folder / "erase.key", key := SigningKey.generate())
        node.sections["node"] |= {"packs": True, "pack_format": 2}
        node.sections["node"]["erase_keys"] = [key.public_field.hex()]
        node.tables = '[[namespace]]\npattern = "/shop/**"\nkeep_latest = true\n'
        self.relay = SinkRelay(node, [])

    def client(self):
        return Client(self.relay.connection)

    def trade(self, turns=6, *, deletes=False):
        """Let the senders publish in turn, and at last repeat each other's first records."""
        published = []
        with self.client() as one, self.client() as other:
            for turn in range(turns):
                sender = (one, other)[turn % 2]
                for _ in range(20):
                    number = next(self._ids)
                    topic, key = self._rng.choice(TOPICS), self._rng.choice(KEYS)
                    event = {"order": f"o{number}", "item": key, "cents": number, "crates": number}
                    is_deletion = deletes and self._rng.random() < 0.2
                    payload = b"" if is_deletion else json.dumps(event).encode()
                    published.append((number, Sent(topic, key, payload)))
                    self._send(sender, *published[-1])
                sender.flush()
                time.sleep(0.01)  # the next turn has a later date
            for number, record in published[:30]:
                self._send(other if number % 2 else one, number, record)
        self.sent += (record for _, record in published)

    @staticmethod
    def _send(sender, number, record):
        topic, key, payload = record
        sender.send(topic, payload, key=key, id=str(number), deleted=not payload)

    def newest(self):
        last = {(topic, key): payload for topic, key, payload in self.sent}
        return {place: payload for place, payload in last.items() if payload}

    def events(self):
        return [json.loads(each.payload) for each in self.sent]

    def table(self, suffix):
        with self.client() as client:
            found = {}
            for topic in TOPICS:
                with client.table(topic + suffix) as table:
                    found |= {(topic, key): each.payload for key, each in table.items()}
        return found

    def run(self, code, *changes, waits=True):
        """Run a program of the manual, and each stream until it has read what there is."""
        sink = "".join(f".option({x!r}, {y!r})" for x, y in self.relay.options.items())
        small = '.option("numPartitions", 3).option("maxRowsPerTrigger", 70)'
        for old, new in (
            *changes,
            ("127.0.0.1:9641", self.relay.sync),
            (r'(subscribe(?:": |=))"[^"]*"', rf'\1"{",".join(TOPICS)}"'),
            (r'readStream\.format\("luxrelay"\)', rf"\g<0>{small}"),
            (r'read\.format\("luxrelay"\)', r'\g<0>.option("numPartitions", 3)'),
            (r'write(Stream)?\.format\("luxrelay"\)', rf"\g<0>{sink}"),
            (r'"\w+\.pem"', repr(self.relay.options["keyFile"])),
            (r'"(?:/data/)?([\w-]+-checkpoint)"', rf'"{self.folder}/\1"'),
            ("/data/", f"{self.folder}/"),
            (r"\.start\(", ".trigger(availableNow=True).start(" if waits else ".start("),
        ):
            code = re.sub(old, new, code)
        exec(code, self.names)  # noqa: S102  the page's own program
        if waits and "query" in self.names:
            self.names["query"].awaitTermination()

    def column(self, table, name, kind="delta"):
        rows = self.spark.read.format(kind).load(str(self.folder / table)).select(name)
        return Counter(value for (value,) in rows.collect())


@pytest.fixture
def shop(spark, new_node, monkeypatch):
    monkeypatch.setattr("luxrelay.archive.ArchiveSession", lambda: nullcontext(spark))
    partitions = spark.spark.conf.get("spark.sql.shuffle.partitions")
    spark.spark.conf.set("spark.sql.shuffle.partitions", "3")
    yield Shop(new_node("relay"), spark.spark)
    for query in spark.spark.streams.active:
        query.stop()
    spark.spark.sql("DROP TABLE IF EXISTS newest")
    spark.spark.conf.set("spark.sql.shuffle.partitions", partitions)


def contents(folder: Path) -> bytes:
    """Return the bytes of all files, and the values of Parquet's, which are compressed."""
    files = [path for path in folder.rglob("*") if path.is_file()]
    tables = (pq.read_table(path) for path in files if path.suffix == ".parquet")
    return b"".join([*map(Path.read_bytes, files), *(str(x.to_pylist()).encode() for x in tables)])


def test_a_table_has_the_newest_rows_and_loses_an_erased_key(shop):
    _, _, keep, erase, _ = blocks(CHANGE_FEED, "python")
    location = shop.folder / "newest"

    def kept():
        shop.run(keep, ("USING delta", f"USING delta LOCATION '{location}'"))
        rows = shop.spark.sql("SELECT topic, key, payload FROM newest WHERE NOT deleted").collect()
        return sorted(((topic, key), payload) for topic, key, payload in rows)

    def publish(topic, key, payload):
        with shop.client() as client:
            client.publish(topic, payload, key=key)
        shop.sent.append(Sent(topic, key, payload))

    shop.trade(deletes=True)
    for key in "alice", "zoe":  # they would be the least and the greatest in Delta's statistics
        publish(TOPICS[1], key, b"private " + key.encode())
    publish(TOPICS[0], "zoe", b"of another topic")
    assert kept() == sorted(shop.newest().items())

    publish(TOPICS[1], "alice", b"private and unread")
    words = ["node", "erase", f"--config={shop.node.config}", f"--key={shop.folder / 'erase.key'}"]
    keys = "--record-key=alice", "--record-key=zoe"
    assert main([*words, f"--topic={TOPICS[1]}", *keys, "--yes"]) == 0
    order = json.loads((shop.folder / "data/erasures.jsonl").read_text().splitlines()[0])
    erased = [(TOPICS[1], key, order["untilMs"]) for key in ("alice", "zoe")]
    shop.sent = [each for each in shop.sent if not each.payload.startswith(b"private")]
    publish(TOPICS[1], "zoe", b"written again")
    kept()
    assert b"private" in contents(location)

    shop.run(erase, (r"erased = \[.*", f"erased = {erased}"))

    assert not re.findall(b"private|alice", contents(location))
    shop.trade(2, deletes=True)
    assert kept() == sorted(shop.newest().items())


def test_a_copy_has_the_table_of_the_original(shop):
    _, _, keep, _, copy = blocks(CHANGE_FEED, "python")
    shop.trade(deletes=True)

    shop.run("\n".join(re.findall(r"(?m)^(?:source|changes) = .*", keep)) + "\n" + copy)

    assert shop.table("/copy") == shop.newest()
    options = {name: shop.relay.options[name] for name in ("gateway", "tokenFile")}
    latest = shop.spark.read.format("luxrelay").options(rows="latest", **options)
    rows = latest.option("subscribe", ",".join(TOPICS)).load().collect()
    assert {(row.topic, row.key): row.payload for row in rows} == shop.newest()


def test_the_readme_and_the_production_stream_copy_each_record_once(shop):
    shop.trade()
    production, _ = blocks("docs/how-to/spark-in-production.md", "python")

    shop.run(blocks("README.md", "python")[1], (r'"orders"', '"/data/orders"'))
    shop.run(production, ('"relay-1.*"', '"127.0.0.1:9641"'), ('"tokenFile.*', ""))

    payloads = Counter(each.payload for each in shop.sent)
    assert shop.column("orders", "payload") == payloads
    assert shop.column("shop", "payload", "parquet") == payloads


def test_the_tutorial_publishes_the_totals(shop):
    shop.trade()

    shop.run("".join(blocks("docs/tutorial/spark.md", "python")), ('"sales"', '"/data/sales"'))

    totals = Counter()
    for event in shop.events():
        totals[event["item"]] += event["crates"]
    with shop.client() as client:
        published = [json.loads(each.payload) for each in client.history("/shop/1/totals")]
    assert sorted((each["item"], each["crates"]) for each in published) == sorted(totals.items())


def test_typed_events_are_the_same_from_the_stream_and_from_the_archive(shop, spark):
    stream, _, backfill = blocks("docs/how-to/typed-events.md", "python")
    shop.trade()
    ingest(spark, relays=[shop.relay.sync], out=shop.folder / "archive", derived=False)
    add_names(shop.folder / "archive", topics=TOPICS)

    shop.run(stream)
    shop.run(backfill, ("topic = '/shop/1/orders'", f"topic IN {TOPICS}"))

    orders = Counter(event["order"] for event in shop.events())
    assert shop.column("orders", "order") == shop.column("orders-2", "order") == orders


def test_a_day_and_its_running_totals_count_each_charge_once(shop, monkeypatch, eventually):
    day, running = blocks("docs/how-to/close-a-day.md", "python")
    with shop.client() as client:
        for topic in TOPICS:
            client.publish(topic, '{"cents": 0}')
        known_ms = max(client.resolved(x, datetime.now(UTC)).known_since_ms for x in TOPICS)
    time.sleep(max(0, known_ms / 1000 - time.time()) + 0.01)
    since = datetime.now(UTC).isoformat()
    shop.trade()
    monkeypatch.setattr("sys.argv", ["close_day.py", since, datetime.now(UTC).isoformat()])
    time.sleep(3)
    with shop.client() as client:
        client.publish(TOPICS[0], '{"cents": 0}')  # it moves the watermark
    total = sum(event["cents"] for event in shop.events())

    shop.run(day, ('"members": "carrier", ', ""))
    changes = ("1 hour", "1 second"), ('"totals"', '"/data/totals"'), (r"query\.await.*", "")
    shop.run(running, *changes, waits=False)

    def running_total():
        lines = (x for y in shop.folder.glob("totals/*.json") for x in y.read_text().splitlines())
        return sum(json.loads(line)["cents"] for line in lines)

    assert (shop.names["count"], shop.names["total"]) == (len(shop.sent), total)
    eventually(lambda: running_total() == total, 300, every_s=1)
