"""Write the fixture of a release: everything that it stores, made by its own code.

    python tests/compat/stored/write_fixture.py COMMIT

Needs the history of the repository, Node, Java and the Delta jars. The script takes the commit's
source out of git and starts itself again with that source on PYTHONPATH, so it may use only what
that release offers. ``expected.json`` says what the release itself read back.
Then add the commit to ``recorded.py``.

The writers use the interfaces of 0.9.0. Those of earlier releases are in the history, beside the
commit that added their fixture.
"""

import io
import json
import os
import random
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from contextlib import chdir
from pathlib import Path
from urllib.request import Request, urlopen

import anyio
import pyarrow.parquet as pq
from release_processes import command, relay
from write_applications import write_applications
from write_feeds import write_feeds
from write_firms import write_firms
from write_fleet import write_fleet
from write_jobs import write_jobs
from write_logs import write_logs
from write_periods import write_periods
from write_records import write_records
from write_seals import write_seals

from luxrelay import channel, client
from luxrelay.bus import topic_namespace
from luxrelay.bus.finality import FinalityRow, FinalityState, FinalityStatement
from luxrelay.bus.header import MsgHeader
from luxrelay.keyfile import read_key_file
from luxrelay.sync import PublishItem, RelaySyncClient
from luxrelay.testing.wire import Wire

HERE = Path(__file__).resolve().parent
WRITTEN_MS = 1_717_243_200_000
"""2024-06-01 12:00 UTC, where the clock of the release starts."""
TOPIC = "/chat/1/room"
PARENT = topic_namespace(TOPIC)
LANES = {
    "ed25519": [1, 2, 3, 4, 5, 6, 9, 10],  # with a gap
    "secp256k1": [1, 2, 3],
    "ml-dsa-65": [1],
    "ml-dsa-87": [1],
    "hybrid": [1],
}
PARTS = {
    "applications": write_applications,
    "fleet": write_fleet,
    "jobs": write_jobs,
    "logs": write_logs,
    "firms": write_firms,
    "periods": write_periods,
    "seals": write_seals,
    "records": write_records,
    "feeds": write_feeds,
}
"""The writer of each subfolder."""
BANNED = "12D3KooWGGZge4cnNezVKmNfyTU6QKrdSJiTtRqEZwAo5xGfYwa9"
CONFIG = f"""\
[node]
name = "fixture"
network = "test"
data_dir = "data"
[gossip]
listen = ["/ip4/127.0.0.1/tcp/0"]
[store]
ttl_ms = 86400000
[sync]
listen = "127.0.0.1:0"
allow_publish = true
[http]
listen = "127.0.0.1:0"
[gateway]
listen = "127.0.0.1:0"
admin_listen = "127.0.0.1:0"
anonymous = "nobody"
gap_wait_ms = 200
[[namespace]]
content_topic = "{TOPIC}"
"""


def write_keys():
    """Return the public key of each key file."""
    Path("keys").mkdir()
    Path("keys/passphrase").write_text("a fixture\n")
    sealed = ("--passphrase-file", "keys/passphrase", "keys/sealed.json")
    command("keys", "new", *sealed)
    public = {"sealed.json": command("keys", "export-public", *sealed)}
    for scheme in LANES:
        command("keys", "new", "--scheme", scheme, f"keys/{scheme}.pem")
        public[f"{scheme}.pem"] = command("keys", "export-public", f"keys/{scheme}.pem")
    return public


def write_tokens():
    """Return the text of each token."""
    scopes = {"app": ["read", "publish"], "admin": ["admin"], "revoked": ["read"]}
    tokens = {}
    for name, own in scopes.items():
        flags = [f"--scope={scope}" for scope in own]
        made = command("node", "token", "new", "--config=relay.toml", "--days=7", *flags, name)
        tokens[name] = made.strip()
    command("node", "token", "revoke", "--config=relay.toml", tokens["revoked"].split("_")[1][:8])
    return tokens


def publish(address):
    """Return the headers of what was published; one blob is too long to be stored inline."""
    items = []
    for scheme, seqs in LANES.items():
        signer = client.LaneSigner(read_key_file(Path(f"keys/{scheme}.pem")), PARENT)
        for seq in seqs:
            signer.next_seq = seq
            blob = random.Random(f"{scheme}{seq}").randbytes(20) * (3_000 if seq == 5 else 1)
            header = signer.sign(blob, time.time_ns() // 1_000_000).header
            items.append(PublishItem(header=header, blob=blob, parent_id=PARENT))
    with RelaySyncClient(address) as connection:
        assert all(receipt.stored for receipt in connection.publish(items))
    return [MsgHeader.decode(item.header) for item in items]


def post(address, token, path, body):
    """Call the admin API."""
    headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
    request = Request(f"http://{address}{path}", json.dumps(body).encode(), headers)
    urlopen(request, timeout=60).close()  # noqa: S310  the loopback


def write_positions(gateway, token):
    """Return the slots that each reader has had."""
    printed = command(
        "sub", TOPIC, "--gateway", gateway, "--position", "place.json", "--count", 4, "--json"
    )
    headers = [row["header"] for row in map(json.loads, printed.splitlines()) if "header" in row]
    read = {"place.json": [[each["namespaceId"], each["seq"]] for each in headers]}
    with (
        client.Client(gateway, token) as reader,
        reader.subscribe(TOPIC, position="position.json") as subscriber,
    ):
        headers = [subscriber.receive(60).header for _ in range(4)]
        subscriber.ack()
    read["position.json"] = [["0x" + each.namespace_id.hex(), each.seq] for each in headers]
    return read


def write_archive(address, headers):
    """Return a page and the cursor behind it for each kind of query."""
    consensus = read_key_file(Path("keys/secp256k1.pem"))
    states = (FinalityState.FINALIZED, FinalityState.FINALIZED, FinalityState.PRECONFIRMED)
    rows = tuple(
        FinalityRow(header.namespace_id, header.seq, header.header_hash, state)
        for header, state in zip(headers, states, strict=False)
    )
    statement = FinalityStatement(network="test", number=1, issued_ms=WRITTEN_MS, rows=rows)
    Path("statements.hex").write_text(statement.signed_by(consensus).encode().hex() + "\n")
    command(
        *("archive", "ingest", "--out", "archive", "--relay", address, "--heads", "latest"),
        *("--finality", "statements.hex", "--network", "test"),
        *("--finality-signer", consensus.public_field.hex()),
    )
    query = ("archive", "query", "--out", "archive", "--json")
    senders = "SELECT sender_address FROM messages WHERE seq = 10"
    (sender,) = json.loads(command(*query, "--sql", senders))
    pages = []
    for flags in (
        ["--sender", sender["sender_address"]],
        ["--namespace", headers[0].namespace_id.hex()],
        ["--from-ms", "0"],
    ):
        cursor = json.loads(command(*query, *flags, "--limit", 3))["nextCursor"]
        rest = json.loads(command(*query, *flags, "--cursor", cursor, "--proof"))["messages"]
        pages.append({"flags": flags, "cursor": cursor, "rest": rest})
    proof = command("archive", "prove", "--out", "archive", headers[0].content_id.hex())
    Path("proof.json").write_text(proof)
    return pages


def write_senders(gateway, token):
    """Leave the state of a publisher, and of a file that nobody has acknowledged."""
    Path("first.txt").write_text("the first file\n")
    command(
        *("channel", "send", "first.txt", "--channel", "files", "--topic", TOPIC),
        *("--gateway", gateway, "--key", "keys/ed25519.pem", "--state", "send-state"),
        *("--wait-s", 5),
        status=1,
    )
    state = {TOPIC: "publisher.json"}
    with client.Client(gateway, token, key="keys/secp256k1.pem", state=state) as publisher:
        publisher.publish(TOPIC, b"the relay will lose this")


async def write_channel():
    """Bob has not taken one message of Alice's, and two more were lost on the way."""

    def member(name):
        config = channel.SdsConfig(
            persistence=channel.SqlitePersistence("channel"), acknowledge_after_ms=100
        )
        return channel.create_reliable_channel(
            wire.messaging(), "friends", TOPIC, name, sds_config=config
        )

    async with Wire() as wire, member("alice") as alice, member("bob"):
        await alice.send(b"not taken")
        with anyio.fail_after(120):
            async for event in alice.events():
                if isinstance(event, channel.MessageSent):
                    alice.events().take(event)
                    break
        wire.loss = 1.0
        return [await alice.send(message) for message in (b"lost", b"long" * 60_000)]


def write_top():
    """Write what lies outside the subfolders; return what the tests need to know of it."""
    Path("relay.toml").write_text(CONFIG)
    expected = {"writtenMs": WRITTEN_MS, "keys": write_keys(), "tokens": write_tokens()}
    app, admin = (expected["tokens"][name] for name in ("app", "admin"))
    os.environ["LUXRELAY_TOKEN"] = app
    with relay(signal.SIGKILL) as at:
        headers = publish(at["sync"])
    shutil.copytree("data", "killed")
    with relay(signal.SIGTERM) as at:
        ban = {"peerId": BANNED, "seconds": 86_400, "reason": "a fixture"}
        post(at["admin"], admin, "/admin/v1/bans", ban)
        post(at["admin"], admin, "/admin/v1/namespaces", {"contentTopic": "/chat/1/other"})
        expected["followed"] = "/chat/1/other"
        expected |= {"peerId": at["peer_id"], "banned": BANNED}
        expected["read"] = write_positions(at["gateway"], app)
        expected["pages"] = write_archive(at["sync"], headers)
    command("store", "export", "data", "--out", "export.jsonl")
    for kind in ("arrow", "parquet"):
        command("store", "export", "data", "--format", kind, "--out", kind)
    # What the senders publish stays out of the stored relay: they have to send it again.
    shutil.copytree("data", "kept")
    with relay(signal.SIGTERM) as at:
        write_senders(at["gateway"], app)
    shutil.rmtree("data")
    Path("kept").rename("data")
    expected["unacknowledged"] = anyio.run(write_channel)
    return expected


def write_all():
    """Fill the working directory."""
    expected = write_top()
    for name, write in PARTS.items():
        Path(name).mkdir()
        with chdir(name):
            expected[name] = write(CONFIG)
    Path("expected.json").write_text(json.dumps(expected, indent=1))


def pack(folder, target, private):
    """Write a folder as a tar file that names none of the ``private`` paths."""
    for path in sorted(folder.rglob("*")):
        if re.fullmatch(r"LOG(\.old\..*)?|.*\.log\.txt|spark.*\.log", path.name):
            path.unlink()  # diagnostics that nothing reads
        elif path.parent.name == "_delta_log" and path.suffix == ".json":
            text = path.read_text()
            if str(folder) in text:  # commitInfo records where a table was created
                path.write_text(text.replace(str(folder), "/fixture"))
                path.with_name(f".{path.name}.crc").unlink(missing_ok=True)

    def anonymous(member):
        member.uid, member.gid, member.uname, member.gname = 0, 0, "", ""
        member.mtime = WRITTEN_MS // 1000
        return member

    for path in filter(Path.is_file, folder.rglob("*")):
        data = path.read_bytes()
        if path.suffix == ".parquet":  # compressed
            data += repr(pq.ParquetFile(path).read().to_pylist()).encode()
        assert not [name for name in private if os.fsencode(name) in data], path
    with tarfile.open(target, "w:xz") as packed:
        packed.add(folder, ".", filter=anonymous)


def main(commit):
    """Run the release in a temporary folder and pack what it leaves."""
    root = HERE.parents[2]
    source = subprocess.check_output(["git", "archive", commit], cwd=root)  # noqa: S607
    with tempfile.TemporaryDirectory() as name:
        work = Path(name).resolve()
        with tarfile.open(fileobj=io.BytesIO(source)) as packed:
            packed.extractall(work, filter="data")
        (work / "out").mkdir()
        package = work / "clients" / "js"
        for step in ("ci --ignore-scripts --loglevel=error", "run --silent build"):
            subprocess.run(["npm", *step.split()], cwd=package, check=True)  # noqa: S607
        variables = {
            "PYTHONPATH": os.pathsep.join(map(str, (work / "src", HERE / "clock"))),
            "FIXTURE_JS": str(package / "dist"),
            "FIXTURE_CLOCK_SHIFT_NS": str(WRITTEN_MS * 1_000_000 - time.time_ns()),
            **{f"XDG_{kind}_HOME": str(work / "home") for kind in ("CONFIG", "DATA", "STATE")},
        }
        line = [sys.executable, __file__, "--inside", work / "src"]
        subprocess.run(line, cwd=work / "out", env=os.environ | variables, check=True)
        private = (work, root, sys.prefix, f"{Path.home()}/")
        pack(work / "out", HERE / "fixtures" / f"{commit}.tar.xz", private)


if __name__ == "__main__":
    if len(sys.argv) == 2:
        main(sys.argv[1])
    elif sys.argv[1:2] == ["--inside"]:
        assert Path(client.__file__).is_relative_to(sys.argv[2])
        write_all()
    else:
        sys.exit(__doc__)
