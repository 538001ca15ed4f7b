"""docs/how-to/ask-the-archive.md on an archive that Spark read from a relay."""

import json
import re
import shlex
import shutil
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from dataclasses import dataclass, replace
from datetime import date
from pathlib import Path
from random import Random
from typing import Any

import pyarrow.parquet as pq
import pytest
from object_store import ObjectStore

from luxrelay.archive import ArchiveSession, audit, ingest
from luxrelay.archive.query.reader import ArchiveReader
from luxrelay.archive.query.serving import ArchiveStore
from luxrelay.archive.upkeep import completeness
from luxrelay.archive.upkeep import maintenance as upkeep
from luxrelay.archive.upkeep.verification import verify
from luxrelay.bus import Code, MsgHeader, SigningKey, lane, sender_address, topic_namespace
from luxrelay.bus.records.pack import pack
from luxrelay.cli.main import main
from luxrelay.client import LaneSigner
from luxrelay.errors import ArchiveError
from luxrelay.node.api.grpc.server import RelaySyncServer
from luxrelay.node.store import IncomingMessage, RelayStore, RelayStoreConfig
from luxrelay.sync import RelaySyncClient
from luxrelay.sync.rpc.config import SyncServerConfig

pytestmark = [pytest.mark.spark, pytest.mark.slow]
PAGE = (Path(__file__).resolve().parents[3] / "docs/how-to/ask-the-archive.md").read_text()
NOW = 1_798_156_800_000
"""Midnight between the 24th and the 25th."""
EVE, DAY = date(2026, 12, 24), date(2026, 12, 25)
ROOM, SHARED = "/chat/1/room", "/chat/1/shared"
ROOMS = [f"/chat/1/{number:03}" for number in range(152)]
ALICE, PHONE, BOB, STRANGER = (SigningKey.generate() for _ in range(4))
UNNAMED = sender_address(STRANGER.public_field).hex()
RECEIPTS = shlex.quote("SELECT * FROM runs WHERE kind = 'erase' ORDER BY began_at")
ANSWERS = [
    [("alice", "private: Release is out"), ("bob", "grüße"), (UNNAMED, None)],
    [("alice", 155), ("bob", 5), (UNNAMED, 1)],
    [(EVE, 2, 3), (DAY, 0, 0)],
    [(Code.INVALID_SIGNATURE, 2)],
    [(2, 2, lane(topic_namespace(ROOM), BOB.public_field))],
]


def said(key: SigningKey, topic: str, seq: int, blob: bytes, at: int = NOW) -> IncomingMessage:
    """Return a message in its sender's lane, or in `SHARED` itself; a "forged" one is invalid."""
    parent = topic_namespace(topic)
    header = MsgHeader.decode(LaneSigner(key, parent, next_seq=seq).sign(blob, at).header)
    if topic == SHARED:
        header = key.sign_header(replace(header, namespace_id=parent))
    if b"forged" in blob:
        header = replace(header, signature=bytes(64))
    return IncomingMessage(header=header, blob=blob, parent=parent, received_at=NOW)


@dataclass
class Desk:
    """A relay, and commands on the archive in the current folder."""

    store: RelayStore
    relay: str
    output: Callable[[], Any]

    def run(self, line: str) -> Any:
        """Return the JSON of a command."""
        self.output()
        assert main([*shlex.split(line.replace("KEY", ALICE.public_field.hex())), "--json"]) == 0
        return json.loads(self.output().out)


@pytest.fixture
def desk(
    spark: ArchiveSession,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> Iterator[Desk]:
    """Alice has two keys, 153 lanes, and messages in a shared namespace."""
    monkeypatch.chdir(tmp_path)
    # A process has one Spark.
    monkeypatch.setattr("luxrelay.archive.ArchiveSession", lambda *_: nullcontext(spark))
    messages = [
        said(ALICE, ROOM, 1, b"private: Release is out", NOW - 3),
        said(BOB, ROOM, 1, "grüße".encode(), NOW - 2),
        said(STRANGER, ROOM, 1, b"\xff\xfe", NOW - 1),
        said(BOB, ROOM, 2, b"forged"),
        said(BOB, ROOM, 3, pack([(b"morning", b""), (b"again", b"")])),
        *(said(ALICE, room, 1, b"private") for room in ROOMS),
        *(said(PHONE, SHARED, seq, b"private") for seq in (1, 3)),
        *(said(BOB, SHARED, seq, b"stays") for seq in (2, 4)),
        said(PHONE, SHARED, 4, b"private, forged"),
    ]
    with RelayStore.open(tmp_path / "store", RelayStoreConfig.small(), now_ms=NOW) as store:
        store.put_many(messages, NOW)
        server = RelaySyncServer(store, SyncServerConfig(port=0), clock_ms=lambda: NOW)
        yield Desk(store, f"127.0.0.1:{server.start()}", capsys.readouterr)
        server.stop(grace_s=0)


def on_disk(out: Path, *words: bytes) -> set[str]:
    """Return the tables of which any file holds one of some words, named in a log or not."""
    found = set()
    for file in filter(Path.is_file, out.rglob("*")):
        packed = file.suffix == ".parquet"
        data = (
            repr(pq.ParquetFile(file).read().to_pydict()).encode() if packed else file.read_bytes()
        )
        if any(word in data for word in words):
            found.add(file.relative_to(out).parts[0])
    return found


@pytest.mark.long
def test_the_page(desk: Desk, spark: ArchiveSession, monkeypatch: pytest.MonkeyPatch) -> None:
    """One archive is named, asked and erased from, since each run costs Spark's time."""
    out = Path("archive").resolve()
    typed = re.findall(r"^ {4}luxrelay (?!archive register)(.*)", PAGE, re.MULTILINE)
    name, of_day, of_key, sql, dry, erase = typed  # test_archive_register.py has the other
    ingest(spark, relays=[desk.relay], out=out)
    Path("rooms").write_text("\ufeff" + "\r\n".join([*ROOMS, SHARED]))
    Path("people").write_text(f"{PHONE.public_field.hex()}=alice\n{BOB.public_field.hex()} = bob\n")
    desk.run(name)
    desk.run("archive name --topics rooms --people people")

    assert [each["timestamp"] - NOW for each in desk.run(of_day)["messages"]] == [-3, -2, -1]
    assert desk.run(sql)[0]["sent_at"] == "2026-12-24T23:59:59.997000"
    (own,) = desk.run(of_key)["messages"]
    assert main(["archive", "prove", own["contentId"]]) == 0
    assert json.loads(desk.output().out)["receipts"] == [{"relay": desk.relay, "receivedAt": NOW}]
    ask_every_engine(spark, out)

    counted = desk.run(dry)
    assert [counted[x] for x in ("senders", "messages", "namespaces")] == [2, 155, 154]
    assert on_disk(out, b"private", b"alice") == {"messages", "rejects", "people"}
    with monkeypatch.context() as patch:
        patch.setattr(upkeep, "refresh", cut_off)
        assert main(shlex.split(erase)) == 1
    done = desk.run(erase)

    first, second = desk.run(f"archive query --sql {RECEIPTS}")
    assert (first["ended_at"], json.loads(first["details"])["messages"]) == (None, 155)
    assert (second["run_id"], bool(second["ended_at"])) == (done["runId"], True)
    assert not on_disk(out, b"private", b"alice")
    assert main(shlex.split(name.replace("KEY", ALICE.public_field.hex()))) == 1
    monkeypatch.setattr(completeness, "GAPS_MAX", 1)  # fewer than the holes that erasing made
    never_again(desk, spark, out)


def cut_off(*_: object) -> None:
    """Fail as a full disk would."""
    raise ArchiveError("cut off", code="archive.failed")


def ask_every_engine(spark: ArchiveSession, out: Path) -> None:
    """The page's programs and its questions."""
    programs = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
    _, duck, polars = scopes = [dict[str, Any]() for _ in programs]
    for program, scope in zip(programs, scopes, strict=True):
        exec(program, scope)  # noqa: S102  our own page
    engines: dict[str, Callable[[str], Any]] = {
        "command": lambda text: [row.values() for row in ArchiveReader(out).sql(text).to_pylist()],
        "Spark": lambda text: spark.spark.sql(text).collect(),
        "DuckDB": lambda text: duck["ask"](text).fetchall(),
        "Polars": lambda text: polars["ask"](text).rows(),
    }
    questions = re.findall(r"^-- .*\n.*;$", PAGE, re.MULTILINE)
    for question, answer in zip(questions, ANSWERS, strict=True):
        for engine, ask in engines.items():
            assert list(map(tuple, ask(question))) == answer, (engine, question)


def never_again(desk: Desk, spark: ArchiveSession, out: Path) -> None:
    """The relay still has everything, and gets more; then it is read again from its beginning."""
    later = [
        said(ALICE, ROOM, 2, b"private"),
        said(ALICE, "/chat/1/new", 1, b"private"),
        said(PHONE, SHARED, 5, b"private"),
        said(PHONE, SHARED, 6, b"private, forged"),
        said(BOB, SHARED, 7, b"stays"),
    ]
    desk.store.put_many(later, NOW)
    done = ingest(spark, relays=[desk.relay], out=out)
    assert (done.messages, done.rejected, done.erased) == (1, 0, 3)

    found = audit(spark, out=out, relays=[desk.relay])
    assert sorted((gap.first, gap.last) for gap in found.gaps) == [(2, 2), (6, 6)]  # the forged
    assert not found.behind
    assert not found.cut
    assert not verify(ArchiveReader(out), rng=Random(0), relays=[desk.relay], now_ms=NOW).findings
    shutil.rmtree(out / "checkpoints")
    assert ingest(spark, relays=[desk.relay], out=out, derived=False).erased == 6
    assert not on_disk(out, b"private", b"alice")
    left = desk.run("archive query --sql 'SELECT sender FROM chat'")
    assert sorted(row["sender"] for row in left) == sorted([UNNAMED, *["bob"] * 6])


@pytest.mark.long
def test_the_whole_life_on_an_object_store(desk: Desk, s3: ObjectStore, tmp_path: Path) -> None:
    """Every command with ``--out s3://…``; what is left is looked for on the server's own disk."""
    root = s3.root()
    disk = s3.on_disk(root)

    def run(line: str) -> Any:
        return desk.run(f"archive {line} --out {root}")

    done = run(f"ingest --relay {desk.relay} --rows-per-batch 100")
    assert [done[x] for x in ("batches", "messages", "rejected", "missing")] == [2, 160, 2, 1]
    run(f"name --topic {ROOM} --person KEY=alice --person {PHONE.public_field.hex()}=alice")
    assert len(run(f"query --topic {ROOM} --proof")["messages"]) == 5

    with RelayStore.open(tmp_path / "honest", RelayStoreConfig.small(), now_ms=NOW) as store:
        store.put_many([said(BOB, ROOM, 2, b"true")], NOW)
        honest = RelaySyncServer(store, SyncServerConfig(port=0), clock_ms=lambda: NOW)
        found = run(f"audit --refetch --relay 127.0.0.1:{honest.start()}")
        honest.stop(grace_s=0)
    assert (found["complete"], found["messages"]) == (True, 161)

    assert on_disk(disk, b"private", b"alice") == {"messages", "rejects", "people"}
    assert run("erase --sender alice --yes")["namespaces"] == 154  # 153 lanes, and the shared one
    assert not on_disk(disk, b"private", b"alice")

    assert run(f"restore --store {tmp_path / 'restored'} --days 36500")["stored"] == 6
    served = RelaySyncServer(ArchiveStore(root), SyncServerConfig(port=0), clock_ms=lambda: NOW)
    with RelaySyncClient(f"127.0.0.1:{served.start()}") as client:
        assert client.get_head(lane(topic_namespace(ROOM), BOB.public_field)).contiguous_seq == 3
    served.stop(grace_s=0)
    assert not [each.name for each in tmp_path.iterdir() if each.name.startswith("s3")]
