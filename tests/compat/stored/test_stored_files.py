"""Keys, stores, exports, proofs and channel state of each release open whole and take more."""

import json
import time
from pathlib import Path

import anyio
import pytest

from luxrelay import channel
from luxrelay.bus import topic_namespace
from luxrelay.client import LaneSigner
from luxrelay.keyfile import read_key_file
from luxrelay.spark.source.segment_files import read_segment
from luxrelay.testing.wire import Wire

from .recorded import releases_since, stored_since

TOPIC = "/chat/1/room"


def exported(cli, folder):
    """Return the lines of today's export, after the store has passed its own check."""
    cli("store", "verify", folder)
    lines = [json.loads(line) for line in cli("store", "export", folder).splitlines()]
    assert {line.pop("formatVersion") for line in lines} == {1}
    return lines


def test_keys_are_the_same(stored, cli):
    """Five signature schemes, and a keystore with a passphrase."""
    assert len(stored.expected["keys"]) == 6
    for name, public in stored.expected["keys"].items():
        flags = ["--passphrase-file", "keys/passphrase"] if name == "sealed.json" else []
        assert cli("keys", "export-public", *flags, f"keys/{name}") == public


@pytest.mark.parametrize("folder", ["data", "killed"])
def test_a_store_is_whole_and_takes_more(stored, cli, folder):
    """After an orderly stop, and after SIGKILL."""
    assert len(stored.messages) == 14
    held = stored.messages
    if folder == "killed" and stored.release in releases_since("72fc6e31"):
        # The relay was killed before it had saved the topic's name.
        held = [{k: v for k, v in line.items() if k != "topic"} for line in held]
    assert exported(cli, folder) == held

    signer = LaneSigner(read_key_file(Path("keys/ed25519.pem")), topic_namespace(TOPIC))
    signer.next_seq, now_ms = 11, time.time_ns() // 1_000_000
    new = {
        "parentId": "0x" + topic_namespace(TOPIC).hex(),
        "header": "0x" + signer.sign(b"new", now_ms).header.hex(),
        "blob": "0x" + b"new".hex(),
        "receivedAt": now_ms,
    }
    Path("new.jsonl").write_text(json.dumps(new))
    cli("store", "import", folder, "new.jsonl", "--ttl-hours", 24)

    (added,) = (line for line in exported(cli, folder) if line not in held)
    assert added.items() >= new.items()
    assert len(exported(cli, folder)) == 15


def test_an_export_is_imported(stored, cli):
    """And so is today's export of the result."""
    cli("store", "import", "first", "export.jsonl")
    cli("store", "export", "first", "--out", "again.jsonl")
    cli("store", "import", "second", "again.jsonl")

    assert exported(cli, "second") == stored.messages


@pytest.mark.parametrize("kind", ["arrow", "parquet"])
def test_segments_are_read_beside_new_ones(stored, cli, kind):
    """A second export into the folder sorts behind the first, and has the same rows."""
    (old,) = Path(kind).iterdir()
    cli("store", "export", "data", "--format", kind, "--out", kind)
    first, second = sorted(Path(kind).iterdir())

    assert first == old
    for path in (first, second):
        rows = [row for batch in read_segment(path) for row in batch.to_pylist()]
        assert [
            ("0x" + row["header"].hex(), "0x" + row["blob"].hex(), row["received_at"])
            for row in rows
        ] == [(each["header"], each["blob"], each["receivedAt"]) for each in stored.messages]


@stored_since("ba98f2a9")
def test_a_proof_holds(stored, cli):
    """And today's proof of the same message is the same file."""
    verified = json.loads(cli("verify", "proof.json", "--json"))

    again = cli("archive", "prove", "--out", "archive", verified["contentId"])
    assert again == (stored.folder / "proof.json").read_text()


async def collect(member, kind, count):
    """Return the next events of a kind."""
    found = []
    async for event in member.events():
        if isinstance(event, kind):
            found.append(event)
            if len(found) == count:
                break
    return found


def test_a_channel_goes_on(stored):
    """Bob gets what he had not taken, what was lost and what is new: once each, in order."""

    def member(wire, name):
        config = channel.SdsConfig(
            persistence=channel.SqlitePersistence("channel"),
            acknowledge_after_ms=50,
            acknowledgement_timeout_ms=500,
            max_retransmissions=1_000,
        )
        return channel.create_reliable_channel(
            wire.messaging(), "friends", TOPIC, name, sds_config=config
        )

    async def go_on():
        async with Wire() as wire, member(wire, "bob") as bob, member(wire, "alice") as alice:
            new = await alice.send(b"new")
            with anyio.fail_after(180):
                received = await collect(bob, channel.MessageReceived, 4)
                sent = await collect(alice, channel.MessageSent, 3)
        return new, [each.message for each in received], {each.request_id for each in sent}

    new, received, sent = anyio.run(go_on)

    assert received == [b"not taken", b"lost", b"long" * 60_000, b"new"]
    assert sent == {*stored.expected["unacknowledged"], new}
