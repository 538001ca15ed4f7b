"""Data of a later release is refused with its name and version, and is not changed."""

import json
import socket
import sqlite3
from contextlib import closing
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from luxrelay.channel import ChannelScope, SqlitePersistence
from luxrelay.client import Client, connect
from luxrelay.errors import ArchiveError, ChannelError, ClientFileError, LuxRelayError
from luxrelay.node.core.topics.hosted import HostedNamespaces
from luxrelay.node.net.bans import BanList
from luxrelay.spark.source.segment_files import read_segment

pytestmark = [
    pytest.mark.usefixtures("stored"),
    pytest.mark.parametrize("stored", ["ba98f2a9"], indirect=True),
]
TOPIC = "/chat/1/room"


def rewritten(name, **members):
    """Change members of a JSON file, add one that nobody knows, and return the new text."""
    path = Path(name)
    value = json.loads(path.read_text().splitlines()[0] if ".jsonl" in name else path.read_text())
    path.write_text(json.dumps(value | members | {"addedLater": [1]}))
    return path.read_text()


COMMANDS = {
    "the file of positions": (
        "place.json",
        {"version": 9},
        f"sub --gateway {{gateway}} {TOPIC} --position place.json",
    ),
    "the export": ("export.jsonl", {"formatVersion": 9}, "store import new export.jsonl"),
    "the proof": ("proof.json", {"format": "luxrelay-proof/9"}, "verify proof.json"),
    "the keystore": (
        "keys/sealed.json",
        {"version": 9},
        "keys export-public --passphrase-file keys/passphrase keys/sealed.json",
    ),
    "the token file": (
        "data/tokens.json",
        {"version": 9},
        "node token new --config relay.toml --scope read later",
    ),
    "the archive": (
        "archive/luxrelay-archive.json",
        {"version": 9},
        "archive query --out archive --from-ms 0",
    ),
}


@pytest.fixture
def gateway():
    """An address of ours at which nothing listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.mark.parametrize("name", COMMANDS)
def test_commands_refuse(cli, gateway, name):
    """Before anything is written."""
    file, members, command = COMMANDS[name]
    text = rewritten(file, **members)

    assert f"{name} has format version 9" in cli(*command.format(gateway=gateway).split(), status=1)
    assert Path(file).read_text() == text
    assert not Path("new").exists()


def test_a_newer_line_among_others_is_refused(stored, cli):
    """Exports may be concatenated; the other lines are stored."""
    lines = [stored.messages[0], stored.messages[1] | {"formatVersion": 9}]
    Path("mixed.jsonl").write_text("\n".join(map(json.dumps, lines)))

    said = cli("store", "import", "new", "mixed.jsonl", status=1)

    assert "mixed.jsonl:2: the export has format version 9" in said
    assert len(cli("store", "export", "new").splitlines()) == 1


@pytest.mark.parametrize(
    ("file", "load", "name"),
    [
        ("data/bans.json", lambda path: BanList(10, path).load(0), "bans"),
        ("data/followed.json", lambda path: HostedNamespaces(path=path), "followed namespaces"),
    ],
)
def test_a_relay_does_not_replace_a_newer_list(file, load, name):
    """A damaged one is set aside; a newer one is still needed by the release that wrote it."""
    text = rewritten(file, version=9)

    with pytest.raises(LuxRelayError, match=f"the list of {name} has format version 9"):
        load(Path(file))
    assert Path(file).read_text() == text


@pytest.mark.slow
def test_clients_refuse(stored, eventually):
    """A subscriber's position and a publisher's state."""
    rewritten("position.json", version=9)
    rewritten("publisher.json", version=9)

    with stored.running_relay(eventually) as runtime:
        relay = connect(runtime.gateway)
        with pytest.raises(ClientFileError, match="the file of positions has format version 9"):
            Client(relay).subscribe(TOPIC, position="position.json")
        with pytest.raises(ClientFileError, match="publisher state has format version 9"):
            Client(relay, key="keys/secp256k1.pem", state={TOPIC: "publisher.json"})


@pytest.mark.parametrize("kind", ["arrow", "parquet"])
def test_a_newer_segment_is_refused(cli, kind):
    """Today's segments state version 1."""
    cli("store", "export", "data", "--format", kind, "--out", "new")
    (path,) = Path("new").iterdir()
    data = pa.BufferReader(path.read_bytes())
    table = pa.ipc.open_file(data).read_all() if kind == "arrow" else pq.read_table(data)
    assert table.schema.metadata == {b"luxrelay.segment.version": b"1"}
    table = table.replace_schema_metadata({"luxrelay.segment.version": "9"})
    writer = pa.ipc.new_file if kind == "arrow" else pq.ParquetWriter
    with writer(str(path), table.schema) as file:
        file.write_table(table)

    with pytest.raises(ArchiveError, match="the segment has format version 9"):
        list(read_segment(path))


def test_a_newer_store_is_refused(cli):
    """By the marker in its folder."""
    marker = Path("data/store/luxrelay-store")
    marker.write_text(marker.read_text().replace("3", "9"))

    assert "the store has layout 9" in cli("store", "export", "data", status=1)


def test_newer_channel_state_is_refused():
    """By SQLite's user_version."""
    persistence, scope = SqlitePersistence("channel"), ChannelScope("friends", "alice")
    with closing(sqlite3.connect(persistence.path(scope))) as database:
        database.execute("PRAGMA user_version = 9")

    with pytest.raises(ChannelError, match="has layout 9"):
        persistence.open(scope)
